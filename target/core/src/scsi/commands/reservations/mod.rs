//! RESERVE, RELEASE, and PERSISTENT RESERVE IN and OUT.

mod proposal;

use std::sync::Arc;

use block::IoError;
use proposal::ProposalJob;

use crate::scsi::cdb::{be16, be32};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{
    CommandEntry, CommandHandler, CommandJob, HandlerOutcome, MediumAccess, Preconditions, UNIT, finish,
};
use crate::scsi::logical_unit::shared_disk::SharedDiskState;
use crate::scsi::reservation::{ReservationEffect, ReservationError, Reservations, TransportId};
use crate::scsi::sense::{Asc, CommandError, Sense, SenseKey};
use crate::scsi::{AbortScope, NexusId, TaskInput, TaskStep};

/// Only disks can be reserved.
const NEEDS: Preconditions = Preconditions { allows_any_lun_kind: false, ..UNIT };
/// The service action code of PREEMPT AND ABORT.
const PREEMPT_AND_ABORT: u8 = 0x05;
/// Maximum size of a PERSISTENT RESERVE OUT parameter list: one TransportID for each possible registration.
const PARAMETERS_MAX: usize = 28 + base::limits::REGISTRATIONS_MAX * TransportId::BYTES_MAX;

const fn entry(
    service_action: Option<u16>,
    name: &'static str,
    usage: &'static [u8],
    handler: CommandHandler,
) -> CommandEntry {
    CommandEntry {
        service_action,
        name,
        usage,
        access: MediumAccess::CheckedByHandler,
        needs: NEEDS,
        timeout_seconds: 10,
        handler,
    }
}

/// Builds an entry for PERSISTENT RESERVE IN or OUT. CDB USAGE DATA contains the service action itself.
macro_rules! persistent {
    (in $action:literal, $name:literal) => {
        entry(
            Some($action),
            concat!("PERSISTENT RESERVE IN, ", $name),
            &[0x5e, $action, 0, 0, 0, 0, 0, 0xff, 0xff, 0x04],
            handle_pr_in,
        )
    };
    (out $action:literal, $name:literal) => {
        entry(
            Some($action),
            concat!("PERSISTENT RESERVE OUT, ", $name),
            &[0x5f, $action, 0xff, 0, 0, 0xff, 0xff, 0xff, 0xff, 0x04],
            handle_pr_out,
        )
    };
}

/// The fields for extent reservations in RESERVE(6) and RELEASE(6) are ignored if EXTENT is 0 (SPC-2 7.21).
pub(crate) const COMMANDS: &[CommandEntry] = &[
    entry(None, "RESERVE(6)", &[0x16, 0, 0xff, 0xff, 0xff, 0x04], reserve),
    entry(None, "RELEASE(6)", &[0x17, 0, 0xff, 0xff, 0xff, 0x04], release),
    entry(None, "RESERVE(10)", &[0x56, 0, 0xff, 0xff, 0, 0, 0, 0xff, 0xff, 0x04], reserve),
    entry(None, "RELEASE(10)", &[0x57, 0, 0xff, 0xff, 0, 0, 0, 0xff, 0xff, 0x04], release),
    persistent!(in 0x00, "READ KEYS"),
    persistent!(in 0x01, "READ RESERVATION"),
    persistent!(in 0x02, "REPORT CAPABILITIES"),
    persistent!(in 0x03, "READ FULL STATUS"),
    persistent!(out 0x00, "REGISTER"),
    persistent!(out 0x01, "RESERVE"),
    persistent!(out 0x02, "RELEASE"),
    persistent!(out 0x03, "CLEAR"),
    persistent!(out 0x04, "PREEMPT"),
    persistent!(out 0x05, "PREEMPT AND ABORT"),
    persistent!(out 0x06, "REGISTER AND IGNORE EXISTING KEY"),
    persistent!(out 0x07, "REGISTER AND MOVE"),
];

