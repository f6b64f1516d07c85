//! Presents a snapshot as a read-only block device.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::{Rc, Weak as RcWeak};
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Bufs, Channel, ChannelContext, CompletionHandler, Features, Geometry, IoError, IoErrorKind,
    Op, Request, ResizeWatcher, check,
};
use slab::Slab;

use crate::snapshot::shared_state::{ChunkSource, Snapshot};
use crate::snapshot::weak_context::WeakContext;

/// Opens the disk for reading, even if it is not attached.
type OriginOpener = dyn Fn() -> Result<Arc<dyn BlockDevice>, IoError> + Send + Sync;

const FEATURES: Features = Features {
    read_only: true,
    discard: false,
    discard_zeroes: false,
    zero_holes: false,
    volatile_cache: false,
    maps: false,
    rotational: false,
};

/// The read-only device of a snapshot.
pub struct SnapshotDevice {
    snapshot: Arc<Snapshot>,
    disk: Box<OriginOpener>,
}

impl SnapshotDevice {
    /// Creates the device for `snapshot`. `disk` opens the disk of which the snapshot was taken.
    pub fn new(
        snapshot: Arc<Snapshot>,
        disk: impl Fn() -> Result<Arc<dyn BlockDevice>, IoError> + Send + Sync + 'static,
    ) -> SnapshotDevice {
        SnapshotDevice { snapshot, disk: Box::new(disk) }
    }
}

impl fmt::Debug for SnapshotDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotDevice({:?})", self.snapshot.header.origin)
    }
}

impl BlockDevice for SnapshotDevice {
    fn geometry(&self) -> Geometry {
        self.snapshot.header.geometry()
    }

    fn features(&self) -> Features {
        FEATURES
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        // A snapshot that has stopped copying no longer reads from the disk.
        let disk = match self.snapshot.stats().is_invalidated {
            true => None,
            false => Some((self.disk)()?.open(context)?),
        };
        Ok(Rc::new(SnapshotReader(Rc::new_cyclic(|this| ReaderInner {
            this: RcWeak::clone(this),
            snapshot: Arc::clone(&self.snapshot),
            disk,
            thread: WeakContext::new(context),
            stores: RefCell::default(),
            reads: RefCell::default(),
        }))))
    }

    /// A snapshot's size never changes.
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.snapshot.store)]
    }
}

struct SnapshotReader(Rc<ReaderInner>);

struct ReaderInner {
    this: RcWeak<ReaderInner>,
    snapshot: Arc<Snapshot>,
    disk: Option<Rc<dyn Channel>>,
    thread: WeakContext,
    /// Channels to the stores, by snapshot number.
    stores: RefCell<BTreeMap<u32, Rc<dyn Channel>>>,
    reads: RefCell<Slab<SnapshotRead>>,
}

/// A caller's read with parts in flight.
struct SnapshotRead {
    request: Request,
    parts_in_flight: usize,
    result: Result<(), IoError>,
}

impl Channel for SnapshotReader {
    fn submit(&self, request: Request) {
        let checked = check(&request, &self.0.snapshot.header.geometry(), FEATURES);
        let result = match (checked, request.op) {
            (Err(error), _) => Err(error),
            (Ok(()), Op::Read) if request.len > 0 => return self.0.read(request),
            (Ok(()), Op::Read | Op::Flush) => Ok(()),
            (Ok(()), _) => Err(IoErrorKind::Unsupported.into()),
        };

        self.0.thread.context.completions.push(request, result);
    }
}

impl ReaderInner {
    fn read(&self, request: Request) {
        let start = request.offset;
        let end = request.offset + request.len;

        // Count one extra part, so that the read does not complete while parts are still being created.
        let key =
            self.reads.borrow_mut().insert(SnapshotRead { request, parts_in_flight: 1, result: Ok(()) });
        self.read_parts(key, start, end);
        self.part_done(key, Ok(()));
    }

