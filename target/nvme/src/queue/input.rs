//! Processes a queue's received PDUs.

use super::fast_path::Outcome;
use super::{Attachment, Env, Phase, Queue};
use crate::api::FastPathUnits;
use crate::limits::ADMIN_BACKLOG_BYTES_MAX;
use crate::pdu::{self, Header, Pdu, Violation};

/// After this many consecutive commands have needed a task, the rest of the input does not try the fast path.
const DECLINED_MAX: u32 = 4;

impl Queue {
    /// Processes the input until it ends, or until the unsent replies reach `bytes_max`. Returns whether it has stopped for the latter.
    pub fn pump(
        &mut self,
        env: &mut Env<'_, '_>,
        mut units: Option<&mut dyn FastPathUnits>,
        bytes_max: usize,
    ) -> bool {
        if self.rx.is_receiving() || !self.check_controller(env) {
            return false;
        }

        let mut declined = 0;
        while matches!(self.phase, Phase::Initializing | Phase::Open) {
            if self.rx.has_payload() {
                let Some(received) = self.rx.read_payload() else { break };
                self.on_payload(env, received);
                continue;
            }

            let header = match pdu::parse(self.rx.staging.bytes(), self.tx.format) {
                Ok(Some(header)) => header,
                Ok(None) => break,
                Err(violation) => return self.terminate(env, violation),
            };
            if self.tx.backlog() >= bytes_max {
                return true;
            }

            if let Pdu::Command(entry) = &header.pdu {
                if self.must_pause(env) {
                    self.is_paused = true;
                    break;
                }

                let units = units.as_deref_mut().filter(|_| declined < DECLINED_MAX);
                match units.map(|units| self.try_fast_path(units, entry, &header)) {
                    Some(Outcome::Completed) => {
                        declined = 0;
                        continue;
                    }
                    Some(Outcome::Incomplete) => break,
                    Some(Outcome::Declined) | None => declined += 1,
                }
            }

            if let Err(violation) = self.on_header(env, &header) {
                return self.terminate(env, violation);
            }
        }

        false
    }

    /// Whether the next command must wait. It waits only for something that needs no further input.
    #[inline]
    pub(super) fn must_pause(&self, env: &Env<'_, '_>) -> bool {
        let backlog_max =
            if self.is_io_queue() { base::limits::CONNECTION_TX_BYTES_MAX } else { ADMIN_BACKLOG_BYTES_MAX };

        // A host that was refused on a path that is serving would retry without a delay.
        let awaits_detach = self.attachment == Attachment::Detaching && self.is_path_serving(env);

        self.tx.backlog() >= backlog_max || self.commands.must_wait_for_writes(env.cx.pool) || awaits_detach
    }

    fn on_header(&mut self, env: &mut Env<'_, '_>, header: &Header) -> Result<(), Violation> {
        match (&header.pdu, self.phase) {
            (Pdu::Terminate(status), _) => {
                self.drop_because(env, &format!("the host has reported the fatal transport error {status}"));
            }
            (Pdu::Initialize(format), Phase::Initializing) => {
                self.rx.staging.consume(header.len);
                self.tx.initialize(*format);
                self.phase = Phase::Open;
            }
            (Pdu::Command(entry), Phase::Open) => {
                self.check_capsule(header.data_len)?;
                self.rx.staging.consume(header.len);
                self.on_command(env, entry, header.data_len);
            }
            (&Pdu::Data { command, tag, offset }, Phase::Open) => {
                self.on_data(command, tag, offset, header.data_len)?;
                self.rx.staging.consume(header.len);
            }
            _ => return Err(Violation::Sequence),
        }

        Ok(())
    }

    #[cold]
    fn terminate(&mut self, env: &mut Env<'_, '_>, violation: Violation) -> bool {
        tracing::warn!(peer = %self.addresses.peer, "closing an NVMe connection: {violation}");
        self.tx.terminate(violation, self.rx.staging.bytes());
        self.stop(env, Phase::Closing);

        false
    }
}
