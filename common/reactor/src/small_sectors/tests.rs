//! Tests emulated sectors with several users of one disk. Each user's turn is one step, so that their requests interleave.

use std::cell::RefCell;
use std::ops::Range;

use base::Entropy;
use base::random::SeededRandom;
use block::{Buf, Bufs, CompletionHandler, IoErrorKind, MemoryDevice, Op, Request};

use super::*;

const DISK_BYTES: usize = 4 << 20;

/// Stands for a thread. The disk executes a request when it is submitted, and the user sees the completion at its next turn.
struct User {
    context: ChannelContext,
    channel: Rc<dyn Channel>,
    done: Rc<Completed>,
}

#[derive(Default)]
struct Completed(RefCell<Vec<Request>>);

impl CompletionHandler for Completed {
    fn complete(&self, _: u64, request: Request) {
        self.0.borrow_mut().push(request);
    }
}

impl User {
    fn of(device: &Arc<dyn BlockDevice>) -> User {
        let context = ChannelContext::in_memory_only();
        User { channel: device.open(&context).unwrap(), context, done: Rc::default() }
    }

    fn submit(&self, mut request: Request) {
        request.push_frame(Rc::clone(&self.done) as _, 0);
        self.channel.submit(request);
    }

    fn turn(&self) {
        self.context.notifications.dispatch();
        self.context.completions.run();
    }

    fn run(&self, request: Request) -> Request {
        self.submit(request);
        self.turn();
        self.done.0.borrow_mut().pop().unwrap()
    }

    fn read(&self, bytes: Range<usize>) -> Vec<u8> {
        let buffers = [512, bytes.len() - 512].into_iter().map(Buf::zeroed).collect();
        let done = self.run(Request::read(bytes.start as u64, buffers));

        assert_eq!(done.result, Ok(()));
        done.bufs.iter().flat_map(|buffer| buffer.iter().copied()).collect()
    }
}

fn device() -> Arc<dyn BlockDevice> {
    SmallSectorDevice::wrap(Arc::new(MemoryDevice::new(DISK_BYTES as u64, 4096)), Arc::default())
}

/// Fills `sectors` of the model, and returns the request that does the same.
fn change(model: &mut [u8], sectors: Range<usize>, byte: u8) -> Request {
    let offset = sectors.start as u64 * 512;
    let data = &mut model[sectors.start * 512..sectors.end * 512];
    data.fill(byte);

    match byte {
        0 => Request::new(Op::WriteZeroes { unmap: true }, offset, data.len() as u64),
        _ => Request::write(offset, data.chunks(3 * 512).map(Buf::copy_of).collect(), false),
    }
}

#[test]
fn concurrent_changes_of_one_sector_all_arrive() {
    for seed in 0..200 {
        let random = &mut SeededRandom::new(seed);
        let mut below = |limit: usize| random.next_u64() as usize % limit;
        let device = device();
        let users = [(); 3].map(|()| User::of(&device));
        let mut model = vec![0; 32 * 512];

        for _ in 0..20 {
            let start = if below(2) == 0 { below(3) * 8 } else { below(24) };
            let sectors = start..start + [1, 2, 7, 8][below(4)];

            // Overlapping writes of whole sectors land in any order, so they all have the same data.
            let byte = if (sectors.start | sectors.end).is_multiple_of(8) { 9 } else { below(5) as u8 };
            users[below(3)].submit(change(&mut model, sectors, byte));

            if below(2) == 0 {
                users[below(3)].turn();
            }
        }

        (0..20).for_each(|_| users.iter().for_each(User::turn));
        let results: Vec<_> =
            users.iter().flat_map(|user| user.done.0.take()).map(|done| done.result).collect();
        assert_eq!(results, [Ok(()); 20], "seed {seed}");
        assert!(users[0].read(0..model.len()) == model, "seed {seed}");
    }
}

#[test]
fn fast_path_does_not_overtake_a_partial_write() {
    let device = device();
    let [one, other] = [(); 2].map(|()| User::of(&device));

    one.submit(change(&mut [0; 4096], 1..2, 1));
    assert!(!other.channel.write_now(0, &[2; 4096]));
    one.turn();
    assert_eq!(other.read(0..1024), [[0; 512], [1; 512]].concat());
}

#[test]
fn large_unaligned_requests_touch_only_their_range() {
    let user = User::of(&device());
    let mut model = vec![0; DISK_BYTES];

    for (sectors, byte) in [(0..8192, 9), (3..4203, 3), (4300..8185, 0)] {
        assert_eq!(user.run(change(&mut model, sectors, byte)).result, Ok(()));
    }
    assert_eq!(user.run(Request::new(Op::Discard, 4301 * 512, 20 * 512)).result, Ok(()));

    let beyond = Request::write(DISK_BYTES as u64 - 512, Bufs::from_iter([Buf::zeroed(1024)]), false);
    assert_eq!(user.run(beyond).result.unwrap_err().kind, IoErrorKind::OutOfRange);
    assert!(user.read(512..DISK_BYTES) == model[512..]);

    let extents = user.run(Request::new(Op::Map, 512, 1024)).extents;
    assert_eq!(Vec::from_iter(extents.iter().map(|extent| (extent.offset, extent.len))), [(512, 1024)]);
}
