//! Drives a worker's NVMe queues: their sockets, and their sessions in the executor.
//!
//! A queue stays on the worker that has accepted it. Hosts open one for each of their cores, which spreads the load.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use block::{FastRead, RxBatch, TxBatch};
use reactor::{Handle, ReactorContext, net};
use target_config::backend::{ConnectionStats, ConnectionView, SessionView, Tid};
use target_core::scsi::{Nexus, TargetPort};
use target_nvme::{Action, Addresses, Controller, FastPathUnits, QueueId, QueueInfo};

use super::Worker;
use super::connections::{NVME_TOKEN_BIT, SLOT_BITS};
use super::fast_path::{BACKLOG_BYTES_MAX, BURST_BYTES, BURSTS_MAX, BUSY_BURST_BYTES};
use super::nvme_transport::{QueueSocket, with_queues};
use super::transport::{AnyCommand, AnySession, Transports};
use crate::engine::executor::{FastPath, Session, Transport};
use crate::engine::message::WorkerMessage;
use crate::engine::nvme_directory::NvmeDirectory;

/// The target port of every NVMe path, so that a registration applies on all of them.
const PORTAL_GROUP: u16 = 1;

/// Decodes the queue from an operation's token.
pub(super) fn queue_of(token: u64) -> QueueId {
    QueueId { slot: (token & (NVME_TOKEN_BIT - 1)) as u32, generation: (token >> SLOT_BITS) as u32 }
}

/// The address field of a namespace's LUN. Only namespaces that exist reach the executor, and each of them has one.
#[inline]
fn lun_field(namespace: u32) -> u64 {
    Transports::lun_field(namespace.into()).unwrap_or(u64::MAX)
}

impl FastPathUnits for FastPath<'_, Transports> {
    #[inline]
    fn read(
        &mut self,
        queue: QueueId,
        namespace: u32,
        cdb: &[u8; 16],
        len: u32,
        lend: bool,
    ) -> Option<FastRead> {
        self.try_read(AnySession::Nvme(queue), lun_field(namespace), cdb, len, lend)
    }

    #[inline]
    fn write(&mut self, queue: QueueId, namespace: u32, cdb: &[u8; 16], data: &[u8]) -> bool {
        self.try_write(AnySession::Nvme(queue), lun_field(namespace), cdb, data)
    }
}

impl Worker {
    fn queue_token(&self, id: QueueId) -> u64 {
        ReactorContext::token(
            self.token_range,
            u64::from(id.generation) << SLOT_BITS | NVME_TOKEN_BIT | u64::from(id.slot),
        )
    }

    pub fn accept_queue(&mut self, socket: OwnedFd, addresses: Addresses) {
        let accepted = with_queues!(self.transport, accept, addresses);

        // The slot may have belonged to a connection that this one has displaced.
        self.run_nvme_actions();
        let id = match accepted {
            Ok(id) => id,
            Err(error) => return tracing::warn!(peer = %addresses.peer, %error, "connection refused"),
        };

        let nvme = &mut self.transport.nvme;
        nvme.sockets.resize_with(nvme.sockets.len().max(id.slot as usize + 1), || None);
        nvme.sockets[id.slot as usize] =
            Some(QueueSocket { id, handle: Handle::new(&self.ring, socket), causes_load: true });
        nvme.rearm.push(id);
        self.shared.load[self.index as usize].fetch_add(1, Ordering::Relaxed);
    }

    fn end_load(&mut self, id: QueueId) {
        let socket = self.transport.nvme.sockets.get_mut(id.slot as usize).and_then(Option::as_mut);

        if socket.is_some_and(|socket| socket.id == id && std::mem::take(&mut socket.causes_load)) {
            self.shared.load[self.index as usize].fetch_sub(1, Ordering::Relaxed);
        }
    }

    pub fn queue_received(&mut self, id: QueueId, batch: RxBatch, result: io::Result<usize>) {
        // An error ends the connection like the end of its stream.
        with_queues!(self.transport, rx_done, id, batch, result.unwrap_or(0));
        self.process_queue_input(id);

        // A message that is handled next must find these commands in the executor.
        self.run_nvme_actions();
    }

