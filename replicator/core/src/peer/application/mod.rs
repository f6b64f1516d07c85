//! The requests of this node's applications.
//!
//! ```text
//!   write ─▶ generation ─▶ activity log ─▶ range lock ─▶ disk and peer ─▶ completed     (writes, write_completion)
//!   read  ───────────────────────────────▶ range lock ─▶ disk, or peer ─▶ completed     (reads)
//!   flush ─────────────────────────────────────────────▶ disk and barrier ─▶ completed  (flushes)
//! ```
//!
//! A request that cannot proceed waits in [`wait_queues`] or behind a [`displaced`] write, and continues with a [`ApplicationStep`].

mod displaced;
mod flushes;
mod reads;
mod split;
mod wait_queues;
mod write_completion;
mod writes;

use base::invariant::{Checked, ensure};
use block::{IoError, IoErrorKind, Op, Request};
use replicator_formats::wire::ConnectionState as Conn;

use self::displaced::DisplacedWrites;
use self::flushes::Flush;
use self::reads::Read;
use self::split::SplitWrite;
use self::wait_queues::{WaitQueues, WaitReason};
use self::writes::Write;
use crate::peer::api::{InFlightCounts, VolumeEvent, WriteTiming};
use crate::peer::effect::{ApplicationStep, Waiter};
use crate::peer::operation::{FlushKey, OperationId, ReadKey, SplitKey, Table, WriteKey};
use crate::peer::shared::SharedState;
use crate::peer::shared::context::Context;

/// The applications' requests in flight.
#[derive(Debug, Default)]
pub struct ApplicationIo {
    writes: Table<WriteKey, Write>,
    splits: Table<SplitKey, SplitWrite>,
    reads: Table<ReadKey, Read>,
    flushes: Table<FlushKey, Flush>,
    waiters: WaitQueues,
    displaced: DisplacedWrites,
    disk_timing: WriteTiming,
    peer_timing: WriteTiming,
}

/// As in DRBD, a secondary cannot be read, because the primary may have changed the data without updating the secondary.
fn check_request(cx: &Context<'_>, request: &Request) -> Result<(), IoError> {
    let features = cx.features();
    block::check(request, &cx.geometry(), features)?;

    if request.op == Op::Read && features.read_only { Err(IoErrorKind::Fenced.into()) } else { Ok(()) }
}

/// Whether a write or flush must fail because only the peer's disk counts, and the peer cannot report errors. DRBD 8.3 reports them only
/// under protocol C. Logs that once per connection.
fn refuses_unacked_write(cx: &mut Context<'_>) -> bool {
    let refuses = cx.relies_on_peer_disk() && cx.lacks_write_acks();

    if refuses
        && let Some(link) = &mut cx.link
        && !std::mem::replace(&mut link.has_refused_write, true)
    {
        cx.notify(VolumeEvent::WriteAcksUnsupported);
    }
    refuses
}

impl ApplicationIo {
    // Queries.

    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Whether requests wait for the end of a suspension before they start.
    pub fn has_held_requests(&self) -> bool {
        self.waiters.held_count() > 0
    }

    /// Whether writes are waiting for the link, or would be if this node had not gone Ahead.
    pub fn is_congested(&self, shared: &SharedState) -> bool {
        self.waiters.has_any(WaitReason::Link) || shared.state().connection == Conn::Ahead
    }

    pub fn waits_for_peer(&self) -> bool {
        self.writes.values().any(Write::waits_for_peer) || self.reads.values().any(Read::waits_for_peer)
    }

    pub fn counts(&self) -> InFlightCounts {
        let whole_writes = self.writes.values().filter(|write| !write.is_part()).count();
        let others = self.waiters.held_count() + self.splits.len() + self.reads.len() + self.flushes.len();

        InFlightCounts {
            users: (whole_writes + others) as u64,
            peer: self.writes.values().filter(|write| write.waits_for_peer()).count() as u64,
            unacked_peer_requests: 0,
        }
    }

    /// The time that writes have taken on the local disk and on the peer.
    pub fn write_timing(&self) -> [WriteTiming; 2] {
        [self.disk_timing, self.peer_timing]
    }

    // Transitions.

    /// Accepts a request. It completes through [`crate::peer::EngineAction::Finish`].
    pub fn submit(&mut self, cx: &mut Context<'_>, request: Request) -> Checked {
        let checked = check_request(cx, &request);
        if checked.is_err() || request.len == 0 && request.op != Op::Flush {
            cx.finish(request, checked);
            return Ok(());
        }

        let now = cx.now;
        cx.load.record_request(now);

        // A request must not overtake those that are held.
        if cx.is_frozen() || self.has_held_requests() {
            self.waiters.hold(request);
            return Ok(());
        }
        self.start(cx, request)
    }

