//! The interface between the control plane and the engine.
//!
//! One thread owns the control state and makes the decisions. The [`Backend`] carries them out: it opens devices, listens on
//! portals and closes sessions. After every change, the control state publishes a [`Snapshot`], which is plain data that reactor
//! threads read to handle logins. Backend calls may block for a short, bounded time (a message round trip to the reactor
//! threads), and are never made from a reactor thread.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::Histogram;
use base::text::same_name;
use serde::{Deserialize, Serialize};

use super::acl::Acl;
use super::error::MgmtError;
#[allow(unused_imports)] // for the documentation
use super::error::TgtError;
use super::initiator_access::{LunMapping, MappedLun};
use super::target_params::TargetParams;

pub use super::lun_params::LunChange;

/// tgt's default block size, in bytes.
const BLOCK_DEFAULT: u32 = 512;

/// A target ID, chosen by the administrator. It is greater than 0.
pub type Tid = i32;

/// The engine's handle for an open logical unit. Handles are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LunHandle(pub u64);

/// The supported SCSI peripheral device types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeviceType {
    /// Direct access block device.
    #[default]
    Disk,
    /// Storage array controller: LUN 0 of every target, created by the control state.
    Controller,
}

/// tgt's backing store types. The same engine implements all of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreType {
    /// Buffered I/O through the page cache, unless the open flags say otherwise.
    #[default]
    Rdwr,
    /// tgt's aio: O_DIRECT.
    Aio,
    /// A 1 TiB device without storage: reads return zeroes, and writes are discarded.
    Null,
    /// A Ceph RBD image. The path is `pool/image[@snapshot]`.
    Rbd,
}

impl DeviceType {
    /// The type's name in tgtadm.
    pub fn name(self) -> &'static str {
        match self {
            DeviceType::Disk => "disk",
            DeviceType::Controller => "controller",
        }
    }
}

impl StoreType {
    /// All backing store types, in tgt's order.
    pub const ALL: [StoreType; 4] = [StoreType::Null, StoreType::Rdwr, StoreType::Aio, StoreType::Rbd];

    /// The type's name in tgtadm.
    pub fn name(self) -> &'static str {
        match self {
            StoreType::Rdwr => "rdwr",
            StoreType::Aio => "aio",
            StoreType::Null => "null",
            StoreType::Rbd => "rbd",
        }
    }

    /// Looks up a type by its name in tgtadm.
    pub fn from_tgtadm_name(name: &str) -> Option<StoreType> {
        StoreType::ALL.into_iter().find(|store| store.name() == name)
    }
}

/// `--bsoflags`: how the backing file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFlags {
    /// O_SYNC: every write is on stable storage before it completes.
    pub sync: bool,
    /// O_DIRECT: bypass the page cache.
    pub direct: bool,
}

/// A MODE SENSE page that the administrator set (`mode_page=page:subpage:length:byte:byte...`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModePage {
    /// Page code.
    pub page: u8,
    /// Subpage code.
    pub subpage: u8,
    /// The page's bytes after its header.
    pub data: Vec<u8>,
}

/// The rate limits of one LUN. 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunLimits {
    /// Reads and writes per second.
    pub iops: u64,
    /// Bytes read and written per second.
    pub bytes_per_second: u64,
}

/// The complete configuration of a logical unit. A field added in a later release needs `#[serde(default)]`, because older state
/// files lack it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunSpec {
    /// The logical unit number.
    pub lun: u64,
    /// The SCSI device type.
    pub device_type: DeviceType,
    /// The backing file, device, or registry name. `None` if the LUN has no medium.
    pub path: Option<String>,
    /// The backing store type.
    pub store: StoreType,
    /// The flags with which the backing store is opened.
    pub flags: OpenFlags,
    /// `--bsopts`, kept as given.
    pub bsopts: Option<String>,
    /// The logical block size in bytes, a power of two.
    pub block_size: u32,
    /// T10 vendor identification designator (at most `scsi::IDENTITY_MAX` bytes).
    pub scsi_id: String,
    /// Unit serial number (at most `scsi::IDENTITY_MAX` bytes).
    pub scsi_sn: String,
    /// The source of the NAA designator: a digest of `scsi_id`. It is globally unique by default. Two LUNs have the same value if
    /// the administrator gave them the same scsi_id (or, without one, the same scsi_sn).
    pub identity: [u8; 16],
    /// Whether the administrator set scsi_id. Otherwise it is generated.
    pub scsi_id_given: bool,
    /// Whether the administrator set scsi_sn. Otherwise it is generated.
    pub scsi_sn_given: bool,
    /// INQUIRY vendor (at most 8 bytes).
    pub vendor_id: String,
    /// INQUIRY product (at most 16 bytes).
    pub product_id: String,
    /// INQUIRY revision (at most 4 bytes).
    pub product_rev: String,
    /// The medium is removable.
    pub removable: bool,
    /// The medium is present.
    pub online: bool,
    /// Writes are refused.
    pub readonly: bool,
    /// Sense data in descriptor format.
    pub sense_format: bool,
    /// The number of logical blocks per physical block, as an exponent of 2. If `None`, the value comes from the device.
    pub lbppbe: Option<u8>,
    /// Lowest aligned logical block address.
    pub la_lba: u16,
    /// Optimal transfer length granularity, in blocks.
    pub optimal_xfer_gran: u16,
    /// Optimal transfer length, in blocks.
    pub optimal_xfer_len: u32,
    /// UNMAP works and is advertised.
    pub thin_provisioning: bool,
    /// Medium rotation rate (SBC-3 6.6.2): 0 not reported, 1 not rotating.
    pub rotation_rate: u16,
    /// Pages set by the administrator, in the order given; a later one replaces an earlier one of the same code.
    /// Page 8 holds the write cache enable bit (byte 0, bit 2).
    pub mode_pages: Vec<ModePage>,
    /// Rate limits.
    pub limits: LunLimits,
    /// An explicit NAA designator in hexadecimal, instead of the one derived from `identity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub naa: Option<String>,
    /// The initiators that see the LUN, in the syntax of [`LunMapping::parse`]. If `None`, all initiators see it under the number
    /// `lun`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initiators: Option<String>,
    /// The LUN's target is a cluster service, so the LUN is not saved in any file.
    #[serde(skip)]
    pub is_service: bool,
    /// The LUN is a volume of a storage pool.
    #[serde(skip)]
    pub is_pool_volume: bool,
}

