//! Attaches devices from the registry as the host's block devices.
//!
//! A name is a registry name, a file path, or the name of a remote disk. A file is opened for its attachment, and leaves the
//! registry when it is detached. If an earlier daemon left a device attached because it was in use, that attachment waits until
//! its device reappears.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use attach::{AttachError, AttachOptions, Attacher, Attachment, DiskLinks};
use base::{Root, lock};
use block::{BlockDevice, Registry};
use health::Probe;
use reactor::{BlockingDevice, FileDevice, FileError, FileOptions, ReactorThread};

use super::device_locks::DeviceLocks;
use super::identity;
use crate::node::context::names_of;

/// How long to wait for unflushed data when a file is closed.
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a removed device may take to finish its outstanding requests.
const REMOVAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Why attaching or detaching a device failed.
#[derive(Debug, thiserror::Error)]
pub enum AttachmentError {
    /// An error in the kernel interface.
    #[error(transparent)]
    Kernel(#[from] AttachError),
    /// The device is already attached with different options.
    #[error("{name} is attached {how} already, as {path}; `plinth detach {path}` comes first", path = path.display())]
    Otherwise {
        /// The device's name.
        name: String,
        /// How the existing attachment differs from the request.
        how: &'static str,
        /// The path of the block device.
        path: PathBuf,
    },
    /// No device or file has this name.
    #[error("{name}: {why}; `plinth devices` lists what is there, and a file is named by its path")]
    NoDevice {
        /// The requested name.
        name: String,
        /// Why the name could not be resolved.
        why: String,
    },
    /// Another device was registered under the file's name concurrently.
    #[error("{0}: another device took this name just now")]
    Taken(String),
    /// The remote disk cannot be opened.
    #[error("{0}")]
    Remote(String),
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
                | AttachmentError::Otherwise { .. }
                | AttachmentError::Taken(_)
        )
    }

    /// Whether there was nothing to detach.
    pub fn is_not_attached(&self) -> bool {
        matches!(self, AttachmentError::Kernel(AttachError::NotAttached(_)))
    }
}

/// The node's attachments.
#[derive(Debug)]
pub struct AttachmentManager {
    started: Instant,
    registry: Arc<Registry>,
    attacher: Attacher,
    links: DiskLinks,
    /// Per-device locks for attaching and detaching, keyed by registry name, because a flush may take a minute.
    turns: DeviceLocks,
    /// Files that are in the registry only because they are attached.
    files: Mutex<BTreeSet<String>>,
    /// Devices that the node failed to attach automatically, with the reason.
    failed: Mutex<BTreeMap<String, String>>,
    /// Devices that were removed permanently while their block device is still in use.
    gone: Mutex<BTreeMap<String, Probe>>,
    /// The device and inode numbers that the path of each attached file had when it was opened.
    identities: Mutex<BTreeMap<String, (u64, u64)>>,
}

impl AttachmentManager {
    /// Takes over the attachments that an earlier daemon left.
    pub fn start(
        home: &ReactorThread,
        root: &Root,
        registry: Arc<Registry>,
    ) -> std::io::Result<AttachmentManager> {
        let attacher = Attacher::start(home, root)?;
        let attached = AttachmentManager {
            started: Instant::now(),
            registry,
            attacher,
            links: DiskLinks::start(root)?,
            turns: DeviceLocks::default(),
            files: Mutex::default(),
            failed: Mutex::default(),
            gone: Mutex::default(),
            identities: Mutex::default(),
        };
        attached.prune_device_links();
        for left in attached.list().into_iter().filter(|a| a.waiting) {
            // Resume only files, which are named by their canonical path. The initiator's disks return with their session.
            if std::fs::canonicalize(&left.name).is_ok_and(|path| path == Path::new(&left.name)) {
                attached.resume(&left);
            }
        }
        Ok(attached)
    }

