//! Relay channels, through which other threads use a device that one reactor ([`ReactorThread`]) serves.
//!
//! ```text
//!   user's thread                                               reactor's thread
//!   submit ─▶ park the request, detach its buffers ──message──▶ the reactor's own request ─▶ device's channel
//!   completion queue ◀─ unpark, reattach buffers ◀───message─── its completion
//! ```
//!
//! Buffers move between threads without a copy. A parked request completes exactly once: with the reactor's reply, or with
//! [`IoErrorKind::Gone`] if the reactor does not accept the message.

use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use block::{BlockDevice, Channel, ChannelContext, IoError, IoErrorKind, Request};

use crate::Ring;
use crate::offload::DetachedBufs;
use crate::reactor_thread::ReactorThread;
use crate::relay_table::{RelayMessage, ReturnPath};

struct RelayChannel {
    channel_id: u64,
    reactor: ReactorThread,
    ring: Weak<Ring>,
}

/// Opens a channel on the calling thread to a `device` that only the thread of `reactor` can use directly. Such a device calls this
/// from [`BlockDevice::open`] if [`ReactorThread::is_current`] is false. The context's host must be a [`Ring`].
pub fn relay(
    device: Arc<dyn BlockDevice>,
    reactor: &ReactorThread,
    context: &ChannelContext,
) -> Result<Rc<dyn Channel>, IoError> {
    static NEXT_CHANNEL_ID: AtomicU64 = AtomicU64::new(1);

    let ring = context.host::<Ring>().ok_or(IoErrorKind::Unsupported)?;
    let channel_id = NEXT_CHANNEL_ID.fetch_add(1, Ordering::Relaxed);
    reactor.relay_mailbox().send(RelayMessage::Open { channel_id, device }).map_err(|_| IoErrorKind::Gone)?;

    Ok(Rc::new(RelayChannel { channel_id, reactor: reactor.clone(), ring: Rc::downgrade(&ring) }))
}

impl Channel for RelayChannel {
    fn submit(&self, mut request: Request) {
        let Some(ring) = self.ring.upgrade() else {
            // The thread's ring is gone, so no completion handler is left to run.
            request.abandon();
            return;
        };

        let op = request.op;
        let offset = request.offset;
        let len = request.len;
        let copy_hint = request.copy_hint;
        let bufs: DetachedBufs = request.bufs.drain(..).map(block::Buf::detach).collect();
        let return_path = ReturnPath::park(&ring, request);

        let message = RelayMessage::Request {
            channel_id: self.channel_id,
            op,
            offset,
            len,
            bufs,
            copy_hint,
            return_path,
        };

        // An undelivered message is dropped, and dropping its `ReturnPath` fails the request.
        let _ = self.reactor.relay_mailbox().send(message);
    }
}

impl Drop for RelayChannel {
    fn drop(&mut self) {
        // A reactor that accepts no messages will soon drop its channels anyway.
        let _ = self.reactor.relay_mailbox().send(RelayMessage::Close { channel_id: self.channel_id });
    }
}
