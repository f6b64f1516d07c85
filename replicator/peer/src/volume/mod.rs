//! One volume of a resource: the local disk, what the peer reports about its disk, and all requests in flight between them.
//!
//! ```text
//!  local write ─▶ generation ─▶ activity log ─▶ range ─▶ disk and peer ─▶ completed ─▶ trail (unflushed writes) ─▶ log
//!  peer write ────────────────────────────────▶ range ─▶ epoch ─▶ disk ─▶ acknowledged
//! ```
//!
//! Invariants, each checked by a simulation and broken by a mutation:
//!
//! 1. A block that may differ from the peer's has its bit set, or is in an extent of the activity log. A write keeps its extent
//!    until it is durable on both nodes ([`unflushed_writes`]). A bit is cleared only when the block is durable on both ([`resync`]).
//! 2. A write completes when both nodes have it, or when the peer is lost *and* a new generation records that the data changed
//!    without it. Nothing completes while the peer may still continue on its own ([`connection_loss`]).
//! 3. Writes to the same blocks reach both disks in the same order, whichever node they come from ([`writes`], [`peer_requests`]).

mod admin;
mod bitmap_exchange;
mod congestion;
mod connection_loss;
mod dirty_metadata;
mod disk;
mod disk_loss;
mod displaced_writes;
mod flushes;
mod generations;
mod grace_timer;
mod handshake;
mod out_of_sync_list;
mod peer_requests;
mod pending;
mod reads;
mod resync;
mod resync_pacing;
mod resync_source;
mod returning_primary;
mod sector_size;
mod sizes;
mod sparse;
mod state_changes;
mod submit;
mod superseded_writes;
mod unflushed_writes;
mod verify;
mod writes;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use base::Mono;
use block::{Bufs, Features, Geometry, Request};
use replicator_wire::state::StateChangeReply;
use replicator_wire::{
    ConnectionState as Conn, DataPacket, DiskState, Extent, MetaPacket, ReplicaState, Role, Seq, Uuids,
};
use slab::Slab;

use crate::api::{CallContext, DisconnectReason, DiskToken, EngineAction, VolumeConfig, VolumeEvent};
use crate::link::LinkState;
use crate::range_locks::{RangeLockKind, RangeLockToken, RangeLocks};
use crate::sequence::SeenSequences;
use crate::state_rules::{StateRules, UNCONFIGURED_STATE, is_suspended, settle};

pub use admin::AdminAction;
use disk::AttachedDisk;
pub(crate) use disk_loss::DISK_LOSS_PROBE_ID;
use handshake::VolumeHandshake;
pub use out_of_sync_list::OutOfSyncBatch;
pub(crate) use peer_requests::PeerWriteOp;
pub(crate) use resync_source::SourceRequestKind;

/// Sectors per block. Each block has one bit in the bitmap.
const BLOCK_SECTORS: u64 = 8;
const SECTOR_BYTES: u64 = 512;
const BLOCK_BYTES: u64 = BLOCK_SECTORS * SECTOR_BYTES;

/// The context of a call on a volume.
pub(crate) struct VolumeContext<'a, 'b> {
    pub cx: &'a mut CallContext<'b>,
    /// The connection, if it is established.
    pub line: &'a mut Option<LinkState>,
    pub out: &'a mut VecDeque<EngineAction>,
    /// The volume's number.
    pub volume: u16,
    /// Application requests fail regardless of their result. See [`ReplicatedVolume::give_up`].
    pub refuses: bool,
}

/// An operation in flight.
#[derive(Debug)]
enum VolumeOperation {
    Write(writes::ApplicationWrite),
    Whole(submit::SplitWrite),
    Read(reads::ApplicationRead),
    Flush(flushes::ApplicationFlush),
    PeerWrite(peer_requests::PeerWrite),
    PeerRead(peer_requests::PeerRead),
    /// Resync blocks that come from the peer.
    Fetch(resync::ResyncFetch),
    /// Blocks that the peer requested.
    Serve(resync_source::SourceRequest),
    /// Blocks that are compared with the peer's.
    Check(verify::VerifyRequest),
    ResyncFlush(resync::ResyncFlush),
    /// An internal flush that frees activity log extents.
    Settle(unflushed_writes::InternalFlush),
    /// A flush for one of the peer's epochs.
    EpochFlush,
    /// A flush before a resync from this node.
    SourceFlush,
    /// A flush of the local writes that supersede peer writes.
    ReplacedFlush,
    /// The last flush before a detach.
    LastFlush,
}

