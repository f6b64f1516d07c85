//! A bounded channel for the replies to control-plane requests.
//!
//! The standard channel is compiled once for each message type, and nearly every request has its own reply
//! type. This one boxes its messages, so that they all share one copy. Do not use it on the data path.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

type Boxed = Box<dyn Any + Send>;

/// The sending end of a [`reply_channel`].
#[derive(Debug)]
pub struct ReplySender<T>(SyncSender<Boxed>, PhantomData<fn(T) -> T>);

/// The receiving end of a [`reply_channel`].
#[derive(Debug)]
pub struct ReplyReceiver<T>(Receiver<Boxed>, PhantomData<fn(T) -> T>);

/// Creates a channel that takes `capacity` replies without blocking a sender.
pub fn reply_channel<T>(capacity: usize) -> (ReplySender<T>, ReplyReceiver<T>) {
    let (sender, receiver) = sync_channel(capacity);

    (ReplySender(sender, PhantomData), ReplyReceiver(receiver, PhantomData))
}

impl<T> Clone for ReplySender<T> {
    fn clone(&self) -> Self {
        ReplySender(self.0.clone(), PhantomData)
    }
}

impl<T: Send + 'static> ReplySender<T> {
    /// Sends the reply, or drops it if the requester has stopped waiting.
    pub fn send(&self, reply: T) {
        drop(self.0.send(Box::new(reply)));
    }
}

impl<T: 'static> ReplyReceiver<T> {
    /// Waits for the next reply. Fails immediately if there is none and all senders have been dropped.
    pub fn recv_timeout(&self, timeout: Duration) -> Result<T, RecvTimeoutError> {
        let reply = self.0.recv_timeout(timeout)?;

        Ok(*reply.downcast().expect("both ends of a channel have the same type"))
    }
}
