//! Bitmap changes that do not come from local writes: merging the peer's bitmap, marking blocks that the peer did not send, and
//! marking everything for a full resync. This module also sends the local bitmap to the peer.
//!
//! Only some pages are in memory, so all of this proceeds in steps as pages are loaded.

use std::collections::VecDeque;
use std::ops::Range;

use block::{Bufs, IoError, Request};
use replicator_ondisk::Bitmap;
use replicator_ondisk::bitmap::{BitmapCursor, CursorResult, PinResult};
use replicator_wire::bitmap::{BitmapDecoder, BitmapEncoder};
use replicator_wire::wire_format::BITMAP_PACKET_MAX;
use replicator_wire::{ConnectionState as Conn, DataPacket, Extent, ReplicaState, Uuid};

use super::dirty_metadata::FullSyncMark;
use super::{ReplicatedVolume, VolumeContext, VolumeOperation, blocks, sectors};

/// Blocks per bitmap page.
const PAGE_BLOCKS: u64 = 32_768;
/// How many runs are gathered before a packet is built. No packet can hold more.
const RUNS_MAX: usize = 20_000;
/// Maximum number of queued ranges. Beyond it, the peer's packets are not read.
const MARKS_MAX: usize = 40_000;

/// The state of the bitmap exchange and of the queued bit changes.
#[derive(Debug, Default)]
pub(super) struct BitmapExchange {
    /// Block ranges whose bits must be set or cleared.
    marks: VecDeque<QueuedBitChange>,
    /// How many of the queued marks clear bits. Writes set their bits without this queue, so they wait while there is any.
    clears: usize,
    /// The pinned page of the first queued mark.
    held: Option<u32>,
    outgoing: Option<OutgoingBitmap>,
    /// The decoder for the rest of the peer's bitmap.
    incoming: Option<BitmapDecoder>,
    /// The peer's bitmap has been fully received. `is_sent` means that the local one has been fully sent.
    is_received: bool,
    is_sent: bool,
    durable: SourceFlushState,
    /// The state of the `BeforeResync` notification.
    pub(super) asked: NotificationState,
    /// The source's sync UUID, if it arrived before all bits were set here.
    pub(super) early_uuid: Option<Uuid>,
    /// The sync UUID to send to the target once it is on this disk.
    pub(super) sync_uuid: Option<Uuid>,
}

/// Whether a notification was sent, and whether it has been answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum NotificationState {
    #[default]
    No,
    Open,
    Yes,
}

/// Whether the source's disk has flushed all writes from earlier connections. Data that is only in its cache could be lost after
/// the target has received it, and no bit would record that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SourceFlushState {
    #[default]
    No,
    /// The key of the flush in flight.
    Asked(usize),
    Yes,
}

#[derive(Debug)]
struct QueuedBitChange {
    blocks: Range<u64>,
    differ: bool,
}

#[derive(Debug)]
struct OutgoingBitmap {
    sender: BitmapEncoder,
    cursor: BitmapCursor,
    runs: VecDeque<Range<u64>>,
    /// No more runs follow.
    is_last: bool,
}

impl BitmapExchange {
    pub(super) fn is_idle(&self) -> bool {
        self.marks.is_empty() && self.outgoing.is_none()
    }

    /// Whether both nodes have both bitmaps and all queued marks are applied.
    pub(super) fn is_over(&self) -> bool {
        self.is_received && self.is_sent && self.is_idle()
    }

    /// Whether all queued marks are applied.
    pub(super) fn are_all_marks_applied(&self) -> bool {
        self.marks.is_empty()
    }

    /// Whether the bitmap is being cleared.
    pub(super) fn is_clearing(&self) -> bool {
        self.clears > 0
    }

    /// Resets the state for a new exchange.
    pub(super) fn restart(&mut self) {
        (self.incoming, self.is_received, self.is_sent) = (None, false, false);
        (self.durable, self.asked, self.sync_uuid) = (SourceFlushState::No, NotificationState::No, None);
    }
}

impl ReplicatedVolume {
    /// Queues blocks to be marked as out of sync.
    pub(super) fn mark(&mut self, blocks: Range<u64>) {
        if !blocks.is_empty() {
            self.bitmaps.marks.push_back(QueuedBitChange { blocks, differ: true });
        }
    }

    /// Marks all blocks as out of sync.
    pub(super) fn mark_all_out_of_sync(&mut self) {
        self.drop_fallback_uuids();
        if let Some(disk) = &mut self.disk {
            let blocks = disk.metadata.bitmap().blocks();
            (disk.is_all_out_of_sync, disk.marked) = (true, FullSyncMark::Not);
            self.mark(0..blocks);
        }
    }

    /// Marks all blocks as in sync.
    pub(super) fn clear_all(&mut self) {
        if let Some(disk) = &mut self.disk {
            let blocks = disk.metadata.bitmap().blocks();
            (disk.is_all_out_of_sync, disk.marked) = (false, FullSyncMark::Yes);
            self.bitmaps.marks.push_back(QueuedBitChange { blocks: 0..blocks, differ: false });
            self.bitmaps.clears += 1;
        }
    }

