//! Reports sync(2) to a server whose own mounts do not receive it.
//!
//! A plain FUSE mount receives SYNCFS only if the kernel offers [`feature::SYNCFS`]. Since Linux 6.18, every `fuseblk` mount receives
//! it, but such a mount takes its type, source and device number from a block device. The listener is therefore a separate, empty
//! `fuseblk` file system on a small loop device. It is not attached to any directory. sync(2) visits all file systems, and waits for
//! this one's reply. syncfs(2) visits only one file system, so the listener does not see it.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::MemfdFlags;
use rustix::io::Errno;
use zerocopy::IntoBytes;

use crate::fuse::device_node;
use crate::fuse::mount::{DetachedMount, MountError, mount, mount_block_device};
use crate::fuse::wire::{HEAD_BYTES, KernelOffer, Operation, OutHeader, TRANSFER_BYTES_MAX, feature, parse};

/// The name of the mount and of the loop device's backing file.
const NAME: &str = "plinth-sync";
const LOOP_BYTES: u64 = 4096;
/// How often to ask for a free loop device. Another process can take the device before it is configured.
const LOOP_TRIES: u32 = 16;
/// The maximum number of syncs that share one callback.
const BATCH_MAX: usize = 1024;

/// The reason why there is no listener.
#[derive(Debug, thiserror::Error)]
pub enum SyncListenerError {
    /// The kernel sends SYNCFS to no mount that this process can create.
    #[error("this requires Linux 6.18 or newer")]
    OldKernel,
    /// No loop device is available.
    #[error("cannot set up a loop device: {0}")]
    Loop(io::Error),
    /// The mount failed.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// The FUSE connection failed.
    #[error("the FUSE connection failed: {0}")]
    Connection(#[from] io::Error),
}

/// An empty file system that receives sync(2). Until it is dropped, every sync(2) on this host waits for [`SyncListener::serve`].
pub struct SyncListener {
    /// Drops its connection before its root, so that the unmount does not wait for a reply.
    mount: DetachedMount,
    buffer: Vec<u8>,
}

/// Returns the path of a new loop device, which is removed when its last user has closed it.
fn create_loop_device() -> io::Result<(String, File)> {
    let backing = File::from(rustix::fs::memfd_create(NAME, MemfdFlags::CLOEXEC)?);
    backing.set_len(LOOP_BYTES)?;

    let control = File::options().read(true).write(true).open("/dev/loop-control")?;
    for _ in 0..LOOP_TRIES {
        let name = format!("loop{}", crate::fuse::sys::free_loop_device(control.as_fd())?);
        let path = format!("/dev/{name}");
        let configured =
            device_node::open(&name, rustix::fs::OFlags::RDWR).map(File::from).and_then(|device| {
                crate::fuse::sys::configure_autoclear_loop(device.as_fd(), backing.as_fd()).map(|()| device)
            });

        match configured {
            Ok(device) => return device_node::ensure(&name).map(|()| (path, device)),
            Err(e) if matches!(e.raw_os_error(), Some(libc::EBUSY | libc::ENXIO | libc::ENOENT)) => {}
            Err(e) => return Err(e),
        }
    }

    Err(Errno::BUSY.into())
}

/// Reads the INIT request, which the kernel queues while it creates a mount.
fn read_offer(fuse: &OwnedFd, buffer: &mut [u8]) -> io::Result<(u64, KernelOffer)> {
    let len = rustix::io::read(fuse, &mut *buffer)?;
    let request = parse(buffer, len).map_err(io::Error::other)?;
    match request.operation {
        Operation::Init(offer) => Ok((request.unique, offer)),
        _ => Err(io::Error::other("the first request is not INIT")),
    }
}

fn send(fuse: &OwnedFd, header: &OutHeader, payload: &[u8]) -> io::Result<()> {
    match rustix::io::writev(fuse, &[IoSlice::new(header.as_bytes()), IoSlice::new(payload)]) {
        // ENOENT means that the caller abandoned the request.
        Ok(_) | Err(Errno::NOENT) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

impl SyncListener {
    /// Creates a listener. Returns `None` if none is needed, because the kernel offers [`feature::SYNCFS`].
    pub fn open() -> Result<Option<SyncListener>, SyncListenerError> {
        let mut buffer = vec![0; HEAD_BYTES + TRANSFER_BYTES_MAX];
        let (_, offer) = read_offer(&mount(NAME, libc::S_IFDIR, &[])?.fuse, &mut buffer)?;
        if offer.has(feature::SYNCFS) {
            return Ok(None);
        }
        if !offer.syncs_block_mounts() {
            return Err(SyncListenerError::OldKernel);
        }

        let (path, device) = create_loop_device().map_err(SyncListenerError::Loop)?;
        let mount = mount_block_device(&path);

        if let Err(e) = device_node::remove_own(&path, &device) {
            tracing::warn!(%path, error = %e, "cannot remove a temporary device node");
        }

        let mount = mount?;
        let (unique, offer) = read_offer(&mount.fuse, &mut buffer)?;
        let reply = offer.negotiate(1, 0).ok_or(SyncListenerError::OldKernel)?;
        send(&mount.fuse, &OutHeader::ok(unique, reply.as_bytes().len()), reply.as_bytes())?;

        Ok(Some(SyncListener { mount, buffer }))
    }

    /// Reads the queued requests, and returns the IDs of those that are syncs.
    fn read_syncs(&mut self) -> io::Result<Vec<u64>> {
        let fuse = &*self.mount.fuse;
        let mut syncs = Vec::new();

        for _ in 0..BATCH_MAX {
            let len = match rustix::io::read(fuse, &mut self.buffer[..]) {
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR | Errno::NOENT) => continue,
                len => len?,
            };

            let request = parse(&self.buffer, len).map_err(io::Error::other)?;
            match request.operation {
                Operation::Syncfs => syncs.push(request.unique),
                Operation::Interrupt { .. } | Operation::Forget { .. } | Operation::BatchForget(_) => {}
                _ => send(fuse, &OutHeader::error(request.unique, libc::ENOSYS), &[])?,
            }
        }

        Ok(syncs)
    }

    /// Calls `on_sync` after each sync(2) has started, and lets that sync(2) return only afterwards. Calls never overlap: the syncs
    /// that start during one call share the next one. Returns when `stop` becomes readable or is closed.
    pub fn serve(mut self, stop: impl AsFd, on_sync: impl Fn()) -> io::Result<()> {
        loop {
            let mut ready = [PollFd::new(&stop, PollFlags::IN), PollFd::new(&self.mount.fuse, PollFlags::IN)];
            rustix::io::retry_on_intr(|| poll(&mut ready, None))?;

            if !ready[0].revents().is_empty() {
                return Ok(());
            }

            let syncs = self.read_syncs()?;
            if !syncs.is_empty() {
                on_sync();
            }

            syncs
                .into_iter()
                .try_for_each(|unique| send(&self.mount.fuse, &OutHeader::ok(unique, 0), &[]))?;
        }
    }
}
