//! Reads that go from their users' threads straight to the disk, past the replicator's machine and its thread.
//!
//! ```text
//!   read ─▶ may the disk be read, and nothing is written there? ─▶ disk ─▶ still so, and nothing began meanwhile? ─▶ answered
//!                              └─ no ─▶ the replicator ◀───────────────────────────┴─ no, or an error
//! ```
//!
//! The machine would give such a read to the disk at once, too. Whatever else there is to a read stays its business: waiting for a write
//! that is not answered yet, a disk that errs, the peer's data, sparing users in a resync.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use block::{
    BlockDevice, Called, Caller, Channel, ChannelContext, Complete, Features, Geometry, IoError, Op, Request,
    ResizeWatcher, Tether,
};
use reactor::ServedDevice;
use slab::Slab;

use crate::cluster::Cluster;

/// Writes are counted by pieces of the device, many of which share a slot.
const PIECE_BYTES: u64 = 64 << 10;
const SLOTS: u64 = 1024;
/// A slot has the writes that ever began in its upper half, and those under way in its lower one.
const BEGUN: u64 = 1 << 32;

/// What the replicator's thread tells those of users.
struct Shared {
    /// How much of the disk may be read, and how often that changed.
    readable_bytes: AtomicU64,
    changes: AtomicU64,
    slots: Box<[AtomicU64]>,
    /// Answers wait while the node may not act.
    is_guarded: AtomicBool,
    cluster: Arc<dyn Cluster>,
    /// Counts the disks that came and went.
    disk_number: AtomicU64,
    disk: Mutex<Readers>,
    read_bytes: AtomicU64,
    /// Reads in flight, in two groups. New ones join the group `current_group`.
    under_way: [AtomicU64; 2],
    current_group: AtomicUsize,
}

/// A disk, and the threads that have opened it.
#[derive(Default)]
struct Readers {
    disk: Option<Arc<dyn BlockDevice>>,
    threads: Slab<Caller>,
}

impl Shared {
    fn readers(&self) -> MutexGuard<'_, Readers> {
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn slots(&self, request: &Request) -> impl Iterator<Item = &AtomicU64> {
        let first = request.offset / PIECE_BYTES;
        let end = request.offset.saturating_add(request.len).div_ceil(PIECE_BYTES);
        (first..end.min(first + SLOTS)).map(|piece| &self.slots[(piece % SLOTS) as usize])
    }

    /// A number that is another one once anything happened to the bytes of a read; none where the disk does not have them for certain.
    fn version(&self, read: &Request) -> Option<u64> {
        let changes = self.changes.load(SeqCst);
        if read.len == 0 || read.end()? > self.readable_bytes.load(SeqCst) {
            return None;
        }
        let mut slots = self.slots(read).map(|slot| slot.load(SeqCst));
        slots.try_fold(changes, |sum, slot| slot.is_multiple_of(BEGUN).then(|| sum.wrapping_add(slot)))
    }
}

/// See the module.
pub(crate) struct Shortcut {
    served: Arc<ServedDevice>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Shortcut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Shortcut({:?})", self.served)
    }
}

impl Shortcut {
    /// One before that device. Nothing takes it yet.
    pub fn new(served: Arc<ServedDevice>, cluster: Arc<dyn Cluster>) -> Arc<Shortcut> {
        let shared = Arc::new(Shared {
            readable_bytes: AtomicU64::new(0),
            changes: AtomicU64::new(0),
            slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(),
            is_guarded: AtomicBool::new(false),
            cluster,
            disk_number: AtomicU64::new(0),
            disk: Mutex::default(),
            read_bytes: AtomicU64::new(0),
            under_way: Default::default(),
            current_group: AtomicUsize::new(0),
        });
        Arc::new(Shortcut { served, shared })
    }

    /// Another disk, or none. All threads let go of the one before, also where it hangs.
    pub fn set_disk(&self, disk: Option<Arc<dyn BlockDevice>>) {
        self.allow(0);
        let mut readers = self.shared.readers();
        readers.disk = disk;
        self.shared.disk_number.fetch_add(1, SeqCst);
        readers.threads.iter().for_each(|(_, thread)| thread.call());
    }

    /// So many bytes of the disk may be read from now on.
    pub fn allow(&self, bytes: u64) {
        if self.shared.readable_bytes.load(Relaxed) != bytes {
            self.shared.readable_bytes.store(bytes, SeqCst);
            self.shared.changes.fetch_add(1, SeqCst);
        }
    }

    pub fn set_guarded(&self, guarded: bool) {
        self.shared.is_guarded.store(guarded, SeqCst);
    }

    /// A request begins: a user's until it is answered, or one to the disk.
    pub fn begins(&self, request: &Request) {
        if changes_data(request) {
            self.shared.slots(request).for_each(|slot| _ = slot.fetch_add(BEGUN + 1, SeqCst));
        }
    }

