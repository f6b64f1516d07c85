//! The contract of a [`BlockDevice`]. A device that is stacked on others has a test that calls [`check`], which controls those disks.
//! A device that owns its storage has a test that calls [`check_from_outside`].

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Buf, Bufs, Channel, ChannelContext, CompletionHandler, Features, Geometry, IoError,
    IoErrorKind, Op, Request, ResizeWatcher,
};

use super::{Fault, FaultConfig, FaultDevice, FaultEffect, FaultScope};

/// The size that a device under test must at least have.
pub const DEVICE_BYTES: u64 = 4 << 20;
/// The unit of the test's requests. It is large enough to be a whole chunk of a thin volume or a snapshot.
const RANGE_BYTES: u64 = 64 << 10;
const TURNS_MAX: usize = 10_000;

/// Where implementations may differ. The default is a device that passes everything through.
#[derive(Clone, Copy, Debug, Default)]
pub struct Exceptions {
    /// The size does not follow that of the disks.
    pub has_fixed_size: bool,
    /// Other devices use the same disks, so this one must not accept a loss for them.
    pub shares_disks: bool,
    /// The device has a fence of its own, and reports only that.
    pub has_own_fence: bool,
    /// The device transforms its data, and this reverts that for a whole disk.
    pub decode: Option<fn(&mut [u8])>,
}

/// A disk with a volatile cache, whose fence and lost writes the test controls.
#[derive(Debug)]
struct Disk {
    medium: FaultDevice,
    fence_count: AtomicU64,
    has_lost_writes: AtomicBool,
}

impl BlockDevice for Disk {
    fn geometry(&self) -> Geometry {
        self.medium.geometry()
    }

    fn features(&self) -> Features {
        self.medium.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        self.medium.open(context)
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }

    fn is_fenced(&self) -> bool {
        self.fence_count() > 0
    }

    fn fence_count(&self) -> u64 {
        self.fence_count.load(Relaxed)
    }

    fn write_loss(&self) -> Option<IoError> {
        self.has_lost_writes.load(Relaxed).then(|| IoErrorKind::Medium.into())
    }

    fn accept_loss(&self) {
        self.has_lost_writes.store(false, Relaxed);
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.medium.watch_size(watcher);
    }
}

/// The disks on which a test builds its device.
#[derive(Debug, Default)]
pub struct Disks(Vec<Arc<Disk>>);

impl Disks {
    /// Adds a disk full of zeroes.
    pub fn add(&mut self, bytes: u64) -> Arc<dyn BlockDevice> {
        let disk = Arc::new(Disk {
            medium: FaultDevice::new(FaultConfig::reliable(bytes, 512)),
            fence_count: AtomicU64::new(0),
            has_lost_writes: AtomicBool::new(false),
        });

        self.0.push(Arc::clone(&disk));
        disk
    }

    /// Whether a range of `byte` would survive a power failure, wherever the device has put it.
    fn have_stored(&self, byte: u8, decode: Option<fn(&mut [u8])>) -> bool {
        self.0.iter().any(|disk| {
            let mut medium = vec![0; disk.geometry().size_bytes as usize];
            disk.medium.medium(0, &mut medium);
            decode.inspect(|decode| decode(&mut medium));

            let sectors = medium.chunks(512).filter(|sector| *sector == [byte; 512]).count();
            sectors as u64 * 512 >= RANGE_BYTES
        })
    }
}

#[derive(Default)]
struct Completion(RefCell<Option<Request>>);

impl CompletionHandler for Completion {
    fn complete(&self, _: u64, request: Request) {
        self.0.replace(Some(request));
    }
}

/// Submits a request, and returns it when it has succeeded.
type RunRequest = dyn Fn(Request) -> Result<Request, IoError>;

/// Blocking I/O on a device.
pub struct Client(Box<RunRequest>);

