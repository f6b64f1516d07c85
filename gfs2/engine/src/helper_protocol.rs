//! The packets between the daemon and its [helper process](crate::invalidator).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};

/// The helper's command name in the binary.
pub const COMMAND: &str = "gfs2-helper";

/// The maximum number of 64-bit words in a packet. A packet holds a call number, a FUSE node ID, and two words per range.
pub(crate) const WORDS_MAX: usize = 8192;

/// Set in the call number to invalidate an entry of a directory. The payload is the entry's name, with one word per byte.
pub(crate) const INVALIDATE_ENTRY_BIT: u64 = 1 << 63;

/// Set in the call number to raise the kernel's size of a file. The payload is the new size.
pub(crate) const GROW_BIT: u64 = 1 << 62;

/// Set in the call number to reload the kernel's size of a file. The packet holds an inode number instead of a FUSE node ID, and
/// the payload is the ID of a thread that has the file open.
pub(crate) const RELOAD_BIT: u64 = 1 << 61;

/// Set in the reply to a `GROW_BIT` or `RELOAD_BIT` packet that had no effect.
pub(crate) const FAILED_BIT: u64 = 1 << 60;

/// Set in the first word of the requests and replies of [`crate::directory_guards`].
pub(crate) const GUARD_BIT: u64 = 1 << 59;

/// The first word of the last request, which makes the helper [keep](crate::keeper) the mount. The deadline and the guarded
/// directories follow.
pub(crate) const KEEP: u64 = 1 << 57;
/// The first word of the request that starts a sentinel, which its node ID follows. Also set in the replies about a sentinel.
pub(crate) const SENTINEL_BIT: u64 = 1 << 58;

/// Receives a packet and its descriptors. Returns `None` when the other process has gone.
pub(crate) fn receive(socket: impl AsFd, bytes: &mut [u8]) -> Option<(Vec<u64>, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        recvmsg(&socket, &mut [IoSliceMut::new(bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
    });
    let len = received.ok().map(|received| received.bytes).filter(|len| *len > 0)?;

    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }

    Some((bytes[..len].as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).collect(), descriptors))
}

pub(crate) fn send_packet(socket: impl AsFd, words: &[u64]) -> io::Result<()> {
    send_with_descriptors(socket, words, &[])
}

/// Sends a packet with at most two descriptors.
pub(crate) fn send_with_descriptors(
    socket: impl AsFd,
    words: &[u64],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(Errno::TOOMANYREFS.into());
    }

    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    retry_on_intr(|| sendmsg(&socket, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}
