//! Format 2: corrupt metadata, interrupted upgrades, and the space that a rebuild may leave out.
use super::*;

const DISK_BYTES: u64 = 64 << 20;

pub(super) fn fill(node: &Node, name: &str, chunks: std::ops::Range<u64>) {
    for chunk in chunks {
        node.volume(name).write(chunk * CHUNK, &[chunk as u8 + 1; 4096]).unwrap();
    }
    node.volume(name).flush().unwrap();
}

pub(super) fn verify(node: &Node, name: &str, chunks: std::ops::Range<u64>) {
    for chunk in chunks {
        let data = node.volume(name).read(chunk * CHUNK, 8192).unwrap();
        assert!(*data == [[chunk as u8 + 1; 4096], [0; 4096]].concat(), "chunk {chunk} of {name}");
    }
}

pub(super) fn populated(seed: u64, has_label: bool) -> (Node, OpenPool) {
    let mut node = Node { has_label, ..Node::new(seed, DISK_BYTES) };
    let mut pool = node.create().unwrap();
    node.edit(&mut pool, &new_volume("db", 1 << 30)).unwrap();
    fill(&node, "db", 0..3);
    node.edit(&mut pool, &new_snapshot("db", "first")).unwrap();
    fill(&node, "db", 2..5);
    pool.update_lvm_metadata(&mut node.target).unwrap();
    (node, pool)
}

fn used_blocks(pool: &OpenPool) -> BTreeSet<u64> {
    let mut blocks = BTreeSet::new();
    for index in 0..pool.storage.disks().count() {
        let mut from = 0;
        while from != u64::MAX {
            let used;
            (used, from) = pool.allocation(index, from, 3).unwrap();
            blocks.extend(
                used.into_iter()
                    .flat_map(|range| range.step_by(4096))
                    .map(|offset| crate::disk_base(index) + offset),
            );
        }
    }

    blocks
}

#[test]
fn pool_opens_with_any_one_metadata_block_corrupt() {
    for (has_label, disks) in [(true, 1), (false, 1), (true, 3)] {
        let (mut node, mut pool) = populated(2, has_label);
        assert_eq!(pool.upgrade(false, &mut node.target).unwrap(), !has_label);

        for _ in 1..disks {
            node.add_disk(&mut pool);
        }
        pool.update_lvm_metadata(&mut node.target).unwrap();

        let raw = |disk: &Arc<FailingDisk>| MemberDisk {
            device: Arc::clone(disk) as _,
            io: Rc::new(node.handle(&**disk)),
        };
        let io = DiskSet::new(node.disks().map(raw).collect()).unwrap();
        let areas = pool.storage.thin().areas.clone();
        let is_in = |area: &[std::ops::Range<u64>], offset| area.iter().any(|range| range.contains(&offset));
        let is_metadata = |offset: &u64| {
            let is_log_start = areas.log[0].start == *offset;
            let is_other = !is_in(&areas.data, *offset) && !is_in(&areas.log, *offset);

            is_log_start || is_other || is_in(&areas.metadata_copy, *offset)
        };
        pool.flush().unwrap();
        let blocks = Vec::from_iter(
            used_blocks(&pool)
                .into_iter()
                .filter(is_metadata)
                .map(|offset| (offset, io.read(offset, 4096).unwrap())),
        );
        assert!(blocks.len() > 30);

        for ((offset, _), filler) in blocks.iter().flat_map(|block| [(block, 0), (block, 0x5a)]) {
            for (offset, block) in &blocks {
                io.write(*offset, block).unwrap();
            }
            io.write(*offset, &[filler; 4096]).unwrap();
            node.crash(false);

            let pool = node.open().unwrap_or_else(|error| panic!("block at {offset}: {error}"));
            verify(&node, "db", 0..5);
            assert_eq!((pool.details().problems, pool.catalog().snapshots.len()), (Vec::new(), 1));
        }
    }
}

