//! The interface between the replication state machine and the engine that drives it.

use std::ops::Range;
use std::time::Duration;

use base::invariant::Violation;
use base::{Entropy, Mono};
use block::{Bufs, Geometry, IoError, Pool, Request};
use replicator_formats::ondisk::{MetadataIo, MetadataLayout, Superblock};
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{Algorithm, DataPacket, MetaPacket, Protocol, ReplicaState, WireFormat};

use crate::peer::epochs::WriteOrdering;
use crate::peer::operation::OperationId;
use crate::peer::state_rules::StateRules;
use crate::peer::sync_decision::{ConnectRefusal, SplitBrainPolicies, SyncDecision};

/// The context that every call receives.
pub struct CallContext<'a> {
    /// The current time.
    pub now: Mono,
    /// The source of new generation UUIDs.
    pub entropy: &'a mut dyn Entropy,
    /// The thread's buffer pool.
    pub pool: &'a Pool,
}

/// A volume's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeConfig {
    /// The volume's number within its resource.
    pub number: u16,
    /// The rules for its state changes.
    pub rules: StateRules,
    /// When the peer's writes may start, relative to those of earlier epochs.
    pub ordering: WriteOrdering,
    /// The option `size`: how many sectors of the disk are used, or 0 for all.
    pub size_sectors: u64,
    /// al-extents: the number of extents in the activity log.
    pub log_extents: u16,
    /// `al-updates no`: widely spread writes bypass the activity log, and a crash resyncs all 128 MiB around each.
    pub uses_write_intent: bool,
    /// Bitmap pages that are cached in addition to those in use.
    pub cached_pages: usize,
    /// The maximum rate of a resync to this node.
    pub resync_bytes_per_second: Option<u64>,
    /// The maximum amount that a resync or verify has in flight.
    pub resync_window_bytes: u64,
    /// The minimum rate of a resync or verify during application I/O, even if that slows applications down. With `None`, a resync
    /// or verify is never throttled for applications.
    pub resync_min_bytes_per_second: Option<u64>,
    /// If set, a resync emits [`VolumeEvent::BeforeResync`] and then waits for a call to
    /// [`crate::peer::ReplicatedResource::allow_resync_start`].
    pub waits_for_resync_handler: bool,
    /// use-rle: bitmaps are sent as run lengths.
    pub compress_bitmap: bool,
    /// A resync compares digests only after a primary has crashed.
    pub csums_after_crash_only: bool,
    /// The limit for writes that have completed but are still in transit to the peer (protocol A). Beyond it, writes wait for the
    /// link.
    pub unacked_write_bytes_max: u64,
    /// The policy if writes arrive faster than the link can carry them. With `None`, they wait.
    pub congestion: Option<CongestionPolicy>,
}

/// An on-congestion policy other than `block`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CongestionPolicy {
    /// The link is congested once this many bytes are in transit to the peer. 0 disables the check.
    pub bytes: u64,
    /// The link is congested once this many activity log extents are in use.
    pub extents: usize,
    /// Disconnect instead of marking writes in the bitmap.
    pub disconnects: bool,
}

impl Default for VolumeConfig {
    fn default() -> Self {
        VolumeConfig {
            number: 0,
            rules: StateRules::default(),
            ordering: WriteOrdering::default(),
            size_sectors: 0,
            log_extents: 1237,
            uses_write_intent: false,
            cached_pages: 256,
            resync_bytes_per_second: None,
            resync_window_bytes: 16 << 20,
            resync_min_bytes_per_second: Some(250 << 10),
            waits_for_resync_handler: false,
            compress_bitmap: true,
            csums_after_crash_only: false,
            unacked_write_bytes_max: 16 << 20,
            congestion: None,
        }
    }
}

/// A disk whose activity log was applied to its bitmap.
#[derive(Clone, Copy, Debug)]
pub struct DiskAttachment {
    /// The layout of its metadata.
    pub layout: MetadataLayout,
    /// Its superblock.
    pub superblock: Superblock,
    /// The size of its data area.
    pub data_sectors: u64,
    /// The disk's sizes, metadata included.
    pub geometry: Geometry,
    /// Completed writes can be lost in a power failure until they are flushed.
    pub volatile_cache: bool,
    /// The disk supports discard.
    pub discards: bool,
}

