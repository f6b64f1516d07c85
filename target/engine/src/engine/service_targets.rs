//! The engine's handling of targets that are cluster services ([`target_config::service_targets`]).
//!
//! If such a target has a problem on this node, another node may soon take it over, so the problem is never reported to an
//! initiator. A login is told to retry, and a session is ended by a TCP reset without any PDU. A PDU would make the initiator
//! wait (`Time2Wait`) or abandon its disks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use target_core::scsi::NexusId;

use super::device_holders::DeviceHolders;
use super::keepers::Keepers;
use super::login_gates::LoginGates;
use super::units::BackedUnit;

/// The limit of a login hold, so that a LUN that never returns does not block its target's other LUNs.
/// It is half of open-iscsi's default `replacement_timeout`.
const LOGIN_HOLD_TIMEOUT: Duration = Duration::from_secs(60);
/// The interface to the node's cluster. No method blocks.
pub trait ServiceCluster: Send + Sync {
    /// Whether this node currently holds a valid lease.
    fn has_lease(&self) -> bool;
    /// Reports that the named target's sessions have changed.
    fn sessions_changed(&self, target: &str);
}

/// The state shared between a daemon and its node's cluster.
#[derive(Default)]
pub struct ServiceTargets {
    /// The names of the cluster's targets, in lower case.
    names: RwLock<BTreeSet<String>>,
    /// The same for the targets of this node's own pools.
    local_pool_names: RwLock<BTreeSet<String>>,
    /// When each login hold expires, by the target's name in lower case and the holder.
    login_holds: Mutex<BTreeMap<(String, String), Instant>>,
    cluster: RwLock<Option<Arc<dyn ServiceCluster>>>,
    /// Each session's target, and the local and peer addresses of its first connection.
    sessions: Mutex<BTreeMap<u64, (String, SocketAddr, SocketAddr)>>,
    /// The initiators that may have devices for a pool's volumes.
    pub device_holders: DeviceHolders,
    /// The pools that keep reservations and fences on their disks.
    pub keepers: Keepers,
    /// The pools' checks of whether their access lists are current.
    pub login_gates: LoginGates,
}

impl fmt::Debug for ServiceTargets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Services")
    }
}

impl ServiceTargets {
    /// Sets the names of the cluster's targets, wherever they run. Logins to them never get "not found".
    pub fn set_names<'a>(&self, names: impl Iterator<Item = &'a str>) {
        let names = names.map(str::to_lowercase).collect();
        *self.names.write().unwrap_or_else(PoisonError::into_inner) = names;
    }

    /// Like [`Self::set_names`], for the targets of the pools that only this node serves.
    pub fn set_local_pool_names<'a>(&self, names: impl Iterator<Item = &'a str>) {
        *self.local_pool_names.write().unwrap_or_else(PoisonError::into_inner) =
            names.map(str::to_lowercase).collect();
    }

    /// Tells initiators to retry their logins to `target`, which need not be a service or exist yet.
    pub fn hold_logins(&self, target: &str, holder: &str) {
        let key = (target.to_lowercase(), holder.to_owned());
        base::lock(&self.login_holds).insert(key, Instant::now() + LOGIN_HOLD_TIMEOUT);
    }

    /// Ends all login holds of `holder`.
    pub fn release_logins(&self, holder: &str) {
        base::lock(&self.login_holds).retain(|(_, other), _| other != holder);
    }

    pub(super) fn are_logins_held(&self, target: &str) -> bool {
        let mut holds = base::lock(&self.login_holds);
        holds.retain(|(target, holder), expiry| {
            let is_valid = *expiry > Instant::now();
            if !is_valid {
                tracing::warn!(%target, %holder, "timed out waiting for the target's LUNs; accepting logins again");
            }

            is_valid
        });

        holds.keys().any(|(held, _)| base::text::same_name(held, target))
    }

    /// Sets the cluster to query and notify from now on.
    pub fn set_cluster(&self, cluster: Arc<dyn ServiceCluster>) {
        *self.cluster.write().unwrap_or_else(PoisonError::into_inner) = Some(cluster);
    }

    /// The local and peer addresses of one connection for each session of a target.
    pub fn connections(&self, target: &str) -> Vec<(SocketAddr, SocketAddr)> {
        let sessions = base::lock(&self.sessions);
        sessions.values().filter(|(name, ..)| name == target).map(|&(_, local, peer)| (local, peer)).collect()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        let name = name.to_lowercase();
        [&self.names, &self.local_pool_names]
            .iter()
            .any(|names| names.read().unwrap_or_else(PoisonError::into_inner).contains(&name))
    }

    /// Whether this node holds a valid lease, or needs none.
    pub fn has_lease(&self) -> bool {
        self.cluster.read().unwrap_or_else(PoisonError::into_inner).as_ref().is_none_or(|c| c.has_lease())
    }

    /// Whether this node holds the lease that a service's LUN needs. The volumes of a pool on one host need none.
    pub(super) fn has_lease_for(&self, unit: &BackedUnit) -> bool {
        self.has_lease() || unit.is_pool_volume && unit.registration().is_none()
    }

    /// Records a new session with these addresses, or the end of a session if `addresses` is `None`.
    pub(super) fn record_session(
        &self,
        nexus: NexusId,
        target: &str,
        addresses: Option<(SocketAddr, SocketAddr)>,
    ) {
        let mut sessions = base::lock(&self.sessions);
        match addresses {
            Some((local, peer)) => sessions.insert(nexus.0, (target.to_owned(), local, peer)),
            None => sessions.remove(&nexus.0),
        };

        drop(sessions);
        let cluster = self.cluster.read().unwrap_or_else(PoisonError::into_inner);
        for cluster in cluster.iter() {
            cluster.sessions_changed(target);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_are_held_until_the_last_holder_releases_them() {
        let services = ServiceTargets::default();
        services.hold_logins("iqn.A", "one");
        services.hold_logins("iqn.a", "two");

        services.release_logins("one");
        assert!(services.are_logins_held("iqn.a") && !services.are_logins_held("iqn.b"));

        services.release_logins("two");
        assert!(!services.are_logins_held("iqn.a"));
    }
}
