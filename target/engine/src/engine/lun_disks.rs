//! Ties LUNs on kernel disks to those disks' identities.
use std::borrow::Cow;
use std::sync::Arc;

use base::Root;
use block::Registry;
use linux::disks::{self, DiskUser};
use replicator_api::guard::ReplicaDisks;
use runtime::own_devices;
use target_config::backend::LunSpec;
use target_config::config::ALLOW_IN_USE;
use target_config::error::MgmtError;

/// Returns `spec` with the current name of its disk.
pub(crate) fn resolve<'a>(
    root: &Root,
    target: &str,
    spec: &'a LunSpec,
) -> Result<Cow<'a, LunSpec>, MgmtError> {
    let Some(path) = spec.medium().filter(|path| disks::is_kernel_name(path) || disks::is_id_link(path))
    else {
        return Ok(Cow::Borrowed(spec));
    };

    let current = disks::resolve(root, &DiskUser::Lun(target.to_owned(), spec.lun), &path, None)
        .map_err(|error| MgmtError::invalid(error.to_string()))?;
    Ok(Cow::Owned(LunSpec { path: Some(current), ..spec.clone() }))
}

/// Refuses a replica's backing disk, even for a read-only LUN, because that setting can change while the disk is open.
pub(super) fn check_unreplicated(
    root: &Root,
    registry: &Registry,
    spec: &LunSpec,
    path: &str,
) -> Result<(), MgmtError> {
    // A failover must not wait for drbd.conf.
    if spec.is_pool_volume || path.starts_with("/dev/drbd") {
        return Ok(());
    }

    let replica_disks = ReplicaDisks::load(root);
    let device = registry.get(path);
    let is_alias = |name: &str| {
        registry.get(name).zip(device.as_ref()).is_some_and(|(other, own)| Arc::ptr_eq(&other, own))
    };

    let checked = match remote::is_name(path) || device.is_some() {
        true => replica_disks.check_provided(|name| name == path || is_alias(name)),
        false => {
            own_devices::check(path).map_err(|error| MgmtError::invalid(format!("{path}: {error}")))?;
            replica_disks.check(path)
        }
    };
    checked.map_err(|error| MgmtError::invalid(format!("{path}: {error}")))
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
