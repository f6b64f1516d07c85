//! The manager's operations on automatic attachments. [`crate::AutomaticDevices`] decides when to use them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::lock;
use block::BlockDevice;

use super::{AttachmentError, AttachmentManager};
use crate::helper::job_runner::{self, HelperJob};
use crate::record::Origin;
use crate::{AttachError, AttachOptions, Attacher, Attachment};

/// What happens to a device's automatic block device when the device gets a substitute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingAttachment {
    /// It is detached by force, so its users get I/O errors.
    Revoke,
    /// It continues on the registry's device if this daemon is serving it, and is revoked otherwise.
    KeepIfServed,
    /// It resumes on the substitute if it is waiting for its device, and is revoked otherwise.
    Resume,
}

/// How long the helper may take to open or close a claimed device.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

impl AttachmentManager {
    /// All attachments, with their origins.
    pub(crate) fn list_with_origins(&self) -> Vec<(Attachment, Origin)> {
        self.attacher.0.list_with_origins()
    }

    /// Whether the device `name` has an automatic attachment.
    pub(crate) fn is_automatic(&self, name: &str) -> bool {
        self.attacher.0.origin(name).is_some_and(Origin::is_automatic)
    }

    /// Whether another program has removed the block device of `name`.
    pub(crate) fn is_block_device_removed(&self, name: &str) -> bool {
        self.attacher.0.is_removed(name)
    }

    /// Writes back what the kernel has cached for the block device of `name` and for its file systems. Does nothing if `name` has no
    /// working block device that can be written.
    pub fn write_back(&self, name: &str, timeout: Duration) -> Result<(), AttachError> {
        match self.attacher.0.get(name) {
            Some((a, _)) if !a.waiting && !a.read_only && !self.is_block_device_removed(name) => {
                Attacher::sync(&a.path, timeout)
            }
            _ => Ok(()),
        }
    }

    /// Attaches the registry's device `name`, unless it is already attached. `is_wanted` runs under the device's lock, so that the
    /// attach cannot overtake a release.
    pub(crate) fn attach_automatically(
        &self,
        name: &str,
        origin: Origin,
        is_wanted: impl FnOnce() -> bool,
    ) -> Result<(), AttachmentError> {
        let _guard = self.device_locks.acquire(name);
        if self.attacher.0.origin(name).is_some() || !is_wanted() {
            return Ok(());
        }

        let (device, origin) = match (self.substitute(name), self.registry.get(name)) {
            // A substitute may be unreadable at first, so the kernel could not read its partition table.
            (Some(substitute), _) => (substitute, Origin::AutomaticUnpartitioned),
            (None, Some(device)) => (device, origin),
            (None, None) => return Ok(()),
        };

        let attached = self.attacher.0.attach(name, &device, AttachOptions::default(), origin)?;
        self.create_links(&attached);
        tracing::info!(device = %name, path = %attached.path.display(), "block device created");
        Ok(())
    }

    /// The device that an automatic attachment of `name` uses in place of the registry's.
    pub(crate) fn substitute(&self, name: &str) -> Option<Arc<dyn BlockDevice>> {
        lock(&self.substitutes).get(name).cloned()
    }

    /// Sets or removes the substitute of `name`, and applies `existing` to the current automatic attachment.
    pub(crate) fn set_substitute(
        &self,
        name: &str,
        device: Option<&Arc<dyn BlockDevice>>,
        existing: ExistingAttachment,
    ) {
        let _guard = self.device_locks.acquire(name);
        match device {
            Some(device) => lock(&self.substitutes).insert(name.to_owned(), Arc::clone(device)),
            None => lock(&self.substitutes).remove(name),
        };

        let Some((attachment, origin)) =
            self.attacher.0.get(name).filter(|(_, origin)| origin.is_automatic())
        else {
            return;
        };

        match (existing, device) {
            (ExistingAttachment::KeepIfServed, _) if !attachment.waiting => return,
            (ExistingAttachment::Resume, Some(device)) if attachment.waiting => {
                match self.attacher.0.attach(name, device, AttachOptions::default(), origin) {
                    Ok(resumed) => return self.create_links(&resumed),
                    Err(e) => tracing::error!(device = %name, error = %e, "cannot resume the block device"),
                }
            }
            _ => {}
        }

        if let Err(e) = self.detach_locked(&attachment, true) {
            tracing::error!(device = %name, error = %e, "cannot remove the fenced block device");
        }
    }

    /// Flushes the automatic block device of `name` if it has no user, and returns whether it has none. The block device remains. An
    /// explicit attachment counts as a user.
    pub(crate) fn flush_if_idle(&self, name: &str, timeout: Duration) -> Result<bool, AttachError> {
        let Some((attachment, origin)) = self.attacher.0.get(name) else { return Ok(true) };
        if !origin.is_automatic() || attachment.waiting || self.describe_usage(name).is_some() {
            return Ok(false);
        }

        // An exclusive open finds the mounts in other namespaces. It does not flush, because it would delay a concurrent mount.
        match job_runner::flush(&attachment.path, false, timeout) {
            Err(AttachError::Busy { .. }) => Ok(false),
            result => result.and_then(|()| self.write_back(name, timeout)).map(|()| true),
        }
    }

