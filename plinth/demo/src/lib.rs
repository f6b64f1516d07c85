//! `plinth demo`: runs a target with a disk, or a whole SAN, on one host without any configuration.
//!
//! ```text
//!   plan ─┬─▶ script: for real hosts
//!         └─▶ cluster: the foreground process ─▶ `room` ─▶ demo machines, each with its own init, on a switch
//!                 ▲ control socket
//!   `verbs`, `status`, `load`
//! ```
//!
//! Invariant: the kernel objects that the demo creates are unnamed, and exist only while a pipe from the demo process is open.
//! Only files outlast that process, however it ends.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

/// Prints a line to standard output.
macro_rules! say {
    ($($text:tt)*) => { ::tool::output::print(format_args!("{}\n", format_args!($($text)*))) };
}

mod arguments;
mod cluster;
mod folder;
mod load;
mod machine;
mod needs;
mod network;
mod overview;
mod plan;
mod process;
mod room;
mod script;
mod serve;
mod status;
mod verbs;

use std::ffi::OsString;

use anyhow::Result;
use arguments::{Arguments, Verb};
use clap::Parser;
use folder::Folder;
pub use machine::init;
use overview::Switching;

/// Runs the command and returns its exit code.
pub fn main(words: &[OsString]) -> i32 {
    let arguments = match Arguments::try_parse_from(words).and_then(Arguments::checked) {
        Ok(arguments) => arguments,
        Err(e) => {
            let _ = tool::output::kept(e.print());
            return e.exit_code();
        }
    };
    run(&arguments, words).unwrap_or_else(|e| {
        tool::output::complain(format_args!("plinth demo: {e:#}\n"));
        e.downcast_ref::<tool::Stop>().map_or(1, |stop| stop.code)
    })
}

fn run(arguments: &Arguments, words: &[OsString]) -> Result<i32> {
    let (dir, json) = (arguments.dir(), arguments.json);
    let folder = Folder::of(&dir);
    match (&arguments.verb, arguments.shape()) {
        (None, None) => quickstart::run(&dir, &arguments.target, &quickstart::own_command())?,
        (None, Some(shape)) => match &arguments.print {
            Some(file) => script::print(shape, file)?,
            None => cluster::run(&folder, shape, arguments)?,
        },
        (Some(Verb::On { node, command }), _) => match verbs::on(&folder, node, command)? {},
        (Some(Verb::Kill { node }), _) => verbs::switch(&folder, Switching::Kill, node, json)?,
        (Some(Verb::Start { node }), _) => verbs::switch(&folder, Switching::Start, node, json)?,
        (Some(Verb::Cut { node }), _) => verbs::switch(&folder, Switching::Cut, node, json)?,
        (Some(Verb::Heal { node }), _) => verbs::switch(&folder, Switching::Heal, node, json)?,
        (Some(Verb::Load(options)), _) => return load::run(&folder, options, json),
        (Some(Verb::Status { wait }), _) => return status::run(&folder, *wait, json),
        (Some(Verb::Stop), _) => verbs::stop(&folder, json)?,
        (Some(Verb::Serve(options)), _) => serve::run(options, words)?,
    }
    Ok(0)
}
