//! Sends with plain non-blocking system calls.

use std::io;
use std::os::fd::AsFd;

use block::{Segment, TxBatch};
use rustix::io::Errno;

use crate::Handle;
use crate::message::{Message, vector};
use crate::zero_copy::LoanedPipe;

/// Sends as much as fits in the socket's buffer, and returns the number of bytes sent.
pub(crate) fn send_nonblocking(socket: &Handle, batch: &TxBatch, message: &mut Message) -> io::Result<usize> {
    let is_copied = |segment: &Segment| !matches!(segment, Segment::ZeroCopy { .. });
    let mut total_sent = 0;

    for run in batch.segments.chunk_by(|one, next| is_copied(one) && is_copied(next)) {
        message.vectors.clear();
        let (len, sent) = if let [Segment::ZeroCopy { index, len }] = *run {
            let len = len as usize;
            (
                len,
                send_zero_copy(
                    socket,
                    batch.loans[index as usize].holder(),
                    len,
                    total_sent + len < batch.total,
                ),
            )
        } else {
            message.vectors.extend(run.iter().map(|&segment| vector(batch.bytes(segment))));
            let len = message.vectors.iter().map(|vector| vector.iov_len).sum();
            (len, send_copied(socket, message, total_sent + len < batch.total))
        };

        match sent {
            Ok(n) if n == len => total_sent += n,
            Ok(n) => return Ok(total_sent + n),
            Err(Errno::AGAIN | Errno::INTR) => break,
            Err(e) => return Err(e.into()),
        }
    }

    Ok(total_sent)
}

fn send_copied(socket: &Handle, message: &mut Message, more: bool) -> Result<usize, Errno> {
    message.link_iovecs();
    let flags = libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT | if more { libc::MSG_MORE } else { 0 };

    // SAFETY: the header points to the iovecs, and they point into a batch whose borrow outlives this call.
    let sent = unsafe { libc::sendmsg(socket.raw(), &raw const message.header, flags) };
    let failed = |_| Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO);
    usize::try_from(sent).map_err(failed)
}

fn send_zero_copy(
    socket: &Handle,
    loan: Option<&LoanedPipe>,
    len: usize,
    more: bool,
) -> Result<usize, Errno> {
    if !socket.has_set_nonblocking.replace(true) {
        // splice(2) has no flag that makes the socket non-blocking, so set O_NONBLOCK on the socket. The ring's operations still wait
        // as before.
        rustix::io::ioctl_fionbio(socket, true)?;
    }
    loan.ok_or(Errno::INVAL)?.send(socket.as_fd(), len, more)
}
