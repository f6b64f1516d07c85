//! A task: one command from its arrival to its status, including the background work of commands that reply early.
//!
//! ```text
//!   Start
//!     ▼ checks in the order of SAM-5 5.3: unit attention, reservation, sanitize, ready, writable, CDB
//!   handler ──▶ reply, or a CommandJob that is stepped until it is done
//! ```
//!
//! A task may be dropped at any time, except while one of its operations is running. Dropping it releases its range locks.

mod cluster_wait;
mod durable_operation;

use std::sync::Arc;

use base::Mono;
use block::{IoError, IoErrorKind};
use cluster_wait::ClusterWait;
use durable_operation::DurableOperation;

use crate::scsi::commands::{self, copy};
use crate::scsi::context::{CommandContext, InventoryResults};
use crate::scsi::handler::{CommandEntry, CommandJob, HandlerOutcome, MediumAccess, check_cdb, finish};
use crate::scsi::inventory::LunInventory;
use crate::scsi::logical_unit::cluster::shared_writes::PollWait;
use crate::scsi::nexus::{AttachedNexus, ItNexusLun};
use crate::scsi::range_lock::RangeLockTicket;
use crate::scsi::sense::{Asc, CommandError, Sense, SenseKey};
use crate::scsi::step::retry_later;
use crate::scsi::transfer::ReadWriteTransfer;
use crate::scsi::{Command, LogicalUnit, Status, StepContext, TaskInput, TaskStep};

enum TaskStage {
    Start,
    Transfer(ReadWriteTransfer),
    Job(Box<dyn CommandJob>),
    Ended,
}

/// One command in execution. The engine stores it by value in a slab.
pub struct Task {
    attached: Arc<AttachedNexus>,
    command: Command,
    prepared: InventoryResults,
    range_lock: Option<RangeLockTicket>,
    stage: TaskStage,
    replied: bool,
    /// What the running operation forces to stable storage.
    durable_operation: Option<DurableOperation>,
    cluster_wait: Option<Box<ClusterWait>>,
    /// When the task first reached a shared LUN.
    arrived_at: Option<Mono>,
    transfer_len: Option<u64>,
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Task(cdb {:02x?})", self.command.cdb)
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if let Some(ticket) = self.range_lock.take() {
            self.attached.unit.ranges.release(ticket);
        }
    }
}

impl Task {
    /// Creates a task for `command`, received through `lun`.
    pub fn new(lun: &mut ItNexusLun, command: Command, inventory: &dyn LunInventory) -> Task {
        let prepared = match command.cdb.first() {
            Some(0xa0) => InventoryResults::Luns(inventory.luns()),
            Some(0x83) => copy::prepare(&command, inventory),
            _ => InventoryResults::None,
        };

        let attached = Arc::clone(&lun.attached);
        Task {
            attached,
            command,
            prepared,
            range_lock: None,
            stage: TaskStage::Start,
            replied: false,
            durable_operation: None,
            cluster_wait: None,
            arrived_at: None,
            transfer_len: None,
        }
    }

    /// Advances the task with `input`. After [`TaskStep::Done`] or [`TaskStep::Finished`], the task has ended.
    pub fn step(&mut self, cx: &StepContext<'_>, input: TaskInput) -> TaskStep {
        let input = match self.durable_operation.take() {
            None => input,
            Some(durable_operation) => durable_operation.account_result(&self.attached, input),
        };

        let input = match self.attached.unit.cluster_link.get() {
            None => input,
            Some(link) => match ClusterWait::before(&mut self.cluster_wait, link, cx, input) {
                Ok(input) => input,
                Err(wait_step) => return wait_step,
            },
        };

        if matches!(self.stage, TaskStage::Start)
            && let Some(step) = self.attached.await_predecessor(cx, &self.command.cdb)
        {
            return step;
        }

        if matches!(self.stage, TaskStage::Start)
            && (self.attached.unit.is_shared() || matches!(self.prepared, InventoryResults::Copy(_)))
            && let Some(step) = self.await_polls(cx)
        {
            return step;
        }

        let mut call = CommandContext {
            attached: &self.attached,
            command: &mut self.command,
            prepared: &mut self.prepared,
            cx,
            range_lock: &mut self.range_lock,
            transfer_len: self.transfer_len,
        };

        let result = advance(&mut self.stage, &mut call, input);
        self.transfer_len = call.transfer_len;

        let step = self.resolve_step(result);
        if let (TaskStep::Persist, Some(link)) = (&step, self.attached.unit.cluster_link.get()) {
            return ClusterWait::persist(&mut self.cluster_wait, link, cx);
        }

        self.durable_operation = DurableOperation::of(&self.attached, &step);
        step
    }

