//! Passes reservations and fences to the pools, which keep a copy on their disks for the case that their nodes are lost.
//!
//! A pool's thread may be waiting for a LUN's tasks to end. A task that waits for the pool is therefore never busy, and can be aborted.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use block::IoError;
use scsi::{ScsiReply, Status};
use target_session::CloseMode;

use super::message::WorkerMessage;
use super::worker::Worker;

const PERSISTENT_RESERVE_OUT: u8 = 0x5f;
/// How long a fence waits for the pools. One whose disk hangs stores the fence later, and must not keep the others' hosts waiting.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// What has changed.
pub enum KeptState {
    /// The node's fences.
    Fences,
    /// The reservations of the LUN with this WWN. The function returns their latest state file, if they must survive a power failure.
    Reservations(String, Box<dyn FnOnce() -> Option<String> + Send>),
}

/// Receives the result of storing a change.
pub type KeptCallback = Box<dyn FnOnce(Result<(), IoError>) + Send>;
/// Starts to store a change on a pool's disk, without blocking.
pub type Keeper = Arc<dyn Fn(KeptState, KeptCallback) + Send + Sync>;

/// The open pools, by their targets.
#[derive(Default)]
pub struct Keepers(Mutex<BTreeMap<String, Keeper>>);

impl Keepers {
    /// Adds or removes a pool.
    pub fn set(&self, target: &str, keeper: Option<Keeper>) {
        let mut all = base::lock(&self.0);

        match keeper {
            Some(keeper) => all.insert(target.to_lowercase(), keeper),
            None => all.remove(&target.to_lowercase()),
        };
    }

    fn of(&self, target: &str) -> Option<Keeper> {
        base::lock(&self.0).get(&target.to_lowercase()).cloned()
    }

    /// Waits until the pools have stored the node's fences. A pool that fails to do so tries again by itself.
    pub(super) fn store_fences(&self, until: Instant) {
        let (pending, all_done) = std::sync::mpsc::sync_channel::<()>(0);
        let keepers = Vec::from_iter(base::lock(&self.0).values().cloned());

        for keeper in keepers {
            let pending = pending.clone();
            keeper(KeptState::Fences, Box::new(move |_| drop(pending)));
        }
        drop(pending);

        // This returns once all senders are dropped.
        let _ = all_done.recv_timeout(until.saturating_duration_since(Instant::now()).min(FENCE_TIMEOUT));
    }
}

/// Whether a command may have changed a LUN's reservations.
pub(super) fn changes_reservations(opcode: u8, reply: &ScsiReply) -> bool {
    opcode == PERSISTENT_RESERVE_OUT && reply.status == Status::Good
}

impl Worker {
    /// Has a task's pool store the LUN's reservations. Returns whether the task's reply must wait for that.
    pub(super) fn keep_reservations(&self, key: usize) -> bool {
        let Some(running) = self.tasks.get(key) else { return false };
        let unit = &running.session_lun.unit;
        let Some((keeper, state)) =
            self.shared.config.services.keepers.of(&unit.target).zip(unit.kept_state())
        else {
            return false;
        };

        // Without APTPL, the pool only drops what it has stored earlier.
        if !unit.lu.has_durable_state() {
            keeper(state, Box::new(drop));
            return false;
        }

        let (mailbox, serial) = (self.sender.clone(), running.serial);
        let done = move |result| {
            if mailbox.send(WorkerMessage::ReservationsKept { key, serial, result }).is_err() {
                tracing::error!(
                    "cannot deliver the result of storing a reservation: the reactor's mailbox is full"
                );
            }
        };

        keeper(state, Box::new(done));
        true
    }

    /// Ends a task whose reply was held back.
    pub(super) fn on_reservations_kept(&mut self, key: usize, serial: u64, result: Result<(), IoError>) {
        let Some(running) = self.tasks.get_mut(key).filter(|task| task.serial == serial) else { return };
        let Some(reply) = running.held_reply.take() else { return };
        let session = running.session;

        if result.is_ok() {
            return self.finish(key, *reply);
        }

        // The change is in effect, but not durable, so neither status would be true.
        self.end_session(session, true, CloseMode::Drop);
        self.end_tasks(&[key]);
    }
}
