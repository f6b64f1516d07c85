//! `plinthd`, the node daemon. It runs every subsystem that this host's configuration requires, in one process.
//!
//! ```text
//!   commands ── control socket ──▶ ControlDispatcher ─▶ Subsystems ─┬─ attachments   the host's block devices
//!   tgtadm ──── its own socket ──▶ target                           ├─ target        LUNs backed by files and registry devices
//!   signals ──▶ ShutdownReceiver                                    ├─ initiator     iSCSI sessions and automatic logins
//!                                                                   ├─ cluster       the node's cluster membership
//!                                                                   └─ witness       the witness service for other clusters
//!                                                                        │
//!                                                                     NodeContext: root, registry, reactor, state that subsystems publish
//! ```
//!
//! Each subsystem (`Subsystem`) has an entry in the list in subsystems.rs, and a file or directory next to that file. Subsystems reach each
//! other through the state that they publish in the [`context::NodeContext`].
//!
//! The initiator and the attachments share one reactor ([`reactor::ReactorThread`]), so a request from a mounted file system reaches the
//! socket without a thread switch. The target's first worker also runs on that reactor. The other workers have their own threads,
//! and reach the reactor's devices through a relay.

mod admin;
mod attachments;
mod automatic_devices;
pub(crate) mod cluster;
mod cluster_key;
mod context;
mod control;
mod daemon;
mod device_users;
mod disk_health;
mod exclusive_locks;
mod fence_changes;
mod fence_coverage;
mod fence_reach;
mod file_systems;
pub(crate) mod ha_target;
mod initiator;
mod liveness;
mod locks;
mod lun_state;
mod lvs;
mod membership;
mod metrics;
mod mirrored_files;
mod pool_metrics;
mod pools;
mod read_only;
pub(crate) mod remotes;
mod replicas;
pub(crate) mod restart;
mod running;
mod services;
mod settings;
mod state;
pub(crate) mod status;
mod subsystem;
mod subsystems;
mod supervisor;
mod target;
mod upgrade;
mod volumes;
mod web;
mod web_settings;
mod witness;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::Root;
use clap::Parser;
use context::NodeSettings;
use daemon::{Daemon, DaemonOptions};
pub(crate) use running::settings::{SECTION as SETTINGS_SECTION, Setting};
use runtime::service::{self, ShutdownReceiver, StartOptions, WatchdogFeeder, notify};

/// Run the node daemon, which provides this host's iSCSI target, initiator and attached devices
#[derive(Debug, Parser)]
#[command(name = "plinthd", version = crate::version::WITH_COMMIT)]
struct Arguments {
    /// Run in the foreground and log to standard error
    #[arg(short = 'f', long)]
    foreground: bool,
    /// Directory that replaces / in all configuration and state paths (or set PLINTH_ROOT)
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Engines to run. By default, every configured engine runs: the target if /etc/tgt/targets.conf or a persisted configuration
    /// exists, the initiator if /etc/iscsi/initiatorname.iscsi exists, the cluster if /etc/cluster/cluster.conf exists, and the
    /// witness if /etc/cluster/keys contains a cluster key.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = subsystems::engines())]
    engines: Option<Vec<String>>,
    /// Path of the PID file, which the daemon also locks
    #[arg(long, value_name = "FILE")]
    pid_file: Option<PathBuf>,
    /// Log debug messages
    #[arg(short = 'd', long)]
    debug: bool,
    /// Serve Prometheus metrics on ADDRESS:PORT
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics: Option<SocketAddr>,
    /// Listen address for the witness and storage fencing service; defaults to port 5406 on all addresses
    #[arg(long, value_name = "ADDRESS:PORT")]
    witness: Option<SocketAddr>,
    /// Listen address for the administration channel, whose port is 5409; defaults to all addresses
    #[arg(long, value_name = "ADDRESS")]
    admin: Option<std::net::IpAddr>,
    /// Serve the web UI (see `plinth web`). It uses TLS, or plain HTTP on a loopback address. A PORT without an address listens on
    /// loopback.
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = ::web::address)]
    web: Option<SocketAddr>,
    /// Listen address for exchanging status with the web UIs of the cluster's other hosts, which are queried on the same port;
    /// defaults to port 5407 on all addresses
    #[arg(long, value_name = "ADDRESS:PORT", requires = "web")]
    web_peers: Option<SocketAddr>,
    /// Comma-separated target parameters, as for tgtd: portal=HOST:PORT, nop_interval=N, nop_count=N
    #[arg(long, value_name = "PARAMS", default_value = "")]
    iscsi: Vec<String>,
    /// TCP port for NVMe hosts, which opens once a host has an NQN; defaults to 4420, and then discovery also uses 8009
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    nvme_port: Option<u16>,
    /// Number of target threads; 0 means one per core
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// Do not create block devices for active logical volumes and primary replicas; `plinth attach` still creates them
    #[arg(long)]
    no_automatic_devices: bool,
    /// Group whose members have read-only access to the node's status, as a name in /etc/group or a GID; defaults to `plinth` if that
    /// group exists
    #[arg(long, value_name = "GROUP")]
    view_group: Option<String>,
    /// Maximum time for a clean shutdown
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    stop_timeout: u64,
    /// Feed this watchdog device, such as /dev/watchdog, while the daemon is healthy; otherwise the watchdog resets the host
    #[arg(long, value_name = "DEVICE")]
    watchdog: Option<PathBuf>,
    /// Time after which the watchdog resets the host if it is not fed
    #[arg(long, value_name = "SECONDS", default_value_t = 15, requires = "watchdog", value_parser = clap::value_parser!(u16).range(2..))]
    watchdog_timeout: u16,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let parsed = match crate::arguments::parse::<Arguments>(arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let start_options = StartOptions {
        name: "plinthd",
        arguments: arguments.get(1..).unwrap_or_default(),
        foreground: parsed.foreground,
        debug: parsed.debug,
    };

    match service::run(start_options, |service| run(service, parsed)) {
        Ok(()) => 0,
        Err(e) => {
            service::logging::print_stderr(&format!("plinthd: {e:#}"));
            1
        }
    }
}

