//! The interface between the control plane and the engine.
//!
//! One thread owns the control state and makes the decisions. The [`Backend`] carries them out: it opens devices, listens on
//! portals and closes sessions. After every change, the control state publishes a [`Snapshot`], which is plain data that reactor
//! threads read to handle logins. Backend calls may block for a short, bounded time (a message round trip to the reactor
//! threads), and are never made from a reactor thread.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::Histogram;
use base::text::same_name;
use serde::{Deserialize, Serialize};

use super::acl::Acl;
use super::error::MgmtError;
use super::initiator_access::{LunMapping, MappedLun, portal_group_tag_for};
pub use super::lun_params::LunChange;
pub use super::lun_spec::{DeviceType, LunLimits, LunSpec, ModePage, OpenFlags, StoreType, ZERO_COPY};
use super::portal_address::covers;
pub use super::portal_address::{DEDICATED_SUFFIX, Portal};
use super::target_params::TargetParams;

/// A target ID, chosen by the administrator. It is greater than 0.
pub type Tid = i32;

/// The engine's handle for an open logical unit. Handles are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LunHandle(pub u64);

/// The current state of a LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LunInfo {
    /// The size in bytes.
    pub size: u64,
    /// The medium is present (an initiator may have ejected it).
    pub online: bool,
    /// An initiator has prevented medium removal.
    pub prevent_removal: bool,
    /// Writes are refused, either by the administrator or because the device is read-only.
    pub readonly: bool,
    /// Software write protect (control mode page).
    pub swp: bool,
}

/// The traffic counters of one connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionStats {
    /// Data bytes from the initiator.
    pub rx_bytes: u64,
    /// Data bytes to the initiator.
    pub tx_bytes: u64,
    /// SCSI Data-Out PDUs.
    pub data_out_pdus: u32,
    /// SCSI Data-In PDUs.
    pub data_in_pdus: u32,
    /// SCSI Command PDUs.
    pub command_pdus: u32,
    /// SCSI Response PDUs.
    pub response_pdus: u32,
}

/// A connection of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionView {
    /// Connection id.
    pub cid: u32,
    /// The initiator's address.
    pub address: IpAddr,
    /// The local address that the initiator connected to.
    pub local: SocketAddr,
    /// The account with which it has logged in, if it used CHAP.
    pub account: Option<Account>,
    /// Traffic counters.
    pub stats: ConnectionStats,
}

/// A session, as the `show` and `stat` operations report it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionView {
    /// Session id (TSIH), unique within the daemon.
    pub sid: u64,
    /// Initiator's iSCSI name.
    pub initiator: String,
    /// The initiator's alias.
    pub alias: Option<String>,
    /// The initiator's cluster, if it has declared one.
    pub cluster: Option<String>,
    /// The connections, sorted by CID.
    pub connections: Vec<ConnectionView>,
    /// The negotiated keys and values, as `--mode session --op show` prints them.
    pub negotiated: Vec<(&'static str, String)>,
}

/// Counters of reads or of writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IoStats {
    /// Bytes requested.
    pub submitted_bytes: u64,
    /// Commands started.
    pub submitted: u64,
    /// Bytes transferred.
    pub done_bytes: u64,
    /// Commands completed.
    pub done: u64,
    /// Commands per second, over the last few seconds.
    pub per_second: u64,
    /// Bytes per second, over the last few seconds.
    pub bytes_per_second: u64,
    /// Time from command to status.
    pub latency: Histogram,
}

/// The I/O statistics of one initiator on one LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NexusStats {
    /// The session ID.
    pub sid: u64,
    /// The initiator's name.
    pub initiator: String,
    /// Reads.
    pub read: IoStats,
    /// Writes.
    pub write: IoStats,
    /// Commands that ended with CHECK CONDITION because of an error of the medium or the LUN.
    pub errors: u64,
}

impl IoStats {
    fn add(&mut self, other: &IoStats) {
        self.submitted_bytes += other.submitted_bytes;
        self.submitted += other.submitted;
        self.done_bytes += other.done_bytes;
        self.done += other.done;
        self.per_second += other.per_second;
        self.bytes_per_second += other.bytes_per_second;
        self.latency.merge(&other.latency);
    }
}