fn run_in_memory(
    channel: &dyn Channel,
    context: &ChannelContext,
    mut request: Request,
) -> Result<Request, IoError> {
    let completion = Rc::<Completion>::default();
    request.push_frame(Rc::clone(&completion) as _, 0);
    channel.submit(request);
    assert!(completion.0.borrow().is_none(), "a request completed inside its submission");

    for _ in 0..TURNS_MAX {
        context.completions.run();
        context.notifications.dispatch();

        if let Some(done) = completion.0.take() {
            return done.result.map(|()| done);
        }
    }
    panic!("a request never completed");
}

impl Client {
    /// Opens a channel of a device whose disks complete their requests at once.
    pub fn open(device: &dyn BlockDevice) -> Client {
        let context = ChannelContext::in_memory_only();
        let channel = device.open(&context).expect("the device opens");

        Client::new(move |request| run_in_memory(&*channel, &context, request))
    }

    /// A client whose requests are performed by `run`, for a device that needs a reactor.
    pub fn new(run: impl Fn(Request) -> Result<Request, IoError> + 'static) -> Client {
        Client(Box::new(run))
    }

    /// Reads a range.
    pub fn read(&self, offset: u64, len: usize) -> Result<Buf, IoError> {
        let mut done = self.run(Request::read(offset, Bufs::from_iter([Buf::zeroed(len)])))?;

        Ok(done.bufs.remove(0))
    }

    /// Writes a range.
    pub fn write(&self, offset: u64, bytes: &[u8], fua: bool) -> Result<(), IoError> {
        self.run(Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), fua)).map(drop)
    }

    /// Flushes the device.
    pub fn flush(&self) -> Result<(), IoError> {
        self.run(Request::flush()).map(drop)
    }

    fn run(&self, request: Request) -> Result<Request, IoError> {
        (self.0)(request)
    }

    fn fill(&self, range: u64, byte: u8, fua: bool) -> Result<(), IoError> {
        self.write(range * RANGE_BYTES, &vec![byte; RANGE_BYTES as usize], fua)
    }

    fn holds(&self, range: u64, byte: u8) -> Result<bool, IoError> {
        Ok(self.read(range * RANGE_BYTES, RANGE_BYTES as usize)?.iter().all(|found| *found == byte))
    }

    fn apply(&self, op: Op, range: u64) -> Result<(), IoError> {
        self.run(Request::new(op, range * RANGE_BYTES, RANGE_BYTES)).map(drop)
    }
}

struct Stack {
    disks: Disks,
    device: Arc<dyn BlockDevice>,
    client: Client,
}

/// Checks each clause of the contract on a new device from `build`.
pub fn check(exceptions: Exceptions, build: impl Fn(&mut Disks) -> Arc<dyn BlockDevice>) {
    let stack = || {
        let mut disks = Disks::default();
        let device = build(&mut disks);
        let client = Client::open(&*device);

        Stack { disks, device, client }
    };

    stack().check_durability(exceptions.decode);
    let unbroken = stack();
    check_from_outside(&*unbroken.device, &unbroken.client);
    for scope in [FaultScope::Reads, FaultScope::Writes, FaultScope::Flushes] {
        stack().check_errors(scope);
    }
    stack().check_lost_writes(exceptions);
    stack().check_fence(exceptions);
    stack().check_resize(exceptions);
}

/// Checks the clauses that need no control over the storage. The device must be writable, and hold at least 1 MiB.
pub fn check_from_outside(device: &dyn BlockDevice, client: &Client) {
    assert_eq!((client.fill(1, 0xb1, true), client.fill(2, 0xb2, false)), (Ok(()), Ok(())));
    assert_eq!(client.flush(), Ok(()));
    assert_eq!((client.holds(1, 0xb1), client.holds(2, 0xb2)), (Ok(true), Ok(true)));

    check_zeroing(device, client);

    let geometry = device.geometry();
    let past_end = geometry.size_bytes / RANGE_BYTES;
    for result in [client.fill(past_end, 0xb3, false), client.holds(past_end, 0).map(drop)] {
        assert_eq!(result.map_err(|error| error.kind), Err(IoErrorKind::OutOfRange));
    }

    assert_eq!(client.flush(), Ok(()), "a refused write counts as lost");
    assert_eq!((device.is_fenced(), device.write_loss(), device.refresh()), (false, None, Ok(geometry)));
}

