//! The daemon: the node's subsystems and the sockets that serve requests.

use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use base::{Root, lock};
use runtime::control::{self, ControlServer};
use runtime::service::PidFile;
use runtime::task;

use super::context::NodeSettings;
use super::control::ControlDispatcher;
use super::read_only;
use super::settings::SettingFollowers;
use super::subsystems::Subsystems;

/// The path of the PID file, relative to the root.
const PID_FILE: &str = "/run/plinth/plinthd.pid";

/// The options for starting a node.
#[derive(Debug, Default)]
pub struct DaemonOptions {
    /// Replaces `/` in every configuration and state path.
    pub root: Root,
    /// The engines to run. `None` selects those that have a configuration.
    pub engines: Option<Vec<String>>,
    /// Overrides the default PID file.
    pub pid_file: Option<PathBuf>,
    /// The group with read-only access. `None` selects the default group.
    pub view_group: Option<String>,
    /// The settings for the subsystems.
    pub settings: NodeSettings,
}

/// A running daemon.
pub struct Daemon {
    /// The daemon's subsystems.
    pub subsystems: Arc<Subsystems>,
    /// The control socket and the read-only socket.
    servers: Vec<ControlServer>,
    followers: SettingFollowers,
    pid_file: PidFile,
}

impl Daemon {
    /// Starts the daemon. `listener` is the control socket if a supervisor created it.
    pub fn start(options: DaemonOptions, listener: Option<UnixListener>) -> Result<Daemon> {
        let DaemonOptions { root, engines, pid_file, view_group, settings } = options;
        let pid_file = PidFile::acquire(&pid_file.unwrap_or_else(|| root.join(PID_FILE)))?;
        let subsystems = Subsystems::start(root.clone(), settings, engines)?;
        let handler = Arc::new(ControlDispatcher(Arc::downgrade(&subsystems)));

        let server = match listener {
            Some(listener) => ControlServer::adopt(listener, handler),
            None => ControlServer::bind(&root.join(control::SOCKET), handler),
        };

        let read_only_server =
            read_only::serve(&root, view_group.as_deref(), ControlDispatcher(Arc::downgrade(&subsystems)))
                .context("cannot open the read-only control socket")?;
        let servers =
            read_only_server.into_iter().chain([server.context("cannot open the control socket")?]).collect();

        let followers = SettingFollowers::start(&subsystems)?;

        tracing::info!(version = %env!("CARGO_PKG_VERSION"), commit = %crate::version::COMMIT, status = %subsystems.status_line(), "plinthd started");
        Ok(Daemon { subsystems, servers, followers, pid_file })
    }

    /// Hands the services over, and then stops the daemon within `limit`. The handover does not count against `limit`, because the
    /// services have their own timeouts. If `limit` is exceeded, the error names what the daemon was waiting for.
    pub fn stop(self, limit: Duration) -> Result<()> {
        let Daemon { subsystems, servers, followers, pid_file } = self;
        drop(followers);
        subsystems.hand_over();

        let current_stage = Arc::new(Mutex::new("the control socket".to_owned()));
        let (done, stopped) = sync_channel(1);
        let stage = Arc::clone(&current_stage);

        let body = move || {
            drop(servers);
            subsystems.stop(limit, &|name| *lock(&stage) = name);
            drop(pid_file);
            let _ = done.send(());
        };

        task::detach("shutdown", body)?;
        match stopped.recv_timeout(limit) {
            Ok(()) => {
                tracing::info!("plinthd stopped");
                Ok(())
            }
            Err(RecvTimeoutError::Timeout) => {
                bail!(
                    "shutdown timed out after {} s while waiting for {}; exiting anyway",
                    limit.as_secs(),
                    lock(&current_stage)
                )
            }
            Err(RecvTimeoutError::Disconnected) => {
                bail!("shutdown failed while stopping {}", lock(&current_stage))
            }
        }
    }
}
