//! Tracks failures to write data to stable storage, and which initiators have been told about them.
//!
//! A device that fails to write back its cache may discard the data, so that the next flush has nothing to write and succeeds (Linux
//! reports a writeback error only once). The lost data could belong to any nexus, and no initiator may get GOOD for it. A flush
//! therefore fails if it began before its nexus was notified of the failure. This applies to all such flushes, not only the first,
//! because concurrent flushes may come from different programs.
//!
//! A disconnected nexus is notified when its initiator port reconnects. The last reported failure is then reported again, unless the
//! initiator is known to have received the earlier report.
//!
//! A replica refuses flushes while it is not primary, which seldom means a loss. An initiator that has read the
//! [continuity page](crate::scsi::continuity) finds that out itself, so such refusals do not fail its later flushes.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use base::limits::{COMMANDS_PER_SESSION_MAX, IMMEDIATE_COMMANDS_PER_SESSION_MAX, REGISTRATIONS_MAX};
use block::{IoError, IoErrorKind};

use crate::scsi::InitiatorPort;

/// The number of flushes that an initiator can send before it receives a reply: a session's command window (RFC 7143 4.2.2.1).
const PIPELINED_FLUSHES_MAX: u32 = COMMANDS_PER_SESSION_MAX + IMMEDIATE_COMMANDS_PER_SESSION_MAX;

/// The number of failures on a LUN so far.
#[derive(Debug, Default)]
pub(crate) struct FlushErrorCount {
    count: AtomicU64,
    /// The number of the latest failure that was not a mere refusal.
    latest_loss: AtomicU64,
}

impl FlushErrorCount {
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    pub(crate) fn latest_loss(&self) -> u64 {
        self.latest_loss.load(Ordering::Acquire)
    }

    /// Counts a failure, and returns the new total.
    pub(crate) fn add(&self) -> u64 {
        // A flush that sees the new count must also see that it is a loss.
        self.latest_loss.fetch_max(self.count() + 1, Ordering::AcqRel);
        let count = self.count.fetch_add(1, Ordering::AcqRel) + 1;

        self.latest_loss.fetch_max(count, Ordering::AcqRel);
        count
    }

    pub(crate) fn add_error(&self, error: IoError) -> u64 {
        match error.kind {
            IoErrorKind::Fenced | IoErrorKind::Frozen => self.count.fetch_add(1, Ordering::AcqRel) + 1,
            _ => self.add(),
        }
    }
}

/// How many failures have been reported to a nexus.
#[derive(Debug)]
pub(crate) struct ReportedFlushErrors {
    reported_failures: AtomicU64,
    /// The number of failures that were reported in replies that are known to have arrived.
    delivered_failures: AtomicU64,
    /// The number of flushes that began since the last report.
    flushes: AtomicU32,
    /// Whether the initiator checks its own unflushed writes.
    verifies_writes: AtomicBool,
}

impl ReportedFlushErrors {
    /// Creates the state for an initiator port that already knows of `delivered` failures.
    pub(crate) fn new(delivered: u64) -> Self {
        ReportedFlushErrors {
            reported_failures: AtomicU64::new(delivered),
            delivered_failures: AtomicU64::new(delivered),
            flushes: AtomicU32::new(0),
            verifies_writes: AtomicBool::new(false),
        }
    }

    /// Records that the initiator has read the continuity page.
    pub(crate) fn mark_verifying(&self) {
        self.verifies_writes.store(true, Ordering::Relaxed);
    }

    pub(crate) fn verifies_writes(&self) -> bool {
        self.verifies_writes.load(Ordering::Relaxed)
    }

    /// Records the start of a flush. Returns the number of failures reported to the nexus so far.
    pub(crate) fn flush(&self) -> u64 {
        let reported = self.reported_failures.load(Ordering::Acquire);
        if self.delivered_failures.load(Ordering::Relaxed) != reported
            && self.flushes.fetch_add(1, Ordering::Relaxed) >= PIPELINED_FLUSHES_MAX
        {
            self.mark_delivered();
        }
        reported
    }

    pub(crate) fn record_reported(&self, count: u64) {
        if self.reported_failures.fetch_max(count, Ordering::AcqRel) < count {
            self.flushes.store(0, Ordering::Relaxed);
        }
    }

    /// Marks failure number `count`, which is a failed write, as reported. Does nothing unless all earlier failures have been
    /// reported. A write's error covers only that write's blocks, so it cannot serve as the report of an earlier failure.
    pub(crate) fn report_newest_failure(&self, count: u64) {
        if self.reported_failures.load(Ordering::Acquire) == count - 1 {
            self.record_reported(count);
        }
    }

    /// Records that all replies so far have arrived.
    pub(crate) fn mark_delivered(&self) {
        self.delivered_failures.store(self.reported_failures.load(Ordering::Acquire), Ordering::Relaxed);
    }

    pub(crate) fn delivered_failures(&self) -> u64 {
        self.delivered_failures.load(Ordering::Relaxed)
    }
}

/// How many failures each disconnected initiator port knows of. The table holds at most `REGISTRATIONS_MAX` ports.
#[derive(Debug, Default)]
pub(crate) struct FlushErrorsByPort(HashMap<InitiatorPort, u64>);

impl FlushErrorsByPort {
    /// Records that a nexus of `port`, which knows of `delivered` failures, has disconnected.
    pub(crate) fn record_disconnect(&mut self, port: &InitiatorPort, delivered: u64) {
        if self.0.len() >= REGISTRATIONS_MAX && !self.0.contains_key(port) {
            // Evict the port that knows of the most failures, because it has the fewest unreported ones.
            let Some(evicted) = self.0.iter().max_by_key(|e| *e.1).map(|e| e.0.clone()) else { return };
            self.0.remove(&evicted);
        }
        self.0.insert(port.clone(), delivered);
    }

    /// Returns how many of the LUN's failures a new nexus of `port` already knows of.
    pub(crate) fn record_connect(&mut self, port: &InitiatorPort, count: u64) -> u64 {
        self.0.remove(port).unwrap_or(count)
    }
}
