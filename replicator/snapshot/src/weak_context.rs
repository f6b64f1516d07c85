//! A context for opening channels later that does not keep the thread's ring alive. Requests on the ring keep their layers alive,
//! so the ring would otherwise wait for itself.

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
