//! The helper's jobs on ublk devices: the commands that may wait for a device.
//!
//! The job that creates a device also serves its queue while the kernel reads the partition table. The kernel holds the device's lock
//! during that scan, and needs the same lock for a recovery. If the daemon served the scan and died, the scan could never end, and `sync`
//! would hang on the whole host. The job forwards the reads to the daemon over NBD, and fails them if the daemon does not reply.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use block::Op;
use remote::nbd::wire::{self, NbdCommand, REPLY_BYTES, RequestHeader};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};

use super::abi::{ANY_INDEX, ControlBuffer, ControlOp, DeviceInfo, KernelRequest};
use super::dispatcher::RequestQueue;
use super::sys::{UblkControl, UblkQueue};
use super::{block_path, sys_path};
use crate::helper::{has_requests_in_flight, is_abandoned, report};

/// How long the device may take to serve the partition scan.
pub const SCAN_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval between checks of whether the scan has ended, or whether a recovery can start.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The block layer's request timeout, in milliseconds. The driver never fails a request that times out. However, if a daemon dies with a
/// full queue, Linux 6.12 notices that only at the next timeout.
const REQUEST_TIMEOUT_MS: &str = "2000";

/// Runs a job. Returns false if `args` do not name a ublk job.
pub fn run(args: &[&str]) -> bool {
    let result = match args {
        ["ublk-create", owner, params] => {
            let params = serde_json::from_str::<Vec<u8>>(params).ok().and_then(|bytes| bytes.try_into().ok());
            let (Ok(owner), Some(params)) = (owner.parse(), params) else { return false };
            match create(owner, params) {
                Ok(()) => return true,
                Err(e) => Err(e),
            }
        }
        [job, index, owner, rest @ ..] if job.starts_with("ublk-") => {
            let (Ok(index), Ok(owner)) = (index.parse(), owner.parse()) else { return false };
            let device = OwnedDevice::open(index, owner);

            match (*job, rest) {
                ("ublk-recover", []) => device.and_then(|device| device.start_recovery()),
                ("ublk-resize", [sectors]) => {
                    let Ok(sectors) = sectors.parse() else { return false };
                    device.and_then(|device| device.run(ControlOp::UpdateSize, sectors))
                }
                ("ublk-delete", [mode]) => match device {
                    Err(e) if e.raw_os_error() == Some(libc::ENODEV) => Ok(()),
                    device if *mode == "force" => device.and_then(|device| device.delete()),
                    device => device.and_then(|device| device.delete_if_unused(*mode == "flush")),
                },
                _ => return false,
            }
        }
        _ => return false,
    };

    report(result.as_ref().map(|()| ""));
    true
}

/// A device that belongs to the job's attachment.
struct OwnedDevice {
    control: UblkControl,
    index: u32,
}

impl OwnedDevice {
    /// Fails with ENODEV if the device is gone or belongs to another owner.
    fn open(index: u32, owner: u64) -> io::Result<OwnedDevice> {
        let control = UblkControl::open()?;
        match control.is_owned(index, owner)? {
            true => Ok(OwnedDevice { control, index }),
            false => Err(io::Error::from_raw_os_error(libc::ENODEV)),
        }
    }

    fn run(&self, op: ControlOp, data: u64) -> io::Result<()> {
        self.control.run(op, self.index, data)
    }

    /// Waits until the kernel has taken back the requests of the previous queue, and prepares the device for a new queue.
    fn start_recovery(&self) -> io::Result<()> {
        loop {
            match self.run(ControlOp::StartRecovery, 0) {
                Err(e) if e.raw_os_error() == Some(libc::EBUSY) && !is_abandoned()? => {
                    std::thread::sleep(POLL_INTERVAL);
                }
                // An earlier recovery was started, but its daemon never opened the queue.
                Err(e) if e.raw_os_error() == Some(libc::EINVAL) => return Ok(()),
                result => return result,
            }
        }
    }

    /// Removes the device. Its remaining and later requests fail.
    fn delete(&self) -> io::Result<()> {
        // Deleting would also stop the device, but under a lock that all ublk devices share.
        self.run(ControlOp::Stop, 0)?;
        // Do not wait for the last user. The kernel does not reuse the index before that user has closed the device.
        self.run(ControlOp::DeleteAsync, 0)
    }

    /// Fails with EBUSY if the device is mounted or claimed. The exclusive open keeps it from being mounted until it is gone.
    fn delete_if_unused(&self, needs_flush: bool) -> io::Result<()> {
        // Stopping the device would wait for these requests, and could not be canceled.
        if has_requests_in_flight(&block_path(self.index).to_string_lossy()) {
            return Err(io::Error::from_raw_os_error(libc::EBUSY));
        }

        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
        let device = rustix::fs::open(block_path(self.index), flags, Mode::empty())?;

        // Stopping the device would discard its cached writes.
        if needs_flush {
            rustix::fs::fsync(&device)?;
        } else {
            crate::sys::write_back(device.as_fd())?;
        }

        if is_abandoned()? {
            return Err(io::Error::from_raw_os_error(libc::ECANCELED));
        }

        self.delete()
    }

