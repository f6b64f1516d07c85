//! Several devices that get the same writes: the two copies of the thin metadata, or a disk and its replacement.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Buf, Channel, ChannelContext, CompletionHandler, Features, Geometry, IoError, IoErrorKind,
    Op, Request, ResizeWatcher,
};

use crate::disk::BLOCK_BYTES;

/// Whether the other copy of the thin metadata must be tried after this result for the block at `offset`.
pub(crate) fn is_bad(offset: u64, result: Result<&[u8], &IoError>) -> bool {
    match result {
        Ok(block) => !clvm_core::thin::is_intact(offset / BLOCK_BYTES, block),
        Err(error) => error.kind == IoErrorKind::Medium,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A read uses the second copy if the first is bad. Both copies of a block are on one disk, so one flush covers them.
    ThinMetadata,
    /// Reads use only the first device.
    Disks,
}

#[derive(Debug)]
pub(crate) struct Copies {
    devices: Vec<Arc<dyn BlockDevice>>,
    kind: Kind,
}

impl Copies {
    pub fn of_thin_metadata(devices: [Arc<dyn BlockDevice>; 2]) -> Copies {
        Copies { devices: devices.into(), kind: Kind::ThinMetadata }
    }

    pub fn of_disks(devices: Vec<Arc<dyn BlockDevice>>) -> Copies {
        Copies { devices, kind: Kind::Disks }
    }
}

struct Fallback(Rc<dyn Channel>);

impl CompletionHandler for Fallback {
    fn complete(&self, offset: u64, mut request: Request) {
        let result = request.result;
        if !is_bad(offset, result.as_ref().map(|()| request.bufs.first().map_or(&[][..], |buf| buf))) {
            return request.complete(result);
        }

        request.offset = offset;
        request.result = Ok(());
        self.0.submit(request);
    }
}

/// Holds the caller's request, which has the token 0, until its duplicates have completed too.
struct Gather {
    original: RefCell<Option<Request>>,
    pending: Cell<usize>,
    result: Cell<Result<(), IoError>>,
}

impl CompletionHandler for Gather {
    fn complete(&self, token: u64, request: Request) {
        self.result.set(self.result.get().and(request.result));
        self.pending.set(self.pending.get() - 1);
        if token == 0 {
            self.original.replace(Some(request));
        }

        if self.pending.get() == 0
            && let Some(original) = self.original.take()
        {
            original.complete(self.result.get());
        }
    }
}

impl Drop for Gather {
    fn drop(&mut self) {
        if let Some(request) = self.original.take() {
            request.abandon();
        }
    }
}

struct CopiesChannel {
    channels: Vec<Rc<dyn Channel>>,
    kind: Kind,
}

impl CopiesChannel {
    fn duplicate(&self, request: &mut Request) {
        let gather = Rc::new(Gather {
            original: RefCell::default(),
            pending: self.channels.len().into(),
            result: Ok(()).into(),
        });

        for channel in &self.channels[1..] {
            let mut duplicate = Request::new(request.op, request.offset, request.len);
            duplicate.bufs.extend(request.bufs.iter().map(|buf| Buf::copy_of(buf)));
            duplicate.push_frame(Rc::clone(&gather) as _, 1);
            channel.submit(duplicate);
        }

        request.push_frame(gather, 0);
    }
}

impl Channel for CopiesChannel {
    fn submit(&self, mut request: Request) {
        match (request.op, self.kind) {
            (Op::Read, Kind::ThinMetadata) => {
                request.push_frame(Rc::new(Fallback(Rc::clone(&self.channels[1]))), request.offset);
            }
            (Op::Read | Op::Map, _) | (Op::Flush, Kind::ThinMetadata) => {}
            _ => self.duplicate(&mut request),
        }

        self.channels[0].submit(request);
    }
}

impl BlockDevice for Copies {
    fn geometry(&self) -> Geometry {
        self.devices[0].geometry()
    }

    fn features(&self) -> Features {
        let volatile_cache = self.devices.iter().any(|device| device.features().volatile_cache);

        Features { volatile_cache, ..self.devices[0].features() }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let channels = self.devices.iter().map(|device| device.open(context)).collect::<Result<_, _>>()?;

        Ok(Rc::new(CopiesChannel { channels, kind: self.kind }))
    }

    /// A pool that grows replaces this device.
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        self.devices.clone()
    }
}

#[cfg(test)]
mod tests {
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

    use super::*;

    #[test]
    fn disk_with_a_copy_keeps_the_device_contract() {
        contract::check(Exceptions::default(), |disks| {
            Arc::new(Copies::of_disks(vec![disks.add(DEVICE_BYTES), disks.add(DEVICE_BYTES)]))
        });
    }
}