/// The state machine of one volume.
pub(crate) struct ReplicatedVolume {
    pub(crate) config: VolumeConfig,
    state: ReplicaState,
    disk: Option<AttachedDisk>,
    met: VolumeHandshake,
    sector_size: sector_size::SectorSize,
    works: Slab<VolumeOperation>,
    ranges: RangeLocks,
    /// The peer's sequence numbers seen so far. `next_seq` is this node's counter.
    seen: SeenSequences,
    next_seq: Seq,
    trail: unflushed_writes::UnflushedWrites,
    /// Requests that arrived while I/O was suspended.
    frozen: VecDeque<Request>,
    /// Requests that were in flight when I/O was suspended.
    stalled: Vec<usize>,
    /// Requests that are waiting for a superblock write.
    unsaved: VecDeque<usize>,
    /// Replies to administrators, held until the superblock is on stable storage.
    replies_awaiting_save: Vec<Result<(), StateChangeReply>>,
    /// Writes that wait for the activity log.
    log_waiters: usize,
    displaced: displaced_writes::DisplacedWrites,
    /// Writes that yielded to the peer's writes.
    yielded_writes: Vec<usize>,
    /// Flushes that wait for the peer.
    flushing: Vec<usize>,
    /// Peer writes that are waiting for the peer's earlier acknowledgements. Those in `later` wait for the end of an epoch.
    early: VecDeque<usize>,
    later: Vec<usize>,
    marking: peer_requests::BitmapWaiters,
    replaced: superseded_writes::SupersededWrites,
    /// Distinguishes successive requests that reuse the same key.
    serial: u32,
    /// The resync target has reported that it has everything.
    is_resync_end_reported: bool,
    /// A resync to this node has finished, but the source has not confirmed that.
    is_resync_end_unconfirmed: bool,
    /// This node, as the source, has yet to confirm the end of the resync.
    must_confirm_resync_end: bool,
    /// The source confirmed the end before this node had finished.
    is_resync_end_confirmed: bool,
    /// The connection was lost during a resync from this node. The target may have finished it, and then has this generation.
    resync_may_have_finished: bool,
    /// How many more times to repeat the state, because the source may have missed the end of a resync to this node.
    state_repeats: u8,
    /// The progress of a detach.
    going: disk::DetachStage,
    /// Disk requests in flight, including those for metadata.
    disk_ios: usize,
    /// The data has changed without the peer, and no generation records that yet.
    needs_new_generation: bool,
    bitmaps: bitmap_exchange::BitmapExchange,
    resync: Option<resync::Resync>,
    serving: resync_source::SourceRequests,
    verify: Option<verify::OnlineVerify>,
    /// Blocks for which the peer has sent a digest, and which this node has not read yet.
    answered: Vec<usize>,
    /// Block requests that the peer has not answered, by first sector.
    pending_block_requests: BTreeMap<u64, usize>,
    comes_back: returning_primary::PrimaryReturn,
    /// The end of the grace period for the only copy of the data to become reachable again.
    peer_grace_deadline: Option<Mono>,
    spare: returning_primary::ResyncSkipState,
    ahead: congestion::AheadBackoff,
    /// Writes that wait for the link.
    unsent: VecDeque<usize>,
    /// The time of the last application request on either node.
    last_application_io: Option<Mono>,
    /// Waiting requests may be able to resume.
    may_resume_requests: bool,
    /// An administrator chose errors instead of waiting for inaccessible data.
    fails_io_without_data: bool,
    /// One of the nodes has lost its disk during this connection, so replies to aborted requests may still arrive.
    has_lost_disk: bool,
    loss: disk_loss::DiskLossNotice,
    /// Data was written while this node was diskless, so the next disk is outdated regardless of its metadata.
    missed_writes_while_diskless: bool,
    /// The failed disk held the only copy of the data that applications have seen.
    lost_only_current_copy: bool,
    /// The total payload of the peer's writes in flight.
    peer_write_bytes: u64,
    /// A state change that was requested from the peer.
    asked: Option<state_changes::PendingStateChange>,
    /// Requests from before [`ReplicatedVolume::give_up`] are still in flight.
    pub(crate) gives_up: bool,
}

