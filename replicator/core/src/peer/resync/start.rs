//! The steps before a resync.
//!
//! ```text
//!   source: sends its bitmap ─▶ has the union ─▶ handler ─▶ flush ─▶ records the sync UUID ─▶ SYNC_UUID
//!   target:        merges it ─▶ sends the union ─▶ WFSyncUUID ───────────────────────────────▶ handler ─▶ Inconsistent
//! ```
//!
//! A requested full resync exchanges no bitmaps: both nodes set all bits in StartingSyncS and StartingSyncT.

use block::Bufs;
use replicator_formats::wire::bitmap::BitmapEncoder;
use replicator_formats::wire::wire_format::BITMAP_PACKET_MAX;
use replicator_formats::wire::{ConnectionState as Conn, DataPacket, DiskState, Extent, ReplicaState, Uuid};

use super::Resync;
use super::exchange::SendStep;
use crate::peer::api::VolumeEvent;
use crate::peer::effect::{Effect, ResyncStep};
use crate::peer::operation::InternalFlush;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::generations;
use crate::peer::units::{blocks, sectors};

/// The state of the `BeforeResync` notification, for which the engine runs a handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Handler {
    #[default]
    NotStarted,
    Running,
    Finished,
}

/// What the source does after the handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SourceStart {
    /// Without a flush, the source could lose cached data that the target has already received, and no bitmap would mark the difference.
    #[default]
    NeedsFlush,
    Flushing {
        number: u32,
    },
    Flushed,
    /// The target's generation must be on stable storage here before it is sent. Otherwise, after a power failure only the target would
    /// know that generation, and the nodes would consider their data unrelated.
    Recording(Uuid),
}

#[derive(Debug, Default)]
pub struct Preparation {
    handler: Handler,
    source: SourceStart,
    /// The source's sync UUID, if it arrived before this node was ready for it.
    early_uuid: Option<Uuid>,
}

impl Resync {
    pub(super) fn prepare(&mut self) {
        self.exchange.restart();
        self.preparation = Preparation { early_uuid: self.preparation.early_uuid, ..Preparation::default() };
    }

    // The bitmaps.

    /// Marks blocks that the peer wrote but did not send.
    pub fn out_of_sync_received(&mut self, cx: &mut Context<'_>, extent: Extent) {
        if !cx.size.contains(extent) {
            return cx
                .protocol_error(format!("received OUT_OF_SYNC beyond the end of the device: {extent:?}"));
        }

        self.fallback.discard();
        cx.disk.marks.set(blocks(&sectors(extent)));
    }

    pub fn bitmap_received(&mut self, cx: &mut Context<'_>, packet: &DataPacket, payload: &Bufs) {
        let is_exchanging = matches!(cx.state().connection, Conn::WFBitMapS | Conn::WFBitMapT);
        let is_obsolete = cx.reports.has_lost_a_disk() && !is_exchanging;
        let Some(blocks) = cx.disk.bitmap().filter(|_| !is_obsolete).map(|bitmap| bitmap.blocks()) else {
            return;
        };

        let bytes = Vec::from_iter(payload.iter().flat_map(|buffer| buffer.iter().copied()));
        if let Err(error) = self.exchange.receive(blocks, packet, &bytes, &mut cx.disk.marks) {
            cx.protocol_error(error.to_string());
        }
    }

    /// Takes the next steps toward a resync. `has_stale_peer_writes` says whether writes of an earlier connection are at the disk.
    /// Returns whether there was progress.
    pub fn advance_start(&mut self, cx: &mut Context<'_>, has_stale_peer_writes: bool) -> bool {
        // The bitmap that is sent must include all queued marks.
        if !cx.disk.marks.is_empty() || cx.disk.is_superblock_pending() {
            return false;
        }

        let connection = cx.state().connection;
        match connection {
            Conn::StartingSyncS => return self.try_start_source(cx, has_stale_peer_writes),
            Conn::StartingSyncT => {
                cx.change_state(ReplicaState { connection: Conn::WFSyncUUID, ..cx.state() });
                cx.emit(ResyncStep::ResumeEarlyUuid);
                return true;
            }
            Conn::WFBitMapS => self.start_sending(cx),
            // The target replies with the union of both bitmaps.
            Conn::WFBitMapT if self.exchange.is_received() => self.start_sending(cx),
            _ => {}
        }

        let has_sent = self.send_bitmap_packets(cx);
        let is_exchanged = self.exchange.is_complete() && !self.exchange.is_sending();

        match connection {
            Conn::WFBitMapS if is_exchanged => self.try_start_source(cx, has_stale_peer_writes) || has_sent,
            Conn::WFBitMapT if is_exchanged => {
                cx.change_state(ReplicaState { connection: Conn::WFSyncUUID, ..cx.state() });
                true
            }
            _ => has_sent,
        }
    }

    fn start_sending(&mut self, cx: &mut Context<'_>) {
        if self.exchange.is_unsent()
            && let Some(dialect) = cx.parameters().map(|parameters| parameters.dialect)
            && let Some(blocks) = cx.disk.bitmap().map(|bitmap| bitmap.blocks())
            && let Some(encoder) = BitmapEncoder::new(&dialect, blocks, cx.config.compress_bitmap)
        {
            self.exchange.start_sending(encoder);
        }
    }

