//! The queues of one thread.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use block::{Pool, RxBatch, TxBatch};
use slab::Slab;
use target_core::scsi::ScsiReply;

use crate::api::{Action, CommandId, Context, FastPathUnits, QueueId, QueueInfo};
use crate::controller::Addresses;
use crate::limits::IO_QUEUES_MAX;
use crate::queue::{Env, Outbox, Queue};

/// A tick visits every queue, so the timers of many controllers share one.
const TICK_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// The limits of one state machine.
#[derive(Clone, Copy, Debug)]
pub struct MachineConfig {
    /// The number of connections.
    pub connections_max: usize,
    /// The number of those that no subsystem has admitted, including those of discovery controllers.
    pub unauthenticated_max: usize,
    /// The number of I/O queues of a controller.
    pub io_queues_max: u16,
}

/// A connection was refused, because the thread has this many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many connections (limit {0})")]
pub struct ConnectionLimit(usize);

/// The state machine of one thread's NVMe connections. After each call, the engine must handle its [actions](Self::poll_action).
pub struct QueueMachine {
    config: MachineConfig,
    queues: Slab<Queue>,
    generation: u32,
    outbox: Outbox,
}

impl QueueMachine {
    /// Creates a state machine without connections.
    pub fn new(config: MachineConfig) -> QueueMachine {
        let io_queues_max = config.io_queues_max.clamp(1, IO_QUEUES_MAX);
        let outbox = Outbox { actions: VecDeque::new(), next_tick: Mono::NEVER, io_queues_max };

        QueueMachine { config, queues: Slab::new(), generation: 0, outbox }
    }

    #[inline]
    fn queue(&mut self, id: QueueId) -> Option<&mut Queue> {
        self.queues.get_mut(id.slot as usize).filter(|queue| queue.id == id)
    }

    /// Changes a queue, unless it has ended.
    #[inline]
    fn change<T>(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        change: impl FnOnce(&mut Queue, &mut Env<'_, '_>) -> T,
    ) -> Option<T> {
        let queue = self.queues.get_mut(id.slot as usize).filter(|queue| queue.id == id)?;
        let env = &mut Env { cx, outbox: &mut self.outbox };

        let result = change(queue, env);
        queue.settle(env);

        if queue.has_ended() {
            self.queues.remove(id.slot as usize);
        }
        Some(result)
    }

    fn change_all(&mut self, cx: &mut Context<'_>, mut change: impl FnMut(&mut Queue, &mut Env<'_, '_>)) {
        for id in Vec::from_iter(self.queues.iter().map(|(_, queue)| queue.id)) {
            self.change(cx, id, &mut change);
        }
    }

    /// Takes a new connection. If too many have not been admitted, it displaces the oldest of the address that has the most.
    pub fn accept(&mut self, cx: &mut Context<'_>, addresses: Addresses) -> Result<QueueId, ConnectionLimit> {
        if self.queues.len() >= self.config.unauthenticated_max {
            self.evict_unauthenticated(cx);
        }
        if self.queues.len() >= self.config.connections_max {
            return Err(ConnectionLimit(self.config.connections_max));
        }

        self.generation = self.generation.wrapping_add(1);
        let slot = self.queues.vacant_entry();
        let id = QueueId { slot: slot.key() as u32, generation: self.generation };

        slot.insert(Queue::new(&mut Env { cx, outbox: &mut self.outbox }, id, addresses));
        Ok(id)
    }

    fn evict_unauthenticated(&mut self, cx: &mut Context<'_>) {
        let queues = self.queues.iter().map(|(_, queue)| queue).filter(|queue| queue.info().is_none());
        let mut all =
            Vec::from_iter(queues.map(|queue| (queue.addresses.peer.ip(), queue.accepted_at, queue.id)));
        if all.len() < self.config.unauthenticated_max {
            return;
        }

        all.sort_unstable_by_key(|&(address, accepted_at, _)| (address, accepted_at));
        if let Some(&[(.., oldest), ..]) = all.chunk_by(|a, b| a.0 == b.0).max_by_key(|same| same.len()) {
            self.change(cx, oldest, |queue, env| {
                queue.drop_because(env, "too many connections have not authenticated");
            });
        }
    }

    /// The next thing that the engine must do.
    #[inline]
    pub fn poll_action(&mut self) -> Option<Action> {
        self.outbox.actions.pop_front()
    }

    /// The buffers for a queue's next receive. After `None`, wait for [`Action::Resume`].
    #[inline]
    pub fn take_rx(&mut self, pool: &Pool, id: QueueId) -> Option<RxBatch> {
        self.queue(id)?.take_rx(pool)
    }