fn run(service: &service::StartingDaemon, arguments: Arguments) -> anyhow::Result<()> {
    // This must run before anything else opens a file descriptor.
    let listener = service::socket_activation::control();
    let options = DaemonOptions {
        root: arguments.root.map_or_else(tool::root, Root::new),
        engines: arguments.engines,
        pid_file: arguments.pid_file,
        view_group: arguments.view_group,
        settings: NodeSettings {
            witness: arguments.witness,
            admin: arguments.admin,
            web: arguments.web,
            web_peers: arguments.web_peers,
            metrics: arguments.metrics,
            iscsi: arguments.iscsi.into_iter().filter(|s| !s.is_empty()).collect::<Vec<_>>().join(","),
            threads: arguments.threads,
            nvme_port: arguments.nvme_port,
            no_automatic_devices: arguments.no_automatic_devices,
        },
    };

    let shutdown = ShutdownReceiver::default();

    // Handle signals before arming the watchdog, because a signal that killed the daemon would reset the host. A signal during
    // startup is deferred.
    let subsystems_cell = Arc::new(OnceLock::<Arc<subsystems::Subsystems>>::new());
    let started = Arc::clone(&subsystems_cell);
    shutdown.serve_signals(move || started.wait().reload_configuration())?;

    let watchdog = arguments.watchdog.map(|path| WatchdogFeeder::start(&path, arguments.watchdog_timeout));
    let mut watchdog = watchdog.transpose()?;

    // Disarm the watchdog if startup fails, so that a configuration error does not cause a reboot loop. It stays armed if a
    // crashed daemon may have left resources running, because only a reset stops them.
    let root = options.root.clone();
    let daemon = Daemon::start(options, listener).inspect_err(|_| {
        if !ha_engine::services::may_have_running_resources(&root) {
            watchdog.take().into_iter().for_each(WatchdogFeeder::disarm);
        }
    })?;

    watchdog.iter_mut().for_each(WatchdogFeeder::started);
    subsystems_cell.get_or_init(|| Arc::clone(&daemon.subsystems));
    service.ready();

    // The notifiers keep running during the shutdown, because the handover may take longer than systemd's watchdog timeout.
    let _notifiers = supervisor::start(&daemon.subsystems)?;
    let alerts = daemon.subsystems.start_alerts()?;
    let retries = daemon.subsystems.retry_failed_starts()?;
    let memory = runtime::task::Worker::every("release-memory", reactor::memory::RELEASE_INTERVAL, || {
        reactor::memory::release_dropped_buffers();
        std::ops::ControlFlow::Continue(())
    })?;
    let result = shutdown.wait();

    drop((alerts, retries, memory));
    notify::stopping();
    daemon.stop(Duration::from_secs(arguments.stop_timeout))?;
    watchdog.into_iter().for_each(WatchdogFeeder::disarm);
    result
}
