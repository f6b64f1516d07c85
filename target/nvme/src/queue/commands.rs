//! A queue's outstanding commands: from their capsule through their data and their tasks to their completion.
//!
//! A command that cannot succeed still receives its data first, because a host does not expect a completion while it is sending.

use std::collections::VecDeque;
use std::sync::Arc;

use block::{Buf, Pool};
use slab::Slab;
use target_core::scsi::ScsiReply;

use super::{Attachment, Binding, Env, Phase, Queue};
use crate::api::{Action, CommandId, Namespace, PathState};
use crate::entry::{DataLocation, Entry, FABRICS, Fusion};
use crate::limits::{
    ADMIN_DATA_BYTES_MAX, CAPSULE_DATA_BYTES_MAX, COMMANDS_MAX, TRANSFER_BYTES_MAX,
    UNAUTHENTICATED_COMMANDS_MAX, WRITE_BYTES_MAX,
};
use crate::pdu::Violation;
use crate::rx::Received;
use crate::status::Status;
use crate::translate::{self, Plan, Step};

enum Stage {
    /// It waits for buffer space, before its data is requested.
    Waiting,
    /// Its data has arrived up to this offset.
    Receiving(usize),
    /// It has its data, and waits for the other command of its fused operation.
    Received,
    /// It has a task, or its partner has.
    Running { plan: Plan, is_aborted: bool },
}

struct Command {
    entry: Entry,
    serial: u32,
    stage: Stage,
    data: Option<Buf>,
    /// The size of the buffer that it has been given.
    held_bytes: usize,
    /// Set if it is already known to fail.
    failure: Option<Status>,
    /// The other command of its fused operation.
    partner: Option<usize>,
}

#[derive(Default)]
pub(super) struct Commands {
    all: Slab<Command>,
    serial: u32,
    waiting: VecDeque<usize>,
    /// The first command of a fused operation, while it is the latest one.
    first_fused: Option<usize>,
    /// The number of commands that are receiving data.
    receiving: usize,
    /// The number of commands that are running.
    running: usize,
    held_bytes: usize,
    /// The part of `held_bytes` that running commands hold.
    running_bytes: usize,
    /// The token of each request to abort commands, and the slots of those that are still running.
    aborts: Vec<(u64, Vec<usize>)>,
}

impl Commands {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    #[inline]
    pub fn has_tasks(&self) -> bool {
        self.running > 0
    }

    #[inline]
    pub fn awaits_second(&self) -> bool {
        self.first_fused.is_some()
    }

    /// Whether the host owes data, or the second command of a fused operation.
    pub fn awaits_host(&self) -> bool {
        self.receiving > 0 || self.awaits_second()
    }

    #[inline]
    fn lacks_space(&self, pool: &Pool) -> bool {
        self.held_bytes >= WRITE_BYTES_MAX || pool.used_bytes() >= base::limits::REACTOR_WRITE_BYTES_MAX
    }

    /// Whether buffers are short, and writes of this queue will free some.
    #[inline]
    pub fn must_wait_for_writes(&self, pool: &Pool) -> bool {
        self.running_bytes > 0 && self.lacks_space(pool)
    }

    pub fn discard_unstarted(&mut self) {
        self.all.retain(|_, command| matches!(command.stage, Stage::Running { .. }));
        self.waiting.clear();
        self.first_fused = None;
        self.receiving = 0;
        self.held_bytes = self.running_bytes;
    }

    fn begin_receiving(&mut self, slot: usize, pool: &Pool, len: usize) -> Buf {
        self.all[slot].stage = Stage::Receiving(0);
        self.all[slot].held_bytes = len;
        self.held_bytes += len;
        self.receiving += 1;

        pool.get(len)
    }

    #[inline]
    fn mark_running(&mut self, slot: usize, plan: Plan) {
        let command = &mut self.all[slot];

        if !matches!(
            std::mem::replace(&mut command.stage, Stage::Running { plan, is_aborted: false }),
            Stage::Running { .. }
        ) {
            self.running += 1;
            self.running_bytes += command.held_bytes;
        }
    }

    #[inline]
    fn remove(&mut self, env: &mut Env<'_, '_>, slot: usize) -> Entry {
        let Command { entry, stage, held_bytes, .. } = self.all.remove(slot);
        self.held_bytes -= held_bytes;

        if matches!(stage, Stage::Running { .. }) {
            self.running -= 1;
            self.running_bytes -= held_bytes;
        }

        self.aborts.retain_mut(|(token, slots)| {
            slots.retain(|other| *other != slot);
            env.outbox.actions.extend(slots.is_empty().then_some(Action::Aborted(*token)));
            !slots.is_empty()
        });
        entry
    }
}

