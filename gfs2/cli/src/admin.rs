//! Typed administration of file systems, for commands that set up whole stacks. A mounted file system is named by its device.

use anyhow::{Context as _, Result, anyhow, ensure};
use gfs2_engine::api::AdminCommand;
use gfs2_formats::make::{MkfsOptions, MkfsPlan};
use gfs2_formats::ondisk::{Disk, text};
use serde::de::DeserializeOwned;
use tool::{ExitError, Terminal};

use crate::device::{DeviceAccess, ToolDevice};
use crate::online::grow::extend_journals;
use crate::online::mount_point::Gfs2MountPoint;
use crate::superblock::OpenSuperblock;
use crate::{cli_common, mkfs};

/// Creates a cluster file system, unless the device already has one with this lock table. Refuses any other contents.
pub fn create(t: &Terminal<'_>, name: &str, lock_table: &str, journals: u32) -> Result<()> {
    cli_common::check_table(lock_table)?;
    if OpenSuperblock::open(t, name, DeviceAccess::Inspect)
        .is_ok_and(|opened| text(&opened.superblock.lock_table) == lock_table)
    {
        return Ok(());
    }

    let opened = ToolDevice::open(&t.root, name, DeviceAccess::Change);
    let mut device = opened.map_err(|error| anyhow!("{name}: {}", error.reason))?;
    let signatures = device.signatures().context(name.to_owned())?;
    ensure!(signatures.is_empty(), "{name} holds data ({}), so it was not formatted", signatures.join(", "));

    let lock_protocol = "lock_dlm".to_owned();
    let options =
        MkfsOptions { journals, lock_protocol, lock_table: lock_table.to_owned(), ..mkfs::unique_options() };
    let plan = MkfsPlan::new(device.size_bytes(), options).context(name.to_owned())?;

    plan.write(&mut device, &mut |_| ()).map_err(|error| anyhow!("{name}: {}", device.explain(&error)))
}

/// Gives the copy of a file system its own lock table and UUID, so that it can be mounted alongside the original.
pub fn relabel(t: &Terminal<'_>, name: &str, lock_table: &str) -> Result<()> {
    cli_common::check_table(lock_table)?;
    let mut opened = OpenSuperblock::open(t, name, DeviceAccess::Change)?;

    opened.superblock.lock_table = cli_common::field(lock_table);
    opened.superblock.uuid = mkfs::unique_options().uuid;
    opened.write()
}

fn plain(error: ExitError) -> anyhow::Error {
    anyhow!(error.message)
}

fn mount_of(device: &str) -> Result<Gfs2MountPoint> {
    Ok(Gfs2MountPoint::of(device).map_err(plain)?.0)
}

fn request<T: DeserializeOwned>(t: &Terminal<'_>, device: &str, command: AdminCommand) -> Result<T> {
    mount_of(device)?.request(t, command).map_err(plain)
}

/// Grows a mounted file system to the size of its device.
pub fn grow(t: &Terminal<'_>, device: &str) -> Result<()> {
    request::<()>(t, device, AdminCommand::Measure)?;
    request::<(u64, u64)>(t, device, AdminCommand::Grow).map(drop)
}

/// Adds journals to a mounted file system until it has `count`.
pub fn ensure_journals(t: &Terminal<'_>, device: &str, count: usize) -> Result<()> {
    let missing = count.saturating_sub(request::<Vec<u64>>(t, device, AdminCommand::Journals)?.len());
    if missing > 0 {
        extend_journals(&mount_of(device)?, missing as u64, None, t).map_err(plain)?;
    }
    Ok(())
}

/// Writes this node's changes to the device, including those in memory mappings.
pub fn sync(t: &Terminal<'_>, device: &str) -> Result<()> {
    request(t, device, AdminCommand::Sync)
}

/// Stops the writes of all nodes. The file system thaws automatically after a few seconds, so the caller may die.
pub fn freeze_briefly(t: &Terminal<'_>, device: &str) -> Result<()> {
    request(t, device, AdminCommand::Freeze)
}

/// Ends a freeze, and returns whether it has lasted until now.
pub fn thaw(t: &Terminal<'_>, device: &str) -> Result<bool> {
    request(t, device, AdminCommand::Thaw)
}
