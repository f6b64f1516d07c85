//! Application flushes, which make all completed writes durable on both nodes.
//!
//! An initiator may write through one primary and flush through the other. A peer flushes its whole disk for a barrier, but only if the
//! epoch has a write. The flush therefore adds an empty write, if the peer accepts one.

use base::invariant::{Checked, require};
use block::{IoErrorKind, Request};
use replicator_formats::wire::packet::DataHead;
use replicator_formats::wire::{DataPacket, DpFlags, Extent, Protocol, Role};

use super::wait_queues::WaitReason;
use super::{ApplicationIo, refuses_unacked_write};
use crate::peer::effect::{ApplicationStep, Effect, Waiter};
use crate::peer::epochs::WriteEpoch;
use crate::peer::operation::{EMPTY_WRITE_ID, FlushKey};
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::generations;

/// Why a flush does not cover the peer's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerFailure {
    ConnectionLost,
    DiskError,
}

#[derive(Debug)]
pub struct Flush {
    /// `None` while the request is at the disk.
    pub(super) request: Option<Request>,
    /// The number of completed writes that the flush covers.
    covers: u64,
    /// The epoch that must be durable on the peer.
    epoch: Option<WriteEpoch>,
    /// The protocol lets the flush complete without the peer, provided that the local disk stays up to date.
    skips_peer: bool,
    peer_failure: Option<PeerFailure>,
    /// The peer may have received the flush as a resync source, whose disk can stay up to date after an error.
    overlaps_resync: bool,
    /// The number of the peer's writes that the flush covers here.
    peer_writes: u64,
    /// `epoch` covers all of those on the peer's disk too. On a primary, some may still have been in flight.
    covers_peer_disk: bool,
}

impl Flush {
    /// Records that the peer was lost and may lack some writes.
    pub fn record_peer_loss(&mut self) {
        if self.epoch.take().is_some() {
            self.peer_failure.get_or_insert(PeerFailure::ConnectionLost);
        }
    }

    /// If the valid data is elsewhere, the next resync overwrites this node's copy, even if it was flushed.
    fn has_valid_copy(&self, cx: &mut Context<'_>) -> bool {
        if self.peer_failure == Some(PeerFailure::DiskError) {
            return cx.has_data() && !(self.overlaps_resync && cx.has_up_to_date_peer());
        }

        cx.has_data() || cx.replicates_to_peer() && !refuses_unacked_write(cx)
    }
}

fn send_empty_write(cx: &mut Context<'_>) {
    let Some((link, extent)) = cx.link.as_deref_mut().zip(Extent::new(0, 0)) else { return };
    link.sent.empty_write();
    cx.expect_reply();

    let seq = cx.reports.next_seq();
    let flags = DpFlags::FLUSH | DpFlags::SYNC | DpFlags::SEND_WRITE_ACK;
    cx.send(DataPacket::Data(DataHead { extent, id: EMPTY_WRITE_ID, seq, flags }));
}

