//! An import with power failures at any request.

use pool_catalog::imports::{Import, ImportSource};
use pool_catalog::stream::{
    Batch, Completion as StreamCompletion, Extent, TransferReply, TransferRequest, TransferScope,
    TransferSession, UNIT_BYTES,
};
use world::RandomExt;

use super::*;

const UNITS: u64 = 12;

fn import() -> Import {
    Import {
        source: ImportSource {
            location: "/image".into(),
            format: "raw".into(),
            initiator: None,
            secret: None,
        },
        node: "a".into(),
        fingerprint: String::new(),
        source_bytes: UNITS * UNIT_BYTES - 512,
        sector_bytes: 512,
        identity: None,
        is_live: false,
        digest: 0,
        ticket: 1,
        error: None,
    }
}

/// Does what the command and the worker do, from wherever the pool is. Records each position at which the stream continues.
fn attempt(node: &mut Node, pool: &mut OpenPool, starts: &mut Vec<u64>) -> PoolResult {
    node.edit(pool, &Edit::StartImport("db".into(), Box::new(import())))?;
    let mut session = TransferSession::from(TransferScope::Import("db".into()));
    let mut send = |request| {
        node.target.now += 3;
        pool.transfer(&mut session, request, &mut node.target)
    };

    let TransferReply::Position(start) = send(TransferRequest::Begin(import().header("db")))? else {
        panic!()
    };
    starts.push(start);

    for offset in (start..UNITS * UNIT_BYTES).step_by(UNIT_BYTES as usize) {
        let extents = vec![Extent { offset, len: CHUNK, is_zero: false }];
        let data = vec![1 + (offset / UNIT_BYTES) as u8; CHUNK as usize];
        send(TransferRequest::Write(Batch::new(offset, offset + UNIT_BYTES, extents, &data)))?;
    }
    send(TransferRequest::Commit(StreamCompletion::default())).map(drop)
}

#[test]
fn import_resumes_after_power_failures_and_its_volume_is_complete_or_absent() {
    let mut starts = Vec::new();

    world::each_seed(8, |seed| {
        let mut node = Node { has_label: true, ..Node::new(seed, 64 << 20) };
        let mut random = SeededRandom::new(seed);
        let mut pool = node.create().unwrap();

        while !pool.catalog().volumes.contains_key("db") {
            node.fail_after(random.below(120));
            assert!(attempt(&mut node, &mut pool, &mut starts).is_ok() || node.has_failed());

            node.crash(random.one_in(2));
            pool = node.open().unwrap();
        }

        node.edit(&mut pool, &Edit::Map("db".into(), vec!["a".into()], Default::default())).unwrap();
        for unit in 0..UNITS {
            let data = node.volume("db").read(unit * UNIT_BYTES, 2 * CHUNK as usize).unwrap();
            assert!(
                *data == [vec![1 + unit as u8; CHUNK as usize], vec![0; CHUNK as usize]].concat(),
                "unit {unit}"
            );
        }

        while pool.reclaim().unwrap() {}
        assert!(pool.catalog().imports.is_empty() && pool.catalog().streams.is_empty());
        assert_eq!(pool.details().usage.used_bytes, UNITS * CHUNK);
    });

    assert!(starts.iter().any(|start| *start > 0), "no import has resumed");
}

#[test]
fn running_import_owns_its_name_and_a_cancelled_one_accepts_no_data() {
    let mut node = Node::new(2, 64 << 20);
    let mut pool = node.create().unwrap();
    let mut session = TransferSession::from(TransferScope::Import("db".into()));
    let begin = TransferRequest::Begin(import().header("db"));

    node.edit(&mut pool, &Edit::StartImport("db".into(), Box::new(import()))).unwrap();
    pool.transfer(&mut session, begin.clone(), &mut node.target).unwrap();
    assert_eq!(node.edit(&mut pool, &new_volume("db", 1 << 20)).unwrap_err().kind, ErrorKind::InUse);

    node.edit(&mut pool, &Edit::CancelImport("db".into())).unwrap();
    node.edit(&mut pool, &Edit::StartImport("db".into(), Box::new(Import { ticket: 2, ..import() })))
        .unwrap();
    assert_eq!(pool.transfer(&mut session, begin, &mut node.target).unwrap_err().kind, ErrorKind::NotFound);
}

/// Changes a random range of the volume db and of its model, and compares another one.
fn use_live_volume(node: &Node, random: &mut SeededRandom, model: &mut [u8]) {
    let volume = node.volume("db");
    let mut range = || {
        let start = random.below(model.len() as u64 / 512) as usize * 512;
        start..(start + 512 * (1 + random.below(300) as usize)).min(model.len())
    };
    let [changed, compared] = [range(), range()];

    let (offset, len) = (changed.start as u64, changed.len() as u64);
    match random.below(4) {
        0 => volume.discard(&[(offset, len)]).unwrap(),
        1 => volume.zero(offset, len).map(|()| model[changed].fill(0)).unwrap(),
        _ => {
            model[changed.clone()].fill(100 + random.below(100) as u8);
            volume.write(offset, &model[changed]).unwrap();
        }
    }

    volume.flush().unwrap();
    assert!(*volume.read(compared.start as u64, compared.len()).unwrap() == model[compared]);
}

