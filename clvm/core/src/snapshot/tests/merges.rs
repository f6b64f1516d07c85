//! Tests merging a snapshot into its origin while the origin is in use, with power cuts.

use std::cell::Cell;
use std::collections::BTreeSet;

use block::IoErrorKind;
use world::disk::{Fault, FaultEffect, FaultScope};
use world::each_seed;

use super::*;
use crate::snapshot::{Merger, MergingOrigin};

#[test]
fn merge_resumes_after_crash_and_preserves_other_snapshots() {
    let mut crashes = 0;
    each_seed(25, |seed| {
        let mut random = SeededRandom::new(seed);
        let mut host = SimHost::new(seed, &[2 * SIZE, 2 * SIZE]);
        let mut merged = host.fill(&mut random);
        let stores = [host.store(1, 8).unwrap(), host.store(2, 16).unwrap()];

        // The second snapshot is taken later.
        let origin = host.origin(&stores[..1]);
        let snapshot = host.snapshot(&stores[0]);

        for _ in 0..10 {
            let (request, byte) = random_write(&mut random);
            let range = request.offset as usize..(request.offset + request.len) as usize;
            host.run_request(&*snapshot, request).result.unwrap();
            merged[range].fill(byte);
            host.run_request(&*origin, random_write(&mut random).0).result.unwrap();
        }

        let other = host.read_all(&*origin).unwrap();
        for channel in [&origin, &snapshot] {
            host.run_request(&**channel, Request::flush()).result.unwrap();
        }

        drop((origin, snapshot, stores));
        for attempt in 1.. {
            host.crash();
            let stores = [host.store(1, 8).unwrap(), host.store(2, 16).unwrap()];
            let lower = Arc::new(OriginDevice::new(host.disk(0), vec![Arc::clone(&stores[1])]));
            let merging = MergingOrigin::new(lower, Arc::clone(&stores[0])).unwrap();
            let outcome = Rc::new(Cell::new(None));
            let user = merging.open(&host.context).unwrap();

            let on_done = Rc::clone(&outcome);
            let merger = merging.start(&host.context, move |result| on_done.set(Some(result))).unwrap();
            let crash_step = random.next_u64() % (4 * attempt);

            for step in 0.. {
                if outcome.get().is_some() || (step > crash_step && !random.next_u64().is_multiple_of(4)) {
                    break;
                }

                if random.next_u64().is_multiple_of(8) {
                    let (request, byte) = random_write(&mut random);
                    let range = request.offset as usize..(request.offset + request.len) as usize;
                    host.run_request(&*user, request).result.unwrap();
                    merged[range.clone()].fill(byte);

                    let found = host.read(&*user, range.start as u64, range.len() as u64).unwrap();
                    assert!(found == merged[range]);

                    host.run_request(&*user, Request::flush()).result.unwrap();
                }

                host.step();
            }

            assert!(host.read_all(&*user).unwrap() == merged, "users do not see the merged data");
            let has_finished = outcome.get().is_some();
            let usage = stores[0].usage();
            assert_eq!(has_finished, usage.used_bytes == usage.metadata_bytes);

            drop((merger, user, merging, stores));
            if has_finished {
                assert_eq!(outcome.get(), Some(Ok(())));
                break;
            }

            crashes += 1;
        }

        host.crash();
        let origin = host.origin(&[]);
        assert!(host.read_all(&*origin).unwrap() == merged, "the origin differs from the merged snapshot");

        let store = host.store(2, 8).unwrap();
        let snapshot = host.snapshot(&store);
        assert!(host.read_all(&*snapshot).unwrap() == other, "another snapshot changed");
    });
    assert!(crashes > 10, "{crashes}");
}

