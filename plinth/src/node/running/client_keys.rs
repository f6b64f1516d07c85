//! Decides whether the keys of client clusters may be used, which are revoked through the replicated state.

use std::sync::{Mutex, OnceLock};

use base::{Root, lock};
use ha_engine::state::NotCurrent;
use ha_engine::state::mirror::Mirror;

/// The state of this host's /etc/cluster/keys.
#[derive(Default)]
pub struct ClientKeys {
    /// Keeps the files equal to the replicated state.
    pub mirror: OnceLock<Mirror>,
    own_cluster: Mutex<Option<String>>,
}

impl ClientKeys {
    /// Notes which cluster this host is a node of. Call it before the keys are read.
    pub fn read_own_cluster(&self, root: &Root) {
        // A node with an invalid cluster.conf still has peers, so it gets a name that no cluster has.
        let name = || ha_api::local::configured(root).map(|conf| conf.name).unwrap_or_default();
        let own_cluster = ha_api::local::is_configured(root).then(name);

        *lock(&self.own_cluster) = own_cluster;
    }

    /// Whether the files have every acknowledged revocation. It never blocks. Read a key only after this has succeeded.
    pub fn admission(&self) -> Result<(), NotCurrent> {
        if lock(&self.own_cluster).is_none() {
            return Ok(());
        }

        self.mirror.get().ok_or(NotCurrent::CatchingUp)?.admission()
    }

    /// Like [`ClientKeys::admission`], but always admits this node's own cluster, whose key is not in the state.
    pub fn admission_of(&self, cluster: &str) -> Result<(), NotCurrent> {
        let is_own = lock(&self.own_cluster).as_deref() == Some(cluster);
        if is_own { Ok(()) } else { self.admission() }
    }
}
