//! What all parts of a volume may read, and the resources that they share: the local [`disk`], the device's [`sizes`], and the
//! [`reports`] that the nodes have exchanged. Each keeps its state private, and changes it in functions of a [`context::Context`].

pub mod context;
pub mod disk;
pub mod reports;
pub mod sizes;

use base::Mono;
use block::{Features, Geometry, IoError, IoErrorKind};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use self::disk::LocalDisk;
use self::reports::Reports;
use self::sizes::DeviceSize;
use crate::peer::api::VolumeConfig;
use crate::peer::pacing::{ApplicationLoad, CompetingIo};
use crate::peer::range_locks::RangeLocks;
use crate::peer::state_rules::{FencingPolicy, UNCONFIGURED_STATE, is_suspended};
use crate::peer::units::SECTOR_BYTES;

/// What one part knows and others depend on. The router copies these after each transition.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// This node was primary before its daemon restarted, and has yet to become primary again.
    pub is_repromoting: bool,
    /// The peer must not take over from that returning primary.
    pub retains_role: bool,
    /// This node was demoted by force, and earlier requests are still in flight. They all fail.
    pub is_force_demoting: bool,
    /// I/O waits briefly for a lost peer that has the only up-to-date data.
    pub is_in_grace_period: bool,
    /// A primary waits for a detached disk, which alone has its applications' data.
    pub awaits_only_copy: bool,

    pub is_sending_bitmap: bool,
    /// A resync to this node has finished, but the source has not confirmed that.
    pub awaits_resync_confirmation: bool,
    /// A DRBD source may not have noticed that the resync to this node has finished.
    pub is_resync_end_unnoticed: bool,

    /// This node has asked for a full resync to itself, and has no reply yet.
    pub is_requesting_resync: bool,
    /// The peer was allowed to detach its disk, and has not reported that yet.
    pub has_granted_detach: bool,
    /// The same for a promotion.
    pub has_granted_promotion: bool,
}

/// The volume's state word, and what no single part owns.
pub struct SharedState {
    pub config: VolumeConfig,
    /// Parts change it through [`crate::peer::effect::Effect::ChangeState`].
    pub state: ReplicaState,
    pub facts: Facts,
    pub disk: LocalDisk,
    pub size: DeviceSize,
    pub ranges: RangeLocks,
    pub reports: Reports,
    pub load: ApplicationLoad,
}

impl SharedState {
    pub fn new(config: VolumeConfig) -> SharedState {
        SharedState {
            config,
            state: UNCONFIGURED_STATE,
            facts: Facts::default(),
            disk: LocalDisk::default(),
            size: DeviceSize::default(),
            ranges: RangeLocks::default(),
            reports: Reports::default(),
            load: ApplicationLoad::default(),
        }
    }

    pub fn state(&self) -> ReplicaState {
        self.state
    }

    pub fn facts(&self) -> Facts {
        self.facts
    }

    /// The local disk's state. While the disk is Attaching or Negotiating, this is the state recorded in its superblock.
    pub fn local_disk_state(&self) -> DiskState {
        match (self.state.disk, self.disk.recorded_state()) {
            (DiskState::Attaching | DiskState::Negotiating, Some(recorded)) => recorded,
            (state, _) => state,
        }
    }

    /// The device's geometry. Its size is 0 until a disk or the peer provides one.
    pub fn geometry(&self) -> Geometry {
        let disk = self.disk.geometry();
        let block = self.size.sector_bytes();
        let bytes = self.size.sectors() * SECTOR_BYTES;

        Geometry {
            size_bytes: bytes - bytes % u64::from(block),
            logical_block_bytes: block,
            physical_block_bytes: disk.map_or(4096, |disk| disk.physical_block_bytes).max(block),
            optimal_io_bytes: 0,
            discard_granularity_bytes: disk.map_or(0, |disk| disk.discard_granularity_bytes),
        }
    }

    pub fn features(&self) -> Features {
        Features {
            read_only: self.state.role != Role::Primary && !self.facts.is_repromoting,
            discard: self.disk.supports_discards(),
            volatile_cache: true,
            ..Features::default()
        }
    }

