//! One volume of a resource: the local disk, what the peer reports about its disk, and all requests in flight between them.
//!
//! ```text
//!  local write ─▶ generation ─▶ activity log ─▶ range ─▶ disk and peer ─▶ completed ─▶ unflushed writes ─▶ log
//!  peer write ────────────────────────────────▶ range ─▶ epoch ─▶ disk ─▶ acknowledged
//! ```
//!
//! The volume's state is divided among [`parts`], each of which maintains its own invariants and emits no actions. The other
//! modules in this directory coordinate the parts, one protocol flow each, and decide the order of the actions.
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
mod handshake;
mod in_flight_counts;
mod late_handshake;
mod only_copy;
mod out_of_sync_list;
mod parts;
mod peer_requests;
mod reads;
mod repair;
mod resync;
mod resync_source;
mod returning_primary;
mod sizes;
mod sparse;
mod state_changes;
mod submit;
mod superseded_writes;
mod unflushed_writes;
pub(crate) mod unused_blocks;
mod verify;
mod write_acks;
mod writes;

use std::collections::VecDeque;
use std::ops::Range;

use base::Mono;
use block::{Bufs, Features, Geometry, Request};
use replicator_wire::state::StateChangeReply;
use replicator_wire::{
    ConnectionState as Conn, DataPacket, DiskState, MetaPacket, ReplicaState, Role, Uuids,
};
use slab::Slab;

use crate::api::{CallContext, DisconnectReason, DiskToken, EngineAction, VolumeConfig, VolumeEvent};
use crate::link::LinkState;
use crate::range_locks::{RangeLockKind, RangeLockToken, RangeLocks};
use crate::sequence::SeenSequences;
use crate::state_rules::{StateRules, UNCONFIGURED_STATE, is_suspended, sanitize_state};

pub use admin::AdminAction;
use disk::AttachedDisk;
pub(crate) use disk_loss::DISK_LOSS_PROBE_ID;
pub(crate) use flushes::EMPTY_WRITE_ID;
pub use out_of_sync_list::OutOfSyncBatch;
use parts::units::{BLOCK_BYTES, BLOCK_SECTORS, SECTOR_BYTES, blocks, extent, sectors, whole_blocks};
use parts::{CompetingIo, WaitReason};
pub(crate) use peer_requests::PeerWriteOp;
pub(crate) use repair::is_repair_id;
pub(crate) use resync_source::SourceRequestKind;

/// The context of a call on a volume.
pub(crate) struct VolumeContext<'a, 'b> {
    pub cx: &'a mut CallContext<'b>,
    /// The connection, if it is established.
    pub link: &'a mut Option<LinkState>,
    pub actions: &'a mut VecDeque<EngineAction>,
    /// The volume's number.
    pub volume: u16,
    /// Application requests fail regardless of their result. See [`ReplicatedVolume::force_demote`].
    pub fails_requests: bool,
}

/// An operation in flight.
#[derive(Debug)]
enum VolumeOperation {
    Write(writes::ApplicationWrite),
    Split(submit::SplitWrite),
    Read(reads::ApplicationRead),
    Flush(flushes::ApplicationFlush),
    PeerWrite(peer_requests::PeerWrite),
    PeerRead(peer_requests::PeerRead),
    Repair(repair::BlockRepair),
    /// Resync blocks that come from the peer.
    Fetch(resync::ResyncFetch),
    /// A resync or verify request from the peer.
    Serve(resync_source::SourceRequest),
    /// Blocks that are compared with the peer's.
    Verify(verify::VerifyRequest),
    ResyncFlush(parts::ResyncFlush),
    /// An internal flush that frees activity log extents.
    InternalFlush(parts::InternalFlush),
    /// A flush for one of the peer's epochs. It is stale if the connection of that epoch has ended.
    EpochFlush {
        is_stale: bool,
        /// The number of the peer's writes that it covers.
        covers: u64,
        /// The number of this node's writes that it covers.
        own_writes: u64,
    },
    /// A flush before a resync from this node.
    SourceFlush,
    /// A flush of the local writes that supersede peer writes.
    SupersedingFlush,
    /// The last flush before a detach.
    LastFlush,
}