impl NexusStats {
    /// Adds another initiator's counters.
    pub fn add(&mut self, other: &NexusStats) {
        self.read.add(&other.read);
        self.write.add(&other.write);
        self.errors += other.errors;
    }
}

/// A secret that is hidden in logs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A CHAP account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// CHAP name.
    pub user: String,
    /// CHAP secret.
    pub password: Secret,
}

/// The authentication requirements for a login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthSnapshot {
    /// The accounts that an initiator can authenticate as. If empty, no authentication is needed unless `required` is set.
    pub incoming: Vec<Account>,
    /// The account that the target authenticates as, if the initiator asks for mutual CHAP.
    pub outgoing: Option<Account>,
    /// Makes an empty `incoming` admit nobody. Set when the last account was deleted.
    pub required: bool,
}

impl AuthSnapshot {
    /// Whether authentication is required but no account exists, so that every login fails.
    pub fn is_closed(&self) -> bool {
        self.required && self.incoming.is_empty()
    }

    /// Whether logins need no authentication.
    pub fn is_open(&self) -> bool {
        !self.required && self.incoming.is_empty()
    }
}

/// The address that logins are redirected to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    /// An IP address or host name. IPv6 may be written with or without brackets.
    pub address: String,
    /// The port, or empty if none was given.
    pub port: String,
    /// Whether the redirect is permanent. Logins are not redirected while this is `None`.
    pub permanent: Option<bool>,
}

/// A cluster service's target, without its LUNs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceTarget {
    /// The target's iSCSI name.
    pub name: String,
    /// The target ID. `None` assigns one automatically.
    pub tid: Option<Tid>,
    /// Address rules.
    pub addresses: Vec<String>,
    /// Name rules.
    pub initiators: Vec<String>,
    /// The target's accounts, which no other target shares.
    pub auth: AuthSnapshot,
    /// The target's own portals. If there are none, it is reachable wherever the daemon listens.
    pub portals: Vec<Portal>,
    /// The portals on which other nodes serve the target at the same time. Discovery lists these too.
    pub remote_portals: Vec<Portal>,
    /// Parameters in the form that `tgtadm --mode target --op update` takes.
    pub parameters: Vec<(String, String)>,
    /// Set if a storage pool defines the target.
    pub pool: Option<PoolTarget>,
}

impl ServiceTarget {
    /// Whether the target may move to another node, and therefore needs a lease.
    pub fn is_clustered(&self) -> bool {
        self.pool.as_ref().is_none_or(|pool| pool.is_clustered)
    }

    /// Whether a connection to the address `local` may log in.
    pub fn allows_local_address(&self, local: SocketAddr) -> bool {
        self.portals.is_empty()
            || self.portal_group(local).is_some()
            || self.pool.as_ref().is_some_and(|pool| pool.accepts_node_addresses)
    }

    /// The tag of the target's own portal that accepts connections to `local`.
    pub fn portal_group(&self, local: SocketAddr) -> Option<u16> {
        portal_group_tag_for(&self.portals, local)
    }
}

/// What distinguishes a pool's target from other service targets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolTarget {
    /// The pool's name.
    pub name: String,
    /// False for a pool on one host, which does not depend on the cluster.
    pub is_clustered: bool,
    /// Initiators may also log in at the node's own addresses, as they did before the pool had a peer.
    pub accepts_node_addresses: bool,
    /// The initiators that may log in, and how each authenticates.
    pub initiators: BTreeMap<String, AuthSnapshot>,
}

