//! The FUSE backend: a file on a FUSE file system, with a direct I/O loop device on top.
//!
//! ```text
//!   /dev/loopN ── direct I/O ──▶ file on a mount with no mount point ── /dev/fuse ──▶ server ──▶ device
//!                                     └────── the helper process also holds both ends ─────────────┘
//! ```
//!
//! The file system therefore outlives this daemon, and the kernel's requests wait for the next daemon. Since Linux 6.9, the kernel
//! resends requests that a killed daemon had read but not answered. Older kernels cannot resend. On them, the daemon reads from its
//! own clone of the FUSE descriptor. The clone closes when the daemon exits, which fails the unanswered requests.

mod file;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use block::BlockDevice;
use file::DeviceFile;
pub use linux::fuse::FuseServer;
use linux::fuse::wire::KernelOffer;
use linux::fuse::{self, DetachedMount, FileSystem};
use reactor::{HandlerRef, ReactorThread};

use crate::backend::{AttachedDevice, BackendResources, REACTOR_JOB_TIMEOUT, failed, reactor_unreachable};
use crate::helper::job_runner::{self, HelperJob};
use crate::loop_identity::LoopIdentity;
use crate::record::AttachmentRecord;
use crate::resize::SizeWatcher;
use crate::sys::clone_fuse;
use crate::udev::{VOLUME_ID_PREFIX, VOLUME_SIZE_LIMIT};
use crate::{AttachError, Backend};

/// The timeout for the I/O that attaching causes (the kernel reads the partition table).
const ATTACH_IO_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for requests that are still in flight after the file system has been aborted.
const ABORT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for kernel operations that do not wait for a device.
const KERNEL_CALL_TIMEOUT: Duration = Duration::from_secs(10);

pub type FuseResources = BackendResources<HandlerRef<FuseServer>>;

pub fn start(reactor: &ReactorThread) -> io::Result<HandlerRef<FuseServer>> {
    reactor.install(REACTOR_JOB_TIMEOUT, |context, token_range| Ok(FuseServer::new(context, token_range)))
}

/// A device that is attached as a loop device.
#[derive(Debug)]
pub struct LoopDevice {
    record: AttachmentRecord,
    mounted: DetachedMount,
    resources: FuseResources,
    /// `None` while the attachment is waiting for its device.
    session: Option<FuseSession>,
    /// `None` until the loop device exists.
    identity: Option<LoopIdentity>,
}

#[derive(Debug)]
struct FuseSession {
    /// The descriptor that the server reads.
    fuse: Arc<OwnedFd>,
    /// This channel disconnects when the FUSE connection ends, because the connection owns the sender.
    ended: Receiver<KernelOffer>,
    /// `None` until the loop device exists.
    resizes: Option<Arc<SizeWatcher>>,
}

impl FuseSession {
    /// Waits until the last request has been answered.
    fn wait(&self, deadline: Instant) {
        let remaining = || deadline.saturating_duration_since(Instant::now());
        // The kernel's initial offer may still be in the channel.
        while self.ended.recv_timeout(remaining()).is_ok() {}
    }
}

impl LoopDevice {
    /// Attaches `device`. On failure, removes everything that it created.
    pub fn attach(
        resources: &FuseResources,
        mut record: AttachmentRecord,
        device: &Arc<dyn BlockDevice>,
    ) -> Result<Self, AttachError> {
        record.backend = Backend::Fuse;
        record.save(&resources.dir).map_err(failed("write the attachment record"))?;

        // The file is the root of the file system.
        let mounted = match fuse::mount(&tag(&record.id), libc::S_IFREG, &[]) {
            Ok(mounted) => mounted,
            Err(e) => {
                record.remove(&resources.dir);
                return Err(AttachError::system(e.step, e.source));
            }
        };

        let mut attached =
            LoopDevice { record, mounted, resources: resources.clone(), session: None, identity: None };
        let result = attached.bring_up(device);
        if result.is_err() {
            attached.abort();
        }

        result.map(|()| attached)
    }