/// The state machine of one volume.
pub(crate) struct ReplicatedVolume {
    pub(crate) config: VolumeConfig,
    state: ReplicaState,
    operations: Slab<VolumeOperation>,
    ranges: RangeLocks,
    ids: parts::RequestIds,
    admin: parts::AdminRequests,

    // The local disk.
    disk: Option<AttachedDisk>,
    disk_lifecycle: parts::DiskLifecycle,
    disk_loss: parts::DiskLoss,
    generation: parts::PendingGeneration,
    marks: parts::BitmapMarks,
    only_copy: parts::OnlyCopy,
    pub staleness: crate::api::PeerStaleness,
    shared_flushes: parts::SharedFlushes,
    unflushed: parts::UnflushedWrites,
    /// The keys of the repairs in flight.
    repairs: Vec<usize>,
    unused: unused_blocks::UnusedBlocks,

    // What the nodes have agreed on.
    handshake: parts::VolumeHandshake,
    sizes: parts::KnownSizes,
    sector_size: parts::SectorSize,

    // Application requests.
    waiters: parts::WaitQueues,
    pub disk_timing: crate::api::WriteTiming,
    pub peer_timing: crate::api::WriteTiming,
    displaced: parts::DisplacedWrites,
    io_policy: parts::IoPolicy,
    primary_return: parts::PrimaryReturn,
    last_primary: parts::LastPrimary,
    load: parts::ApplicationLoad,
    ahead: parts::AheadBackoff,

    // The peer's requests.
    peer_sequences: SeenSequences,
    peer_writes: parts::PeerWriteQueues,
    superseded: parts::SupersededWrites,
    source_requests: parts::SourceRequests,

    // Resync and verify.
    exchange: parts::BitmapExchange,
    resync: Option<parts::Resync>,
    resync_end: parts::ResyncEnd,
    fallback: parts::ResyncFallback,
    verify: Option<parts::OnlineVerify>,
    block_requests: parts::BlockRequests,
}