#[test]
fn live_import_keeps_the_writes_of_hosts_through_power_failures() {
    world::each_seed(6, |seed| {
        let mut node = Node { has_label: true, ..Node::new(4 * seed + 1, 64 << 20) };
        let mut random = SeededRandom::new(seed);
        let live = Import { is_live: true, source_bytes: 4 * UNIT_BYTES - 512, ..import() };

        // Every third chunk has only zeroes.
        let mut original =
            Vec::from_iter((0..live.source_bytes).map(|at| (at / CHUNK % 3 * (1 + at / 512 % 9)) as u8));
        let source = Arc::new(block::MemoryDevice::new(live.source_bytes, 512));
        node.handle(&*source).write(0, &original).unwrap();
        node.target.source = Some(source);
        original.resize(live.volume_bytes() as usize, 0);

        let mut model = original.clone();
        let mut pool = node.create().unwrap();
        node.edit(&mut pool, &Edit::StartImport("db".into(), Box::new(live.clone()))).unwrap();
        node.edit(&mut pool, &Edit::Map("db".into(), vec!["a".into()], Default::default())).unwrap();
        for refused in [
            new_snapshot("db", "early"),
            Edit::CancelImport("db".into()),
            Edit::delete_volume("db".into(), true, None, false),
        ] {
            assert_eq!(node.edit(&mut pool, &refused).unwrap_err().kind, ErrorKind::InUse);
        }

        while !pool.catalog().imports.is_empty() {
            for _ in 0..4 {
                use_live_volume(&node, &mut random, &mut model);
            }

            node.fail_after(random.below(150));
            let mut session = TransferSession::from(TransferScope::Import("db".into()));
            let mut send = |request| {
                node.target.now += 3;
                pool.transfer(&mut session, request, &mut node.target)
            };
            let result = send(TransferRequest::Begin(live.header("db"))).and_then(|reply| {
                let TransferReply::Position(start) = reply else { panic!() };

                for offset in (start..live.volume_bytes()).step_by(4 * CHUNK as usize) {
                    let chunks = (offset..offset + 4 * CHUNK)
                        .step_by(CHUNK as usize)
                        .filter(|at| !(at / CHUNK).is_multiple_of(3));
                    let extents =
                        Vec::from_iter(chunks.map(|offset| Extent { offset, len: CHUNK, is_zero: false }));
                    let data = Vec::from_iter(
                        extents.iter().map(|extent| &original[extent.offset as usize..][..CHUNK as usize]),
                    )
                    .concat();
                    send(TransferRequest::Write(Batch::new(offset, offset + 4 * CHUNK, extents, &data)))?;
                }
                send(TransferRequest::Commit(StreamCompletion::default()))
            });
            assert!(result.is_ok() || node.has_failed(), "{result:?}");

            node.crash(random.one_in(2));
            pool = node.open().unwrap();
        }

        node.target.source = None;
        node.edit(&mut pool, &new_snapshot("db", "late")).unwrap();
        for (offset, expected) in (0..).step_by(UNIT_BYTES as usize).zip(model.chunks(UNIT_BYTES as usize)) {
            assert!(*node.volume("db").read(offset, expected.len()).unwrap() == *expected, "at {offset}");
        }
    });
}

#[test]
fn live_import_reports_a_source_that_differs_from_what_was_copied_before_a_crash() {
    let live = Import { is_live: true, source_bytes: 2 * UNIT_BYTES, ..import() };
    let batch = |unit: u64, value| {
        let extents = vec![Extent { offset: unit * UNIT_BYTES, len: CHUNK, is_zero: false }];
        Batch::new(unit * UNIT_BYTES, (unit + 1) * UNIT_BYTES, extents, &vec![value; CHUNK as usize])
    };

    for (first_value_at_the_end, problems) in [(1, 0), (2, 1)] {
        let mut node = Node::new(2, 64 << 20);
        let mut pool = node.create().unwrap();
        node.edit(&mut pool, &Edit::StartImport("db".into(), Box::new(live.clone()))).unwrap();

        let digest = batch(1, 1).extend_digest(batch(0, first_value_at_the_end).extend_digest(0));
        let before_crash = vec![TransferRequest::Write(batch(0, 1))];
        let after_crash = vec![TransferRequest::Write(batch(1, 1)), TransferRequest::CommitLive(digest)];

        for requests in [before_crash, after_crash] {
            let mut session = TransferSession::from(TransferScope::Import("db".into()));
            for request in [TransferRequest::Begin(live.header("db"))].into_iter().chain(requests) {
                node.target.now += 10;
                pool.transfer(&mut session, request, &mut node.target).unwrap();
            }

            node.crash(true);
            pool = node.open().unwrap();
        }

        assert_eq!((pool.catalog().live_import("db"), pool.import_views().len()), (None, problems));
        node.edit(&mut pool, &new_snapshot("db", "complete")).unwrap();
    }
}
