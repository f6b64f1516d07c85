//! Stub implementations of `clvmd` and `lvmlockd`. The node daemon does the locking, so the stub only keeps running while the
//! volume engine is connected to a cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use base::Root;
use runtime::control::CallError;
use runtime::service::{self, PidFile, ShutdownReason, ShutdownReceiver, StartOptions};
use runtime::task;

use crate::{JoinError, api};

/// How often the stub queries the node daemon.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for one poll. The daemon delays its reply if the node is about to be admitted.
const POLL_TIMEOUT: Duration = Duration::from_secs(25);

/// Runs the stub process, and returns its exit code. It waits at most `quorum_timeout` for quorum.
pub fn run_placeholder(options: StartOptions<'_>, pid_file: &Path, quorum_timeout: Duration) -> i32 {
    let result = service::run(options, |service| {
        let root = tool::root();
        let shutdown = ShutdownReceiver::default();
        wait_for_cluster_join(&root, quorum_timeout)?;

        let _pid_file = PidFile::acquire(pid_file)?;
        shutdown.serve_signals(|| {})?;

        let shutdown_sender = shutdown.sender();
        task::detach("watch", move || {
            shutdown_sender.request_shutdown(ShutdownReason::Failed(wait_for_cluster_exit(&root)));
        })?;
        service.ready();

        shutdown.wait()
    });

    let Err(e) = result else { return 0 };
    service::logging::print_stderr(&format!("{}: {e:#}", options.name));
    1
}

fn is_clustered(root: &Root) -> Result<bool, CallError> {
    tool::request::<api::AwaitCluster>(root, &(), POLL_TIMEOUT)
}

/// Waits until the volume engine has joined the cluster.
fn wait_for_cluster_join(root: &Root, quorum_timeout: Duration) -> Result<()> {
    let started = Instant::now();
    loop {
        match is_clustered(root) {
            Ok(true) => return Ok(()),
            Ok(false) => bail!(JoinError::NoCluster),
            Err(CallError::Refused(_)) if started.elapsed() < quorum_timeout => {
                std::thread::sleep(POLL_INTERVAL);
            }
            Err(e) => bail!("{e}"),
        }
    }
}

/// Blocks until the volume engine has left the cluster, and returns the reason. Losing quorum alone does not count.
fn wait_for_cluster_exit(root: &Root) -> String {
    loop {
        std::thread::sleep(POLL_INTERVAL);
        match is_clustered(root) {
            // A slow daemon still holds its locks.
            Ok(true) | Err(CallError::TimedOut { .. }) => {}
            Ok(false) => return JoinError::NoCluster.to_string(),
            Err(e) => return e.to_string(),
        }
    }
}