    /// Drops the marks of a disk that is gone. Returns whether there were any.
    pub(super) fn drop_marks(&mut self) -> bool {
        self.may_resume_requests |= std::mem::take(&mut self.bitmaps.clears) > 0;
        self.bitmaps.held = None;
        !std::mem::take(&mut self.bitmaps.marks).is_empty()
    }

    /// Marks blocks that the peer wrote but did not send.
    pub fn handle_out_of_sync(&mut self, env: &mut VolumeContext<'_, '_>, extent: Extent) {
        if sectors(extent).end > self.met.size_sectors() {
            return self.abort_on_protocol_error(
                env,
                format!("OUT_OF_SYNC beyond the end of the device: {extent:?}"),
            );
        }
        self.drop_fallback_uuids();
        self.mark(blocks(&sectors(extent)));
        self.advance(env);
    }

    /// Whether to stop reading the peer's packets.
    pub fn is_busy(&self) -> bool {
        self.bitmaps.marks.len() > MARKS_MAX || self.is_serve_queue_full() || self.has_peer_write_backlog()
    }

    /// Starts sending this node's bitmap.
    pub(super) fn send_bitmap(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (Some(disk), Some(line)) = (&mut self.disk, env.line.as_ref()) else { return };
        let blocks = disk.metadata.bitmap().blocks();
        let Some(sender) = BitmapEncoder::new(&line.agreed.dialect, blocks, self.config.compress_bitmap)
        else {
            return;
        };
        let outgoing =
            OutgoingBitmap { sender, cursor: BitmapCursor::default(), runs: VecDeque::new(), is_last: false };
        self.bitmaps.outgoing = Some(outgoing);
    }

    /// Handles a packet of the peer's bitmap.
    pub fn handle_bitmap_packet(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        packet: &DataPacket,
        payload: &Bufs,
    ) {
        let Some(disk) = &mut self.disk else { return };
        if self.has_lost_disk && !matches!(self.state.connection, Conn::WFBitMapS | Conn::WFBitMapT) {
            // Ignore the rest of a bitmap that has become obsolete.
            return;
        }
        let blocks = disk.metadata.bitmap().blocks();
        let bytes: Vec<u8> = payload.iter().flat_map(|buf| buf.iter().copied()).collect();
        let incoming = self.bitmaps.incoming.take().or_else(|| BitmapDecoder::new(blocks));
        let Some(mut incoming) = incoming else { return };
        match incoming.take(packet, &bytes) {
            Ok(runs) => {
                self.bitmaps.marks.extend(runs.map(|blocks| QueuedBitChange { blocks, differ: true }));
            }
            Err(error) => return self.abort_on_protocol_error(env, error.to_string()),
        }
        self.bitmaps.is_received = incoming.is_complete();
        self.bitmaps.incoming = Some(incoming);
        self.advance(env);
    }

    /// Proceeds as far as pages are loaded. Returns whether there was progress.
    pub(super) fn advance_bitmaps(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut moved = self.advance_marks(env);
        // The bitmap that is sent must include all queued marks.
        if !self.bitmaps.marks.is_empty() || self.is_superblock_pending() {
            return moved;
        }
        let connection = self.state.connection;
        let sends = match connection {
            Conn::WFBitMapS => true,
            // The target replies with the union of both bitmaps.
            Conn::WFBitMapT => self.bitmaps.is_received,
            _ => false,
        };
        if matches!(connection, Conn::StartingSyncS | Conn::StartingSyncT) {
            return self.begin_full_resync(env) || moved;
        }
        if sends && self.bitmaps.outgoing.is_none() && !self.bitmaps.is_sent {
            self.send_bitmap(env);
        }
        moved |= self.advance_outgoing(env);
        if self.bitmaps.is_over() {
            match connection {
                Conn::WFBitMapS => return self.try_start_sync_source(env) || moved,
                Conn::WFBitMapT => {
                    self.change(env, ReplicaState { connection: Conn::WFSyncUUID, ..self.state });
                }
                _ => return moved,
            }
            return true;
        }
        moved
    }

    /// Starts a requested full resync, now that all bits are set.
    fn begin_full_resync(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.state.connection == Conn::StartingSyncS {
            return self.try_start_sync_source(env);
        }
        self.change(env, ReplicaState { connection: Conn::WFSyncUUID, ..self.state });
        if let Some(uuid) = self.bitmaps.early_uuid.take() {
            self.handle_sync_uuid(env, uuid);
        }
        true
    }

    /// Starts a resync from this node as soon as that is allowed. Returns whether it has started.
    pub(super) fn try_start_sync_source(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        self.may_resync(env) && self.is_source_durable(env) && self.start_sync_source(env)
    }