/// A target as reactor threads see it.
#[derive(Clone, Debug)]
pub struct TargetSnapshot {
    /// The target ID.
    pub tid: Tid,
    /// The target's iSCSI name.
    pub name: String,
    /// Whether the state is `ready`. If not, logins are refused (service unavailable), but existing sessions continue.
    pub ready: bool,
    /// Negotiation keys and NOP settings.
    pub params: TargetParams,
    /// CHAP accounts.
    pub auth: AuthSnapshot,
    /// The initiators that may discover the target and log in. See [`Acl::admits`].
    pub acl: Arc<Acl>,
    /// The login redirect, if one is configured.
    pub redirect: Option<Redirect>,
    /// The LUNs by number, including the controller at LUN 0.
    pub luns: Vec<(u64, LunHandle)>,
    /// The per-initiator mappings, by LUN. A LUN without an entry looks the same to all initiators.
    pub mappings: BTreeMap<u64, Arc<LunMapping>>,
    /// Per-initiator accounts, which override `auth`.
    pub initiator_auth: Vec<(String, AuthSnapshot)>,
    /// Set if the target is a cluster service. Such a target has no sessions while it is not `ready`.
    pub service: Option<Arc<ServiceTarget>>,
}

impl TargetSnapshot {
    /// Whether the target belongs to a storage pool, whose hosts must not affect each other.
    pub fn is_pool(&self) -> bool {
        self.service.as_ref().is_some_and(|service| service.pool.is_some())
    }

    /// The authentication requirements for `initiator`.
    pub fn auth_for_initiator(&self, initiator: &str) -> &AuthSnapshot {
        self.initiator_auth
            .iter()
            .find(|(name, _)| same_name(name, initiator))
            .map_or(&self.auth, |(_, auth)| auth)
    }

    /// Whether each connection of `session` could log in again, with the credentials that it has used.
    pub fn would_admit(&self, session: &SessionView) -> bool {
        let auth = self.auth_for_initiator(&session.initiator);
        let portals = self.params.portals();

        // A session that waits for a connection recovery has no connection to judge, but can get one only through a login.
        session.connections.iter().all(|connection| {
            self.acl.admits(&session.initiator, connection.address)
                && (auth.is_open()
                    || connection.account.as_ref().is_some_and(|used| auth.incoming.contains(used)))
                && (portals.is_empty() || portal_group_tag_for(portals, connection.local).is_some())
        })
    }

    /// The target's own portals. If there are none, it is reachable wherever the daemon listens.
    pub fn portals(&self) -> &[Portal] {
        self.service.as_ref().map_or(self.params.portals(), |served| &served.portals)
    }

    /// The LUNs that `initiator` sees. If two have the same number, the one with a mapping wins, so that a disk can replace the
    /// controller.
    pub fn visible_luns(&self, initiator: &str) -> BTreeMap<u64, (LunHandle, MappedLun)> {
        let (mapped, plain): (Vec<_>, Vec<_>) =
            self.luns.iter().partition(|(lun, _)| self.mappings.contains_key(lun));
        let mut visible = BTreeMap::new();

        for &(lun, handle) in mapped.into_iter().chain(plain) {
            let default_view = Some(MappedLun { lun, read_only: false });
            if let Some(mapped_lun) =
                self.mappings.get(&lun).map_or(default_view, |mapping| mapping.view_for(initiator))
            {
                visible.entry(mapped_lun.lun).or_insert((handle, mapped_lun));
            }
        }

        visible
    }
}

/// Everything that logins depend on.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// Increases with every published snapshot.
    pub generation: u64,
    /// Whether the system state is `ready`. If not, new connections are closed immediately.
    pub online: bool,
    /// Targets by tid.
    pub targets: Vec<Arc<TargetSnapshot>>,
    /// Accounts for discovery sessions.
    pub discovery: AuthSnapshot,
    /// Portals.
    pub portals: Vec<Portal>,
}

impl Snapshot {
    /// The portals of the targets that have none of their own.
    pub fn common_portals(&self) -> impl Iterator<Item = &Portal> {
        self.portals.iter().filter(|portal| !portal.is_dedicated)
    }

    /// Whether a connection to `local` has arrived at a portal that is dedicated to targets other than `target`.
    pub fn is_dedicated_to_others(&self, target: &TargetSnapshot, local: SocketAddr) -> bool {
        self.portals.iter().any(|portal| portal.is_dedicated && covers(portal.address, local))
            && portal_group_tag_for(target.portals(), local).is_none()
    }

    /// Finds the target called `name`, ignoring case. tgt allows names that differ only in case, so an exact match takes
    /// precedence.
    pub fn target_by_name(&self, name: &str) -> Option<&Arc<TargetSnapshot>> {
        let exact = self.targets.iter().find(|t| t.name == name);
        exact.or_else(|| self.targets.iter().find(|t| same_name(&t.name, name)))
    }