impl ReplicatedVolume {
    pub fn new(config: VolumeConfig) -> ReplicatedVolume {
        ReplicatedVolume {
            config,
            state: UNCONFIGURED_STATE,
            disk: None,
            met: VolumeHandshake::default(),
            sector_size: sector_size::SectorSize::default(),
            works: Slab::new(),
            ranges: RangeLocks::default(),
            seen: SeenSequences::default(),
            next_seq: Seq(0),
            trail: unflushed_writes::UnflushedWrites::default(),
            frozen: VecDeque::new(),
            unsaved: VecDeque::new(),
            replies_awaiting_save: Vec::new(),
            needs_new_generation: false,
            bitmaps: bitmap_exchange::BitmapExchange::default(),
            resync: None,
            serving: resync_source::SourceRequests::default(),
            verify: None,
            answered: Vec::new(),
            pending_block_requests: BTreeMap::new(),
            comes_back: returning_primary::PrimaryReturn::default(),
            peer_grace_deadline: None,
            spare: returning_primary::ResyncSkipState::default(),
            ahead: congestion::AheadBackoff::default(),
            unsent: VecDeque::new(),
            last_application_io: None,
            may_resume_requests: false,
            fails_io_without_data: false,
            has_lost_disk: false,
            loss: disk_loss::DiskLossNotice::default(),
            missed_writes_while_diskless: false,
            lost_only_current_copy: false,
            peer_write_bytes: 0,
            asked: None,
            gives_up: false,
            stalled: Vec::new(),
            log_waiters: 0,
            displaced: displaced_writes::DisplacedWrites::default(),
            yielded_writes: Vec::new(),
            flushing: Vec::new(),
            early: VecDeque::new(),
            later: Vec::new(),
            marking: peer_requests::BitmapWaiters::default(),
            replaced: superseded_writes::SupersededWrites::default(),
            serial: 0,
            is_resync_end_reported: false,
            is_resync_end_unconfirmed: false,
            is_resync_end_confirmed: false,
            must_confirm_resync_end: false,
            resync_may_have_finished: false,
            state_repeats: 0,
            going: disk::DetachStage::default(),
            disk_ios: 0,
        }
    }

    // Queries.

    pub fn state(&self) -> ReplicaState {
        self.state
    }

    /// The number of out-of-sync blocks; `None` until the whole bitmap has been counted.
    pub fn out_of_sync(&mut self) -> Option<u64> {
        let (total, unknown) = self.disk.as_mut()?.metadata.bitmap().total();
        (unknown == 0).then_some(total)
    }

    pub fn uuids(&self) -> Option<Uuids> {
        self.disk.as_ref().map(|disk| generations::of(&disk.superblock))
    }

    /// The device's geometry. Its size is 0 until a disk or the peer provides one.
    pub fn geometry(&self) -> Geometry {
        let own = self.disk.as_ref().map(|d| d.attachment.geometry);
        let block = self.sector_size.bytes();
        let bytes = self.met.size_sectors() * SECTOR_BYTES;
        Geometry {
            size_bytes: bytes - bytes % u64::from(block),
            logical_block_bytes: block,
            physical_block_bytes: own.map_or(4096, |g| g.physical_block_bytes).max(block),
            optimal_io_bytes: 0,
            discard_granularity_bytes: own.map_or(0, |g| g.discard_granularity_bytes),
        }
    }

    pub fn features(&self) -> Features {
        let discard = self.disk.as_ref().is_some_and(|d| d.attachment.discards);
        Features {
            read_only: self.state.role != Role::Primary && !self.is_returning(),
            discard,
            volatile_cache: true,
            ..Features::default()
        }
    }