    /// Delays a command that reads or writes shared LUNs. See [`crate::scsi::shared_writes`].
    fn await_polls(&mut self, cx: &StepContext<'_>) -> Option<TaskStep> {
        let is_unreachable = |unit: &Arc<LogicalUnit>| {
            !Arc::ptr_eq(unit, &self.attached.unit) && unit.is_shared() && !unit.is_served()
        };
        if self.prepared.units().any(is_unreachable) {
            self.prepared = InventoryResults::Copy(Box::new(Err(copy::not_reachable())));
        }

        let uses_medium = commands::find(&self.command.cdb).is_some_and(|entry| {
            entry.needs.medium && matches!(entry.access, MediumAccess::Read | MediumAccess::Write)
        });
        let own_unit = uses_medium.then_some(&self.attached.unit);

        let wait = own_unit
            .into_iter()
            .chain(self.prepared.units())
            .find_map(|unit| unit.await_poll(cx, &mut self.arrived_at))?;
        Some(match wait {
            PollWait::Waker => TaskStep::Wait,
            PollWait::Timer => retry_later(cx),
        })
    }

    /// Reports the result of an aborted task's operation. The task is not stepped any more, but a failed flush also affects the other
    /// nexuses, so they must still be notified.
    pub fn aborted_io_completed(&mut self, result: Result<(), IoError>) {
        // The abort cancels a request that waits at a frozen gate, as during a snapshot. It has not reached the device, and lost nothing.
        if let (Some(durable_operation), Err(error)) = (self.durable_operation.take(), result)
            && error.kind != IoErrorKind::Frozen
        {
            durable_operation.record_unreported_failure(&self.attached, error);
        }
    }

    /// Reports that the task's operation will fail without reaching the device. Such a failure loses no data of other nexuses, so it
    /// is not counted as a flush failure.
    pub fn not_submitted(&mut self) {
        self.durable_operation = None;
    }

    /// Whether the task must keep running after its command is aborted, its session ends or its LUN is reset (SBC-3 4.11: a
    /// sanitize operation continues). Its reply is then discarded.
    pub fn outlives_abort(&self) -> bool {
        matches!(&self.stage, TaskStage::Job(job) if job.outlives_abort())
    }

    /// Whether the task only publishes or persists a change that has already been made. It touches no medium, and must run to
    /// completion even if its nexus is fenced.
    pub fn settles(&self) -> bool {
        matches!(&self.stage, TaskStage::Job(job) if job.settles())
    }

    /// Whether the task also reads or writes this other LUN, as a copy does.
    pub fn names(&self, unit: &LogicalUnit) -> bool {
        matches!(&self.stage, TaskStage::Job(job) if job.names(unit))
            || self.prepared.units().any(|named| std::ptr::eq(&**named, unit))
    }

    fn resolve_step(&mut self, result: Result<TaskStep, CommandError>) -> TaskStep {
        let step = match result {
            Ok(step) => step,
            Err(_) if self.replied => TaskStep::Finished,
            Err(refusal) => {
                let out = self.command.expected_out;
                let len = match self.transfer_len {
                    Some(len) if out > 0 => len,
                    _ => u64::from(out),
                };

                TaskStep::Done(refusal.reply(self.attached.unit.descriptor_sense(), len))
            }
        };

        match step {
            TaskStep::Reply(_) => self.replied = true,
            TaskStep::Done(_) | TaskStep::Finished => {
                self.stage = TaskStage::Ended;
                if let Some(ticket) = self.range_lock.take() {
                    self.attached.unit.ranges.release(ticket);
                }
            }
            _ => {}
        }

        step
    }
}

