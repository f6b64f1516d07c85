//! Decides whether a read may be answered with the disk's own pages instead of a copy ([`block::PageLoan`]).
//!
//! If lent pages are overwritten before the reader receives them, the reader gets the new data, possibly in only part of a block. A
//! device therefore lends pages only if an administrator enables it. This module is a safeguard in case the disk is not used as the
//! administrator assumed. Lending stops once another host has written to the disk, or any host has issued an atomic write. The first
//! atomic write waits for outstanding loans to expire, which is long enough unless a reader stalls.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use base::Mono;

/// How long lent pages are assumed to be in flight.
const LOAN_TIME: Duration = Duration::from_secs(1);

const NO_WRITER: u64 = 0;
const MULTIPLE_WRITERS: u64 = 1;

/// Identifies an initiator across all of its sessions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InitiatorHostId(u64);

impl InitiatorHostId {
    pub(crate) fn of(name: &str) -> InitiatorHostId {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        InitiatorHostId(hasher.finish().max(MULTIPLE_WRITERS + 1))
    }
}

/// The lending state of a disk. A read records its loan before it checks `writer`, and an atomic write sets `writer` before it checks
/// for loans.
#[derive(Debug, Default)]
pub(crate) struct LoanState {
    writer: AtomicU64,
    /// When the last loan expires, in nanoseconds.
    until: AtomicU64,
}

impl LoanState {
    /// Records that `host` is about to write to the disk.
    pub(crate) fn record_writer(&self, host: InitiatorHostId) {
        if self.writer.compare_exchange(NO_WRITER, host.0, SeqCst, SeqCst).is_err_and(|other| other != host.0)
        {
            self.writer.store(MULTIPLE_WRITERS, SeqCst);
        }
    }

    /// Whether `host` may be lent pages.
    #[inline]
    pub(crate) fn can_lend_to(&self, host: InitiatorHostId) -> bool {
        [NO_WRITER, host.0].contains(&self.writer.load(SeqCst))
    }

    /// Records a loan. Returns false if the pages must not be sent after all.
    pub(crate) fn lend(&self, host: InitiatorHostId, now: Mono) -> bool {
        self.until.fetch_max((now + LOAN_TIME).as_nanos(), SeqCst);
        self.can_lend_to(host)
    }

    /// Stops lending. Returns the time at which the last loan expires, or `None` if it has already expired.
    pub(crate) fn end(&self, now: Mono) -> Option<Mono> {
        self.writer.store(MULTIPLE_WRITERS, SeqCst);
        Some(Mono::from_nanos(self.until.load(SeqCst))).filter(|&until| until > now)
    }
}
