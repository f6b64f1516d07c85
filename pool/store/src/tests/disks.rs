//! Pools on several disks, and the offline check.

use super::redundancy::{fill, populated, verify};
use super::*;
use crate::{CheckReport, OfflinePool, Salvage};

/// Collects the blocks of the volume db.
#[derive(Default)]
struct Salvaged(BTreeMap<u64, Vec<u8>>);

impl Salvage for Salvaged {
    fn begin(&mut self, name: &str, _: Option<u64>) -> PoolResult<bool> {
        Ok(name == "db")
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> PoolResult {
        self.0.insert(offset, data.to_vec());
        Ok(())
    }

    fn progress(&mut self, _: u64) {}
}

fn check(node: &Node) -> (CheckReport, Salvaged) {
    let disks = node.disks().map(|disk| node.member(disk).io).collect();
    let mut salvaged = Salvaged::default();

    (
        OfflinePool::open(disks, &|slots| node.target.unlock(slots)).unwrap().check(&mut salvaged).unwrap(),
        salvaged,
    )
}

fn on_three_disks() -> (Node, OpenPool) {
    let (mut node, mut pool) = populated(2, true);
    node.add_disk(&mut pool);
    node.add_disk(&mut pool);
    fill(&node, "db", 5..125);
    pool.update_lvm_metadata(&mut node.target).unwrap();

    (node, pool)
}

#[test]
fn sequential_writes_spread_over_all_disks() {
    let (mut node, pool) = on_three_disks();

    for index in 0..3 {
        let (used, _) = pool.allocation(index, 20 << 20, 100).unwrap();
        let used = crate::ranges::subtract(used, pool.storage.thin().areas.log.clone());

        // Each chunk has one valid block. The first disk also has the metadata.
        let chunks = crate::ranges::total_bytes(&used) / 4096;
        assert!((25..110).contains(&chunks), "disk {index} has {chunks} chunks");
    }

    node.crash(true);
    node.open().unwrap();
    verify(&node, "db", 0..125);
}

#[test]
fn pool_opens_only_with_all_disks_in_order() {
    let (mut node, _pool) = on_three_disks();
    node.crash(false);

    node.further_disks.reverse();
    assert!(node.open().is_err());

    let last = node.further_disks.remove(0);
    assert!(node.open().is_err());

    node.further_disks.push(last);
    node.open().unwrap();
}

#[test]
fn check_tells_repairable_damage_from_lost_data() {
    let (node, pool) = on_three_disks();
    let (report, salvaged) = check(&node);
    assert!(report.is_clean(), "{report:?}");
    assert_eq!((report.objects, salvaged.0.len()), (2, 125));

    let io = node.handle(&*node.disk);
    io.write(pool.storage.thin().areas.metadata[0].start, &[0x5a; 4096]).unwrap();
    io.write(checksums::LABEL_OFFSETS[0], &[0x5a; 4096]).unwrap();
    let (report, salvaged) = check(&node);
    assert_eq!(
        (report.repairable.len(), report.problems.len(), report.lost.len(), salvaged.0.len()),
        (2, 0, 0, 125)
    );
}

#[test]
fn salvage_without_one_disk_returns_the_rest() {
    let (mut node, _pool) = on_three_disks();
    node.further_disks.pop();

    let (report, salvaged) = check(&node);
    let lost = report.lost.iter().filter(|lost| lost.volume.as_deref() == Some("db"));
    assert_eq!(report.problems[0], "disk 2 is missing");
    assert_eq!(lost.map(|lost| lost.bytes / 4096).sum::<u64>() + salvaged.0.len() as u64, 125);
    assert!(salvaged.0.len() > 60);
    for (offset, data) in salvaged.0 {
        assert_eq!(data[..4096], [(offset / CHUNK) as u8 + 1; 4096]);
    }
}