/// The negotiated parameters of a connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionParameters {
    /// The packet format.
    pub dialect: WireFormat,
    /// This node resolves conflicts between concurrent writes.
    pub resolves_conflicts: bool,
    /// The replication protocol, which determines when a write completes.
    pub protocol: Protocol,
    /// Both nodes may be primary.
    pub two_primaries: bool,
    /// The split-brain policies.
    pub policies: SplitBrainPolicies,
    /// This node's data may be discarded.
    pub discard_my_data: bool,
    /// A dry run: both nodes only report what would happen to their data.
    pub tentative: bool,
    /// csums-alg: a resync copies only blocks whose digests differ.
    pub csums: Option<Algorithm>,
    /// verify-alg: the digest algorithm for online verify.
    pub verify: Option<Algorithm>,
    /// Both nodes support COPY.
    pub has_copies: bool,
}

/// The number of application writes that one side has completed, and the total time that they took there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteTiming {
    /// The number of writes.
    pub count: u64,
    /// The time, which wraps around.
    pub nanoseconds: u64,
}

impl WriteTiming {
    pub(crate) fn record(&mut self, started: Mono, now: Mono) {
        self.count += 1;
        self.nanoseconds = self.nanoseconds.wrapping_add(now.as_nanos().saturating_sub(started.as_nanos()));
    }
}

/// Counts of requests in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InFlightCounts {
    /// Application requests.
    pub users: u64,
    /// Requests that the peer has yet to acknowledge.
    pub peer: u64,
    /// Requests from the peer that this node has yet to acknowledge.
    pub unacked_peer_requests: u64,
}

/// Identifies a disk request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskToken(pub(crate) OperationId);

/// An action for the engine to perform.
#[derive(Debug)]
pub enum EngineAction {
    /// Submit a request to the volume's disk, then call [`crate::peer::ReplicatedResource::disk_done`].
    Disk {
        /// The volume number.
        volume: u16,
        /// The token to pass back.
        token: DiskToken,
        /// The request.
        request: Request,
    },
    /// The same for a disk with checksums, which must treat the request according to `access`.
    CheckedDisk {
        /// The volume number.
        volume: u16,
        /// The token to pass back.
        token: DiskToken,
        /// How the request is treated.
        access: checksums::Access,
        /// The request.
        request: Request,
    },
    /// Read or write metadata, then call [`crate::peer::ReplicatedResource::metadata_done`].
    Metadata {
        /// The volume number.
        volume: u16,
        /// The operation.
        io: MetadataIo,
    },
    /// Write a superblock to stable storage, then call [`crate::peer::ReplicatedResource::superblock_saved`]. No further superblock write
    /// is requested until then.
    Superblock {
        /// The volume number.
        volume: u16,
        /// The number to pass back.
        number: u64,
        /// The superblock.
        superblock: Box<Superblock>,
    },
    /// Send a packet on the data socket.
    Data {
        /// The volume number.
        volume: u16,
        /// The packet.
        packet: DataPacket,
        /// Its payload.
        payload: Bufs,
    },
    /// Send a packet on the meta socket.
    Meta {
        /// The volume number.
        volume: u16,
        /// The packet.
        packet: MetaPacket,
    },
    /// Complete an application request.
    Finish {
        /// The volume number.
        volume: u16,
        /// The request.
        request: Request,
        /// Its result.
        result: Result<(), IoError>,
    },
    /// Close both sockets.
    Disconnect(DisconnectReason),
    /// An event for the log and for handlers.
    Event {
        /// The volume number.
        volume: u16,
        /// The event.
        event: VolumeEvent,
    },
}

/// Why a connection ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DisconnectReason {
    /// The data cannot be reconciled. Retrying is pointless.
    Refused(ConnectRefusal),
    /// The peer violated the protocol. A retry may succeed.
    ProtocolViolation(String),
    /// Both nodes are primary, which is not allowed. Retrying is pointless.
    TwoPrimaries,
    /// The peer is a primary without a disk, and this node may have written in its absence. Retrying is pointless.
    StaleDisklessPrimary,
    /// The disk with newer data than the peer's was lost during the connection attempt.
    OnlyCopyLost,
    /// A disk was attached, but the peer has none to compare it with. The next connection decides the disk's state.
    AttachedBesideDisklessPeer,
    /// The peer is a primary that depends on this node's disk, which has lost writes. Retrying is pointless.
    PeerWritesLost,
    /// The peer's disk is smaller than the device, or its sectors are too large. Retrying is pointless.
    PeerDiskTooSmall(String),
    /// The link is congested, and the policy is to disconnect instead of delaying writes.
    Congested,
    /// A disconnect was requested.
    Requested,
    /// The connection was a dry run.
    Tentative,
}

