//! Jobs on loop devices. Each job runs as its own process. Standard input is the backing file.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use linux::fuse::device_node;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statx};

use super::{is_abandoned, report};
use crate::sys::{
    LO_FLAGS_AUTOCLEAR, LO_FLAGS_DIRECT_IO, LO_FLAGS_PARTSCAN, LO_FLAGS_READ_ONLY, LoopInfo, clear_loop,
    configure_loop, free_loop, loop_status, resize_loop, set_loop_status, write_back,
};

/// The maximum number of attempts if another process takes the free loop device first.
const TRIES_MAX: u32 = 256;
/// The delay between those attempts.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Runs a job. Returns false if `args` do not name a job.
pub fn run(args: &[&str]) -> bool {
    let mut claimed = None;
    let result = match args {
        ["loop-attach", tag, block, mode, partitions, size_limit] => {
            let (Ok(block), Ok(size_limit)) = (block.parse(), size_limit.parse()) else { return false };
            let read_only = if *mode == "ro" { LO_FLAGS_READ_ONLY } else { 0 };
            let partitions = if *partitions == "whole" { 0 } else { LO_FLAGS_PARTSCAN };
            let mut info = LoopInfo::new(LO_FLAGS_DIRECT_IO | read_only | partitions, tag);

            info.size_limit = size_limit;
            attach(block, info)
        }
        [super::CLAIM_JOB, path] => {
            open_device(path, OFlags::EXCL).map(|device| claimed = Some(device)).map(|()| None)
        }
        ["loop-resize", path, tag] => resize(path, tag).map(|()| None),
        ["loop-detach", path, tag, mode] => detach(path, tag, mode).map(|()| None),
        ["loop-check", path, tag] => open_if_tagged(path, tag).map(|_| None),
        ["flush", path, mode] => flush(path, *mode == "flush").map(|()| None),
        ["sync", path] => sync(path).map(|()| None),
        _ => return false,
    };

    let acknowledged = report(result.as_ref().map(|output| output.as_ref().map_or("", |(path, _)| path)));
    if let (Ok(Some((_, device))), false) = (result, acknowledged) {
        // The daemon has exited or abandoned the job. A loop device that no daemon knows about must not remain.
        let _ = clear_loop(device.as_fd());
    }

    drop(claimed);
    true
}

type JobOutput = Option<(String, OwnedFd)>;

fn open_device(path: &str, flags: OFlags) -> io::Result<OwnedFd> {
    Ok(open(path, OFlags::RDONLY | OFlags::CLOEXEC | flags, Mode::empty())?)
}

fn attach(block: u32, info: LoopInfo) -> io::Result<JobOutput> {
    let access = if info.flags & LO_FLAGS_READ_ONLY == 0 { OFlags::RDWR } else { OFlags::RDONLY };
    let file = open("/proc/self/fd/0", access | OFlags::CLOEXEC, Mode::empty())?;
    refresh_file_size()?;

    let control = open("/dev/loop-control", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let mut last_error = io::Error::from_raw_os_error(libc::EBUSY);

    for _ in 0..TRIES_MAX {
        let name = format!("loop{}", free_loop(control.as_fd())?);
        let path = format!("/dev/{name}");
        let configured = device_node::open(&name, access)
            .and_then(|device| configure_loop(device.as_fd(), file.as_fd(), block, info).map(|()| device));
        match configured {
            Ok(device) => return device_node::ensure(&name).map(|()| Some((path.clone(), device))),
            // Another process took this loop device first, or is removing it.
            Err(e) if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::ENXIO | libc::ENOENT)) => {
                last_error = e;
            }
            Err(e) => return Err(e),
        }

        std::thread::sleep(RETRY_DELAY);
    }

    Err(last_error)
}