    pub fn ends(&self, request: &Request) {
        if changes_data(request) {
            self.shared.slots(request).for_each(|slot| _ = slot.fetch_sub(1, SeqCst));
        }
    }

    /// Reads that the disk has this way.
    pub fn under_way(&self) -> u64 {
        self.shared.under_way.iter().map(|group| group.load(Relaxed)).sum()
    }

    /// Whether a read is in flight that began before the last call that returned false.
    pub fn has_old_reads(&self) -> bool {
        let old = self.shared.current_group.load(Relaxed) ^ 1;
        let has_old = self.shared.under_way[old].load(Relaxed) > 0;
        if !has_old {
            self.shared.current_group.store(old, Relaxed);
        }
        has_old
    }

    /// What was read this way.
    pub fn read_bytes(&self) -> u64 {
        self.shared.read_bytes.load(Relaxed)
    }
}

fn changes_data(request: &Request) -> bool {
    !matches!(request.op, Op::Read | Op::Flush | Op::Map)
}

impl BlockDevice for Shortcut {
    fn geometry(&self) -> Geometry {
        self.served.geometry()
    }

    fn features(&self) -> Features {
        self.served.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let replicator = self.served.open(context)?;
        let reader = Rc::new(Reader {
            key: self.shared.readers().threads.insert(context.calls.caller()),
            shared: Arc::clone(&self.shared),
            context: context.clone(),
            replicator,
            disk: RefCell::default(),
            disk_number: Cell::new(0),
            is_deaf: Cell::new(false),
            reads: RefCell::default(),
        });
        let called = Rc::downgrade(&reader);
        context.calls.add(called);
        Ok(Rc::new(ShortChannel(reader)))
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.served.refresh()
    }

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.served.watch(watcher);
    }
}

/// One thread's end. Reads that the disk has keep it.
struct Reader {
    key: usize,
    shared: Arc<Shared>,
    context: ChannelContext,
    replicator: Rc<dyn Channel>,
    disk: RefCell<Option<Rc<Tether>>>,
    disk_number: Cell<u64>,
    /// The thread does not always answer calls: it would keep a disk that is gone.
    is_deaf: Cell<bool>,
    /// With the version that they found, and their group.
    reads: RefCell<Slab<(Request, u64, usize)>>,
}

impl Reader {
    fn let_go(&self) {
        if let Some(disk) = self.disk.take() {
            disk.cut();
        }
    }

    /// The disk of now. One that this thread cannot open is the replicator's to read.
    fn disk(&self) -> Option<Rc<Tether>> {
        if self.disk_number.get() != self.shared.disk_number.load(SeqCst) && !self.is_deaf.get() {
            self.let_go();
            let readers = self.shared.readers();
            self.disk_number.set(self.shared.disk_number.load(SeqCst));
            let disk = readers.disk.clone();
            drop(readers);
            let channel = disk.and_then(|disk| disk.open(&self.context).ok());
            self.disk.replace(channel.map(|channel| Tether::new(channel, self.context.completions.clone())));
        }
        self.disk.borrow().clone()
    }
}

struct ShortChannel(Rc<Reader>);

impl Channel for ShortChannel {
    fn submit(&self, mut request: Request) {
        let reader = &self.0;
        let version = if request.op == Op::Read { reader.shared.version(&request) } else { None };
        let Some((version, disk)) = version.and_then(|version| Some((version, reader.disk()?))) else {
            return reader.replicator.submit(request);
        };
        // A request of its own: a third frame on the user's would need memory.
        let mut read = Request::new(Op::Read, request.offset, request.len);
        read.bufs = std::mem::take(&mut request.bufs);
        let group = reader.shared.current_group.load(Relaxed);
        let key = reader.reads.borrow_mut().insert((request, version, group));
        read.push_frame(Rc::<Reader>::clone(reader), key as u64);
        reader.shared.under_way[group].fetch_add(1, Relaxed);
        disk.submit(read);
    }
}

impl Complete for Reader {
    fn complete(&self, key: u64, read: Request) {
        let Some((mut request, version, group)) = self.reads.borrow_mut().try_remove(key as usize) else {
            return;
        };
        request.bufs = read.bufs;
        let shared = &self.shared;
        shared.under_way[group].fetch_sub(1, Relaxed);
        let holds = read.result.is_ok() && shared.version(&request) == Some(version);
        if holds && (!shared.is_guarded.load(SeqCst) || shared.cluster.may_act()) {
            shared.read_bytes.fetch_add(request.len, Relaxed);
            return request.complete(Ok(()));
        }
        self.replicator.submit(request);
    }
}

impl Called for Reader {
    fn called(self: Rc<Self>) {
        if self.disk_number.get() != self.shared.disk_number.load(SeqCst) {
            self.let_go();
        }
    }

    fn rests(&self) {
        self.is_deaf.set(true);
        self.let_go();
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.shared.readers().threads.try_remove(self.key);
        // Only where the thread stops.
        self.reads.get_mut().drain().for_each(|(request, ..)| request.abandon());
    }
}
