//! A task: one command from its arrival to its status, including the background work of commands that reply early.
//!
//! ```text
//!   Start
//!     ▼ checks in the order of SAM-5 5.3: unit attention, reservation, sanitize, ready, writable, CDB
//!   handler ──▶ reply, or a CommandJob that is stepped until it is done
//! ```
//!
//! A task may be dropped at any time, except while one of its operations is running. Dropping it releases its range locks.

use std::sync::Arc;

use base::Mono;
use block::IoError;

use crate::cluster::ClusterWait;
use crate::flush_errors::DurableOperation;
use crate::nexus::{AttachedNexus, ItNexusLun};
use crate::opcodes::{self, CommandEntry, MediumAccess};
use crate::range_lock::{ByteRange, RangeAccess, RangeLockTicket};
use crate::read_write::ReadWriteTransfer;
use crate::sense::{Asc, CommandError, Sense, SenseKey};
use crate::{Command, DataIn, LogicalUnit, NexusId, ScsiReply, Status, StepContext, TaskInput, TaskStep};

/// Executes a command, or returns the job that does.
pub(crate) type CommandHandler = fn(&mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError>;

/// A handler's context.
pub(crate) struct CommandContext<'a> {
    pub(crate) attached: &'a Arc<AttachedNexus>,
    pub(crate) command: &'a mut Command,
    /// The target's inventory data, collected when the command arrived.
    pub(crate) prepared: &'a mut InventoryResults,
    pub(crate) cx: &'a StepContext<'a>,
    /// The range lock that the task holds or waits for. It is released when the task ends.
    pub(crate) range_lock: &'a mut Option<RangeLockTicket>,
    /// The command's transfer length, once known. Used for the residual if the command fails.
    pub(crate) transfer_len: Option<u64>,
}

impl CommandContext<'_> {
    pub(crate) fn unit(&self) -> &Arc<LogicalUnit> {
        &self.attached.unit
    }

    pub(crate) fn nexus_id(&self) -> NexusId {
        self.attached.nexus.id
    }

    pub(crate) fn cdb(&self) -> &[u8] {
        &self.command.cdb
    }

    /// Returns a contiguous parameter list of `len` bytes, which must not exceed `max`. An initiator that sends less than it
    /// declares is refused (SPC-4 4.3.1, FCP-4 9.4.2).
    pub(crate) fn parameter_list(&mut self, len: usize, max: usize) -> Result<Vec<u8>, Sense> {
        self.transfer_len = Some(len as u64);
        if len > max {
            return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH));
        }

        let mut out = Vec::with_capacity(len);
        for b in &self.command.data_out {
            out.extend_from_slice(&b[..b.len().min(len - out.len())]);
        }

        if out.len() < len { Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH)) } else { Ok(out) }
    }

    /// Requests a lock on the byte `range`. Returns true if it is granted immediately. Otherwise the caller must return
    /// [`TaskStep::Wait`].
    pub(crate) fn lock_range(&mut self, range: ByteRange, access: RangeAccess) -> bool {
        self.release_range();
        let (ticket, held) = self.attached.unit.ranges.acquire(range, access, self.cx.waker);
        *self.range_lock = Some(ticket);
        held
    }

    /// Whether the lock requested with [`CommandContext::lock_range`] has been granted.
    pub(crate) fn is_range_locked(&self) -> bool {
        self.range_lock.is_some_and(|t| self.attached.unit.ranges.granted(t))
    }

    /// GOOD with parameter data, truncated to the allocation length (SPC-4 4.2.5.6) and to what the initiator accepts.
    pub(crate) fn data(&self, mut bytes: Vec<u8>, allocation_len: u32) -> ScsiReply {
        bytes.truncate(allocation_len as usize);
        let transfer_len = bytes.len() as u64;
        bytes.truncate(self.command.expected_in as usize);
        ScsiReply { status: Status::Good, sense: None, data_in: DataIn::Bytes(bytes), transfer_len }
    }

    /// GOOD without data. The data that the command consumes counts as transferred.
    pub(crate) fn good_reply(&self) -> ScsiReply {
        let transfer_len = self.transfer_len.unwrap_or(0);
        ScsiReply { status: Status::Good, sense: None, data_in: DataIn::None, transfer_len }
    }

    /// Releases the range lock.
    pub(crate) fn release_range(&mut self) {
        if let Some(ticket) = self.range_lock.take() {
            self.attached.unit.ranges.release(ticket);
        }
    }
}

/// The results of the inventory queries made when the task was created.
#[derive(Debug, Default)]
pub(crate) enum InventoryResults {
    /// The command needed no query.
    #[default]
    None,
    /// The LUNs that the nexus may use.
    Luns(Vec<u64>),
    /// The parameter list of an EXTENDED COPY with its LUNs resolved, or why it is refused. `None` if the list is empty.
    Copy(Box<Result<Option<crate::copy::CopyParameterList>, Sense>>),
}

impl InventoryResults {
    /// The LUNs that a copy names.
    fn units(&self) -> impl Iterator<Item = &Arc<LogicalUnit>> {
        let list = match self {
            InventoryResults::Copy(list) => list.as_ref().as_ref().ok().and_then(Option::as_ref),
            _ => None,
        };
        list.into_iter().flat_map(crate::copy::CopyParameterList::units)
    }
}

