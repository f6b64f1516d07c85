//! `keepalived`: a process whose lifetime, pid files and signals control one keepalived.conf.
//!
//! ```text
//!   signals ─▶ this process ─┬─▶ plinthd, if it runs in the same network namespace: virtual routers and virtual servers
//!                            └─▶ otherwise a VRRP thread of its own: virtual routers only
//! ```

mod dumps;
mod options;
mod pid_files;
mod runner;

use std::ffi::OsString;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use base::Root;
use clap::Parser;
use lvs_core::model::desired::{DesiredConfig, KeepalivedOptions};
use lvs_engine::ConfigError;
use runtime::service::{self, StartOptions, StartingDaemon};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::Signals;

use self::dumps::{Dump, DumpWriter};
use self::options::KeepalivedArgs;
use self::runner::Runner;

const DEFAULT_FILE: &str = "/etc/keepalived/keepalived.conf";
/// The release whose defaults the parser has. Neutron reads it to decide which keywords to write.
const COMPATIBLE_VERSION: &str = "2.3.0";
const EXIT_FAILURE: i32 = 1;
const EXIT_INVALID_FILE: i32 = 2;
const EXIT_TEST_FAILED: i32 = 5;
const EXIT_NO_FILE: i32 = 6;

#[derive(Clone, Copy)]
enum SignalRequest {
    Stop,
    Reload,
    Dump(Dump),
}

