//! Ties LUNs on kernel disks to those disks' identities.
use std::borrow::Cow;

use base::Root;
use disks::DiskUser;
use target_control::backend::LunSpec;
use target_control::config::ALLOW_IN_USE;
use target_control::error::MgmtError;

/// Returns `spec` with the current name of its disk.
pub(crate) fn resolve<'a>(
    root: &Root,
    target: &str,
    spec: &'a LunSpec,
) -> Result<Cow<'a, LunSpec>, MgmtError> {
    let Some(path) = spec.medium().filter(|path| disks::is_kernel_name(path)) else {
        return Ok(Cow::Borrowed(spec));
    };

    let current = disks::resolve(root, &DiskUser::Lun(target.to_owned(), spec.lun), &path, None)
        .map_err(|error| MgmtError::invalid(error.to_string()))?;
    Ok(Cow::Owned(LunSpec { path: Some(current), ..spec.clone() }))
}

/// Records the disk that a LUN has opened. `resolved` is the result of [`resolve`].
pub(super) fn bind(root: &Root, target: &str, spec: &LunSpec, resolved: &LunSpec) {
    let Some((path, current)) = spec.medium().zip(resolved.medium()).filter(|_| !spec.is_pool_volume) else {
        return;
    };
    if path != current {
        tracing::warn!(%target, lun = spec.lun, configured = %path, %current, "the kernel has renamed the LUN's disk; following it");
    }

    let is_exclusive = !spec.lun_bsopts().any(|option| option == ALLOW_IN_USE);
    if let Err(error) =
        disks::bind(root, &DiskUser::Lun(target.to_owned(), spec.lun), &path, &current, is_exclusive)
    {
        tracing::error!(%path, %error, "cannot record the disk's identity; use its name in /dev/disk/by-id");
    }
}

/// Returns the disk of a deleted LUN to the host.
pub(super) fn release(root: &Root, target: &str, lun: u64) {
    let deleted = DiskUser::Lun(target.to_owned(), lun);

    if let Err(error) = disks::release(root, &|user| *user == deleted) {
        tracing::warn!(%target, lun, %error, "cannot return the LUN's disk to the host; see `plinth disk list`");
    }
}
