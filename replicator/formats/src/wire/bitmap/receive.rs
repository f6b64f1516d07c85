//! Decodes a received bitmap.

use std::ops::Range;

use super::plain;
use super::runs::RunReader;
use super::send::{FIRST_SET, RUN_LENGTHS};
use crate::wire::DataPacket;
use crate::wire::block::BITS_MAX;

/// Why a bitmap packet is rejected. No part of such a packet is applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BitmapError {
    /// The packet is not a bitmap packet.
    #[error("not a bitmap packet")]
    Packet,
    /// The encoding is unknown.
    #[error("unknown bitmap encoding {0}: expected 2")]
    Code(u8),
    /// The last run length is truncated.
    #[error("truncated bitmap run length after bit {at}")]
    Truncated {
        /// The number of bitmap bits decoded before it.
        at: u64,
    },
    /// There are more bits than the device has.
    #[error("bitmap is longer than the expected {bits} bits")]
    TooLong {
        /// The number of bits that the device has.
        bits: u64,
    },
    /// The bitmap ends too early.
    #[error("bitmap ended after {at} of {bits} bits")]
    TooShort {
        /// The number of bits received.
        at: u64,
        /// The number of bits that the device has.
        bits: u64,
    },
}

/// Decodes a bitmap's packets, one at a time.
#[derive(Clone, Debug)]
pub struct BitmapDecoder {
    bits: u64,
    at: u64,
    complete: bool,
}

impl BitmapDecoder {
    /// Creates a decoder for a bitmap of `bits` bits. `None` if that exceeds the largest device.
    pub fn new(bits: u64) -> Option<BitmapDecoder> {
        (bits <= BITS_MAX).then_some(BitmapDecoder { bits, at: 0, complete: false })
    }

    /// Whether the whole bitmap has been received.
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Decodes a packet with its payload, and returns its runs of set bits in order.
    ///
    /// # Errors
    /// The packet is malformed, or covers bits that the device does not have.
    pub fn decode<'a>(&mut self, packet: &DataPacket, payload: &'a [u8]) -> Result<SetRuns<'a>, BitmapError> {
        let (runs, to) = match packet {
            _ if self.complete => return Err(BitmapError::TooLong { bits: self.bits }),
            DataPacket::Bitmap(_) if payload.is_empty() => {
                if self.at < self.bits {
                    return Err(BitmapError::TooShort { at: self.at, bits: self.bits });
                }

                self.complete = true;
                return Ok(SetRuns::NONE);
            }
            DataPacket::Bitmap(_) => self.decode_plain(payload)?,
            DataPacket::CompressedBitmap(_) => self.decode_run_lengths(payload)?,
            _ => return Err(BitmapError::Packet),
        };

        self.at = to;
        self.complete = to == self.bits && matches!(packet, DataPacket::CompressedBitmap(_));
        Ok(runs)
    }

    fn decode_plain<'a>(&self, payload: &'a [u8]) -> Result<(SetRuns<'a>, u64), BitmapError> {
        // After run lengths, plain words start with the word that contains the next bit.
        let start = self.at / 64 * 64;
        let end = start + payload.len() as u64 * 8;
        if end > self.bits.next_multiple_of(64) {
            return Err(BitmapError::TooLong { bits: self.bits });
        }

        let end = end.min(self.bits);
        Ok((SetRuns(RunEncoding::Words { bytes: payload, start, at: 0, end }), end))
    }

    fn decode_run_lengths<'a>(&self, payload: &'a [u8]) -> Result<(SetRuns<'a>, u64), BitmapError> {
        let Some((&first, code)) = payload.split_first() else {
            return Err(BitmapError::Truncated { at: self.at });
        };
        if first & 0x0f != RUN_LENGTHS {
            return Err(BitmapError::Code(first & 0x0f));
        }

        let reader = RunReader::new(code, (first >> 4) & 7);

        // Validate the whole packet first, so that the second pass cannot fail.
        let mut lengths = reader.clone();
        let mut at = self.at;

        while let Some(length) = lengths.next() {
            let length = length.map_err(|()| BitmapError::Truncated { at })?;
            if length > self.bits - at {
                return Err(BitmapError::TooLong { bits: self.bits });
            }

            at += length;
        }

        if at == self.at {
            return Err(BitmapError::Truncated { at });
        }

        Ok((SetRuns(RunEncoding::Lengths { reader, at: self.at, set: first & FIRST_SET != 0 }), at))
    }
}

/// The runs of set bits in one packet.
#[derive(Clone, Debug)]
pub struct SetRuns<'a>(RunEncoding<'a>);

#[derive(Clone, Debug)]
enum RunEncoding<'a> {
    Words { bytes: &'a [u8], start: u64, at: usize, end: u64 },
    Lengths { reader: RunReader<'a>, at: u64, set: bool },
}

impl SetRuns<'_> {
    const NONE: SetRuns<'static> = SetRuns(RunEncoding::Words { bytes: &[], start: 0, at: 0, end: 0 });
}

impl Iterator for SetRuns<'_> {
    type Item = Range<u64>;

    fn next(&mut self) -> Option<Range<u64>> {
        match &mut self.0 {
            RunEncoding::Words { bytes, start, at, end } => {
                let run = plain::next_run(bytes, *at)?;
                *at = run.end;
                let run = *start + run.start as u64..(*start + run.end as u64).min(*end);
                (run.start < run.end).then_some(run)
            }
            RunEncoding::Lengths { reader, at, set } => loop {
                let start = *at;
                *at += reader.next()?.ok()?;

                if std::mem::replace(set, !*set) {
                    return Some(start..*at);
                }
            },
        }
    }
}
