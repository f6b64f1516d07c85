//! Tests what a snapshot preserves while its origin is written.

use block::IoErrorKind;
use world::disk::{Fault, FaultEffect, FaultScope};
use world::each_seed;

use super::*;
use crate::StoreValidity;

/// Issues concurrent writes to the origin on two channels for `steps` steps, before the caller cuts the power.
fn storm(machine: &mut SimHost, random: &mut SeededRandom, stores: &[Arc<CowStore>], steps: u64) {
    let channels = [machine.origin(stores), machine.origin(stores)];
    for _ in 0..steps {
        if random.next_u64().is_multiple_of(3) {
            let request = match random.next_u64() % 8 {
                0 => {
                    let (offset, len) = blocks(random);
                    Request::new(Op::Discard, offset, len)
                }
                _ => change(random).0,
            };
            machine.submit(&*channels[random.next_u64() as usize % 2], request);
        }
        machine.step();
    }
    let ended = machine.ended.0.take();
    assert!(ended.iter().all(|(_, request)| request.result.is_ok()), "the origin was hurt: {ended:?}");
}

#[test]
fn snapshot_is_correct_or_marked_invalid_after_power_cut() {
    let (mut valid, mut invalid) = (0, 0);
    each_seed(40, |seed| {
        let mut random = SeededRandom::new(seed);
        // The second store fills up.
        let mut machine = SimHost::new(seed, &[SIZE + (64 << 10), 256 << 10]);
        let before = machine.fill(&mut random);
        for _ in 0..3 {
            let stores = [machine.store(1, 8).unwrap(), machine.store(2, 32).unwrap()];
            let steps = random.next_u64() % 600;
            storm(&mut machine, &mut random, &stores, steps);
            drop(stores);
            machine.crash();
            for disk in 1..3 {
                let store = machine.store(disk, 8).unwrap();
                let channel = machine.snapshot(&store);
                match (machine.look(&*channel), store.figures().health) {
                    (Ok(found), StoreValidity::Valid) => {
                        assert!(found == before, "snapshot {disk} changed");
                        valid += 1;
                    }
                    (Err(error), StoreValidity::Invalid { is_noted: true, .. }) if disk == 2 => {
                        assert_eq!(error.kind, IoErrorKind::Medium);
                        invalid += 1;
                    }
                    other => panic!("{:?} {:?}", other.0.map(|_| ()), other.1),
                }
            }
        }
    });
    assert!(valid > 20 && invalid > 5, "{valid} {invalid}");
}

/// Writes and reads both the origin and the snapshot. Both must match a model, also after a power cut.
#[test]
fn origin_and_snapshot_are_written_independently() {
    each_seed(12, |seed| {
        let mut random = SeededRandom::new(seed);
        let mut machine = SimHost::new(seed, &[2 * SIZE]);
        let mut origin = machine.fill(&mut random);
        let mut kept = origin.clone();
        for _ in 0..3 {
            let store = machine.store(1, 16).unwrap();
            let channels = [machine.origin(std::slice::from_ref(&store)), machine.snapshot(&store)];
            for _ in 0..random.next_u64() % 30 {
                let which = random.next_u64() as usize % 2;
                let model = if which == 0 { &mut origin } else { &mut kept };
                let (request, byte) = change(&mut random);
                let range = request.offset as usize..(request.offset + request.len) as usize;
                // A concurrent read of the other volume must return valid data for each block.
                let reads = machine.submit(
                    &*channels[which ^ 1],
                    Request::read(0, Bufs::from_iter([Buf::zeroed(SIZE as usize)])),
                );
                let done = machine.ask(&*channels[which], request);
                assert_eq!((done.result, done.offset), (Ok(()), range.start as u64));
                model[range].fill(byte);
                let other = if which == 0 { &kept } else { &origin };
                let read = loop {
                    if let Some(read) = machine.take(reads) {
                        break read;
                    }
                    machine.step();
                };
                assert!(
                    read.result.is_ok() && read.bufs[0][..] == other[..],
                    "a write shows on the other side"
                );
                let (at, len) = blocks(&mut random);
                let found = machine.read(&*channels[which], at, len).unwrap();
                let model = if which == 0 { &origin } else { &kept };
                assert!(found == model[at as usize..(at + len) as usize]);
            }
            for channel in &channels {
                assert_eq!(machine.ask(&**channel, Request::flush()).result, Ok(()));
            }
            drop((channels, store));
            machine.crash();
            let store = machine.store(1, 16).unwrap();
            let channel = machine.snapshot(&store);
            assert!(machine.look(&*channel).unwrap() == kept, "the snapshot forgot");
            let channel = machine.origin(&[]);
            assert!(machine.look(&*channel).unwrap() == origin, "the origin forgot");
        }
    });
}

