//! Finds the volume that a command names, and the file system on it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use attach::Attachment;
use attach::api::ListAttachments;
use base::Root;
use gfs2_engine::api::{DeviceNumber, ListMounts, MountStatus};
use runtime::service;
use tool::SHORT_REQUEST_TIMEOUT;

use crate::api::VolumeName;

pub const GFS2: &str = "gfs2";

/// A file system on one of the node's devices.
#[derive(Clone, Debug)]
pub struct SourceFileSystem {
    device: String,
    /// The device number (`st_dev`) that the files on this file system report.
    pub number: DeviceNumber,
    pub mount_point: PathBuf,
    pub kind: String,
}

/// Splits a `dev_t` into its major and minor numbers.
pub fn device_number(device: u64) -> DeviceNumber {
    (rustix::fs::major(device), rustix::fs::minor(device))
}

fn file_systems(root: &Root) -> Result<Vec<SourceFileSystem>> {
    let mounts: Vec<MountStatus> = tool::request::<ListMounts>(root, &(), SHORT_REQUEST_TIMEOUT)?;
    let attached: Vec<Attachment> = tool::request::<ListAttachments>(root, &(), SHORT_REQUEST_TIMEOUT)?;
    let mount_table = service::mounts::all().context("cannot read the mount table")?;

    let from_gfs2_mount = |MountStatus { number, options, .. }| {
        Some(SourceFileSystem {
            device: options.device,
            number: number?,
            mount_point: options.path.into(),
            kind: GFS2.into(),
        })
    };

    let from_attachment = |Attachment { name, path, .. }| {
        let attached_number = device_number(path.metadata().ok()?.rdev());
        let mount =
            mount_table.iter().find(|mount| mount.number == attached_number || mount.source == path)?;
        Some(SourceFileSystem {
            device: name,
            number: mount.number,
            mount_point: mount.at.clone(),
            kind: mount.kind.clone(),
        })
    };

    Ok(mounts
        .into_iter()
        .filter_map(from_gfs2_mount)
        .chain(attached.into_iter().filter_map(from_attachment))
        .collect())
}

/// Resolves `text`, which is a volume name or a mount point.
pub fn find(root: &Root, text: &str) -> Result<(VolumeName, Option<SourceFileSystem>)> {
    let candidates = file_systems(root)?;
    let canonical_path = Path::new(text).canonicalize().ok();
    let mount_table = service::mounts::all()?;
    let Some(mount) = mount_table.iter().rfind(|mount| Some(&mount.at) == canonical_path.as_ref()) else {
        let unknown = |_| {
            anyhow!(
                "{} is neither a logical volume (VG/LV) nor a mount point",
                base::text::escape_unprintable(text)
            )
        };

        let name: VolumeName = text.parse().map_err(unknown)?;
        let mounted = candidates.into_iter().find(|file_system| file_system.device == format!("/dev/{name}"));
        return Ok((name, mounted));
    };

    let mounted = candidates.into_iter().find(|file_system| file_system.number == mount.number);
    let name =
        mounted.as_ref().and_then(|file_system| file_system.device.strip_prefix("/dev/")?.parse().ok());
    let not_a_volume =
        || format!("{text} is on {}, which is not a logical volume on this node", mount.source.display());

    Ok((
        name.with_context(not_a_volume)?,
        mounted.map(|file_system| SourceFileSystem { mount_point: mount.at.clone(), ..file_system }),
    ))
}