/// Forces the kernel to refresh the file's size, because the loop driver uses the cached value.
fn refresh_file_size() -> io::Result<()> {
    statx(std::io::stdin(), "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::SIZE)?;
    Ok(())
}

/// Whether `device` is still the loop device that was created with `tag`.
fn has_tag(device: &OwnedFd, tag: &str) -> io::Result<bool> {
    match loop_status(device.as_fd()) {
        Ok(info) => Ok(info.file_name == LoopInfo::new(0, tag).file_name),
        Err(e) if e.raw_os_error() == Some(libc::ENXIO) => Ok(false),
        Err(e) => Err(e),
    }
}

fn resize(path: &str, tag: &str) -> io::Result<()> {
    refresh_file_size()?;
    resize_loop(open_if_tagged(path, tag)?.as_fd())
}

/// Opens the device, if it is still the loop device that was created with `tag`.
fn open_if_tagged(path: &str, tag: &str) -> io::Result<OwnedFd> {
    let device = open_device(path, OFlags::empty())?;
    if has_tag(&device, tag)? { Ok(device) } else { Err(io::Error::from_raw_os_error(libc::ENXIO)) }
}

/// Detaches a loop device. It must be unused unless `mode` is `force`. If `mode` is `flush`, it is flushed first.
fn detach(path: &str, tag: &str, mode: &str) -> io::Result<()> {
    let is_forced = mode == "force";
    if !is_forced && has_requests_in_flight(path) {
        return Err(io::Error::from_raw_os_error(libc::EBUSY));
    }

    let device = open_device(path, if is_forced { OFlags::empty() } else { OFlags::EXCL })?;
    if !has_tag(&device, tag)? {
        return Ok(());
    }

    if mode == "flush" {
        rustix::fs::fsync(&device)?;
    }

    if is_abandoned()? {
        return Err(io::Error::from_raw_os_error(libc::ECANCELED));
    }

    if is_forced {
        clear_loop(device.as_fd())?;
        // No other process can reuse the device number while the device is open here.
        return device_node::remove_own(path, &device);
    }

    clear_if_last_user(path, tag, device)?;

    // The exclusive open keeps other processes from reusing the device number. If one already has, it needs the node.
    match open_device(path, OFlags::EXCL) {
        Ok(device) if loop_status(device.as_fd()).is_err() => device_node::remove_own(path, &device),
        _ => Ok(()),
    }
}

/// Closes `device`, and lets the kernel detach it if that was its last user. Otherwise, leaves it unchanged and fails with EBUSY.
///
/// The last close writes back the device's cached data and detaches it in one step, so no write is lost, and no process can open the
/// device in between. This also detects users that are not visible in /proc.
fn clear_if_last_user(path: &str, tag: &str, device: OwnedFd) -> io::Result<()> {
    // With a second descriptor, LOOP_CLR_FD only sets LO_FLAGS_AUTOCLEAR. With one, it would also fail the writeback.
    let second = open_device(path, OFlags::empty())?;
    clear_loop(device.as_fd())?;
    drop((device, second));

    let device = match open_if_tagged(path, tag) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENXIO | libc::ENOENT)) => return Ok(()),
        opened => opened?,
    };

    let mut info = loop_status(device.as_fd())?;
    info.flags &= !LO_FLAGS_AUTOCLEAR;
    set_loop_status(device.as_fd(), &info)?;

    Err(io::Error::from_raw_os_error(libc::EBUSY))
}

/// Whether the block device at `path` has requests that its driver has not completed.
pub fn has_requests_in_flight(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    std::fs::read_to_string(format!("/sys/class/block/{name}/inflight"))
        .is_ok_and(|counts| counts.split_whitespace().any(|count| count != "0"))
}

/// Fails if the device is in use. Otherwise flushes it, if `flush` is set.
fn flush(path: &str, flush: bool) -> io::Result<()> {
    let device = open_device(path, OFlags::EXCL)?;
    if flush { rustix::fs::fsync(&device).map_err(Into::into) } else { Ok(()) }
}

/// Flushes a device and its partitions, which may be in use.
fn sync(path: &str) -> io::Result<()> {
    let name = path.rsplit('/').next().unwrap_or(path);
    let mut all = vec![path.to_owned()];

    for entry in std::fs::read_dir(format!("/sys/class/block/{name}"))? {
        let entry = entry?.file_name();
        all.extend(entry.to_str().filter(|entry| entry.starts_with(name)).map(|part| format!("/dev/{part}")));
    }

    all.iter().try_for_each(|path| {
        let device = open_device(path, OFlags::empty())?;
        write_back(device.as_fd())?;
        Ok(rustix::fs::fsync(&device)?)
    })
}