    /// Detaches the automatic attachment of `name`, if there is one. Fails if it is in use, or if an explicit attachment is mounted.
    pub(crate) fn release(&self, name: &str) -> Result<(), AttachmentError> {
        let _guard = self.device_locks.acquire(name);
        match self.attacher.0.get(name) {
            Some((attachment, origin)) if origin.is_automatic() => {
                // A shutdown detaches without the device's lock.
                self.detach_locked(&attachment, false)
                    .or_else(|e| if e.is_not_attached() { Ok(()) } else { Err(e) })
            }
            Some((a, _)) if !a.read_only && !a.waiting && !self.is_block_device_removed(name) => {
                self.drop_claim(name);
                // An exclusive open finds the mounts in other namespaces.
                Ok(job_runner::flush(&a.path, false, CLAIM_TIMEOUT).map_err(|e| e.with_name(name))?)
            }
            _ => Ok(()),
        }
    }

    /// Detaches the device `name` by force. Returns its former attachment, and whether that was automatic.
    pub fn revoke(&self, name: &str) -> Result<(Attachment, bool), AttachmentError> {
        let _guard = self.device_locks.acquire(name);
        let (attachment, origin) =
            self.attacher.0.get(name).ok_or_else(|| AttachError::NotAttached(name.to_owned()))?;
        self.detach_locked(&attachment, true).map(|()| (attachment, origin.is_automatic()))
    }

    /// Prepares for an explicit attach. A suitable automatic attachment becomes explicit, and an unsuitable one is detached if it is
    /// idle. The caller must hold the device's lock.
    pub(super) fn yield_automatic(&self, name: &str, options: AttachOptions) -> Result<(), AttachmentError> {
        let Some((existing, origin)) = self.attacher.0.get(name).filter(|(_, origin)| origin.is_automatic())
        else {
            return Ok(());
        };

        let read_only = options.read_only || self.registry.get(name).is_some_and(|d| d.features().read_only);
        let has_same_options = existing.read_only == read_only
            && options.backend.is_none_or(|backend| backend == existing.backend);
        if !has_same_options || !origin.scans_partitions() {
            match self.detach_locked(&existing, false) {
                // The caller reports the difference.
                Err(e) if e.is_busy() && !has_same_options => return Ok(()),
                // It must stay automatic, so that it is revoked when its substitute is replaced.
                Err(e) if e.is_busy() && self.substitute(name).is_some() => return Ok(()),
                Err(e) if e.is_busy() => {}
                detached => return detached,
            }
        }

        Ok(self.attacher.0.set_origin(name, Origin::Explicit)?)
    }

    /// The names of the claimed devices.
    pub(crate) fn claimed(&self) -> BTreeSet<String> {
        lock(&self.claims).keys().cloned().collect()
    }

    /// The names of the explicit attachments that need no claim, because nothing can write through them.
    pub(crate) fn unclaimable(&self) -> BTreeSet<String> {
        let explicit =
            self.list_with_origins().into_iter().filter(|(_, origin)| !origin.is_automatic()).map(|(a, _)| a);
        explicit
            .filter(|a| a.read_only || a.waiting || self.is_block_device_removed(&a.name))
            .map(|a| a.name)
            .collect()
    }

    /// Claims the block device of `name`, or releases the claim. A helper process holds a claimed device open with O_EXCL, so
    /// that the kernel refuses to mount it, and mkfs refuses to overwrite it.
    pub(crate) fn set_claimed(&self, name: &str, is_claimed: bool) -> Result<(), AttachmentError> {
        let _guard = self.device_locks.acquire(name);
        self.drop_claim(name);

        let attached = self.attacher.0.get(name).filter(|_| is_claimed);
        let Some((Attachment { path, .. }, _)) = attached else { return Ok(()) };
        let job = HelperJob::start(&[crate::helper::CLAIM_JOB, &path.to_string_lossy()], None)
            .and_then(|mut job| job.wait_for_reply(CLAIM_TIMEOUT).map(|_| job))
            .map_err(|e| AttachError::system(&format!("open {} exclusively", path.display()), e))?;

        lock(&self.claims).insert(name.to_owned(), job);
        Ok(())
    }

    /// Ends the claim on `name`, if there is one. The caller must hold the device's lock.
    pub(super) fn drop_claim(&self, name: &str) {
        let Some(mut job) = lock(&self.claims).remove(name) else { return };
        if let Err(e) = job.accept().and_then(|()| job.finish(CLAIM_TIMEOUT)) {
            tracing::warn!(device = %name, error = %e, "the helper process that claims the block device did not exit normally");
        }
    }

    /// Waits up to `timeout` until the kernel has the current size of every block device.
    pub(crate) fn wait_for_resizes(&self, timeout: Duration) {
        self.attacher.0.wait_for_resizes(timeout);
    }
}
