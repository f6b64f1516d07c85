//! The steps before a resync: the exchange of both bitmaps, the `BeforeResync` notification, the source's flush and the sync UUID.

use std::collections::VecDeque;
use std::ops::Range;

use replicator_ondisk::Bitmap;
use replicator_ondisk::bitmap::{BitmapCursor, BitmapError, CursorResult};
use replicator_wire::bitmap::{BitmapDecoder, BitmapEncoder, BitmapError as DecodeError};
use replicator_wire::wire_format::BITMAP_PACKET_MAX;
use replicator_wire::{DataPacket, Uuid};

use super::bitmap_marks::BitmapMarks;

/// How many runs are gathered before a packet is built. No packet can hold more.
const RUNS_MAX: usize = 20_000;

/// The progress toward the start of a resync.
#[derive(Debug, Default)]
pub struct BitmapExchange {
    outgoing: Option<OutgoingBitmap>,
    /// The decoder for the rest of the peer's bitmap.
    incoming: Option<BitmapDecoder>,
    /// The peer's bitmap has been fully received.
    is_received: bool,
    /// The local bitmap has been fully sent.
    is_sent: bool,
    source_flush: SourceFlush,
    notification: Notification,
    /// The source's sync UUID, if it arrived before this node was ready for it.
    early_uuid: Option<Uuid>,
    /// The sync UUID, which is sent to the target once it is in the local superblock.
    sync_uuid: Option<Uuid>,
}

/// The state of the `BeforeResync` notification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Notification {
    #[default]
    Unsent,
    Sent,
    Acknowledged,
}

/// Whether the source's disk has flushed all writes from earlier connections. Without the flush, the source could lose cached data
/// that the target has already received, and no bitmap would mark the difference.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SourceFlush {
    #[default]
    Needed,
    /// The key of the flush in flight.
    InFlight(usize),
    Done,
}

#[derive(Debug)]
struct OutgoingBitmap {
    encoder: BitmapEncoder,
    cursor: BitmapCursor,
    runs: VecDeque<Range<u64>>,
    /// No more runs follow.
    is_last: bool,
}

/// The result of [`BitmapExchange::next_packet`].
#[derive(Debug)]
pub enum SendStep {
    Packet(DataPacket),
    /// Nothing can be sent until a page is loaded.
    Wait,
    Finished,
}

impl BitmapExchange {
    /// Resets the state for a new exchange.
    pub fn restart(&mut self) {
        let (outgoing, early_uuid) = (self.outgoing.take(), self.early_uuid);
        *self = BitmapExchange { outgoing, early_uuid, ..BitmapExchange::default() };
    }

    /// Abandons the exchange, and unpins its page if the disk is still attached.
    pub fn stop(&mut self, bitmap: Option<&mut Bitmap>) {
        if let (Some(bitmap), Some(mut outgoing)) = (bitmap, std::mem::take(self).outgoing) {
            bitmap.close(&mut outgoing.cursor);
        }
    }

    /// Whether sending has yet to start.
    pub fn is_unsent(&self) -> bool {
        self.outgoing.is_none() && !self.is_sent
    }

    pub fn is_sending(&self) -> bool {
        self.outgoing.is_some()
    }

    pub fn is_received(&self) -> bool {
        self.is_received
    }

    /// Whether both nodes have both bitmaps.
    pub fn is_complete(&self) -> bool {
        self.is_received && self.is_sent
    }

    pub fn start_sending(&mut self, encoder: BitmapEncoder) {
        self.outgoing = Some(OutgoingBitmap {
            encoder,
            cursor: BitmapCursor::default(),
            runs: VecDeque::new(),
            is_last: false,
        });
    }

    /// Encodes the next packet of the local bitmap, with its payload in `out`.
    pub fn next_packet(
        &mut self,
        bitmap: &mut Bitmap,
        out: &mut [u8; BITMAP_PACKET_MAX],
    ) -> Result<SendStep, BitmapError> {
        let Some(OutgoingBitmap { encoder, cursor, runs, is_last }) = &mut self.outgoing else {
            return Ok(SendStep::Wait);
        };
        while !*is_last && runs.len() < RUNS_MAX {
            match bitmap.next_blocks(cursor)? {
                CursorResult::Blocks(run) => match runs.back_mut().filter(|last| last.end == run.start) {
                    // A run may continue across a page boundary.
                    Some(last) => last.end = run.end,
                    None => runs.push_back(run),
                },
                CursorResult::Wait => return Ok(SendStep::Wait),
                CursorResult::End => *is_last = true,
            }
        }
        let packet = encoder.fill(out, |from| runs.get(runs.partition_point(|run| run.end <= from)).cloned());
        while runs.front().is_some_and(|run| run.end <= encoder.done()) {
            runs.pop_front();
        }
        if let Some(packet) = packet {
            return Ok(SendStep::Packet(packet));
        }
        bitmap.close(cursor);
        (self.outgoing, self.is_sent) = (None, true);
        Ok(SendStep::Finished)
    }

    /// Decodes a packet of the peer's bitmap into `marks`. Returns false if a bitmap of this many `blocks` cannot be decoded.
    pub fn receive(
        &mut self,
        blocks: u64,
        packet: &DataPacket,
        payload: &[u8],
        marks: &mut BitmapMarks,
    ) -> Result<bool, DecodeError> {
        let Some(mut decoder) = self.incoming.take().or_else(|| BitmapDecoder::new(blocks)) else {
            return Ok(false);
        };
        marks.merge(decoder.decode(packet, payload)?);
        self.is_received = decoder.is_complete();
        self.incoming = Some(decoder);
        Ok(true)
    }

    pub fn needs_source_flush(&self) -> bool {
        self.source_flush == SourceFlush::Needed
    }

    pub fn source_flush_started(&mut self, key: usize) {
        self.source_flush = SourceFlush::InFlight(key);
    }

    /// Records a successful flush, unless it belongs to an earlier exchange.
    pub fn source_flush_completed(&mut self, key: usize) {
        if self.source_flush == SourceFlush::InFlight(key) {
            self.source_flush = SourceFlush::Done;
        }
    }

    pub fn is_source_flushed(&self) -> bool {
        self.source_flush == SourceFlush::Done
    }

    /// Returns true once for each exchange. The caller must then send the `BeforeResync` notification.
    pub fn begin_notification(&mut self) -> bool {
        self.advance_notification(Notification::Unsent, Notification::Sent)
    }

    /// Records the answer to the notification. Returns false if none was expected.
    pub fn acknowledge_notification(&mut self) -> bool {
        self.advance_notification(Notification::Sent, Notification::Acknowledged)
    }

    fn advance_notification(&mut self, from: Notification, to: Notification) -> bool {
        let applies = self.notification == from;
        if applies {
            self.notification = to;
        }
        applies
    }

    pub fn is_notification_acknowledged(&self) -> bool {
        self.notification == Notification::Acknowledged
    }

    /// Retains the source's sync UUID until this node is ready for it.
    pub fn defer_peer_uuid(&mut self, uuid: Uuid) {
        self.early_uuid = Some(uuid);
    }

    pub fn take_deferred_peer_uuid(&mut self) -> Option<Uuid> {
        self.early_uuid.take()
    }

    /// The sync UUID that is being persisted before it is sent to the target.
    pub fn unsent_sync_uuid(&self) -> Option<Uuid> {
        self.sync_uuid
    }

    pub fn set_unsent_sync_uuid(&mut self, uuid: Option<Uuid>) {
        self.sync_uuid = uuid;
    }
}