/// Checks where a command says that its data is.
#[inline]
fn check_data(entry: &Entry, capsule_len: u32, sent_bytes_max: u32) -> Result<(), Status> {
    let len_max = if entry.sends_data() { sent_bytes_max } else { TRANSFER_BYTES_MAX };

    match entry.data_location() {
        _ if entry.data_len() == 0 && capsule_len == 0 => Ok(()),
        DataLocation::Capsule(_) if !entry.sends_data() => Err(Status::INVALID_SGL_TYPE),
        DataLocation::Capsule(1..) => Err(Status::INVALID_SGL_OFFSET),
        DataLocation::Capsule(0) if entry.data_len() == capsule_len => Ok(()),
        DataLocation::Transport if entry.data_len() > len_max => Err(Status::INVALID_FIELD),
        DataLocation::Transport if capsule_len == 0 => Ok(()),
        DataLocation::Capsule(0) | DataLocation::Transport => Err(Status::INVALID_DATA_LENGTH),
        DataLocation::Unsupported => Err(Status::INVALID_SGL_TYPE),
    }
}

impl Queue {
    pub(super) fn check_capsule(&self, data_len: u32) -> Result<(), Violation> {
        let commands_max = if self.info().is_some() { COMMANDS_MAX } else { UNAUTHENTICATED_COMMANDS_MAX };
        if self.commands.all.len() >= commands_max {
            return Err(Violation::Sequence);
        }

        let len_max = if self.is_io_queue() { CAPSULE_DATA_BYTES_MAX } else { ADMIN_DATA_BYTES_MAX };
        if data_len <= len_max { Ok(()) } else { Err(Violation::DataLimit) }
    }

    /// Takes a command whose capsule has `capsule_len` bytes of data.
    pub(super) fn on_command(&mut self, env: &mut Env<'_, '_>, entry: &Entry, capsule_len: u32) {
        let is_io = self.is_io_queue() && entry.opcode() != FABRICS;
        let mut failure =
            check_data(entry, capsule_len, if is_io { TRANSFER_BYTES_MAX } else { ADMIN_DATA_BYTES_MAX })
                .err();
        let needs_data = failure.is_none() && entry.sends_data() && entry.data_len() > capsule_len;
        self.tx.advance_head();

        let fusion = entry.fusion();
        let mut partner = self.commands.first_fused.take();
        if let Some(first) = partner.take_if(|_| fusion != Fusion::Second || !is_io) {
            self.commands.all[first].failure = Some(Status::FUSED_COMMAND_MISSING);
            self.start_if_ready(env, first);
        }

        failure = failure.or(match fusion {
            Fusion::None => None,
            Fusion::First if is_io => None,
            Fusion::Second if is_io => partner.is_none().then_some(Status::FUSED_COMMAND_MISSING),
            _ => Some(Status::INVALID_FIELD),
        });

        self.commands.serial = self.commands.serial.wrapping_add(1);
        let serial = self.commands.serial;
        let command = Command {
            entry: *entry,
            serial,
            stage: Stage::Received,
            data: None,
            held_bytes: 0,
            failure,
            partner,
        };
        let slot = self.commands.all.insert(command);

        self.commands.first_fused = (fusion == Fusion::First && is_io).then_some(slot);
        if let Some(first) = partner {
            self.commands.all[first].partner = Some(slot);
        }

        if capsule_len > 0 {
            let buf = self.commands.begin_receiving(slot, env.cx.pool, capsule_len as usize);
            self.rx.begin_payload(slot, buf, 0..capsule_len as usize, self.tx.format.has_data_digest);
        } else if needs_data {
            self.commands.all[slot].stage = Stage::Waiting;
            self.commands.waiting.push_back(slot);
        } else {
            self.start_if_ready(env, slot);
        }
    }

    /// Sends R2Ts while there is buffer space. A queue without any write in progress always gets one, so that it cannot starve.
    #[inline]
    pub(super) fn request_waiting_data(&mut self, env: &Env<'_, '_>) {
        let commands = &mut self.commands;

        while let Some(&slot) = commands.waiting.front() {
            if (commands.receiving > 0 || commands.running_bytes > 0) && commands.lacks_space(env.cx.pool) {
                return;
            }

            let entry = commands.all[slot].entry;
            commands.waiting.pop_front();
            commands.all[slot].data =
                Some(commands.begin_receiving(slot, env.cx.pool, entry.data_len() as usize));
            self.tx.request_data(entry.id(), slot as u16, entry.data_len());
        }
    }

