//! The NBD backend: the kernel's network block device, connected through a socket pair.
//!
//! When this daemon exits, the kernel's device remains and holds all requests, and the next daemon gives the device a new socket. The
//! driver checks unanswered requests every 30 s, and then resends those that it had sent on the old socket (`nbd_xmit_timeout` in
//! drivers/block/nbd.c, since Linux 5.8). The daemon never sets a request timeout. A device may be arbitrarily slow, and with a
//! timeout, a slow device would lose its new connection too.
//!
//! The driver reports every error as EIO.

mod driver;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod server;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use block::{BlockDevice, Features};
use driver::{NbdDeviceConfig, NbdDriver};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz_nbd;
use reactor::{HandlerRef, ReactorThread};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair, sockopt};
use server::ConnectionConfig;
pub use server::NbdServer;

use crate::backend::{AttachedDevice, BackendResources, REACTOR_JOB_TIMEOUT, failed, reactor_unreachable};
use crate::record::AttachmentRecord;
use crate::resize::SizeWatcher;
use crate::{AttachError, Backend, helper};

/// How long requests wait for the next daemon: a month.
const DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3600);
/// How long the kernel may take to notice that an earlier daemon has exited.
const DISCONNECT_DETECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The socket buffer size, enough for a large request.
const SOCKET_BYTES: usize = 4 << 20;

pub type NbdResources = BackendResources<HandlerRef<NbdServer>>;

pub fn start(reactor: &ReactorThread) -> io::Result<HandlerRef<NbdServer>> {
    reactor.install(REACTOR_JOB_TIMEOUT, |context, token_range| Ok(NbdServer::new(context, token_range)))
}

/// Whether the NBD driver is available. Loads its module if necessary.
pub fn is_available() -> bool {
    // If modprobe fails or does not exist, NBD is unavailable.
    let load = || std::process::Command::new("modprobe").args(["-q", "nbd"]).status();
    NbdDriver::open().is_ok() || (load().is_ok_and(|s| s.success()) && NbdDriver::open().is_ok())
}

/// A device that is attached through NBD.
#[derive(Debug)]
pub struct NbdDevice {
    record: AttachmentRecord,
    index: u32,
    resources: NbdResources,
    /// `None` while the attachment is waiting for its device.
    session: Option<NbdSession>,
}

#[derive(Debug)]
struct NbdSession {
    socket: Arc<OwnedFd>,
    /// Signals the end of the connection. The connection owns the sender, so this receiver disconnects when the connection is dropped.
    ended: Receiver<()>,
    _resizes: Arc<SizeWatcher>,
}

/// Creates a socket pair: our end, then the kernel's.
fn socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let (server_end, kernel_end) =
        socketpair(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    for end in [&server_end, &kernel_end] {
        // Ignore a failure, because a smaller buffer only costs performance.
        let _ = sockopt::set_socket_send_buffer_size_force(end, SOCKET_BYTES);
    }

    Ok((server_end, kernel_end))
}

impl NbdDevice {
    /// Attaches `device`. On failure, removes everything that it created.
    pub fn attach(
        resources: &NbdResources,
        mut record: AttachmentRecord,
        device: &Arc<dyn BlockDevice>,
    ) -> Result<Self, AttachError> {
        record.backend = Backend::Nbd;
        let driver = NbdDriver::open().map_err(failed("reach the NBD driver"))?;
        let (server_end, kernel_end) = socket_pair().map_err(failed("create a socket pair"))?;
        let (socket, ended) = serve(resources, &record, server_end, device)?;
        let tag = tag(&record);

        let config = NbdDeviceConfig {
            size: device.geometry().size_bytes,
            block: record.block,
            flags: flags(record.read_only, device.features()),
            identifier: &tag,
            dead_connection_timeout: DEAD_CONNECTION_TIMEOUT,
        };

        let connected = driver.connect(kernel_end.as_fd(), &config);
        let index = connected.map_err(failed("set up an NBD device"))?;
        record.path = Some(PathBuf::from(format!("/dev/nbd{index}")));

        if let Err(e) = record.save(&resources.dir) {
            if let Err(e) = driver.disconnect(index) {
                tracing::warn!(index, error = %e, "cannot disconnect an NBD device that has no attachment record");
            }
            return Err(AttachError::system("write the attachment record", e));
        }

        let resizes = follow_resizes(resources, &record, index, device);
        let session = Some(NbdSession { socket, ended, _resizes: resizes });
        Ok(NbdDevice { record, index, resources: resources.clone(), session })
    }

