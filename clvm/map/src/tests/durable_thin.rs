//! Tests that the first write to a chunk completes only after the chunk's allocation is durable.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use block::{BlockDevice, Op, Request};
use world::disk::Timing;
use world::{FaultConfig, FaultDevice};

use super::client::{TestClient, bufs};
use crate::DurableThin;

#[test]
fn first_write_to_chunk_waits_for_flush() {
    let disk =
        FaultDevice::new(FaultConfig { timing: Timing::Manual, ..FaultConfig::reliable(1 << 20, 512) });
    let unmap_generation: Arc<AtomicU64> = Arc::default();
    let device: Arc<dyn BlockDevice> =
        Arc::new(DurableThin::new(Arc::new(disk.clone()), 65536, Arc::clone(&unmap_generation)));
    let user = TestClient::of(&device);
    let write = |offset, len: usize| user.submit(Request::write(offset, bufs(&vec![1; len], &[]), false));
    // Returns the number of disk requests that the request needed.
    let run = |token| {
        for pending in 0.. {
            if user.take_completed(token).is_some_and(|done| done.result.is_ok()) {
                return pending;
            }
            disk.release_all();
            user.poll();
        }
        unreachable!("the loop ends only when the request completes")
    };
    let (write_and_flush, single_request) = (2, 1);
    assert_eq!(
        (run(write(0, 512)), run(write(4096, 512)), run(write(0, 65536))),
        (write_and_flush, single_request, single_request)
    );
    assert_eq!(
        (run(write(65024, 1024)), run(write(65536, 512))),
        (write_and_flush, single_request),
        "a new chunk needs a flush"
    );
    unmap_generation.fetch_add(1, Ordering::SeqCst);
    assert_eq!((run(write(0, 512)), run(write(0, 512))), (write_and_flush, single_request));
    assert_eq!(run(user.submit(Request::new(Op::Discard, 0, 512))), single_request);
    assert_eq!(run(write(0, 512)), write_and_flush);
    let zeroes = Op::WriteZeroes { unmap: true };
    assert_eq!(run(user.submit(Request::new(zeroes, 0, 65536))), write_and_flush);
    assert_eq!(
        (run(write(0, 512)), run(write(0, 512))),
        (write_and_flush, single_request),
        "a zeroed chunk counts as unallocated"
    );
    // All waiting writes share one flush. A later write waits for the next flush.
    let all: Vec<u64> = (4..8).map(|chunk| write(chunk * 65536, 512)).collect();
    disk.release_all();
    user.poll();
    assert_eq!(disk.in_flight().iter().filter(|held| held.op == Op::Flush).count(), 1);
    (0..4).for_each(|_| {
        disk.release_all();
        user.poll();
    });
    assert!(all.iter().all(|token| user.take_completed(*token).is_some()));
}
