//! The device of a volume whose data another pool serves.

use std::rc::Rc;
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, CompletionQueue, Features, Geometry, IoError, IoErrorKind, Request,
    ResizeWatcher,
};

/// Looks like another device, and fails each request in a way that makes a host send it again.
#[derive(Debug)]
pub(crate) struct Standby(pub Arc<dyn BlockDevice>);

impl BlockDevice for Standby {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn features(&self) -> Features {
        self.0.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(StandbyChannel(context.completions.clone())))
    }

    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.0)]
    }
}

struct StandbyChannel(CompletionQueue);

impl Channel for StandbyChannel {
    fn submit(&self, request: Request) {
        self.0.push(request, Err(IoErrorKind::TimedOut.into()));
    }
}
