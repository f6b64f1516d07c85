//! The iSCSI side of a worker, and the executor's interface to it.

use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use reactor::{Handle, Ring, SystemEntropy, net};
use target_core::scsi::ScsiReply;
use target_core::session::{
    CloseMode, ConnId, PeerInfo, SessionId, SessionMachine, TaskId, TmfId, TmfResponse,
};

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

/// The session state machine, what it needs for each call, and the sockets of its connections.
pub(super) struct IscsiTransport {
    pub machine: SessionMachine,
    pub ring: Rc<Ring>,
    pub directory: SharedDirectory,
    pub entropy: SystemEntropy,
    pub now: Mono,
    pub conns: Vec<Option<ConnectionSocket>>,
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

impl IscsiTransport {
    pub fn conn(&self, id: ConnId) -> Option<&ConnectionSocket> {
        self.conns.get(id.index()).and_then(Option::as_ref).filter(|c| c.id == id)
    }

    fn connections(&self, session: SessionId) -> impl Iterator<Item = ConnId> {
        self.machine.session(session).into_iter().flat_map(|info| &info.connections).map(|conn| conn.id)
    }
}

impl Transport for IscsiTransport {
    type SessionId = SessionId;
    type CommandId = TaskId;
    type TmfId = TmfId;
    type Message = WorkerMessage;

    #[inline]
    fn command_slot(id: TaskId) -> usize {
        id.index()
    }

    #[inline]
    fn lun_number(field: u64) -> Option<u64> {
        iscsi::lun::decode(field).ok().map(u64::from)
    }

    fn lun_field(number: u64) -> Option<u64> {
        iscsi::lun::encode(u32::try_from(number).ok()?)
    }

    #[inline]
    fn command_done(&mut self, id: TaskId, reply: ScsiReply) {
        with_machine!(self, task_done, id, reply);
    }

    fn command_aborted(&mut self, id: TaskId) {
        with_machine!(self, task_aborted, id);
    }

    fn tmf_done(&mut self, id: TmfId, is_complete: bool) {
        let response = if is_complete { TmfResponse::Complete } else { TmfResponse::Rejected };
        with_machine!(self, tmf_done, id, response);
    }

    fn abort_commands(&mut self, session: SessionId, lun: u64, part: u64) {
        with_machine!(self, abort_tasks, session, Some(lun), None, part);
    }

    fn close_session(&mut self, session: SessionId) {
        with_machine!(self, close_session, session, CloseMode::DropNow);
    }

    fn reset_session(&mut self, session: SessionId) {
        for conn in self.connections(session).filter_map(|id| self.conn(id)) {
            // A reset leaves no state in the kernel, even if the address is gone. A socket that cannot be reset is shut down
            // below.
            let _ = rustix::net::connect_unspec(&*conn.handle);
        }

        with_machine!(self, close_session, session, CloseMode::Drop);
    }

    fn reclaim_buffers(&mut self, bytes: usize) {
        with_machine!(self, reclaim_buffers, bytes);
    }

    fn silence(&self, session: SessionId) -> Option<Duration> {
        self.connections(session).filter_map(|id| net::silence(&*self.conn(id)?.handle)).min()
    }

    /// Sends a NOP-In on each connection.
    fn ping(&mut self, session: SessionId) {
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
