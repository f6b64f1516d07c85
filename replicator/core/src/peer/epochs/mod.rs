//! Write epochs. The order of writes within an epoch does not matter, because none of them completed before the last one started.
//!
//! Epochs belong to the connection and span all volumes. The sender closes an epoch with a barrier as soon as one of its writes
//! has completed to the application. The receiver acknowledges the barrier once all the epoch's writes are durable. Until then
//! the sender remembers what it sent, because a peer that fails may lose those writes.
//!
//! A *batched* epoch stays open longer, at most until the next flush; see batch.rs.

mod batch;

use std::collections::VecDeque;

use base::Mono;
use replicator_formats::wire::packet::{BarrierAck, BarrierId};

use self::batch::EpochBatch;
pub(crate) use self::batch::flush_cost;

/// An epoch number, counted from the start of the connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteEpoch(u64);

impl WriteEpoch {
    fn barrier(self) -> BarrierId {
        BarrierId((self.0 as u32).to_le_bytes())
    }
}

/// A barrier acknowledgement that matches no barrier, or has the wrong write count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unexpected BARRIER_ACK {barrier:?} for {writes} writes: {expected}")]
pub struct BadBarrierAck {
    barrier: BarrierId,
    writes: u32,
    expected: ExpectedAck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedAck {
    None,
    Epoch(BarrierId, u32),
}

impl std::fmt::Display for ExpectedAck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ExpectedAck::None => f.write_str("no barrier is open"),
            ExpectedAck::Epoch(barrier, writes) => write!(f, "expected {barrier:?} with {writes} writes"),
        }
    }
}

/// An epoch that is not known to be durable.
#[derive(Debug, Default)]
struct OutgoingEpoch {
    writes: u32,
    /// Those of `writes` that only force a barrier.
    empty_writes: u32,
    bytes: u64,
    /// The peer is a DRBD kernel module and has rejected one of the epoch's writes. DRBD never acknowledges such an epoch, even if
    /// it accepted the other writes.
    expects_no_barrier_ack: bool,
}

/// The epochs that this node has sent.
///
/// If the peer will never acknowledge an epoch, this node sends a probe request on the data socket, and the reply replaces the
/// acknowledgement. This works because the peer reads the probe only after it has flushed its disk for all earlier barriers.
#[derive(Debug, Default)]
pub struct SentEpochs {
    /// The last epoch is the open one.
    epochs: VecDeque<OutgoingEpoch>,
    /// The number of the oldest epoch in `epochs`.
    first: u64,
    /// All epochs below this number are covered by a probe: the peer has answered a probe that was sent after their barriers.
    probed_up_to: u64,
    /// The value that `probed_up_to` takes when the probe in flight is answered.
    probing_up_to: Option<u64>,
    batch: EpochBatch,
}

impl SentEpochs {
    /// Records an outgoing write, and returns its epoch.
    pub fn write(&mut self, bytes: u64) -> WriteEpoch {
        if self.epochs.is_empty() {
            self.epochs.push_back(OutgoingEpoch::default());
        }

        let last = self.epochs.len() - 1;
        self.epochs[last].writes += 1;
        self.epochs[last].bytes += bytes;

        WriteEpoch(self.first + last as u64)
    }

    /// Records an outgoing write that changes nothing.
    pub fn empty_write(&mut self) {
        self.write(0);
        if let Some(epoch) = self.epochs.back_mut() {
            epoch.empty_writes += 1;
        }
    }

    /// Whether no write has been sent on this connection.
    pub fn is_unused(&self) -> bool {
        self.first == 0 && self.newest().is_none()
    }

    /// Whether the peer could still lose a change.
    pub fn has_volatile_changes(&self) -> bool {
        self.epochs.iter().any(|epoch| epoch.writes > epoch.empty_writes)
    }

    /// Bytes that the peer may not have on stable storage.
    pub fn bytes(&self) -> u64 {
        self.epochs.iter().map(|epoch| epoch.bytes).sum()
    }

    /// Records that a write of `epoch` has completed to the application, so later writes may depend on it. Returns the barrier to
    /// send, if any.
    pub fn record_completion(&mut self, epoch: WriteEpoch) -> Option<BarrierId> {
        (self.open() == Some(epoch)).then(|| self.close()).flatten()
    }

