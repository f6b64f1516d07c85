//! `plinthd`, the node daemon. It runs every subsystem that this host's configuration requires, in one process.
//!
//! ```text
//!   commands ── control socket ──▶ ControlDispatcher ─▶ Subsystems ─┬─ attachments   the host's block devices
//!   tgtadm ──── its own socket ──▶ target                           ├─ target        LUNs backed by files and registry devices
//!   signals ──▶ ShutdownReceiver                                    ├─ initiator     sessions, and what starts with the node
//!                                                                   ├─ cluster       the node's cluster membership
//!                                                                   └─ witness       the witness service for other clusters
//!                                                                        │
//!                                                                     NodeContext: root, registry, ring thread, state that subsystems publish
//! ```
//!
//! Each subsystem (`Subsystem`) has an entry in the list in subsystems.rs, and a file or directory next to that file. Subsystems reach each
//! other through the state that they publish in the [`context::NodeContext`].
//!
//! The initiator and the attachments share one reactor ([`reactor::ReactorThread`]), so a request from a mounted file system reaches the
//! socket without a thread switch. The target's first worker also runs there. Its other workers have their own threads, and reach
//! that reactor's devices through a relay.

mod attachments;
pub(crate) mod cluster;
mod context;
mod control;
mod daemon;
mod device_users;
mod exclusive_locks;
mod file_systems;
pub(crate) mod ha_target;
mod initiator;
mod liveness;
mod locks;
mod lun_state;
mod lvs;
mod membership;
mod metrics;
mod read_only;
pub(crate) mod remotes;
mod replicas;
mod services;
pub(crate) mod status;
mod subsystem;
mod subsystems;
mod supervisor;
mod target;
mod volumes;
mod web;
mod witness;

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::Root;
use clap::Parser;
use service::{ShutdownReceiver, StartOptions, WatchdogFeeder, notify};

use context::NodeSettings;
use daemon::{Daemon, DaemonOptions};

/// The node daemon: the iSCSI target and initiator of this machine, and devices attached to it.
#[derive(Debug, Parser)]
#[command(name = "plinthd", version)]
struct Arguments {
    /// stay in the foreground, and log to standard error
    #[arg(short = 'f', long)]
    foreground: bool,
    /// stands for / in every path of configuration and state (also PLINTH_ROOT)
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// the engines to run; without it, those that have a configuration: the target by /etc/tgt/targets.conf or what was
    /// kept of it, the initiator by /etc/iscsi/initiatorname.iscsi, the cluster by /etc/cluster/cluster.conf, the witness by
    /// a cluster's key in /etc/cluster/keys
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = subsystems::engines())]
    engines: Option<Vec<String>>,
    /// where the process id goes; the daemon also holds a lock on it
    #[arg(long, value_name = "FILE")]
    pid_file: Option<PathBuf>,
    /// log debugging messages
    #[arg(short = 'd', long)]
    debug: bool,
    /// serve Prometheus metrics at ADDRESS:PORT
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics: Option<SocketAddr>,
    /// serve clusters, as their witness and storage, at ADDRESS:PORT in place of port 5406 at all addresses
    #[arg(long, value_name = "ADDRESS:PORT")]
    witness: Option<SocketAddr>,
    /// serve the page that shows and steers the SAN (`plinth web`): with TLS, or as plain HTTP at an address of loopback, which a
    /// PORT alone stands for
    #[arg(long, value_name = "[ADDRESS:]PORT", value_parser = ::web::address)]
    web: Option<SocketAddr>,
    /// tell the pages of the cluster's other machines this one's part at ADDRESS:PORT in place of port 5407 at all addresses, and
    /// ask them at that port
    #[arg(long, value_name = "ADDRESS:PORT", requires = "web")]
    web_peers: Option<SocketAddr>,
    /// the target's portal=HOST:PORT, nop_interval=N, nop_count=N, by commas, as tgtd takes them
    #[arg(long, value_name = "PARAMS", default_value = "")]
    iscsi: Vec<String>,
    /// the target's threads; 0 is one a core
    #[arg(long, value_name = "N", default_value_t = 0)]
    threads: usize,
    /// whose members may ask for the node's status and change nothing: a group of /etc/group, or its number; without it `plinth`,
    /// where there is one
    #[arg(long, value_name = "GROUP")]
    view_group: Option<String>,
    /// how long a clean end may take, seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    stop_timeout: u64,
    /// feed this watchdog device, such as /dev/watchdog, while the daemon is healthy; otherwise it resets the machine
    #[arg(long, value_name = "DEVICE")]
    watchdog: Option<PathBuf>,
    /// the time without feeding after which the watchdog resets the machine
    #[arg(long, value_name = "SECONDS", default_value_t = 15, requires = "watchdog", value_parser = clap::value_parser!(u16).range(2..))]
    watchdog_timeout: u16,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let parsed = match crate::arguments::parse::<Arguments>(arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let how = StartOptions {
        name: "plinthd",
        arguments: arguments.get(1..).unwrap_or_default(),
        foreground: parsed.foreground,
        debug: parsed.debug,
    };
    match service::run(how, |service| run(service, parsed)) {
        Ok(()) => 0,
        Err(e) => {
            service::logging::complain(&format!("plinthd: {e:#}"));
            1
        }
    }
}

fn run(service: &service::StartingDaemon, arguments: Arguments) -> anyhow::Result<()> {
    // This must run before anything else opens a file descriptor.
    let listener = service::socket_activation::control();
    let setup = DaemonOptions {
        root: arguments.root.map_or_else(tool::root, Root::new),
        engines: arguments.engines,
        pid_file: arguments.pid_file,
        metrics: arguments.metrics,
        view_group: arguments.view_group,
        settings: NodeSettings {
            witness: arguments.witness,
            web: arguments.web,
            web_peers: arguments.web_peers,
            iscsi: arguments.iscsi.into_iter().filter(|s| !s.is_empty()).collect::<Vec<_>>().join(","),
            threads: arguments.threads,
        },
    };
    let ending = ShutdownReceiver::default();
    // Handle signals before arming the watchdog, because a signal that killed the daemon would reset the host. A signal during
    // startup is deferred.
    let parts = Arc::new(OnceLock::<Arc<subsystems::Subsystems>>::new());
    let started = Arc::clone(&parts);
    ending.serve_signals(move || started.wait().reread())?;
    let watchdog = arguments.watchdog.map(|path| WatchdogFeeder::start(&path, arguments.watchdog_timeout));
    let mut watchdog = watchdog.transpose()?;
    // Disarm the watchdog if startup fails, so that a configuration error does not cause a reboot loop. It stays armed if a
    // crashed daemon may have left resources running, because only a reset stops them.
    let root = setup.root.clone();
    let daemon = Daemon::start(setup, listener).inspect_err(|_| {
        if !ha_runner::may_have_running_resources(&root) {
            watchdog.take().into_iter().for_each(WatchdogFeeder::disarm);
        }
    })?;
    watchdog.iter_mut().for_each(WatchdogFeeder::started);
    parts.get_or_init(|| Arc::clone(&daemon.parts));
    service.ready();
    supervisor::start(&daemon.parts)?;
    let ended = ending.wait();
    notify::stopping();
    daemon.stop(Duration::from_secs(arguments.stop_timeout))?;
    watchdog.into_iter().for_each(WatchdogFeeder::disarm);
    ended
}