    fn read_parts(&self, key: usize, mut at: u64, end: u64) {
        while at < end {
            at = self.read_part(key, at, end);
        }
    }

    /// Starts reading at `at`, up to the end of the chunk or to `end`. Returns the offset at which this part ends.
    fn read_part(&self, key: usize, at: u64, end: u64) -> u64 {
        let (source, to) = self.snapshot.find(at);
        let (to, len) = (to.min(end), (to.min(end) - at) as usize);

        if let Some(read) = self.reads.borrow_mut().get_mut(key) {
            read.parts_in_flight += 1;
        }

        let is_disk = matches!(source, ChunkSource::Disk);
        let (channel, from) = match source {
            ChunkSource::Disk => (self.disk.clone().ok_or(IoErrorKind::Gone.into()), at),
            ChunkSource::Store(snapshot) => (self.store(&snapshot), snapshot.layout.data + at),
            ChunkSource::Zeroes => {
                self.copy_to_caller(key, at, &vec![0; len]);
                self.part_done(key, Ok(()));
                return to;
            }
            ChunkSource::Lost => (Err(IoError::at(IoErrorKind::Medium, at)), at),
        };

        let reader = self.this.upgrade().ok_or(IoError::new(IoErrorKind::Gone));
        let (channel, reader) = match channel.and_then(|channel| Ok((channel, reader?))) {
            Ok(both) => both,
            Err(error) => {
                self.part_done(key, Err(error));
                return to;
            }
        };

        let mut part = Request::read(from, Bufs::from_iter([self.thread.context.pool.get(len)]));
        part.push_frame(Rc::new(ReadPart { reader, key, at, is_disk }), 0);
        channel.submit(part);
        to
    }

    fn store(&self, snapshot: &Snapshot) -> Result<Rc<dyn Channel>, IoError> {
        let id = snapshot.header.origin.id;
        if let Some(channel) = self.stores.borrow().get(&id) {
            return Ok(Rc::clone(channel));
        }

        let opened = self.thread.open(&*snapshot.store)?;
        self.stores.borrow_mut().insert(id, Rc::clone(&opened));
        Ok(opened)
    }

    /// Copies bytes into the caller's buffers.
    fn copy_to_caller(&self, key: usize, at: u64, mut bytes: &[u8]) {
        let mut reads = self.reads.borrow_mut();
        let Some(read) = reads.get_mut(key) else { return };
        let mut skip = (at - read.request.offset) as usize;

        for buf in &mut read.request.bufs {
            let from = skip.min(buf.len());
            let n = bytes.len().min(buf.len() - from);
            buf[from..from + n].copy_from_slice(&bytes[..n]);
            bytes = &bytes[n..];
            skip -= from;
        }
    }

    fn part_done(&self, key: usize, result: Result<(), IoError>) {
        let mut reads = self.reads.borrow_mut();
        let Some(read) = reads.get_mut(key) else { return };
        read.parts_in_flight -= 1;
        read.result = read.result.and(result);

        if read.parts_in_flight == 0 {
            let read = reads.remove(key);
            drop(reads);
            self.thread.context.completions.push(read.request, read.result);
        }
    }
}

/// A part of a read that is in flight.
struct ReadPart {
    reader: Rc<ReaderInner>,
    key: usize,
    at: u64,
    is_disk: bool,
}

impl CompletionHandler for ReadPart {
    fn complete(&self, _: u64, request: Request) {
        let reader = &self.reader;
        let key = self.key;
        if self.is_disk && !matches!(reader.snapshot.find(self.at).0, ChunkSource::Disk) {
            // Read again, because the chunk was copied in the meantime and may have been overwritten.
            reader.read_parts(key, self.at, self.at + request.len);
            return reader.part_done(key, Ok(()));
        }

        if request.result.is_ok() {
            for buf in request.bufs.iter() {
                reader.copy_to_caller(key, self.at, buf);
            }
        }

        reader.part_done(key, request.result);
    }
}
