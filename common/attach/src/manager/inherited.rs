//! Takes over the attachments of an earlier daemon. Files are resumed here, and other devices when their provider adds them.

use std::io;
use std::path::{Path, PathBuf};

use std::sync::Arc;

use base::lock;
use block::BlockDevice;
use runtime::own_devices;

use super::{AttachmentManager, ForceDetachError};
use crate::{AttachOptions, Attachment};

/// Resolves a path, unless that needs a file system on a waiting attachment. /dev is never on one.
pub(super) fn canonical_path(name: &str) -> io::Result<PathBuf> {
    if !name.starts_with("/dev/") {
        own_devices::check(name)?;
    }

    std::fs::canonicalize(name)
}

impl AttachmentManager {
    pub(super) fn take_over(&self, waiting: &Attachment) {
        let name = &waiting.name;
        let is_blocked = own_devices::check(name).is_err_and(|waiting| waiting.device != *name);

        // An attachment is a file if its name is a canonical path.
        let is_file = canonical_path(name).map_or(is_blocked, |path| path == Path::new(name));
        if !is_file {
            let links = self.links(&waiting.path).into_iter().map(|link| link.display().to_string());
            self.luns.record(name, &Vec::from_iter(links));
            self.hide_if_missing(waiting);
        } else if is_blocked {
            lock(&self.deferred_files).insert(name.clone());
        } else {
            self.resume(name);
        }
    }

    /// Keeps the waiting attachments from resuming when their devices appear. A cluster node must first learn that no other node can
    /// have taken those devices over.
    pub fn hold_waiting(&self) {
        self.attacher.0.hold_waiting();
    }

    /// Whether `device` is still the one behind the name `name`.
    fn is_current(&self, name: &str, device: &Arc<dyn BlockDevice>) -> bool {
        let mut current = self.substitute(name).into_iter().chain(self.registry.get(name));
        current.any(|current| Arc::ptr_eq(&current, device))
    }

    /// Resumes the held attachments whose devices have appeared and are not fenced. [`AttachmentManager::hold_waiting`] then applies only
    /// to fenced devices, and ends once no attachment is waiting.
    pub fn resume_held(&self) {
        for (name, device) in self.attacher.0.release_unfenced() {
            let _guard = self.device_locks.acquire(&name);
            let waiting =
                self.attacher.0.get(&name).filter(|(a, _)| a.waiting && self.is_current(&name, &device));
            let Some((_, origin)) = waiting else { continue };

            match self.attacher.0.attach(&name, &device, AttachOptions::default(), origin) {
                Ok(resumed) => self.create_links(&resumed),
                Err(e) => tracing::error!(device = %name, error = %e, "cannot resume the attachment"),
            }
        }

        if self.list().iter().all(|attachment| !attachment.waiting) {
            self.attacher.0.end_hold();
        }
    }

    /// Force-detaches the attachments that are waiting for the previous daemon's disks, because other nodes may have taken those
    /// disks over. A disk that has appeared during [`AttachmentManager::hold_waiting`] gets a new block device.
    pub fn detach_waiting(&self) -> Result<(), ForceDetachError> {
        let (waiting, origins): (Vec<_>, Vec<_>) =
            self.list_with_origins().into_iter().filter(|(a, _)| a.waiting).unzip();
        self.force_detach_all(&waiting)?;

        let offered = self.attacher.0.end_hold();
        for (detached, origin) in waiting.iter().zip(origins) {
            let has_device =
                offered.get(&detached.name).is_some_and(|device| self.is_current(&detached.name, device));
            if has_device && !origin.is_automatic() && !self.is_fenced(&detached.name) {
                self.restore(detached);
            }
        }

        Ok(())
    }

    /// Resumes the attachments of the files that have become reachable.
    pub(super) fn resume_deferred_files(&self) {
        let deferred = lock(&self.deferred_files).clone();

        for name in deferred.iter().filter(|name| own_devices::check(name).is_ok()) {
            lock(&self.deferred_files).remove(name);
            self.resume(name);
        }
    }
}
