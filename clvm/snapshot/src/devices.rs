//! The user-visible devices: an origin and its snapshots.

use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use block::{
    BlockDevice, Channel, ChannelContext, CompletionQueue, Features, Geometry, IoError, IoErrorKind, Op,
    Request, ResizeWatcher, SharedDiskInfo, check,
};

use crate::copier::CopyCause;
use crate::cow_gate::CowGate;
use crate::remap::RemapChannel;
use crate::store::CowStore;

/// A volume with snapshots. Data is copied to their stores before it is overwritten.
#[derive(Debug)]
pub struct OriginDevice {
    below: Arc<dyn BlockDevice>,
    stores: Vec<Arc<CowStore>>,
}

impl OriginDevice {
    /// Creates an origin on `below`, with the stores of all its snapshots.
    pub fn new(below: Arc<dyn BlockDevice>, stores: Vec<Arc<CowStore>>) -> OriginDevice {
        OriginDevice { below, stores }
    }
}

impl BlockDevice for OriginDevice {
    fn geometry(&self) -> Geometry {
        self.below.geometry()
    }

    /// An origin does not discard, as in device-mapper: one `fstrim` would copy all free space to the stores and invalidate them.
    fn features(&self) -> Features {
        Features { discard: false, discard_zeroes: false, ..self.below.features() }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let below = self.below.open(context)?;
        let gate = CowGate::new(&self.stores, CopyCause::Origin, (&below, Rc::clone(&below)), context)?;
        Ok(Rc::new(OriginChannel { below, cow_gate: gate, completions: context.completions.clone() }))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.below.refresh()
    }

    fn common(&self) -> Option<SharedDiskInfo> {
        self.below.common()
    }

    fn lost(&self) -> Option<IoError> {
        self.below.lost()
    }

    fn accept_loss(&self) {
        self.below.accept_loss();
    }

    fn put_away(&self, limit: Duration) {
        self.below.put_away(limit);
    }

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.below.watch(watcher);
    }
}

struct OriginChannel {
    below: Rc<dyn Channel>,
    cow_gate: Rc<CowGate>,
    completions: CompletionQueue,
}

impl Channel for OriginChannel {
    fn submit(&self, request: Request) {
        match request.op {
            Op::Read | Op::Flush | Op::Map => self.below.submit(request),
            // A discard is only a hint. Users that opened the volume before its first snapshot still send discards.
            Op::Discard => self.completions.push(request, Ok(())),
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
        let (below, store) = (self.origin.geometry(), self.store.device.geometry());
        Geometry {
            size_bytes: self.store.size_bytes,
            logical_block_bytes: below.logical_block_bytes.max(store.logical_block_bytes),
            physical_block_bytes: below.physical_block_bytes.max(store.physical_block_bytes),
            optimal_io_bytes: self.store.chunk_bytes as u32,
            discard_granularity_bytes: 0,
        }
    }

    fn features(&self) -> Features {
        let (below, store) = (self.origin.features(), self.store.device.features());
        Features {
            read_only: store.read_only,
            discard: false,
            discard_zeroes: false,
            volatile_cache: store.volatile_cache,
            maps: false,
            rotational: below.rotational || store.rotational,
        }
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let (origin, device) = (self.origin.open(context)?, self.store.device.open(context)?);
        let pieces = RemapChannel::new(&self.store, (Rc::clone(&origin), Rc::clone(&device)), context, true);
        let stores = std::slice::from_ref(&self.store);
        let below: Rc<RemapChannel> = Rc::clone(&pieces);
        Ok(Rc::new(SnapshotChannel {
            cow_gate: CowGate::new(stores, CopyCause::Snapshot, (&origin, below), context)?,
            device,
            pieces,
            geometry: self.geometry(),
            features: self.features(),
            completions: context.completions.clone(),
        }))
    }

    /// Does nothing, because a snapshot never changes size.
    fn watch(&self, _: Weak<dyn ResizeWatcher>) {}
}

struct SnapshotChannel {
    cow_gate: Rc<CowGate>,
    device: Rc<dyn Channel>,
    pieces: Rc<RemapChannel>,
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
            Op::Read => self.pieces.submit(request),
            Op::Flush => self.device.submit(request),
            Op::Write { .. } | Op::WriteZeroes { .. } => self.cow_gate.submit(request),
            Op::Map | Op::Discard => self.completions.push(request, Err(IoErrorKind::Unsupported.into())),
        }
    }
}
