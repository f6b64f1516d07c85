//! What the control plane asks of the engine, and what it hands to it.
//!
//! The control state is owned by one thread. It decides; the [`Backend`] does: it opens devices, listens on portals and
//! closes sessions. After every change the control state publishes a [`Snapshot`], plain data that reactor threads read
//! to answer logins. Calls may block for a short, bounded time (a mailbox round trip over the reactor threads); they
//! are never made from a reactor thread.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use base::Histogram;
use base::text::same_name;
use serde::{Deserialize, Serialize};

use super::acl::Acl;
use super::error::Refusal;
#[allow(unused_imports)] // for the documentation
use super::error::TgtError;
use super::params::TargetParams;
use super::reach::{Mapping, Sight};

pub use super::parameters::LunChange;

/// tgt's default block, bytes.
const BLOCK_DEFAULT: u32 = 512;

/// Target id, as the administrator chose it (greater than 0).
pub type Tid = i32;

/// The engine's name for an open logical unit; never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LunHandle(pub u64);

/// SCSI peripheral device types that exist here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DeviceType {
    /// Direct access block device.
    #[default]
    Disk,
    /// Storage array controller: LUN 0 of every target, made by the control state.
    Controller,
}

/// tgt's backing store types; one engine stands behind them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreType {
    /// Through the page cache, unless flags say otherwise.
    #[default]
    Rdwr,
    /// tgt's aio: O_DIRECT.
    Aio,
    /// No medium at all: reads give zeroes, writes go nowhere, 1 TiB.
    Null,
    /// An image of a Ceph cluster: the path is `pool/image[@snapshot]`.
    Rbd,
}

impl DeviceType {
    /// The name that tgtadm knows.
    pub fn name(self) -> &'static str {
        match self {
            DeviceType::Disk => "disk",
            DeviceType::Controller => "controller",
        }
    }
}

impl StoreType {
    /// All of them, in tgt's order.
    pub const ALL: [StoreType; 4] = [StoreType::Null, StoreType::Rdwr, StoreType::Aio, StoreType::Rbd];

    /// The name that tgtadm knows.
    pub fn name(self) -> &'static str {
        match self {
            StoreType::Rdwr => "rdwr",
            StoreType::Aio => "aio",
            StoreType::Null => "null",
            StoreType::Rbd => "rbd",
        }
    }

    /// The one of that name.
    pub fn of_name(name: &str) -> Option<StoreType> {
        StoreType::ALL.into_iter().find(|store| store.name() == name)
    }
}

/// `--bsoflags`: how the backing file is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFlags {
    /// O_SYNC: every write is on the medium before it completes.
    pub sync: bool,
    /// O_DIRECT: around the page cache.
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

/// Limits of one unit; 0: none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunLimits {
    /// Reads and writes per second.
    pub iops: u64,
    /// Bytes read and written per second.
    pub bytes_per_second: u64,
}

/// All that makes up a logical unit. A field that later releases add has `#[serde(default)]`: files of this one do not have it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LunSpec {
    /// Its number.
    pub lun: u64,
    /// What it is.
    pub device_type: DeviceType,
    /// Backing file, device, or name in the registry. None: no medium.
    pub path: Option<String>,
    /// How the backing store is run.
    pub store: StoreType,
    /// How it is opened.
    pub flags: OpenFlags,
    /// `--bsopts`, kept as given.
    pub bsopts: Option<String>,
    /// Logical block, bytes: a power of two.
    pub block_size: u32,
    /// T10 vendor identification designator (at most 36 bytes).
    pub scsi_id: String,
    /// Unit serial number (at most 36 bytes).
    pub scsi_sn: String,
    /// What an NAA designator is made from: a digest of `scsi_id`. Unique in the world by default; equal where the
    /// administrator gave two units the same scsi_id (or, without one, the same scsi_sn).
    pub identity: [u8; 16],
    /// The administrator gave scsi_id; otherwise it is made up.
    pub scsi_id_given: bool,
    /// The administrator gave scsi_sn; otherwise it is made up.
    pub scsi_sn_given: bool,
    /// INQUIRY vendor (at most 8 bytes).
    pub vendor_id: String,
    /// INQUIRY product (at most 16 bytes).
    pub product_id: String,
    /// INQUIRY revision (at most 4 bytes).
    pub product_rev: String,
    /// The medium can be taken out.
    pub removable: bool,
    /// The medium is there.
    pub online: bool,
    /// Writes are refused.
    pub readonly: bool,
    /// Sense data in descriptor format.
    pub sense_format: bool,
    /// Logical blocks per physical block, exponent. None: from the device.
    pub lbppbe: Option<u8>,
    /// Lowest aligned logical block address.
    pub la_lba: u16,
    /// Optimal transfer length granularity, blocks.
    pub optimal_xfer_gran: u16,
    /// Optimal transfer length, blocks.
    pub optimal_xfer_len: u32,
    /// UNMAP works and is advertised.
    pub thin_provisioning: bool,
    /// Medium rotation rate (SBC-3 6.6.2): 0 not reported, 1 not rotating.
    pub rotation_rate: u16,
    /// Pages set by the administrator, in the order given; a later one replaces an earlier one of the same code.
    /// Page 8 holds the write cache enable bit (byte 0, bit 2).
    pub mode_pages: Vec<ModePage>,
    /// Limits.
    pub limits: LunLimits,
    /// The NAA designator in hexadecimal digits, where it is not to follow from `identity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub naa: Option<String>,
    /// Who sees it, as [`Mapping::parse`] takes it. None: all, under its own number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initiators: Option<String>,
    /// Its target is a service of the cluster, and so in no file.
    #[serde(skip)]
    pub served: bool,
}