    /// Tries to keep `epoch` open although one of its writes has completed. If this fails, call [`SentEpochs::record_completion`].
    pub fn extend_batch(&mut self, epoch: WriteEpoch, now: Mono) -> bool {
        let cost = self.epochs.back().map_or(0, |open| flush_cost(open.writes, open.bytes));
        self.open() == Some(epoch) && self.batch.extend(epoch, cost, now)
    }

    /// When to call [`SentEpochs::close`].
    pub fn batch_deadline(&self) -> Option<Mono> {
        self.batch.deadline()
    }

    /// Adapts the size of batched epochs to the peer's disk. Call this after [`SentEpochs::acked`].
    pub fn adapt_batch(&mut self, now: Mono) {
        self.batch.adapt(WriteEpoch(self.first), now);
    }

    /// Closes the open epoch and returns its barrier, or `None` if it has no writes.
    pub fn close(&mut self) -> Option<BarrierId> {
        self.batch.closed();
        let open = self.open()?;
        if self.epochs.back().is_some_and(|epoch| epoch.writes == 0) {
            return None;
        }

        self.epochs.push_back(OutgoingEpoch::default());
        Some(open.barrier())
    }

    /// Removes a write that the peer refused, because the peer does not count it as part of the epoch. If `expects_no_barrier_ack` is
    /// set, the peer will not acknowledge the rest of the epoch either.
    pub fn remove_rejected_write(&mut self, epoch: WriteEpoch, expects_no_barrier_ack: bool) {
        let index = epoch.0.checked_sub(self.first).and_then(|i| usize::try_from(i).ok());
        if let Some(epoch) = index.and_then(|i| self.epochs.get_mut(i)) {
            epoch.writes = epoch.writes.saturating_sub(1);
            epoch.expects_no_barrier_ack |= expects_no_barrier_ack;
        }

        self.drop_ackless_epochs();
    }

    /// Whether to send a probe on the data socket now. Call [`SentEpochs::handle_flush_probe_reply`] when its reply arrives.
    pub fn needs_flush_probe(&mut self) -> bool {
        let closed = self.epochs.len().saturating_sub(1);
        let needs_probe = |(n, epoch): (usize, &OutgoingEpoch)| {
            epoch.expects_no_barrier_ack && self.first + n as u64 >= self.probed_up_to
        };
        if self.probing_up_to.is_some() || !self.epochs.iter().take(closed).enumerate().any(needs_probe) {
            return false;
        }

        self.probing_up_to = Some(self.first + closed as u64);
        true
    }

    /// Handles the reply to the probe. Returns false if none was outstanding.
    pub fn handle_flush_probe_reply(&mut self) -> bool {
        let Some(up_to) = self.probing_up_to.take() else { return false };
        self.probed_up_to = up_to;
        self.drop_ackless_epochs();
        true
    }

    /// Handles the acknowledgement that the peer has an epoch on stable storage.
    ///
    /// # Errors
    /// The epoch is not the oldest one, or has a different number of writes.
    pub fn acked(&mut self, ack: BarrierAck) -> Result<(), BadBarrierAck> {
        let BarrierAck { barrier, writes } = ack;
        let mismatch = |expected| BadBarrierAck { barrier, writes, expected };

        // Drop the earlier epochs that get no acknowledgement. The peer flushed them before it received the acknowledged epoch.
        while self.epochs.len() > 2
            && self.epochs[0].expects_no_barrier_ack
            && WriteEpoch(self.first).barrier() != barrier
        {
            self.pop_oldest_epoch();
        }

        // The last epoch is open, so no barrier was sent for it.
        let oldest =
            (self.epochs.len() > 1).then(|| self.epochs[0].writes).ok_or(mismatch(ExpectedAck::None))?;
        let id = WriteEpoch(self.first).barrier();
        if (barrier, writes) != (id, oldest) {
            return Err(mismatch(ExpectedAck::Epoch(id, oldest)));
        }

        self.pop_oldest_epoch();
        self.drop_ackless_epochs();
        Ok(())
    }

