//! `clvmd` and `lvmlockd`: placeholder processes that run while the node daemon's volumes are part of a cluster. plinthd does the
//! locking. They exist because Pacemaker's LVM-activate checks for them before it activates a volume of a shared group.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use base::Root;
use clap::Parser;
use clvm_engine::api;
use control::CallError;
use service::{PidFile, ShutdownReason, ShutdownReceiver, StartOptions};

/// The poll interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for one poll. The daemon delays its reply if the node is about to be admitted.
const POLL_TIMEOUT: Duration = Duration::from_secs(25);
/// The maximum wait for quorum. Together with the last poll, it stays below a daemon's start timeout.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs while the volumes of plinthd are part of the cluster, for programs that look for clvmd. It locks nothing itself.
#[derive(Debug, Parser)]
#[command(name = "clvmd", version)]
struct Clvmd {
    /// stay in the foreground
    #[arg(short = 'f')]
    foreground: bool,
    /// 0: no debug messages
    #[arg(short = 'd', value_name = "LEVEL", default_value_t = 0, num_args = 0..=1, default_missing_value = "1")]
    debug: u8,
    /// how long quorum is waited for at the start, 30 at most
    #[arg(short = 'T', value_name = "SECONDS", default_value_t = 0)]
    timeout: u64,
    /// accepted without an effect
    #[arg(short = 'I', value_name = "MANAGER")]
    _manager: Option<String>,
}

/// Runs while the volumes of plinthd are part of the cluster, for programs that look for lvmlockd. It locks nothing itself.
#[derive(Debug, Parser)]
#[command(name = "lvmlockd", version)]
struct Lvmlockd {
    /// stay in the foreground
    #[arg(short = 'f', long)]
    foreground: bool,
    /// debug messages, in the foreground
    #[arg(short = 'D', long)]
    daemon_debug: bool,
    /// in the place of /run/lvmlockd.pid
    #[arg(short = 'p', long, value_name = "PATH")]
    pid_file: Option<PathBuf>,
    /// the type of locks
    #[arg(short = 'g', long = "gl-type", value_name = "TYPE", value_parser = ["dlm"])]
    _gl_type: Option<String>,
    /// accepted without an effect
    #[arg(short = 's', long = "socket-path", value_name = "PATH")]
    _socket_path: Option<PathBuf>,
    /// accepted without an effect
    #[arg(short = 'S', long = "syslog-priority", value_name = "LEVEL")]
    _syslog_priority: Option<String>,
    /// accepted without an effect: plinthd takes the locks of active volumes again
    #[arg(short = 'A', long = "adopt", value_name = "0|1")]
    _adopt: Option<u8>,
}

/// Runs `clvmd` and returns its exit code.
pub fn clvmd(arguments: &[OsString]) -> i32 {
    let given: Clvmd = match crate::arguments::parse(arguments) {
        Ok(given) => given,
        Err(code) => return code,
    };
    let how = StartOptions {
        name: "clvmd",
        arguments: &arguments[1..],
        foreground: given.foreground,
        debug: given.debug > 0,
    };
    run(how, &tool::root().join("/run/clvmd.pid"), Duration::from_secs(given.timeout).min(QUORUM_TIMEOUT))
}

/// Runs `lvmlockd` and returns its exit code.
pub fn lvmlockd(arguments: &[OsString]) -> i32 {
    let given: Lvmlockd = match crate::arguments::parse(arguments) {
        Ok(given) => given,
        Err(code) => return code,
    };
    let (foreground, debug) = (given.foreground || given.daemon_debug, given.daemon_debug);
    let how = StartOptions { name: "lvmlockd", arguments: &arguments[1..], foreground, debug };
    run(how, &given.pid_file.unwrap_or_else(|| tool::root().join("/run/lvmlockd.pid")), QUORUM_TIMEOUT)
}

fn run(how: StartOptions<'_>, pid_file: &Path, patience: Duration) -> i32 {
    let ended = service::run(how, |service| {
        let (root, ending) = (tool::root(), ShutdownReceiver::default());
        wait(&root, patience)?;
        let _pid_file = PidFile::take(pid_file)?;
        ending.serve_signals(|| {})?;
        let teller = ending.teller();
        std::thread::Builder::new()
            .name("watch".into())
            .spawn(move || teller.end(ShutdownReason::Failed(watch(&root))))?;
        service.ready();
        ending.wait()
    });
    let Err(e) = ended else { return 0 };
    service::logging::complain(&format!("{}: {e:#}", how.name));
    1
}

const NO_CLUSTER: &str = "this node is in no cluster; `cman_tool join` brings it in";

fn is_together(root: &Root) -> Result<bool, CallError> {
    tool::ask(root, api::AWAIT_CLUSTER, &(), POLL_TIMEOUT)
}

/// Waits until the volumes are part of the cluster.
fn wait(root: &Root, patience: Duration) -> Result<()> {
    let began = Instant::now();
    loop {
        match is_together(root) {
            Ok(true) => return Ok(()),
            Ok(false) => bail!(NO_CLUSTER),
            Err(CallError::Refused(_)) if began.elapsed() < patience => std::thread::sleep(POLL_INTERVAL),
            Err(e) => bail!("{e}"),
        }
    }
}

/// Blocks until the volumes are no longer part of the cluster, and returns the reason. Losing quorum alone does not count.
fn watch(root: &Root) -> String {
    loop {
        std::thread::sleep(POLL_INTERVAL);
        match is_together(root) {
            // A slow daemon still holds its locks.
            Ok(true) | Err(CallError::TimedOut { .. }) => {}
            Ok(false) => return NO_CLUSTER.to_owned(),
            Err(e) => return e.to_string(),
        }
    }
}