impl From<ReservationError> for CommandError {
    fn from(refused: ReservationError) -> Self {
        let sense = match refused {
            ReservationError::Conflict => {
                return CommandError::Status(crate::scsi::Status::ReservationConflict);
            }
            ReservationError::InvalidFieldInCdb(byte, None) => Sense::field(usize::from(byte)),
            ReservationError::InvalidFieldInCdb(byte, Some(bit)) => Sense::field_bit(usize::from(byte), bit),
            ReservationError::InvalidFieldInParameters(byte, None) => Sense::parameter(usize::from(byte)),
            ReservationError::InvalidFieldInParameters(byte, Some(bit)) => {
                Sense::parameter_bit(usize::from(byte), bit)
            }
            ReservationError::ParameterListLength => Sense::illegal(Asc::PARAMETER_LIST_LENGTH),
            // INVALID RELEASE OF PERSISTENT RESERVATION
            ReservationError::InvalidRelease => Sense::illegal(Asc(0x2604)),
            ReservationError::NoRegistrationResources => {
                Sense::illegal(Asc::INSUFFICIENT_REGISTRATION_RESOURCES)
            }
        };
        sense.into()
    }
}

/// Changes the reservations, and advances the epoch of each of the disk's LUNs if access rights changed. Returns `None` while
/// another change is being persisted; the command must wait for it.
fn change<T>(
    call: &CommandContext<'_>,
    f: impl FnOnce(&mut Reservations) -> Result<T, ReservationError>,
) -> Result<Option<T>, CommandError> {
    change_of(&reservations(call), call, f)
}

/// Like `change`, for reservations that the caller has already looked up. A LUN's reservations can be replaced at any time.
fn change_of<T>(
    shared: &SharedDiskState,
    call: &CommandContext<'_>,
    f: impl FnOnce(&mut Reservations) -> Result<T, ReservationError>,
) -> Result<Option<T>, CommandError> {
    let mut reservations = shared.lock();
    if reservations.wait_if_busy(call.cx.waker) {
        return Ok(None);
    }

    let before = reservations.epoch();
    let result = f(&mut reservations);
    let changed = reservations.epoch() != before;
    drop(reservations);

    if changed {
        shared.advance_epoch();
    }

    Ok(Some(result?))
}

fn reservations(call: &CommandContext<'_>) -> Arc<SharedDiskState> {
    Arc::clone(&call.unit().lock().reservations)
}

fn reserve(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    if call.unit().cluster_link.get().is_some() {
        return Ok(ProposalJob::job(|r, call, _| r.reserve(&call.attached.nexus, call.cdb()), Vec::new()));
    }

    let done = change(call, |r| r.reserve(&call.attached.nexus, call.cdb()))?;
    Ok(done.map_or(HandlerOutcome::Wait, |()| HandlerOutcome::Good))
}

fn release(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    if call.unit().cluster_link.get().is_some() {
        return Ok(ProposalJob::job(|r, call, _| r.release(&call.attached.nexus, call.cdb()), Vec::new()));
    }

    let done = change(call, |r| r.release(&call.attached.nexus, call.cdb()))?;
    Ok(done.map_or(HandlerOutcome::Wait, |()| HandlerOutcome::Good))
}

fn handle_pr_in(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let shared = reservations(call);
    let mut reservations = shared.lock();
    if reservations.wait_if_busy(call.cx.waker) {
        return Ok(HandlerOutcome::Wait);
    }

    let bytes = reservations.handle_pr_in(&call.attached.nexus, call.cdb())?;
    let unwritten = reservations.unwritten();
    drop(reservations);

    let allocation_len = u32::from(be16(call.cdb(), 7));
    match unwritten {
        None => Ok(HandlerOutcome::Data { bytes, allocation_len }),
        Some(ticket) => {
            Ok(HandlerOutcome::Job(Box::new(DeferredReportJob { shared, bytes, allocation_len, ticket })))
        }
    }
}

