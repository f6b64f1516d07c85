//! Runs a command line: finds the command, parses its options, and turns its result into an exit code.

use tool::Terminal;

use crate::error::CommandError;
use crate::session::{CommandSession, OpenDeviceFn};
use crate::{commands, default_vg, host_commands, options};

/// Runs the command that the first argument names.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run_on(&clvm_api::store::open, args, t)
}

/// Runs a command like `run`, but opens devices with `open`.
pub fn run_on(open: &OpenDeviceFn, args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(command) = commands::find(&args[0]) else {
        t.print_stderr("  No such command.  Try 'lvm help'.\n");
        return 2;
    };

    let Some(parsed) = options::read(command, args, t) else { return 3 };
    if parsed.has_any(&["help", "longhelp"]) {
        t.print(&options::help(command));
        return 0;
    }

    if parsed.has("version") {
        t.print(&host_commands::version(false));
        return 0;
    }

    let result = CommandSession::new(command, parsed, args, t, open).and_then(|mut session| {
        let result = default_vg::complete_operands(&mut session).and_then(|()| {
            if session.args.operands.len() < command.min_operands && !session.args.has("select") {
                return Err(session.syntax_error());
            }
            session.canonicalize_disk_names().and_then(|()| commands::run(&mut session))
        });

        session.leave_stale_lockspaces();
        let result = result.map_err(|error| session.print_failure(error));
        session.print_deferred_warnings();
        result
    });

    match result {
        Ok(()) => 0,
        Err(CommandError { code, lines }) => {
            // The session has already printed its errors. Lines remain here only if the settings could not be read.
            for line in lines.iter() {
                t.print_stderr(&format!("  {line}\n"));
            }
            code
        }
    }
}

/// Implements `lvm systemid` and `lvm tags`, which print one line derived from the host's settings.
pub fn print_host_setting(
    args: &[String],
    t: &mut Terminal<'_>,
    line: fn(&CommandSession<'_, '_>) -> String,
) -> i32 {
    let Some(command) = commands::find("vgs") else { return 5 };
    let Some(parsed) = options::read(command, args, t) else { return 3 };
    let result = CommandSession::new(command, parsed, args, t, &clvm_api::store::open).map(|mut session| {
        let line = line(&session);
        if !line.is_empty() {
            session.print_message(&line);
        }
    });

    let Err(CommandError { code, lines }) = result else { return 0 };
    for line in lines.iter() {
        t.print_stderr(&format!("  {line}\n"));
    }
    code
}
