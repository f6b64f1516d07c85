//! Tests merging a snapshot into its origin while the origin is in use, with power cuts.

use std::cell::Cell;

use world::each_seed;

use super::*;
use crate::snapshot::MergingOrigin;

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
        loop {
            host.crash();
            let stores = [host.store(1, 8).unwrap(), host.store(2, 16).unwrap()];
            let lower = Arc::new(OriginDevice::new(host.disk(0), vec![Arc::clone(&stores[1])]));
            let merging = MergingOrigin::new(lower, Arc::clone(&stores[0])).unwrap();
            let outcome = Rc::new(Cell::new(None));
            let user = merging.open(&host.context).unwrap();

            let on_done = Rc::clone(&outcome);
            let merger = merging.start(&host.context, move |result| on_done.set(Some(result))).unwrap();
            let crash_step = random.next_u64() % 400;

            for step in 0.. {
                if outcome.get().is_some() || (step > crash_step && !random.next_u64().is_multiple_of(4)) {
                    break;
                }

                if random.next_u64().is_multiple_of(16) {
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