impl ApplicationIo {
    pub(super) fn new_flush(&mut self, cx: &mut Context<'_>, request: Request) -> Checked {
        let relies_on_peer = cx.relies_on_peer_disk();
        let is_peer_primary = cx.state().peer == Role::Primary;

        // Protocols A and B wait for the peer's disk only if the peer may consider it the only valid copy.
        let skips_peer = !relies_on_peer && matches!(cx.protocol(), Some(Protocol::A | Protocol::B));

        // No barrier covers the peer's own writes, or what a node without data wrote on an earlier connection.
        let has_uncovered_writes =
            is_peer_primary || relies_on_peer || cx.disk.peer_writes.needs_peer_flush();
        let needs_barrier =
            has_uncovered_writes && !skips_peer && cx.link.is_some() && cx.replicates_to_peer();
        let forces_barrier = needs_barrier && cx.peer().empty_writes;
        let has_sent_nothing = cx.link.as_ref().is_some_and(|link| link.sent.is_unused());

        if forces_barrier {
            send_empty_write(cx);
        } else if needs_barrier && !cx.has_data() && (is_peer_primary || has_sent_nothing) {
            // Those writes may not be durable on any up-to-date disk.
            cx.finish(request, Err(IoErrorKind::Medium.into()));
            return Ok(());
        }

        let epoch = cx.link.as_ref().filter(|_| !skips_peer).and_then(|link| link.sent.newest());
        let barrier = cx.link.as_mut().and_then(|link| link.sent.close());
        cx.send_barrier(barrier);

        let key = self.flushes.insert(Flush {
            request: None,
            covers: cx.disk.unflushed.completed_count(),
            epoch,
            skips_peer,
            peer_failure: None,
            overlaps_resync: relies_on_peer,
            peer_writes: cx.disk.peer_writes.peer_writes(),
            covers_peer_disk: forces_barrier && !is_peer_primary,
        });

        if !cx.has_disk() {
            return self.flush_done(cx, key, request, true);
        }
        cx.submit(key, request);
        Ok(())
    }

    pub fn flush_done(
        &mut self,
        cx: &mut Context<'_>,
        key: FlushKey,
        request: Request,
        is_ok: bool,
    ) -> Checked {
        let flush = self.flushes.get_mut(key)?;
        flush.request = Some(request);

        if !is_ok {
            cx.emit(Effect::FailDisk);
            cx.emit(ApplicationStep::Resume(Waiter::Flush(key)));
            return Ok(());
        }

        cx.disk.unflushed.record_flush(flush.covers);
        cx.disk.peer_writes.record_local_flush(flush.peer_writes);
        self.settle_flush(cx, key)
    }

    /// DRBD acknowledges the barrier even if its disk has failed, so this reply is the only sign of the error.
    pub fn empty_write_failed(&mut self, cx: &Context<'_>) {
        for flush in self.flushes.values_mut().filter(|_| !cx.peer().ordered_disk_errors) {
            flush.peer_failure = Some(PeerFailure::DiskError);
        }
    }

    /// Completes a flush if both disks have finished and nothing else must happen first.
    pub(super) fn settle_flush(&mut self, cx: &mut Context<'_>, key: FlushKey) -> Checked {
        let flush = self.flushes.get(key)?;
        let mut wait = |reason| {
            self.waiters.push(reason, Waiter::Flush(key));
            Ok(())
        };
        if flush.request.is_none() {
            return Ok(());
        }

        let is_durable_on_peer = |epoch| cx.link.as_ref().is_some_and(|link| link.sent.is_durable(epoch));
        if !flush.epoch.is_none_or(is_durable_on_peer) {
            return wait(WaitReason::PeerEpoch);
        }
        if flush.covers_peer_disk && flush.peer_failure.is_none() {
            cx.disk.peer_writes.record_peer_flush(flush.peer_writes);
        }

        let has_valid_copy = flush.has_valid_copy(cx);
        let is_unconfirmed = flush.skips_peer || flush.peer_failure.is_some();

        // If the data is durable only on this disk, the disk must record a new generation before the flush completes.
        if flush.peer_failure.is_some() || !cx.replicates_to_peer() {
            if cx.is_frozen() {
                return wait(WaitReason::Resume);
            }

            if cx.state().role == Role::Primary && cx.disk.peer_writes.needs_peer_flush() {
                generations::schedule_if_alone(cx);
            }

            if !generations::ensure_recorded(cx) {
                return wait(WaitReason::Superblock);
            }
        }

        let request = require(self.flushes.remove(key)?.request, "a flush completes after its disk request")?;
        if has_valid_copy && is_unconfirmed && cx.relies_on_peer_disk() {
            // The peer has the only valid copy, and has not confirmed the flush.
            return self.new_flush(cx, request);
        }

        cx.finish(request, if has_valid_copy { Ok(()) } else { Err(IoErrorKind::Medium.into()) });
        Ok(())
    }
}
