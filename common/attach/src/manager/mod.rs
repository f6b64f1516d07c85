//! Attaches devices from the registry as the host's block devices.
//!
//! A name is a registry name, a file path, or the name of a remote disk. A file is opened and registered when it is attached, and
//! unregistered when it is detached. If an earlier daemon left a device attached because it was in use, that attachment waits until
//! its device reappears.

mod automatic;
mod device_locks;
mod health_checks;
mod inherited;
mod lun_moves;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

pub use automatic::ExistingAttachment;
use base::{Root, lock, shell_command};
use block::{BlockDevice, Registry};
use device_locks::DeviceLocks;
use reactor::{BlockingDevice, FileDevice, FileError, FileOptions, ReactorThread};
use runtime::control::Failure;
use runtime::health::Probe;
use runtime::service;
use runtime::task::{self, Worker};

use crate::api::{DeviceView, NOT_ATTACHED, UNSUPPORTED};
use crate::device_names::{is_volume_or_replica, names_of};
use crate::helper::job_runner::HelperJob;
use crate::{AttachError, AttachOptions, Attacher, Attachment, DiskLinks};

/// How long to wait for unflushed data when a file is closed.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a removed device may take to finish its outstanding requests.
const REMOVAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an attach waits for a replica's I/O gate, which can open shortly after the promotion.
const UNFENCE_TIMEOUT: Duration = Duration::from_secs(2);
const UNFENCE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why attaching or detaching a device failed.
#[derive(Debug, thiserror::Error)]
pub enum AttachmentError {
    /// An error in the kernel interface.
    #[error(transparent)]
    Kernel(#[from] AttachError),
    /// The device is already attached with different options.
    #[error("{name} is already attached {difference}, as {path}; run `{command}` first", path = path.display(), command = shell_command!("plinth detach {}", path.display()))]
    OptionsDiffer {
        /// The device's name.
        name: String,
        /// How the existing attachment differs from the request.
        difference: &'static str,
        /// The path of the block device.
        path: PathBuf,
    },
    /// No device or file has this name.
    #[error("{name}: {reason}; use a name from `plinth devices`, or the path of a file")]
    NoDevice {
        /// The requested name.
        name: String,
        /// Why the name could not be resolved.
        reason: String,
    },
    /// Another device was registered under the file's name concurrently.
    #[error("{0}: another device was just registered under this name")]
    NameInUse(String),
    /// A block device would fail all I/O, even after a promotion.
    #[error("{0} is fenced on this node because the replica is not primary; promote it first")]
    Fenced(String),
    /// The remote disk cannot be opened.
    #[error(transparent)]
    Remote(remote::RemoteError),
    /// The file cannot be opened.
    #[error(transparent)]
    File(#[from] FileError),
}

impl AttachmentError {
    /// Whether the device is in use, or attached with different options.
    pub fn is_busy(&self) -> bool {
        matches!(
            self,
            AttachmentError::Kernel(AttachError::Busy { .. })
                | AttachmentError::File(FileError::InUse { .. })
                | AttachmentError::OptionsDiffer { .. }
                | AttachmentError::NameInUse(_)
        )
    }

    /// If the block device is in use, describes how, as the end of a sentence.
    pub fn usage(&self) -> Option<&str> {
        match self {
            AttachmentError::Kernel(AttachError::Busy { by, .. }) => Some(by),
            _ => None,
        }
    }

    /// Whether there was nothing to detach.
    pub fn is_not_attached(&self) -> bool {
        matches!(self, AttachmentError::Kernel(AttachError::NotAttached(_)))
    }
}

impl From<AttachmentError> for Failure {
    fn from(error: AttachmentError) -> Failure {
        let kind = match &error {
            _ if error.is_busy() => Failure::BUSY,
            AttachmentError::Kernel(AttachError::NotAttached(_)) => NOT_ATTACHED,
            AttachmentError::Kernel(AttachError::Unsupported(_)) => UNSUPPORTED,
            AttachmentError::NoDevice { .. } | AttachmentError::Remote(_) => Failure::NO_DEVICE,
            _ => Failure::SYSTEM,
        };
        Failure::new(kind, error)
    }
}

/// A block device remains although it was detached by force.
#[derive(Debug, thiserror::Error)]
#[error("{path} could not be detached: {cause}", path = path.display())]
pub struct ForceDetachError {
    path: PathBuf,
    cause: Box<AttachmentError>,
}

/// The node's attachments.
#[derive(Debug)]
pub struct AttachmentManager {
    started: Instant,
    registry: Arc<Registry>,
    attacher: Attacher,
    links: DiskLinks,
    luns: lun_moves::KnownLuns,
    /// Locks that serialize attaching and detaching, keyed by registry name. Each device has its own lock, because a flush may take a
    /// minute.
    device_locks: DeviceLocks,
    /// Files that are in the registry only because they are attached.
    files: Mutex<BTreeSet<String>>,
    /// Devices that the node failed to attach automatically, with the reason.
    failed: Mutex<BTreeMap<String, String>>,
    /// Devices that were removed permanently while their block device is still in use.
    removed: Mutex<BTreeMap<String, Probe>>,
    /// The device and inode numbers that the path of each attached file had when it was opened.
    identities: Mutex<BTreeMap<String, (u64, u64)>>,
    /// The helper processes that hold block devices open exclusively, by device name.
    claims: Mutex<BTreeMap<String, HelperJob>>,
    /// The devices that automatic attachments use in place of the registry's, by device name.
    substitutes: Mutex<BTreeMap<String, Arc<dyn BlockDevice>>>,
    /// Inherited attachments of files that are on another waiting attachment.
    deferred_files: Mutex<BTreeSet<String>>,
    file_watcher: Mutex<Option<Worker>>,
}

impl AttachmentManager {
    /// Takes over the attachments that an earlier daemon left.
    pub fn start(
        reactor: &ReactorThread,
        root: &Root,
        registry: Arc<Registry>,
    ) -> std::io::Result<AttachmentManager> {
        let attacher = Attacher::start(reactor, root)?;
        let luns_file = root.join(crate::record::DIR).join("luns");
        let luns = lun_moves::KnownLuns::load(luns_file, |name| attacher.0.get(name).is_some());

        let manager = AttachmentManager {
            started: Instant::now(),
            registry,
            attacher,
            links: DiskLinks::start(root)?,
            luns,
            device_locks: DeviceLocks::default(),
            files: Mutex::default(),
            failed: Mutex::default(),
            removed: Mutex::default(),
            identities: Mutex::default(),
            claims: Mutex::default(),
            substitutes: Mutex::default(),
            deferred_files: Mutex::default(),
            file_watcher: Mutex::default(),
        };

        manager.prune_device_links();
        for waiting in manager.list().into_iter().filter(|a| a.waiting) {
            manager.take_over(&waiting);
        }

        Ok(manager)
    }

    /// Removes the links of a volume or replicated device that is not in the registry. The target would otherwise open such a link as a
    /// file, and wait for its own daemon.
    fn hide_if_missing(&self, a: &Attachment) {
        if is_volume_or_replica(&a.name) && self.registry.get(&a.name).is_none() {
            self.links.clear(&a.path, &a.name);
        }
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Starts reporting attached files that are deleted or replaced, until the manager is dropped.
    pub fn watch_files(self: &Arc<Self>) -> std::io::Result<()> {
        *lock(&self.file_watcher) = Some(health_checks::start_path_checks(Arc::downgrade(self))?);
        Ok(())
    }

    fn files(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.files)
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        lock(&self.failed)
    }

    /// Attaches the device `name` on an explicit request. Fails if it is already attached with different options.
    pub fn attach(&self, name: &str, options: AttachOptions) -> Result<Attachment, AttachmentError> {
        // The path of an automatic block device stands for its device, not for a file.
        let automatic = self.find(name).map(|a| a.name).filter(|name| self.is_automatic(name));
        let name = automatic.as_deref().unwrap_or(name);
        let key = self.key(name);
        let deadline = Instant::now() + UNFENCE_TIMEOUT;
        while self.is_fenced(&key) && Instant::now() < deadline {
            std::thread::sleep(UNFENCE_POLL_INTERVAL);
        }

        let _guard = self.device_locks.acquire(&key);

        // If the device is fenced after this check, its provider revokes the attachment as soon as the lock is free.
        if self.is_fenced(&key) {
            return Err(AttachmentError::Fenced(key.clone()));
        }

        self.yield_automatic(&key, options)?;
        if let Some(existing) = self.find(name) {
            // An inherently read-only disk satisfies a read-write request. A read-only file does not, because it was opened read-only
            // at an earlier caller's request.
            let is_inherently_read_only = !self.files().contains(&existing.name)
                && self.registry.get(&existing.name).is_some_and(|device| device.features().read_only);
            check_options_match(&existing, options, is_inherently_read_only)?;
        }

        self.attach_locked(name, options)
    }

    /// See [`BlockDevice::is_fenced`].
    pub(crate) fn is_fenced(&self, name: &str) -> bool {
        self.registry.get(name).is_some_and(|device| device.is_fenced())
    }

    /// The canonical name of a device, which is the key of its lock.
    fn key(&self, name: &str) -> String {
        let path = || inherited::canonical_path(name).ok()?.to_str().map(str::to_owned);
        let known = names_of(&self.registry, name).into_iter().next();
        known.or_else(path).unwrap_or_else(|| name.to_owned())
    }

    /// Attaches a disk that the node's configuration requires. An existing attachment is left unchanged. A failure is recorded
    /// until an attach succeeds or the disk is no longer wanted.
    pub fn ensure_attached(&self, name: &str) -> Result<Attachment, AttachmentError> {
        let _guard = self.device_locks.acquire(&self.key(name));
        self.attach_or_record_failure(name, AttachOptions::default())
    }

    /// The caller must hold the device's lock.
    fn attach_or_record_failure(
        &self,
        name: &str,
        options: AttachOptions,
    ) -> Result<Attachment, AttachmentError> {
        let attached = self.attach_locked(name, options);
        if let Err(e) = &attached {
            self.failures().insert(name.to_owned(), e.to_string());
        }
        attached
    }

    fn attach_locked(&self, name: &str, options: AttachOptions) -> Result<Attachment, AttachmentError> {
        let (name, device) = self.device(name, options)?;
        let is_new = self.attacher.0.get(&name).is_none_or(|(a, _)| a.waiting);

        match self.attacher.attach(&name, device, options) {
            Ok(a) => {
                self.failures().remove(&name);
                self.create_links(&a);

                if is_new {
                    tracing::info!(device = %name, path = %a.path.display(), "device attached");
                }
                Ok(a)
            }
            Err(e) => {
                if is_new {
                    self.close_opened(&name);
                }
                Err(e.into())
            }
        }
    }

    /// Creates links to a block device for each of its disk's registry names.
    fn create_links(&self, a: &Attachment) {
        // Skip files, because a file's path could be mistaken for a volume's name.
        if self.files().contains(&a.name) || self.is_block_device_removed(&a.name) {
            return;
        }

        let names = names_of(&self.registry, &a.name);

        // This block device is about to be replaced, so it must not appear under the new LUN.
        if self.luns.has_moved(&a.name, &names) && lock(&self.removed).contains_key(&a.name) {
            return;
        }

        self.luns.record(&a.name, &names);
        self.links.set(&a.path, names.iter().map(String::as_str));
    }

    /// Updates the links of all block devices. A disk has one link for each of its paths. Attachments that are waiting for their disk
    /// keep their links.
    pub fn update_device_links(&self) {
        let disks = self.list().into_iter().filter(|a| !a.waiting && !is_volume_or_replica(&a.name));
        for a in disks {
            self.create_links(&a);
        }
    }

    /// Records the LUN of each disk that has inherited its by-path name from a removed disk. Otherwise its next move would go
    /// undetected.
    fn record_inherited_luns(&self) {
        for a in self.list().iter().filter(|a| !is_volume_or_replica(&a.name) && !self.luns.contains(&a.name))
        {
            if names_of(&self.registry, &a.name).iter().any(|name| name.contains("/by-path/")) {
                self.update_links_of(&a.name);
            }
        }
    }

    /// Updates the links of one device.
    pub(crate) fn update_links_of(&self, name: &str) {
        let _guard = self.device_locks.acquire(name);
        for (a, _) in self.attacher.0.get(name).iter().filter(|(a, _)| !a.waiting) {
            self.create_links(a);
        }
    }

    /// Recreates the deleted links of one device.
    pub(crate) fn recreate_links_of(&self, name: &str) {
        self.links.recreate_deleted(name);
    }

    /// Removes the links of block devices that no longer exist.
    fn prune_device_links(&self) {
        self.links.remove_links_except(&self.list().into_iter().map(|a| a.path).collect::<Vec<_>>());
    }

    /// The links under /dev/disk that point to this block device.
    pub fn links(&self, device: &Path) -> Vec<PathBuf> {
        self.links.of(device)
    }

    /// Finds or opens a device, and returns it with its registry name.
    fn device(
        &self,
        name: &str,
        options: AttachOptions,
    ) -> Result<(String, Arc<dyn BlockDevice>), AttachmentError> {
        // Always use the canonical name. Otherwise, one disk could become two independent block devices.
        if let Some(name) = names_of(&self.registry, name).into_iter().next()
            && let Some(device) = self.registry.get(&name)
        {
            return Ok((name, device));
        }

        let no_device = |reason: &dyn std::fmt::Display| AttachmentError::NoDevice {
            name: name.to_owned(),
            reason: reason.to_string(),
        };

        if remote::is_name(name) {
            return self.remote(name);
        }
        if !name.starts_with('/') {
            return Err(no_device(&"no device has this name"));
        }

        let path = inherited::canonical_path(name).map_err(|e| no_device(&e))?;
        let name =
            path.to_str().map(str::to_owned).ok_or_else(|| no_device(&"the path is not valid UTF-8"))?;
        if let Some(device) = self.registry.get(&name) {
            return Ok((name, device));
        }

        // Use direct I/O for a block device, because other hosts may write to it, and this host's page cache would hide their writes.
        let options =
            FileOptions { direct: !path.is_file(), read_only: options.read_only, ..FileOptions::default() };
        let device: Arc<dyn BlockDevice> =
            Arc::new(FileDevice::open_at_startup(&path, &options, self.started)?);
        if self.registry.insert(&name, Arc::clone(&device)).is_err() {
            return Err(AttachmentError::NameInUse(name));
        }

        self.files().insert(name.clone());
        lock(&self.identities)
            .extend(health_checks::file_identity(&name).map(|identity| (name.clone(), identity)));

        Ok((name, device))
    }

    /// Opens a remote disk for an attachment. Like a file, it is closed on detach.
    fn remote(&self, name: &str) -> Result<(String, Arc<dyn BlockDevice>), AttachmentError> {
        let device: Arc<dyn BlockDevice> = remote::open(name).map_err(AttachmentError::Remote)?;
        if self.registry.insert(name, Arc::clone(&device)).is_err() {
            return Err(AttachmentError::NameInUse(name.to_owned()));
        }

        self.files().insert(name.to_owned());
        Ok((name.to_owned(), device))
    }

    /// Transfers ownership of a device that was opened for an attachment, so that it stays in the registry after the detach.
    pub fn keep_registered(&self, name: &str) {
        self.files().remove(name);
    }

    /// Closes and unregisters a file that was opened only for an attachment.
    fn close_opened(&self, name: &str) {
        lock(&self.identities).remove(name);
        let is_owned = self.files().remove(name);
        if is_owned && let Some(file) = self.registry.remove(name) {
            file.flush_and_release(CLOSE_FLUSH_TIMEOUT);
        }
    }

    /// Finds an attachment by device name or block device path.
    pub(crate) fn find(&self, name: &str) -> Option<Attachment> {
        let path = inherited::canonical_path(name).unwrap_or_else(|_| name.into());
        let names = names_of(&self.registry, name);
        let all = self.list();

        // Names come first, because a link in /dev may belong to another program and point anywhere.
        let by_name = all.iter().find(|a| a.name == name || names.contains(&a.name));
        let by_path = || all.iter().find(|a| a.path == path || Path::new(&a.name) == path);
        by_name.or_else(|| names.is_empty().then(by_path).flatten()).cloned()
    }

    /// Detaches by device name or block device path. If the device had failed to attach, this clears that failure.
    pub fn detach(&self, name: &str, force: bool) -> Result<Attachment, AttachmentError> {
        let key = self.find(name).map_or_else(|| self.key(name), |found| found.name);
        let _guard = self.device_locks.acquire(&key);

        // Look it up again, now that the lock is held.
        let Some(found) = self.find(name) else {
            let names = names_of(&self.registry, name);
            self.failures().retain(|failed, _| failed != name && !names.contains(failed));
            return Err(AttachError::NotAttached(name.to_owned()).into());
        };

        self.detach_locked(&found, force).map(|()| found)
    }

    /// Detaches the device with the canonical name `name`, if it is attached. Waits for an attach that is in progress.
    pub fn detach_registered(&self, name: &str) -> Result<(), AttachmentError> {
        let _guard = self.device_locks.acquire(name);
        self.attacher.0.get(name).map_or(Ok(()), |(attachment, _)| self.detach_locked(&attachment, false))
    }

    /// The caller must hold the device's lock.
    fn detach_locked(&self, found: &Attachment, force: bool) -> Result<(), AttachmentError> {
        self.drop_claim(&found.name);

        // Force the detach of a removed device, because it cannot be flushed. An automatic attachment needs no flush.
        let is_removed = lock(&self.removed).contains_key(&found.name);
        let is_removed_and_unused =
            is_removed && !self.is_automatic(&found.name) && self.describe_usage(&found.name).is_none();
        self.attacher.detach(&found.name, force || is_removed_and_unused)?;
        lock(&self.removed).remove(&found.name);
        self.links.clear(&found.path, &found.name);
        self.luns.forget(&found.name);
        tracing::info!(device = %found.name, path = %found.path.display(), "device detached");
        self.close_opened(&found.name);
        Ok(())
    }

    /// Reconnects the attachment of the device `name` with its previous options, if the attachment is waiting or has lost its
    /// device. Returns `None` if none was resumed.
    pub fn on_device_added(&self, name: &str) -> Option<Attachment> {
        if !is_volume_or_replica(name) {
            self.update_device_links();
            let interrupted = self
                .attacher
                .0
                .get(name)
                .filter(|(a, _)| a.waiting || lock(&self.removed).contains_key(name));

            if let Some((stale, _)) =
                interrupted.filter(|_| self.luns.has_moved(name, &names_of(&self.registry, name)))
            {
                tracing::warn!(device = %name, "the disk has returned under another LUN, so it gets a new block device");
                self.force_detach_all(&[stale]).ok()?;
            }
        }

        if lock(&self.removed).remove(name).is_some()
            && let Err(e) = self.attacher.suspend(name, REMOVAL_DRAIN_TIMEOUT)
        {
            tracing::error!(device = %name, error = %e, "the device has returned, but its attachment cannot be reconnected");
        }

        self.resume(name)
    }

    /// Reattaches a device that was just detached.
    pub fn restore(&self, detached: &Attachment) {
        let options = AttachOptions { backend: Some(detached.backend), read_only: detached.read_only };
        let _guard = self.device_locks.acquire(&self.key(&detached.name));

        if let Err(e) = self.attach_or_record_failure(&detached.name, options) {
            tracing::error!(device = %detached.name, error = %e, "cannot reattach the device");
        }
    }

    /// Reconnects the attachment of the device `name` if it is waiting.
    fn resume(&self, name: &str) -> Option<Attachment> {
        let find_waiting = || self.attacher.0.get(name).map(|(a, _)| a).filter(|a| a.waiting);
        find_waiting()?;

        let _guard = self.device_locks.acquire(&self.key(name));

        // Check again under the lock. If another thread has detached the device by force, an attach would create a new block device
        // on a closed I/O gate, and all I/O to that block device would fail.
        let waiting = find_waiting()?;
        let options = AttachOptions { backend: Some(waiting.backend), read_only: waiting.read_only };
        let resumed = self.attach_or_record_failure(&waiting.name, options);
        resumed
            .inspect_err(|e| tracing::error!(path = %waiting.path.display(), error = %e, "cannot resume the attachment; it is still waiting for its device"))
            .ok()
    }

    /// Handles the permanent removal of the device `name` by detaching it, unless it is in use. A volume is detached in any case,
    /// because another host may change it before it returns.
    pub fn on_device_removed(&self, name: &str) {
        self.failures().remove(name);

        // The lock also waits for an attach that is in progress.
        let guard = self.device_locks.acquire(name);
        if let Some((attachment, _)) = self.attacher.0.get(name)
            && let Err(e) = self.detach_locked(&attachment, is_volume_or_replica(name))
        {
            tracing::error!(device = %name, error = %e, "the device was removed, but cannot be detached");
            self.hide_if_missing(&attachment);
            lock(&self.removed).insert(name.to_owned(), health_checks::device_lost_probe(&attachment));
        }

        drop(guard);
        if !is_volume_or_replica(name) {
            self.record_inherited_luns();
        }
    }

    /// Renames the attachment after its device was renamed from `old` to `new`.
    pub(crate) fn renamed(&self, old: &str, new: &str) {
        let _guards = (self.device_locks.acquire(old), self.device_locks.acquire(new));
        let Some((existing, _)) = self.attacher.0.get(old) else { return };
        self.drop_claim(old);

        match self.attacher.rename(old, new) {
            Ok(()) => {
                self.create_links(&Attachment { name: new.to_owned(), ..existing });
                tracing::info!(%old, %new, "attached device renamed");
            }
            Err(e) => {
                tracing::error!(%old, %new, error = %e, "the device was renamed, but its attachment cannot be renamed");
            }
        }
    }

    /// Returns the path of each attached file, with the [`health_checks::file_identity`] that the path had when the file was opened.
    fn identities(&self) -> BTreeMap<String, (u64, u64)> {
        lock(&self.identities).clone()
    }

    /// Force-detaches all attachments whose device was removed permanently, so that data still cached in the kernel is never
    /// written. Fails if any remain.
    pub fn detach_removed_devices(&self) -> Result<(), ForceDetachError> {
        let is_removed = |a: &Attachment| !a.waiting && self.registry.get(&a.name).is_none();
        self.force_detach_all(&self.list().into_iter().filter(is_removed).collect::<Vec<_>>())
    }

    /// Like [`AttachmentManager::stop`], but syncs first so that no earlier write is lost. Use it if the next daemon may force-detach
    /// the remaining attachments.
    pub fn sync_and_stop(&self, timeout: Duration) {
        let began = Instant::now();

        // Sync even attachments that look unused, because mounts in other namespaces are not visible.
        for a in self.list().into_iter().filter(|a| !a.waiting) {
            if let Err(e) = Attacher::sync(&a.path, (timeout / 2).saturating_sub(began.elapsed())) {
                tracing::error!(path = %a.path.display(), error = %e, "cannot sync the block device; unsynced writes may be lost");
            }
        }

        self.stop(timeout.saturating_sub(began.elapsed()));
    }

    fn force_detach_all(&self, all: &[Attachment]) -> Result<(), ForceDetachError> {
        let mut result = Ok(());
        for a in all {
            match self.detach(&a.name, true) {
                Ok(_) => {
                    tracing::warn!(path = %a.path.display(), "block device detached by force; its users get I/O errors");
                }
                // It was detached concurrently.
                Err(e) if e.is_not_attached() => {}
                Err(e) => {
                    let error = ForceDetachError { path: a.path.clone(), cause: Box::new(e) };
                    tracing::error!("{error}");
                    result = Err(error);
                }
            }
        }

        result
    }

    /// Flushes the devices behind `attached`, and returns the names of those that succeeded within `timeout`.
    pub fn flush(&self, attached: &[Attachment], timeout: Duration) -> Vec<String> {
        let (sender, flushed) = sync_channel(attached.len().max(1));
        for name in attached.iter().map(|a| a.name.clone()) {
            let (Some(device), sender) = (self.registry.get(&name), sender.clone()) else { continue };

            // The thread exits when the flush completes or the device goes away.
            let body = move || {
                if BlockingDevice::open(device).is_ok_and(|device| device.flush().is_ok()) {
                    let _ = sender.send(name);
                }
            };

            if let Err(e) = task::detach("flush", body) {
                tracing::error!(error = %e, "cannot start a flush thread");
            }
        }

        drop(sender);
        let deadline = Instant::now() + timeout;
        let remaining = || deadline.saturating_duration_since(Instant::now());
        std::iter::from_fn(|| flushed.recv_timeout(remaining()).ok()).collect()
    }

    /// Describes what is using the block device of `name`, as the end of a sentence.
    pub fn describe_usage(&self, name: &str) -> Option<String> {
        self.attacher.describe_usage(name)
    }

    /// Lists the registry's devices and the remote disks, with the users that `users` finds for each name.
    pub fn devices(&self, users: impl Fn(&str) -> Vec<String>) -> Vec<DeviceView> {
        let registry = &self.registry;
        let list = self.list();
        let describe = |name: String, aliases: &[String], device: &dyn BlockDevice| {
            let geometry = device.geometry();
            let features = device.features();
            let path = list.iter().find(|a| a.name == name).map(|a| a.path.clone());
            DeviceView {
                size_bytes: geometry.size_bytes,
                block_bytes: geometry.logical_block_bytes,
                read_only: features.read_only,
                fenced: device.is_fenced(),
                discard: features.discard,
                links: path.as_ref().map(|path| self.links(path)).unwrap_or_default(),
                attached: path,
                users: users(&name),
                aliases: aliases.to_vec(),
                name,
            }
        };

        let view = |name: String| {
            let names = names_of(registry, &name);

            // An alias is listed with its device, not separately.
            let (first, aliases) = names.split_first()?;
            if *first != name {
                return None;
            }

            Some(describe(name.clone(), aliases, &*registry.get(&name)?))
        };

        let open = remote::all().into_iter().filter_map(|disk| {
            let names = disk.view().names;
            let (name, aliases) = names.split_first()?;
            names
                .iter()
                .all(|name| registry.get(name).is_none())
                .then(|| describe(name.clone(), aliases, &*disk))
        });

        registry.names().into_iter().filter_map(view).chain(open).collect()
    }

    /// All attachments.
    pub fn list(&self) -> Vec<Attachment> {
        self.attacher.list()
    }

    /// The devices that should be attached but are not, with the reason.
    pub fn failed(&self) -> Vec<(String, String)> {
        self.failures().clone().into_iter().collect()
    }

    /// Detaches the unused devices, and leaves the rest to the next daemon. Keeps serving those on which the daemon has files open.
    pub fn stop(&self, timeout: Duration) {
        let files = crate::self_use::OpenFiles::of(Path::new("/proc/self"));
        let (self_used, others): (Vec<_>, Vec<_>) =
            self.list().into_iter().partition(|a| files.is_any_on(&a.path));

        self.end_at_host_shutdown(&others, timeout);
        self.attacher.0.stop_except(&Vec::from_iter(self_used.into_iter().map(|a| a.name)), timeout);
        self.prune_device_links();
    }

    /// Stops serving the devices that [`AttachmentManager::stop`] has skipped because the daemon had files open on them.
    pub fn stop_remaining(&self, timeout: Duration) {
        // If the daemon still has a file open, the holder may have to abort the device, so write back its cache first.
        let files = crate::self_use::OpenFiles::of(Path::new("/proc/self"));
        for a in self.list().into_iter().filter(|a| !a.waiting && files.is_any_on(&a.path)) {
            if let Err(e) = Attacher::sync(&a.path, timeout / 2) {
                tracing::error!(path = %a.path.display(), error = %e, "cannot sync the block device; unsynced writes may be lost");
            }
        }

        self.end_at_host_shutdown(&self.list(), timeout / 2);
        self.attacher.stop(timeout / 2);
        self.prune_device_links();
    }

    /// If the host is shutting down, syncs these devices and detaches them by force. No next daemon would serve them, so any later
    /// request, such as a scan by lvm2, would hang and keep the host from powering off.
    fn end_at_host_shutdown(&self, attachments: &[Attachment], timeout: Duration) {
        if attachments.is_empty() || !service::host_shutdown::is_in_progress() {
            return;
        }

        let end = |a: &Attachment| {
            if !a.waiting
                && let Err(e) = Attacher::sync(&a.path, timeout)
            {
                tracing::error!(path = %a.path.display(), error = %e, "cannot sync the block device; unsynced writes may be lost");
            }

            // A failure is logged.
            drop(self.force_detach_all(std::slice::from_ref(a)));
        };

        // A device that hangs must not use up the time of the others.
        std::thread::scope(|scope| {
            for a in attachments {
                if std::thread::Builder::new().spawn_scoped(scope, || end(a)).is_err() {
                    end(a);
                }
            }
        });
    }
}

/// Fails if an existing attachment does not match the requested options.
fn check_options_match(
    existing: &Attachment,
    wanted: AttachOptions,
    is_inherently_read_only: bool,
) -> Result<(), AttachmentError> {
    let difference = match wanted.backend {
        Some(backend) if backend != existing.backend => "with a different backend",
        _ if wanted.read_only && !existing.read_only => "read-write",
        _ if !wanted.read_only && existing.read_only && !is_inherently_read_only => "read-only",
        _ => return Ok(()),
    };
    Err(AttachmentError::OptionsDiffer {
        name: existing.name.clone(),
        difference,
        path: existing.path.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_another_process_uses_is_busy() {
        let error = |file| Failure::from(AttachmentError::File(file));
        assert_eq!(error(FileError::InUse { path: "/srv/disk".into() }).kind, Failure::BUSY);
        assert_eq!(error(FileError::NotADisk { path: "/srv".into() }).kind, Failure::SYSTEM);
    }

    #[test]
    fn second_attach_with_different_options_is_rejected() {
        let existing = |read_only| Attachment {
            name: "/srv/disk".into(),
            path: "/dev/loop3".into(),
            backend: crate::Backend::Fuse,
            read_only,
            waiting: false,
        };

        let check = |existing_read_only, backend, read_only, is_inherently_read_only| {
            check_options_match(
                &existing(existing_read_only),
                AttachOptions { backend, read_only },
                is_inherently_read_only,
            )
            .map_err(|e| e.to_string())
        };

        assert!(check(true, None, true, false).is_ok() && check(false, None, false, false).is_ok());
        assert!(
            check(true, None, false, true).is_ok(),
            "an inherently read-only disk must match a read-write request"
        );

        let refused = check(true, None, false, false).unwrap_err();
        assert!(
            refused.contains("is already attached read-only, as /dev/loop3; run `plinth detach /dev/loop3`"),
            "{refused}"
        );
        assert!(check(false, None, true, false).is_err());
        assert!(check(false, Some(crate::Backend::Nbd), false, false).is_err());
    }
}
