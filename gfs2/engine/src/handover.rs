//! Passes the FUSE connection from mount.gfs2 to the node daemon, as one datagram that carries the file descriptor.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gfs2_api::DeviceNumber;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};

const VERSION: u32 = 1;

/// Sends a mount's FUSE connection and device number to the receiver at `socket`.
pub fn send(socket: &Path, fuse: impl AsFd, (major, minor): DeviceNumber) -> io::Result<()> {
    let to = UnixDatagram::unbound()?;
    to.connect(socket)?;

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let fds = [fuse.as_fd()];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&fds));

    let bytes = [VERSION, major, minor].map(u32::to_le_bytes).concat();
    sendmsg(&to, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// A socket that receives one FUSE connection. Only root can access its directory.
pub(crate) struct HandoverReceiver {
    socket: UnixDatagram,
    pub path: PathBuf,
}

impl HandoverReceiver {
    pub fn bind(directory: &Path, name: u64) -> io::Result<HandoverReceiver> {
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let path = directory.join(name.to_string());

        // A killed daemon may have left the socket behind.
        let _ = std::fs::remove_file(&path);
        Ok(HandoverReceiver { socket: UnixDatagram::bind(&path)?, path })
    }

    pub fn receive(&self, limit: Duration) -> io::Result<(OwnedFd, DeviceNumber)> {
        self.socket.set_read_timeout(Some(limit))?;
        let mut bytes = [0; 12];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);

        rustix::io::retry_on_intr(|| {
            recvmsg(&self.socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
        })?;

        let fuse = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });

        let word = |index: usize| u32::from_le_bytes(bytes.as_chunks().0[index]);
        let fuse = fuse.filter(|_| word(0) == VERSION);
        Ok((
            fuse.ok_or_else(|| io::Error::other("the received message does not contain a FUSE connection"))?,
            (word(1), word(2)),
        ))
    }
}

impl Drop for HandoverReceiver {
    fn drop(&mut self) {
        // If this fails, the next receiver with the same name removes the file.
        let _ = std::fs::remove_file(&self.path);
    }
}