impl LunSpec {
    /// Who sees it, where that is not everybody alike. What cannot be read shows it to nobody.
    pub fn mapping(&self) -> Option<Mapping> {
        self.initiators.as_ref().map(|text| Mapping::parse(text, self.lun).unwrap_or_default())
    }

    /// A unit with everything as tgt has it before options say otherwise.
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

    /// The name by which the node knows its medium: the path, or for `bstype rbd` the image with Ceph's options.
    pub fn medium(&self) -> Option<Cow<'_, str>> {
        let path = self.path.as_deref()?;
        if self.store != StoreType::Rbd {
            return Some(path.into());
        }
        let name = format!("rbd:{}", path.strip_prefix("rbd:").unwrap_or(path));
        Some(
            self.options()
                .filter(|(is_cephs, _)| *is_cephs)
                .fold(name, |name, (_, word)| name + ":" + word)
                .into(),
        )
    }

    /// The words of its bsopts that are for the unit, and not for Ceph.
    pub fn own_options(&self) -> impl Iterator<Item = &str> {
        self.options().filter(|(is_cephs, _)| !is_cephs).map(|(_, word)| word)
    }

    /// What is to be said of those that mean nothing. They are no errors: tgt takes any.
    pub fn idle_options(&self) -> impl Iterator<Item = String> {
        const WORDS: [&str; 2] = [ZERO_COPY, crate::config::ALLOW_IN_USE];
        let is_known = |word: &&str| {
            WORDS.contains(word) || matches!(word.split_once('='), Some(("cluster" | "shared", _)))
        };
        self.own_options().filter(move |word| !is_known(word)).map(|word| match base::nearest(word, WORDS) {
            Some(meant) => format!("bsopts {word:?} is not known; is {meant} meant?"),
            None => format!("bsopts {word:?} is not known; {}, cluster=NAME and shared=NAME are, with colons between them", WORDS.join(", ")),
        })
    }

    /// tgt has `cluster=` for Ceph's cluster, and no colons: what follows one is the unit's.
    fn options(&self) -> impl Iterator<Item = (bool, &str)> {
        let parts = self.bsopts.iter().flat_map(|options| options.split(':')).enumerate();
        let words = parts.flat_map(|(at, part)| part.split(';').map(move |word| (at, word.trim())));
        words.filter(|(_, word)| !word.is_empty()).map(|(at, word)| {
            let key = word.split_once('=').map_or(word, |(key, _)| key);
            let is_own =
                key == crate::config::ALLOW_IN_USE || key == "shared" || (key == "cluster" && at > 0);
            (self.store == StoreType::Rbd && !is_own, word)
        })
    }
}

/// Among bsopts: large reads are sent from the page cache without a copy.
pub const ZERO_COPY: &str = "zero-copy";

/// What a unit is at this moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LunInfo {
    /// Bytes.
    pub size: u64,
    /// The medium is there (an initiator may have ejected it).
    pub online: bool,
    /// An initiator prevents removal.
    pub prevent_removal: bool,
    /// Writes are refused: by the administrator or since the device is read-only.
    pub readonly: bool,
    /// Software write protect (control mode page).
    pub swp: bool,
}

/// Sent and received by one connection.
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
    /// Where the initiator is.
    pub address: IpAddr,
    /// Where it came to.
    pub local: SocketAddr,
    /// Its counters.
    pub stats: ConnectionStats,
}