/// An event of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeEvent {
    /// The state changed.
    State {
        /// The previous state.
        old: ReplicaState,
        /// The new state.
        new: ReplicaState,
    },
    /// The handshake reached this decision about the data.
    HandshakeDecided(Box<SyncDecision>),
    /// A dry run reached this decision, which is not acted on.
    DryRunDecided(Box<SyncDecision>),
    /// The peer was lost and must be fenced. Call [`crate::peer::ReplicatedResource::mark_peer_fenced`] afterwards. If the fencing policy
    /// requires it, I/O is suspended until that call.
    FencePeer,
    /// The result of an administrative action.
    AdminResult(Result<(), StateChangeReply>),
    /// The peer has accepted or refused a graceful disconnect.
    DisconnectResult(Result<(), StateChangeReply>),
    /// The peer is a primary that is disconnecting briefly, to restart its daemon.
    PeerRestarting,
    /// After a daemon restart, this node has become primary again, and its applications continue.
    Returned,
    /// After a daemon restart, this node stays secondary, and its applications may have stale caches. They must lose the device before it
    /// is promoted again. This event precedes all writes that make the local disk match the peer's.
    ReturnAbandoned(RoleRecovery),
    /// This node becomes secondary, because the available data may lack completed writes. Its applications must lose the device.
    WritesLost,
    /// This primary waits for a detached disk, which alone has its applications' data.
    OnlyCopyMissing,
    /// These must be saved before the next action, and passed to the next daemon's state machine.
    StalenessChanged(PeerStaleness),
    /// The device has grown.
    Grew {
        /// Its new size.
        sectors: u64,
    },
    /// The local disk's metadata has followed its growth. Later actions refer to the new layout.
    DiskGrew {
        /// Where the metadata is now.
        layout: MetadataLayout,
        /// The disk's size, metadata included.
        disk_bytes: u64,
    },
    /// The peer's disk is larger than this node's. Check the local disk's size, and call [`crate::peer::ReplicatedResource::follow_resize`].
    PeerGrew,
    /// The peer has set the option `size`, which limits how much of the disks is used.
    Limited {
        /// The limit, or 0 for none.
        sectors: u64,
    },
    /// A resync is ready to start.
    BeforeResync,
    /// A resync has started.
    ResyncStarted {
        /// The number of blocks to copy.
        blocks: u64,
    },
    /// The resync has finished.
    ResyncFinished {
        /// This node was the resync target.
        as_target: bool,
    },
    /// The source could not read some blocks, so the target's disk is still inconsistent.
    ResyncFailed {
        /// The number of missing blocks.
        blocks: u64,
        /// The delay before they are retried, or `None` if the resync has ended.
        retry_delay: Option<Duration>,
    },
    /// A write or a state change was refused because it relies on the peer's disk, and the peer cannot acknowledge writes.
    WriteAcksUnsupported,
    /// A verify found that sectors differ.
    Differs {
        /// The differing sectors.
        sectors: Range<u64>,
    },
    /// An administrator declared both disks identical, without a comparison.
    InitialSyncSkipped,
    /// A verify has finished.
    VerifyFinished {
        /// The number of blocks that differ.
        differing: u64,
    },
    /// A verify was aborted because the connection ended.
    VerifyAborted {
        /// The number of blocks that were not compared.
        unverified: u64,
    },
    /// The disk had an I/O error but stays attached, because no other copy of the data is available.
    DiskIoError,
    /// The disk failed and is no longer used.
    DiskFailed,
    /// The disk is no longer used, and all in-memory state has been written to it.
    Detached,
    /// The state machine has found a bug in itself, and has stopped as if its daemon had crashed. It fails all requests, releases its
    /// disk and does not connect, until the volume is removed.
    Stopped(Violation),
}

/// What a resize still waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResizeProgress {
    /// The device is as large as both disks and the limit allow.
    Finished,
    /// The device grows only while the nodes are connected.
    Disconnected,
    /// The device grows after the running resync or verify.
    Resyncing,
    /// The peer is checking its disk.
    AwaitingPeer,
    /// The same for a peer that answers only if its disk has grown, such as DRBD.
    AwaitingSilentPeer,
    /// The peer cannot use its disk's new space.
    PeerFailed,
}

/// What a node must remember about its peer, even without its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerStaleness {
    /// The peer's disk lacks writes of this node's applications.
    pub data: bool,
    /// This node's disk has lost writes, and the peer may still have applications that depend on it.
    pub applications: bool,
    /// The generations that a detached disk may have when it returns, if only that disk has the applications' data.
    pub only_copy: Option<[u64; 3]>,
}

/// How a former primary gets its role back after [`VolumeEvent::ReturnAbandoned`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleRecovery {
    /// An administrator or a resource agent decides.
    Manual,
    /// It is one of two primaries, and can be promoted for new applications.
    Automatic,
}

impl EngineAction {
    pub(crate) fn barrier(id: replicator_formats::wire::packet::BarrierId) -> EngineAction {
        EngineAction::Data { volume: 0, packet: DataPacket::Barrier(id), payload: Bufs::new() }
    }
}
