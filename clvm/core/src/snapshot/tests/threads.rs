//! Several threads write to one origin concurrently.

use std::sync::Barrier;

use block::MemoryDevice;

use super::*;

fn run_request(context: &ChannelContext, channel: &dyn Channel, mut request: Request) -> Request {
    let completed = Rc::new(CompletionSink::default());
    request.push_frame(Rc::clone(&completed) as Rc<dyn CompletionHandler>, 0);
    channel.submit(request);

    loop {
        context.completions.run();
        context.notifications.dispatch();

        if let Some((_, done)) = completed.0.borrow_mut().pop() {
            return done;
        }

        std::thread::yield_now();
    }
}

#[test]
fn concurrent_writes_to_same_chunk_share_one_copy() {
    let lower = Arc::new(MemoryDevice::new(SIZE, 512));
    let context = ChannelContext::in_memory_only();
    let channel = lower.open(&context).unwrap();
    let before: Vec<u8> = (0..SIZE).map(|at| (at / 512) as u8).collect();

    run_request(&context, &*channel, write(0, &before)).result.unwrap();
    let device = Arc::new(MemoryDevice::new(SIZE + 16384, 512));
    let on_store = device.open(&context).unwrap();

    let mut io = |store_request: StoreRequest<'_>| {
        let done = match store_request {
            StoreRequest::Read(at, len) => {
                run_request(&context, &*on_store, Request::read(at, Bufs::from_iter([Buf::zeroed(len)])))
            }
            StoreRequest::Write(at, bytes) => run_request(&context, &*on_store, write(at, bytes)),
        };
        done.result.map(|()| done.bufs.into_iter().next().unwrap_or_else(|| Buf::zeroed(0)))
    };

    let store = CowStore::open(device, SIZE, 8, &mut io).unwrap();
    let origin = OriginDevice::new(lower.clone(), vec![Arc::clone(&store)]);
    let start = Barrier::new(4);
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let origin = &origin;
            let start = &start;
            scope.spawn(move || {
                let context = ChannelContext::in_memory_only();
                let channel = origin.open(&context).unwrap();
                start.wait();

                for block in 0..SIZE / 2048 {
                    let request = write(block * 2048 + thread * 512, &[0xee; 512]);
                    run_request(&context, &*channel, request).result.unwrap();
                }
            });
        }
    });

    // The store would have overflowed if any chunk had been copied twice.
    assert_eq!(store.usage().health, crate::snapshot::StoreValidity::Valid);
    assert_eq!(store.usage().used_bytes, SIZE + 3 * 4096);

    let snapshot = SnapshotDevice::new(lower, store).open(&context).unwrap();
    let read = Request::read(0, Bufs::from_iter([Buf::zeroed(SIZE as usize)]));
    assert!(run_request(&context, &*snapshot, read).bufs[0][..] == before[..]);

    let read = Request::read(0, Bufs::from_iter([Buf::zeroed(SIZE as usize)]));
    assert!(run_request(&context, &*channel, read).bufs[0].iter().all(|byte| *byte == 0xee));
}