/// A session, for show and stat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionView {
    /// Session id (TSIH), unique within the daemon.
    pub sid: u64,
    /// Initiator's iSCSI name.
    pub initiator: String,
    /// Its alias.
    pub alias: Option<String>,
    /// Its connections, by cid.
    pub connections: Vec<ConnectionView>,
    /// What was negotiated: key and value, as `--mode session --op show` prints them.
    pub negotiated: Vec<(&'static str, String)>,
}

/// Counters of reads or of writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IoStats {
    /// Bytes asked for.
    pub submitted_bytes: u64,
    /// Commands begun.
    pub submitted: u64,
    /// Bytes moved.
    pub done_bytes: u64,
    /// Commands ended.
    pub done: u64,
    /// Commands per second, over the last seconds.
    pub per_second: u64,
    /// Bytes per second, over the last seconds.
    pub bytes_per_second: u64,
    /// Time from command to status.
    pub latency: Histogram,
}

/// What one initiator did on one unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NexusStats {
    /// Its session.
    pub sid: u64,
    /// Its name.
    pub initiator: String,
    /// Reads.
    pub read: IoStats,
    /// Writes.
    pub write: IoStats,
    /// Commands that ended with CHECK CONDITION for an error of the medium or of the unit.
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
    /// Adds what another initiator did.
    pub fn add(&mut self, other: &NexusStats) {
        self.read.add(&other.read);
        self.write.add(&other.write);
        self.errors += other.errors;
    }
}

/// A secret that does not show itself in logs.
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

/// Who must prove what.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthSnapshot {
    /// An initiator is one of these; empty: anybody.
    pub incoming: Vec<Account>,
    /// How the target proves itself, where it is asked to.
    pub outgoing: Option<Account>,
    /// Where `incoming` is empty, that lets nobody in: its last account was deleted.
    pub required: bool,
}

impl AuthSnapshot {
    /// Nobody can prove himself, though he has to.
    pub fn is_closed(&self) -> bool {
        self.required && self.incoming.is_empty()
    }

    /// Everybody gets in.
    pub fn is_open(&self) -> bool {
        !self.required && self.incoming.is_empty()
    }
}

/// Where a login is sent instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    /// Address: a number or a name; IPv6 in brackets or not.
    pub address: String,
    /// Port; empty: none was given.
    pub port: String,
    /// Kind of the redirect; None until it was set (no redirect happens).
    pub permanent: Option<bool>,
}

/// A target as reactor threads see it.
#[derive(Clone, Debug)]
pub struct TargetSnapshot {
    /// Its id.
    pub tid: Tid,
    /// Its iSCSI name.
    pub name: String,
    /// State is `ready`; otherwise logins are refused (service unavailable) while running sessions go on.
    pub ready: bool,
    /// Keys for the negotiation, NOP settings.
    pub params: TargetParams,
    /// Accounts.
    pub auth: AuthSnapshot,
    /// Who may see it and log in: [`Acl::admits`].
    pub acl: Arc<Acl>,
    /// Redirect.
    pub redirect: Option<Redirect>,
    /// Units by number; LUN 0, the controller, is one of them.
    pub luns: Vec<(u64, LunHandle)>,
    /// Of the units that not everybody sees alike, by number.
    pub mappings: BTreeMap<u64, Mapping>,
    /// Initiators for which other accounts count than `auth`.
    pub own_auth: Vec<(String, AuthSnapshot)>,
    /// It is a service of the cluster: it has no sessions while it is not `ready`.
    pub served: Option<Arc<crate::served::ServedTarget>>,
}

impl TargetSnapshot {
    /// What `initiator` has to prove.
    pub fn auth_of(&self, initiator: &str) -> &AuthSnapshot {
        self.own_auth.iter().find(|(name, _)| same_name(name, initiator)).map_or(&self.auth, |(_, auth)| auth)
    }

    /// Where it is reached; none: wherever the daemon listens.
    pub fn portals(&self) -> &[Portal] {
        self.served.as_ref().map_or(self.params.portals(), |served| &served.portals)
    }

    /// The units that `initiator` sees. Of two under one number it is the one with a mapping, so that a disk takes the controller's place.
    pub fn units_of(&self, initiator: &str) -> BTreeMap<u64, (LunHandle, Sight)> {
        let (mapped, plain): (Vec<_>, Vec<_>) =
            self.luns.iter().partition(|(lun, _)| self.mappings.contains_key(lun));
        let mut seen = BTreeMap::new();
        for &(lun, handle) in mapped.into_iter().chain(plain) {
            let own = Some(Sight { lun, read_only: false });
            if let Some(sight) = self.mappings.get(&lun).map_or(own, |mapping| mapping.sight(initiator)) {
                seen.entry(sight.lun).or_insert((handle, sight));
            }
        }
        seen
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
    /// Rises with every publication.
    pub generation: u64,
    /// System state is `ready`; otherwise new connections are closed at once.
    pub online: bool,
    /// Targets by tid.
    pub targets: Vec<Arc<TargetSnapshot>>,
    /// Accounts for discovery sessions.
    pub discovery: AuthSnapshot,
    /// Portals.
    pub portals: Vec<Portal>,
}

impl Snapshot {
    /// The target called `name`, in any letter case. Where two differ in that alone, as tgt lets them, each has its own.
    pub fn target_by_name(&self, name: &str) -> Option<&Arc<TargetSnapshot>> {
        let exact = self.targets.iter().find(|t| t.name == name);
        exact.or_else(|| self.targets.iter().find(|t| same_name(&t.name, name)))
    }

