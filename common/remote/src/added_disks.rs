//! The remote disks that were added to a node.
//!
//! LUNs, replicas and attachments open their remote disks themselves. PVs, however, are found by scanning all devices, so a disk
//! can also be *added*. It then stays in the registry, across daemon restarts, until it is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::{Root, lock};
use block::Registry;
use runtime::control::Failure;
use runtime::state;
use runtime::task::{self, StopSignal};
use serde::{Deserialize, Serialize};

use crate::RemoteDisk;
use crate::api::{LIST_UNREADABLE, RemoteSummary};
use crate::name::{is_name, is_same};
use crate::table;

const REMOTES_FILE: &str = "/var/lib/plinth/remotes.json";
/// The delay between attempts to open missing disks.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

/// What [`AddedDisks`] needs from the daemon.
pub trait DiskHost: Send + Sync + 'static {
    /// The root directory of the state file.
    fn root(&self) -> &Root;
    /// The registry that added disks are inserted into.
    fn registry(&self) -> &Registry;
    /// Describes everything that uses the disk `name`.
    fn disk_users(&self, name: &str) -> Vec<String>;
    /// The names of the devices that attachments are waiting for.
    fn awaited_devices(&self) -> Vec<String>;
    /// Keeps the disk `name` in the registry even after its attachment ends.
    fn keep_registered(&self, name: &str);
    /// Called when the missing disk `name` is open again.
    fn disk_opened(&self, name: &str);
}

