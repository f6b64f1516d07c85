//! The exchange of both bitmaps before a resync. Only some pages are in memory, so it proceeds in steps as pages are loaded.

use std::collections::VecDeque;
use std::ops::Range;

use replicator_formats::ondisk::Bitmap;
use replicator_formats::ondisk::bitmap::{BitmapCursor, BitmapError, CursorResult};
use replicator_formats::wire::DataPacket;
use replicator_formats::wire::bitmap::{BitmapDecoder, BitmapEncoder, BitmapError as DecodeError};
use replicator_formats::wire::wire_format::BITMAP_PACKET_MAX;

use crate::peer::shared::disk::BitmapMarks;

/// How many runs are gathered before a packet is built. No packet can hold more.
const RUNS_MAX: usize = 20_000;

#[derive(Debug, Default)]
pub struct BitmapExchange {
    outgoing: Option<OutgoingBitmap>,
    /// The decoder for the rest of the peer's bitmap.
    incoming: Option<BitmapDecoder>,
    /// The peer's bitmap has been fully received.
    is_received: bool,
    /// The local bitmap has been fully sent.
    is_sent: bool,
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
        *self = BitmapExchange { outgoing: self.outgoing.take(), ..BitmapExchange::default() };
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
        self.outgoing = None;
        self.is_sent = true;

        Ok(SendStep::Finished)
    }

    /// Decodes a packet of the peer's bitmap into `marks`.
    pub fn receive(
        &mut self,
        blocks: u64,
        packet: &DataPacket,
        payload: &[u8],
        marks: &mut BitmapMarks,
    ) -> Result<(), DecodeError> {
        let Some(mut decoder) = self.incoming.take().or_else(|| BitmapDecoder::new(blocks)) else {
            return Ok(());
        };

        marks.merge(decoder.decode(packet, payload)?);
        self.is_received = decoder.is_complete();
        self.incoming = Some(decoder);
        Ok(())
    }
}