    /// Takes over an earlier daemon's attachment, if its NBD device still exists.
    pub fn inherit(resources: &NbdResources, record: AttachmentRecord) -> Option<Self> {
        let path = record.path.clone().unwrap_or_default();
        let index = path.to_str().and_then(|p| p.strip_prefix("/dev/nbd")).and_then(|n| n.parse().ok());
        match index {
            Some(index) if belongs_to_attachment(index, &record) => {
                Some(NbdDevice { record, index, resources: resources.clone(), session: None })
            }
            _ => {
                tracing::error!(device = %record.name, path = %path.display(), "dropping the attachment: the NBD device no longer belongs to it");
                record.remove(&resources.dir);
                None
            }
        }
    }

    fn path(&self) -> &Path {
        self.record.path.as_deref().unwrap_or(Path::new("/dev/nbd"))
    }
}

fn tag(record: &AttachmentRecord) -> String {
    format!("plinth:{}", record.id)
}

/// Whether device `index` belongs to this attachment. /sys shows the identifier since Linux 5.14.
fn belongs_to_attachment(index: u32, record: &AttachmentRecord) -> bool {
    let dir = PathBuf::from(format!("/sys/class/block/nbd{index}"));
    std::fs::read_to_string(dir.join("backend")).is_ok_and(|backend| backend.trim_end() == tag(record))
}

/// Returns the transmission flags (include/uapi/linux/nbd.h).
fn flags(read_only: bool, features: Features) -> u64 {
    const HAS_FLAGS: u64 = 1 << 0;
    const READ_ONLY: u64 = 1 << 1;
    const SEND_FLUSH: u64 = 1 << 2;
    const SEND_FUA: u64 = 1 << 3;
    const ROTATIONAL: u64 = 1 << 4;
    const SEND_TRIM: u64 = 1 << 5;
    const SEND_WRITE_ZEROES: u64 = 1 << 6;

    let flag_if = |wanted, flag| if wanted { flag } else { 0 };
    HAS_FLAGS
        | SEND_FLUSH
        | SEND_FUA
        | SEND_WRITE_ZEROES
        | flag_if(read_only, READ_ONLY)
        | flag_if(features.rotational, ROTATIONAL)
        | flag_if(features.discard, SEND_TRIM)
}

/// Starts serving the requests from the socket `server_end` with `device`.
fn serve(
    resources: &NbdResources,
    record: &AttachmentRecord,
    server_end: OwnedFd,
    device: &Arc<dyn BlockDevice>,
) -> Result<(Arc<OwnedFd>, Receiver<()>), AttachError> {
    let (alive, ended) = sync_channel(1);
    let socket = Arc::new(server_end);
    let config = ConnectionConfig {
        socket: Arc::clone(&socket),
        device: crate::probe::with_probe(device, &record.name),
        read_only: record.read_only,
        _alive: alive,
    };

    let added = resources.server.call(REACTOR_JOB_TIMEOUT, move |server| server.add(config));
    let opened = added.map_err(reactor_unreachable)?;
    opened.map_err(|e| AttachError::system(&format!("open {}", record.name), io::Error::other(e)))?;

    Ok((socket, ended))
}

/// Serves `device` read-only on a new socket, until the returned end of that socket is closed.
pub fn serve_reads(
    resources: &NbdResources,
    record: &AttachmentRecord,
    device: &Arc<dyn BlockDevice>,
) -> Result<OwnedFd, AttachError> {
    let (server_end, client_end) = socket_pair().map_err(failed("create a socket pair"))?;
    serve(resources, &AttachmentRecord { read_only: true, ..record.clone() }, server_end, device)?;
    Ok(client_end)
}

