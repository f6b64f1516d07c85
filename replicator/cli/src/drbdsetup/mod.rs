//! `drbdsetup`: individual calls to the node's replicator, with the arguments, output and exit codes of DRBD 8.4.
//!
//! ```text
//!   arguments ─▶ command ─┬─▶ build_request: a request like those that drbdadm sends
//!                         ├─▶ query: the node's state as text
//!                         └─▶ events: streamed until the reader stops
//! ```

mod arguments;
mod build_request;
mod command;
mod events;
mod full_events;
mod help;
mod query;
#[cfg(test)]
mod tests;

use tool::{ExitError, Terminal};

use self::arguments::DrbdsetupArguments;
use crate::daemon_client::{EXIT_OTHER_ERROR, RequestFailure};
use crate::wait::PeerWaitOptions;

/// Runs the command and returns its exit code.
pub(crate) fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let words = args.get(1..).unwrap_or_default();
    match words {
        [] => {
            t.print_stderr(&help::all());
            return EXIT_OTHER_ERROR;
        }
        [first, rest @ ..] if matches!(first.as_str(), "help" | "xml-help" | "--help" | "-h") => {
            return help::run(first == "xml-help", rest, t);
        }
        _ => {}
    }

    let parsed = match DrbdsetupArguments::read(words) {
        Ok(parsed) => parsed,
        Err(error) => {
            t.print_stderr(&format!("drbdsetup: {error:#}\n"));
            return EXIT_OTHER_ERROR;
        }
    };

    match execute(&parsed, t) {
        Ok(()) => 0,
        Err(failure) if failure.from_daemon => {
            t.print_stderr(&format!("{}\n", failure.exit_error.message));
            failure.exit_error.code
        }
        Err(failure) => t.finish("drbdsetup", Err(failure.exit_error)),
    }
}

/// The error for an invalid command line.
fn usage(error: impl std::fmt::Display) -> RequestFailure {
    ExitError::new(EXIT_OTHER_ERROR, format!("{error:#}")).into()
}

fn execute(parsed: &DrbdsetupArguments, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
    match parsed.command.name {
        "status" => query::status(parsed, t),
        "sh-status" => query::print_sh_status(parsed, t),
        "show" => query::configuration(parsed, t),
        "udev" => query::links(parsed, t),
        "check-resize" => crate::daemon_client::record_device_size(parsed.minor(0).map_err(usage)?, t),
        "events2" => events::run(parsed, t),
        "events" => events::run_legacy_events(parsed, t),
        "wait-connect" | "wait-sync" => wait(parsed)?.run(t),
        _ => {
            let request = build_request::request(parsed, t).map_err(usage)?;

            crate::daemon_client::send_and_print(&request, t)?;
            crate::daemon_client::guard_attached_disks(&request, t)
        }
    }
}

fn wait(parsed: &DrbdsetupArguments) -> Result<PeerWaitOptions, RequestFailure> {
    let seconds = |name: &str| match parsed.option(name) {
        None => Ok(0),
        Some(text) => text.parse::<u32>().map_err(|_| {
            usage(format!("invalid value \"{text}\" for --{name}: expected a number of seconds"))
        }),
    };
    Ok(PeerWaitOptions {
        minor: parsed.minor(0).map_err(usage)?,
        sync: parsed.command.name == "wait-sync",
        default_timeout: seconds("wfc-timeout")?,
        degraded: seconds("degr-wfc-timeout")?,
        outdated: seconds("outdated-wfc-timeout")?,
        after_split_brain: parsed.has("wait-after-sb"),
    })
}
