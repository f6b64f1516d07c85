//! The multi-call binary. It selects a command by `argv[0]` (see `plinth links`) or by the first argument.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

// These shadow the `std` macros, which panic on a closed pipe or a full disk. See [`tool::output`].
macro_rules! print {
    ($($text:tt)*) => { ::tool::output::print(format_args!($($text)*)) };
}
macro_rules! println {
    ($($text:tt)*) => { ::tool::output::print(format_args!("{}\n", format_args!($($text)*))) };
}
macro_rules! eprintln {
    ($($text:tt)*) => { ::tool::output::print_stderr(format_args!("{}\n", format_args!($($text)*))) };
}

mod arguments;
mod command_table;
mod commands;
mod help;
mod host_request;
mod iscsi;
mod links;
mod lock_daemons;
mod node;
mod tgtd;
mod unit;
mod version;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::ExitCode;

use crate::command_table::{BALANCER, find};

fn main() -> ExitCode {
    runtime::service::sandbox::enable();
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    let invoked_as = arguments.first().map(|a| file_name(a)).unwrap_or_default();

    // Resource agents call `dmsetup` through a link in their own PATH. `plinth links` does not create that link, because it would
    // hide the host's dmsetup.
    let name = match find(&invoked_as).filter(|c| c.has_link || c.name == "dmsetup") {
        Some(_) => invoked_as,
        None if arguments.len() > 1 => {
            arguments.remove(0);
            match arguments.first().map(|a| a.to_string_lossy().into_owned()).unwrap_or_default() {
                name if name == "lvs" && lvs_cli::matches_subcommand(&arguments) => BALANCER.into(),
                name => name,
            }
        }
        None => "--help".into(),
    };

    let status = match (find(&name), name.as_str()) {
        (Some(command), _) => (command.run)(&arguments),
        (None, "--help" | "-h" | "help") => {
            print!("{}", help::text());
            0
        }
        (None, "--version" | "-V") => {
            println!("plinth {}", version::WITH_COMMIT);
            0
        }
        (None, unknown) => {
            eprintln!("{}", help::unknown_command(unknown));
            2
        }
    };

    runtime::service::logging::flush();
    ExitCode::from(u8::try_from(tool::output::finish(status)).unwrap_or(1))
}

fn file_name(path: &OsStr) -> String {
    Path::new(path).file_name().unwrap_or_default().to_string_lossy().into_owned()
}
