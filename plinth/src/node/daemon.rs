//! The daemon: the parts of the node, and who may ask it.

use std::net::SocketAddr;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base::{Root, lock};
use control::Server;
use service::PidFile;

use super::context::Settings;
use super::control::Control;
use super::parts::Parts;
use super::view;

/// Where the process id is, below the root.
const PID_FILE: &str = "/run/plinth/plinthd.pid";

/// How a node is started.
#[derive(Debug, Default)]
pub struct Setup {
    /// Stands for `/` in every path of configuration and state.
    pub root: Root,
    /// The engines; none: those that have a configuration.
    pub engines: Option<Vec<String>>,
    /// Another pid file than the usual one.
    pub pid_file: Option<PathBuf>,
    /// Where metrics are served.
    pub metrics: Option<SocketAddr>,
    /// Who may look at its state; none: the usual group.
    pub view_group: Option<String>,
    /// What parts are told.
    pub settings: Settings,
}

/// A daemon that runs.
pub struct Daemon {
    /// What it is made of.
    pub parts: Arc<Parts>,
    /// The control socket, and that of those who may look on.
    servers: Vec<Server>,
    pid_file: PidFile,
}

impl Daemon {
    /// Starts everything. `listener` is the control socket where a supervisor made it.
    pub fn start(setup: Setup, listener: Option<UnixListener>) -> Result<Daemon> {
        let Setup { root, engines, pid_file, metrics, view_group, settings } = setup;
        let pid_file = PidFile::take(&pid_file.unwrap_or_else(|| root.join(PID_FILE)))?;
        let parts = Parts::start(root.clone(), settings, engines)?;
        let handler = Arc::new(Control(Arc::downgrade(&parts)));
        let server = match listener {
            Some(listener) => Server::adopt(listener, handler),
            None => Server::bind(&root.join(control::SOCKET), handler),
        };
        let view = view::serve(&root, view_group.as_deref(), Control(Arc::downgrade(&parts)))
            .context("the socket of those who may look on")?;
        let servers = view.into_iter().chain([server.context("the control socket")?]).collect();
        if let Some(address) = metrics {
            service::metrics::serve(address, parts.metrics())
                .with_context(|| format!("metrics at {address}"))?;
        }
        tracing::info!("plinthd {}: {}", env!("CARGO_PKG_VERSION"), parts.status_line());
        Ok(Daemon { parts, servers, pid_file })
    }

    /// Hands its services over, which have limits of their own; then ends it within `limit`, or says what it still waited for.
    pub fn stop(self, limit: Duration) -> Result<()> {
        let Daemon { parts, servers, pid_file } = self;
        parts.hand_over();
        let waits_for = Arc::new(Mutex::new("the control socket".to_owned()));
        let (done, ended) = sync_channel(1);
        let stage = Arc::clone(&waits_for);
        let body = move || {
            drop(servers);
            parts.stop(limit, &|part| *lock(&stage) = part);
            drop(pid_file);
            let _ = done.send(());
        };
        std::thread::Builder::new().name("end".into()).spawn(body)?;
        match ended.recv_timeout(limit) {
            Ok(()) => {
                tracing::info!("plinthd ended");
                Ok(())
            }
            Err(RecvTimeoutError::Timeout) => {
                bail!(
                    "not ended within {} s, waiting for {}; leaving all the same",
                    limit.as_secs(),
                    lock(&waits_for)
                )
            }
            Err(RecvTimeoutError::Disconnected) => bail!("the end failed at {}", lock(&waits_for)),
        }
    }
}