/// Propagates later changes of the device's size to the kernel.
fn follow_resizes(
    resources: &NbdResources,
    record: &AttachmentRecord,
    index: u32,
    device: &Arc<dyn BlockDevice>,
) -> Arc<SizeWatcher> {
    let name = record.name.clone();
    let tag = tag(record);
    resources.resizes.watch(device, move |geometry| {
        let resized = NbdDriver::open().and_then(|n| n.resize(index, &tag, geometry.size_bytes));
        if let Err(e) = resized {
            tracing::error!(device = %name, index, error = %e, "cannot apply the new size to the NBD device");
        }
    })
}

/// Whether the kernel has kept its end of the socket pair open. Waits briefly for a hangup.
fn kernel_kept_socket(server_end: &OwnedFd) -> io::Result<bool> {
    let mut waiting = [PollFd::new(server_end, PollFlags::empty())];
    let timeout = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
    Ok(poll(&mut waiting, Some(&timeout))? == 0)
}

impl AttachedDevice for NbdDevice {
    fn record(&self) -> &AttachmentRecord {
        &self.record
    }

    fn record_mut(&mut self) -> &mut AttachmentRecord {
        &mut self.record
    }

    fn is_waiting(&self) -> bool {
        self.session.is_none()
    }

    fn resume(&mut self, device: &Arc<dyn BlockDevice>) -> Result<(), AttachError> {
        let driver = NbdDriver::open().map_err(failed("reach the NBD driver"))?;
        let deadline = Instant::now() + DISCONNECT_DETECT_TIMEOUT;
        let server_end = loop {
            let (server_end, kernel_end) = socket_pair().map_err(failed("create a socket pair"))?;
            let reconnected = driver.reconnect(self.index, &tag(&self.record), kernel_end.as_fd());
            reconnected.map_err(failed("reconnect the NBD device"))?;
            drop(kernel_end);

            // The driver accepts a socket only to replace a dead one, and otherwise ignores it silently.
            if kernel_kept_socket(&server_end).map_err(failed("poll the NBD socket"))? {
                break server_end;
            }

            if Instant::now() >= deadline {
                let busy = io::Error::other("an earlier daemon's connection is still open");
                return Err(AttachError::system("reconnect the NBD device", busy));
            }

            std::thread::sleep(Duration::from_millis(50));
        };

        let (socket, ended) = serve(&self.resources, &self.record, server_end, device)?;
        let resizes = follow_resizes(&self.resources, &self.record, self.index, device);
        resizes.queue_resize();
        self.session = Some(NbdSession { socket, ended, _resizes: resizes });
        Ok(())
    }

    fn is_removed(&self) -> bool {
        !belongs_to_attachment(self.index, &self.record)
    }

    fn detach(&mut self, force: bool, timeout: Duration) -> Result<(), AttachError> {
        if !force {
            let needs_flush = !self.is_waiting() && !self.record.origin.is_automatic();
            helper::job_runner::flush(self.path(), needs_flush, timeout)?;
        }

        if !self.is_removed() {
            let disconnected = NbdDriver::open().and_then(|n| n.disconnect(self.index));
            disconnected.map_err(failed("disconnect the NBD device"))?;
        }

        self.record.remove(&self.resources.dir);
        if let Some(session) = self.session.take() {
            // A hung device keeps its requests, but nothing waits for them any more.
            let _ = session.ended.recv_timeout(Duration::from_secs(2));
        }
        Ok(())
    }

    fn hand_over(&mut self, deadline: Instant) {
        let Some(session) = self.session.take() else { return };
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let socket = Arc::clone(&session.socket);
        if self.resources.server.call(remaining(), move |server| server.retire(&socket)).is_ok() {
            let _ = session.ended.recv_timeout(remaining());
        }
    }
}
