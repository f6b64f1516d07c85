//! The threads that change a resource's role without a command. A resource has one while it uses `auto-promote`, and while a volume
//! that was added to it as primary is waiting for its data.
//!
//! As in DRBD 9, such a volume takes the role of its resource. It is promoted once it is connected and its disk is UpToDate.

mod auto_promote;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use base::lock;
use replicator_formats::conf::request::{DeviceAction, ReplicatorReply, ReplicatorRequest};
use replicator_formats::wire::{ConnectionState, DiskState, Role};
use runtime::task;

use self::auto_promote::OfferedDevices;
use crate::Replicator;
use crate::auto_promote::AutoPromoteState;
use crate::daemon::devices::ReplicaDevices;
use crate::daemon::host::DaemonServices;
use crate::daemon::running::ReplicatorSlot;

/// The poll interval while a demotion or the promotion of an added volume is pending.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval at other times. Everything urgent wakes the thread.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// After a check for users, the thread waits this many times as long as the check took. The check may have to search all processes.
const CHECK_BACKOFF_FACTOR: u32 = 10;

/// The workers, by resource.
pub(crate) struct RoleWorkers {
    slot: Arc<ReplicatorSlot>,
    devices: Arc<ReplicaDevices>,
    workers: Mutex<BTreeMap<String, Arc<RoleWorker>>>,
}

/// The state that a resource's thread shares with the request handlers.
struct RoleWorker {
    resource: String,
    /// Held during a role change, so that the thread never undoes a command.
    role_change: Mutex<()>,
    offered: Mutex<OfferedDevices>,
    /// The minors that were added while the resource was primary, and have not been promoted.
    added: Mutex<BTreeSet<u32>>,
    wakeups: SyncSender<()>,
}

/// A worker with the objects that it acts on.
struct RoleContext<'a> {
    host: &'a dyn DaemonServices,
    replicator: &'a Replicator,
    worker: &'a RoleWorker,
    slot: &'a ReplicatorSlot,
    devices: &'a ReplicaDevices,
}

fn auto_promote_state(replicator: &Replicator, resource: &str) -> Option<AutoPromoteState> {
    replicator.with_persisted_config(|config| config.auto_promote.get(resource).copied())
}

impl RoleWorkers {
    pub fn new(slot: Arc<ReplicatorSlot>, devices: Arc<ReplicaDevices>) -> RoleWorkers {
        RoleWorkers { slot, devices, workers: Mutex::default() }
    }

    fn context<'a>(
        &'a self,
        host: &'a dyn DaemonServices,
        replicator: &'a Replicator,
        worker: &'a RoleWorker,
    ) -> RoleContext<'a> {
        RoleContext { host, replicator, worker, slot: &self.slot, devices: &self.devices }
    }

    fn get(&self, resource: &str) -> Option<Arc<RoleWorker>> {
        lock(&self.workers).get(resource).cloned()
    }

    /// Wakes the resource's thread, if it has one. Does not block.
    pub fn wake(&self, resource: &str) {
        // If the channel is full, a wakeup is already pending.
        let _ = self.get(resource).map(|worker| worker.wakeups.try_send(()));
    }

    /// Starts the resource's thread unless it is running. `added` is a minor that must become primary.
    pub fn start(
        self: &Arc<Self>,
        host: &Arc<dyn DaemonServices>,
        resource: &str,
        added: Option<u32>,
    ) -> std::io::Result<()> {
        let mut workers = lock(&self.workers);
        if !workers.contains_key(resource) {
            let (wakeups, receiver) = sync_channel(1);
            let worker = Arc::new(RoleWorker {
                resource: resource.to_owned(),
                role_change: Mutex::default(),
                offered: Mutex::default(),
                added: Mutex::default(),
                wakeups,
            });

            let host = Arc::downgrade(host);
            let (me, shared) = (Arc::clone(self), Arc::clone(&worker));
            task::detach("replica-role", move || run(&me, &host, &shared, &receiver))?;
            workers.insert(resource.to_owned(), worker);
        }

        for worker in workers.get(resource).iter() {
            lock(&worker.added).extend(added);
        }
        Ok(())
    }

    /// Updates the block devices of the resource that has the device `minor`. Returns false if the replicator does not reply.
    pub fn update_block_devices(
        &self,
        host: &dyn DaemonServices,
        replicator: &Replicator,
        minor: u32,
    ) -> bool {
        let resource =
            replicator.with_persisted_config(|config| config.resource_of(minor).map(str::to_owned));
        let Some(worker) = resource.and_then(|resource| self.get(&resource)) else {
            return true;
        };

        self.context(host, replicator, &worker).update_block_devices().is_some()
    }

    /// Performs a request with `call`, and applies its consequences for automatic role changes.
    pub fn around_request(
        self: &Arc<Self>,
        host: &Arc<dyn DaemonServices>,
        replicator: &Replicator,
        request: &ReplicatorRequest,
        call: impl FnOnce() -> ReplicatorReply,
    ) -> std::io::Result<ReplicatorReply> {
        let Some(resource) = affected_resource(replicator, request) else { return Ok(call()) };
        let worker = self.get(&resource);
        let added = added_minor(replicator, worker.as_deref(), request);

        let reply = match (worker, request) {
            (Some(worker), ReplicatorRequest::Device { action, .. }) => {
                let _role = lock(&worker.role_change);
                let reply = call();

                match action {
                    DeviceAction::Primary { .. } if reply.code == 0 => {
                        replicator.set_auto_promoted(&resource, false);
                    }
                    DeviceAction::Secondary if reply.code == 0 => lock(&worker.added).clear(),
                    _ => {}
                }

                reply
            }
            _ => call(),
        };

        let added = added.filter(|_| reply.code == 0);
        if added.is_some() || auto_promote_state(replicator, &resource).is_some() {
            self.start(host, &resource, added)?;
        }

        // The command returns only when its block devices exist.
        if let Some(worker) = self.get(&resource) {
            let context = self.context(&**host, replicator, &worker);
            context.promote_added_volumes();
            context.update_block_devices();
            self.wake(&resource);
        }
        Ok(reply)
    }
}