    fn start(&mut self, cx: &mut Context<'_>, mut request: Request) -> Checked {
        match request.op {
            Op::Read => return self.new_read(cx, request),
            Op::Flush => return self.new_flush(cx, request),
            Op::Map => {
                // Report everything as mapped, because allocation is specific to each disk.
                let state = block::ExtentState::Mapped;
                request.extents = vec![block::Extent { offset: request.offset, len: request.len, state }];
            }
            // A discard is only advice, and both disks must stay the same.
            Op::Discard if cx.replicates_to_peer() && !cx.peer().discards => {}
            op if request.len > split::part_bytes(cx, op) => return self.new_split(cx, request),
            _ => return self.new_write(cx, request, None),
        }

        cx.finish(request, Ok(()));
        Ok(())
    }

    pub fn step(&mut self, cx: &mut Context<'_>, step: ApplicationStep) -> Checked {
        match step {
            ApplicationStep::Resume(Waiter::Write(key)) if self.writes.get(key)?.has_begun() => {
                self.settle_write(cx, key)?;
            }
            ApplicationStep::Resume(Waiter::Write(key)) | ApplicationStep::BeginWrite(key) => {
                self.begin_write(cx, key)?;
            }
            ApplicationStep::Resume(Waiter::Read(key)) | ApplicationStep::StartRead(key) => {
                self.start_read(cx, key)?;
            }
            ApplicationStep::Resume(Waiter::Flush(key)) => self.settle_flush(cx, key)?,

            ApplicationStep::LockWrite(key) => self.lock_write(cx, key)?,
            ApplicationStep::TransmitWrite(key) => self.transmit_write(cx, key)?,
            ApplicationStep::SubmitWriteLocally(key) => self.submit_write(cx, key, None)?,
            ApplicationStep::SettleWrite(key) => self.settle_write(cx, key)?,
            ApplicationStep::FinishWrite(key) => self.finish_write(cx, key)?,
            ApplicationStep::CompleteWrite(key) => self.complete_write(cx, key)?,
            ApplicationStep::RefuseWrite(key) => self.refuse_write(cx, key)?,
            ApplicationStep::SubmitPart(key) => self.submit_next_part(cx, key)?,

            ApplicationStep::LockRead(key) => self.lock_read(cx, key)?,
            ApplicationStep::RetryRead { key, has_failed_repair } => {
                self.retry_read(cx, key, has_failed_repair)?;
            }
            ApplicationStep::RecoverRead(key, error) => self.recover_read(cx, key, error)?,

            ApplicationStep::Thaw => self.thaw(cx)?,
            ApplicationStep::Wake => self.waiters.schedule_wakeup(),
            ApplicationStep::FailHeld => self.fail_held(cx),
            ApplicationStep::ContinueWithoutPeer => self.continue_without_peer(cx),
            ApplicationStep::ResumeAdmitted => _ = self.resume_admitted_writes(cx)?,
            ApplicationStep::ResumeDelayed => _ = self.resume_delayed_writes(cx),
            ApplicationStep::RecheckConflicts => _ = self.resume_all(cx, WaitReason::PeerWrite),
            ApplicationStep::RecheckFlushes => _ = self.resume_all(cx, WaitReason::PeerEpoch),
        }

        Ok(())
    }

    /// Empties a queue. A request that still cannot proceed queues itself again. Returns whether there were any.
    fn resume_all(&mut self, cx: &mut Context<'_>, reason: WaitReason) -> bool {
        let has_any = self.waiters.has_any(reason);

        while let Some(waiter) = self.waiters.pop(reason) {
            cx.emit(ApplicationStep::Resume(waiter));
        }
        has_any
    }

    fn thaw(&mut self, cx: &mut Context<'_>) -> Checked {
        if cx.is_frozen() {
            return Ok(());
        }

        let Some(request) = self.waiters.pop_held() else {
            self.resume_all(cx, WaitReason::Resume);
            return Ok(());
        };

        // The device may have become secondary or smaller in the meantime.
        match check_request(cx, &request) {
            Ok(()) => self.start(cx, request)?,
            Err(error) => cx.finish(request, Err(error)),
        }

        cx.emit(ApplicationStep::Thaw);
        Ok(())
    }

    fn fail_held(&mut self, cx: &mut Context<'_>) {
        while let Some(request) = self.waiters.pop_held() {
            cx.finish(request, Err(IoErrorKind::Fenced.into()));
        }
    }

    // Each of the following returns whether there was progress.