    /// Like [`Worker::run_fast_path`], sends the first replies while the later commands are still to be served.
    fn process_queue_input(&mut self, id: QueueId) {
        self.transport.nvme.rearm.push(id);

        if !self.executor.is_under_buffer_pressure() {
            let burst = if self.is_only_busy_connection(self.queue_token(id)) {
                BURST_BYTES
            } else {
                BUSY_BURST_BYTES
            };

            for _ in 0..BURSTS_MAX {
                let (is_full, has_replies) = self.pump_queue(id, burst);
                let is_sent = has_replies && self.send_queue_now(id);
                if !is_full {
                    return;
                }
                if !is_sent {
                    break;
                }
            }

            if !self.pump_queue(id, BACKLOG_BYTES_MAX).0 {
                return;
            }
        }

        with_queues!(self.transport, pump, id, None, usize::MAX);
    }

    /// Returns whether it has stopped at `bytes_max`, and whether the fast path has replied to anything.
    fn pump_queue(&mut self, id: QueueId, bytes_max: usize) -> (bool, bool) {
        let mut fast_path = self.executor.fast_path();
        let is_full = with_queues!(self.transport, pump, id, Some(&mut fast_path), bytes_max);

        (is_full, fast_path.finish())
    }

    /// Returns false unless everything was sent.
    fn send_queue_now(&mut self, id: QueueId) -> bool {
        let Some(handle) = self.transport.nvme.handle(id).map(Rc::clone) else { return false };
        let Some(batch) = self.transport.nvme.machine.take_tx(id) else { return false };

        let result = self.ring.send_now(&handle, &batch);
        let is_fully_sent = matches!(result, Ok(len) if len == batch.total);
        self.queue_sent(id, batch, &result);

        is_fully_sent
    }

    pub fn queue_sent(&mut self, id: QueueId, batch: TxBatch, result: &io::Result<usize>) {
        match *result {
            Ok(len) => with_queues!(self.transport, tx_done, id, batch, len),
            Err(_) => with_queues!(self.transport, close, id),
        }
    }

    /// Arms receives and sends what is ready. Returns false if there was nothing to do.
    pub fn arm_and_send_queues(&mut self) -> bool {
        let has_work = !self.transport.nvme.transmit.is_empty() || !self.transport.nvme.rearm.is_empty();

        while let Some(id) = self.transport.nvme.transmit.pop() {
            if let Some((batch, handle)) =
                self.transport.nvme.machine.take_tx(id).zip(self.transport.nvme.handle(id))
            {
                self.ring.send(handle, self.queue_token(id), batch);
            }
        }

        while let Some(id) = self.transport.nvme.rearm.pop() {
            let batch = self.transport.nvme.machine.take_rx(self.ring.pool(), id);
            if let Some((batch, handle)) = batch.zip(self.transport.nvme.handle(id)) {
                self.ring.receive(handle, self.queue_token(id), batch);
            }
        }
        has_work
    }

    /// Returns false if there were none.
    pub fn run_nvme_actions(&mut self) -> bool {
        let mut has_worked = false;

        while let Some(action) = self.transport.nvme.machine.poll_action() {
            has_worked = true;
            match action {
                Action::Transmit(id) => self.transport.nvme.transmit.push(id),
                Action::Resume(id) => self.process_queue_input(id),
                Action::Idle(id) => self.end_load(id),
                Action::Attach(id, controller) => self.attach_queue(id, &controller),
                Action::Detach { queue, has_logged_out } => {
                    self.executor
                        .take_session(AnySession::Nvme(queue))
                        .into_iter()
                        .for_each(|session| session.end(has_logged_out));
                    self.finish_pending_target_closes();
                }
                Action::Execute { id, queue, namespace, task } => {
                    let (id, session) = (AnyCommand::Nvme(id), AnySession::Nvme(queue));
                    self.executor.execute(&mut self.transport, id, session, lun_field(namespace), task);
                }
                Action::Abort(id) => self.executor.abort_task(&mut self.transport, AnyCommand::Nvme(id)),
                Action::Aborted(token) => self.executor.local_part_done(&mut self.transport, token),
                Action::ControllerReset => {
                    for worker in 0..self.shared.mailboxes.all().len() as u32 {
                        self.shared.mailboxes.send(worker, WorkerMessage::EndStaleQueues);
                    }
                }
                Action::Close(id) => {
                    self.end_load(id);
                    let socket = self.transport.nvme.sockets.get_mut(id.slot as usize).and_then(Option::take);
                    socket.into_iter().for_each(|socket| net::shutdown(&*socket.handle));
                }
            }
        }

        has_worked
    }