#[test]
fn full_snapshot_rejects_writes_stays_valid_and_can_be_extended() {
    let mut machine = SimHost::new(1, &[64 << 10]);
    let before = machine.fill(&mut SeededRandom::new(1));
    let store = machine.store(1, 8).unwrap();
    let (origin, snapshot) = (machine.origin(std::slice::from_ref(&store)), machine.snapshot(&store));
    // The header and the metadata area leave 14 chunks.
    for chunk in 0..14 {
        assert_eq!(machine.write(&*snapshot, chunk * 4096, &before[chunk as usize * 4096..][..512]), Ok(()));
    }
    assert_eq!(store.figures().fill(), 10_000);
    assert_eq!(machine.write(&*snapshot, 20 * 4096, &[1; 512]).unwrap_err().kind, IoErrorKind::NoSpace);
    assert!(machine.look(&*snapshot).unwrap() == before);
    machine.disks[1].resize(128 << 10);
    assert_eq!(store.figures().fill(), 5000);
    for chunk in 20..36 {
        assert_eq!(machine.write(&*origin, chunk * 4096, &[1; 4096]), Ok(()));
    }
    assert!(machine.look(&*snapshot).unwrap() == before);
    assert_eq!(machine.write(&*origin, 36 * 4096, &[1; 512]), Ok(()));
    assert_eq!(machine.look(&*snapshot).unwrap_err().kind, IoErrorKind::Medium);
    assert!(matches!(store.figures().health, StoreValidity::Invalid { is_noted: true, .. }));
}

#[test]
fn disk_errors_invalidate_snapshot_but_never_fail_origin() {
    for (disk, on) in [(0, FaultScope::Reads), (1, FaultScope::Writes), (1, FaultScope::Flushes)] {
        let mut machine = SimHost::new(2, &[SIZE]);
        machine.fill(&mut SeededRandom::new(2));
        let store = machine.store(1, 8).unwrap();
        let (origin, snapshot) = (machine.origin(std::slice::from_ref(&store)), machine.snapshot(&store));
        machine.disks[disk].inject(Fault::everywhere(on, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
        assert_eq!(machine.write(&*origin, 0, &[1; 512]), Ok(()), "{on:?}");
        assert!(
            matches!(store.figures().health, StoreValidity::Invalid { why: Some(_), is_noted: true }),
            "{on:?}"
        );
        assert!(machine.look(&*snapshot).is_err());
        machine.crash();
        assert!(matches!(machine.store(1, 8).unwrap().figures().health, StoreValidity::Invalid { .. }));
    }
    let mut machine = SimHost::new(3, &[SIZE]);
    let before = machine.fill(&mut SeededRandom::new(3));
    let store = machine.store(1, 8).unwrap();
    let (origin, snapshot) = (machine.origin(std::slice::from_ref(&store)), machine.snapshot(&store));
    machine.disks[0]
        .inject(Fault::everywhere(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
    assert!(machine.write(&*snapshot, 0, &[1; 512]).is_err());
    assert!(machine.look(&*snapshot).unwrap() == before, "a write to it that failed changed nothing");
    machine.disks[1].inject(Fault::everywhere(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium)));
    assert_eq!(machine.write(&*origin, 0, &[1; 512]), Ok(()));
    assert!(matches!(store.figures().health, StoreValidity::Invalid { is_noted: false, .. }));
}

#[test]
fn invalid_cow_header_error_states_expected_value() {
    let mut machine = SimHost::new(4, &[SIZE]);
    let device = machine.disk(1).open(&machine.context).unwrap();
    let mut refused = |word: usize, value: u32| {
        let mut bytes = crate::CowHeader { is_valid: true, chunk_sectors: 8 }.encode();
        bytes[word * 4..word * 4 + 4].copy_from_slice(&value.to_le_bytes());
        machine.write(&*device, 0, &bytes).unwrap();
        machine.store(1, 8).unwrap_err().to_string()
    };
    assert!(refused(0, 5).contains("a new one begins with zeroes"));
    assert!(refused(2, 2).contains("1 would be right"));
    assert!(refused(3, 12).contains("a power of two from 8 to 1024"));
}

#[test]
fn discarding_the_origin_uses_no_snapshot_space() {
    let mut machine = SimHost::new(1, &[256 << 10]);
    let before = machine.fill(&mut SeededRandom::new(1));
    let stores = [machine.store(1, 8).unwrap()];
    let used = stores[0].figures().used_bytes;
    assert!(!OriginDevice::new(machine.disk(0), stores.to_vec()).features().discard);
    let origin = machine.origin(&stores);
    machine.ask(&*origin, Request::new(Op::Discard, 0, SIZE)).result.unwrap();
    assert_eq!(stores[0].figures().used_bytes, used);
    let snapshot = machine.snapshot(&stores[0]);
    assert!(machine.look(&*snapshot).unwrap() == before);
}