    pub fn resume_after_superblock(&mut self, cx: &mut Context<'_>) -> bool {
        !cx.disk.is_superblock_pending() && self.resume_all(cx, WaitReason::Superblock)
    }

    pub fn resume_after_wakeup(&mut self, cx: &mut Context<'_>) -> bool {
        let is_due = !cx.is_frozen() && self.waiters.take_wakeup();

        if is_due {
            cx.emit(ApplicationStep::Thaw);
        }
        is_due
    }

    /// Resumes the requests that were queued behind a write that is no longer displaced.
    pub fn resume_behind_displaced(&mut self, cx: &mut Context<'_>) -> bool {
        let unblocked = self.displaced.take_unblocked();

        for waiter in &unblocked {
            cx.emit(match *waiter {
                Waiter::Read(key) => ApplicationStep::LockRead(key),
                waiter => ApplicationStep::Resume(waiter),
            });
        }
        !unblocked.is_empty()
    }

    // The loss of the peer.

    /// Marks the writes that were sent to the lost peer as out of sync. Returns whether there were any.
    pub fn record_peer_loss(&mut self, cx: &mut Context<'_>) -> bool {
        for flush in self.flushes.values_mut() {
            flush.record_peer_loss();
        }

        self.record_peer_loss_in_writes(cx)
    }

    /// Resumes the requests that were waiting for the peer.
    fn continue_without_peer(&mut self, cx: &mut Context<'_>) {
        for key in self.reads.keys_where(Read::waits_for_peer) {
            cx.emit(ApplicationStep::StartRead(key));
        }
        for read in self.reads.values_mut() {
            read.record_peer_loss();
        }

        let writes = self.writes.keys_where(Write::is_peer_lost).into_iter().map(Waiter::Write);
        let flushes = self.flushes.iter().map(|(key, _)| Waiter::Flush(key));
        let waiters = Vec::from_iter(writes.chain(flushes));

        // Dequeue these requests first, because each may queue itself again.
        self.waiters.stop_waiting_for_peer(|waiter| match *waiter {
            Waiter::Write(key) => self.writes.find(key).is_some_and(Write::is_peer_lost),
            Waiter::Read(_) => false,
            Waiter::Flush(_) => true,
        });
        for waiter in waiters {
            cx.emit(ApplicationStep::Resume(waiter));
        }
    }

    // The end of the volume.

    /// Takes all requests, except those that are at the disk.
    pub fn take_requests(&mut self) -> Vec<Request> {
        let mut requests = Vec::from_iter(std::iter::from_fn(|| self.waiters.pop_held()));

        requests.extend(
            self.writes
                .values_mut()
                .filter(|write| !write.is_part())
                .filter_map(|write| write.request.take()),
        );
        requests.extend(self.splits.values_mut().filter_map(|split| split.request.take()));
        requests.extend(self.reads.values_mut().filter_map(|read| read.request.take()));
        requests.extend(self.flushes.values_mut().filter_map(|flush| flush.request.take()));
        requests
    }

    /// Whether a disk request is an application's own, which must be completed.
    pub fn owns_request(&self, id: OperationId) -> bool {
        match id {
            OperationId::Write(key) => !self.writes.find(key).is_some_and(Write::is_part),
            OperationId::Read(_) | OperationId::Flush(_) => true,
            _ => false,
        }
    }

    pub fn contains(&self, id: OperationId) -> bool {
        match id {
            OperationId::Write(key) => self.writes.contains(key),
            OperationId::Read(key) => self.reads.contains(key),
            OperationId::Flush(key) => self.flushes.contains(key),
            _ => false,
        }
    }

    pub fn check_invariants(&self, shared: &SharedState) -> Checked {
        let waiters =
            Vec::from_iter(self.waiters.iter().chain(self.displaced.blocked()).map(|waiter| match waiter {
                Waiter::Write(key) => OperationId::from(key),
                Waiter::Read(key) => key.into(),
                Waiter::Flush(key) => key.into(),
            }));

        for (index, id) in waiters.iter().enumerate() {
            ensure(self.contains(*id), "a waiting request exists")?;
            ensure(!waiters[..index].contains(id), "a request waits in one queue")?;
        }

        for (key, write) in self.writes.iter() {
            write.check_invariants(key, shared)?;
        }
        ensure(!self.has_held_requests() || shared.is_frozen(), "requests are held only while I/O is frozen")
    }
}

impl Drop for ApplicationIo {
    /// The thread is stopping, so the requests' submitters are gone too.
    fn drop(&mut self) {
        for request in self.take_requests() {
            request.abandon();
        }
    }
}