    /// Takes the header of H2CData.
    pub(super) fn on_data(&mut self, id: u16, tag: u16, offset: u32, len: u32) -> Result<(), Violation> {
        let slot = usize::from(tag);
        let command = self.commands.all.get_mut(slot).ok_or(Violation::HeaderField(10))?;
        let Stage::Receiving(received) = command.stage else { return Err(Violation::HeaderField(10)) };
        if command.entry.id() != id {
            return Err(Violation::HeaderField(8));
        }

        let range = offset as usize..offset as usize + len as usize;
        if range.start != received || range.end > command.held_bytes {
            return Err(Violation::DataOutOfRange);
        }

        let buf = command.data.take().ok_or(Violation::Sequence)?;
        self.rx.begin_payload(slot, buf, range, self.tx.format.has_data_digest);
        Ok(())
    }

    pub(super) fn on_payload(
        &mut self,
        env: &mut Env<'_, '_>,
        Received { command: slot, buf, end, is_intact }: Received,
    ) {
        let command = &mut self.commands.all[slot];
        command.data = Some(buf);
        command.stage = Stage::Receiving(end);

        if !is_intact {
            tracing::warn!(peer = %self.addresses.peer, "a data digest is wrong; the NVMe host must repeat the command");
            command.failure = Some(Status::TRANSIENT_TRANSPORT_ERROR);
        }

        if end == command.held_bytes {
            command.stage = Stage::Received;
            self.commands.receiving -= 1;
            self.start_if_ready(env, slot);
        }
    }

    /// Starts a command once it has its data, and so has its partner.
    #[inline]
    fn start_if_ready(&mut self, env: &mut Env<'_, '_>, slot: usize) {
        let all = &self.commands.all;
        let is_ready = |slot: usize| matches!(all[slot].stage, Stage::Received);
        if self.commands.first_fused == Some(slot)
            || !is_ready(slot)
            || !all[slot].partner.is_none_or(is_ready)
        {
            return;
        }

        // The first command stands for a fused operation.
        let first = all[slot].partner.filter(|_| all[slot].entry.fusion() == Fusion::Second).unwrap_or(slot);
        let Command { entry, failure, partner, .. } = all[first];

        if let Some(status) = failure.or_else(|| all[partner?].failure) {
            self.finish(env, first, Err(status));
        } else if self.is_io_queue() && entry.opcode() != FABRICS {
            let step = self.start_io(env, first);
            self.take_step(env, first, step);
        } else {
            let data = self.commands.all[first].data.take();
            self.commands.remove(env, first);
            self.execute_control_command(env, &entry, data.as_deref().unwrap_or_default());
        }
    }

    #[inline]
    fn start_io(&mut self, env: &mut Env<'_, '_>, slot: usize) -> Result<Step, Status> {
        self.attach(env)?;

        let Command { entry, partner, .. } = self.commands.all[slot];
        let namespace = self.find_namespace(env, entry.namespace()).ok_or(Status::INVALID_NAMESPACE)?;
        let data = self.commands.all[slot].data.take();
        let Some(second) = partner.map(|partner| &mut self.commands.all[partner]) else {
            return translate::start(&entry, &namespace, data);
        };

        translate::start_fused([&entry, &second.entry], &namespace, [data, second.data.take()])
    }

    /// Makes sure that the queue has a session in the executor.
    #[inline]
    fn attach(&mut self, env: &mut Env<'_, '_>) -> Result<(), Status> {
        match (self.attachment, &self.binding) {
            (Attachment::Attached, _) => Ok(()),
            (Attachment::Detached, Some(Binding { controller, .. })) if self.is_path_serving(env) => {
                self.attachment = Attachment::Attached;
                env.push(Action::Attach(self.id, Arc::clone(controller)));
                Ok(())
            }
            _ => Err(Status::INACCESSIBLE),
        }
    }

    pub(super) fn is_path_serving(&self, env: &Env<'_, '_>) -> bool {
        self.binding.as_ref().is_some_and(|Binding { controller, secret, .. }| {
            env.cx.directory.path_state(controller, secret.as_ref()) == PathState::Serving
        })
    }

    #[inline]
    fn find_namespace(&self, env: &Env<'_, '_>, id: u32) -> Option<Namespace> {
        let Binding { controller, access, .. } = self.binding.as_ref()?;

        // The admin queue's thread may have announced a namespace before this one has been refreshed.
        access.as_ref()?.namespace(id).copied().or_else(|| {
            let identity = &controller.identity;
            let latest = env.cx.directory.access(&identity.subsystem, &identity.host, self.addresses.local);
            latest.ok()?.namespace(id).copied()
        })
    }

