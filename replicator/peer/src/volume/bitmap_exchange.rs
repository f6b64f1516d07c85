//! Bitmap changes that do not come from local writes: merging the peer's bitmap, marking blocks that the peer did not send, and
//! marking everything for a full resync. This module also sends the local bitmap to the peer.
//!
//! Only some pages are in memory, so all of this proceeds in steps as pages are loaded.

use block::{Bufs, IoError, Request};
use replicator_wire::bitmap::BitmapEncoder;
use replicator_wire::wire_format::BITMAP_PACKET_MAX;
use replicator_wire::{ConnectionState as Conn, DataPacket, Extent, ReplicaState};

use super::parts::{FullSyncMark, SendStep};
use super::{ReplicatedVolume, VolumeContext, VolumeOperation, blocks, sectors};

impl ReplicatedVolume {
    /// Whether no bit changes are queued and no bitmap is being sent.
    pub(super) fn are_bitmaps_idle(&self) -> bool {
        self.marks.is_empty() && !self.exchange.is_sending()
    }

    /// Marks all blocks as out of sync.
    pub(super) fn mark_all_out_of_sync(&mut self) {
        self.fallback.discard();
        if let Some(disk) = &mut self.disk {
            let blocks = disk.metadata.bitmap().blocks();
            disk.full_sync = FullSyncMark::Unrecorded;
            self.marks.set(0..blocks);
        }
    }

    /// Marks all blocks as in sync.
    pub(super) fn mark_all_in_sync(&mut self) {
        if let Some(disk) = &mut self.disk {
            let blocks = disk.metadata.bitmap().blocks();
            disk.full_sync = FullSyncMark::None;
            self.marks.clear(0..blocks);
        }
    }

    /// Drops the queued bit changes after the disk is gone. Returns whether there were any.
    pub(super) fn drop_marks(&mut self) -> bool {
        self.waiters.wake_if(self.marks.is_clearing());
        !std::mem::take(&mut self.marks).is_empty()
    }

    /// Marks blocks that the peer wrote but did not send.
    pub fn handle_out_of_sync(&mut self, env: &mut VolumeContext<'_, '_>, extent: Extent) {
        if sectors(extent).end > self.sizes.device() {
            return self.abort_on_protocol_error(
                env,
                format!("received OUT_OF_SYNC beyond the end of the device: {extent:?}"),
            );
        }
        self.fallback.discard();
        self.marks.set(blocks(&sectors(extent)));
        self.advance(env);
    }

    /// Whether to stop reading the peer's packets.
    pub fn is_busy(&self) -> bool {
        self.marks.is_full() || self.source_requests.is_full() || self.peer_writes.is_full()
    }

    /// Starts sending this node's bitmap.
    pub(super) fn send_bitmap(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (Some(disk), Some(link)) = (&mut self.disk, env.link.as_ref()) else { return };
        let blocks = disk.metadata.bitmap().blocks();
        if let Some(encoder) =
            BitmapEncoder::new(&link.parameters.dialect, blocks, self.config.compress_bitmap)
        {
            self.exchange.start_sending(encoder);
        }
    }

    /// Handles a packet of the peer's bitmap.
    pub fn handle_bitmap_packet(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        packet: &DataPacket,
        payload: &Bufs,
    ) {
        let Some(disk) = &mut self.disk else { return };
        if self.disk_loss.has_occurred()
            && !matches!(self.state.connection, Conn::WFBitMapS | Conn::WFBitMapT)
        {
            // Ignore the rest of a bitmap that has become obsolete.
            return;
        }
        let blocks = disk.metadata.bitmap().blocks();
        let bytes: Vec<u8> = payload.iter().flat_map(|buf| buf.iter().copied()).collect();
        match self.exchange.receive(blocks, packet, &bytes, &mut self.marks) {
            Ok(true) => self.advance(env),
            Ok(false) => {}
            Err(error) => self.abort_on_protocol_error(env, error.to_string()),
        }
    }

