//! The workers' handling of targets that are cluster services ([`target_control::service_targets`]).
//!
//! If such a target has a problem on this node, another node may soon take it over, so the problem is never reported to an
//! initiator. A login is told to retry, and a session is ended by a TCP reset without any PDU. A PDU would make the initiator
//! wait (`Time2Wait`) or abandon its disks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use block::{IoError, IoErrorKind};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use scsi::NexusId;
use target_control::backend::TargetSnapshot;
use target_control::error::MgmtError;
use target_control::service_targets::covers;
use target_session::{CloseMode, SessionId};

use super::backend::EngineBackend;
use super::message::WorkerMessage;
use super::shared::{BackedUnit, EngineShared};
use super::worker::{Worker, with_machine};

/// The listen backlog.
const BACKLOG: i32 = 1024;
/// How long logins are deferred after a device has refused a request because another node owns the device. Only a new request can
/// detect that the device is usable again. Usually, the service is stopped on this node before the period ends.
const LOGIN_DEFER_PERIOD: Duration = Duration::from_secs(3);
/// The limit of a login hold, so that a LUN that never returns does not block its target's other LUNs.
/// It is half of open-iscsi's default `replacement_timeout`.
const LOGIN_HOLD_TIMEOUT: Duration = Duration::from_secs(60);
/// The portal group tag of a service's portal, as the node's own targets see it. The service has its own tag for the portal.
const PORTAL_GROUP: u16 = 1;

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
    pub device_holders: super::DeviceHolders,
    /// The pools that keep reservations and fences on their disks.
    pub keepers: super::Keepers,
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

impl EngineShared {
    /// Whether this node holds the lease that a service's LUN needs. The volumes of a pool on one host need none.
    pub fn has_lease_for(&self, unit: &BackedUnit) -> bool {
        self.config.services.has_lease() || unit.is_pool_volume && unit.registration().is_none()
    }

    /// Whether a session on this service target would end at its first request. Each time a session ends that way, the initiator
    /// resets the LUN through its other path, which aborts the tasks of all hosts.
    pub fn is_service_unavailable(&self, target: &TargetSnapshot) -> bool {
        let now = reactor::clock::now().as_nanos();
        let mut units = target.luns.iter().filter_map(|&(_, handle)| self.unit(handle));
        target.service.is_some() && units.any(|unit| now < unit.taken_over_until.load(Ordering::Acquire))
    }
}

impl Worker {
    /// Ends a session as `mode` says. A service's session is reset instead, without any PDU.
    pub fn end_session(&mut self, id: SessionId, is_service: bool, mode: CloseMode) {
        if !is_service {
            return with_machine!(self, close_session, id, mode);
        }

        let connections = self.machine.session(id).into_iter().flat_map(|s| &s.connections);
        for conn in connections.filter_map(|c| self.conn(c.id)) {
            // A reset leaves no state in the kernel, even if the address is gone. A socket that cannot be reset is shut down
            // below.
            let _ = rustix::net::connect_unspec(&*conn.handle);
        }

        with_machine!(self, close_session, id, CloseMode::Drop);
    }

    /// Ends a task and its session instead of reporting the error, if the error concerns this node rather than the disk. Returns
    /// whether it did.
    pub fn suppress_node_local_error(&mut self, key: usize, error: IoError) -> bool {
        let Some(running) = self.tasks.get(key).filter(|running| running.session_lun.unit.is_service) else {
            return false;
        };

        let is_node_local =
            matches!(error.kind, IoErrorKind::Fenced | IoErrorKind::Frozen | IoErrorKind::Gone);
        if running.is_unmapped() || !is_node_local && self.shared.has_lease_for(&running.session_lun.unit) {
            return false;
        }

        if error.kind == IoErrorKind::Fenced {
            running
                .session_lun
                .unit
                .taken_over_until
                .store((self.now + LOGIN_DEFER_PERIOD).as_nanos(), Ordering::Release);
        }

        self.end_session(running.session, true, CloseMode::Drop);
        self.end_tasks(&[key]);
        true
    }
}

impl EngineBackend {
    pub(crate) fn has_reservations(&self, unit: target_control::backend::LunHandle) -> bool {
        self.shared.unit(unit).is_some_and(|unit| unit.lu.has_reservations())
    }

    pub(crate) fn save_reservations(&self, target: &str) -> Result<(), MgmtError> {
        let snapshot = self.shared.snapshot();
        let luns = snapshot.target_by_name(target).into_iter().flat_map(|target| &target.luns);

        luns.filter_map(|&(_, handle)| self.shared.unit(handle))
            .try_for_each(|unit| self.shared.save_reservations(&unit))
    }

    /// Listens on each service portal in `wanted` that no existing listener covers. Closes the service-only listeners that are not in
    /// `wanted`.
    pub fn listen_for_services(&mut self, wanted: &[SocketAddr]) -> Result<(), MgmtError> {
        for address in self
            .service_only_portals
            .extract_if(.., |listener| !wanted.contains(listener))
            .collect::<Vec<_>>()
        {
            self.query_workers(|reply| WorkerMessage::Unlisten { address, reply });
        }

        for &address in wanted {
            if self
                .listening
                .iter()
                .chain(&self.service_only_portals)
                .any(|listener| covers(*listener, address))
            {
                continue;
            }

            let socket = listen_freebind(address).map_err(|e| {
                let advice = "use the service's addresses as its portals, or use another port";
                MgmtError::invalid(format!("cannot listen on portal {address}: {e}; {advice}"))
            })?;

            self.listen_on_first_worker(socket, address, PORTAL_GROUP);
            self.service_only_portals.push(address);
        }

        Ok(())
    }
}

/// Listens on an address that may not be assigned yet.
fn listen_freebind(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;

    if address.is_ipv4() {
        sockopt::set_ip_freebind(&socket, true)?;
    } else {
        sockopt::set_ipv6_v6only(&socket, true)?;
        sockopt::set_ipv6_freebind(&socket, true)?;
    }

    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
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