/// The signals, with their names for `--signum`.
fn signal_table() -> [(&'static str, i32, SignalRequest); 7] {
    [
        ("STOP", SIGTERM, SignalRequest::Stop),
        ("STOP", SIGINT, SignalRequest::Stop),
        ("RELOAD", SIGHUP, SignalRequest::Reload),
        ("DATA", SIGUSR1, SignalRequest::Dump(Dump::Data)),
        ("STATS", SIGUSR2, SignalRequest::Dump(Dump::Stats)),
        ("STATS_CLEAR", libc::SIGRTMAX() - 1, SignalRequest::Dump(Dump::StatsAndClear)),
        ("JSON", libc::SIGRTMIN() + 2, SignalRequest::Dump(Dump::Json)),
    ]
}

/// The process's keepalived.conf.
struct ConfigFile {
    /// The absolute path.
    path: String,
    options: KeepalivedOptions,
}

impl ConfigFile {
    fn read(&self) -> Result<DesiredConfig, ConfigError> {
        lvs_engine::read_keepalived_file(&self.path, &self.options)
    }
}

fn fail(code: i32, message: impl std::fmt::Display) -> i32 {
    service::logging::print_stderr(&format!("keepalived: {message:#}"));
    code
}

/// Runs the command and returns its exit code.
pub fn keepalived(arguments: &[OsString]) -> i32 {
    let args = match KeepalivedArgs::try_parse_from(arguments) {
        Ok(args) => args,
        Err(e) => {
            tool::output::print_usage(&e);
            return if e.use_stderr() { EXIT_FAILURE } else { 0 };
        }
    };

    if args.version {
        let own_version = env!("CARGO_PKG_VERSION");
        tool::output::print_stderr(format_args!("Keepalived v{COMPATIBLE_VERSION} (Plinth {own_version})\n"));
        return 0;
    }

    if let Some(name) = &args.signum {
        return print_signal_number(name);
    }
    if let Some(reason) = args.unsupported() {
        return fail(EXIT_FAILURE, reason);
    }

    let root = tool::root();
    let path = args.use_file.clone().unwrap_or_else(|| root.join(DEFAULT_FILE));
    let file = match crate::lvs::absolute_path(&path) {
        Ok(path) => ConfigFile { path, options: args.file_options() },
        Err(error) => return fail(EXIT_FAILURE, error),
    };

    if let Err(e) = path.metadata() {
        return fail(EXIT_NO_FILE, format!("{}: {e}", file.path));
    }
    if let Some(log) = &args.config_test {
        return test_file(&file, &args, log.as_deref());
    }

    let config = match file.read() {
        Ok(config) => config,
        Err(error) => return fail(EXIT_INVALID_FILE, error),
    };

    let options = StartOptions {
        name: "keepalived",
        arguments: &arguments[1..],
        foreground: args.dont_fork,
        debug: args.log_detail,
    };

    let result = service::run(options, |daemon| run(&root, &args, &file, config, daemon));
    result.map_or_else(|error| fail(EXIT_FAILURE, error), |()| 0)
}

fn print_signal_number(name: &str) -> i32 {
    let Some((_, number, _)) = signal_table().into_iter().find(|(known, ..)| *known == name) else {
        let expected = "STOP, RELOAD, DATA, STATS, STATS_CLEAR or JSON";
        return fail(EXIT_FAILURE, format!("unknown sigfunc {name}: expected {expected}"));
    };

    tool::output::print(format_args!("{number}\n"));
    0
}

/// `--config-test`. Notices are reported, but do not fail the test.
fn test_file(file: &ConfigFile, args: &KeepalivedArgs, log: Option<&Path>) -> i32 {
    let (code, messages) = match file.read() {
        Ok(config) => (0, [args.notices(), config.notices].concat()),
        Err(error) => (EXIT_TEST_FAILED, vec![error.to_string()]),
    };

    let text: String = messages.into_iter().map(|message| message + "\n").collect();
    let Some(log) = log else {
        tool::output::print_stderr(format_args!("{text}"));
        return code;
    };

    match std::fs::write(log, text) {
        Ok(()) => code,
        Err(e) => fail(EXIT_FAILURE, format!("cannot write {}: {e}", log.display())),
    }
}

/// Applies the file, and serves signals until one requests a stop.
fn run(
    root: &Root,
    args: &KeepalivedArgs,
    file: &ConfigFile,
    mut config: DesiredConfig,
    daemon: &StartingDaemon,
) -> Result<()> {
    // Install the handlers before the pid file exists, because these signals would otherwise kill the process.
    let table = signal_table();
    let mut signals = Signals::new(table.map(|(_, number, _)| number)).context("cannot handle signals")?;
    let namespace = args.namespace.clone().or_else(|| config.namespace.clone());
    if let Some(name) = &namespace {
        enter_namespace(name).with_context(|| format!("cannot enter the network namespace {name}"))?;
    }

    let main_pid_file = args.pid.clone().unwrap_or_else(|| default_pid_file(root, namespace.as_deref()));
    let paths = [&main_pid_file].into_iter().chain(&args.vrrp_pid).chain(&args.checkers_pid);
    let _pid_files = paths.map(|path| pid_files::acquire(path)).collect::<Result<Vec<_>>>()?;

    for notice in args.notices().iter().chain(&config.notices) {
        tracing::warn!("{notice}");
    }

    let mut runner = Runner::start(root, file, &config)?;
    daemon.ready();

    let mut dumps = DumpWriter::new(root);
    for number in signals.forever() {
        match table.iter().find(|(_, known, _)| *known == number).map(|(.., request)| *request) {
            Some(SignalRequest::Reload) => match reload(&mut runner, args, file, &config) {
                Ok(reloaded) => config = reloaded,
                Err(error) => tracing::error!("cannot reload {}: {error:#}", file.path),
            },
            Some(SignalRequest::Dump(dump)) => {
                if let Err(error) = runner.instances(&config).and_then(|views| dumps.write(dump, &views)) {
                    tracing::error!("cannot dump the state: {error:#}");
                }
            }
            Some(SignalRequest::Stop) | None => break,
        }
    }

    service::notify::stopping();
    runner.stop()?;
    tracing::info!("stopped");
    Ok(())
}

fn default_pid_file(root: &Root, namespace: Option<&str>) -> PathBuf {
    let directory = namespace.map_or_else(|| "/run".into(), |name| format!("/run/keepalived/{name}"));
    root.join(directory).join("keepalived.pid")
}

/// Moves the calling thread into the namespace. The threads and scripts that it starts later inherit the namespace.
fn enter_namespace(name: &str) -> std::io::Result<()> {
    let namespace = std::fs::File::open(lvs_engine::namespace_path(name))?;
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

fn reload(
    runner: &mut Runner,
    args: &KeepalivedArgs,
    file: &ConfigFile,
    old: &DesiredConfig,
) -> Result<DesiredConfig> {
    let new = file.read()?;
    ensure!(
        args.namespace.is_some() || new.namespace == old.namespace,
        "net_namespace has changed; restart keepalived to apply it"
    );

    for notice in new.notices.iter().filter(|notice| !old.notices.contains(notice)) {
        tracing::warn!("{notice}");
    }

    runner.reload(&new)?;
    tracing::info!("reloaded {}", file.path);
    Ok(new)
}