#[test]
fn upgrade_survives_a_crash_at_any_request() {
    for requests in (0..).step_by(3) {
        let (mut node, mut pool) = populated(requests, false);
        node.fail_after(requests);
        let is_finished = pool.upgrade(false, &mut node.target).is_ok();
        node.crash(requests % 2 == 0);

        let mut pool = node.open().unwrap();
        fill(&node, "db", 5..7);
        assert!(!(pool.upgrade(false, &mut node.target).unwrap() && is_finished));

        let metadata = pool.storage.thin().areas.metadata[0].start;
        node.handle(&*node.disk).write(metadata, &vec![0; 1 << 20]).unwrap();
        node.crash(false);
        node.open().unwrap();
        verify(&node, "db", 0..7);
        if is_finished {
            break;
        }
    }
}

#[test]
fn pool_needs_nothing_outside_its_allocation() {
    for has_label in [true, false] {
        let (mut node, pool) = populated(2, has_label);
        let used = used_blocks(&pool);
        let log_and_zeroed_blocks = if has_label { (5 << 20) / 4096 } else { 0 };
        assert!(used.len() < 200 + log_and_zeroed_blocks, "{} blocks", used.len());

        let io = node.handle(&*node.disk);
        for offset in (0..32 << 20).step_by(4096).filter(|offset| !used.contains(offset)) {
            io.write(offset, &[0xee; 4096]).unwrap();
        }
        node.crash(false);

        let mut pool = node.open().unwrap();
        node.edit(&mut pool, &new_volume("logs", 1 << 30)).unwrap();
        fill(&node, "logs", 0..5);
        pool.update_lvm_metadata(&mut node.target).unwrap();
        verify(&node, "db", 0..5);
        verify(&node, "logs", 0..5);
    }
}

#[test]
fn full_pool_overwrites_only_what_is_no_longer_shared() {
    let (mut node, mut pool) = populated(2, true);
    let volume = node.volume("db");
    let mut chunks = 5..;
    let mut fill_pool = || chunks.find(|chunk| volume.write(chunk * CHUNK, &[9; 4096]).is_err());

    fill_pool();
    assert_eq!(volume.write(0, &[7; 4096]).unwrap_err().kind, IoErrorKind::NoSpace);

    node.edit(&mut pool, &Edit::PurgeSnapshot(snapshot_name("db", "first"))).unwrap();
    fill_pool();
    volume.write(0, &[7; 4096]).and_then(|()| volume.flush()).unwrap();

    node.crash(true);
    node.open().unwrap();
    assert_eq!(*node.volume("db").read(0, 4096).unwrap(), [7; 4096]);
    verify(&node, "db", 1..5);
}

#[test]
fn label_does_not_claim_a_reformatted_disk() {
    let (node, _pool) = populated(2, true);
    let io = node.handle(&*node.disk);

    io.write(0, &[1; 8192]).unwrap();
    assert_eq!(layout::probe(&io).unwrap(), DiskContents::Other);
}

#[test]
fn superblock_copy_catches_up_after_an_interrupted_commit() {
    let (mut node, pool) = populated(2, true);
    let io = node.handle(&*node.disk);
    let [first, second, ..] = pool.storage.thin().areas.each().map(|ranges| ranges[0].start);

    let stale = io.read(second, 4096).unwrap();
    fill(&node, "db", 5..7);
    io.write(second, &stale).unwrap();
    node.crash(false);
    node.open().unwrap();

    node.handle(&*node.disk).write(first, &[0x5a; 4096]).unwrap();
    node.crash(false);
    node.open().unwrap();
    verify(&node, "db", 0..7);
}

#[test]
fn resync_covers_the_labels_of_an_interrupted_upgrade() {
    let (mut node, mut pool) = populated(2, false);
    pool.upgrade(false, &mut node.target).unwrap();

    for offset in checksums::LABEL_OFFSETS {
        node.handle(&*node.disk).write(offset, &[0; 4096]).unwrap();
    }
    node.crash(false);

    let pool = node.open().unwrap();
    let used = used_blocks(&pool);
    assert!(pool.labels().is_empty());
    assert!(checksums::LABEL_OFFSETS.iter().all(|offset| used.contains(offset)));
}
