//! The receive side: reorders segments into a stream, and splits the stream into messages.

use std::collections::VecDeque;

use crate::link::MESSAGE_BYTES_MAX;
use crate::link::outgoing::RecordKind;
use crate::link::wire::{SelectiveAck, WINDOW_MAX};

/// The peer has violated the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProtocolViolation;

#[derive(Debug, Default)]
pub(crate) struct Incoming {
    /// The sequence number of the next expected segment.
    next: u64,
    /// Segments that arrived out of order, indexed from `next`. The first slot is always empty.
    out_of_order: VecDeque<Option<Vec<u8>>>,
    /// The record header that is being received, of which `head_len` bytes have arrived.
    head: [u8; 4],
    head_len: usize,
    /// The partly received message: its kind, its total length, and the bytes so far.
    partial_message: Option<(RecordKind, usize, Vec<u8>)>,
}

impl Incoming {
    /// Accepts a segment. Returns whether it was the next expected one.
    pub fn accept_segment(
        &mut self,
        sequence: u64,
        bytes: &[u8],
        on_record: &mut impl FnMut(RecordKind, Vec<u8>),
    ) -> Result<bool, ProtocolViolation> {
        let Some(distance) = sequence.checked_sub(self.next) else { return Ok(false) };
        if distance >= WINDOW_MAX as u64 {
            return Err(ProtocolViolation);
        }

        if distance > 0 {
            let distance = distance as usize;
            if self.out_of_order.len() <= distance {
                self.out_of_order.resize(distance + 1, None);
            }

            self.out_of_order[distance].get_or_insert_with(|| bytes.to_vec());
            return Ok(false);
        }

        self.reassemble(bytes, on_record)?;
        self.next += 1;
        self.out_of_order.pop_front();

        while let Some(segment) = self.out_of_order.front_mut().and_then(Option::take) {
            self.reassemble(&segment, on_record)?;
            self.next += 1;
            self.out_of_order.pop_front();
        }
        Ok(true)
    }

    fn reassemble(
        &mut self,
        mut bytes: &[u8],
        on_record: &mut impl FnMut(RecordKind, Vec<u8>),
    ) -> Result<(), ProtocolViolation> {
        loop {
            if self.partial_message.is_none() {
                let n = bytes.len().min(4 - self.head_len);
                self.head[self.head_len..self.head_len + n].copy_from_slice(&bytes[..n]);
                self.head_len += n;
                bytes = &bytes[n..];

                if self.head_len < 4 {
                    return Ok(());
                }

                self.head_len = 0;
                let head = u32::from_le_bytes(self.head);
                let kind = match head >> 24 {
                    0 => RecordKind::Message,
                    1 => RecordKind::Initiate,
                    2 => RecordKind::Accept,
                    _ => return Err(ProtocolViolation),
                };

                let len = (head & 0x00ff_ffff) as usize;
                if len > MESSAGE_BYTES_MAX {
                    return Err(ProtocolViolation);
                }

                self.partial_message = Some((kind, len, Vec::with_capacity(len)));
            }

            let Some((kind, len, mut message)) = self.partial_message.take() else { return Ok(()) };
            let (chunk, rest) = bytes.split_at(bytes.len().min(len - message.len()));
            message.extend(chunk);
            bytes = rest;

            if message.len() < len {
                self.partial_message = Some((kind, len, message));
                return Ok(());
            }

            on_record(kind, message);
            if bytes.is_empty() {
                return Ok(());
            }
        }
    }

    /// Whether any segment is missing before one that has arrived.
    pub fn has_gap(&self) -> bool {
        !self.out_of_order.is_empty()
    }

    /// Returns the acknowledgement for the segments received so far.
    pub fn sack(&self) -> SelectiveAck {
        let mut sack = SelectiveAck { next: self.next, ..SelectiveAck::default() };
        for (n, _) in self.out_of_order.iter().enumerate().filter(|(_, s)| s.is_some()) {
            sack.bitmap[n / 64] |= 1 << (n % 64);
            sack.len = n / 64 + 1;
        }
        sack
    }
}
