//! `plinth demo`: runs a pool, a replicated pool or a whole SAN, on one host without any configuration.
//!
//! ```text
//!   plan ─┬─▶ script: for real hosts
//!         └─▶ cluster: the foreground process ─▶ `rack` ─▶ demo hosts, each with its own init, on a switch
//!                 ▲ control socket
//!   `commands`, `status`, `load`
//! ```
//! A demo host is a set of namespaces that acts as a separate host. The outer host is the one that runs the demo process.
//!
//! Invariant: the kernel objects that the demo creates are unnamed, and exist only while a pipe from the demo process is open. However
//! the demo process ends, it leaves only files behind.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

/// Prints a line to standard output.
macro_rules! say {
    ($($text:tt)*) => { ::tool::output::print(format_args!("{}\n", format_args!($($text)*))) };
}

mod arguments;
mod cluster;
mod commands;
mod demo_host;
mod directory;
mod load;
mod network;
mod plan;
mod pool;
mod process;
mod protocol;
mod rack;
mod requirements;
mod script;
mod serve;
mod single_host;
mod status;

use std::ffi::OsString;

use anyhow::Result;
use arguments::{Arguments, DemoCommand};
use clap::Parser;
pub use demo_host::init;
use directory::DemoDir;
use protocol::HostAction;

/// Runs the command and returns its exit code.
pub fn main(argv: &[OsString], daemon: single_host::Daemon) -> i32 {
    let arguments = match Arguments::try_parse_from(argv).and_then(Arguments::checked) {
        Ok(arguments) => arguments,
        Err(e) => {
            tool::output::print_usage(&e);
            return e.exit_code();
        }
    };
    run(&arguments, argv, daemon).unwrap_or_else(|e| {
        tool::output::print_stderr(format_args!("plinth demo: {e:#}\n"));
        e.downcast_ref::<tool::ExitError>().map_or(1, |exit| exit.code)
    })
}

fn run(arguments: &Arguments, argv: &[OsString], daemon: single_host::Daemon) -> Result<i32> {
    let dir = arguments.dir();
    let json = arguments.json;
    let directory = DemoDir::of(&dir);

    match (&arguments.verb, arguments.cluster_params()) {
        (None, None) => return single_host::run(&dir, &arguments.target, daemon),
        (Some(DemoCommand::Ssh { arguments }), _) => return pool::ssh(arguments),
        (None, Some(params)) => match &arguments.print {
            Some(file) => script::print(params, file)?,
            None => cluster::run(&directory, params, arguments)?,
        },
        (Some(DemoCommand::On { node, command }), _) => match commands::on(&directory, node, command)? {},
        (Some(DemoCommand::Kill { node }), _) => {
            commands::control_host(&directory, HostAction::Kill, node, json)?;
        }
        (Some(DemoCommand::Start { node }), _) => {
            commands::control_host(&directory, HostAction::Start, node, json)?;
        }
        (Some(DemoCommand::Disconnect { node }), _) => {
            commands::control_host(&directory, HostAction::Disconnect, node, json)?;
        }
        (Some(DemoCommand::Reconnect { node }), _) => {
            commands::control_host(&directory, HostAction::Reconnect, node, json)?;
        }
        (Some(DemoCommand::Load(options)), _) => return load::run(&directory, options, json),
        (Some(DemoCommand::Status { wait }), _) => return status::run(&directory, *wait, json),
        (Some(DemoCommand::Stop), _) => commands::stop(&directory, json)?,
        (Some(DemoCommand::Serve(options)), _) => serve::run(options, argv)?,
    }

    Ok(0)
}