fn run(all: &RoleWorkers, host: &Weak<dyn DaemonServices>, worker: &RoleWorker, wakeups: &Receiver<()>) {
    let mut delay = Duration::ZERO;
    let mut last_writes = None;

    loop {
        // A timeout and a wakeup have the same effect.
        let _ = wakeups.recv_timeout(delay);
        let Some(host) = host.upgrade() else { return };
        let Some(replicator) = all.slot.replicator() else {
            lock(&all.workers).remove(&worker.resource);
            return;
        };

        let context = all.context(&*host, &replicator, worker);
        delay = context.poll(&mut last_writes);

        let is_finished = || context.auto_promote_state().is_none() && lock(&worker.added).is_empty();
        if is_finished() && lock(&worker.offered).is_empty() {
            let mut workers = lock(&all.workers);
            if is_finished() {
                workers.remove(&worker.resource);
                return;
            }
        }
    }
}

impl RoleContext<'_> {
    pub fn auto_promote_state(&self) -> Option<AutoPromoteState> {
        auto_promote_state(self.replicator, &self.worker.resource)
    }

    /// Does what is due, and returns the delay until the next call. `last_writes` is the write count at the previous call.
    fn poll(&self, last_writes: &mut Option<u64>) -> Duration {
        self.promote_added_volumes();
        let Some(status) = self.update_block_devices() else { return BUSY_POLL_INTERVAL };
        let state = self.auto_promote_state();

        if status.wants_promotion {
            self.promote_for_write(state.map_or(Duration::ZERO, AutoPromoteState::timeout));
            *last_writes = None;
            return BUSY_POLL_INTERVAL;
        }

        if !state.is_some_and(|state| state.is_promoted) {
            return if lock(&self.worker.added).is_empty() { IDLE_POLL_INTERVAL } else { BUSY_POLL_INTERVAL };
        }

        let began = Instant::now();
        if std::mem::replace(last_writes, status.writes) == status.writes
            && let Err(e) = self.demote_if_idle(&status)
        {
            tracing::warn!(resource = %self.worker.resource, error = %e, "cannot demote the idle resource; retrying");
            return IDLE_POLL_INTERVAL;
        }

        (began.elapsed() * CHECK_BACKOFF_FACTOR).clamp(BUSY_POLL_INTERVAL, BUSY_POLL_INTERVAL * 5)
    }

    /// Promotes the added volumes that have become usable.
    fn promote_added_volumes(&self) {
        if lock(&self.worker.added).is_empty() {
            return;
        }

        let _role = lock(&self.worker.role_change);
        let resource = &self.worker.resource;
        let added = lock(&self.worker.added).clone();
        let Some(status) = self.replicator.role_status(resource) else { return };
        let is_resource_primary = status.volumes.iter().any(|volume| volume.state.role == Role::Primary);

        for minor in added {
            let state = status.volumes.iter().find(|volume| volume.minor == minor).map(|volume| volume.state);
            if let Some(state) = state.filter(|state| is_resource_primary && state.role != Role::Primary) {
                if state.connection < ConnectionState::Connected || state.disk != DiskState::UpToDate {
                    continue;
                }

                self.devices.set_promoted_by_agent(minor, false);
                match self.change_role(minor, DeviceAction::Primary { force: false }) {
                    Ok(()) => {
                        tracing::info!(%resource, minor, "promoted a volume that was added to a primary resource");
                    }
                    Err(e) => {
                        tracing::warn!(%resource, minor, error = %e, "cannot promote the added volume; run `drbdadm primary`");
                    }
                }

                self.slot.save(self.host.root());
                self.devices.update_offer(self.host, self.replicator, minor);
            }

            lock(&self.worker.added).remove(&minor);
        }
    }
}

/// The resource whose role or block devices a request can change.
fn affected_resource(replicator: &Replicator, request: &ReplicatorRequest) -> Option<String> {
    use DeviceAction::{NewCurrentUuid, Primary, Secondary};
    match request {
        ReplicatorRequest::AutoPromote { resource, .. }
        | ReplicatorRequest::NewMinor { resource, .. }
        | ReplicatorRequest::Connect { resource, .. }
        | ReplicatorRequest::Down { resource } => Some(resource.clone()),
        ReplicatorRequest::DelMinor { minor, .. }
        | ReplicatorRequest::Device { minor, action: Primary { .. } | Secondary | NewCurrentUuid { .. } } => {
            replicator.with_persisted_config(|config| config.resource_of(*minor).map(str::to_owned))
        }
        _ => None,
    }
}

/// Whether `request` adds a volume to a resource whose volumes are all primary, or are about to be. Returns that volume's minor.
fn added_minor(
    replicator: &Replicator,
    worker: Option<&RoleWorker>,
    request: &ReplicatorRequest,
) -> Option<u32> {
    let ReplicatorRequest::NewMinor { resource, minor, .. } = request else { return None };
    let added = worker.map(|worker| lock(&worker.added).clone()).unwrap_or_default();
    replicator.with_persisted_config(|config| {
        let volumes = config.volumes(resource);
        let is_primary = volumes.iter().all(|v| config.is_primary(v.minor) || added.contains(&v.minor));
        (is_primary && !volumes.is_empty() && config.resource_of(*minor).is_none()).then_some(*minor)
    })
}
