//! Gives active logical volumes and primary replicas a block device without `plinth attach`.
//!
//! ```text
//!   provider ─ offer, withdraw, hold ─▶ table ─▶ "attach-plan" ─▶ queue ─▶ "attach-auto" threads ─▶ AttachmentManager
//!   request handler ─ settle: waits until the table has no action for its devices
//! ```
//!
//! A provider only records which devices it offers, so it can do so under its own locks. Creating a block device reads the device, and
//! that read may have to wait for those locks.
//!
//! Before a provider demotes or removes a device, it calls [`AutomaticDevices::hold`] and detaches the device. The hold prevents a new
//! block device until the operation has ended, so no process can open the device after the provider has found it unused.
//!
//! A provider can also offer a *substitute*, which the block device uses in place of the registry's device. Such an offer lasts until
//! the provider removes the substitute.

mod plan;
mod worker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use base::{lock, shell_command};
use block::BlockDevice;
pub use plan::LunUse;
use plan::{Action, SkipReason};

use crate::{AttachError, AttachOptions, Attachment, AttachmentError, AttachmentManager, ExistingAttachment};

/// How long a hold lasts if its thread never ends it.
const HOLD_TIMEOUT: Duration = Duration::from_secs(300);
/// The age at which an action counts as hung. Nothing waits for a hung action.
const ACTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of names that a line of [`AutomaticDevices::missing`] lists.
const NAMES_LISTED_MAX: usize = 4;

/// What automatic devices need to know from the rest of the daemon. All names are canonical registry names.
pub trait AutomaticHost: Send + Sync {
    /// The devices that back LUNs.
    fn luns(&self) -> BTreeMap<String, LunUse>;
    /// The devices on which replicated devices, active logical volumes or GFS2 mounts store their data or metadata.
    fn backing_devices(&self) -> BTreeSet<String>;
    /// Whether the replicated device `name` is holding back its requests.
    fn is_suspended(&self, name: &str) -> bool;
}

/// The state of one device that is offered, or has a block device.
#[derive(Debug, Default)]
struct DeviceEntry {
    /// The position of the offer among all offers. `None` if the device is not offered.
    offer: Option<u64>,
    /// Set after `plinth detach` has removed the block device.
    is_detached: bool,
    /// The thread that is about to take the device away, and since when.
    hold: Option<(ThreadId, Instant)>,
    /// The action that is queued or running, and when it started to run.
    action: Option<(Action, Option<Instant>)>,
    failure: Option<ActionFailure>,
    skipped: Option<SkipReason>,
}

#[derive(Debug)]
struct ActionFailure {
    message: String,
    retry_delay: Duration,
    retry_at: Instant,
}

impl DeviceEntry {
    fn is_held(&self) -> bool {
        self.hold.is_some_and(|(_, since)| since.elapsed() < HOLD_TIMEOUT)
    }

    fn is_wanted(&self) -> bool {
        self.offer.is_some() && !self.is_detached
    }

    fn is_hung(&self) -> bool {
        matches!(self.action, Some((_, Some(since))) if since.elapsed() >= ACTION_TIMEOUT)
    }
}

#[derive(Debug, Default)]
struct DeviceTable {
    entries: BTreeMap<String, DeviceEntry>,
    offers: u64,
    /// The devices whose action has not started. Each entry is listed at most once.
    queue: VecDeque<String>,
    runners: usize,
    /// The number of plans that have been requested.
    plans_requested: u64,
    /// The value of `plans_requested` when the last finished plan began.
    plans_done: u64,
    /// The number of threads in [`AutomaticDevices::settle`].
    waiters: usize,
    /// The next plan must not be delayed, because a revoked block device needs its replacement.
    is_urgent: bool,
    is_running: bool,
}

/// The node's automatic block devices.
pub struct AutomaticDevices {
    manager: Arc<AttachmentManager>,
    host: Box<dyn AutomaticHost>,
    is_enabled: bool,
    table: Mutex<DeviceTable>,
    changed: Condvar,
}

impl AutomaticDevices {
    /// Creates the table. Block devices are created only after [`AutomaticDevices::start`], and only if `is_enabled` is set.
    pub fn new(manager: Arc<AttachmentManager>, host: Box<dyn AutomaticHost>, is_enabled: bool) -> Self {
        AutomaticDevices { manager, host, is_enabled, table: Mutex::default(), changed: Condvar::new() }
    }

    fn request_plan(&self, table: &mut DeviceTable) -> u64 {
        table.plans_requested += 1;
        self.changed.notify_all();
        table.plans_requested
    }

