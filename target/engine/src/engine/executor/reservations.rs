//! Makes a task's change of the reservations durable before its reply: in the LUN's state file, and on its pool's disk.
//!
//! A pool's thread may be waiting for a LUN's tasks to end. A task that waits for the pool is therefore never busy, and can be aborted.

use block::IoError;
use target_core::scsi::{ScsiReply, Status};

use super::message::ExecutorMessage;
use super::violations::{TASK_EXISTS, required};
use super::{Executor, Transport};

const PERSISTENT_RESERVE_OUT: u8 = 0x5f;

/// Whether a command may have changed a LUN's reservations.
pub(super) fn changes_reservations(opcode: u8, reply: &ScsiReply) -> bool {
    opcode == PERSISTENT_RESERVE_OUT && reply.status == Status::Good
}

impl<T: Transport> Executor<T> {
    pub(super) fn persist(&mut self, key: usize, serial: u64) {
        let Some(running) = required(self.tasks.get_mut(key), TASK_EXISTS) else { return };
        running.busy = true;

        let mailbox = self.sender.clone();
        let done = move |result| {
            if mailbox.send(ExecutorMessage::Persisted { key, serial, result }.into()).is_err() {
                tracing::error!(
                    "cannot deliver the result of persisting a reservation: the reactor's mailbox is full"
                );
            }
        };

        self.units.persist(&running.session_lun.unit, Box::new(done));
    }

    #[cold]
    pub(super) fn finish_reservation_change(&mut self, transport: &mut T, key: usize, reply: ScsiReply) {
        if !self.keep_reservations(key) {
            self.finish(transport, key, reply);
        } else if let Some(running) = self.tasks.get_mut(key) {
            running.held_reply = Some(Box::new(reply));
        }
    }

    /// Has a task's pool store the LUN's reservations. Returns whether the task's reply must wait for that.
    fn keep_reservations(&self, key: usize) -> bool {
        let Some(running) = required(self.tasks.get(key), TASK_EXISTS) else { return false };
        let unit = &running.session_lun.unit;
        let Some((keeper, state)) = self.services.keepers.of(&unit.target).zip(unit.kept_state()) else {
            return false;
        };

        // Without APTPL, the pool only drops what it has stored earlier.
        if !unit.lu.has_durable_state() {
            keeper(state, Box::new(drop));
            return false;
        }

        let (mailbox, serial) = (self.sender.clone(), running.serial);
        let done = move |result| {
            if mailbox.send(ExecutorMessage::ReservationsKept { key, serial, result }.into()).is_err() {
                tracing::error!(
                    "cannot deliver the result of storing a reservation: the reactor's mailbox is full"
                );
            }
        };

        keeper(state, Box::new(done));
        true
    }

    /// Ends a task whose reply was held back.
    pub(super) fn on_reservations_kept(
        &mut self,
        transport: &mut T,
        key: usize,
        serial: u64,
        result: Result<(), IoError>,
    ) {
        let Some(running) = self.tasks.get_mut(key).filter(|task| task.serial == serial) else { return };
        let Some(reply) = running.held_reply.take() else { return };
        let session = running.session;

        if result.is_ok() {
            return self.finish(transport, key, *reply);
        }

        // The change is in effect, but not durable, so neither status would be true.
        transport.reset_session(session);
        self.end_tasks(transport, &[key]);
    }
}
