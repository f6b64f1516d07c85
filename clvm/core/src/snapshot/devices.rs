//! The user-visible devices: an origin and its snapshots.

use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::{
    BlockDevice, Channel, ChannelContext, CompletionQueue, Features, Geometry, IoError, IoErrorKind, Op,
    Request, ResizeWatcher, SharedDiskInfo, check,
};

use crate::snapshot::copier::CopyCause;
use crate::snapshot::cow_gate::CowGate;
use crate::snapshot::remap::RemapChannel;
use crate::snapshot::store::CowStore;

/// A volume with snapshots. Data is copied to their stores before it is overwritten.
#[derive(Debug)]
pub struct OriginDevice {
    lower: Arc<dyn BlockDevice>,
    stores: Vec<Arc<CowStore>>,
}

impl OriginDevice {
    /// Creates an origin on `lower`, with the stores of all its snapshots.
    pub fn new(lower: Arc<dyn BlockDevice>, stores: Vec<Arc<CowStore>>) -> OriginDevice {
        OriginDevice { lower, stores }
    }
}

impl BlockDevice for OriginDevice {
    fn geometry(&self) -> Geometry {
        self.lower.geometry()
    }

    /// As in device-mapper, an origin does not support discards: one `fstrim` would copy all free space to the stores and
    /// invalidate them.
    fn features(&self) -> Features {
        Features { discard: false, discard_zeroes: false, zero_holes: false, ..self.lower.features() }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let lower = self.lower.open(context)?;
        let cow_gate = CowGate::new(&self.stores, CopyCause::Origin, (&lower, Rc::clone(&lower)), context)?;
        Ok(Rc::new(OriginChannel { lower, cow_gate, completions: context.completions.clone() }))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.lower.refresh()
    }

    fn common(&self) -> Option<SharedDiskInfo> {
        self.lower.common()
    }

    fn flush_and_release(&self, limit: Duration) {
        self.lower.flush_and_release(limit);
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.lower.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.lower)]
    }
}

struct OriginChannel {
    lower: Rc<dyn Channel>,
    cow_gate: Rc<CowGate>,
    completions: CompletionQueue,
}

impl Channel for OriginChannel {
    fn submit(&self, request: Request) {
        match request.op {
            Op::Read | Op::Flush | Op::Map => self.lower.submit(request),
            // A discard is only a hint. Users that opened the volume before its first snapshot still send discards.
            Op::Discard => self.completions.push(request, Ok(())),
            Op::Share { .. } => self.completions.push(request, Err(IoErrorKind::Unsupported.into())),
            Op::Write { .. } | Op::WriteZeroes { .. } => self.cow_gate.submit(request),
        }
    }
}

/// A writable snapshot: the volume's contents when the store was created, plus later writes to the snapshot.
#[derive(Debug)]
pub struct SnapshotDevice {
    origin: Arc<dyn BlockDevice>,
    store: Arc<CowStore>,
}

impl SnapshotDevice {
    /// Creates the snapshot in `store`. `origin` is the device below the [`OriginDevice`], not the `OriginDevice` itself.
    pub fn new(origin: Arc<dyn BlockDevice>, store: Arc<CowStore>) -> SnapshotDevice {
        SnapshotDevice { origin, store }
    }
}

impl BlockDevice for SnapshotDevice {
    fn geometry(&self) -> Geometry {
        let origin = self.origin.geometry();
        let store = self.store.device.geometry();
        Geometry {
            size_bytes: self.store.size_bytes,
            logical_block_bytes: origin.logical_block_bytes.max(store.logical_block_bytes),
            physical_block_bytes: origin.physical_block_bytes.max(store.physical_block_bytes),
            optimal_io_bytes: self.store.chunk_bytes as u32,
            discard_granularity_bytes: 0,
        }
    }

    fn features(&self) -> Features {
        let origin = self.origin.features();
        let store = self.store.device.features();
        Features {
            read_only: store.read_only,
            discard: false,
            discard_zeroes: false,
            zero_holes: false,
            volatile_cache: store.volatile_cache,
            maps: false,
            rotational: origin.rotational || store.rotational,
        }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let origin = self.origin.open(context)?;
        let device = self.store.device.open(context)?;
        let remap = RemapChannel::new(&self.store, (Rc::clone(&origin), Rc::clone(&device)), context, true);
        let stores = std::slice::from_ref(&self.store);
        let lower: Rc<RemapChannel> = Rc::clone(&remap);

        Ok(Rc::new(SnapshotChannel {
            cow_gate: CowGate::new(stores, CopyCause::Snapshot, (&origin, lower), context)?,
            device,
            remap,
            geometry: self.geometry(),
            features: self.features(),
            completions: context.completions.clone(),
        }))
    }

    /// Does nothing, because a snapshot never changes size.
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.origin), Arc::clone(&self.store.device)]
    }
}

struct SnapshotChannel {
    cow_gate: Rc<CowGate>,
    device: Rc<dyn Channel>,
    remap: Rc<RemapChannel>,
    geometry: Geometry,
    features: Features,
    completions: CompletionQueue,
}

impl Channel for SnapshotChannel {
    fn submit(&self, request: Request) {
        if let Err(error) = check(&request, &self.geometry, self.features) {
            return self.completions.push(request, Err(error));
        }
        match request.op {
            Op::Read => self.remap.submit(request),
            Op::Flush => self.device.submit(request),
            Op::Write { .. } | Op::WriteZeroes { .. } => self.cow_gate.submit(request),
            Op::Map | Op::Discard | Op::Share { .. } => {
                self.completions.push(request, Err(IoErrorKind::Unsupported.into()));
            }
        }
    }
}
