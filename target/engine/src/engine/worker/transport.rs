//! A worker's two transports, and the executor's interface to them.

use std::hash::{Hash, Hasher};
use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use reactor::{Handle, Ring, SystemEntropy, net};
use target_core::scsi::ScsiReply;
use target_core::session::{
    CloseMode, ConnId, PeerInfo, SessionId, SessionMachine, TaskId, TmfId, TmfResponse,
};
use target_nvme::{CommandId, QueueId};

use super::nvme_transport::{NvmeTransport, with_queues};
use crate::engine::directory::SharedDirectory;
use crate::engine::executor::Transport;
use crate::engine::message::WorkerMessage;

/// How long a ping may stay unacknowledged before TCP closes the connection. TCP sends no keepalives during that time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct ConnectionSocket {
    pub id: ConnId,
    pub handle: Rc<Handle>,
    pub peer: PeerInfo,
}

/// An iSCSI session, or an NVMe I/O queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AnySession {
    Iscsi(SessionId),
    Nvme(QueueId),
}

impl AnySession {
    pub fn iscsi(self) -> Option<SessionId> {
        if let AnySession::Iscsi(id) = self { Some(id) } else { None }
    }
}

/// Hashes one word, because each command looks its session up.
impl Hash for AnySession {
    #[inline]
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        hasher.write_u32(match self {
            AnySession::Iscsi(id) => id.index() as u32,
            AnySession::Nvme(id) => !id.slot,
        });
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AnyCommand {
    Iscsi(TaskId),
    Nvme(CommandId),
}

/// The iSCSI state machine, what it needs for each call, and the sockets of its connections. NVMe's are in `nvme`.
pub(super) struct Transports {
    pub machine: SessionMachine,
    pub ring: Rc<Ring>,
    pub directory: SharedDirectory,
    pub entropy: SystemEntropy,
    pub now: Mono,
    pub conns: Vec<Option<ConnectionSocket>>,
    pub nvme: NvmeTransport,
}

/// Calls a method of the session state machine with the transport's context.
macro_rules! with_machine {
    ($transport:expr, $method:ident $(, $arg:expr)*) => {{
        let mut cx = target_core::session::MachineContext {
            now: $transport.now,
            pool: $transport.ring.pool(),
            entropy: &mut $transport.entropy,
            directory: &mut $transport.directory,
        };
        $transport.machine.$method(&mut cx $(, $arg)*)
    }};
}
pub(super) use with_machine;

impl Transports {
    pub fn conn(&self, id: ConnId) -> Option<&ConnectionSocket> {
        self.conns.get(id.index()).and_then(Option::as_ref).filter(|c| c.id == id)
    }

    fn connections(&self, session: SessionId) -> impl Iterator<Item = ConnId> {
        self.machine.session(session).into_iter().flat_map(|info| &info.connections).map(|conn| conn.id)
    }

    /// Ends an iSCSI session without any message, as if this node had failed.
    pub fn reset_connections(&mut self, session: SessionId) {
        for conn in self.connections(session).filter_map(|id| self.conn(id)) {
            // A reset leaves no state in the kernel, even if the address is gone. A socket that cannot be reset is shut down
            // below.
            let _ = rustix::net::connect_unspec(&*conn.handle);
        }

        with_machine!(self, close_session, session, CloseMode::Drop);
    }

    /// Sends a NOP-In on each connection.
    fn send_pings(&mut self, session: SessionId) {
        for conn in self.connections(session).collect::<Vec<_>>() {
            if let Some(socket) = self.conn(conn)
                && let Err(error) = net::set_unacked_timeout(&*socket.handle, CONNECTION_TIMEOUT)
            {
                tracing::warn!(connection = %conn, %error, "cannot set the connection's timeout");
            }
            self.machine.send_ping(conn);
        }
    }
}

impl Transport for Transports {
    type SessionId = AnySession;
    type CommandId = AnyCommand;
    type TmfId = TmfId;
    type Message = WorkerMessage;

    #[inline]
    fn command_slot(id: AnyCommand) -> usize {
        match id {
            AnyCommand::Iscsi(id) => 2 * id.index(),
            AnyCommand::Nvme(id) => 2 * id.index() + 1,
        }
    }

    #[inline]
    fn lun_number(field: u64) -> Option<u64> {
        iscsi::lun::decode(field).ok().map(u64::from)
    }

    #[inline]
    fn lun_field(number: u64) -> Option<u64> {
        iscsi::lun::encode(u32::try_from(number).ok()?)
    }

    #[inline]
    fn command_done(&mut self, id: AnyCommand, reply: ScsiReply) {
        match id {
            AnyCommand::Iscsi(id) => with_machine!(self, task_done, id, reply),
            AnyCommand::Nvme(id) => with_queues!(self, command_done, id, reply),
        }
    }

    fn command_aborted(&mut self, id: AnyCommand) {
        match id {
            AnyCommand::Iscsi(id) => with_machine!(self, task_aborted, id),
            AnyCommand::Nvme(id) => with_queues!(self, command_aborted, id),
        }
    }

    fn tmf_done(&mut self, id: TmfId, is_complete: bool) {
        let response = if is_complete { TmfResponse::Complete } else { TmfResponse::Rejected };
        with_machine!(self, tmf_done, id, response);
    }

    fn abort_commands(&mut self, session: AnySession, lun: u64, part: u64) {
        match session {
            AnySession::Iscsi(id) => _ = with_machine!(self, abort_tasks, id, Some(lun), None, part),
            AnySession::Nvme(id) => {
                with_queues!(self, abort_commands, id, iscsi::lun::decode(lun).map_or(0, u32::from), part);
            }
        }
    }

    fn close_session(&mut self, session: AnySession) {
        match session {
            AnySession::Iscsi(id) => with_machine!(self, close_session, id, CloseMode::DropNow),
            AnySession::Nvme(id) => with_queues!(self, detach, id),
        }
    }

    fn reset_session(&mut self, session: AnySession) {
        match session {
            AnySession::Iscsi(id) => self.reset_connections(id),
            AnySession::Nvme(id) => with_queues!(self, detach, id),
        }
    }

    fn reclaim_buffers(&mut self, bytes: usize) {
        with_machine!(self, reclaim_buffers, bytes);
        with_queues!(self, reclaim_buffers, bytes);
    }

    fn silence(&self, session: AnySession) -> Option<Duration> {
        match session {
            AnySession::Iscsi(id) => {
                self.connections(id).filter_map(|id| net::silence(&*self.conn(id)?.handle)).min()
            }
            AnySession::Nvme(id) => net::silence(&**self.nvme.handle(id)?),
        }
    }

    fn ping(&mut self, session: AnySession) {
        match session {
            AnySession::Iscsi(id) => self.send_pings(id),
            AnySession::Nvme(id) => self.nvme.ping(id),
        }
    }
}