    /// Sends the bitmap as far as its pages are loaded. Returns whether there was progress.
    fn send_bitmap_packets(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_sent = false;

        while self.exchange.is_sending()
            && let Some(bitmap) = cx.disk.bitmap()
        {
            let mut bytes = [0; BITMAP_PACKET_MAX];

            match self.exchange.next_packet(bitmap, &mut bytes) {
                Ok(SendStep::Packet(packet)) => {
                    let payload = cx.payload(&bytes[..packet.payload() as usize]);
                    cx.send_with_payload(packet, payload);
                }
                Ok(SendStep::Finished) => {}
                Ok(SendStep::Wait) => break,
                Err(_) => {
                    cx.emit(Effect::FailDisk);
                    break;
                }
            }
            has_sent = true;
        }

        has_sent
    }

    // The handler.

    /// Whether the `BeforeResync` notification has been answered. Sends it if necessary.
    fn has_handler_finished(&mut self, cx: &mut Context<'_>) -> bool {
        if !cx.config.waits_for_resync_handler {
            return true;
        }

        if self.preparation.handler == Handler::NotStarted {
            self.preparation.handler = Handler::Running;
            cx.notify(VolumeEvent::BeforeResync);
        }
        self.preparation.handler == Handler::Finished
    }

    /// Handles the answer to the notification. One for an earlier resync is ignored.
    pub fn handler_finished(&mut self, cx: &mut Context<'_>) {
        if self.preparation.handler == Handler::Running {
            self.preparation.handler = Handler::Finished;
            self.resume_early_uuid(cx);
        }
    }

    // The source.

    /// Starts a resync from this node as soon as that is allowed. Returns whether it has started.
    pub(super) fn try_start_source(&mut self, cx: &mut Context<'_>, has_stale_peer_writes: bool) -> bool {
        if !self.has_handler_finished(cx) {
            return false;
        }

        match self.preparation.source {
            // The flush must cover those writes.
            SourceStart::NeedsFlush if !has_stale_peer_writes => {
                let number = self.source_flushes.wrapping_add(1);
                self.source_flushes = number;
                self.preparation.source = SourceStart::Flushing { number };
                cx.flush(InternalFlush::Source { number });
            }
            SourceStart::Flushed => {
                self.preparation.source = SourceStart::Recording(generations::record_source_start(cx));
            }
            SourceStart::Recording(uuid) if !cx.disk.is_superblock_pending() => {
                self.start_source(cx, uuid);
                return true;
            }
            SourceStart::NeedsFlush | SourceStart::Flushing { .. } | SourceStart::Recording(_) => {}
        }

        false
    }

    /// Records a successful flush, unless it belongs to an earlier resync.
    pub fn source_flush_done(&mut self, number: u32) {
        if self.preparation.source == (SourceStart::Flushing { number }) {
            self.preparation.source = SourceStart::Flushed;
        }
    }

    fn start_source(&mut self, cx: &mut Context<'_>, uuid: Uuid) {
        self.preparation.source = SourceStart::Flushed;
        self.end.discard_target_report();
        self.source.set_stale_digests(false);

        let blocks = cx.disk.out_of_sync().unwrap_or_default();
        cx.change_state(ReplicaState {
            connection: Conn::SyncSource,
            peer_disk: DiskState::Inconsistent,
            ..cx.state()
        });
        cx.emit(Effect::Send(DataPacket::SyncUuid(uuid)));
        cx.emit(Effect::Notify(VolumeEvent::ResyncStarted { blocks }));
    }

    // The target.

    pub(super) fn resume_early_uuid(&mut self, cx: &mut Context<'_>) {
        if let Some(uuid) = self.preparation.early_uuid.take() {
            self.sync_uuid_received(cx, uuid);
        }
    }

    /// Handles SYNC_UUID, with which the source names the target's generation during the resync.
    pub fn sync_uuid_received(&mut self, cx: &mut Context<'_>, uuid: Uuid) {
        let connection = cx.state().connection;

        // The packet may overtake the reply to the state change request that caused it.
        let is_early = cx.facts().is_requesting_resync || connection == Conn::StartingSyncT;
        if !is_early && !matches!(connection, Conn::WFSyncUUID | Conn::WFBitMapT | Conn::Behind) {
            return cx.unexpected_reply(format!("unexpected SYNC_UUID in state {connection}"));
        }
        if is_early || !self.has_handler_finished(cx) {
            self.preparation.early_uuid = Some(uuid);
            return;
        }

        self.fallback.save_uuids(cx.disk.uuids());
        generations::record_target_start(cx, uuid);
        self.start_pass(cx);
        self.end.target_started();

        // Nothing is written to the disk until its superblock says Inconsistent.
        let blocks = cx.disk.out_of_sync().unwrap_or_default();
        cx.change_state(ReplicaState {
            connection: Conn::SyncTarget,
            disk: DiskState::Inconsistent,
            ..cx.state()
        });
        cx.emit(Effect::Notify(VolumeEvent::ResyncStarted { blocks }));
    }

    /// Starts a pass at the first block. Requests from an earlier pass on this connection stay in flight.
    pub(super) fn start_pass(&mut self, cx: &mut Context<'_>) {
        self.unused.start_pass();
        self.target.start_pass(cx);
    }
}
