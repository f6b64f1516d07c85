//! Finds the processes that keep a mount busy, through an open or mapped file, a socket, their executable, or their working or
//! root directory.

use std::fs;
use std::path::Path;

use runtime::service::mounts::MountEntry;
use rustix::fs::{AtFlags, CWD, StatxFlags};

use crate::users::Process;

/// Returns the processes that use the file system with device number `whole`, through any mount in any namespace. Also returns the
/// processes that use one of the mounts in `parts`. For `parts`, the mount ID must match, because such a mount may expose only part of
/// a file system that the whole host uses.
pub fn users_of_mounts(whole: Option<(u32, u32)>, parts: &[MountEntry]) -> Vec<Process> {
    let is_on_mount = |link: &Path| {
        rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).is_ok_and(|file| {
            whole == Some((file.stx_dev_major, file.stx_dev_minor))
                || parts.iter().any(|part| part.id == file.stx_mnt_id)
        })
    };

    let sockets = whole.map(crate::users::sockets::sockets_bound_in).unwrap_or_default();
    let is_bound =
        |link: &Path| !sockets.is_empty() && fs::read_link(link).is_ok_and(|to| sockets.contains(&to));

    let uses = |process: &Process| {
        let dir = process.live_thread().proc_directory();
        let directories = process.threads().flat_map(|thread| ["cwd", "root"].map(|name| thread.join(name)));
        let is_mapped = |(number, range): (_, String)| {
            whole == Some(number)
                || parts.iter().any(|part| part.number == number)
                    && is_on_mount(&dir.join("map_files").join(range))
        };

        directories.chain([dir.join("exe")]).any(|link| is_on_mount(&link))
            || process.files().any(|link| is_on_mount(&link) || is_bound(&link))
            || mapped(&dir).into_iter().any(is_mapped)
    };

    Process::all().filter(uses).collect()
}

/// Returns the device number of each mapping's file system, and the mapping's name in `map_files`.
fn mapped(process: &Path) -> Vec<((u32, u32), String)> {
    let file = |line: &str| {
        let mut fields = line.split(' ');
        let (from, to) = fields.next()?.split_once('-')?;
        let (major, minor) = fields.nth(2)?.split_once(':')?;
        let number = (u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?);

        Some((number, format!("{}-{}", from.trim_start_matches('0'), to.trim_start_matches('0'))))
    };
    String::from_utf8_lossy(&fs::read(process.join("maps")).unwrap_or_default())
        .lines()
        .filter_map(file)
        .collect()
}