impl LunSpec {
    /// The LUN mapping, or `None` if all initiators have the same view of the LUN. An invalid mapping hides the LUN from
    /// everyone.
    pub fn mapping(&self) -> Option<LunMapping> {
        self.initiators.as_ref().map(|text| LunMapping::parse(text, self.lun).unwrap_or_default())
    }

    /// A LUN with tgt's defaults.
    pub fn new(lun: u64, device_type: DeviceType) -> Self {
        let controller = device_type == DeviceType::Controller;
        LunSpec {
            lun,
            device_type,
            store: if controller { StoreType::Null } else { StoreType::Rdwr },
            block_size: if controller { 1 } else { BLOCK_DEFAULT },
            vendor_id: "IET".to_owned(),
            product_id: if controller { "Controller" } else { "VIRTUAL-DISK" }.to_owned(),
            product_rev: "0001".to_owned(),
            online: true,
            ..LunSpec::default()
        }
    }

    /// The name by which this node identifies the backing store. It is the path or, for `bstype rbd`, the image with its Ceph options.
    pub fn medium(&self) -> Option<Cow<'_, str>> {
        let path = self.path.as_deref()?;
        if self.store != StoreType::Rbd {
            return Some(path.into());
        }

        let name = format!("rbd:{}", path.strip_prefix("rbd:").unwrap_or(path));
        Some(
            self.options()
                .filter(|(is_ceph_option, _)| *is_ceph_option)
                .fold(name, |name, (_, word)| name + ":" + word)
                .into(),
        )
    }

    /// The bsopts entries that apply to the LUN itself rather than to Ceph.
    pub fn lun_bsopts(&self) -> impl Iterator<Item = &str> {
        self.options().filter(|(is_ceph_option, _)| !is_ceph_option).map(|(_, word)| word)
    }

    /// Warnings about unknown bsopts entries. They are not errors, because tgt accepts anything.
    pub fn unknown_bsopts_warnings(&self) -> impl Iterator<Item = String> {
        const KNOWN_OPTIONS: [&str; 2] = [ZERO_COPY, crate::config::ALLOW_IN_USE];

        let is_known = |word: &&str| {
            KNOWN_OPTIONS.contains(word) || matches!(word.split_once('='), Some(("cluster" | "shared", _)))
        };
        self.lun_bsopts().filter(move |word| !is_known(word)).map(|word| match base::nearest(word, KNOWN_OPTIONS) {
            Some(suggestion) => format!("unknown bsopts entry {word:?}; did you mean {suggestion}?"),
            None => format!("unknown bsopts entry {word:?}: expected {}, cluster=NAME or shared=NAME, separated by colons", KNOWN_OPTIONS.join(", ")),
        })
    }

    /// Splits bsopts into entries, each paired with whether it is a Ceph option. In tgt, `cluster=` names the Ceph cluster, and colons
    /// are not used as separators. A `cluster=` after a colon is therefore a LUN option.
    fn options(&self) -> impl Iterator<Item = (bool, &str)> {
        let parts = self.bsopts.iter().flat_map(|options| options.split(':')).enumerate();
        let words = parts.flat_map(|(at, part)| part.split(';').map(move |word| (at, word.trim())));
        words.filter(|(_, word)| !word.is_empty()).map(|(at, word)| {
            let key = word.split_once('=').map_or(word, |(key, _)| key);
            let is_lun_option =
                key == crate::config::ALLOW_IN_USE || key == "shared" || (key == "cluster" && at > 0);
            (self.store == StoreType::Rbd && !is_lun_option, word)
        })
    }
}

/// The bsopts entry that sends large reads from the page cache without copying.
pub const ZERO_COPY: &str = "zero-copy";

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
    pub service: Option<Arc<crate::service_targets::ServiceTarget>>,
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
                && (portals.is_empty()
                    || crate::initiator_access::portal_group_tag_for(portals, connection.local).is_some())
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

/// A listening address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Portal {
    /// Address and port.
    pub address: SocketAddr,
    /// Target portal group tag.
    pub tag: u16,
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
    /// Fails with [`TgtError::InvalidRequest`] and a detailed reason if the path cannot be opened, or if the system or another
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

    /// Drops one connection. Fails with [`TgtError::NoSession`] or [`TgtError::NoConnection`] if it does not exist.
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
