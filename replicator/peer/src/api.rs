//! What passes between a replicated device and the engine that drives it.

use std::ops::Range;
use std::time::Duration;

use base::{Entropy, Mono};
use block::{Bufs, Geometry, IoError, Pool, Request};
use replicator_ondisk::{Io, Layout, Superblock};
use replicator_wire::state::StateAnswer;
use replicator_wire::{Algorithm, DataPacket, Dialect, MetaPacket, Protocol, State};

use crate::decide::{Decision, Policies, Refusal};
use crate::epochs::Ordering;
use crate::state::Rules;

/// What every call gets from outside.
pub struct Cx<'a> {
    /// Now.
    pub now: Mono,
    /// Where new generations come from.
    pub entropy: &'a mut dyn Entropy,
    /// Buffers of the thread.
    pub pool: &'a Pool,
}

/// How a volume behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeConfig {
    /// Its number in its resource.
    pub number: u16,
    /// What is asked of its states.
    pub rules: Rules,
    /// When writes of the peer may begin.
    pub ordering: Ordering,
    /// size: how many sectors of the disk are used; 0: all.
    pub size_sectors: u64,
    /// al-extents.
    pub log_extents: u16,
    /// Pages of the bitmap that stay in memory beside those in use.
    pub cached_pages: usize,
    /// The most that a resync to this node copies in a second.
    pub resync_bytes_per_second: Option<u64>,
    /// Bytes that a resync or a verify has under way at most.
    pub resync_window_bytes: u64,
    /// What a resync or a verify copies or compares in a second while others use the device, if need be at their cost; `None`: it does not
    /// spare them.
    pub resync_least_bytes_per_second: Option<u64>,
    /// A resync waits for [`crate::Resource::resync_may_begin`] after [`Event::BeforeResync`].
    pub asks_before_resync: bool,
    /// use-rle: bitmaps are sent as run lengths.
    pub compress_bitmap: bool,
    /// A resync compares digests only where a primary crashed.
    pub csums_after_crash_only: bool,
    /// Bytes on their way to the peer whose users have their answers already (protocol A); beyond that, users wait for the link.
    pub sent_bytes_max: u64,
    /// What is done about a link that takes less than users write; `None`: they wait for it.
    pub congestion: Option<Congestion>,
}

/// on-congestion, other than `block`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Congestion {
    /// Bytes under way to the peer from which on the link is congested; 0: they do not count.
    pub bytes: u64,
    /// The same of extents of the activity log that are in use.
    pub extents: usize,
    /// The connection ends, in place of noting what is written.
    pub disconnects: bool,
}

impl Default for VolumeConfig {
    fn default() -> Self {
        VolumeConfig {
            number: 0,
            rules: Rules::default(),
            ordering: Ordering::default(),
            size_sectors: 0,
            log_extents: 1237,
            cached_pages: 256,
            resync_bytes_per_second: None,
            resync_window_bytes: 16 << 20,
            resync_least_bytes_per_second: Some(250 << 10),
            asks_before_resync: false,
            compress_bitmap: true,
            csums_after_crash_only: false,
            sent_bytes_max: 16 << 20,
            congestion: None,
        }
    }
}

/// A disk whose activity log was applied to its bitmap.
#[derive(Clone, Copy, Debug)]
pub struct Attachment {
    /// Where its metadata are.
    pub layout: Layout,
    /// What they say.
    pub superblock: Superblock,
    /// Sectors that it has for data.
    pub data_sectors: u64,
    /// The disk's sizes, metadata included.
    pub geometry: Geometry,
    /// What it answered may be gone with the power until a flush.
    pub volatile_cache: bool,
    /// It can discard.
    pub discards: bool,
}

/// What both sides of a connection agreed on.
#[derive(Clone, Copy, Debug)]
pub struct Agreement {
    /// The packets.
    pub dialect: Dialect,
    /// This side decides between writes that meet.
    pub decides: bool,
    /// When a write counts as done.
    pub protocol: Protocol,
    /// Both nodes may be primary.
    pub two_primaries: bool,
    /// After a split brain.
    pub policies: Policies,
    /// This side's data may go.
    pub discard_my_data: bool,
    /// Both only say what would become of their data.
    pub tentative: bool,
    /// csums-alg: a resync copies only blocks with another digest.
    pub csums: Option<Algorithm>,
    /// verify-alg.
    pub verify: Option<Algorithm>,
}

/// Requests that are under way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pending {
    /// Of the node's users.
    pub users: u64,
    /// That the peer has to answer.
    pub peer: u64,
    /// That the peer waits for.
    pub for_peer: u64,
}

