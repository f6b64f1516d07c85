//! `cargo demo`: the single-target demo as a separate program, so that a first build compiles only the iSCSI target.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

/// How the user runs the complete program.
const FULL_PROGRAM: &str = "cargo run --release";

/// Run an iSCSI target with one disk in the foreground, and print how to connect to it.
#[derive(Debug, Parser)]
#[command(name = "cargo demo", bin_name = "cargo demo", version)]
#[command(after_help = "With tgtadm or tgt-admin as the first argument, it runs that command instead.")]
struct Arguments {
    /// Directory for the demo's files [default: $PLINTH_DEMO, or plinth-demo]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    target: plinth_quickstart::TargetOptions,
}

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let status = match arguments.get(1).and_then(|command| command.to_str()) {
        Some("tgtadm") => target_ctl::tgtadm(&arguments[1..]),
        Some("tgt-admin") => target_ctl::tgt_admin(&arguments[1..]),
        _ if arguments.iter().any(|argument| argument.as_encoded_bytes().starts_with(b"--cluster")) => {
            tool::output::print_stderr(format_args!(
                "cargo demo: this builds only the iSCSI target; as root, run: {FULL_PROGRAM} demo --cluster\n"
            ));
            2
        }
        _ => demo(Arguments::parse()),
    };
    service::logging::flush();
    ExitCode::from(u8::try_from(tool::output::finish(status)).unwrap_or(1))
}

fn demo(Arguments { dir, target }: Arguments) -> i32 {
    match plinth_quickstart::run(&plinth_quickstart::directory(dir), &target, FULL_PROGRAM) {
        Ok(()) => 0,
        Err(error) => {
            tool::output::print_stderr(format_args!("cargo demo: {error:#}\n"));
            1
        }
    }
}
