//! The ordering of overlapping writes.
//!
//! Every write, discard and zeroing gets a sequence number on submission, and waits for overlapping writes with lower numbers.
//! The LUN therefore executes overlapping writes in submission order, regardless of paths and retries, and the retained writes
//! are in that order too.
//!
//! A write also never overtakes a *stale write*: a write from a lost path that the target may still execute ([`super::stale_writes`]).

use super::byte_span::ByteSpan;
use super::stale_writes::StaleWrites;
use crate::disk::safety_rules::{SafetyRule, is_enforced};

#[derive(Clone, Copy, Debug)]
struct UnfinishedWrite {
    number: u64,
    key: usize,
    span: ByteSpan,
}

/// Tracks the unfinished and stale writes, and decides which writes must wait.
#[derive(Debug, Default)]
pub(super) struct WriteOrder {
    last_number: u64,
    unfinished: Vec<UnfinishedWrite>,
    pub(super) stale: StaleWrites,
}

impl WriteOrder {
    /// Returns the sequence number for a new write.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Records that job `key` is an unfinished write.
    pub(super) fn begin_write(&mut self, number: u64, key: usize, span: ByteSpan) {
        self.unfinished.push(UnfinishedWrite { number, key, span });
    }

    pub(super) fn end_write(&mut self, key: usize) {
        if let Some(i) = self.unfinished.iter().position(|write| write.key == key) {
            self.unfinished.swap_remove(i);
        }
    }

    /// Whether this write must wait for an earlier one.
    pub(super) fn must_wait(&self, number: u64, span: &ByteSpan) -> bool {
        let earlier = |write: &UnfinishedWrite| write.number < number && write.span.overlaps(span);
        (is_enforced(SafetyRule::OrderWrites) && self.unfinished.iter().any(earlier))
            || self.stale.blocks(number, span)
    }
}
