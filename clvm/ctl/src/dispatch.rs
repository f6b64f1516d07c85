//! Runs a command line: finds the command, parses its options, and turns its result into an exit code.

use tool::Terminal;

use crate::session::{CommandError, CommandSession, OpenDeviceFn};
use crate::{commands, misc, options};

/// Runs the command that the first argument names.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run_on(&clvm_store::open, args, t)
}

/// Runs a command like `run`, but opens devices with `open`.
pub fn run_on(open: &OpenDeviceFn, args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(command) = commands::find(&args[0]) else {
        t.print_stderr("  No such command.  Try 'lvm help'.\n");
        return 2;
    };
    let Some(given) = options::read(command, args, t) else { return 3 };
    if given.has_any(&["help", "longhelp"]) {
        t.print(&options::help(command));
        return 0;
    }
    if given.has("version") {
        t.print(&misc::version(false));
        return 0;
    }
    let lacks_operands = given.operands.len() < command.min_operands && !given.has("select");
    let done = CommandSession::new(command, given, args, t, open).and_then(|mut session| {
        let done = if lacks_operands {
            Err(session.syntax())
        } else {
            session.canonicalize_disk_names().and_then(|()| commands::run(&mut session))
        };
        session.leave_stale_lockspaces();
        let done = done.map_err(|error| session.print_failure(error));
        session.print_deferred_warnings();
        done
    });
    match done {
        Ok(()) => 0,
        Err(CommandError { code, lines }) => {
            // Errors from reading the settings have not been printed yet.
            lines.iter().for_each(|line| t.print_stderr(&format!("  {line}\n")));
            code
        }
    }
}

/// Implements `lvm systemid` and `lvm tags`, which print one line derived from the host's settings.
pub fn from_host_settings(
    args: &[String],
    t: &mut Terminal<'_>,
    line: fn(&CommandSession<'_, '_>) -> String,
) -> i32 {
    let Some(command) = commands::find("vgs") else { return 5 };
    let Some(given) = options::read(command, args, t) else { return 3 };
    let result = CommandSession::new(command, given, args, t, &clvm_store::open).map(|mut session| {
        let line = line(&session);
        if !line.is_empty() {
            session.print_message(&line);
        }
    });
    let Err(CommandError { code, lines }) = result else { return 0 };
    lines.iter().for_each(|line| t.print_stderr(&format!("  {line}\n")));
    code
}