/// The result of a handler.
pub(crate) enum HandlerOutcome {
    /// GOOD without data.
    Good,
    /// GOOD with parameter data, truncated to the allocation length (SPC-4 4.2.5.6).
    Data {
        /// The complete parameter data.
        bytes: Vec<u8>,
        /// ALLOCATION LENGTH.
        allocation_len: u32,
    },
    /// Any other reply.
    Done(ScsiReply),
    /// A READ or WRITE.
    Transfer(ReadWriteTransfer),
    /// The command must wait. Its handler runs again when the waker that it registered is called.
    Wait,
    /// A job with several operations. It is stepped with [`TaskInput::Start`] immediately.
    Job(Box<dyn CommandJob>),
}

/// A command that runs in steps.
pub(crate) trait CommandJob {
    /// The next step. An error ends the task with its status.
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError>;

    /// Whether the job continues when its command is aborted.
    fn outlives_abort(&self) -> bool {
        false
    }

    /// Whether the job only completes a change that has already been made, without touching a medium.
    fn settles(&self) -> bool {
        false
    }

    /// Whether `unit` is one of the LUNs that the job accesses in addition to its own.
    fn names(&self, unit: &LogicalUnit) -> bool {
        let _ = unit;
        false
    }
}

/// The target's LUNs, for commands that involve more than one.
pub trait LunInventory {
    /// The LUNs that the nexus may use, as 8-byte LUN fields (SAM-5 4.7).
    fn luns(&self) -> Vec<u64>;
    /// The target's LUN that the nexus may use and that satisfies `matches` ([`LogicalUnit::has_designator`]).
    fn unit_by_designator(&self, matches: &dyn Fn(&LogicalUnit) -> bool) -> Option<Arc<LogicalUnit>>;
}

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
            Some(0x83) => crate::copy::prepare(&command, inventory),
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

    /// Delays a command that reads or writes shared LUNs. See [`crate::shared_writes`].
    fn await_polls(&mut self, cx: &StepContext<'_>) -> Option<TaskStep> {
        let is_unreachable = |unit: &Arc<LogicalUnit>| {
            !Arc::ptr_eq(unit, &self.attached.unit) && unit.is_shared() && !unit.is_served()
        };
        if self.prepared.units().any(is_unreachable) {
            self.prepared = InventoryResults::Copy(Box::new(Err(crate::copy::not_reachable())));
        }

        let uses_medium = opcodes::find(&self.command.cdb).is_some_and(|entry| {
            entry.needs.medium && matches!(entry.access, MediumAccess::Read | MediumAccess::Write)
        });
        let own_unit = uses_medium.then_some(&self.attached.unit);

        own_unit
            .into_iter()
            .chain(self.prepared.units())
            .find_map(|unit| unit.await_poll(cx, &mut self.arrived_at))
    }

    /// Reports the result of an aborted task's operation. The task is not stepped any more, but a failed flush also affects the other
    /// nexuses, so they must still be notified.
    pub fn aborted_io_completed(&mut self, result: Result<(), IoError>) {
        if let (Some(durable_operation), Err(error)) = (self.durable_operation.take(), result) {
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
    let entry = opcodes::find(&call.command.cdb);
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
        return Err(unsupported_command(entry.service_action.map(|_| entry.opcode)));
    }

    let deferred = state
        .nexuses
        .get_mut(&call.attached.nexus.id)
        .and_then(|n| n.deferred.take_if(|_| !needs.ignores_attention));
    if let Some(sense) = deferred {
        return Err(sense.into());
    }

    state.alua.state(call.attached.nexus.target.portal_group).admit(call.cdb())?;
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
        Some(opcode) if opcodes::known_opcode(opcode) => Sense::field_bit(1, 4).into(),
        _ => Sense::illegal(Asc::INVALID_OPERATION_CODE).into(),
    }
}

/// The bits of byte 1 that hold the LUN in SCSI-2. Linux and FreeBSD set these bits until an INQUIRY shows that the device is newer.
/// They would find no disk if the target rejected the bits.
const LUN_OF_SCSI_2: u8 = 0xe0;

/// Checks the CDB's length, reserved bits and NACA bit (SPC-4 4.2.5, SAM-5 5.2). Bits of the control byte other than NACA are
/// ignored.
pub(crate) fn check_cdb(entry: &CommandEntry, cdb: &[u8]) -> Result<(), Sense> {
    let n = entry.usage.len();
    if cdb.len() < n {
        return Err(Sense::field(cdb.len()));
    }

    for (at, (byte, used)) in cdb.iter().zip(entry.usage).enumerate().take(n - 1).skip(1) {
        // If a command defines any of the `LUN_OF_SCSI_2` bits, it has no SCSI-2 LUN field, so none of those bits is ignored.
        let ignored = if at == 1 && used & LUN_OF_SCSI_2 == 0 { LUN_OF_SCSI_2 } else { 0 };
        let extra = byte & !used & !ignored;
        if extra != 0 {
            return Err(Sense::field_bit(at, extra.ilog2() as u8));
        }
    }

    if cdb[n - 1] & 0x04 != 0 {
        return Err(Sense::field_bit(n - 1, 2));
    }

    Ok(())
}

pub(crate) fn finish(outcome: HandlerOutcome, call: &CommandContext<'_>) -> ScsiReply {
    match outcome {
        HandlerOutcome::Data { bytes, allocation_len } => call.data(bytes, allocation_len),
        HandlerOutcome::Done(reply) => reply,
        HandlerOutcome::Good
        | HandlerOutcome::Wait
        | HandlerOutcome::Transfer(_)
        | HandlerOutcome::Job(_) => call.good_reply(),
    }
}
