//! The usage and condition of a published volume.

use rustix::fs::statvfs;

use crate::CsiResult;
use crate::file_system::FileSystemFault;
use crate::messages::{VolumeCondition, VolumeStats, VolumeUsage};
use crate::mounts::Mount;
use crate::multipath::is_fenced;
use crate::nvme_host::NvmeHost;
use crate::programs::file_error;
use crate::sysfs::Disk;

const UNIT_BYTES: i32 = 1;
const UNIT_INODES: i32 = 2;

pub fn volume_stats(mount: &Mount, nvme: &NvmeHost) -> CsiResult<VolumeStats> {
    // kubelet ignores a reply without any usage.
    let size_only = |total| vec![VolumeUsage { total, unit: UNIT_BYTES, ..VolumeUsage::default() }];
    let Some(disk) = mount.disk().ok().filter(|disk| !is_fenced(disk)) else {
        let condition = VolumeCondition::of(&["the volume has been detached from this node".into()]);
        return Ok(VolumeStats { usage: size_only(0), condition: Some(condition) });
    };

    let (paths, failed, is_unreachable) = match nvme.namespace_of(&disk)? {
        Some(namespace) => (namespace.paths, namespace.paths - namespace.live_paths, !namespace.is_reachable),
        None => {
            let paths = disk.paths()?;
            let failed = paths.iter().filter(|path| !path.is_running()).count();
            (paths.len(), failed, failed > 0 && failed == paths.len())
        }
    };

    let mut problems = Vec::new();
    if failed > 0 {
        problems.push(format!("{failed} of {paths} paths to the pool have failed"));
    }
    if is_unreachable && failed < paths {
        problems.push("no connected storage node serves the pool".to_owned());
    }

    // Accessing the file system could block until the pool returns.
    let mut usage = size_only(disk.size_bytes()?);
    if mount.is_file_system() && !is_unreachable {
        let fault = fault(mount, &disk)?;
        if fault != Some(FileSystemFault::Aborted) {
            usage = file_system_usage(mount)?;
        }
        problems.extend(fault.map(|fault| fault.message().to_owned()));
    }

    Ok(VolumeStats { usage, condition: Some(VolumeCondition::of(&problems)) })
}

/// A pod's mount may be read-only while the staging mount is writable.
fn fault(published: &Mount, disk: &Disk) -> CsiResult<Option<FileSystemFault>> {
    let writable = Mount::all()?.into_iter().find(|mount| {
        mount.entry.number == published.entry.number && mount.is_file_system() && !mount.is_read_only
    });

    Ok(writable.and_then(|mount| FileSystemFault::of(&mount, disk)))
}

fn file_system_usage(mount: &Mount) -> CsiResult<Vec<VolumeUsage>> {
    let path = &mount.entry.at;
    let stats = statvfs(path).map_err(file_error(&path.to_string_lossy()))?;
    let usage = |unit, counts: [u64; 3], factor| {
        let [available, total, free] = counts.map(|count| count.saturating_mul(factor) as i64);
        VolumeUsage { available, total, used: total - free, unit }
    };

    Ok(vec![
        usage(UNIT_BYTES, [stats.f_bavail, stats.f_blocks, stats.f_bfree], stats.f_frsize),
        usage(UNIT_INODES, [stats.f_favail, stats.f_files, stats.f_ffree], 1),
    ])
}