    /// Creates the block device, and serves its partition scan.
    fn start(&self, params: ControlBuffer) -> io::Result<()> {
        self.control.exchange(ControlOp::SetParams, self.index, 0, params)?;
        let is_started = &AtomicBool::new(false);
        let (opened, wait_for_open) = sync_channel(1);
        std::thread::scope(|scope| {
            // The kernel allows a recovery only after the queue's thread has exited.
            let scan = std::thread::Builder::new()
                .spawn_scoped(scope, move || serve_scan(self.index, &opened, is_started))?;

            // The ring is closed at the end of this block, after the thread has been joined.
            let ring = wait_for_open.recv();
            let started = match &ring {
                Ok(_) => self.run(ControlOp::Start, std::process::id().into()),
                // The thread's result has the reason.
                Err(_) => Ok(()),
            };

            let started = started
                .and_then(|()| std::fs::write(sys_path(self.index, "queue/io_timeout"), REQUEST_TIMEOUT_MS));
            is_started.store(true, Ordering::Release);

            scan.join().map_err(|_| io::Error::from_raw_os_error(libc::EIO))?.and(started)
        })
    }
}

/// Creates a device and reports its index. Afterwards, the device waits for a recovery.
fn create(owner: u64, params: ControlBuffer) -> io::Result<()> {
    let control = UblkControl::open()?;
    let info =
        DeviceInfo::parse(&control.exchange(ControlOp::Add, ANY_INDEX, 0, DeviceInfo::request(owner))?);
    let device = OwnedDevice { control, index: info.index };

    let started = match info.has_required_features {
        true => device.start(params),
        false => Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP)),
    };
    if started.is_ok() && report(Ok(&info.index.to_string())) {
        return Ok(());
    }

    // A device that no daemon knows about must not remain.
    started.and(device.delete())
}

/// Serves the queue from the NBD socket on standard input, until `is_started` is set. Fails if the daemon did not reply to a read.
fn serve_scan(index: u32, opened: &SyncSender<OwnedFd>, is_started: &AtomicBool) -> io::Result<()> {
    let socket = UnixStream::from(rustix::io::dup(io::stdin())?);
    let queue = UblkQueue::open(index)?;
    opened.send(queue.pin_ring()?).map_err(io::Error::other)?;

    let deadline = Instant::now() + SCAN_TIMEOUT;
    let mut failure = None;

    while !is_started.load(Ordering::Acquire) {
        let timeout = Timespec { tv_sec: 0, tv_nsec: POLL_INTERVAL.subsec_nanos().into() };
        rustix::io::retry_on_intr(|| {
            poll(&mut [PollFd::new(queue.wakeup(), PollFlags::IN)], Some(&timeout))
        })?;

        queue.receive(|tag, request| {
            let mut data = None;
            if request.op == Op::Read && failure.is_none() {
                data = read_from_daemon(&socket, request, deadline).unwrap_or_else(|e| {
                    failure = Some(e);
                    None
                });
            }

            let delivered = data.filter(|data| queue.write_payload(tag, 0, data).is_ok());
            queue.commit(tag, delivered.map_or(-libc::EIO, |data| data.len() as i32));
        })?;

        queue.submit()?;
    }

    match failure {
        Some(e) if e.kind() == io::ErrorKind::WouldBlock => {
            Err(io::Error::from_raw_os_error(libc::ETIMEDOUT))
        }
        failure => failure.map_or(Ok(()), Err),
    }
}

/// Returns `None` if the device has failed the read.
fn read_from_daemon(
    mut socket: &UnixStream,
    request: KernelRequest,
    deadline: Instant,
) -> io::Result<Option<Vec<u8>>> {
    socket.set_read_timeout(Some(deadline.saturating_duration_since(Instant::now()).max(POLL_INTERVAL)))?;
    let header =
        RequestHeader { cookie: 0, kind: NbdCommand::Read, offset: request.offset, len: request.len as u32 };
    socket.write_all(&wire::request(header))?;

    let mut reply = [0; REPLY_BYTES];
    socket.read_exact(&mut reply)?;

    if wire::parse_reply(&reply).map_err(io::Error::other)?.1 != 0 {
        return Ok(None);
    }

    let mut data = vec![0; request.len as usize];
    socket.read_exact(&mut data)?;
    Ok(Some(data))
}