    /// The newest epoch that has writes and is not durable on the peer.
    pub fn newest(&self) -> Option<WriteEpoch> {
        let index = self.epochs.iter().rposition(|epoch| epoch.writes > 0)?;
        Some(WriteEpoch(self.first + index as u64))
    }

    /// Whether the peer has all writes of an epoch on stable storage.
    pub fn is_durable(&self, epoch: WriteEpoch) -> bool {
        epoch.0 < self.first
    }

    /// The epoch that has no barrier yet.
    pub fn open(&self) -> Option<WriteEpoch> {
        let last = self.epochs.len().checked_sub(1)?;
        Some(WriteEpoch(self.first + last as u64))
    }

    fn pop_oldest_epoch(&mut self) {
        self.epochs.pop_front();
        self.first += 1;
    }

    /// Drops closed epochs that get no acknowledgement: empty ones, and those that a later probe reply has covered.
    fn drop_ackless_epochs(&mut self) {
        while self.epochs.len() > 1
            && (self.epochs[0].writes == 0
                || self.epochs[0].expects_no_barrier_ack && self.first < self.probed_up_to)
        {
            self.pop_oldest_epoch();
        }
    }
}

/// When the writes of an epoch may start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteOrdering {
    /// Once all earlier epochs are on stable storage. Whatever happens to this node, its disk then has complete epochs.
    #[default]
    Flush,
    /// Once the writes of all earlier epochs have completed.
    Drain,
    /// Immediately.
    None,
}

#[derive(Debug, Default)]
struct IncomingEpoch {
    barrier: Option<BarrierId>,
    /// The number of writes to report in the acknowledgement.
    writes: u32,
    /// The number of writes that have not completed.
    in_flight: u32,
}

/// The epochs that the peer has sent.
#[derive(Debug, Default)]
pub struct ReceivedEpochs {
    /// The last epoch is the open one.
    epochs: VecDeque<IncomingEpoch>,
    /// The number of the oldest epoch in `epochs`.
    first: u64,
    /// The first epoch is being flushed.
    is_flushing: bool,
    /// An epoch has ended without a flush, because all of its writes were rejected.
    has_dropped_epoch: bool,
}

impl ReceivedEpochs {
    /// The number of unfinished epochs, including the one that starts next.
    pub fn unfinished(&self) -> usize {
        self.epochs.len().max(1)
    }

    /// Records an incoming write, and returns its epoch.
    pub fn write(&mut self) -> WriteEpoch {
        if self.epochs.back().is_none_or(|e| e.barrier.is_some()) {
            self.epochs.push_back(IncomingEpoch::default());
        }

        let last = self.epochs.len() - 1;
        self.epochs[last].writes += 1;
        self.epochs[last].in_flight += 1;

        WriteEpoch(self.first + last as u64)
    }

    /// Records a finished write. `was_accepted` is false if it was rejected in favor of a conflicting write.
    pub fn record_write_done(&mut self, epoch: WriteEpoch, was_accepted: bool) {
        let index = epoch.0.checked_sub(self.first).and_then(|i| usize::try_from(i).ok());
        if let Some(epoch) = index.and_then(|i| self.epochs.get_mut(i)) {
            epoch.in_flight = epoch.in_flight.saturating_sub(1);
            epoch.writes = epoch.writes.saturating_sub(u32::from(!was_accepted));
        }

        self.drop_empty();
    }

    /// Closes the open epoch with a received barrier.
    pub fn barrier(&mut self, id: BarrierId) {
        match self.epochs.back_mut() {
            Some(epoch) if epoch.barrier.is_none() => epoch.barrier = Some(id),
            // The peer closed an epoch that has no writes, or whose writes were all refused.
            _ => {}
        }
        self.drop_empty();
    }

    /// Whether a write of `epoch` may start.
    pub fn can_start_write(&self, epoch: WriteEpoch, ordering: WriteOrdering) -> bool {
        match ordering {
            WriteOrdering::None => true,
            WriteOrdering::Flush => epoch.0 <= self.first,
            WriteOrdering::Drain => {
                let before = epoch.0.saturating_sub(self.first);
                self.epochs
                    .iter()
                    .take(usize::try_from(before).unwrap_or(usize::MAX))
                    .all(|e| e.in_flight == 0)
            }
        }
    }