    fn bring_up(&mut self, device: &Arc<dyn BlockDevice>) -> Result<(), AttachError> {
        let deadline = Instant::now() + ATTACH_IO_TIMEOUT;
        let fds = vec![Arc::clone(&self.mounted.fuse), Arc::clone(&self.mounted.root)];
        let stored = self.resources.holder.store(&self.record.id, fds);
        stored.map_err(failed("start the helper process that holds devices across a restart"))?;

        let session = self.serve(device, Arc::clone(&self.mounted.fuse), false)?;
        let first = session.ended.recv_timeout(KERNEL_CALL_TIMEOUT);
        self.session = Some(session);

        self.record.resends = match first {
            Ok(init) => init.resends(),
            Err(RecvTimeoutError::Timeout) => {
                let timed_out = io::Error::from(io::ErrorKind::TimedOut);
                return Err(AttachError::system("receive the kernel's first FUSE request", timed_out));
            }
            Err(RecvTimeoutError::Disconnected) => {
                let reason =
                    "this kernel's FUSE is too old for block devices (Linux 5.8 or later is required)";
                return Err(AttachError::Unsupported(reason.into()));
            }
        };

        if !self.record.resends {
            self.hand_over(Instant::now() + KERNEL_CALL_TIMEOUT);
            self.session = Some(self.serve(device, self.clone_private_fd()?, false)?);
        }

        self.create_loop_device(deadline)?;
        let resizes = Some(self.follow_resizes(device));

        if let Some(session) = &mut self.session {
            session.resizes = resizes;
        }
        Ok(())
    }

    fn create_loop_device(&mut self, deadline: Instant) -> Result<(), AttachError> {
        let setup_error = &failed("set up a loop device");
        let remaining = || deadline.saturating_duration_since(Instant::now());
        let block = self.record.block.to_string();
        let mode = if self.record.read_only { "ro" } else { "rw" };
        let partitions = if self.record.origin.scans_partitions() { "partitions" } else { "whole" };
        let is_volume = self.record.id.starts_with(VOLUME_ID_PREFIX);
        let size_limit = if is_volume { VOLUME_SIZE_LIMIT } else { 0 }.to_string();
        let args = ["loop-attach", &self.tag(), &block, mode, partitions, &size_limit];
        let mut job = HelperJob::start(&args, Some(&self.mounted.root)).map_err(setup_error)?;

        self.record.path = Some(PathBuf::from(job.wait_for_reply(remaining()).map_err(setup_error)?));

        // The job still has the loop device open, so its number cannot have been reused.
        self.identify();

        // The record tells the next daemon about the loop device. Acknowledge the job only after the record is saved, because the
        // job removes an unacknowledged device.
        self.record.save(&self.resources.dir).and_then(|()| job.accept()).map_err(setup_error)?;
        job.finish(remaining()).map_err(setup_error)
    }

    /// Takes over an earlier daemon's attachment, which then waits for its device. If the attachment cannot be resumed, removes
    /// it and returns `None`.
    pub fn inherit(
        resources: &FuseResources,
        record: AttachmentRecord,
        fds: Option<Vec<Arc<OwnedFd>>>,
    ) -> Option<Self> {
        let Some(Ok([fuse, file])) = fds.map(<[_; 2]>::try_from) else {
            tracing::error!(device = %record.name, "the helper process has died, or has aborted the device because the killed daemon was waiting for it; detaching");
            if let Err(e) = abandon(&record) {
                tracing::error!(device = %record.name, error = %e, "cannot remove the loop device");
            }

            record.remove(&resources.dir);
            return None;
        };

        let mut device = LoopDevice {
            record,
            mounted: DetachedMount { fuse, root: file },
            resources: resources.clone(),
            session: None,
            identity: None,
        };

        device.identify();
        if device.record.path.is_none() || device.check_tag().is_err() {
            tracing::warn!(device = %device.record.name, "dropping the attachment: it was never completed, or its loop device has been removed");
            device.abort();
            return None;
        }

        Some(device)
    }

    fn tag(&self) -> String {
        tag(&self.record.id)
    }

    fn identify(&mut self) {
        self.identity = LoopIdentity::of(Path::new("/sys/class/block"), self.path());
    }

    /// Fails with ENXIO if the loop device no longer belongs to this attachment.
    fn check_tag(&self) -> io::Result<()> {
        let args = ["loop-check", self.path().to_str().unwrap_or_default(), &self.tag()];
        job_runner::run(&args, None, KERNEL_CALL_TIMEOUT).map(drop)
    }

    /// Clones the FUSE descriptor for this daemon only. Requests read from the clone fail when the daemon exits.
    fn clone_private_fd(&self) -> Result<Arc<OwnedFd>, AttachError> {
        let cloned = fuse::open().and_then(|fd| {
            clone_fuse(fd.as_fd(), self.mounted.fuse.as_fd())?;
            Ok(Arc::new(fd))
        });
        cloned.map_err(failed("clone the FUSE descriptor"))
    }

    /// Starts serving the requests from `fuse` with `device`.
    fn serve(
        &self,
        device: &Arc<dyn BlockDevice>,
        fuse: Arc<OwnedFd>,
        resend: bool,
    ) -> Result<FuseSession, AttachError> {
        let (started, ended) = sync_channel(1);
        let fd = Arc::clone(&fuse);
        let device = crate::probe::with_probe(device, &self.record.name);
        let read_only = self.record.read_only;

        let added = self.resources.server.call(REACTOR_JOB_TIMEOUT, move |server| {
            server.add(fd, resend, |ring, connection| {
                let file = DeviceFile::open(device, read_only, started, ring, connection);
                file.map(|file| Rc::new(file) as Rc<dyn FileSystem>)
            })
        });

        let opened = added.map_err(reactor_unreachable)?;
        opened
            .map_err(|e| AttachError::system(&format!("open {}", self.record.name), io::Error::other(e)))?;

        Ok(FuseSession { fuse, ended, resizes: None })
    }