    /// Takes those buffers back with `len` bytes, or with 0 at the end of the stream. [`Self::pump`] processes them.
    #[inline]
    pub fn rx_done(&mut self, cx: &mut Context<'_>, id: QueueId, batch: RxBatch, len: usize) {
        self.change(cx, id, |queue, env| queue.rx_done(env, batch, len));
    }

    /// Processes a queue's input. Returns true if it has stopped early, because the unsent replies have reached `bytes_max`. It must
    /// then be called again before the next receive.
    #[inline]
    pub fn pump(
        &mut self,
        cx: &mut Context<'_>,
        id: QueueId,
        units: Option<&mut dyn FastPathUnits>,
        bytes_max: usize,
    ) -> bool {
        self.change(cx, id, |queue, env| queue.pump(env, units, bytes_max)) == Some(true)
    }

    /// What a queue has to send, unless a send is in flight.
    #[inline]
    pub fn take_tx(&mut self, id: QueueId) -> Option<TxBatch> {
        self.queue(id)?.take_tx()
    }

    /// Takes that batch back after `len` bytes were sent.
    #[inline]
    pub fn tx_done(&mut self, cx: &mut Context<'_>, id: QueueId, batch: TxBatch, len: usize) {
        self.change(cx, id, |queue, _| queue.tx_done(batch, len));
    }

    /// Reports the reply of an [`Action::Execute`].
    #[inline]
    pub fn command_done(&mut self, cx: &mut Context<'_>, id: CommandId, reply: ScsiReply) {
        self.change(cx, id.queue, |queue, env| queue.task_ended(env, id, Some(reply)));
    }

    /// Reports that a task has ended without a reply.
    pub fn command_aborted(&mut self, cx: &mut Context<'_>, id: CommandId) {
        self.change(cx, id.queue, |queue, env| queue.task_ended(env, id, None));
    }

    /// Aborts a queue's tasks on a namespace. [`Action::Aborted`] follows once they have ended.
    pub fn abort_commands(&mut self, cx: &mut Context<'_>, id: QueueId, namespace: u32, token: u64) {
        if self.change(cx, id, |queue, env| queue.abort_commands(env, namespace, token)) != Some(true) {
            self.outbox.actions.push_back(Action::Aborted(token));
        }
    }

    /// Ends a queue's session in the executor, but keeps its connection.
    pub fn detach(&mut self, cx: &mut Context<'_>, id: QueueId) {
        self.change(cx, id, Queue::detach);
    }

    /// Ends a queue's connection.
    pub fn close(&mut self, cx: &mut Context<'_>, id: QueueId) {
        self.change(cx, id, Queue::close);
    }

    /// Ends all connections.
    pub fn close_all(&mut self, cx: &mut Context<'_>) {
        self.change_all(cx, Queue::close);
    }

    /// Ends the I/O queues of the controllers that have been reset.
    pub fn end_stale_queues(&mut self, cx: &mut Context<'_>) {
        self.change_all(cx, |queue, env| _ = queue.check_controller(env));
    }

    /// Follows a change of anything that the [`Directory`](crate::Directory) reports.
    pub fn refresh(&mut self, cx: &mut Context<'_>) {
        self.change_all(cx, Queue::refresh);
    }

    /// Ends connections whose hosts have stopped reading, to free about `bytes` of buffers.
    pub fn reclaim_buffers(&mut self, cx: &mut Context<'_>, mut bytes: usize) {
        self.change_all(cx, |queue, env| {
            let stalled = queue.stalled_bytes(env.cx.now);
            if bytes > 0 && stalled > 0 {
                bytes = bytes.saturating_sub(stalled);
                queue.drop_because(
                    env,
                    "the host does not read its replies, and other hosts wait for their buffers",
                );
            }
        });
    }

    /// When [`Self::tick`] is due. An idle connection needs only one for each keep-alive timeout.
    #[inline]
    pub fn next_deadline(&self) -> Mono {
        self.outbox.next_tick
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, cx: &mut Context<'_>) {
        if self.outbox.next_tick <= cx.now {
            self.outbox.next_tick = Mono::NEVER;
            self.change_all(cx, Queue::tick);
            self.outbox.next_tick = self.outbox.next_tick.max(cx.now + TICK_INTERVAL_MIN);
        }
    }

    /// The queues that subsystems have admitted.
    pub fn queues(&self) -> impl Iterator<Item = QueueInfo<'_>> {
        self.queues.iter().filter_map(|(_, queue)| queue.info())
    }
}
