//! The peer's requests: its writes, in the order that it requires, and its reads.
//!
//! ```text
//!   write ─▶ sequence ─▶ range lock ─▶ epoch ─▶ disk ─▶ acknowledged     (writes)
//!                └─ conflict ─▶ rejected                                 (writes, superseded)
//!   barrier ─▶ the epoch's writes are done ─▶ flush ─▶ BARRIER_ACK       (epoch_flushes)
//! ```

mod epoch_flushes;
mod reads;
mod superseded;
mod write_queues;
mod writes;

use base::invariant::{Checked, ensure};

use self::epoch_flushes::{DiskLossProbes, EpochFlush};
use self::reads::PeerRead;
use self::superseded::SupersededWrites;
use self::write_queues::PeerWriteQueues;
use self::writes::PeerWrite;
pub use self::writes::PeerWriteOp;
use crate::peer::effect::PeerIoStep;
use crate::peer::epochs::ReceivedEpochs;
use crate::peer::operation::{EpochFlushKey, PeerReadKey, PeerWriteKey, Table};
use crate::peer::sequence::SeenSequences;
use crate::peer::shared::context::Context;

/// The peer's requests in flight.
#[derive(Debug, Default)]
pub struct PeerIo {
    writes: Table<PeerWriteKey, PeerWrite>,
    reads: Table<PeerReadKey, PeerRead>,
    epoch_flushes: Table<EpochFlushKey, EpochFlush>,
    queues: PeerWriteQueues,
    superseded: SupersededWrites,
    sequences: SeenSequences,
    probes: DiskLossProbes,
    /// Counts the lost connections.
    connection: u32,
}

impl PeerIo {
    pub fn unacked_requests(&self) -> usize {
        self.writes.len() + self.reads.len()
    }

    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Whether a write of an earlier connection is still at the disk.
    pub fn has_stale_writes(&self) -> bool {
        self.writes.values().any(PeerWrite::is_stale)
    }

    /// Whether the peer writes faster than this node's disk.
    pub fn is_full(&self) -> bool {
        self.queues.is_full()
    }

    pub fn step(&mut self, cx: &mut Context<'_>, step: PeerIoStep) -> Checked {
        match step {
            PeerIoStep::AdvanceWrite(key) => self.advance_write(cx, key),
            PeerIoStep::ReportFailedWrite(key) => self.report_failed_write(cx, key),
        }
    }

    /// Drops the requests that have not reached the disk. The others finish without a reply.
    pub fn connection_lost(&mut self, cx: &mut Context<'_>, epochs: &ReceivedEpochs) -> Checked {
        self.drop_waiting_writes(cx)?;
        self.drop_waiting_reads(cx)?;

        // No barrier will follow the peer's last writes, and this may now be their only copy.
        if !epochs.is_empty() && cx.has_disk() {
            self.submit_epoch_flush(cx);
        }

        self.queues.connection_lost();
        self.superseded = SupersededWrites::default();
        self.sequences = SeenSequences::default();
        self.probes = DiskLossProbes::default();
        self.connection = self.connection.wrapping_add(1);
        Ok(())
    }

    pub fn check_invariants(&self) -> Checked {
        let waiting = self.queues.iter().chain(self.superseded.peer_writes());

        for key in waiting {
            ensure(!self.writes.get(key)?.is_at_disk(), "a waiting peer write is not at the disk")?;
        }

        let bytes: u64 = self.writes.values().map(PeerWrite::data_bytes).sum();
        ensure(self.queues.bytes() == bytes, "the backlog is the sum of the peer's writes")
    }
}