    /// Propagates later changes of the device's size to the loop device.
    fn follow_resizes(&self, device: &Arc<dyn BlockDevice>) -> Arc<SizeWatcher> {
        let path = self.path().to_owned();
        let tag = self.tag();
        let name = self.record.name.clone();
        let file = Arc::clone(&self.mounted.root);

        self.resources.resizes.watch(device, move |_| {
            let args = ["loop-resize", path.to_str().unwrap_or_default(), &tag];
            if let Err(e) = job_runner::run(&args, Some(&file), KERNEL_CALL_TIMEOUT) {
                tracing::error!(device = %name, path = %path.display(), error = %e, "cannot apply the new size to the loop device");
            }
        })
    }

    fn path(&self) -> &Path {
        self.record.path.as_deref().unwrap_or(Path::new("/dev/loop"))
    }

    /// Aborts the file system, even if requests are waiting, and removes its record.
    fn abort(&mut self) {
        if let Err(e) = self.mounted.abort() {
            tracing::error!(device = %self.record.name, error = %e, "cannot abort the FUSE file system");
        }

        self.resources.holder.release(&self.record.id);
        self.record.remove(&self.resources.dir);

        if let Some(session) = self.session.take() {
            // A hung device keeps its requests, but nothing waits for them any more.
            session.wait(Instant::now() + ABORT_DRAIN_TIMEOUT);
        }
    }
}

impl AttachedDevice for LoopDevice {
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
        let resends = self.record.resends;
        let fuse = if resends { Arc::clone(&self.mounted.fuse) } else { self.clone_private_fd()? };
        let mut session = self.serve(device, fuse, resends)?;
        let resizes = self.follow_resizes(device);

        // The size may have changed while the attachment was waiting.
        resizes.queue_resize();
        session.resizes = Some(resizes);
        self.session = Some(session);
        Ok(())
    }

    fn is_removed(&self) -> bool {
        self.identity.as_ref().is_some_and(LoopIdentity::has_ended)
    }

    fn detach(&mut self, force: bool, timeout: Duration) -> Result<(), AttachError> {
        // The number may now belong to another program, whose users must not block this detach.
        let is_gone = |e: io::Error| matches!(e.raw_os_error(), Some(libc::ENXIO | libc::ENOENT));
        if self.is_removed() && self.check_tag().is_err_and(is_gone) {
            self.abort();
            return Ok(());
        }

        let mode = match (force, self.is_waiting() || self.record.origin.is_automatic()) {
            (true, _) => "force",
            (false, true) => "idle",
            (false, false) => "flush",
        };

        if force && let Err(e) = self.mounted.abort() {
            return Err(AttachError::system("abort the device's FUSE file system", e));
        }

        let timeout = if mode == "flush" { timeout } else { KERNEL_CALL_TIMEOUT };
        if let Err(e) = detach_loop(self.path(), &self.tag(), mode, timeout) {
            if !force {
                return Err(e);
            }
            tracing::error!(device = %self.record.name, error = %e, "cannot remove the loop device; it remains until its last user closes it");
        }

        self.abort();
        Ok(())
    }

    fn hand_over(&mut self, deadline: Instant) {
        let Some(session) = self.session.take() else { return };
        let fuse = Arc::clone(&session.fuse);
        let timeout = deadline.saturating_duration_since(Instant::now());
        if self.resources.server.call(timeout, move |server| server.retire(&fuse)).is_err() {
            return;
        }

        session.wait(deadline);
    }
}

/// Removes the loop device of a file system that has been aborted.
pub fn abandon(record: &AttachmentRecord) -> Result<(), AttachError> {
    record
        .path
        .as_ref()
        .map_or(Ok(()), |path| detach_loop(path, &tag(&record.id), "force", KERNEL_CALL_TIMEOUT))
}

/// The text that marks a loop device as belonging to the attachment `id`.
pub fn tag(id: &str) -> String {
    format!("plinth:{id}")
}

/// Runs the helper job that removes a loop device.
pub fn detach_loop(path: &Path, tag: &str, mode: &str, timeout: Duration) -> Result<(), AttachError> {
    let args = ["loop-detach", path.to_str().unwrap_or_default(), tag, mode];
    job_runner::run_exclusive(&args, path, timeout)
}