    /// Waits until `is_waiting` returns false or `deadline` has passed.
    fn wait<'a>(
        &self,
        table: MutexGuard<'a, DeviceTable>,
        deadline: Instant,
        is_waiting: impl FnMut(&mut DeviceTable) -> bool,
    ) -> MutexGuard<'a, DeviceTable> {
        let timeout = deadline.saturating_duration_since(Instant::now());
        self.changed.wait_timeout_while(table, timeout, is_waiting).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Requests a block device for `name`, without waiting for it.
    pub fn offer(&self, name: &str) {
        let table = &mut *lock(&self.table);
        if !self.is_enabled || table.entries.get(name).is_some_and(|entry| entry.offer.is_some()) {
            return;
        }

        table.offers += 1;
        let entry = table.entries.entry(name.to_owned()).or_default();
        entry.offer = Some(table.offers);
        entry.is_detached = false;
        entry.failure = None;
        self.request_plan(table);
    }

    /// Requests a block device for `name` that uses `device`.
    pub fn offer_substitute(&self, name: &str, device: &Arc<dyn BlockDevice>, existing: ExistingAttachment) {
        self.manager.set_substitute(name, Some(device), existing);
        self.offer(name);

        let table = &mut *lock(&self.table);
        if let Some(entry) = table.entries.get_mut(name) {
            entry.is_detached = false;
            entry.failure = None;
        }

        table.is_urgent = true;
        self.request_plan(table);
    }

    /// Removes the substitute of `name`, revokes its block device, and withdraws the offer.
    pub fn remove_substitute(&self, name: &str) {
        // Withdraw first, so that the registry's device does not get a block device.
        self.withdraw_locked(&mut lock(&self.table), name);
        self.manager.set_substitute(name, None, ExistingAttachment::Revoke);
    }

    /// Whether `name` has a substitute, and no explicit attachment.
    pub fn uses_substitute(&self, name: &str) -> bool {
        let is_explicit = || self.manager.find(name).is_some() && !self.manager.is_automatic(name);
        self.manager.substitute(name).is_some() && !is_explicit()
    }

    /// Flushes the block device of `name` if it has no user, and returns whether it has none. The block device remains.
    pub fn flush_if_idle(&self, name: &str, timeout: Duration) -> Result<bool, AttachError> {
        self.manager.flush_if_idle(name, timeout)
    }

    /// Withdraws the offer of `name`, unless it has a substitute. Its block device is removed as soon as it is idle.
    pub fn withdraw(&self, name: &str) {
        let table = &mut *lock(&self.table);
        if self.manager.substitute(name).is_none() {
            self.withdraw_locked(table, name);
        }
    }

    fn withdraw_locked(&self, table: &mut DeviceTable, name: &str) {
        if let Some(entry) = table.entries.get_mut(name).filter(|entry| entry.offer.is_some()) {
            *entry = DeviceEntry { action: entry.action, ..DeviceEntry::default() };
            self.request_plan(table);
        }
    }

    /// Moves the offer and the block device of a device that was renamed from `old` to `new`.
    pub fn rename(&self, old: &str, new: &str) {
        // The holds keep the planner from removing the block device while neither name matches it.
        for name in [old, new] {
            self.hold(name);
        }

        self.manager.renamed(old, new);
        self.withdraw(old);
        self.offer(new);

        if let Some(entry) = lock(&self.table).entries.get_mut(new) {
            entry.hold = None;
        }
    }

    /// Makes `name` eligible again after `plinth detach` or a failure, because a command has activated it again. Also recreates
    /// its deleted links.
    pub fn renew(&self, name: &str) {
        self.manager.recreate_links_of(name);
        if let Some(entry) = lock(&self.table).entries.get_mut(name) {
            entry.is_detached = false;
            entry.failure = None;
        }
    }

    /// Prevents a new block device for `name` until this thread calls [`AutomaticDevices::end_holds`].
    pub fn hold(&self, name: &str) {
        let hold = Some((std::thread::current().id(), Instant::now()));
        lock(&self.table).entries.entry(name.to_owned()).or_default().hold = hold;
    }

    /// Holds `name`, and removes its automatic block device. Fails if the block device is in use.
    pub fn release(&self, name: &str) -> Result<(), AttachmentError> {
        self.hold(name);
        self.manager.release(name)
    }

    /// Ends the holds of this thread. A device that is still offered gets its block device back.
    pub fn end_holds(&self) {
        let table = &mut *lock(&self.table);
        let this_thread = std::thread::current().id();
        let ended = table.entries.values_mut().filter_map(|e| e.hold.take_if(|(by, _)| *by == this_thread));
        if ended.count() > 0 {
            self.request_plan(table);
        }
    }

    /// Waits up to `timeout` until the block devices of the selected devices exist and have the current size. Claims are awaited for all
    /// devices.
    pub fn settle(&self, is_selected: impl Fn(&str) -> bool, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let is_pending = |table: &mut DeviceTable| {
            let is_awaited = |(name, entry): (&String, &DeviceEntry)| match entry.action {
                _ if entry.is_hung() || entry.failure.is_some() => false,
                Some((Action::SetClaimed(_), _)) => true,
                action => action.is_some() && is_selected(name),
            };
            table.is_running && table.entries.iter().any(is_awaited)
        };

        let mut table = lock(&self.table);
        table.waiters += 1;

        // One action can lead to another, so plan again until nothing is left to do.
        while table.is_running
            && (!table.entries.is_empty() || self.has_attached_volumes())
            && Instant::now() < deadline
        {
            let plan = self.request_plan(&mut table);
            table = self.wait(table, deadline, |table| table.is_running && table.plans_done < plan);

            if !is_pending(&mut table) {
                break;
            }

            table = self.wait(table, deadline, is_pending);
        }

        table.waiters -= 1;
        drop(table);
        self.manager.wait_for_resizes(deadline.saturating_duration_since(Instant::now()));
    }

    /// Implements `plinth attach`. If the device is in use within the daemon, its block device is claimed before this returns.
    pub fn attach(&self, name: &str, options: AttachOptions) -> Result<Attachment, AttachmentError> {
        let attachment = self.manager.attach(name, options)?;
        if crate::is_volume_or_replica(&attachment.name) {
            self.settle(|_| false, ACTION_TIMEOUT);
        }

        Ok(attachment)
    }

    /// Implements `plinth detach`. An automatic block device stays detached. An explicit attachment is replaced by an automatic one,
    /// unless the detach is forced.
    pub fn detach(&self, name: &str, force: bool) -> Result<Attachment, AttachmentError> {
        let Some(Attachment { name, .. }) = self.manager.find(name) else {
            return self.manager.detach(name, force);
        };

        let stays_detached = force || self.manager.is_automatic(&name);
        self.hold(&name);

        let detached = self.manager.detach(&name, force);
        if let Some(entry) = lock(&self.table).entries.get_mut(&name) {
            entry.is_detached |= stays_detached && detached.is_ok();
        }

        self.end_holds();
        self.settle(|other| other == name, ACTION_TIMEOUT);
        detached
    }

    /// Updates the links of `name` after its aliases have changed.
    pub fn update_links(&self, name: &str) {
        self.manager.update_links_of(name);
    }

    /// Describes the devices that are offered but have no block device, with one line for each reason.
    pub fn missing(&self) -> Vec<String> {
        let attached: BTreeSet<String> = self.manager.list().into_iter().map(|a| a.name).collect();
        let table = lock(&self.table);
        let mut by_reason: BTreeMap<(String, bool), Vec<&str>> = BTreeMap::new();

        for (name, entry) in table.entries.iter().filter(|(name, _)| !attached.contains(*name)) {
            let reason = match (&entry.failure, entry.skipped) {
                _ if entry.offer.is_none() => continue,
                _ if entry.is_detached => "`plinth detach` has removed it".to_owned(),
                (_, Some(reason)) => reason.to_string(),
                (Some(failure), _) => failure.message.clone(),
                _ if entry.is_hung() => "the underlying storage is not responding".to_owned(),
                _ => continue,
            };

            let can_be_attached = entry.is_detached || entry.skipped.is_some();
            by_reason.entry((reason, can_be_attached)).or_default().push(name);
        }

        by_reason
            .iter()
            .map(|((reason, can_be_attached), names)| describe_missing(names, reason, *can_be_attached))
            .collect()
    }
}

fn describe_missing(names: &[&str], reason: &str, can_be_attached: bool) -> String {
    let (listed, others) = names.split_at(names.len().min(NAMES_LISTED_MAX));
    let others = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    let (verb, operand) = match names {
        [name] => ("has", name.to_string()),
        _ => ("have", "NAME".to_owned()),
    };

    let advice = if can_be_attached {
        format!("; `{}` creates one", shell_command!("plinth attach {}", operand))
    } else {
        String::new()
    };
    format!("{}{others} {verb} no block device: {reason}{advice}", listed.join(", "))
}