    /// Whether nothing is in flight or waiting.
    pub fn is_quiet(&self) -> bool {
        self.works.is_empty() && self.frozen.is_empty() && self.bitmaps.is_idle()
    }

    // The disk.

    pub fn disk_done(&mut self, env: &mut VolumeContext<'_, '_>, token: DiskToken, request: Request) {
        self.disk_ios -= 1;
        let key = token.0 as usize;
        let result = request.result;
        match self.works.get(key) {
            Some(VolumeOperation::Write(_)) => self.write_done(env, key, request, result),
            Some(VolumeOperation::Read(_)) => self.read_done(env, key, request, result),
            Some(VolumeOperation::Flush(_)) => self.flush_done(env, key, request, result),
            Some(VolumeOperation::PeerWrite(_)) => self.peer_write_done(env, key, result),
            Some(VolumeOperation::PeerRead(_)) => self.peer_read_done(env, key, request, result),
            Some(VolumeOperation::Fetch(_)) => self.fetch_done(env, key, &request, result),
            Some(VolumeOperation::Check(_)) => self.verify_read_done(env, key, &request, result),
            Some(VolumeOperation::Serve(_)) => self.serve_read(env, key, request, result),
            Some(VolumeOperation::Settle(_)) => self.settled(env, key, result),
            Some(VolumeOperation::ResyncFlush(_)) => self.resync_flushed(env, key, result),
            Some(VolumeOperation::EpochFlush) => self.epoch_flushed(env, key, result),
            Some(VolumeOperation::SourceFlush) => self.source_flushed(env, key, result),
            Some(VolumeOperation::ReplacedFlush) => self.handle_superseding_flush(env, key, result),
            Some(VolumeOperation::LastFlush) => self.handle_final_flush(env, key, result),
            Some(VolumeOperation::Whole(_)) | None => {}
        }
        self.advance(env);
    }