    /// Applies queued bit changes and advances the bitmap exchange, as far as the loaded pages allow. Returns whether there was
    /// progress.
    pub(super) fn advance_bitmaps(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut made_progress = self.advance_marks(env);
        // The bitmap that is sent must include all queued marks.
        if !self.marks.is_empty() || self.is_superblock_pending() {
            return made_progress;
        }
        let connection = self.state.connection;
        let must_send = match connection {
            Conn::WFBitMapS => true,
            // The target replies with the union of both bitmaps.
            Conn::WFBitMapT => self.exchange.is_received(),
            _ => false,
        };
        if matches!(connection, Conn::StartingSyncS | Conn::StartingSyncT) {
            return self.begin_full_resync(env) || made_progress;
        }
        if must_send && self.exchange.is_unsent() {
            self.send_bitmap(env);
        }
        made_progress |= self.advance_outgoing(env);
        if self.exchange.is_complete() && self.are_bitmaps_idle() {
            match connection {
                Conn::WFBitMapS => return self.try_start_sync_source(env) || made_progress,
                Conn::WFBitMapT => {
                    self.change_state(env, ReplicaState { connection: Conn::WFSyncUUID, ..self.state });
                }
                _ => return made_progress,
            }
            return true;
        }
        made_progress
    }

    /// Starts a requested full resync, now that all bits are set.
    fn begin_full_resync(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.state.connection == Conn::StartingSyncS {
            return self.try_start_sync_source(env);
        }
        self.change_state(env, ReplicaState { connection: Conn::WFSyncUUID, ..self.state });
        if let Some(uuid) = self.exchange.take_deferred_peer_uuid() {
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
        let is_stale = |operation: &VolumeOperation| matches!(operation, VolumeOperation::PeerWrite(write) if write.is_stale());
        if self.exchange.needs_source_flush()
            && !self.operations.iter().any(|(_, operation)| is_stale(operation))
        {
            let key = self.operations.insert(VolumeOperation::SourceFlush);
            self.exchange.source_flush_started(key);
            self.submit_disk_request(env, key, Request::flush());
        }
        self.exchange.is_source_flushed()
    }

    pub(super) fn handle_source_flushed(
        &mut self,
        env: &mut VolumeContext<'_, '_>,
        key: usize,
        result: Result<(), IoError>,
    ) {
        self.operations.try_remove(key);
        match result {
            Ok(()) => self.exchange.source_flush_completed(key),
            Err(_) => self.fail_disk(env),
        }
    }

    fn advance_marks(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let Some(disk) = &mut self.disk else { return self.drop_marks() };
        let progress = self.marks.apply(disk.metadata.bitmap());
        self.waiters.wake_if(progress.has_cleared);
        if progress.has_failed {
            self.fail_disk(env);
        }
        progress.made_progress
    }

    fn advance_outgoing(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        let mut made_progress = false;
        while self.exchange.is_sending()
            && let Some(disk) = &mut self.disk
        {
            let mut out = [0; BITMAP_PACKET_MAX];
            let packet = match self.exchange.next_packet(disk.metadata.bitmap(), &mut out) {
                Ok(SendStep::Packet(packet)) => packet,
                Ok(SendStep::Wait) => break,
                Ok(SendStep::Finished) => return true,
                Err(_) => {
                    self.fail_disk(env);
                    break;
                }
            };
            made_progress = true;
            let len = packet.payload() as usize;
            let mut payload = Bufs::new();
            if len > 0 {
                let mut buf = env.cx.pool.get(len);
                buf.copy_from_slice(&out[..len]);
                payload.push(buf);
            }
            self.send_with_payload(env, packet, payload);
        }
        made_progress
    }

    /// Stops the exchange after a disconnect. Queued marks are still applied.
    pub(super) fn stop_bitmap_exchange(&mut self) {
        self.exchange.stop(self.disk.as_mut().map(|disk| disk.metadata.bitmap()));
    }
}
