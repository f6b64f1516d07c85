//! Measures a volume's overhead per request: `cargo run --release -p plinth-clvm-core --example request_rates`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use block::{BlockDevice, Bufs, ChannelContext, CompletionHandler, NullDevice, Request};
use clvm_core::map::{DeviceOffset, MappedVolume, MappingTable, SegmentTarget, TableSegment};

const ROUNDS: u64 = 2_000_000;
const SIZE: u64 = 1 << 40;

#[derive(Default)]
struct Sink(RefCell<Option<Request>>);

impl CompletionHandler for Sink {
    fn complete(&self, _: u64, request: Request) {
        *self.0.borrow_mut() = Some(request);
    }
}

/// Returns this thread's CPU time in nanoseconds, which excludes other load on the host.
fn thread_cpu_ns() -> u64 {
    let times = std::fs::read_to_string("/proc/thread-self/schedstat").expect("a kernel with schedstat");
    times.split(' ').next().and_then(|spent| spent.parse().ok()).expect("a number")
}

fn measure(label: &str, device: &dyn BlockDevice) {
    let context = ChannelContext::in_memory_only();
    let channel = device.open(&context).expect("a channel");
    let sink = Rc::new(Sink::default());
    let mut bufs: Bufs = std::iter::once(context.pool.get(512)).collect();
    let began = thread_cpu_ns();

    for round in 0..ROUNDS {
        let mut request = Request::read(round * 4096 % SIZE, bufs);
        request.push_frame(Rc::clone(&sink) as Rc<dyn CompletionHandler>, 0);
        channel.submit(request);
        context.completions.run();
        bufs = sink.0.take().expect("the request has completed").bufs;
    }

    println!("{label:28} {:5} ns", (thread_cpu_ns() - began) / ROUNDS);
}

fn main() {
    let disk: Arc<dyn BlockDevice> = Arc::new(NullDevice::new(SIZE, 512));
    let at = |offset| DeviceOffset { device: Arc::clone(&disk), offset };
    let volume =
        |parts: &[TableSegment]| MappedVolume::new(MappingTable::new(parts, false).expect("a table"));

    measure("raw device", &*disk);
    measure("linear", &*volume(&[TableSegment { bytes: SIZE, kind: SegmentTarget::Linear(at(0)) }]));

    let part =
        |n: u64| TableSegment { bytes: SIZE / 1024, kind: SegmentTarget::Linear(at(n * (SIZE / 1024))) };
    measure("1024 segments", &*volume(&(0..1024).map(part).collect::<Vec<_>>()));

    let stripes = vec![at(0), at(SIZE / 2)];
    measure(
        "striped",
        &*volume(&[TableSegment {
            bytes: SIZE,
            kind: SegmentTarget::Striped { chunk_bytes: 65536, stripes },
        }]),
    );
}