    fn command_id(&self, slot: usize) -> CommandId {
        CommandId { queue: self.id, slot: slot as u16, serial: self.commands.all[slot].serial }
    }

    #[inline]
    fn take_step(&mut self, env: &mut Env<'_, '_>, slot: usize, step: Result<Step, Status>) {
        match step {
            Ok(Step::Run(task, plan)) => {
                let Command { entry, partner, .. } = &self.commands.all[slot];
                let (namespace, partner) = (entry.namespace(), *partner);

                self.commands.mark_running(slot, plan);
                if let Some(partner) = partner {
                    self.commands.mark_running(partner, Plan::Last);
                }
                env.push(Action::Execute { id: self.command_id(slot), queue: self.id, namespace, task });
            }
            Ok(Step::Done(data)) => self.finish(env, slot, Ok(data)),
            Err(status) => self.finish(env, slot, Err(status)),
        }
    }

    /// Completes a command, and the second one of its fused operation.
    #[inline]
    fn finish(
        &mut self,
        env: &mut Env<'_, '_>,
        slot: usize,
        result: Result<Option<crate::tx::Data>, Status>,
    ) {
        let partner = self.commands.all[slot].partner;
        let entry = self.commands.remove(env, slot);
        let second = partner.map(|partner| self.commands.remove(env, partner));
        if self.phase != Phase::Open {
            return;
        }

        let status = result.as_ref().err().copied().unwrap_or(Status::SUCCESS);
        match result {
            Ok(Some(data)) => self.tx.complete_with(entry.id(), data, entry.data_len() as usize),
            _ => self.tx.complete(entry.id(), status, 0),
        }

        if let Some(second) = second {
            let is_shared = status == Status::SUCCESS || status.is_transient();
            self.tx.complete(second.id(), if is_shared { status } else { Status::FUSED_COMMAND_FAILED }, 0);
        }
    }

    /// Continues a command whose task has ended, without a reply if it was aborted.
    #[inline]
    pub fn task_ended(&mut self, env: &mut Env<'_, '_>, id: CommandId, reply: Option<ScsiReply>) {
        let slot = usize::from(id.slot);
        let command = self.commands.all.get_mut(slot).filter(|command| command.serial == id.serial);
        let (Some(Command { entry, stage: Stage::Running { plan, is_aborted }, .. }), Some(binding)) =
            (command, &self.binding)
        else {
            return debug_assert!(false, "a command lasts until its task has ended");
        };

        let plan = std::mem::replace(plan, Plan::Last);
        let step = match reply.map(|reply| translate::resume(entry, plan, reply, &binding.controller)) {
            Some(step) if !*is_aborted => step,
            // A failed flush is reported only once. Any other failure may be due to the abort.
            Some(step @ (Ok(Step::Done(_)) | Err(Status::WRITE_FAULT))) => step,
            _ if self.attachment == Attachment::Attached => Err(Status::PATH_ERROR),
            _ => Err(Status::INACCESSIBLE),
        };

        self.take_step(env, slot, step);
    }

    /// Aborts the tasks on one namespace, or on all. Returns their commands' slots.
    fn abort(&mut self, env: &mut Env<'_, '_>, namespace: Option<u32>) -> Vec<usize> {
        let mut slots = Vec::new();

        for (slot, Command { entry, serial, stage, .. }) in &mut self.commands.all {
            let Stage::Running { is_aborted, .. } = stage else { continue };
            if entry.fusion() == Fusion::Second || namespace.is_some_and(|id| id != entry.namespace()) {
                continue;
            }

            slots.push(slot);
            if !std::mem::replace(is_aborted, true) {
                env.push(Action::Abort(CommandId { queue: self.id, slot: slot as u16, serial: *serial }));
            }
        }

        slots
    }

    /// Aborts the tasks on a namespace. Returns false if there are none, and otherwise reports `token` once they have ended.
    pub fn abort_commands(&mut self, env: &mut Env<'_, '_>, namespace: u32, token: u64) -> bool {
        let slots = self.abort(env, Some(namespace));
        let has_any = !slots.is_empty();

        self.commands.aborts.extend(has_any.then_some((token, slots)));
        has_any
    }

    /// Ends the queue's session in the executor. Its host is told to repeat the commands elsewhere.
    pub fn detach(&mut self, env: &mut Env<'_, '_>) {
        if self.attachment == Attachment::Attached {
            self.attachment = Attachment::Detaching;
            self.abort(env, None);
        }
    }
}