    /// The target `tid`.
    pub fn target(&self, tid: Tid) -> Option<&Arc<TargetSnapshot>> {
        self.targets.binary_search_by_key(&tid, |t| t.tid).ok().and_then(|i| self.targets.get(i))
    }
}

/// What the engine does for the control plane.
pub trait Backend {
    /// Opens the unit's medium and makes the unit. `target` is the name of its target. A path that cannot be opened is
    /// [`TgtError::InvalidRequest`], and the detail says which and why; so is one that the system or another unit uses,
    /// unless `bsopts` has `allow-in-use`. Without a path the unit has no medium and is offline. A
    /// [`DeviceType::Controller`] has no medium and cannot fail. Sessions of the target learn of the unit by the
    /// snapshot that follows.
    fn open_lun(&mut self, tid: Tid, target: &str, spec: &LunSpec) -> Result<LunHandle, Refusal>;

    /// Applies one change; `spec` is the unit's specification with the change in it. Where this fails the unit is as it
    /// was before.
    fn update_lun(&mut self, unit: LunHandle, change: &LunChange, spec: &LunSpec) -> Result<(), Refusal>;

    /// The backing stores that are shown. As with tgt, `rbd` among them says that the machine is set up for Ceph.
    fn stores(&self) -> Vec<StoreType> {
        StoreType::ALL.into_iter().filter(|store| *store != StoreType::Rbd || self.has_ceph()).collect()
    }

    /// Whether the machine is a client of Ceph.
    fn has_ceph(&self) -> bool {
        false
    }

    /// The name that all nodes have for the device at `path` that serve it as one disk; none: it is this node's alone.
    fn common_name(&self, path: &str) -> Option<String> {
        let _ = path;
        None
    }

    /// Whoever brought the unit back knows that data of it were lost, and takes it as it is: its flushes succeed again. Hosts that came by
    /// another unit of the disk still hear of it once.
    fn accept_loss(&mut self, unit: LunHandle);

    /// Whether commands of the unit are in flight.
    fn is_busy(&self, unit: LunHandle) -> bool;

    /// Closes the unit; its commands are aborted and waited for. Then the handle is dead and the medium is free.
    fn close_lun(&mut self, unit: LunHandle) -> Result<(), Refusal>;

    /// What the unit is now.
    fn lun_info(&self, unit: LunHandle) -> LunInfo;

    /// What every initiator did on the unit, by session.
    fn lun_stats(&self, unit: LunHandle) -> Vec<NexusStats>;

    /// Hands out the state for logins. On return every login that is decided later is decided by it.
    fn publish(&mut self, snapshot: Arc<Snapshot>);

    /// Sessions of the target, newest first.
    fn sessions(&self, tid: Tid) -> Vec<SessionView>;

    /// How many sessions there are, by the name of their target.
    fn session_counts(&self) -> BTreeMap<String, usize>;

    /// Drops one connection: [`TgtError::NoSession`] or [`TgtError::NoConnection`] where it is not there.
    fn drop_connection(&mut self, tid: Tid, sid: u64, cid: u32) -> Result<(), Refusal>;

    /// Drops every session of the target, or the one of that id, and returns when they and their tasks are gone.
    fn drop_sessions(&mut self, tid: Tid, sid: Option<u64>);

    /// Listens at `host` (None: everywhere, IPv4 and IPv6) and `port`. Gives the addresses that it listens on.
    fn open_portal(&mut self, host: Option<&str>, port: u16, tag: u16) -> Result<Vec<SocketAddr>, Refusal>;

    /// Stops listening there. Connections that were accepted go on.
    fn close_portal(&mut self, address: SocketAddr) -> Result<(), Refusal>;

    /// The addresses that the last successful [`Backend::open_portal`] left out because they are in use.
    fn taken_portals(&self) -> &[SocketAddr] {
        &[]
    }

    /// `--mode system --op update --name debug`: verbose logging on or off.
    fn set_debug(&mut self, on: bool);
}
