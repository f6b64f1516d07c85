//! Passes reservations and fences to the pools, which keep a copy on their disks for the case that their nodes are lost.
//!
//! A pool's thread may be waiting for a LUN's tasks to end. A task that waits for the pool is therefore never busy, and can be aborted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use block::IoError;
use scsi::{ScsiReply, Status};
use target_session::CloseMode;

use super::message::WorkerMessage;
use super::worker::Worker;

const PERSISTENT_RESERVE_OUT: u8 = 0x5f;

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

/// A pool that keeps reservations and fences on its disk.
pub struct KeepingPool {
    /// The pool's name.
    pub name: String,
    /// Whether the pool is a service of this node's cluster.
    pub is_clustered: bool,
    /// The initiators that see one of its volumes.
    pub initiators: BTreeSet<String>,
    /// Stores a change.
    pub keeper: Keeper,
}

/// The pools that have been open on this node and have not stopped, by their targets.
#[derive(Default)]
pub struct Keepers(Mutex<BTreeMap<String, KeepingPool>>);

impl Keepers {
    /// Adds or updates a pool.
    pub fn set(&self, target: &str, pool: KeepingPool) {
        base::lock(&self.0).insert(target.to_lowercase(), pool);
    }

    /// Removes the pool `name`.
    pub fn remove(&self, name: &str) {
        base::lock(&self.0).retain(|_, pool| pool.name != name);
    }

    fn of(&self, target: &str) -> Option<Keeper> {
        base::lock(&self.0).get(&target.to_lowercase()).map(|pool| Arc::clone(&pool.keeper))
    }

    /// Waits until the selected pools have stored this node's fences. The error names those that have not. Every open pool also stores
    /// them periodically.
    pub(super) fn store_fences(
        &self,
        is_selected: impl Fn(&KeepingPool) -> bool,
        until: Instant,
    ) -> Result<(), Vec<String>> {
        let mut pending: BTreeMap<String, Keeper> = base::lock(&self.0)
            .values()
            .filter(|pool| is_selected(pool))
            .map(|pool| (pool.name.clone(), Arc::clone(&pool.keeper)))
            .collect();

        let (sender, results) = std::sync::mpsc::sync_channel(pending.len());
        for (name, keeper) in &pending {
            let (name, sender) = (name.clone(), sender.clone());

            // The fence may have timed out.
            keeper(KeptState::Fences, Box::new(move |result| drop(sender.send((name, result)))));
        }
        drop(sender);

        while let Ok((name, result)) = results.recv_timeout(until.saturating_duration_since(Instant::now())) {
            if result.is_ok() {
                pending.remove(&name);
            }
        }

        if pending.is_empty() { Ok(()) } else { Err(pending.into_keys().collect()) }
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