#[test]
fn paused_merge_does_not_overwrite_writes_through_its_replacement() {
    each_seed(25, |seed| {
        let mut random = SeededRandom::new(seed);
        let mut host = SimHost::new(seed, &[2 * SIZE]);
        host.fill(&mut random);

        let store = host.store(1, 8).unwrap();
        let snapshot = host.snapshot(&store);

        for _ in 0..10 {
            host.run_request(&*snapshot, random_write(&mut random).0).result.unwrap();
        }

        let mut expected = host.read_all(&*snapshot).unwrap();
        let [old, new] = [(); 2].map(|()| MergingOrigin::new(host.disk(0), Arc::clone(&store)).unwrap());
        let _old_merger = old.start(&host.context, Result::unwrap).unwrap();

        for _ in 0..random.next_u64() % 20 {
            host.step();
        }

        while !old.pause() {
            host.step();
        }

        let used_bytes = store.usage().used_bytes;
        let user = new.open(&host.context).unwrap();

        for _ in 0..20 {
            let (request, byte) = random_write(&mut random);
            expected[request.offset as usize..(request.offset + request.len) as usize].fill(byte);
            host.run_request(&*user, request).result.unwrap();
        }

        assert_eq!(store.usage().used_bytes, used_bytes, "the paused merge continued");

        // A change that fails resumes the old merge.
        old.resume();
        for _ in 0..10_000 {
            host.step();
        }

        assert_eq!(store.usage().used_bytes, store.usage().metadata_bytes, "the merge did not resume");
        let origin = host.origin(&[]);
        assert!(host.read_all(&*origin).unwrap() == expected, "a write was lost");
    });
}

/// A merge of 128 exceptions, of which no two are adjacent on the origin.
struct ScatteredMerge {
    host: SimHost,
    expected: Vec<u8>,
    outcome: Rc<Cell<Option<Result<(), IoError>>>>,
    _merger: Merger,
    /// The flushes of the origin and the writes to the store so far.
    barriers: [BTreeSet<world::disk::OpId>; 2],
}

impl ScatteredMerge {
    fn start() -> ScatteredMerge {
        let mut host = SimHost::new(1, &[2 * SIZE]);
        let expected = host.fill(&mut SeededRandom::new(1));
        let store = host.store(1, 8).unwrap();
        let origin = host.origin(&[Arc::clone(&store)]);

        for offset in (0..SIZE).step_by(8192) {
            host.write(&*origin, offset, &[0; 4096]).unwrap();
        }

        let outcome = Rc::new(Cell::new(None));
        let on_done = Rc::clone(&outcome);
        let merging = MergingOrigin::new(host.disk(0), store).unwrap();
        let merger = merging.start(&host.context, move |result| on_done.set(Some(result))).unwrap();

        ScatteredMerge { host, expected, outcome, _merger: merger, barriers: Default::default() }
    }

    /// Returns the number of each kind of barrier.
    fn run_for_a_while(&mut self) -> [usize; 2] {
        for _ in 0..5000 {
            self.host.step();

            for (disk, op) in [Op::Flush, Op::Write { fua: true }].into_iter().enumerate() {
                let in_flight = self.host.disks[disk].in_flight();
                self.barriers[disk].extend(in_flight.iter().filter(|held| held.op == op).map(|held| held.id));
            }
        }

        self.barriers.each_ref().map(BTreeSet::len)
    }

    fn inject(&self, offset: u64, effect: FaultEffect) {
        self.host.disks[0].inject(Fault::whole_device(FaultScope::Writes, effect).within(offset..offset + 1));
    }
}

#[test]
fn scattered_exceptions_share_one_flush_that_follows_all_their_writes() {
    let mut merge = ScatteredMerge::start();
    merge.inject(0, FaultEffect::Stall);
    assert_eq!(merge.run_for_a_while(), [0, 0]);

    merge.host.disks[0].clear_all();
    assert_eq!((merge.run_for_a_while(), merge.outcome.get()), ([1, 1], Some(Ok(()))));

    merge.host.crash();
    let origin = merge.host.origin(&[]);
    assert!(merge.host.read_all(&*origin).unwrap() == merge.expected);
}

#[test]
fn failed_merge_keeps_its_exceptions_and_ends_after_its_last_write() {
    let mut merge = ScatteredMerge::start();
    merge.inject(0, FaultEffect::Stall);
    merge.inject(SIZE - 8192, FaultEffect::Fail(IoErrorKind::Medium));
    merge.run_for_a_while();
    assert_eq!(merge.outcome.get(), None);

    merge.host.disks[0].clear_all();
    assert_eq!(merge.run_for_a_while(), [0, 0]);
    assert!(merge.outcome.get().unwrap().is_err());
}