    /// Whether a write of a batched `epoch` may start. It needs no order, but the disk must not fall further behind than one epoch.
    pub fn can_start_batched_write(&self, epoch: WriteEpoch) -> bool {
        epoch.0 <= self.first + 1
    }

    /// Whether all received writes are on stable storage.
    pub fn is_empty(&self) -> bool {
        self.epochs.is_empty()
    }

    /// Whether to flush the oldest epoch now. Call [`ReceivedEpochs::durable`] afterwards.
    pub fn should_flush(&mut self) -> bool {
        let ready = self.epochs.front().is_some_and(|e| e.barrier.is_some() && e.in_flight == 0);
        ready && !std::mem::replace(&mut self.is_flushing, true)
    }

    /// Whether the oldest epoch is being flushed.
    pub fn is_flushing(&self) -> bool {
        self.is_flushing
    }

    /// Records that the oldest epoch is on stable storage, and returns its acknowledgement.
    pub fn durable(&mut self) -> Option<BarrierAck> {
        self.is_flushing = false;
        self.epochs.front().filter(|e| e.barrier.is_some() && e.in_flight == 0)?;

        let epoch = self.epochs.pop_front()?;
        self.first += 1;
        self.drop_empty();

        epoch.barrier.map(|barrier| BarrierAck { barrier, writes: epoch.writes })
    }

    /// Drops closed epochs without writes, which are not acknowledged.
    fn drop_empty(&mut self) {
        let is_empty = |e: &IncomingEpoch| e.barrier.is_some() && e.writes == 0 && e.in_flight == 0;
        while !self.is_flushing && self.epochs.front().is_some_and(is_empty) {
            self.epochs.pop_front();
            self.first += 1;
            self.has_dropped_epoch = true;
        }
    }

