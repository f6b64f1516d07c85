//! Merges a snapshot into its origin while the origin is in use, with power cuts.

use std::cell::Cell;

use world::each_seed;

use super::*;
use crate::MergingOrigin;

#[test]
fn merge_resumes_after_crash_and_preserves_other_snapshots() {
    let mut crashes = 0;
    each_seed(25, |seed| {
        let mut random = SeededRandom::new(seed);
        let mut machine = SimHost::new(seed, &[2 * SIZE, 2 * SIZE]);
        let mut merged = machine.fill(&mut random);
        let stores = [machine.store(1, 8).unwrap(), machine.store(2, 16).unwrap()];
        // The second snapshot is taken later.
        let (origin, snapshot) = (machine.origin(&stores[..1]), machine.snapshot(&stores[0]));
        for _ in 0..10 {
            let (request, byte) = change(&mut random);
            let range = request.offset as usize..(request.offset + request.len) as usize;
            machine.ask(&*snapshot, request).result.unwrap();
            merged[range].fill(byte);
            machine.ask(&*origin, change(&mut random).0).result.unwrap();
        }
        let other = machine.look(&*origin).unwrap();
        for channel in [&origin, &snapshot] {
            machine.ask(&**channel, Request::flush()).result.unwrap();
        }
        drop((origin, snapshot, stores));
        loop {
            machine.crash();
            let stores = [machine.store(1, 8).unwrap(), machine.store(2, 16).unwrap()];
            let below = Arc::new(OriginDevice::new(machine.disk(0), vec![Arc::clone(&stores[1])]));
            let merging = MergingOrigin::new(below, Arc::clone(&stores[0])).unwrap();
            let (told, user) = (Rc::new(Cell::new(None)), merging.open(&machine.context).unwrap());
            let on_done = Rc::clone(&told);
            let merger = merging.start(&machine.context, move |result| on_done.set(Some(result))).unwrap();
            let cut = random.next_u64() % 400;
            for step in 0.. {
                if told.get().is_some() || (step > cut && !random.next_u64().is_multiple_of(4)) {
                    break;
                }
                if random.next_u64().is_multiple_of(16) {
                    let (request, byte) = change(&mut random);
                    let range = request.offset as usize..(request.offset + request.len) as usize;
                    machine.ask(&*user, request).result.unwrap();
                    merged[range.clone()].fill(byte);
                    let found = machine.read(&*user, range.start as u64, range.len() as u64).unwrap();
                    assert!(found == merged[range]);
                    machine.ask(&*user, Request::flush()).result.unwrap();
                }
                machine.step();
            }
            assert!(machine.look(&*user).unwrap() == merged, "users see another state");
            let is_over = told.get().is_some();
            let figures = stores[0].figures();
            assert_eq!(is_over, figures.used_bytes == figures.metadata_bytes);
            drop((merger, user, merging, stores));
            if is_over {
                assert_eq!(told.get(), Some(Ok(())));
                break;
            }
            crashes += 1;
        }
        machine.crash();
        let origin = machine.origin(&[]);
        assert!(machine.look(&*origin).unwrap() == merged, "the origin is not what the snapshot was");
        let store = machine.store(2, 8).unwrap();
        let snapshot = machine.snapshot(&store);
        assert!(machine.look(&*snapshot).unwrap() == other, "another snapshot changed");
    });
    assert!(crashes > 10, "{crashes}");
}
