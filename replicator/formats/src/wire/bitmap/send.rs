//! Encodes a bitmap for sending.

use std::ops::Range;

use super::plain;
use super::runs::RunWriter;
use crate::wire::block::BITS_MAX;
use crate::wire::wire_format::BITMAP_PACKET_MAX;
use crate::wire::{DataPacket, WireFormat};

/// The only defined run-length encoding. It is stored in the low bits of the first byte.
pub(super) const RUN_LENGTHS: u8 = 2;
/// The first run consists of set bits.
pub(super) const FIRST_SET: u8 = 0x80;

/// Produces a bitmap's packets, one at a time.
#[derive(Clone, Debug)]
pub struct BitmapEncoder {
    bits: u64,
    at: u64,
    compress: bool,
    packet_max: usize,
    /// The last packet was plain, so an empty one must end the bitmap.
    needs_terminator: bool,
}

impl BitmapEncoder {
    /// Creates an encoder for a bitmap of `bits` bits. `compress` is the option use-rle. `None` if `bits` exceeds the largest
    /// device.
    pub fn new(format: &WireFormat, bits: u64, compress: bool) -> Option<BitmapEncoder> {
        let compress = compress && format.version.get() >= 90;
        let packet_max = format.bitmap_bytes_max();
        (bits <= BITS_MAX).then_some(BitmapEncoder {
            bits,
            at: 0,
            compress,
            packet_max,
            needs_terminator: bits == 0,
        })
    }

    /// The encoder's progress, as a bit number. The encoder will not query runs that end at or before this bit again.
    pub const fn done(&self) -> u64 {
        self.at / 64 * 64
    }

    /// Writes the next packet's payload to `out`. Returns `None` after the last packet.
    ///
    /// `next_set` returns the first run of set bits that ends after the given bit. The run may start before that bit. The same
    /// positions are queried again if the other packet format is more compact.
    pub fn fill(
        &mut self,
        out: &mut [u8; BITMAP_PACKET_MAX],
        mut next_set: impl FnMut(u64) -> Option<Range<u64>>,
    ) -> Option<DataPacket> {
        let end = self.bits;
        let mut next = |from: u64| {
            let run = next_set(from)?;
            debug_assert!(
                run.end > from && run.start < run.end,
                "{run:?} is not a non-empty run that ends after bit {from}"
            );

            let run = run.start.max(from)..run.end.min(end);
            (run.start < run.end).then_some(run)
        };

        if self.at == self.bits {
            return std::mem::take(&mut self.needs_terminator).then_some(DataPacket::Bitmap(0));
        }

        if self.compress
            && let Some(len) = self.encode_run_lengths(&mut out[..self.packet_max], &mut next)
        {
            self.needs_terminator = false;
            return Some(DataPacket::CompressedBitmap(len as u32));
        }

        self.needs_terminator = true;
        Some(DataPacket::Bitmap(self.encode_plain(&mut out[..self.packet_max], &mut next) as u32))
    }

    /// Encodes as many runs as fit. Returns `None`, without advancing, if plain words would be more compact.
    fn encode_run_lengths(
        &mut self,
        out: &mut [u8],
        next: &mut impl FnMut(u64) -> Option<Range<u64>>,
    ) -> Option<usize> {
        let (first, code) = out.split_first_mut()?;
        let mut writer = RunWriter::new(code);
        let mut at = self.at;
        let mut run = next(at).unwrap_or(self.bits..self.bits);
        let starts_set = run.start == at;

        while at < self.bits {
            let to = if run.start > at { run.start } else { run.end };
            if !writer.write_run(to - at) {
                break;
            }

            at = to;
            if at == run.end && at < self.bits {
                run = next(at).unwrap_or(self.bits..self.bits);
            }
        }

        let (len, unused) = writer.encoded_len();
        if at == self.at || at - self.at < len as u64 * 8 {
            return None;
        }

        *first = RUN_LENGTHS | unused << 4 | if starts_set { FIRST_SET } else { 0 };
        self.at = at;
        Some(1 + len)
    }

    /// Encodes as many plain words as fit, starting with the one that contains the next bit.
    fn encode_plain(&mut self, out: &mut [u8], next: &mut impl FnMut(u64) -> Option<Range<u64>>) -> usize {
        let start = self.at / 64 * 64;
        let words = (self.bits - start).div_ceil(64).min(out.len() as u64 / 8);
        let end = (start + words * 64).min(self.bits);
        let out = &mut out[..words as usize * 8];

        out.fill(0);
        let mut at = start;
        while at < end
            && let Some(run) = next(at)
            && run.start < end
        {
            at = run.end.min(end);
            plain::set(out, (run.start - start) as usize..(at - start) as usize);
        }

        self.at = end;
        out.len()
    }
}
