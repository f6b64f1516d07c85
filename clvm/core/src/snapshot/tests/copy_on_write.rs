//! Tests what a snapshot preserves while its origin is written.

use block::IoErrorKind;
use world::disk::{Fault, FaultEffect, FaultScope};
use world::each_seed;

use super::*;
use crate::snapshot::StoreValidity;

/// Issues concurrent writes to the origin on two channels for `steps` steps, before the caller cuts the power.
fn write_concurrently(host: &mut SimHost, random: &mut SeededRandom, stores: &[Arc<CowStore>], steps: u64) {
    let channels = [host.origin(stores), host.origin(stores)];
    for _ in 0..steps {
        if random.next_u64().is_multiple_of(3) {
            let request = match random.next_u64() % 8 {
                0 => {
                    let (offset, len) = random_range(random);
                    Request::new(Op::Discard, offset, len)
                }
                _ => random_write(random).0,
            };
            host.submit(&*channels[random.next_u64() as usize % 2], request);
        }
        host.step();
    }

    let completed = host.completed.0.take();
    assert!(
        completed.iter().all(|(_, request)| request.result.is_ok()),
        "a write to the origin failed: {completed:?}"
    );
}

#[test]
fn snapshot_is_correct_or_marked_invalid_after_power_cut() {
    let mut valid = 0;
    let mut invalid = 0;
    each_seed(40, |seed| {
        let mut random = SeededRandom::new(seed);

        // The second store fills up.
        let mut host = SimHost::new(seed, &[SIZE + (64 << 10), 256 << 10]);
        let before = host.fill(&mut random);

        for _ in 0..3 {
            let stores = [host.store(1, 8).unwrap(), host.store(2, 32).unwrap()];
            let steps = random.next_u64() % 600;
            write_concurrently(&mut host, &mut random, &stores, steps);
            drop(stores);
            host.crash();

            for disk in 1..3 {
                let store = host.store(disk, 8).unwrap();
                let channel = host.snapshot(&store);
                match (host.read_all(&*channel), store.usage().health) {
                    (Ok(found), StoreValidity::Valid) => {
                        assert!(found == before, "snapshot {disk} changed");
                        valid += 1;
                    }
                    (Err(error), StoreValidity::Invalid { is_persisted: true, .. }) if disk == 2 => {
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
        let mut host = SimHost::new(seed, &[2 * SIZE]);
        let mut origin = host.fill(&mut random);
        let mut preserved = origin.clone();

        for _ in 0..3 {
            let store = host.store(1, 16).unwrap();
            let channels = [host.origin(std::slice::from_ref(&store)), host.snapshot(&store)];

            for _ in 0..random.next_u64() % 30 {
                let which = random.next_u64() as usize % 2;
                let model = if which == 0 { &mut origin } else { &mut preserved };
                let (request, byte) = random_write(&mut random);
                let range = request.offset as usize..(request.offset + request.len) as usize;

                // A concurrent read of the other volume must return valid data for each block.
                let reads = host.submit(
                    &*channels[which ^ 1],
                    Request::read(0, Bufs::from_iter([Buf::zeroed(SIZE as usize)])),
                );

                let done = host.run_request(&*channels[which], request);
                assert_eq!((done.result, done.offset), (Ok(()), range.start as u64));

                model[range].fill(byte);
                let other = if which == 0 { &preserved } else { &origin };
                let read = loop {
                    if let Some(read) = host.take_completed(reads) {
                        break read;
                    }
                    host.step();
                };

                assert!(
                    read.result.is_ok() && read.bufs[0][..] == other[..],
                    "a write is visible in the other volume"
                );

                let (at, len) = random_range(&mut random);
                let found = host.read(&*channels[which], at, len).unwrap();
                let model = if which == 0 { &origin } else { &preserved };
                assert!(found == model[at as usize..(at + len) as usize]);
            }

            for channel in &channels {
                assert_eq!(host.run_request(&**channel, Request::flush()).result, Ok(()));
            }

            drop((channels, store));
            host.crash();

            let store = host.store(1, 16).unwrap();
            let channel = host.snapshot(&store);
            assert!(host.read_all(&*channel).unwrap() == preserved, "the snapshot lost a write");

            let channel = host.origin(&[]);
            assert!(host.read_all(&*channel).unwrap() == origin, "the origin lost a write");
        }
    });
}

#[test]
fn full_snapshot_rejects_writes_stays_valid_and_can_be_extended() {
    let mut host = SimHost::new(1, &[64 << 10]);
    let before = host.fill(&mut SeededRandom::new(1));
    let store = host.store(1, 8).unwrap();
    let origin = host.origin(std::slice::from_ref(&store));
    let snapshot = host.snapshot(&store);

    // The header and the metadata area leave 14 chunks.
    for chunk in 0..14 {
        assert_eq!(host.write(&*snapshot, chunk * 4096, &before[chunk as usize * 4096..][..512]), Ok(()));
    }

    assert_eq!(store.usage().fill(), 10_000);
    assert_eq!(host.write(&*snapshot, 20 * 4096, &[1; 512]).unwrap_err().kind, IoErrorKind::NoSpace);
    assert!(host.read_all(&*snapshot).unwrap() == before);

    host.disks[1].resize(128 << 10);
    assert_eq!(store.usage().fill(), 5000);

    for chunk in 20..36 {
        assert_eq!(host.write(&*origin, chunk * 4096, &[1; 4096]), Ok(()));
    }

    assert!(host.read_all(&*snapshot).unwrap() == before);
    assert_eq!(host.write(&*origin, 36 * 4096, &[1; 512]), Ok(()));
    assert_eq!(host.read_all(&*snapshot).unwrap_err().kind, IoErrorKind::Medium);
    assert!(matches!(store.usage().health, StoreValidity::Invalid { is_persisted: true, .. }));
}

#[test]
fn disk_errors_invalidate_snapshot_but_never_fail_origin() {
    for (disk, on) in [(0, FaultScope::Reads), (1, FaultScope::Writes), (1, FaultScope::Flushes)] {
        let mut host = SimHost::new(2, &[SIZE]);
        host.fill(&mut SeededRandom::new(2));

        let store = host.store(1, 8).unwrap();
        let origin = host.origin(std::slice::from_ref(&store));
        let snapshot = host.snapshot(&store);
        host.disks[disk].inject(Fault::whole_device(on, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
        assert_eq!(host.write(&*origin, 0, &[1; 512]), Ok(()), "{on:?}");
        assert!(
            matches!(store.usage().health, StoreValidity::Invalid { cause: Some(_), is_persisted: true }),
            "{on:?}"
        );
        assert!(host.read_all(&*snapshot).is_err());

        host.crash();
        assert!(matches!(host.store(1, 8).unwrap().usage().health, StoreValidity::Invalid { .. }));
    }

    let mut host = SimHost::new(3, &[SIZE]);
    let before = host.fill(&mut SeededRandom::new(3));
    let store = host.store(1, 8).unwrap();
    let origin = host.origin(std::slice::from_ref(&store));
    let snapshot = host.snapshot(&store);

    host.disks[0]
        .inject(Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
    assert!(host.write(&*snapshot, 0, &[1; 512]).is_err());
    assert!(host.read_all(&*snapshot).unwrap() == before, "a failed write changed the snapshot");

    host.disks[1].inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Fail(IoErrorKind::Medium)));
    assert_eq!(host.write(&*origin, 0, &[1; 512]), Ok(()));
    assert!(matches!(store.usage().health, StoreValidity::Invalid { is_persisted: false, .. }));
}

#[test]
fn invalid_cow_header_error_states_expected_value() {
    let mut host = SimHost::new(4, &[SIZE]);
    let device = host.disk(1).open(&host.context).unwrap();
    let mut refused = |word: usize, value: u32| {
        let mut bytes = crate::snapshot::CowHeader { is_valid: true, chunk_sectors: 8 }.encode();
        bytes[word * 4..word * 4 + 4].copy_from_slice(&value.to_le_bytes());
        host.write(&*device, 0, &bytes).unwrap();
        host.store(1, 8).unwrap_err().to_string()
    };

    assert!(refused(0, 5).contains("a new store must start with zeroes"));
    assert!(refused(2, 2).contains("unsupported version 2: expected 1"));
    assert!(refused(3, 12).contains("a power of two from 8 to 1024"));
}

#[test]
fn discarding_the_origin_uses_no_snapshot_space() {
    let mut host = SimHost::new(1, &[256 << 10]);
    let before = host.fill(&mut SeededRandom::new(1));
    let stores = [host.store(1, 8).unwrap()];
    let used = stores[0].usage().used_bytes;

    assert!(!OriginDevice::new(host.disk(0), stores.to_vec()).features().discard);
    let origin = host.origin(&stores);
    host.run_request(&*origin, Request::new(Op::Discard, 0, SIZE)).result.unwrap();
    assert_eq!(stores[0].usage().used_bytes, used);

    let snapshot = host.snapshot(&stores[0]);
    assert!(host.read_all(&*snapshot).unwrap() == before);
}

#[test]
fn store_of_three_chunks_holds_one_exception() {
    let mut host = SimHost::new(1, &[3 * 4096, 2 * 4096]);
    let before = host.fill(&mut SeededRandom::new(1));
    assert_eq!(host.store(2, 8).unwrap_err(), CowStoreError::Small(2 * 4096));

    let store = host.store(1, 8).unwrap();
    let origin = host.origin(&[store]);
    host.write(&*origin, 0, &[7; 4096]).unwrap();

    let store = host.store(1, 8).unwrap();
    let snapshot = host.snapshot(&store);
    assert!(host.read_all(&*snapshot).unwrap() == before);

    let origin = host.origin(&[Arc::clone(&store)]);
    host.write(&*origin, 4096, &[7; 4096]).unwrap();
    assert_ne!(store.usage().health, StoreValidity::Valid);
}