fn check_zeroing(device: &dyn BlockDevice, client: &Client) {
    let features = device.features();
    for range in 1..=4 {
        assert_eq!(client.fill(range, 0xa1, false), Ok(()));
    }

    assert_eq!(client.apply(Op::WriteZeroes { unmap: true }, 2), Ok(()));
    assert_eq!(client.holds(2, 0), Ok(true), "a zeroed range has data");

    if features.discard {
        assert_eq!(client.apply(Op::Discard, 3), Ok(()));
        let reads_zeroes = client.holds(3, 0).expect("a discarded range is readable");
        assert!(reads_zeroes || !features.discard_zeroes, "a discarded range has data");
    }

    assert_eq!((client.holds(1, 0xa1), client.holds(4, 0xa1)), (Ok(true), Ok(true)));
}

impl Stack {
    fn check_durability(&self, decode: Option<fn(&mut [u8])>) {
        assert_eq!(self.client.fill(1, 0xa1, true), Ok(()));
        assert!(self.disks.have_stored(0xa1, decode), "a write with FUA is not durable");

        assert_eq!(self.client.fill(2, 0xa2, false), Ok(()));
        assert!(
            self.disks.have_stored(0xa2, decode) || self.device.features().volatile_cache,
            "a volatile cache is hidden"
        );
        assert_eq!(self.client.flush(), Ok(()));
        assert!(self.disks.have_stored(0xa2, decode), "a flushed write is not durable");

        assert_eq!((self.client.holds(1, 0xa1), self.client.holds(2, 0xa2)), (Ok(true), Ok(true)));
    }

    fn check_errors(&self, scope: FaultScope) {
        assert_eq!(self.client.fill(1, 0xa1, false), Ok(()));
        for disk in &self.disks.0 {
            disk.medium.inject(Fault::whole_device(scope, FaultEffect::Fail(IoErrorKind::Medium)));
        }

        let result = match scope {
            FaultScope::Reads => self.client.holds(1, 0xa1).map(drop),
            FaultScope::Writes => self.client.fill(1, 0xa2, false),
            _ => self.client.flush(),
        };
        assert!(result.is_err(), "{scope:?} succeed although they fail on every disk");
    }

    fn check_lost_writes(&self, exceptions: Exceptions) {
        assert_eq!(self.device.write_loss(), None);
        for disk in &self.disks.0 {
            disk.has_lost_writes.store(true, Relaxed);
        }
        assert!(self.device.write_loss().is_some(), "lost writes are hidden");

        self.device.accept_loss();
        assert_eq!(
            self.device.write_loss().is_some(),
            exceptions.shares_disks,
            "after the loss was accepted"
        );
    }

    fn check_fence(&self, exceptions: Exceptions) {
        let count = self.device.fence_count();
        assert!(!self.device.is_fenced());

        for disk in &self.disks.0 {
            disk.fence_count.fetch_add(1, Relaxed);
        }
        assert_eq!(self.device.is_fenced(), !exceptions.has_own_fence, "whether the device is fenced");
        assert_eq!(
            self.device.fence_count() != count,
            !exceptions.has_own_fence,
            "whether the fence is counted"
        );
    }

    fn check_resize(&self, exceptions: Exceptions) {
        let before = self.device.geometry().size_bytes;
        for disk in &self.disks.0 {
            disk.medium.resize(2 * disk.geometry().size_bytes);
        }

        let after = self.device.refresh().expect("the size can be read").size_bytes;
        assert_eq!(after, if exceptions.has_fixed_size { before } else { 2 * before });

        let last = after / RANGE_BYTES - 1;
        assert_eq!(self.client.fill(last, 0xa1, false), Ok(()));
        assert_eq!(self.client.holds(last, 0xa1), Ok(true));
    }
}