/// A PERSISTENT RESERVE IN reply that was built while stable storage may hold a different state. The job persists the state before it
/// sends the reply, so that a crash cannot undo the reported state.
#[derive(Debug)]
struct DeferredReportJob {
    shared: Arc<SharedDiskState>,
    bytes: Vec<u8>,
    allocation_len: u32,
    ticket: u64,
}

impl CommandJob for DeferredReportJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        let TaskInput::Persisted(result) = input else { return Ok(TaskStep::Persist) };
        result.map_err(persist_error)?;
        self.shared.lock().persisted(self.ticket);

        let outcome = HandlerOutcome::Data {
            bytes: std::mem::take(&mut self.bytes),
            allocation_len: self.allocation_len,
        };

        Ok(TaskStep::Done(finish(outcome, call)))
    }
}

fn persist_error(error: IoError) -> CommandError {
    tracing::error!(%error, "could not write persistent reservations to stable storage");
    Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE).into()
}

fn handle_pr_out(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let len = be32(call.cdb(), 5) as usize;
    let data = call.parameter_list(len, PARAMETERS_MAX)?;
    if call.unit().cluster_link.get().is_some() {
        return Ok(ProposalJob::job(
            |r, call, data| r.handle_pr_out(&call.attached.nexus, call.cdb(), data).map(drop),
            data,
        ));
    }

    let nexus = &call.attached.nexus;
    let cdb = call.cdb();
    let shared = reservations(call);
    let Some(effect) = change_of(&shared, call, |r| r.propose(|r| r.handle_pr_out(nexus, cdb, &data)))?
    else {
        return Ok(HandlerOutcome::Wait);
    };

    let aborts = cdb.get(1).is_some_and(|b| b & 0x1f == PREEMPT_AND_ABORT);
    if effect.persist.is_none() {
        shared.raise_attentions(&effect.attentions);
        if effect.abort.is_empty() {
            return Ok(HandlerOutcome::Good);
        }
    }

    Ok(HandlerOutcome::Job(Box::new(CommitJob { shared, effect, aborts })))
}

/// The steps before GOOD: first the change becomes durable and takes effect, and then the preempted nexuses' tasks are aborted.
/// They run to completion even if the command is aborted.
#[derive(Debug)]
struct CommitJob {
    shared: Arc<SharedDiskState>,
    effect: ReservationEffect,
    aborts: bool,
}

impl CommitJob {
    fn persisted(
        &mut self,
        ticket: u64,
        result: Result<(), IoError>,
        nexus: NexusId,
    ) -> Result<(), CommandError> {
        if let Err(error) = result {
            self.shared.discard_pending();
            return Err(persist_error(error));
        }

        // A port that lost its registration may have reconnected with a new session in the meantime.
        let lost = self.shared.commit(ticket);
        self.shared.raise_attentions(&self.effect.attentions);

        if self.aborts {
            self.effect.abort = lost.into_iter().filter(|id| *id != nexus).collect();
        }
        Ok(())
    }
}

impl Drop for CommitJob {
    fn drop(&mut self) {
        if self.effect.persist.is_some() {
            self.shared.discard_pending();
        }
    }
}

impl CommandJob for CommitJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        if let TaskInput::Persisted(result) = input
            && let Some(ticket) = self.effect.persist.take()
        {
            self.persisted(ticket, result, call.attached.nexus.id)?;
        }

        if self.effect.persist.is_some() {
            return Ok(TaskStep::Persist);
        }
        if !self.effect.abort.is_empty() {
            return Ok(TaskStep::Abort(AbortScope::Nexuses(std::mem::take(&mut self.effect.abort))));
        }

        Ok(TaskStep::Done(call.good_reply()))
    }

    fn outlives_abort(&self) -> bool {
        true
    }

    fn settles(&self) -> bool {
        true
    }
}
