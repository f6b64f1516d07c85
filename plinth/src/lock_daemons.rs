//! `clvmd` and `lvmlockd`: placeholder processes that run while the node daemon's volumes are part of a cluster. plinthd does the
//! locking. They exist because Pacemaker's LVM-activate checks for them before it activates a volume of a shared group.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use clvm_daemon::run_placeholder;
use service::StartOptions;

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
    run_placeholder(
        how,
        &tool::root().join("/run/clvmd.pid"),
        Duration::from_secs(given.timeout).min(QUORUM_TIMEOUT),
    )
}

/// Runs `lvmlockd` and returns its exit code.
pub fn lvmlockd(arguments: &[OsString]) -> i32 {
    let given: Lvmlockd = match crate::arguments::parse(arguments) {
        Ok(given) => given,
        Err(code) => return code,
    };
    let (foreground, debug) = (given.foreground || given.daemon_debug, given.daemon_debug);
    let how = StartOptions { name: "lvmlockd", arguments: &arguments[1..], foreground, debug };
    run_placeholder(
        how,
        &given.pid_file.unwrap_or_else(|| tool::root().join("/run/lvmlockd.pid")),
        QUORUM_TIMEOUT,
    )
}
