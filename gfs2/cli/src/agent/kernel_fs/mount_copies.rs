//! Other mounts of a file system that is being stopped: bind mounts, and copies that containers and other mount namespaces
//! inherited.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;

use gfs2_engine::api::DeviceNumber;
use linux::users::Process;
use runtime::service;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::mount::UnmountFlags;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::agent::helpers::run_subcommand;
use crate::mounts::MountEntry;

/// The internal action that unmounts the copies. It runs in a child process, because entering a namespace cannot be undone.
pub const ACTION: &str = "unmount-copies";

/// One entry for each namespace in which a disk is mounted: a process in that namespace, and the namespace's mounts of the disk.
pub struct MountCopies(Vec<(Process, Vec<MountEntry>)>);

impl MountCopies {
    pub fn of(disk: DeviceNumber) -> MountCopies {
        let mut seen = BTreeSet::new();

        // A process's mount table shows only the mounts below its root.
        let view = |process: &Process| {
            ["ns/mnt", "root"].map(|link| fs::read_link(process.proc_directory().join(link)).ok())
        };

        let holder = |process: Process| {
            let mut mounts = service::mounts::of_process(&process.proc_directory()).ok()?;
            mounts.retain(|entry| super::is_on_disk(entry, disk));
            (!mounts.is_empty()).then_some((process, mounts))
        };

        MountCopies(Process::all().filter(|process| seen.insert(view(process))).filter_map(holder).collect())
    }

    pub fn mount_entries(&self) -> Vec<MountEntry> {
        self.0.iter().flat_map(|(_, mounts)| mounts).cloned().collect()
    }

    /// Describes which processes have a copy. If `should_unmount` is set, also unmounts the copies.
    pub fn describe_holders(&self, should_unmount: bool) -> String {
        let mut description = String::new();
        for (process, mounts) in &self.0 {
            let MountEntry { at, number: (major, minor), .. } = &mounts[0];
            description.push_str(&format!(" Process {process} has it mounted at {}.", at.display()));

            let pid = process.0.to_string();
            let number = format!("{major}:{minor}");
            if let Some(Err(error)) =
                should_unmount.then(|| run_subcommand(&["ocf-filesystem", ACTION, &pid], number, 1))
            {
                description.push_str(&format!(" {}.", error.1));
            }
        }

        description
    }
}

/// Implements [`ACTION`]: unmounts the copies in the namespace of process `pid`.
pub fn unmount(pid: &str, number: &str) -> io::Result<()> {
    let pid = pid.parse().map_err(io::Error::other)?;

    // Open /proc/self before entering the other namespace, because that namespace's /proc may not show this process.
    let proc_self = File::open("/proc/self")?;
    let namespace = File::open(Process(pid).proc_directory().join("ns/mnt"))?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;

    let mut table = Vec::new();
    File::from(rustix::fs::openat(proc_self, "mountinfo", OFlags::RDONLY, Mode::empty())?)
        .read_to_end(&mut table)?;

    for entry in service::mounts::parse_mountinfo(&table).iter().rev() {
        if format!("{}:{}", entry.number.0, entry.number.1) != number || entry.at == Path::new("/") {
            continue;
        }

        // Another mount may hide this one at the same path.
        let flags = AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT | AtFlags::SYMLINK_NOFOLLOW;
        if rustix::fs::statx(CWD, &entry.at, flags, StatxFlags::empty())
            .is_ok_and(|top| top.stx_mnt_id == entry.id)
        {
            rustix::mount::unmount(&entry.at, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?;
        }
    }

    Ok(())
}
