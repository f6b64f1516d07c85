//! The ordering of overlapping writes.
//!
//! Every write, discard and zeroing gets a sequence number on submission, and waits for overlapping writes with lower numbers.
//! The LUN therefore executes overlapping writes in submission order, regardless of paths and retries, and the retained writes
//! are in that order too.
//!
//! A write also never overtakes a *stale write*: a write from a lost path that the target may still execute ([`super::stale_writes`]).

use super::stale_writes::StaleWrite;
use crate::safety_rules::{SafetyRule, is_enforced};

/// A byte range of the device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ByteSpan {
    pub(super) start: u64,
    pub(super) end: u64,
}

impl ByteSpan {
    pub(super) fn overlaps(&self, other: &ByteSpan) -> bool {
        self.start < other.end && other.start < self.end
    }
}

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
    pub(super) stale: Vec<StaleWrite>,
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
            || self.conflicts_with_stale_write(number, span)
    }

    /// Whether this write must wait for a stale write. The stale write may be a previous attempt of this write or of an earlier write.
    pub(super) fn conflicts_with_stale_write(&self, number: u64, span: &ByteSpan) -> bool {
        is_enforced(SafetyRule::WaitForStaleWrites)
            && self.stale.iter().any(|stale| stale.number <= number && stale.span.overlaps(span))
    }
}