    /// Whether requests must wait, because I/O is suspended or the nodes are still deciding which data is current.
    pub fn is_frozen(&self) -> bool {
        is_suspended(&self.state)
            || self.facts.is_repromoting
            || self.facts.is_in_grace_period
            || self.disk.marks.is_clearing()
            || self.state.connection == Conn::WFReportParams
            || self.state.disk == DiskState::Negotiating
    }

    /// Whether the local disk accepts requests, whatever its data is worth.
    pub fn has_disk(&self) -> bool {
        self.disk.is_attached() && self.state.disk >= DiskState::Inconsistent
    }

    /// Whether the local disk's data may be read. After a resync to this node, reads must wait for the source's confirmation, because
    /// the source could still continue alone until it has confirmed.
    pub fn has_data(&self) -> bool {
        self.disk.is_attached()
            && self.state.disk == DiskState::UpToDate
            && !self.facts.awaits_resync_confirmation
    }

    /// Whether the local disk has finished a resync, but may not be read until the source confirms that.
    pub fn has_unconfirmed_data(&self) -> bool {
        self.state.disk == DiskState::UpToDate && self.facts.awaits_resync_confirmation
    }

    pub fn has_up_to_date_peer(&self) -> bool {
        self.state.connection >= Conn::Connected && self.state.peer_disk == DiskState::UpToDate
    }

    /// Whether the peer's blocks are meant to be the same as the local ones.
    pub fn has_identical_peer(&self) -> bool {
        self.has_data()
            && self.state.peer_disk == DiskState::UpToDate
            && matches!(self.state.connection, Conn::Connected | Conn::VerifyS | Conn::VerifyT)
    }

    /// Whether the peer may consider its disk the only up-to-date one.
    pub fn relies_on_peer_disk(&self) -> bool {
        !self.has_data() || self.facts.is_resync_end_unnoticed
    }

    /// Whether writes are sent to the peer.
    pub fn replicates_to_peer(&self) -> bool {
        // At the start of the resync after a resize, the peer may not know yet that its disk is no longer up to date.
        let connection = self.state.connection;
        let is_resyncing = self.state.peer_disk >= DiskState::Inconsistent
            && (connection == Conn::StartingSyncS || (Conn::WFBitMapT..Conn::Ahead).contains(&connection));

        self.has_up_to_date_peer() || is_resyncing
    }

    /// Whether a failed read concerns only its blocks, and is no reason to detach the disk.
    pub fn is_repairable(&self, error: &IoError) -> bool {
        checksums::is_mismatch(error) || error.kind == IoErrorKind::Medium && self.disk.has_checksums()
    }

    /// Whether no bit changes are queued and no bitmap is being sent.
    pub fn are_bitmaps_idle(&self) -> bool {
        self.disk.marks.is_empty() && !self.facts.is_sending_bitmap
    }

    /// Whether the disk with the newest data is gone. Applications would continue with the peer's stale data if the nodes connected.
    pub fn lacks_only_copy(&self) -> bool {
        // With fencing, the peer's disk is only Consistent until it connects. Beside a diskless node, it would become UpToDate.
        let would_vouch_for_stale_peer = self.disk.staleness().data
            && !self.disk.is_in_use()
            && self.state.role == Role::Secondary
            && self.config.rules.fencing != FencingPolicy::DontCare;

        self.disk.has_lost_only_copy() || self.facts.awaits_only_copy || would_vouch_for_stale_peer
    }

    /// Whether the volume can report its generations, which requires that the whole bitmap has been counted.
    pub fn is_ready_for_handshake(&mut self) -> bool {
        !self.facts.is_force_demoting
            && !self.lacks_only_copy()
            && !self.disk.is_superblock_pending()
            && self.are_bitmaps_idle()
            && (!self.disk.is_attached() || self.disk.out_of_sync().is_some())
    }

    /// Whether the state is about to change without a request.
    pub fn is_in_transition(&self) -> bool {
        self.facts.is_force_demoting
            || self.state.connection == Conn::WFReportParams
            || matches!(self.state.disk, DiskState::Attaching | DiskState::Negotiating)
    }

    /// The I/O to which a resync or verify must yield.
    pub fn competing_io(&self, now: Mono) -> CompetingIo {
        self.load.competing_io(now, self.config.resync_min_bytes_per_second)
    }
}