    /// Whether a flush covers the peer's writes from earlier connections. Starts one if necessary.
    fn is_source_durable(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let is_old =
            |work: &VolumeOperation| matches!(work, VolumeOperation::PeerWrite(write) if write.is_old());
        if self.bitmaps.durable == SourceFlushState::No && !self.works.iter().any(|(_, work)| is_old(work)) {
            let key = self.works.insert(VolumeOperation::SourceFlush);
            self.bitmaps.durable = SourceFlushState::Asked(key);
            self.submit_disk_request(env, key, Request::flush());
        }
        self.bitmaps.durable == SourceFlushState::Yes
    }

    pub(super) fn source_flushed(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        self.works.try_remove(key);
        match result {
            Ok(()) if self.bitmaps.durable == SourceFlushState::Asked(key) => {
                self.bitmaps.durable = SourceFlushState::Yes;
            }
            Ok(()) => {}
            Err(_) => self.fail_disk(env),
        }
    }

    fn advance_marks(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(disk) = &mut self.disk else { return self.drop_marks() };
        let bitmap = disk.metadata.bitmap();
        let mut moved = false;
        let mut failed = false;
        while let Some(first) = self.bitmaps.marks.front_mut() {
            let page = Bitmap::page_of(first.blocks.start);
            // An empty page need not be read in order to clear it. On a new device, that applies to every page.
            let checks_passed_at = !first.differ && self.bitmaps.held.is_none() && bitmap.is_empty(page);
            if self.bitmaps.held.is_none() && !checks_passed_at {
                match bitmap.hold(page) {
                    Ok(PinResult::Ready | PinResult::Loading) => self.bitmaps.held = Some(page),
                    Err(replicator_ondisk::bitmap::BitmapError::NoRoom) => break,
                    Err(_) => {
                        failed = true;
                        break;
                    }
                }
            }
            if !checks_passed_at && !bitmap.is_ready(page) {
                break;
            }
            let end = first.blocks.end.min((u64::from(page) + 1) * PAGE_BLOCKS);
            let part = first.blocks.start..end;
            if !checks_passed_at {
                failed |= if first.differ { bitmap.set(part) } else { bitmap.clear(part) }.is_err();
            }
            moved = true;
            first.blocks.start = end;
            let next = if first.blocks.is_empty() {
                if !first.differ {
                    self.bitmaps.clears -= 1;
                    self.may_resume_requests = true;
                }
                self.bitmaps.marks.pop_front();
                self.bitmaps.marks.front().map(|mark| Bitmap::page_of(mark.blocks.start))
            } else {
                Some(page + 1)
            };
            if next != Some(page) && self.bitmaps.held.take().is_some() {
                bitmap.release(page);
            }
        }
        if failed {
            self.fail_disk(env);
        }
        moved
    }

    fn advance_outgoing(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut moved = false;
        loop {
            let (Some(disk), Some(outgoing)) = (&mut self.disk, &mut self.bitmaps.outgoing) else {
                return moved;
            };
            while !outgoing.is_last && outgoing.runs.len() < RUNS_MAX {
                match disk.metadata.bitmap().next_blocks(&mut outgoing.cursor) {
                    Ok(CursorResult::Blocks(run)) => {
                        match outgoing.runs.back_mut().filter(|last| last.end == run.start) {
                            // A run may continue across a page boundary.
                            Some(last) => last.end = run.end,
                            None => outgoing.runs.push_back(run),
                        }
                    }
                    Ok(CursorResult::Wait) => return moved,
                    Ok(CursorResult::End) => outgoing.is_last = true,
                    Err(_) => {
                        self.fail_disk(env);
                        return moved;
                    }
                }
            }
            let mut out = [0; BITMAP_PACKET_MAX];
            let runs = &mut outgoing.runs;
            let packet = outgoing
                .sender
                .fill(&mut out, |from| runs.get(runs.partition_point(|run| run.end <= from)).cloned());
            while runs.front().is_some_and(|run| run.end <= outgoing.sender.done()) {
                runs.pop_front();
            }
            moved = true;
            let Some(packet) = packet else {
                disk.metadata.bitmap().close(&mut outgoing.cursor);
                self.bitmaps.outgoing = None;
                self.bitmaps.is_sent = true;
                return moved;
            };
            let len = packet.payload() as usize;
            let mut payload = Bufs::new();
            if len > 0 {
                let mut buf = env.cx.pool.get(len);
                buf.copy_from_slice(&out[..len]);
                payload.push(buf);
            }
            self.send_with_payload(env, packet, payload);
        }
    }

    /// Stops the exchange after a disconnect. Queued marks are still applied.
    pub(super) fn stop_bitmap_exchange(&mut self) {
        if let (Some(disk), Some(mut outgoing)) = (&mut self.disk, self.bitmaps.outgoing.take()) {
            disk.metadata.bitmap().close(&mut outgoing.cursor);
        }
        self.bitmaps.restart();
        self.bitmaps.early_uuid = None;
    }
}
