//! Runs received commands through the executor's fast path. It goes from receive to send within one event, while the data is still in
//! the CPU cache.

use block::FastRead;
use target_core::session::{ConnId, FastPathUnits, SessionId};

use super::Worker;
use super::transport::{AnySession, Transports, with_machine};
use crate::engine::executor::FastPath;

/// The number of reply bytes to gather for one send. The initiator processes them while the target reads the next ones.
pub(super) const BURST_BYTES: usize = 60 * 1024;
/// Replaces [`BURST_BYTES`] if the thread has other work, because reducing the number of sends then matters more.
pub(super) const BUSY_BURST_BYTES: usize = 250 * 1024;
/// Maximum bytes of replies waiting for a full socket. Further commands become tasks.
pub(super) const BACKLOG_BYTES_MAX: usize = 4 << 20;
/// Maximum number of sends per receive, before other connections are served.
pub(super) const BURSTS_MAX: u32 = 16;

impl FastPathUnits for FastPath<'_, Transports> {
    fn read(
        &mut self,
        session: SessionId,
        lun: u64,
        cdb: &[u8; 16],
        len: u32,
        lend: bool,
    ) -> Option<FastRead> {
        self.try_read(AnySession::Iscsi(session), lun, cdb, len, lend)
    }

    fn write(&mut self, session: SessionId, lun: u64, cdb: &[u8; 16], data: &[u8]) -> bool {
        self.try_write(AnySession::Iscsi(session), lun, cdb, data)
    }
}

impl Worker {
    /// Whether the connection with this token has also had the previous input, and no other event is waiting.
    #[inline]
    pub fn is_only_busy_connection(&mut self, token: u64) -> bool {
        std::mem::replace(&mut self.last_received, token) == token && !self.ring.has_events()
    }

    /// Runs a connection's received data through the fast path. Returns false if some is left for
    /// [`target_core::session::SessionMachine::pump`].
    pub fn run_fast_path(&mut self, id: ConnId) -> bool {
        if self.executor.is_under_buffer_pressure() {
            return false;
        }

        let has_no_other_work = self.is_only_busy_connection(self.conn_token(id));

        for _ in 0..BURSTS_MAX {
            let (is_full, has_replies) =
                self.pump_fast_path(id, if has_no_other_work { BURST_BYTES } else { BUSY_BURST_BYTES });

            // Send only fast path replies now. Other replies must wait for the actions that came with them.
            let is_sent = has_replies && self.send_now(id);
            if !is_full {
                return true;
            }
            if !is_sent {
                break;
            }
        }

        !self.pump_fast_path(id, BACKLOG_BYTES_MAX).0
    }

    /// Returns whether the fast path stopped at `bytes_max`, and whether it replied to anything.
    fn pump_fast_path(&mut self, id: ConnId, bytes_max: usize) -> (bool, bool) {
        let mut fast_path = self.executor.fast_path();
        let is_full = with_machine!(self.transport, pump_fast_path, id, &mut fast_path, bytes_max);

        (is_full, fast_path.finish())
    }
}