    fn files(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.files)
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        lock(&self.failed)
    }

    /// Attaches the device `name` on an explicit request. Fails if it is already attached with different options.
    pub fn attach(&self, name: &str, options: AttachOptions) -> Result<Attachment, AttachmentError> {
        let _turn = self.turns.take(&self.key(name));
        if let Some(there) = self.find(name) {
            // A file is opened in the requested mode, whereas a disk may be inherently read-only.
            let by_itself = !self.files().contains(&there.name)
                && self.registry.get(&there.name).is_some_and(|device| device.features().read_only);
            check_options_match(&there, options, by_itself)?;
        }
        self.attach_now(name, options)
    }

    /// The canonical name of a device, which is the key of its lock.
    fn key(&self, name: &str) -> String {
        let path = || std::fs::canonicalize(name).ok()?.to_str().map(str::to_owned);
        let known = names_of(&self.registry, name).into_iter().next();
        known.or_else(path).unwrap_or_else(|| name.to_owned())
    }

    /// Attaches a disk that the node's configuration requires. An existing attachment is left unchanged. A failure is recorded
    /// until an attach succeeds or the disk is no longer wanted.
    pub fn provide(&self, name: &str) -> Result<Attachment, AttachmentError> {
        self.attach_or_record_failure(name, AttachOptions::default())
    }

    fn attach_or_record_failure(
        &self,
        name: &str,
        options: AttachOptions,
    ) -> Result<Attachment, AttachmentError> {
        let _turn = self.turns.take(&self.key(name));
        let attached = self.attach_now(name, options);
        if let Err(e) = &attached {
            self.failures().insert(name.to_owned(), e.to_string());
        }
        attached
    }

    fn attach_now(&self, name: &str, options: AttachOptions) -> Result<Attachment, AttachmentError> {
        let (name, device) = self.device(name, options)?;
        let news = !self.attacher.list().iter().any(|a| a.name == name && !a.waiting);
        match self.attacher.attach(&name, device, options) {
            Ok(a) => {
                self.failures().remove(&name);
                self.name(&a);
                if news {
                    tracing::info!("{name} is {}", a.path.display());
                }
                Ok(a)
            }
            Err(e) => {
                if news {
                    self.forget(&name);
                }
                Err(e.into())
            }
        }
    }

    /// Creates links to a block device for each of its disk's registry names.
    fn name(&self, a: &Attachment) {
        // Skip files, because a file's path could be mistaken for a volume's name.
        if self.files().contains(&a.name) {
            return;
        }
        self.links.set(&a.path, names_of(&self.registry, &a.name).iter().map(String::as_str));
    }

    /// Updates the links of all block devices; a disk has one for each of its paths. Attachments that are waiting for their disk
    /// keep their links.
    pub fn update_device_links(&self) {
        self.list().iter().filter(|a| !a.waiting).for_each(|a| self.name(a));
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
        // Always use the first name. Otherwise, one disk could become two independent block devices.
        if let Some(name) = names_of(&self.registry, name).into_iter().next()
            && let Some(device) = self.registry.get(&name)
        {
            return Ok((name, device));
        }
        let absent = |why: &dyn std::fmt::Display| AttachmentError::NoDevice {
            name: name.to_owned(),
            why: why.to_string(),
        };
        if remote::is_name(name) {
            return self.remote(name);
        }
        if !name.starts_with('/') {
            return Err(absent(&"no device has this name"));
        }
        let path = std::fs::canonicalize(name).map_err(|e| absent(&e))?;
        let Some(name) = path.to_str().map(str::to_owned) else {
            return Err(absent(&"the path is no UTF-8"));
        };
        if let Some(device) = self.registry.get(&name) {
            return Ok((name, device));
        }
        // Other hosts may write to a block device, and this host's page cache would hide that.
        let options =
            FileOptions { direct: !path.is_file(), read_only: options.read_only, ..FileOptions::default() };
        let device: Arc<dyn BlockDevice> = Arc::new(FileDevice::take_over(&path, &options, self.started)?);
        if self.registry.insert(&name, Arc::clone(&device)).is_err() {
            return Err(AttachmentError::Taken(name));
        }
        self.files().insert(name.clone());
        lock(&self.identities).extend(identity::of(&name).map(|identity| (name.clone(), identity)));
        Ok((name, device))
    }

    /// Opens a remote disk for an attachment. Like a file, it is closed on detach.
    fn remote(&self, name: &str) -> Result<(String, Arc<dyn BlockDevice>), AttachmentError> {
        let device: Arc<dyn BlockDevice> = remote::open(name).map_err(AttachmentError::Remote)?;
        if self.registry.insert(name, Arc::clone(&device)).is_err() {
            return Err(AttachmentError::Taken(name.to_owned()));
        }
        self.files().insert(name.to_owned());
        Ok((name.to_owned(), device))
    }

    /// Transfers ownership of a device that was opened for an attachment, so that it stays in the registry after the detach.
    pub fn leave(&self, name: &str) {
        self.files().remove(name);
    }

    /// Closes and unregisters a file that was opened only for an attachment.
    fn forget(&self, name: &str) {
        lock(&self.identities).remove(name);
        let is_its = self.files().remove(name);
        if is_its && let Some(file) = self.registry.remove(name) {
            file.put_away(CLOSE_FLUSH_TIMEOUT);
        }
    }

    /// Finds an attachment by device name or block device path.
    fn find(&self, name: &str) -> Option<Attachment> {
        let path = std::fs::canonicalize(name).unwrap_or_else(|_| name.into());
        let names = names_of(&self.registry, name);
        let is_it = |a: &Attachment| {
            a.name == name || a.path == path || Path::new(&a.name) == path || names.contains(&a.name)
        };
        self.list().into_iter().find(is_it)
    }

    /// Detaches by device name or block device path. If the device had failed to attach, this clears that failure.
    pub fn detach(&self, name: &str, force: bool) -> Result<Attachment, AttachmentError> {
        let key = self.find(name).map_or_else(|| self.key(name), |found| found.name);
        let _turn = self.turns.take(&key);
        // Look it up again, now that the lock is held.
        let Some(found) = self.find(name) else {
            let names = names_of(&self.registry, name);
            self.failures().retain(|failed, _| failed != name && !names.contains(failed));
            return Err(AttachError::NotAttached(name.to_owned()).into());
        };
        // Force the detach of a removed device, because it cannot be flushed.
        let gone = lock(&self.gone).contains_key(&found.name) && self.in_use(&found.name).is_none();
        self.attacher.detach(&found.name, force || gone)?;
        lock(&self.gone).remove(&found.name);
        self.links.set(&found.path, []);
        tracing::info!("{} is no longer {}", found.name, found.path.display());
        self.forget(&found.name);
        Ok(found)
    }

    /// Reconnects the attachment that is waiting for, or has lost, the device `name`, with its previous options. Returns `None`
    /// if none was resumed.
    pub fn came(&self, name: &str) -> Option<Attachment> {
        self.update_device_links();
        if lock(&self.gone).remove(name).is_some()
            && let Err(e) = self.attacher.suspend(name, REMOVAL_DRAIN_TIMEOUT)
        {
            tracing::error!("{name} is back, and what is attached does not get it: {e}");
        }
        let left = self.list().into_iter().find(|a| a.name == name && a.waiting)?;
        self.resume(&left)
    }

    /// Reattaches a device that was just detached.
    pub fn restore(&self, gone: &Attachment) {
        let options = AttachOptions { backend: Some(gone.backend), read_only: gone.read_only };
        if let Err(e) = self.attach_or_record_failure(&gone.name, options) {
            tracing::error!("{} stays detached: {e}", gone.name);
        }
    }

    fn resume(&self, left: &Attachment) -> Option<Attachment> {
        let options = AttachOptions { backend: Some(left.backend), read_only: left.read_only };
        let resumed = self.attach_or_record_failure(&left.name, options);
        resumed
            .inspect_err(|e| tracing::error!("{} still waits for its device: {e}", left.path.display()))
            .ok()
    }

    /// Handles the permanent removal of the device `name` by detaching it, unless it is in use.
    pub fn went(&self, name: &str) {
        self.failures().remove(name);
        if let Some(attachment) = self.list().into_iter().find(|a| a.name == name)
            && let Err(e) = self.detach(name, false)
        {
            tracing::error!("{name} is gone: {e}");
            lock(&self.gone).insert(name.to_owned(), identity::lost(&attachment));
        }
    }

    /// Renames the attachment after its device was renamed from `old` to `new`.
    pub fn renamed(&self, old: &str, new: &str) {
        let Some(there) = self.list().into_iter().find(|a| a.name == old) else { return };
        let _turns = (self.turns.take(old), self.turns.take(new));
        match self.attacher.rename(old, new) {
            Ok(()) => {
                self.name(&Attachment { name: new.to_owned(), ..there });
                tracing::info!("{old} is called {new}");
            }
            Err(e) => tracing::error!("{old} is called {new}, and what is attached of it is not: {e}"),
        }
    }

    /// The attached files, and what [`identity::of`] returned when they were opened.
    pub(super) fn identities(&self) -> BTreeMap<String, (u64, u64)> {
        lock(&self.identities).clone()
    }

    /// Force-detaches all attachments whose device was removed permanently, so that data still cached in the kernel is never
    /// written. Fails if any remain.
    pub fn detach_removed_devices(&self) -> Result<(), String> {
        let gone = |a: &Attachment| !a.waiting && self.registry.get(&a.name).is_none();
        self.force_detach_all(&self.list().into_iter().filter(gone).collect::<Vec<_>>())
    }

    /// Force-detaches the attachments that are waiting for the previous daemon's disks. In a cluster, other nodes may have taken
    /// those disks over.
    pub fn detach_waiting(&self) -> Result<(), String> {
        self.force_detach_all(&self.list().into_iter().filter(|a| a.waiting).collect::<Vec<_>>())
    }

    /// Like [`AttachmentManager::stop`], but syncs first. Use it if the next daemon will force-detach the remaining attachments, so that
    /// no earlier write is lost.
    pub fn sync_and_stop(&self, limit: Duration) {
        let began = Instant::now();
        // Sync all of them, because mounts in other namespaces are not visible.
        for a in self.list().into_iter().filter(|a| !a.waiting) {
            if let Err(e) = Attacher::sync(&a.path, (limit / 2).saturating_sub(began.elapsed())) {
                tracing::error!("what was written to {} and not synced may be lost: {e}", a.path.display());
            }
        }
        self.stop(limit.saturating_sub(began.elapsed()));
        for a in self.list() {
            tracing::warn!(
                "{} is in use: on a node of a cluster, its users will get errors",
                a.path.display()
            );
        }
    }

    fn force_detach_all(&self, all: &[Attachment]) -> Result<(), String> {
        let mut left = Ok(());
        for a in all {
            match self.detach(&a.name, true) {
                Ok(_) => {
                    tracing::warn!("{} was detached by force: what uses it gets errors", a.path.display());
                }
                // It was detached concurrently.
                Err(e) if e.is_not_attached() => {}
                Err(e) => {
                    let text = format!("{} could not be detached: {e}", a.path.display());
                    tracing::error!("{text}");
                    left = Err(text);
                }
            }
        }
        left
    }

    /// Flushes the devices behind `attached`, and returns the names of those that succeeded within `limit`.
    pub fn flush(&self, attached: &[Attachment], limit: Duration) -> Vec<String> {
        let (tell, told) = sync_channel(attached.len().max(1));
        for name in attached.iter().map(|a| a.name.clone()) {
            let (Some(device), tell) = (self.registry.get(&name), tell.clone()) else { continue };
            // The thread exits when the flush completes or the device goes away.
            let body = move || {
                if BlockingDevice::open(device).is_ok_and(|device| device.flush().is_ok()) {
                    let _ = tell.send(name);
                }
            };
            if let Err(e) = std::thread::Builder::new().name("flush".into()).spawn(body) {
                tracing::error!("no thread for a flush: {e}");
            }
        }
        drop(tell);
        let end = Instant::now() + limit;
        let left = || end.saturating_duration_since(Instant::now());
        std::iter::from_fn(|| told.recv_timeout(left()).ok()).collect()
    }

    /// Describes what is using the block device of `name`, as the end of a sentence.
    pub fn in_use(&self, name: &str) -> Option<String> {
        self.attacher.in_use(name)
    }

    /// All attachments.
    pub fn list(&self) -> Vec<Attachment> {
        self.attacher.list()
    }

    /// The devices that should be attached but are not, with the reason.
    pub fn failed(&self) -> Vec<(String, String)> {
        self.failures().clone().into_iter().collect()
    }

    /// Detaches the unused devices, and leaves the rest to the next daemon.
    pub fn stop(&self, limit: Duration) {
        self.attacher.stop(limit);
        self.prune_device_links();
    }
}

