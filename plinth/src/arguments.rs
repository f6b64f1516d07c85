//! Parses a command's arguments.

use std::ffi::OsString;

/// Parses `arguments`, the first of which is the invoked name. On error or `--help`, prints the text and returns the exit code.
/// The text names the command as the user types it, such as `plinth attach`.
pub fn parse<T: clap::Parser>(arguments: &[OsString]) -> Result<T, i32> {
    let command = T::command();
    let typed = command.get_name().to_owned();
    let matches = command.bin_name(typed).try_get_matches_from(arguments);
    let parsed = matches.and_then(|mut matches| T::from_arg_matches_mut(&mut matches));

    parsed.map_err(|e| {
        tool::output::print_usage(&e);
        e.exit_code()
    })
}
