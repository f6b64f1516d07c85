//! `clvmd` and `lvmlockd`: placeholder processes that run while the node daemon's volumes are part of a cluster. plinthd does the
//! locking. The placeholders exist because Pacemaker's LVM-activate checks for these processes before it activates a volume of a
//! shared volume group.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use clvm_engine::daemon::run_placeholder;
use runtime::service::StartOptions;

/// The maximum wait for quorum. This wait plus the last poll is shorter than a daemon's start timeout.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(30);

/// Run a placeholder process for programs that check for clvmd. It runs while plinthd's volumes are part of the cluster, and takes no
/// locks itself.
#[derive(Debug, Parser)]
#[command(name = "clvmd", version)]
struct Clvmd {
    /// Run in the foreground
    #[arg(short = 'f')]
    foreground: bool,
    /// Debug level; 0 disables debug messages
    #[arg(short = 'd', value_name = "LEVEL", default_value_t = 0, num_args = 0..=1, default_missing_value = "1")]
    debug: u8,
    /// Time to wait for quorum at startup, at most 30 seconds
    #[arg(short = 'T', value_name = "SECONDS", default_value_t = 0)]
    timeout: u64,
    /// Ignored; accepted for compatibility
    #[arg(short = 'I', value_name = "MANAGER")]
    _manager: Option<String>,
}

/// Run a placeholder process for programs that check for lvmlockd. It runs while plinthd's volumes are part of the cluster, and takes
/// no locks itself.
#[derive(Debug, Parser)]
#[command(name = "lvmlockd", version)]
struct Lvmlockd {
    /// Run in the foreground
    #[arg(short = 'f', long)]
    foreground: bool,
    /// Run in the foreground and print debug messages
    #[arg(short = 'D', long)]
    daemon_debug: bool,
    /// PID file to use instead of /run/lvmlockd.pid
    #[arg(short = 'p', long, value_name = "PATH")]
    pid_file: Option<PathBuf>,
    /// Lock type
    #[arg(short = 'g', long = "gl-type", value_name = "TYPE", value_parser = ["dlm"])]
    _gl_type: Option<String>,
    /// Ignored; accepted for compatibility
    #[arg(short = 's', long = "socket-path", value_name = "PATH")]
    _socket_path: Option<PathBuf>,
    /// Ignored; accepted for compatibility
    #[arg(short = 'S', long = "syslog-priority", value_name = "LEVEL")]
    _syslog_priority: Option<String>,
    /// Ignored, because plinthd reacquires the locks of active volumes
    #[arg(short = 'A', long = "adopt", value_name = "0|1")]
    _adopt: Option<u8>,
}

/// Runs `clvmd` and returns its exit code.
pub fn clvmd(arguments: &[OsString]) -> i32 {
    let parsed: Clvmd = match crate::arguments::parse(arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let options = StartOptions {
        name: "clvmd",
        arguments: &arguments[1..],
        foreground: parsed.foreground,
        debug: parsed.debug > 0,
    };

    run_placeholder(
        options,
        &tool::root().join("/run/clvmd.pid"),
        Duration::from_secs(parsed.timeout).min(QUORUM_TIMEOUT),
    )
}

/// Runs `lvmlockd` and returns its exit code.
pub fn lvmlockd(arguments: &[OsString]) -> i32 {
    let parsed: Lvmlockd = match crate::arguments::parse(arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let foreground = parsed.foreground || parsed.daemon_debug;
    let debug = parsed.daemon_debug;
    let options = StartOptions { name: "lvmlockd", arguments: &arguments[1..], foreground, debug };
    run_placeholder(
        options,
        &parsed.pid_file.unwrap_or_else(|| tool::root().join("/run/lvmlockd.pid")),
        QUORUM_TIMEOUT,
    )
}
