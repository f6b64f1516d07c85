//! `cargo demo`: the single-target demo as a separate program, so that a first build compiles only the iSCSI
//! target and initiator.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod self_test;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use base::Root;
use clap::Parser;
use plinth_quickstart::DemoTarget;
use runtime::service::{self, ShutdownReceiver};
use target_engine::tgtd::{TargetDaemon, TgtdOptions};

/// How the user runs the complete program.
const FULL_PROGRAM: &str = "cargo run --release";

/// Run an iSCSI target with one disk in the foreground, test it, and print how to connect to it.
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
    let command = arguments.get(1).and_then(|command| command.to_str());
    let full_demo_option = ["--cluster", "--pool"].into_iter().find(|option| {
        arguments.iter().any(|argument| argument.as_encoded_bytes().starts_with(option.as_bytes()))
    });

    let status = match (command, full_demo_option) {
        (Some("tgtadm"), _) => target_cli::tgtadm(&arguments[1..]),
        (Some("tgt-admin"), _) => target_cli::tgt_admin(&arguments[1..]),
        (_, Some(option)) => {
            tool::output::print_stderr(format_args!(
                "cargo demo: this builds only the iSCSI target; as root, run: {FULL_PROGRAM} demo {option}\n"
            ));
            2
        }
        _ => match demo(Arguments::parse()) {
            Ok(()) => 0,
            Err(error) => {
                tool::output::print_stderr(format_args!("cargo demo: {error:#}\n"));
                1
            }
        },
    };
    service::logging::flush();
    ExitCode::from(u8::try_from(tool::output::finish(status)).unwrap_or(1))
}

/// Runs the target until SIGINT or SIGTERM.
fn demo(arguments: Arguments) -> Result<()> {
    service::logging::start(false);
    let target = DemoTarget::prepare(&plinth_quickstart::directory(arguments.dir), &arguments.target)?;

    let options = TgtdOptions {
        control_port: 0,
        threads: 0,
        pid_file: None,
        iscsi: format!("portal={}", target.portal),
        persist: false,
        slow_request_ms: 2000,
        spin: true,
        root: Root::new(&target.dir),
        registry: Arc::default(),
        reactor: None,
        services: Arc::default(),
    };
    let shutdown = ShutdownReceiver::default();
    let daemon = TargetDaemon::start(options, shutdown.sender()).map_err(tool::uring_diagnosis::explain)?;

    let result = serve(&target, &daemon, &shutdown);
    daemon.stop();

    result
}

fn serve(target: &DemoTarget, daemon: &TargetDaemon, shutdown: &ShutdownReceiver) -> Result<()> {
    // The initiator logs each login and logout as a warning, as iscsid does.
    service::logging::set_quiet();
    let report = self_test::run(target, &daemon.handle()).context("the self-test failed")?;
    service::logging::set_debug(false);

    // The self-test has no data to save, so a signal ends it immediately.
    shutdown.serve_signals(|| ())?;
    apply_configuration(target)?;

    let next_steps = format!(
        "The full demo: {FULL_PROGRAM} demo   # a pool and the web UI; builds all of Plinth\n\
         A whole SAN:   {FULL_PROGRAM} demo --cluster   # as root"
    );
    service::logging::flush();
    tool::output::print(format_args!("\n{report}\n{}\n", target.welcome_message(&next_steps)));

    shutdown.wait()
}

fn apply_configuration(target: &DemoTarget) -> Result<()> {
    let program = std::env::current_exe().context("cannot find the path of the running executable")?;
    let status = Command::new(program)
        .args(["tgt-admin", "-e", "-c"])
        .arg(&target.conf)
        .env(base::root::ROOT_VARIABLE, &target.dir)
        .env_remove(target_engine::mgmt_socket::PATH_VARIABLE)
        .status()
        .context("cannot run tgt-admin")?;

    ensure!(status.success(), "tgt-admin could not apply {} ({status})", target.conf.display());
    Ok(())
}