    fn attach_queue(&mut self, id: QueueId, controller: &Controller) {
        let Some(target) = self.transport.nvme.directory.target(controller).filter(|target| target.ready)
        else {
            return with_queues!(self.transport, detach, id);
        };

        let nexus = Nexus {
            id: controller.nexus,
            initiator: Arc::new(controller.registrant()),
            target: Arc::new(TargetPort { name: target.name.clone(), portal_group: PORTAL_GROUP }),
        };
        let session = Session::of_queue(&target, controller.session, nexus, &controller.identity.host);

        self.executor.add_session(&mut self.transport, AnySession::Nvme(id), session, Some(&target));
    }

    /// The queues of a target's controllers.
    fn queues_of(&self, tid: Tid) -> impl Iterator<Item = QueueInfo<'_>> {
        let config = self.shared.nvme.config();
        let target = self.shared.snapshot().target(tid).cloned();

        self.transport.nvme.machine.queues().filter(move |queue| {
            let subsystem = config.subsystems.get(&queue.controller.identity.subsystem);
            subsystem
                .zip(target.as_ref())
                .is_some_and(|(own, target)| base::text::same_name(&own.target, &target.name))
        })
    }

    /// Shows each controller as a session with one connection.
    pub fn controller_views(&self, tid: Tid) -> Vec<SessionView> {
        let Some(target) = self.shared.snapshot().target(tid).cloned() else { return Vec::new() };
        let view = |QueueInfo { controller, secret, .. }: QueueInfo<'_>| {
            let (host, Addresses { peer, local }) =
                (&controller.identity.host, controller.identity.addresses);
            let account = NvmeDirectory::account(&target, host, secret).cloned();
            let address = peer.ip().to_canonical();

            SessionView {
                sid: controller.session.into(),
                initiator: host.clone(),
                alias: None,
                cluster: None,
                connections: vec![ConnectionView {
                    cid: 0,
                    address,
                    local,
                    account,
                    stats: ConnectionStats::default(),
                }],
                negotiated: Vec::new(),
            }
        };

        self.queues_of(tid).filter(|queue| queue.is_admin).map(view).collect()
    }

    /// Ends the controller `sid`. Without one, the target is closing, and its controllers only become inaccessible.
    pub fn drop_controllers(&mut self, tid: Tid, sid: Option<u64>) {
        let is_selected =
            |queue: &QueueInfo<'_>| sid.is_none_or(|sid| sid == u64::from(queue.controller.session));

        for id in Vec::from_iter(self.queues_of(tid).filter(is_selected).map(|queue| queue.id)) {
            match sid {
                Some(_) => with_queues!(self.transport, close, id),
                None => with_queues!(self.transport, detach, id),
            }
        }
    }

    /// Ends the sessions of the queues whose hosts `is_selected`. Returns how many have not ended yet.
    pub fn detach_hosts(&mut self, is_selected: impl Fn(&str) -> bool) -> usize {
        self.run_nvme_actions();

        let queues =
            self.transport.nvme.machine.queues().filter(|queue| is_selected(&queue.controller.identity.host));
        let mut ids = Vec::from_iter(queues.map(|queue| queue.id));
        ids.retain(|id| self.executor.session(AnySession::Nvme(*id)).is_some());

        for &id in &ids {
            with_queues!(self.transport, detach, id);
        }
        ids.len()
    }
}