/// Why [`AddedDisks::start`] failed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The list of added disks cannot be read.
    #[error(transparent)]
    State(#[from] state::StateError),
    /// The task that opens missing disks cannot start.
    #[error(transparent)]
    Task(#[from] io::Error),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct PersistedRemotes {
    added: BTreeSet<String>,
}

impl state::Stored for PersistedRemotes {
    const VERSION: u32 = 1;
}

/// The added disks, and the errors of missing disks. A disk is *missing* if it was added or an attachment waits for it, but it
/// cannot be opened.
#[derive(Debug, Default)]
pub struct AddedDisks {
    /// `None` until [`AddedDisks::start`] has succeeded.
    persisted: Mutex<Option<PersistedRemotes>>,
    /// The last error of each missing disk.
    missing: Mutex<BTreeMap<String, String>>,
    stop: StopSignal,
}

impl AddedDisks {
    /// Reads the list and starts opening its disks, unless that has already happened.
    pub fn start(self: &Arc<Self>, host: &Arc<impl DiskHost>) -> Result<(), StartError> {
        let mut persisted = lock(&self.persisted);
        if persisted.is_none() {
            let list: PersistedRemotes = state::read(&host.root().join(REMOTES_FILE))?.unwrap_or_default();
            let disks = Arc::clone(self);
            let host = Arc::downgrade(host);
            task::detach("remotes", move || disks.keep_reopening(&host))?;

            // The new thread blocks on the `persisted` lock until the list has been stored here.
            *persisted = Some(list);
        }

        Ok(())
    }

    /// Whether the list has been read and the thread that opens its disks has started.
    pub fn is_started(&self) -> bool {
        lock(&self.persisted).is_some()
    }

    /// Stops opening missing disks. Does not wait for an attempt in progress.
    pub fn stop_reopening(&self) {
        self.stop.stop();
    }

    /// The missing disks, each with its last error.
    pub fn missing(&self) -> BTreeMap<String, String> {
        lock(&self.missing).clone()
    }

    /// Opens a disk, persists its name and registers it.
    pub fn add(&self, host: &impl DiskHost, name: &str) -> Result<(), Failure> {
        let disk = table::open(name).map_err(|error| Failure::new(Failure::NO_DEVICE, error))?;
        let mut known = self.added().into_iter().chain(host.registry().names());
        if let Some(other) = known.find(|other| other != name && is_same(other, name)) {
            return Err(Failure::new(
                Failure::INVALID,
                format!("cannot add {name}: this node already knows the disk as {other}"),
            ));
        }

        self.update(host, |added| _ = added.insert(name.to_owned()), || register(host, name, &disk))?;
        lock(&self.missing).remove(name);
        Ok(())
    }

    /// Removes an added disk, unless it is in use.
    pub fn remove(&self, host: &impl DiskHost, name: &str) -> Result<(), Failure> {
        let name = self.added().into_iter().find(|added| is_same(added, name)).ok_or_else(|| {
            Failure::new(
                Failure::NO_DEVICE,
                format!("{name} has not been added; `plinth remote list` shows the added disks"),
            )
        })?;

        let users = host.disk_users(&name);
        if !users.is_empty() {
            return Err(Failure::new(Failure::BUSY, format!("{name} is in use by {}", users.join(", "))));
        }

        self.update(host, |added| _ = added.remove(&name), || drop(host.registry().remove(&name)))?;
        lock(&self.missing).remove(&name);
        Ok(())
    }

    /// Lists the added disks, followed by the other open ones.
    pub fn list(&self, host: &impl DiskHost) -> Vec<RemoteSummary> {
        let added = self.added();
        let missing = self.missing();
        let open = table::all().into_iter().map(|disk| disk.name());
        let others = open.filter(|name| added.iter().all(|other| !is_same(other, name)));

        let summarize = |name: String| {
            let view = table::find(&name).map(|disk| disk.view());
            let closed =
                || Some(missing.get(&name).cloned().unwrap_or_else(|| "the disk is being opened".into()));
            RemoteSummary {
                added: added.contains(&name),
                size_bytes: view.as_ref().map(|view| view.size_bytes),
                error: view.map_or_else(closed, |view| view.problem),
                users: host.disk_users(&name),
                name,
            }
        };

        added.iter().cloned().chain(others).map(summarize).collect()
    }

    fn added(&self) -> BTreeSet<String> {
        lock(&self.persisted).clone().unwrap_or_default().added
    }

    /// Applies `change`, persists the result, and then calls `on_persisted` while still holding the lock.
    fn update(
        &self,
        host: &impl DiskHost,
        change: impl FnOnce(&mut BTreeSet<String>),
        on_persisted: impl FnOnce(),
    ) -> Result<(), Failure> {
        let mut persisted = lock(&self.persisted);
        let not_loaded = || {
            Failure::new(
                LIST_UNREADABLE,
                format!("{REMOTES_FILE} has not been loaded; see `plinth status` for the reason"),
            )
        };

        let mut next = persisted.clone().ok_or_else(not_loaded)?;
        change(&mut next.added);
        state::write(&host.root().join(REMOTES_FILE), &next, 0o600)
            .map_err(|e| Failure::new(Failure::SYSTEM, e))?;
        *persisted = Some(next);
        on_persisted();
        Ok(())
    }

    /// Keeps trying to open missing disks that are added or attached, until the daemon exits.
    fn keep_reopening(&self, host: &Weak<impl DiskHost>) {
        while let Some(host) = host.upgrade() {
            self.reopen_missing(&*host);
            drop(host);

            if self.stop.wait(REOPEN_INTERVAL) {
                return;
            }
        }
    }

    fn reopen_missing(&self, host: &impl DiskHost) {
        let mut wanted: BTreeSet<String> =
            host.awaited_devices().into_iter().filter(|name| is_name(name)).collect();
        wanted.extend(self.added().into_iter().filter(|name| host.registry().get(name).is_none()));
        lock(&self.missing).retain(|name, _| wanted.contains(name));

        for name in wanted {
            let opened = table::open(&name);
            if self.stop.is_stopped() {
                return;
            }

            match opened {
                Ok(disk) => {
                    let persisted = lock(&self.persisted);
                    if persisted.as_ref().is_some_and(|persisted| persisted.added.contains(&name)) {
                        register(host, &name, &disk);
                    }

                    drop(persisted);
                    lock(&self.missing).remove(&name);
                    host.disk_opened(&name);
                }
                Err(error) => {
                    if lock(&self.missing).insert(name, error.reason.to_string()).is_none() {
                        tracing::warn!(%error, "cannot open remote disk; retrying");
                    }
                }
            }
        }
    }
}

/// Registers an added disk, replacing an earlier instance that its Ceph cluster has blocklisted.
fn register(host: &impl DiskHost, name: &str, disk: &Arc<RemoteDisk>) {
    host.keep_registered(name);
    let registry = host.registry();
    if registry.get(name).is_some_and(|old| !std::ptr::addr_eq(Arc::as_ptr(&old), Arc::as_ptr(disk))) {
        registry.remove(name);
    }

    // The disk may already be registered.
    let _ = registry.insert(name, Arc::clone(disk) as _);
}