/// Runs one step of the current stage, which may advance the stage.
fn advance(
    stage: &mut TaskStage,
    call: &mut CommandContext<'_>,
    input: TaskInput,
) -> Result<TaskStep, CommandError> {
    if matches!(stage, TaskStage::Start) {
        *stage = match dispatch_command(call)? {
            HandlerOutcome::Transfer(transfer) => TaskStage::Transfer(transfer),
            HandlerOutcome::Job(job) => TaskStage::Job(job),
            HandlerOutcome::Wait => return Ok(TaskStep::Wait),
            outcome => return Ok(TaskStep::Done(finish(outcome, call))),
        };
        return step_stage(stage, call, TaskInput::Start);
    }
    step_stage(stage, call, input)
}

fn step_stage(
    stage: &mut TaskStage,
    call: &mut CommandContext<'_>,
    input: TaskInput,
) -> Result<TaskStep, CommandError> {
    match stage {
        TaskStage::Transfer(transfer) => transfer.step(call, input),
        TaskStage::Job(job) => job.step(call, input),
        TaskStage::Start | TaskStage::Ended => Ok(TaskStep::Finished),
    }
}

fn dispatch_command(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let entry = commands::find(&call.command.cdb);
    admit(call, entry)?;

    let Some(entry) = entry else { return Err(unsupported_command(call.command.cdb.first().copied())) };
    check_cdb(entry, &call.command.cdb)?;
    (entry.handler)(call)
}

/// Checks unit attentions, reservations, sanitize, readiness and write protection. A nexus that has passed all checks at the
/// LUN's current epoch needs only one atomic load.
fn admit(call: &mut CommandContext<'_>, entry: Option<&CommandEntry>) -> Result<(), CommandError> {
    let unit = call.unit();
    let epoch = unit.epoch();
    let class = entry.and_then(CommandEntry::class);
    if class.is_some_and(|write| call.attached.checks_passed_at(write, epoch)) {
        return Ok(());
    }

    let needs = entry.map(|e| e.needs).unwrap_or_default();
    let mut state = unit.lock();
    let conflicts =
        entry.is_some() && state.reservations.lock().view(&call.attached.nexus).conflicts(call.cdb());

    if !needs.ignores_attention
        && let Some(attentions) = state.nexuses.get_mut(&call.attached.nexus.id).map(|n| &mut n.attentions)
    {
        // A reservation conflict ranks below resets and above every other condition (SAM-5 5.3.3).
        let pending = if conflicts { attentions.take_reset() } else { attentions.take() };
        if let Some(asc) = pending {
            return Err(Sense::new(SenseKey::UnitAttention, asc).into());
        }
    }

    if conflicts {
        return Err(CommandError::Status(Status::ReservationConflict));
    }

    let Some(entry) = entry else { return Ok(()) };
    if !entry.is_supported_by(&state.config) {
        return Err(unsupported_command(entry.service_action.map(|_| entry.opcode())));
    }

    let deferred = state
        .nexuses
        .get_mut(&call.attached.nexus.id)
        .and_then(|n| n.deferred.take_if(|_| !needs.ignores_attention));
    if let Some(sense) = deferred {
        return Err(sense.into());
    }

    state.alua.state(call.attached.nexus.target.portal_group).admit(call.cdb())?;
    state.admit_on_standby(call.cdb())?;
    if needs.medium {
        state.loaded()?;
    }

    if !needs.during_sanitize {
        state.reservations.activity().refusal()?;
    }

    if needs.writable
        || (entry.changes_shared_settings(call.cdb()) && state.is_write_protected(call.attached.nexus.id))
    {
        state.writable(call.attached.nexus.id)?;
    }

    if needs.writable {
        unit.lending().record_writer(call.attached.host);
    }

    if let Some(write) = class {
        call.attached.mark_checks_passed(write, epoch);
    }
    Ok(())
}

/// The error for an unsupported command. If `known` is an operation code in the command table, the error points at the service action.
/// Otherwise it reports an invalid operation code.
fn unsupported_command(known: Option<u8>) -> CommandError {
    match known {
        Some(opcode) if commands::known_opcode(opcode) => Sense::field_bit(1, 4).into(),
        _ => Sense::illegal(Asc::INVALID_OPERATION_CODE).into(),
    }
}
