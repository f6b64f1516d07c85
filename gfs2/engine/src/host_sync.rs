//! Makes sync(2) commit the journals of all mounts, on kernels that do not send SYNCFS to the mounts themselves.
//!
//! Since Linux 6.18, sync(2) may not wait for a FUSE mount's writeback, so the [sentinel](crate::sync_sentinel) is not enough there.

use std::io::{self, PipeWriter};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, Weak};

use base::lock;
use gfs2_core::node::NodeError;
use linux::fuse::{SyncListener, SyncListenerError};
use runtime::task;

/// A mount that sync(2) must reach.
pub trait SyncTarget: Send + Sync {
    /// Starts a commit. The receiver gets its result.
    fn start_sync(&self) -> Receiver<Result<(), NodeError>>;
}

type MountList = Arc<Mutex<Vec<Weak<dyn SyncTarget>>>>;

/// The running listener, which all mounts of this process share.
static RUNNING: Mutex<Weak<HostSync>> = Mutex::new(Weak::new());

/// A thread that listens for sync(2). It stops when the last mount drops its reference.
pub struct HostSync {
    mounts: MountList,
    _stop: PipeWriter,
}

/// Commits all mounts concurrently. The listener's calls never overlap, so each mount has at most one such task, even if it stalls.
fn commit_all(mounts: &MountList) {
    let mounts: Vec<_> = lock(mounts).iter().filter_map(Weak::upgrade).collect();
    let commits: Vec<_> = mounts.iter().map(|mount| mount.start_sync()).collect();
    for commit in commits {
        // sync(2) cannot report an error. A failed commit withdraws its mount, which reports the error itself.
        let _ = commit.recv();
    }
}

impl HostSync {
    fn start() -> Result<Option<Arc<HostSync>>, SyncListenerError> {
        let listener = match SyncListener::open() {
            Ok(None) | Err(SyncListenerError::OldKernel) => return Ok(None),
            Ok(Some(listener)) => listener,
            Err(e) => return Err(e),
        };
        let (stopped, stop) = io::pipe()?;
        let mounts = MountList::default();
        let served = Arc::clone(&mounts);

        task::detach("gfs2-sync", move || {
            if let Err(e) = listener.serve(stopped, || commit_all(&served)) {
                tracing::error!(error = %e, "GFS2: sync no longer reaches the mounts; use `sync -f`");
            }
        })?;

        Ok(Some(Arc::new(HostSync { mounts, _stop: stop })))
    }

    /// Makes sync(2) commit `mount` for as long as the result is kept. Returns `None` if the kernel waits for the mount itself.
    pub fn register(mount: Weak<dyn SyncTarget>) -> Result<Option<Arc<HostSync>>, SyncListenerError> {
        let mut running = lock(&RUNNING);
        let host_sync = running.upgrade().map_or_else(HostSync::start, |running| Ok(Some(running)))?;
        if let Some(host_sync) = &host_sync {
            *running = Arc::downgrade(host_sync);
            let mut mounts = lock(&host_sync.mounts);
            mounts.retain(|mount| mount.strong_count() > 0);
            mounts.push(mount);
        }

        Ok(host_sync)
    }
}
