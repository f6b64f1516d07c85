//! A channel context that holds only a weak reference to the thread's I/O ring. Requests on the ring keep their layers alive, so a
//! strong reference from a layer to the ring would form a cycle.

use std::any::Any;
use std::rc::{Rc, Weak};

use block::{BlockDevice, Channel, ChannelContext, IoError, IoErrorKind};

pub(crate) struct WeakContext {
    /// The context without its host.
    pub context: ChannelContext,
    host: Option<Weak<dyn Any>>,
}

impl WeakContext {
    pub fn new(context: &ChannelContext) -> WeakContext {
        let host = context.host.as_ref().map(Rc::downgrade);
        WeakContext { context: ChannelContext { host: None, ..context.clone() }, host }
    }

    pub fn open(&self, device: &dyn BlockDevice) -> Result<Rc<dyn Channel>, IoError> {
        let host = self.host.as_ref().map(|host| host.upgrade().ok_or(IoErrorKind::Gone)).transpose()?;
        device.open(&ChannelContext { host, ..self.context.clone() })
    }
}
