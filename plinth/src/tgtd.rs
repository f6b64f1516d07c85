//! `tgtd`: parses the options of the standalone target daemon, and runs it.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use base::Root;
use clap::Parser;
use plinth_http::metrics::MetricsEndpoint;
use prometheus_client::registry::Registry;
use runtime::service::{self, ShutdownReceiver, StartOptions, StartingDaemon, notify};
use target_engine::tgtd::{METRICS_PREFIX, TargetDaemon, TgtdOptions};

/// The iSCSI target daemon.
#[derive(Debug, Parser)]
#[command(
    name = "tgtd",
    version,
    about = "Plinth's iSCSI target daemon, a replacement for tgtd",
    disable_version_flag = true
)]
struct Arguments {
    /// make the program run in the foreground
    #[arg(short = 'f', long, visible_alias = "nodaemonize", visible_short_alias = 'D')]
    foreground: bool,
    /// use port NNNN for the mgmt channel
    #[arg(short = 'C', long, value_name = "NNNN", default_value_t = 0)]
    control_port: i16,
    /// specify the number of I/O threads; 0 means one per core
    #[arg(
        short = 't',
        long = "nr_iothreads",
        visible_alias = "threads",
        value_name = "NNNN",
        default_value_t = 0
    )]
    threads: usize,
    /// specify the pid file
    #[arg(short = 'p', long, value_name = "filename")]
    pid_file: Option<PathBuf>,
    /// print debugging information
    #[arg(short = 'd', long = "debug", value_name = "debuglevel", default_value_t = 0)]
    debug: u32,
    /// comma-separated parameters: portal=HOST:PORT, nop_interval=N, nop_count=N
    #[arg(long, value_name = "PARAMS", default_value = "")]
    iscsi: Vec<String>,
    /// persist the configuration across restarts
    #[arg(long)]
    persist: bool,
    /// serve Prometheus metrics on ADDRESS:PORT
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics: Option<SocketAddr>,
    /// log commands that take longer than MS milliseconds; 0 disables this
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    slow_request_ms: u64,
    /// do not spin before sleeping; uses less CPU, but increases latency at low queue depth
    #[arg(long)]
    no_spin: bool,
    /// directory that replaces / in all paths (or set PLINTH_ROOT)
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// print version and exit
    #[arg(short = 'V', long)]
    version: bool,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let parsed = match Arguments::try_parse_from(arguments) {
        Ok(parsed) => parsed,
        Err(e) => {
            tool::output::print_usage(&e);
            return if e.use_stderr() { 1 } else { 0 };
        }
    };
    if parsed.version {
        println!("{}", env!("CARGO_PKG_VERSION"));
        return 0;
    }
    let options = TgtdOptions {
        control_port: parsed.control_port,
        threads: parsed.threads,
        pid_file: parsed.pid_file,
        iscsi: parsed.iscsi.into_iter().filter(|s| !s.is_empty()).collect::<Vec<_>>().join(","),
        persist: parsed.persist,
        slow_request_ms: parsed.slow_request_ms,
        spin: !parsed.no_spin,
        root: parsed.root.map_or_else(tool::root, Root::new),
        registry: Arc::default(),
        reactor: None,
        services: std::sync::Arc::default(),
    };
    let start_options = StartOptions {
        name: "tgtd",
        arguments: arguments.get(1..).unwrap_or_default(),
        foreground: parsed.foreground,
        debug: parsed.debug > 0,
    };

    match service::run(start_options, |service| serve(options, parsed.metrics, service)) {
        Ok(()) => 0,
        Err(e) => {
            service::logging::print_stderr(&format!("tgtd: {:#}", tool::uring_diagnosis::explain(e)));
            1
        }
    }
}

/// Runs the target until a signal or `tgtadm` stops it.
fn serve(options: TgtdOptions, metrics: Option<SocketAddr>, service: &StartingDaemon) -> Result<()> {
    let endpoint = metrics.map(MetricsEndpoint::bind).transpose()?;
    let shutdown = ShutdownReceiver::default();
    let daemon = TargetDaemon::start(options, shutdown.sender())?;

    if let Some(endpoint) = endpoint {
        let mut registry = Registry::with_prefix(METRICS_PREFIX);
        registry.register_collector(daemon.metrics());
        endpoint.serve(registry)?;
    }

    shutdown.serve_signals(|| {
        tracing::info!("ignoring SIGHUP; run `tgt-admin --update` to reload targets.conf");
    })?;
    service.ready();
    let result = shutdown.wait();

    notify::stopping();
    remote::close_unhealthy_disks();
    daemon.stop();
    remote::close_all(remote::CLOSE_TIMEOUT);

    result
}