    /// Whether an epoch has ended without a flush since the last call. Later writes may be waiting for that.
    pub fn take_dropped_epoch(&mut self) -> bool {
        std::mem::take(&mut self.has_dropped_epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(number: u32, writes: u32) -> BarrierAck {
        BarrierAck { barrier: BarrierId(number.to_le_bytes()), writes }
    }

    #[test]
    fn epoch_closes_at_first_write_completion() {
        let mut sent = SentEpochs::default();
        let one = sent.write(4096);
        let two = sent.write(4096);
        assert_eq!(one, two);

        let barrier = sent.record_completion(two);
        assert_eq!(barrier, Some(ack(0, 0).barrier));
        assert_eq!(sent.record_completion(one), None, "the epoch is already closed");

        let three = sent.write(4096);
        assert!(three > two && !sent.is_durable(two));
        assert!(sent.acked(ack(0, 1)).is_err() && sent.acked(ack(1, 1)).is_err());
        assert_eq!(sent.acked(ack(0, 2)), Ok(()));
        assert!(sent.is_durable(two) && !sent.is_durable(three) && sent.newest() == Some(three));
        assert!(sent.acked(ack(1, 1)).unwrap_err().to_string().contains("no barrier is open"));
    }

    #[test]
    fn epoch_with_only_rejected_writes_gets_no_barrier_ack() {
        let mut sent = SentEpochs::default();
        let mut received = ReceivedEpochs::default();
        let epoch = sent.write(4096);
        let peer_epoch = received.write();

        received.record_write_done(peer_epoch, false);
        let barrier = sent.record_completion(epoch).unwrap();
        sent.remove_rejected_write(epoch, false);
        assert!(sent.is_durable(epoch));

        received.barrier(barrier);
        assert!(!received.should_flush());

        // Both sides are in step again for the next epoch.
        let epoch = sent.write(4096);
        let peer_epoch = received.write();
        assert!(received.can_start_write(peer_epoch, WriteOrdering::Flush));

        received.barrier(sent.record_completion(epoch).unwrap());
        received.record_write_done(peer_epoch, true);
        assert!(received.should_flush());
        assert_eq!(sent.acked(received.durable().unwrap()), Ok(()));
    }

    /// Sends an epoch of two writes. The peer refuses one write and accepts the other, but never acknowledges the epoch.
    fn unacknowledged_epoch(sent: &mut SentEpochs) -> WriteEpoch {
        let epoch = sent.write(4096);
        sent.write(4096);
        sent.record_completion(epoch).unwrap();
        sent.remove_rejected_write(epoch, true);
        epoch
    }

    #[test]
    fn later_barrier_ack_covers_epoch_that_gets_no_ack() {
        let mut sent = SentEpochs::default();
        let ackless = unacknowledged_epoch(&mut sent);
        assert!(!sent.is_durable(ackless) && sent.newest() == Some(ackless));

        let next = sent.write(4096);
        sent.close().unwrap();
        assert_eq!(sent.acked(ack(1, 1)), Ok(()));
        assert!(sent.is_durable(ackless) && sent.is_durable(next));

        // This applies only if writes were refused. An acknowledgement that skips any other epoch is an error.
        sent.write(4096);
        sent.close().unwrap();
        sent.write(4096);
        sent.close().unwrap();
        assert!(sent.acked(ack(3, 1)).is_err());
    }

    #[test]
    fn probe_reply_covers_epoch_that_gets_no_ack() {
        let mut sent = SentEpochs::default();
        let before = sent.write(4096);
        sent.close().unwrap();

        let ackless = unacknowledged_epoch(&mut sent);
        assert!(sent.needs_flush_probe() && !sent.needs_flush_probe());

        let later = unacknowledged_epoch(&mut sent);
        assert!(sent.handle_flush_probe_reply() && !sent.handle_flush_probe_reply());
        assert!(!sent.is_durable(before), "the earlier epoch still needs its own barrier ack");
        assert_eq!(sent.acked(ack(0, 1)), Ok(()));
        assert!(sent.is_durable(ackless) && !sent.is_durable(later));
        assert!(sent.needs_flush_probe() && sent.handle_flush_probe_reply() && sent.is_durable(later));
        assert!(!sent.needs_flush_probe());
    }

    #[test]
    fn batch_size_follows_the_flush_time_of_the_peer() {
        let mut sent = SentEpochs::default();
        let mut now = Mono::ZERO;
        let sizes = [10, 10, 250, 900, 900, 900, 10].map(|flush_ms| {
            let is_full = |_: &u32| {
                let epoch = sent.write(512);
                !sent.extend_batch(epoch, now)
            };

            let writes = (1..1000).find(is_full).unwrap();
            let barrier = sent.close().unwrap();
            now = now + std::time::Duration::from_millis(flush_ms);
            sent.acked(BarrierAck { barrier, writes }).unwrap();
            sent.adapt_batch(now);
            writes
        });

        assert_eq!((sizes, sent.batch_deadline()), ([64, 128, 255, 255, 128, 64, 64], None));
    }

    #[test]
    fn batched_writes_overlap_only_the_previous_epoch() {
        let mut received = ReceivedEpochs::default();
        let epochs = [0, 1, 2].map(|number| {
            let epoch = received.write();
            received.barrier(ack(number, 0).barrier);
            epoch
        });

        assert_eq!(epochs.map(|epoch| received.can_start_batched_write(epoch)), [true, true, false]);
        received.record_write_done(epochs[0], true);
        assert_eq!(received.durable(), Some(ack(0, 1)));
        assert!(received.can_start_batched_write(epochs[2]));
    }

    #[test]
    fn writes_wait_for_earlier_epochs() {
        let mut received = ReceivedEpochs::default();
        let a = received.write();
        let b = received.write();
        received.barrier(ack(0, 0).barrier);

        let c = received.write();
        let can_start = |r: &ReceivedEpochs| {
            [WriteOrdering::Flush, WriteOrdering::Drain, WriteOrdering::None].map(|o| r.can_start_write(c, o))
        };

        assert_eq!((a, can_start(&received)), (b, [false, false, true]));
        received.record_write_done(a, true);
        assert!(!received.should_flush());

        received.record_write_done(b, true);
        assert_eq!(can_start(&received), [false, true, true]);
        assert!(received.should_flush() && !received.should_flush());
        assert_eq!(received.durable(), Some(ack(0, 2)));
        assert_eq!(can_start(&received), [true, true, true]);
        assert_eq!(received.durable(), None);
    }
}