impl ReplicatedVolume {
    pub fn new(config: VolumeConfig) -> ReplicatedVolume {
        ReplicatedVolume {
            config,
            state: UNCONFIGURED_STATE,
            operations: Slab::new(),
            ranges: RangeLocks::default(),
            ids: parts::RequestIds::default(),
            admin: parts::AdminRequests::default(),
            disk: None,
            disk_lifecycle: parts::DiskLifecycle::default(),
            disk_loss: parts::DiskLoss::default(),
            generation: parts::PendingGeneration::default(),
            marks: parts::BitmapMarks::default(),
            unflushed: parts::UnflushedWrites::default(),
            only_copy: parts::OnlyCopy::default(),
            staleness: Default::default(),
            shared_flushes: parts::SharedFlushes::default(),
            repairs: Vec::new(),
            unused: unused_blocks::UnusedBlocks::default(),
            handshake: parts::VolumeHandshake::default(),
            sizes: parts::KnownSizes::default(),
            sector_size: parts::SectorSize::default(),
            waiters: parts::WaitQueues::default(),
            disk_timing: Default::default(),
            peer_timing: Default::default(),
            displaced: parts::DisplacedWrites::default(),
            io_policy: parts::IoPolicy::default(),
            primary_return: parts::PrimaryReturn::default(),
            last_primary: parts::LastPrimary::default(),
            load: parts::ApplicationLoad::default(),
            ahead: parts::AheadBackoff::default(),
            peer_sequences: SeenSequences::default(),
            peer_writes: parts::PeerWriteQueues::default(),
            superseded: parts::SupersededWrites::default(),
            source_requests: parts::SourceRequests::default(),
            exchange: parts::BitmapExchange::default(),
            resync: None,
            resync_end: parts::ResyncEnd::default(),
            fallback: parts::ResyncFallback::default(),
            verify: None,
            block_requests: parts::BlockRequests::default(),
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
        self.disk.as_ref().map(|disk| generations::from_superblock(&disk.superblock))
    }

    /// The device's geometry. Its size is 0 until a disk or the peer provides one.
    pub fn geometry(&self) -> Geometry {
        let disk_geometry = self.disk.as_ref().map(|d| d.attachment.geometry);
        let block = self.sector_size.bytes();
        let bytes = self.sizes.device() * SECTOR_BYTES;
        Geometry {
            size_bytes: bytes - bytes % u64::from(block),
            logical_block_bytes: block,
            physical_block_bytes: disk_geometry.map_or(4096, |g| g.physical_block_bytes).max(block),
            optimal_io_bytes: 0,
            discard_granularity_bytes: disk_geometry.map_or(0, |g| g.discard_granularity_bytes),
        }
    }

    pub fn features(&self) -> Features {
        let discard = self.disk.as_ref().is_some_and(|d| d.attachment.discards);
        Features {
            read_only: self.state.role != Role::Primary && !self.is_repromoting(),
            discard,
            volatile_cache: true,
            ..Features::default()
        }
    }

    /// Whether nothing is in flight or waiting.
    pub fn is_idle(&self) -> bool {
        self.operations.is_empty() && self.waiters.held_count() == 0 && self.are_bitmaps_idle()
    }

    /// Whether requests from before [`ReplicatedVolume::force_demote`] are still in flight.
    pub(crate) fn is_force_demoting(&self) -> bool {
        self.io_policy.is_force_demoting()
    }

    // The disk.

    pub fn disk_done(&mut self, env: &mut VolumeContext<'_, '_>, token: DiskToken, request: Request) {
        self.disk_lifecycle.io_completed();
        let key = token.0 as usize;
        let result = request.result;
        match self.operations.get(key) {
            Some(VolumeOperation::Write(_)) => self.write_done(env, key, request, result),
            Some(VolumeOperation::Read(_)) => self.read_done(env, key, request, result),
            Some(VolumeOperation::Flush(_)) => self.flush_done(env, key, request, result),
            Some(VolumeOperation::PeerWrite(_)) => self.peer_write_done(env, key, result),
            Some(VolumeOperation::PeerRead(_)) => self.peer_read_done(env, key, request, result),
            Some(VolumeOperation::Repair(_)) => self.repair_done(env, key, result),
            Some(VolumeOperation::Fetch(_)) => self.fetch_done(env, key, &request, result),
            Some(VolumeOperation::Verify(_)) => self.verify_read_done(env, key, &request, result),
            Some(VolumeOperation::Serve(_)) => self.source_read_done(env, key, request, result),
            Some(VolumeOperation::InternalFlush(_)) => self.handle_internal_flush(env, key, result),
            Some(VolumeOperation::ResyncFlush(_)) => self.handle_resync_flushed(env, key, result),
            Some(VolumeOperation::EpochFlush { .. }) => self.handle_epoch_flushed(env, key, result),
            Some(VolumeOperation::SourceFlush) => self.handle_source_flushed(env, key, result),
            Some(VolumeOperation::SupersedingFlush) => self.handle_superseding_flush(env, key, result),
            Some(VolumeOperation::LastFlush) => self.handle_final_flush(env, key, result),
            Some(VolumeOperation::Split(_)) | None => {}
        }
        self.advance(env);
    }

    pub fn metadata_done(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        id: replicator_ondisk::MetadataIoId,
        bytes: Option<&[u8]>,
    ) {
        self.disk_lifecycle.io_completed();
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
        self.disk_lifecycle.io_completed();
        if self.disk.as_mut().is_some_and(|disk| disk.superblock_writes.completed(number, ok)) {
            self.write_superblock(env);
        }
        if !ok {
            self.fail_disk(env);
        }
        self.advance(env);
    }

    /// Whether the latest superblock has yet to reach stable storage. Data writes wait until it has, because the data might be invalid
    /// without that superblock.
    pub fn is_superblock_pending(&self) -> bool {
        !self.disk_lifecycle.has_failed()
            && self.disk.as_ref().is_some_and(|d| d.superblock_writes.is_pending())
    }

    /// Resumes requests that were waiting for a superblock write. Returns whether there were any.
    fn resume_after_superblock(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.is_superblock_pending() || self.waiters.count(WaitReason::Superblock) == 0 {
            return false;
        }
        for _ in 0..self.waiters.count(WaitReason::Superblock) {
            let Some(key) = self.waiters.pop(WaitReason::Superblock) else { break };
            self.resume_operation(env, key);
        }
        true
    }

    // Progress after each event.

    /// Makes all progress that has become possible. Call this at the end of each event.
    pub(crate) fn advance(&mut self, env: &mut VolumeContext<'_, '_>) {
        loop {
            let mut made_progress = self.resume_after_superblock(env);
            made_progress |= self.resume_granted_writes(env);
            made_progress |= self.resume_writes_failed_on_peer(env);
            while let Some(token) = self.ranges.next_ready() {
                self.handle_range_granted(env, token);
                made_progress = true;
            }
            if !self.is_frozen() && self.waiters.take_wakeup() {
                self.thaw(env);
                made_progress = true;
            }
            made_progress |= self.advance_bitmaps(env);
            made_progress |= self.advance_unused();
            made_progress |= self.advance_resync(env);
            made_progress |= self.confirm_resync_end(env);
            made_progress |= self.advance_ahead(env);
            made_progress |= self.resume_unsent_writes(env);
            made_progress |= self.advance_displaced(env);
            made_progress |= self.advance_verify(env);
            made_progress |= self.advance_size(env);
            made_progress |= self.advance_unflushed_writes(env);
            made_progress |= self.persist_dirty_metadata(env);
            made_progress |= self.persist_full_bitmap(env);
            made_progress |= self.start_diskless_peer_writes(env);
            made_progress |= self.flush_superseding_writes(env);
            made_progress |= self.demote_after_lost_writes(env);
            self.finish_forced_demotion(env);
            made_progress |= self.announce_attached_disk(env);
            made_progress |= self.advance_detach(env);
            while let Some(io) = self.disk.as_mut().and_then(|disk| disk.metadata.next_io()) {
                self.disk_lifecycle.io_submitted();
                env.actions.push_back(EngineAction::Metadata { volume: self.config.number, io });
            }
            if !made_progress {
                break;
            }
        }
        self.emit_admin_replies(env);
    }

    fn handle_range_granted(&mut self, env: &mut VolumeContext<'_, '_>, token: RangeLockToken) {
        let key = token.0 as usize;
        match self.operations.get(key) {
            Some(VolumeOperation::Write(_)) => self.send_write(env, key),
            Some(VolumeOperation::Read(_)) => self.start_read(env, key),
            Some(VolumeOperation::PeerWrite(_)) => self.advance_peer_write(env, key),
            Some(VolumeOperation::PeerRead(_)) => self.start_peer_read(env, key),
            Some(VolumeOperation::Repair(_)) => self.submit_repair(env, key),
            Some(VolumeOperation::Fetch(_)) => self.request_blocks(env, key),
            Some(VolumeOperation::Verify(_)) => self.send_verify_request(env, key),
            Some(VolumeOperation::Serve(_)) => self.start_serving(env, key),
            _ => {}
        }
    }

    /// Resumes the peer writes and resync data that were waiting for the peer's oldest epoch to finish.
    pub fn epoch_ended(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.start_peer_writes(env);
        self.advance(env);
    }

    // Shared helpers.

    /// Locks a range for an operation, or queues the operation and returns false.
    fn lock_range_or_queue(&mut self, key: usize, sectors: Range<u64>, kind: RangeLockKind) -> bool {
        self.ranges.acquire(RangeLockToken(key as u64), sectors, kind)
    }

    fn release_range(&mut self, key: usize, sectors: &Range<u64>) {
        self.ranges.release(RangeLockToken(key as u64), sectors.start);
    }

    fn submit_disk_request(&mut self, env: &mut VolumeContext<'_, '_>, key: usize, request: Request) {
        self.disk_lifecycle.io_submitted();
        let token = DiskToken(key as u64);
        env.actions.push_back(EngineAction::Disk { volume: self.config.number, token, request });
    }

    fn send(&self, env: &mut VolumeContext<'_, '_>, packet: DataPacket) {
        self.send_with_payload(env, packet, Bufs::new());
    }

    fn send_with_payload(&self, env: &mut VolumeContext<'_, '_>, packet: DataPacket, payload: Bufs) {
        if env.link.is_some() {
            env.actions.push_back(EngineAction::Data { volume: self.config.number, packet, payload });
        }
    }

    fn send_meta(&self, env: &mut VolumeContext<'_, '_>, packet: MetaPacket) {
        if env.link.is_some() {
            env.actions.push_back(EngineAction::Meta { volume: self.config.number, packet });
        }
    }

    /// The I/O to which a resync or verify must yield.
    fn competing_io(&self, now: Mono) -> CompetingIo {
        self.load.competing_io(now, self.config.resync_min_bytes_per_second)
    }

    /// Replies to an administrative action once its effect is on stable storage.
    fn queue_admin_reply(&mut self, env: &mut VolumeContext<'_, '_>, result: Result<(), StateChangeReply>) {
        self.admin.queue_reply(result);
        self.emit_admin_replies(env);
    }

    fn emit_admin_replies(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.has_disk() && (self.is_superblock_pending() || self.marks.is_clearing()) {
            return;
        }
        for result in self.admin.take_replies() {
            self.notify(env, VolumeEvent::AdminResult(result));
        }
    }

    fn notify(&self, env: &mut VolumeContext<'_, '_>, event: VolumeEvent) {
        env.actions.push_back(EngineAction::Event { volume: self.config.number, event });
    }

    fn abort_on_protocol_error(&self, env: &mut VolumeContext<'_, '_>, reason: String) {
        env.actions.push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(reason)));
    }

    /// Handles an unexpected reply. It is normal after either node has lost its disk, and a protocol error otherwise.
    fn handle_unexpected_reply(&self, env: &mut VolumeContext<'_, '_>, reason: String) {
        if !self.disk_loss.has_occurred() {
            self.abort_on_protocol_error(env, reason);
        }
    }

    /// Changes the state and applies the consequences for the disk, the peer and event listeners.
    fn change_state(&mut self, env: &mut VolumeContext<'_, '_>, new: ReplicaState) {
        let old = self.state;
        let suspends = self.config.rules.suspend_without_data && !self.io_policy.fails_without_data();
        let new = sanitize_state(new, &StateRules { suspend_without_data: suspends, ..self.config.rules });
        if new == old {
            return;
        }
        self.state = new;
        self.overtake_repairs(&(0..u64::MAX));
        self.unused.void_ticket(self.disk.as_mut().map(|disk| disk.metadata.bitmap()));
        self.sector_size.state_changed(&new);
        let has_grace_ended = self.io_policy.state_changed(env.cx.now, &old, &new);
        self.waiters.wake_if(has_grace_ended || is_suspended(&old) && !is_suspended(&new));
        self.notify(env, VolumeEvent::State { old, new });
        self.check_data_source(env, &old);
        self.after_state_change(env, &old, &new);
    }

    /// Whether requests must wait, because I/O is suspended or the nodes are still deciding which data is current.
    fn is_frozen(&self) -> bool {
        is_suspended(&self.state)
            || self.is_repromoting()
            || self.io_policy.grace_deadline().is_some()
            || self.marks.is_clearing()
            || self.state.connection == Conn::WFReportParams
            || self.state.disk == DiskState::Negotiating
    }

    /// Whether the local disk's data may be read. After a resync to this node, reads must wait for the source's confirmation, because
    /// the source could still continue alone until it has confirmed.
    fn has_data(&self) -> bool {
        self.disk.is_some()
            && self.state.disk == DiskState::UpToDate
            && !self.resync_end.awaits_confirmation()
    }

    /// Whether the local disk has finished a resync, but may not be read until the source confirms that.
    fn has_unconfirmed_data(&self) -> bool {
        self.state.disk == DiskState::UpToDate && self.resync_end.awaits_confirmation()
    }

    fn has_disk(&self) -> bool {
        self.disk.is_some() && self.state.disk >= DiskState::Inconsistent
    }

    /// Whether writes are replicated to the peer.
    fn replicates_to_peer(&self) -> bool {
        let state = &self.state;
        state.connection >= Conn::Connected
            && (state.peer_disk == DiskState::UpToDate
                || (state.peer_disk >= DiskState::Inconsistent
                    && (Conn::WFBitMapT..Conn::Ahead).contains(&state.connection)))
    }
}

impl Drop for ReplicatedVolume {
    fn drop(&mut self) {
        let requests = self.operations.drain().filter_map(|operation| match operation {
            VolumeOperation::Write(write) => write.into_request(),
            VolumeOperation::Read(read) => read.into_request(),
            VolumeOperation::Flush(flush) => flush.into_request(),
            VolumeOperation::Split(split) => Some(split.into_request()),
            _ => None,
        });
        requests.chain(self.waiters.take_held()).for_each(Request::abandon);
    }
}
