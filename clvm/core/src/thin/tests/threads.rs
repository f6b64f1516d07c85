//! Several threads use the volumes of one pool concurrently, while another thread sends messages to the pool.

use std::rc::Rc;

use block::{BlockDevice, Bufs, Channel, ChannelContext, CompletionHandler, Request};

use super::*;
use crate::thin::{PoolMessage, ThinVolume};

const SIZE: u64 = 4 << 20;
const THREADS: u64 = 4;

#[derive(Default)]
struct CompletionSink(RefCell<Option<Request>>);

impl CompletionHandler for CompletionSink {
    fn complete(&self, _: u64, request: Request) {
        *self.0.borrow_mut() = Some(request);
    }
}

fn run_request(context: &ChannelContext, channel: &dyn Channel, mut request: Request) -> Request {
    let completed = Rc::new(CompletionSink::default());
    request.push_frame(Rc::clone(&completed) as Rc<dyn CompletionHandler>, 0);
    channel.submit(request);

    loop {
        context.completions.run();
        context.notifications.dispatch();

        if let Some(done) = completed.0.borrow_mut().take() {
            return done;
        }

        std::thread::yield_now();
    }
}

/// Returns blocking I/O for the calling thread, on its own channels.
fn blocking_io(metadata: &MemoryDevice, data: &MemoryDevice) -> Box<PoolIoFn<'static>> {
    let context = ChannelContext::in_memory_only();
    let metadata = metadata.open(&context).unwrap();
    let data = data.open(&context).unwrap();
    Box::new(move |pool_request| {
        perform(pool_request, |device, request| {
            let to = if device == PoolDevice::Data { &data } else { &metadata };
            run_request(&context, &**to, request)
        })
    })
}

#[test]
fn concurrent_threads_keep_pool_metadata_consistent() {
    let metadata = MemoryDevice::new(2 << 20, 512);
    let data = MemoryDevice::new(3 * SIZE, 512);
    let devices = (Arc::new(metadata.clone()), Arc::new(data.clone()));
    let pool =
        Pool::open(devices.0, devices.1, PoolOptions::default(), &mut blocking_io(&metadata, &data)).unwrap();

    for volume in 0..2 {
        pool.execute_message(PoolMessage::CreateThin(volume), &mut blocking_io(&metadata, &data)).unwrap();
    }

    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let pool = &pool;
            scope.spawn(move || {
                let context = ChannelContext::in_memory_only();
                let volumes = [0, 1]
                    .map(|volume| ThinVolume::new(Arc::clone(pool), volume, SIZE).open(&context).unwrap());

                for round in 0..3 {
                    for at in (0..SIZE).step_by(16 << 10) {
                        // Each thread writes part of every block.
                        let channel = &volumes[(at >> 14) as usize % 2];
                        let offset = at + thread * 4096;
                        let bytes = vec![(thread * 16 + round) as u8 + 1; 4096];
                        let write = Request::write(
                            offset,
                            Bufs::from_iter([Buf::copy_of(&bytes)]),
                            at % (1 << 19) == 0,
                        );

                        run_request(&context, &**channel, write).result.unwrap();
                        let read = Request::read(offset, Bufs::from_iter([Buf::zeroed(4096)]));
                        assert!(run_request(&context, &**channel, read).bufs[0][..] == bytes[..]);
                    }
                    run_request(&context, &*volumes[0], Request::flush()).result.unwrap();
                }
            });
        }
        for volume in 10..60 {
            pool.execute_message(PoolMessage::CreateThin(volume), &mut blocking_io(&metadata, &data))
                .unwrap();
            pool.execute_message(PoolMessage::Delete(volume), &mut blocking_io(&metadata, &data)).unwrap();
        }
    });

    pool.commit(&mut blocking_io(&metadata, &data)).unwrap();
    let context = ChannelContext::in_memory_only();
    let read = Request::read(0, Bufs::from_iter([Buf::zeroed(2 << 20)]));
    let (_, mapped) = check::check(&run_request(&context, &*metadata.open(&context).unwrap(), read).bufs[0]);

    assert_eq!(mapped as u64, 2 * (SIZE >> 16));
}
