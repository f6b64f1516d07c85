//! Jobs on loop devices. Each job runs as its own process. Standard input is the backing file, and standard output is a socket to the
//! daemon. The job sends `ok REPLY` or `errno NUMBER`, and the daemon acknowledges with a line.

use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags, fstat, makedev, mknodat, open, statx};

use crate::sys::{
    LO_FLAGS_DIRECT_IO, LO_FLAGS_PARTSCAN, LO_FLAGS_READ_ONLY, LoopInfo, clear_loop, configure_loop,
    free_loop, loop_status, resize_loop, write_back,
};

/// The maximum number of attempts if another process takes the free loop device first.
const TRIES_MAX: u32 = 64;

/// Runs a job. Returns false if `args` do not name a job.
pub fn run(args: &[&str]) -> bool {
    let result = match args {
        ["loop-attach", tag, block, mode] => {
            let Ok(block) = block.parse() else { return false };
            attach(tag, block, *mode == "ro")
        }
        ["loop-resize", path, tag] => resize(path, tag).map(|()| None),
        ["loop-detach", path, tag, mode] => detach(path, tag, mode).map(|()| None),
        ["loop-check", path, tag] => open_if_tagged(path, tag).map(|_| None),
        ["flush", path, mode] => flush(path, *mode == "flush").map(|()| None),
        ["sync", path] => sync(path).map(|()| None),
        _ => return false,
    };
    let Ok(socket) = rustix::io::dup(std::io::stdout()).map(UnixStream::from) else { return false };
    let acknowledged = send_result(&socket, &result);
    if let (Ok(Some((_, device))), false) = (result, acknowledged) {
        // The daemon has exited or abandoned the job. A loop device that no daemon knows about must not remain.
        let _ = clear_loop(device.as_fd());
    }
    true
}

type JobOutput = Option<(String, OwnedFd)>;

fn send_result(mut socket: &UnixStream, result: &io::Result<JobOutput>) -> bool {
    let line = match result {
        Ok(output) => format!("ok {}\n", output.as_ref().map_or("", |(path, _)| path)),
        Err(e) => format!("errno {}\n", e.raw_os_error().unwrap_or(libc::EIO)),
    };
    let mut ack = String::new();
    socket.write_all(line.as_bytes()).is_ok()
        && BufReader::new(socket).read_line(&mut ack).is_ok_and(|n| n > 0)
}

fn attach(tag: &str, block: u32, read_only: bool) -> io::Result<JobOutput> {
    let access = if read_only { OFlags::RDONLY } else { OFlags::RDWR };
    let file = open("/proc/self/fd/0", access | OFlags::CLOEXEC, Mode::empty())?;
    refresh_file_size()?;
    let control = open("/dev/loop-control", OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())?;
    let flags = LO_FLAGS_DIRECT_IO | LO_FLAGS_PARTSCAN | if read_only { LO_FLAGS_READ_ONLY } else { 0 };
    for _ in 0..TRIES_MAX {
        let name = format!("loop{}", free_loop(control.as_fd())?);
        let path = format!("/dev/{name}");
        if !Path::new(&path).exists() {
            make_node(&name, &path)?;
        }
        let device = open(&path, access | OFlags::CLOEXEC, Mode::empty())?;
        match configure_loop(device.as_fd(), file.as_fd(), block, LoopInfo::new(flags, tag)) {
            Ok(()) => return Ok(Some((path, device))),
            // Another process took this loop device first.
            Err(e) if e.raw_os_error() == Some(libc::EBUSY) => {}
            Err(e) => return Err(e),
        }
    }
    Err(io::Error::from_raw_os_error(libc::EBUSY))
}

/// Creates a device node, because the kernel does not populate a container's /dev. The sticky bit marks the node for removal on
/// detach.
fn make_node(name: &str, path: &str) -> io::Result<()> {
    let number = std::fs::read_to_string(format!("/sys/class/block/{name}/dev"))?;
    let number = number.trim_end().split_once(':');
    let number = number.and_then(|(major, minor)| Some(makedev(major.parse().ok()?, minor.parse().ok()?)));
    let mode = Mode::SVTX | Mode::RUSR | Mode::WUSR;
    match mknodat(CWD, path, FileType::BlockDevice, mode, number.ok_or(io::ErrorKind::InvalidData)?) {
        Ok(()) | Err(rustix::io::Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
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
    let device = open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
    if has_tag(&device, tag)? { Ok(device) } else { Err(io::Error::from_raw_os_error(libc::ENXIO)) }
}

/// Whether the daemon has abandoned this job or exited.
fn is_abandoned() -> io::Result<bool> {
    let output = std::io::stdout();
    let mut socket = [PollFd::new(&output, PollFlags::empty())];
    poll(&mut socket, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
    Ok(socket[0].revents().intersects(PollFlags::HUP | PollFlags::ERR))
}

/// Detaches a loop device. It must be unused unless `mode` is `force`. If `mode` is `flush`, it is flushed first.
fn detach(path: &str, tag: &str, mode: &str) -> io::Result<()> {
    let exclusive = if mode == "force" { OFlags::empty() } else { OFlags::EXCL };
    let device = open(path, OFlags::RDONLY | OFlags::CLOEXEC | exclusive, Mode::empty())?;
    if !has_tag(&device, tag)? {
        return Ok(());
    }
    if mode == "flush" {
        rustix::fs::fsync(&device)?;
    }
    if is_abandoned()? {
        return Err(io::Error::from_raw_os_error(libc::ECANCELED));
    }
    clear_loop(device.as_fd())?;
    // No other process can reuse the device number while the device is open here.
    if Mode::from_raw_mode(fstat(&device)?.st_mode).contains(Mode::SVTX) {
        std::fs::remove_file(path)?;
    }
    Ok(())
}

/// Fails if the device is in use. Otherwise flushes it, if `flush` is set.
fn flush(path: &str, flush: bool) -> io::Result<()> {
    let device = open(path, OFlags::RDONLY | OFlags::CLOEXEC | OFlags::EXCL, Mode::empty())?;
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
        let device = open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        write_back(device.as_fd())?;
        Ok(rustix::fs::fsync(&device)?)
    })
}