/// Fails if an existing attachment does not match the requested options. `by_itself` means that the device is inherently
/// read-only.
fn check_options_match(
    there: &Attachment,
    wanted: AttachOptions,
    by_itself: bool,
) -> Result<(), AttachmentError> {
    let how = match wanted.backend {
        Some(backend) if backend != there.backend => "by another backend",
        _ if wanted.read_only && !there.read_only => "for writing",
        _ if !wanted.read_only && there.read_only && !by_itself => "read-only",
        _ => return Ok(()),
    };
    Err(AttachmentError::Otherwise { name: there.name.clone(), how, path: there.path.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_another_process_uses_is_busy() {
        let error = |file| control::Failure::from(AttachmentError::File(file));
        assert_eq!(error(FileError::InUse { path: "/srv/disk".into() }).kind, control::Failure::BUSY);
        assert_eq!(error(FileError::NotADisk { path: "/srv".into() }).kind, "system");
    }

    #[test]
    fn second_attach_with_different_options_is_rejected() {
        let there = |read_only| Attachment {
            name: "/srv/disk".into(),
            path: "/dev/loop3".into(),
            backend: attach::Backend::Fuse,
            read_only,
            waiting: false,
        };
        let ask = |there_read_only, backend, read_only, by_itself| {
            check_options_match(&there(there_read_only), AttachOptions { backend, read_only }, by_itself)
                .map_err(|e| e.to_string())
        };
        assert!(ask(true, None, true, false).is_ok() && ask(false, None, false, false).is_ok());
        assert!(ask(true, None, false, true).is_ok(), "a disk that nobody can write to");
        let refused = ask(true, None, false, false).unwrap_err();
        assert!(
            refused.contains("read-only already, as /dev/loop3; `plinth detach /dev/loop3`"),
            "{refused}"
        );
        assert!(ask(false, None, true, false).is_err());
        assert!(ask(false, Some(attach::Backend::Nbd), false, false).is_err());
    }
}
