//! The threads that plan and run the changes to automatic block devices.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{SharedSort, lock};
use runtime::task;

use super::plan::{Action, BlockDeviceState, Decision, DeviceFacts, plan};
use super::{ActionFailure, AutomaticDevices, DeviceEntry, DeviceTable};
use crate::device_names::{is_replica_name, is_volume_or_replica};
use crate::record::Origin;
use crate::{AttachmentError, attacher};

/// The interval between plans that nothing has requested. They notice new and deleted LUNs, and retry failed actions.
const PLAN_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum interval between plans that no caller waits for. An activation offers its volumes one by one, and a plan takes linear time.
const PLAN_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// The number of actions that run concurrently, not counting hung ones. An action mostly waits for the kernel.
const RUNNERS_MAX: usize = 8;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Why an action failed.
#[derive(Debug, thiserror::Error)]
enum ActionError {
    #[error(transparent)]
    Attachment(#[from] AttachmentError),
    #[error("its block device is in use")]
    InUse,
    #[error("its I/O is suspended")]
    Suspended,
    #[error("{0}")]
    Unavailable(&'static str),
}

impl AutomaticDevices {
    /// Starts creating block devices. Call this once the target has its LUNs, because they affect which devices get one.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        let mut table = lock(&self.table);
        if table.is_running {
            return Ok(());
        }

        let devices = Arc::clone(self);
        task::detach("attach-plan", move || devices.run_planner())?;
        table.is_running = true;
        Ok(())
    }

    /// Removes the idle block devices, taking at most `timeout`, and stops creating new ones.
    pub fn stop(self: &Arc<Self>, timeout: Duration) {
        let attachments = self.manager.list_with_origins();
        let claimed = self.manager.claimed();
        let mut table = lock(&self.table);
        table.is_running = false;
        table.queue.clear();

        for entry in table.entries.values_mut() {
            entry.offer = None;
            entry.action.take_if(|(_, started)| started.is_none());
        }

        for (attachment, origin) in attachments {
            let action = match origin {
                Origin::Explicit if claimed.contains(&attachment.name) => Action::SetClaimed(false),
                Origin::Explicit => continue,
                _ => Action::Release,
            };

            table.entries.entry(attachment.name.clone()).or_default().action = Some((action, None));
            table.queue.push_back(attachment.name);
        }

        self.start_runners(&mut table);
        self.changed.notify_all();
        drop(self.wait(table, Instant::now() + timeout, |table| table.runners > 0));
    }

    fn run_planner(self: &Arc<Self>) {
        loop {
            let is_idle =
                |table: &mut DeviceTable| table.is_running && table.plans_done == table.plans_requested;
            let is_unawaited =
                |table: &mut DeviceTable| table.is_running && table.waiters == 0 && !table.is_urgent;
            let table = self.wait(lock(&self.table), Instant::now() + PLAN_INTERVAL_MIN, is_unawaited);
            let mut table = self.wait(table, Instant::now() + PLAN_INTERVAL, is_idle);

            table.is_urgent = false;
            if !table.is_running {
                return;
            }

            let requested = table.plans_requested;
            let offers = table.offers;
            let is_empty = table.entries.is_empty();
            drop(table);

            // Do not query the other subsystems on a node without volumes or replicas. Their answers would not matter.
            let is_needed = !is_empty || self.has_attached_volumes();
            let uses = is_needed.then(|| (self.host.luns(), self.host.backing_devices()));
            let table = &mut *lock(&self.table);
            if table.is_running {
                let (luns, backing_devices) = uses.unwrap_or_default();
                self.queue_actions(table, &luns, &backing_devices, offers);
                self.start_runners(table);
            }

            table.plans_done = requested;
            self.changed.notify_all();
        }
    }

    /// Whether a volume or a replicated device has a block device, which may have to be claimed.
    pub(super) fn has_attached_volumes(&self) -> bool {
        self.manager.list().iter().any(|attachment| is_volume_or_replica(&attachment.name))
    }

    /// The state of every block device, by device name.
    fn block_device_states(&self) -> BTreeMap<String, BlockDeviceState> {
        let claimed = self.manager.claimed();
        let state = |(attachment, origin): (crate::Attachment, Origin)| {
            let device = self
                .manager
                .substitute(&attachment.name)
                .or_else(|| self.manager.registry().get(&attachment.name));

            let read_only = device.map(|device| device.features().read_only);
            let is_claimed = claimed.contains(&attachment.name);
            let state = match origin {
                Origin::Explicit => BlockDeviceState::Explicit { is_claimed },
                _ if attachment.waiting || read_only != Some(attachment.read_only) => {
                    BlockDeviceState::Outdated
                }
                _ if self.manager.is_block_device_removed(&attachment.name) => BlockDeviceState::Outdated,
                _ => BlockDeviceState::Automatic { is_claimed },
            };

            (attachment.name, state)
        };

        self.manager.list_with_origins().into_iter().map(state).collect()
    }

    fn queue_actions(
        &self,
        table: &mut DeviceTable,
        luns: &BTreeMap<String, super::LunUse>,
        backing_devices: &BTreeSet<String>,
        offers: u64,
    ) {
        let states = self.block_device_states();
        let is_tracked = |name: &String| states.contains_key(name) && is_volume_or_replica(name);
        table.entries.retain(|name, entry| {
            entry.offer.is_some() || entry.action.is_some() || entry.is_held() || is_tracked(name)
        });

        for name in states.keys().filter(|name| is_tracked(name)) {
            table.entries.entry(name.clone()).or_default();
        }

        // A deactivation of many volumes frees capacity as it proceeds. Do not give that capacity to the volumes that it is about to remove.
        let is_any_held = table.entries.values().any(DeviceEntry::is_held);
        let mut entries: Vec<(&String, &mut DeviceEntry)> = table.entries.iter_mut().collect();
        entries.shared_sort_by_key(|(_, entry)| entry.offer);

        let now = Instant::now();
        let unclaimable = self.manager.unclaimable();
        let facts = |(name, entry): &(&String, &mut DeviceEntry)| DeviceFacts {
            is_wanted: entry.is_wanted()
                && self.manager.registry().get(name).is_some_and(|device| device.geometry().size_bytes > 0),
            // An offer that arrived after `luns` was read has to wait for the next plan.
            may_change: entry.action.is_none()
                && !entry.is_held()
                // An offered device is missing from the registry only while its provider renames or removes it.
                && (entry.offer.is_none() || self.manager.registry().get(name).is_some())
                && (entry.skipped.is_none() || !is_any_held)
                && entry.offer.is_none_or(|offer| offer <= offers)
                && entry.failure.as_ref().is_none_or(|failure| now >= failure.retry_at),
            state: match (states.get(*name), entry.action) {
                (Some(state), _) => *state,
                (None, Some((Action::Create(_), _))) => BlockDeviceState::Automatic { is_claimed: false },
                (None, _) => BlockDeviceState::Absent,
            },
            lun: luns.get(*name).copied(),
            is_backing_device: backing_devices.contains(*name) && !unclaimable.contains(*name),
        };

        let facts: Vec<DeviceFacts> = entries.iter().map(facts).collect();
        for (((name, entry), decision), facts) in entries.into_iter().zip(plan(&facts)).zip(&facts) {
            match decision {
                Decision::Keep if facts.may_change => (entry.skipped, entry.failure) = (None, None),
                Decision::Keep => {}
                Decision::Skip(reason) => (entry.skipped, entry.failure) = (Some(reason), None),
                Decision::Run(action) => {
                    entry.action = Some((action, None));
                    entry.skipped = None;
                    table.queue.push_back(name.clone());
                }
            }
        }
    }

    fn start_runners(self: &Arc<Self>, table: &mut DeviceTable) {
        let hung = table.entries.values().filter(|entry| entry.is_hung()).count();
        for _ in 0..(RUNNERS_MAX + hung).saturating_sub(table.runners).min(table.queue.len()) {
            let devices = Arc::clone(self);
            match task::detach("attach-auto", move || devices.run_queue()) {
                Ok(()) => table.runners += 1,
                Err(e) => tracing::error!(error = %e, "cannot start a thread that creates block devices"),
            }
        }
    }

    /// Runs actions until the queue is empty.
    fn run_queue(&self) {
        let mut table = lock(&self.table);
        while let Some(name) = table.queue.pop_front() {
            let Some((action, started)) = table.entries.get_mut(&name).and_then(|e| e.action.as_mut()) else {
                continue;
            };

            *started = Some(Instant::now());
            let action = *action;
            drop(table);

            let result = self.run_action(&name, action);
            table = lock(&self.table);

            if let Some(entry) = table.entries.get_mut(&name) {
                // `stop` may have queued another action in the meantime.
                entry.action.take_if(|(_, started)| started.is_some());
                entry.failure = result.err().map(|error| next_failure(&name, entry.failure.as_ref(), &error));
            }

            self.changed.notify_all();
        }

        table.runners -= 1;
        self.request_plan(&mut table);
    }

    fn run_action(&self, name: &str, action: Action) -> Result<(), ActionError> {
        match action {
            Action::Create(origin) => {
                attacher::missing_requirement()
                    .map_or(Ok(()), |reason| Err(ActionError::Unavailable(reason)))?;

                let reads_replica = is_replica_name(name) && self.manager.substitute(name).is_none();
                if reads_replica && (self.host.is_suspended(name) || self.manager.is_fenced(name)) {
                    return Err(ActionError::Suspended);
                }

                let is_wanted =
                    || lock(&self.table).entries.get(name).is_some_and(|e| e.is_wanted() && !e.is_held());
                Ok(self.manager.attach_automatically(name, origin, is_wanted)?)
            }
            Action::Release => {
                // A refused detach briefly stalls the device's users, so do not repeat it while they are visible.
                let is_retry =
                    lock(&self.table).entries.get(name).is_some_and(|entry| entry.failure.is_some());
                if is_retry && self.manager.describe_usage(name).is_some() {
                    return Err(ActionError::InUse);
                }

                self.manager
                    .release(name)
                    .map_err(|e| if e.is_busy() { ActionError::InUse } else { e.into() })
            }
            Action::SetClaimed(is_claimed) => Ok(self.manager.set_claimed(name, is_claimed)?),
        }
    }
}

/// Logs a failure unless it repeats the previous one, and schedules the retry.
fn next_failure(name: &str, previous: Option<&ActionFailure>, error: &ActionError) -> ActionFailure {
    let message = error.to_string();
    let is_expected = matches!(error, ActionError::InUse | ActionError::Suspended);
    if !is_expected && previous.is_none_or(|previous| previous.message != message) {
        tracing::warn!(device = %name, error = %message, "cannot create or update the automatic block device; retrying");
    }

    let retry_delay = match previous {
        Some(previous) if !matches!(error, ActionError::Suspended) => {
            RETRY_DELAY_MAX.min(previous.retry_delay * 2)
        }
        _ => RETRY_DELAY_MIN,
    };

    ActionFailure { message, retry_delay, retry_at: Instant::now() + retry_delay }
}