    pub fn metadata_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        id: replicator_ondisk::MetadataIoId,
        bytes: Option<&[u8]>,
    ) {
        self.disk_ios -= 1;
        if let Some(disk) = &mut self.disk {
            disk.metadata.done(id, bytes);
            if disk.metadata.has_failed() {
                self.fail_disk(env);
            }
        }
        self.advance(env);
    }

    /// Completes a superblock write.
    pub fn superblock_saved(&mut self, env: &mut VolumeContext<'_, '_>, number: u64, ok: bool) {
        self.disk_ios -= 1;
        if let Some(disk) = &mut self.disk {
            disk.is_being_saved = false;
            disk.saved = if ok { number } else { disk.saved };
            if disk.saves > number {
                self.write_superblock(env);
            }
        }
        if !ok {
            self.fail_disk(env);
        }
        self.advance(env);
    }

    /// Whether the latest superblock is not yet on stable storage. No data is written until it is, because the data may be valid
    /// only with that superblock.
    pub fn is_superblock_pending(&self) -> bool {
        self.going != disk::DetachStage::Failed && self.disk.as_ref().is_some_and(|d| d.saved < d.saves)
    }

    /// Resumes requests that were waiting for a superblock write. Returns whether there were any.
    fn resume_after_superblock(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.is_superblock_pending() || self.unsaved.is_empty() {
            return false;
        }
        for _ in 0..self.unsaved.len() {
            let Some(key) = self.unsaved.pop_front() else { break };
            self.go_on(env, key);
        }
        true
    }

    // Progress after each event.

    /// Makes all progress that has become possible. Call this at the end of each event.
    pub(crate) fn advance(&mut self, env: &mut VolumeContext<'_, '_>) {
        loop {
            let mut moved = self.resume_after_superblock(env);
            moved |= self.resume_granted_writes(env);
            while let Some(token) = self.ranges.next_ready() {
                self.handle_range_granted(env, token);
                moved = true;
            }
            if !self.is_frozen() && std::mem::take(&mut self.may_resume_requests) {
                self.thaw(env);
                moved = true;
            }
            moved |= self.advance_bitmaps(env);
            moved |= self.advance_resync(env);
            moved |= self.confirm_resync_end(env);
            moved |= self.advance_ahead(env);
            moved |= self.resume_unsent_writes(env);
            moved |= self.advance_displaced(env);
            moved |= self.advance_verify(env);
            moved |= self.advance_repromotion(env);
            moved |= self.advance_size(env);
            moved |= self.advance_unflushed_writes(env);
            moved |= self.persist_dirty_metadata(env);
            moved |= self.persist_full_bitmap(env);
            moved |= self.start_diskless_peer_writes(env);
            moved |= self.flush_superseding_writes(env);
            self.finish_forced_demotion(env);
            moved |= self.announce_attached_disk(env);
            moved |= self.advance_detach(env);
            let Some(disk) = &mut self.disk else { break };
            while let Some(io) = disk.metadata.next_io() {
                self.disk_ios += 1;
                env.out.push_back(EngineAction::Metadata { volume: self.config.number, io });
            }
            if !moved {
                break;
            }
        }
        self.emit_admin_replies(env);
    }

    fn handle_range_granted(&mut self, env: &mut VolumeContext<'_, '_>, token: RangeLockToken) {
        let key = token.0 as usize;
        match self.works.get(key) {
            Some(VolumeOperation::Write(_)) => self.send_write(env, key),
            Some(VolumeOperation::Read(_)) => self.start_read(env, key),
            Some(VolumeOperation::PeerWrite(_)) => self.advance_peer_write(env, key),
            Some(VolumeOperation::PeerRead(_)) => self.start_peer_read(env, key),
            Some(VolumeOperation::Fetch(_)) => self.ask(env, key),
            Some(VolumeOperation::Check(_)) => self.send_verify_request(env, key),
            Some(VolumeOperation::Serve(_)) => self.start_serving(env, key),
            _ => {}
        }
    }

    /// Resumes peer writes and resync data that may be waiting for a released range or for the end of the oldest epoch.
    pub fn epoch_ended(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.start_peer_writes(env);
        self.advance(env);
    }

    // Shared helpers.

    /// Locks a range for an operation, or queues the operation and returns false.
    fn lock_range_or_queue(&mut self, key: usize, sectors: Range<u64>, usage: RangeLockKind) -> bool {
        self.ranges.take(RangeLockToken(key as u64), sectors, usage)
    }

    fn give_back(&mut self, key: usize, sectors: &Range<u64>) {
        self.ranges.release(RangeLockToken(key as u64), sectors.start);
    }

    fn submit_disk_request(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, request: Request) {
        self.disk_ios += 1;
        let token = DiskToken(key as u64);
        env.out.push_back(EngineAction::Disk { volume: self.config.number, token, request });
    }

    fn send(&self, env: &mut VolumeContext<'_, '_>, packet: DataPacket) {
        self.send_with_payload(env, packet, Bufs::new());
    }

    fn send_with_payload(&self, env: &mut VolumeContext<'_, '_>, packet: DataPacket, payload: Bufs) {
        if env.line.is_some() {
            env.out.push_back(EngineAction::Data { volume: self.config.number, packet, payload });
        }
    }

    fn answer(&self, env: &mut VolumeContext<'_, '_>, packet: MetaPacket) {
        if env.line.is_some() {
            env.out.push_back(EngineAction::Meta { volume: self.config.number, packet });
        }
    }

    fn next_seq(&mut self) -> Seq {
        self.next_seq = self.next_seq.next();
        self.next_seq
    }

    /// Replies to an administrative action once its effect is on stable storage.
    fn queue_admin_reply(&mut self, env: &mut VolumeContext<'_, '_>, answer: Result<(), StateChangeReply>) {
        self.replies_awaiting_save.push(answer);
        self.emit_admin_replies(env);
    }

    fn emit_admin_replies(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.has_disk() && (self.is_superblock_pending() || self.bitmaps.is_clearing()) {
            return;
        }
        for answer in std::mem::take(&mut self.replies_awaiting_save) {
            self.tell(env, VolumeEvent::Answered(answer));
        }
    }

    fn tell(&self, env: &mut VolumeContext<'_, '_>, event: VolumeEvent) {
        env.out.push_back(EngineAction::Event { volume: self.config.number, event });
    }

    fn abort_on_protocol_error(&self, env: &mut VolumeContext<'_, '_>, why: String) {
        env.out.push_back(EngineAction::HangUp(DisconnectReason::Broken(why)));
    }

    /// Handles an unexpected reply. It is normal after either node has lost its disk, and a protocol error otherwise.
    fn is_late(&self, env: &mut VolumeContext<'_, '_>, why: String) {
        if !self.has_lost_disk {
            self.abort_on_protocol_error(env, why);
        }
    }

    /// Changes the state and applies the consequences for the disk, the peer and event listeners.
    fn change(&mut self, env: &mut VolumeContext<'_, '_>, new: ReplicaState) {
        let old = self.state;
        let suspends = self.config.rules.suspend_without_data && !self.fails_io_without_data;
        let new = settle(new, &StateRules { suspend_without_data: suspends, ..self.config.rules });
        if new == old {
            return;
        }
        self.state = new;
        self.sector_size.state_changed(&new);
        self.may_resume_requests |= is_suspended(&old) && !is_suspended(&new);
        self.update_grace_timer(env.cx.now, &old, &new);
        if new.disk == DiskState::UpToDate || new.peer_disk == DiskState::UpToDate {
            self.fails_io_without_data = false;
        }
        self.tell(env, VolumeEvent::State { old, new });
        self.changed(env, &old, &new);
    }

    /// Whether requests must wait, because I/O is suspended or the nodes are still deciding which data is current.
    fn is_frozen(&self) -> bool {
        is_suspended(&self.state)
            || self.is_returning()
            || self.peer_grace_deadline.is_some()
            || self.bitmaps.is_clearing()
            || self.state.connection == Conn::WFReportParams
            || self.state.disk == DiskState::Negotiating
    }

    /// Whether the disk's data may be read. It may not while the source of a finished resync could still continue without this
    /// node.
    fn has_data(&self) -> bool {
        self.disk.is_some() && self.state.disk == DiskState::UpToDate && !self.is_resync_end_unconfirmed
    }

    fn has_disk(&self) -> bool {
        self.disk.is_some() && self.state.disk >= DiskState::Inconsistent
    }

    /// Whether writes are replicated to the peer.
    fn mirrors(&self) -> bool {
        let state = &self.state;
        state.connection >= Conn::Connected
            && (state.peer_disk == DiskState::UpToDate
                || (state.peer_disk >= DiskState::Inconsistent
                    && (Conn::WFBitMapT..Conn::Ahead).contains(&state.connection)))
    }
}

