//! Starts the lock manager on demand, and stops it with the daemon.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use runtime::control::Failure;

use crate::cluster::operations::NOT_JOINED;
use crate::lock_service::cluster_link::ClusterLink;
use crate::lock_service::exclusive::{ExclusiveLockError, ExclusiveLocks};
use crate::lock_service::host::LockHost;
use crate::locks::{ClusterError, LockManager, api};

#[derive(Default)]
enum ManagerState {
    #[default]
    NotStarted,
    Running(Arc<LockManager>),
    /// The daemon is stopping. No new manager may start, because it would reuse lock IDs that clients of the old one still hold.
    Stopped,
}

/// The owner of this node's lock manager.
#[derive(Default)]
pub struct LockService {
    state: Mutex<ManagerState>,
    exclusive: Arc<ExclusiveLocks>,
}

impl LockService {
    /// Returns the lock manager if it is running.
    pub fn running(&self) -> Option<Arc<LockManager>> {
        if let ManagerState::Running(locks) = &*lock(&self.state) { Some(Arc::clone(locks)) } else { None }
    }

    /// Acquires the volume lock `name` unless this node already holds it in `mode` or exclusively, waiting up to `timeout`.
    /// Outside a cluster, it always succeeds.
    pub fn acquire_exclusive(
        &self,
        host: &Arc<dyn LockHost>,
        name: &str,
        mode: ha_locks::Mode,
        timeout: Duration,
    ) -> Result<(), ExclusiveLockError> {
        if matches!(host.incarnation(), Err(ClusterError::NotJoined)) {
            return Ok(());
        }

        let manager = self.manager(host).map_err(ExclusiveLockError::NoLockManager)?;
        self.exclusive.acquire(&**host, &manager, name, mode, timeout)
    }

    /// Whether this node holds the volume lock `name` in any mode.
    pub fn holds_volume_lock(&self, name: &str) -> bool {
        self.running().is_some_and(|manager| matches!(self.exclusive.held(&manager, name), Ok(Some(_))))
    }

    /// Lets other nodes share the volume lock `name`. After a failure, they are refused until this node releases it.
    pub fn share_volume_lock(&self, name: &str) {
        if let Some(Err(error)) = self.running().map(|manager| self.exclusive.weaken(&manager, name)) {
            tracing::warn!(lock = name, %error, "cannot make the volume's lock shared");
        }
    }

    /// Releases the exclusive lock `name`.
    pub fn release_exclusive(&self, host: &Arc<dyn LockHost>, name: &str) {
        let Some(held) = self.exclusive.take(name) else { return };
        if let Err(e) = self.manager(host).and_then(|manager| Ok(manager.unlock(&held)?)) {
            tracing::debug!(lock = name, error = %e.message, "cannot release the exclusive lock");
        }
    }

    /// Returns the lock manager, starting it if necessary.
    pub fn manager(&self, host: &Arc<dyn LockHost>) -> Result<Arc<LockManager>, Failure> {
        host.incarnation().map_err(|error| {
            Failure::new(if error == ClusterError::NotJoined { NOT_JOINED } else { api::SUSPENDED }, error)
        })?;

        let mut state = lock(&self.state);
        match &*state {
            ManagerState::NotStarted => {}
            ManagerState::Running(locks) => return Ok(Arc::clone(locks)),
            ManagerState::Stopped => return Err(Failure::new(NOT_JOINED, "the daemon is stopping")),
        }

        let link = Arc::new(ClusterLink::new(Arc::clone(host)));
        let locks =
            Arc::new(LockManager::start(link).map_err(|error| Failure::new(api::LOCK_FAILED, error))?);
        *state = ManagerState::Running(Arc::clone(&locks));
        Ok(locks)
    }

    /// Describes the members whose lock managers cannot be reached.
    pub fn problems(&self) -> Vec<String> {
        let unreachable_members = self.running().into_iter().flat_map(|locks| locks.unreachable_members());
        let describe = |(node, error)| {
            format!(
                "cannot reach the lock manager of node {node}: {error}; check the firewall, and run `plinth status` on that node"
            )
        };

        unreachable_members.map(describe).collect()
    }

    /// Leaves all lockspaces. The lock manager cannot be started again.
    pub fn stop(&self) {
        let state = std::mem::replace(&mut *lock(&self.state), ManagerState::Stopped);
        let ManagerState::Running(locks) = state else { return };
        let spaces =
            locks.lockspaces().inspect_err(|error| tracing::warn!(%error, "cannot leave the lockspaces"));
        for space in spaces.into_iter().flatten() {
            if let Err(error) = locks.leave(&space.name) {
                tracing::warn!(lockspace = %space.name, %error, "cannot leave the lockspace; processes that hold locks in it will lose them");
            }
        }
    }
}