    /// The target `tid`.
    pub fn target(&self, tid: Tid) -> Option<&Arc<TargetSnapshot>> {
        self.targets.binary_search_by_key(&tid, |t| t.tid).ok().and_then(|i| self.targets.get(i))
    }
}

/// The operations that the engine performs for the control plane.
pub trait Backend {
    /// Opens the backing store and creates the LUN. `target` is the name of its target.
    ///
    /// Fails with `TgtError::InvalidRequest` and a detailed reason if the path cannot be opened, or if the system or another
    /// LUN uses it and `bsopts` lacks `allow-in-use`. Without a path, the LUN has no medium and is offline. A
    /// [`DeviceType::Controller`] has no medium and cannot fail. The target's sessions see the LUN with the next snapshot.
    fn open_lun(&mut self, tid: Tid, target: &str, spec: &LunSpec) -> Result<LunHandle, MgmtError>;

    /// Applies one change. `spec` already includes the change. On failure, the LUN is left unchanged.
    fn update_lun(&mut self, unit: LunHandle, change: &LunChange, spec: &LunSpec) -> Result<(), MgmtError>;

    /// The backing store types to list. As in tgt, `rbd` is listed only if the host is set up for Ceph.
    fn stores(&self) -> Vec<StoreType> {
        StoreType::ALL.into_iter().filter(|store| *store != StoreType::Rbd || self.has_ceph()).collect()
    }

    /// Whether the host is a Ceph client.
    fn has_ceph(&self) -> bool {
        false
    }

    /// The name that identifies the device at `path` on all nodes that serve it as one disk. `None` if the device is local to this
    /// node.
    fn common_name(&self, path: &str) -> Option<String> {
        let _ = path;
        None
    }

    /// Accepts the LUN's data loss, so that its flushes succeed again. The administrator acknowledges the loss by bringing the LUN
    /// back online. Hosts that use the same disk through another LUN still get the error once.
    fn accept_loss(&mut self, unit: LunHandle);

    /// Whether the LUN has commands in flight.
    fn is_busy(&self, unit: LunHandle) -> bool;

    /// Closes the LUN, aborting its commands and waiting for them. Afterwards the handle is invalid and the backing store is
    /// released.
    fn close_lun(&mut self, unit: LunHandle) -> Result<(), MgmtError>;

    /// The LUN's current state.
    fn lun_info(&self, unit: LunHandle) -> LunInfo;

    /// The LUN's I/O statistics, by session.
    fn lun_stats(&self, unit: LunHandle) -> Vec<NexusStats>;

    /// Publishes the state for logins. Every login that is decided after this returns uses the new snapshot.
    fn publish(&mut self, snapshot: Arc<Snapshot>);

    /// Sessions of the target, newest first.
    fn sessions(&self, tid: Tid) -> Vec<SessionView>;

    /// The number of sessions, by target name.
    fn session_counts(&self) -> BTreeMap<String, usize>;

    /// Drops one connection. Fails with `TgtError::NoSession` or `TgtError::NoConnection` if it does not exist.
    fn drop_connection(&mut self, tid: Tid, sid: u64, cid: u32) -> Result<(), MgmtError>;

    /// Drops all sessions of the target, or only session `sid`. Returns when the sessions and their tasks have ended.
    fn drop_sessions(&mut self, tid: Tid, sid: Option<u64>);

    /// Listens on `host` (`None` for all IPv4 and IPv6 addresses) and `port`. Returns the bound addresses.
    fn open_portal(&mut self, host: Option<&str>, port: u16, tag: u16) -> Result<Vec<SocketAddr>, MgmtError>;

    /// Stops listening on `address`. Established connections continue.
    fn close_portal(&mut self, address: SocketAddr) -> Result<(), MgmtError>;

    /// The addresses that the last successful [`Backend::open_portal`] left out because they are in use.
    fn busy_portals(&self) -> &[SocketAddr] {
        &[]
    }

    /// `--mode system --op update --name debug`: verbose logging on or off.
    fn set_debug(&mut self, on: bool);
}