/// Names a request to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskToken(pub(crate) u64);

/// What the engine is to do.
#[derive(Debug)]
pub enum Output {
    /// Give a request to the volume's disk; [`crate::Resource::disk_done`] follows.
    Disk {
        /// Whose.
        volume: u16,
        /// Its name.
        token: DiskToken,
        /// It.
        request: Request,
    },
    /// Read or write metadata; [`crate::Resource::metadata_done`] follows.
    Metadata {
        /// Whose.
        volume: u16,
        /// What.
        io: Io,
    },
    /// Have a superblock on the medium; [`crate::Resource::superblock_saved`] follows. The next one comes after that.
    Superblock {
        /// Whose.
        volume: u16,
        /// Comes back.
        number: u64,
        /// It.
        superblock: Box<Superblock>,
    },
    /// Send that on the data socket.
    Data {
        /// Of which volume.
        volume: u16,
        /// What.
        packet: DataPacket,
        /// What follows it.
        payload: Bufs,
    },
    /// Send that on the meta socket.
    Meta {
        /// Of which volume.
        volume: u16,
        /// What.
        packet: MetaPacket,
    },
    /// Give a request back to its user.
    Finish {
        /// Of which volume.
        volume: u16,
        /// It.
        request: Request,
        /// How it went.
        result: Result<(), IoError>,
    },
    /// Close both connections.
    HangUp(HangUp),
    /// Something to tell people and handlers.
    Event {
        /// Of which volume.
        volume: u16,
        /// What.
        event: Event,
    },
}

/// Why a connection ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HangUp {
    /// Data cannot be brought together: there is no sense in another try.
    Refused(Refusal),
    /// The peer said what it may not say; another try may go better.
    Broken(String),
    /// Both nodes are primary, and that is not allowed: there is no sense in another try.
    TwoPrimaries,
    /// The peer's disk is smaller than the device, or its sectors are too large: there is no sense in another try.
    TooSmall(String),
    /// Users write more than the link takes, and the connection is not to hold them up.
    Congested,
    /// Somebody asked for it.
    Asked,
    /// It was only to show what it would come to.
    Tentative,
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The state changed.
    State {
        /// From this.
        old: State,
        /// To that.
        new: State,
    },
    /// Both nodes met, and decided this.
    Met(Box<Decision>),
    /// The same, where nothing is done about it.
    WouldMeet(Box<Decision>),
    /// The peer was lost, and is to be kept from going on: [`crate::Resource::peer_is_harmless`] follows. Requests wait until then, if
    /// they are to.
    FencePeer,
    /// What an admin asked for was answered.
    Answered(Result<(), StateAnswer>),
    /// The peer was told that the connection ends, or refuses to be left.
    Parted(Result<(), StateAnswer>),
    /// The peer is a primary that leaves for a moment: its daemon starts anew, or its disk grows.
    PeerReturns,
    /// A node that was to be primary again is that, or another one took over.
    Returned {
        /// It is primary.
        as_primary: bool,
    },
    /// The device is larger now.
    Grew {
        /// Its sectors.
        sectors: u64,
    },
    /// The peer's disk is larger than this node's.
    PeerGrew,
    /// The peer was told how much of the disks is used.
    Limited {
        /// Sectors; 0: all.
        sectors: u64,
    },
    /// A resync could begin.
    BeforeResync,
    /// A resync begins with so many blocks.
    ResyncBegins {
        /// Blocks to copy.
        blocks: u64,
    },
    /// It is over.
    ResyncEnds {
        /// The data came to this node.
        as_target: bool,
    },
    /// The source could not read everything: the target's disk is not whole.
    ResyncFails {
        /// Blocks that are missing.
        blocks: u64,
        /// When they are tried again; none: the resync is over.
        again: Option<Duration>,
    },
    /// A verify found that sectors differ.
    Differs {
        /// Which.
        sectors: Range<u64>,
    },
    /// Both disks count as equal from now on, since an admin says so: nobody compared them.
    TakenAsEqual,
    /// A verify is over.
    VerifyEnds {
        /// Blocks that differ.
        differing: u64,
    },
    /// A verify ended with the connection.
    VerifyStops {
        /// Blocks that were not compared.
        unverified: u64,
    },
    /// The disk could not read or write some data, and is used on: nobody else has them.
    DiskErrs,
    /// The disk failed, and is not used any more.
    DiskFailed,
    /// Everything that was only in memory is on the disk, which is not used any more.
    Detached,
}