impl Drop for ReplicatedVolume {
    fn drop(&mut self) {
        let works = self.works.drain().filter_map(|work| match work {
            VolumeOperation::Write(write) => write.into_request(),
            VolumeOperation::Read(read) => read.into_request(),
            VolumeOperation::Flush(flush) => flush.into_request(),
            VolumeOperation::Whole(whole) => Some(whole.into_request()),
            _ => None,
        });
        works.chain(self.frozen.drain(..)).for_each(Request::abandon);
    }
}

/// The sectors of an extent.
fn sectors(extent: Extent) -> Range<u64> {
    extent.sector().get()..extent.end().get()
}

/// The blocks that contain these sectors.
fn blocks(sectors: &Range<u64>) -> Range<u64> {
    sectors.start / BLOCK_SECTORS..sectors.end.div_ceil(BLOCK_SECTORS)
}

/// The blocks that these sectors cover completely. The last block of a device may be shorter.
fn whole_blocks(sectors: &Range<u64>, device_sectors: u64) -> Range<u64> {
    let end = if sectors.end == device_sectors {
        sectors.end.div_ceil(BLOCK_SECTORS)
    } else {
        sectors.end / BLOCK_SECTORS
    };
    let start = sectors.start.div_ceil(BLOCK_SECTORS);
    start..end.max(start)
}

fn extent(sectors: &Range<u64>) -> Option<Extent> {
    Extent::new(sectors.start, u32::try_from((sectors.end - sectors.start) * SECTOR_BYTES).ok()?)
}
