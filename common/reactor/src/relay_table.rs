//! The reactor's side of [relay channels](crate::relay), which serves the requests of other threads.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use block::{BlockDevice, Channel, CompletionHandler, CopyHint, Extent, IoError, IoErrorKind, Op, Request};

use crate::mailbox::MailboxSender;
use crate::offload::{DetachedBufs, OffloadResult};
use crate::ring::Ring;

/// A relay message to a reactor.
pub(crate) enum RelayMessage {
    /// Opens a channel for another thread.
    Open { channel_id: u64, device: Arc<dyn BlockDevice> },
    /// Submits a request on the relayed channel `channel_id`.
    Request {
        channel_id: u64,
        op: Op,
        offset: u64,
        len: u64,
        bufs: DetachedBufs,
        copy_hint: Option<CopyHint>,
        return_path: ReturnPath,
    },
    /// Closes a relayed channel.
    Close { channel_id: u64 },
}

/// The return path for a request's result. If it is dropped unused, the request fails with `Gone`.
pub(crate) struct ReturnPath {
    key: u64,
    sender: Option<MailboxSender<OffloadResult>>,
}

impl ReturnPath {
    /// Parks `request` in `ring` until its result returns.
    pub fn park(ring: &Ring, request: Request) -> ReturnPath {
        ReturnPath { key: ring.park(request), sender: ring.offloaded() }
    }

    fn send(mut self, mut request: Request) {
        let bufs = std::mem::take(&mut request.bufs).into_iter().map(block::Buf::detach).collect();
        let extents = std::mem::take(&mut request.extents);
        self.send_result(bufs, extents, request.result);
    }

    fn send_result(&mut self, bufs: DetachedBufs, extents: Vec<Extent>, result: Result<(), IoError>) {
        if let Some(sender) = self.sender.take() {
            // Sending fails only if the other thread is gone, and then no completion handler is left to run.
            let _ = sender.send(OffloadResult { key: self.key, bufs, extents, result });
        }
    }
}

impl Drop for ReturnPath {
    fn drop(&mut self) {
        self.send_result(DetachedBufs::new(), Vec::new(), Err(IoErrorKind::Gone.into()));
    }
}

/// A relayed channel, or the error from opening it.
type RelayedChannel = Result<Rc<dyn Channel>, IoError>;

/// The channels that a reactor holds for other threads.
#[derive(Default)]
pub(crate) struct RelayTable {
    open: RefCell<HashMap<u64, RelayedChannel>>,
    in_flight: Rc<RelayedRequests>,
}

/// Other threads' requests that are in flight on the device.
#[derive(Default)]
struct RelayedRequests(RefCell<slab::Slab<ReturnPath>>);

impl CompletionHandler for RelayedRequests {
    fn complete(&self, token: u64, request: Request) {
        if let Some(return_path) = self.0.borrow_mut().try_remove(token as usize) {
            return_path.send(request);
        }
    }
}

impl RelayTable {
    pub fn handle_message(&self, ring: &Rc<Ring>, message: RelayMessage) {
        match message {
            RelayMessage::Open { channel_id, device } => {
                let channel = device.open(&ring.channel_context());
                self.open.borrow_mut().insert(channel_id, channel);
            }
            RelayMessage::Close { channel_id } => {
                self.open.borrow_mut().remove(&channel_id);
            }
            RelayMessage::Request { channel_id, op, offset, len, bufs, copy_hint, return_path } => {
                let mut request = Request::new(op, offset, len);
                request.copy_hint = copy_hint;

                let pool = ring.pool();
                request.bufs.extend(bufs.into_iter().map(|b| b.attach(pool)));

                let channel = self.open.borrow().get(&channel_id).cloned();
                match channel.unwrap_or(Err(IoErrorKind::Gone.into())) {
                    Ok(channel) => {
                        let key = self.in_flight.0.borrow_mut().insert(return_path) as u64;
                        request.push_frame(Rc::clone(&self.in_flight) as Rc<dyn CompletionHandler>, key);
                        channel.submit(request);
                    }
                    Err(e) => {
                        request.result = Err(e);
                        return_path.send(request);
                    }
                }
            }
        }
    }

    pub fn clear(&self) {
        self.open.borrow_mut().clear();
    }
}
