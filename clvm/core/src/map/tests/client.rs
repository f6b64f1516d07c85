//! A test client for block devices. Each client has its own context, as if it ran on its own thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use block::{
    BlockDevice, Buf, Bufs, Channel, ChannelContext, CompletionHandler, Features, Geometry, IoError, Op,
    Request, ResizeWatcher, WriteLossTracker,
};
use world::FaultDevice;

#[derive(Default)]
struct Sink(RefCell<BTreeMap<u64, Request>>);

impl CompletionHandler for Sink {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().insert(token, request);
    }
}

pub struct TestClient {
    pub context: ChannelContext,
    pub channel: Rc<dyn Channel>,
    sink: Rc<Sink>,
    next: std::cell::Cell<u64>,
}

impl TestClient {
    pub fn of(device: &Arc<dyn BlockDevice>) -> TestClient {
        let context = ChannelContext::in_memory_only();
        let channel = device.open(&context).unwrap();
        TestClient { context, channel, sink: Rc::default(), next: Default::default() }
    }

    /// Submits a request, and returns its token.
    pub fn submit(&self, mut request: Request) -> u64 {
        let token = self.next.get();
        self.next.set(token + 1);
        request.push_frame(Rc::clone(&self.sink) as Rc<dyn CompletionHandler>, token);
        self.channel.submit(request);
        assert!(!self.sink.0.borrow().contains_key(&token), "completed inside submit");

        token
    }

    pub fn poll(&self) {
        self.context.notifications.dispatch();
        self.context.completions.run();
    }

    pub fn take_completed(&self, token: u64) -> Option<Request> {
        self.sink.0.borrow_mut().remove(&token)
    }

    /// Runs a request on a device that completes everything immediately.
    pub fn run(&self, request: Request) -> Request {
        let token = self.submit(request);
        self.poll();
        self.take_completed(token).expect("the request has completed")
    }

    pub fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, IoError> {
        let done = self.run(Request::read(offset, bufs(&vec![0xee; len], &[])));
        done.result.map(|()| bytes(&done))
    }

    pub fn write(&self, offset: u64, data: &[u8]) -> Result<(), IoError> {
        self.run(Request::write(offset, bufs(data, &[]), false)).result
    }

    pub fn apply(&self, op: Op, offset: u64, len: u64) -> Result<(), IoError> {
        self.run(Request::new(op, offset, len)).result
    }
}

/// Copies `data` into buffers whose lengths are given by `lengths`. A last buffer takes the rest.
pub fn bufs(mut data: &[u8], lengths: &[usize]) -> Bufs {
    let mut all = Bufs::new();
    for cut in lengths {
        let (first, rest) = data.split_at((*cut).min(data.len()));
        if !first.is_empty() {
            all.push(Buf::copy_of(first));
        }

        data = rest;
    }

    if !data.is_empty() || all.is_empty() {
        all.push(Buf::copy_of(data));
    }
    all
}

pub fn bytes(request: &Request) -> Vec<u8> {
    Vec::from_iter(request.bufs.iter().map(|buf| &buf[..])).concat()
}

/// A simulated disk that honors the block device contract: it remembers lost writes.
#[derive(Debug)]
pub struct SimDisk {
    pub fault_device: FaultDevice,
    write_loss_tracker: Arc<WriteLossTracker>,
}

impl SimDisk {
    pub fn new(fault_device: FaultDevice) -> Arc<SimDisk> {
        Arc::new(SimDisk { fault_device, write_loss_tracker: Arc::default() })
    }
}

impl BlockDevice for SimDisk {
    fn geometry(&self) -> Geometry {
        self.fault_device.geometry()
    }

    fn features(&self) -> Features {
        self.fault_device.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let fault_device = self.fault_device.clone();
        let channel = self.fault_device.open(context)?;
        Ok(self.write_loss_tracker.guard(
            channel,
            true,
            Some(Box::new(move || fault_device.take_writeback_error())),
        ))
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.fault_device.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}
