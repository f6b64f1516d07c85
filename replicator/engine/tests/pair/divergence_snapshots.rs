//! Tests divergence snapshots: both nodes write while disconnected, and one of them discards its data.

use std::path::Path;

use reactor::BlockingDevice;
use replicator_engine::api::{DeviceRange, DiffRequest, DivergedWrites, DivergenceSnapshot};
use replicator_formats::conf::options::{AfterSb0Pri, NetOptions};
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, TransportFamily};

use super::{TestNode, ports, synced};

const MIB: u64 = 1 << 20;

impl TestNode {
    fn connect_with_policy(&self, ports: [u16; 2], discard_my_data: bool, after_sb_0pri: AfterSb0Pri) {
        let address = |port| HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port };
        self.call_ok(&ReplicatorRequest::Connect {
            resource: "r0".into(),
            local: address(ports[0]),
            peer: address(ports[1]),
            options: NetOptions { after_sb_0pri, ..NetOptions::default() },
            discard_my_data,
            tentative: false,
        });
    }

    pub fn disconnect(&self, ports: [u16; 2]) {
        let [local, peer] =
            ports.map(|port| HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port });
        self.call_ok(&ReplicatorRequest::Disconnect { local, peer, force: false });
    }

    /// Promotes the node, writes `byte` to `ranges`, and demotes the node again.
    fn write_as_primary(&self, ranges: &[(u64, u64)], byte: u8) {
        self.device(DeviceAction::Primary { force: false });
        let device = self.open();

        for &(offset, len) in ranges {
            device.write(offset, &vec![byte; len as usize], false).unwrap();
        }

        device.flush().unwrap();
        drop(device);
        self.device(DeviceAction::Secondary);
    }

    fn diverged_writes(&self) -> DivergedWrites {
        let wanted = DiffRequest { resource: "r0".into(), volume: Some(0) };
        self.replicator.local_diverged_writes(&wanted).unwrap().remove(0)
    }

    fn snapshots(&self) -> Vec<DivergenceSnapshot> {
        self.replicator.list_divergence_snapshots().unwrap().snapshots
    }

    fn read_snapshot(&self, snapshot: &DivergenceSnapshot) -> Vec<u8> {
        let device = BlockingDevice::open(self.registry.get(&snapshot.device).unwrap()).unwrap();
        let mut all = Vec::new();

        for at in (0..snapshot.size_bytes).step_by(MIB as usize) {
            all.extend_from_slice(&device.read(at, MIB.min(snapshot.size_bytes - at) as usize).unwrap());
        }
        all
    }
}

/// Returns two nodes with identical data, both in StandAlone.
fn standalone_pair(dir: &Path) -> ([TestNode; 2], [u16; 2]) {
    let a = TestNode::start(dir, 0);
    let b = TestNode::start(dir, 1);
    let [one, two] = ports();
    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("both disks are up to date", synced);
    a.write_as_primary(&[(0, 40 * MIB)], 9);
    a.disconnect([one, two]);
    b.disconnect([two, one]);

    ([a, b], [one, two])
}

#[test]
fn diverged_writes_are_listed_while_both_nodes_are_standalone() {
    let dir = tempfile::tempdir().unwrap();
    let ([a, b], _) = standalone_pair(dir.path());
    assert_eq!((a.diverged_writes().bytes, a.diverged_writes().ranges), (0, vec![]));

    a.write_as_primary(&[(0, 8192), (MIB, 4096)], 1);
    b.write_as_primary(&[(4096, 4096), (30 * MIB, 3 * MIB)], 2);

    let on_a = a.diverged_writes();
    let on_b = b.diverged_writes();
    let ranges =
        |written: &DivergedWrites| written.ranges.iter().map(|r| (r.offset, r.bytes)).collect::<Vec<_>>();

    assert_eq!(ranges(&on_a), [(0, 8192), (MIB, 4096)]);
    assert_eq!(
        on_b.ranges,
        [(4096, 4096), (30 * MIB, 3 * MIB)].map(|(offset, bytes)| DeviceRange { offset, bytes })
    );
    assert_eq!((on_a.bytes, on_b.bytes), (12_288, 4096 + 3 * MIB));
    assert!(
        on_a.common_generation == on_b.common_generation && on_a.generation != on_b.generation,
        "{on_a:?} {on_b:?}"
    );

    let wrong = |resource: &str, volume| {
        let wanted = DiffRequest { resource: resource.into(), volume };
        a.replicator.local_diverged_writes(&wanted).unwrap_err().to_string()
    };

    assert!(
        wrong("r1", None).contains("resource r1 does not exist")
            && wrong("r0", Some(7)).contains("its volumes are: 0")
    );

    a.stop();
    b.stop();
}

#[test]
fn disconnected_writes_with_checksums_preserve_the_divergence_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let ([a, b], [one, two]) = standalone_pair(dir.path());
    a.write_as_primary(&[(0, 4096)], 1);
    b.write_as_primary(&[(0, 4096)], 2);
    a.connect_with_policy([one, two], false, AfterSb0Pri::Disconnect);
    b.connect_with_policy([two, one], true, AfterSb0Pri::Disconnect);

    for node in [&a, &b].iter() {
        node.wait_for("the resync", synced);
    }

    b.disconnect([two, one]);
    b.replicator.set_checksum_dir(dir.path().join("checksums"));
    b.replicator.integrity(b.minor, scrub::IntegrityAction::Enable(None)).unwrap();
    b.write_as_primary(&[(10 * MIB, 4096)], 3);
    assert_eq!(b.read_snapshot(&b.snapshots()[0])[10 << 20], 9);

    a.stop();
    b.stop();
}

#[test]
fn restart_during_resync_preserves_the_divergence_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let ([a, b], [one, two]) = standalone_pair(dir.path());
    a.write_as_primary(&[(2 * MIB, 30 * MIB)], 1);
    b.write_as_primary(&[(20 * MIB, 5 * MIB), (50 * MIB, 4096)], 2);
    let settings =
        vec![("c-plan-ahead".to_owned(), "0".to_owned()), ("resync-rate".to_owned(), "4M".to_owned())];
    b.call_ok(&ReplicatorRequest::DiskOptions {
        minor: 1,
        changes: OptionChanges { set_defaults: false, settings },
    });
    a.connect_with_policy([one, two], false, AfterSb0Pri::Disconnect);
    b.connect_with_policy([two, one], true, AfterSb0Pri::Disconnect);
    b.wait_for("a part of the resync", |_| b.snapshots().iter().any(|snapshot| snapshot.copied_bytes > MIB));
    let snapshot = b.snapshots().remove(0);
    assert!(snapshot.is_complete && snapshot.diverged_bytes >= 5 * MIB + 4096, "{snapshot:?}");
    let before = b.read_snapshot(&snapshot);
    b.stop();

    let b = TestNode::start(dir.path(), 1);
    assert!(b.read_snapshot(&b.snapshots()[0]) == before, "the restart changed the snapshot");
    b.connect([two, one], false);
    b.wait_for("the rest of the resync", synced);
    let all = b.snapshots();
    assert!(all.len() == 1 && all[0].is_complete && all[0].copied_bytes >= 30 * MIB, "{all:?}");
    assert!(a.bytes(0, 60 << 20) == b.bytes(0, 60 << 20), "the disks differ although the nodes are in sync");
    // Later writes do not change the snapshot either.
    a.write_as_primary(&[(0, 60 * MIB)], 3);
    let mut expected = vec![0; snapshot.size_bytes as usize];
    for (from, to, byte) in [(0, 40 * MIB, 9), (20 * MIB, 25 * MIB, 2), (50 * MIB, 50 * MIB + 4096, 2)] {
        expected[from as usize..to as usize].fill(byte);
    }
    assert!(before == expected && b.read_snapshot(&all[0]) == expected);

    b.replicator.delete_divergence_snapshot(1).unwrap();
    assert!(
        b.snapshots().is_empty()
            && b.registry.get(&snapshot.device).is_none()
            && !Path::new(&snapshot.file).exists()
    );
    assert!(
        b.replicator
            .delete_divergence_snapshot(1)
            .unwrap_err()
            .to_string()
            .contains("divergence snapshot 1 does not exist")
    );
    a.write_as_primary(&[(0, MIB)], 4);
    assert_eq!(b.bytes(0, 4096), [4; 4096]);
    a.stop();
    b.stop();
}

#[test]
fn snapshot_that_missed_disk_writes_never_returns_newer_data() {
    let dir = tempfile::tempdir().unwrap();
    let ([a, b], [one, two]) = standalone_pair(dir.path());
    let least = AfterSb0Pri::DiscardLeastChanges;
    a.write_as_primary(&[(0, 2 * MIB)], 1);
    b.write_as_primary(&[(0, MIB)], 2);
    a.connect_with_policy([one, two], false, least);
    b.connect_with_policy([two, one], false, least);
    b.wait_for("the resync", synced);
    assert!(b.snapshots()[0].is_complete);
    b.stop();

    let snapshot_dir = dir.path().join("kept1");
    let away = dir.path().join("away");
    std::fs::rename(&snapshot_dir, &away).unwrap();
    let b = TestNode::start(dir.path(), 1);
    let problems = b.replicator.list_divergence_snapshots().unwrap().problems;
    assert!(problems.len() == 1 && problems[0].contains("refers to divergence snapshots"), "{problems:?}");
    b.connect_with_policy([two, one], false, least);
    b.wait_for("the connection", synced);
    a.write_as_primary(&[(10 * MIB, MIB)], 3);
    b.stop();

    let _ = std::fs::remove_dir_all(&snapshot_dir);
    std::fs::rename(&away, &snapshot_dir).unwrap();
    for _ in 0..2 {
        let b = TestNode::start(dir.path(), 1);
        let snapshot = b.snapshots().remove(0);
        assert!(snapshot.is_copy_stopped && !snapshot.is_complete, "{snapshot:?}");

        let device = BlockingDevice::open(b.registry.get(&snapshot.device).unwrap()).unwrap();
        assert_eq!(device.read(0, 4096).unwrap()[..], [2; 4096], "copied blocks must stay readable");
        assert!(device.read(10 * MIB, 4096).is_err() && device.read(30 * MIB, 4096).is_err());

        b.stop();
    }
    a.stop();
}

#[test]
fn snapshot_is_incomplete_if_a_later_one_it_needs_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let ([a, mut b], [one, two]) = standalone_pair(dir.path());
    let least = AfterSb0Pri::DiscardLeastChanges;

    for round in 1..=2 {
        a.write_as_primary(&[(0, 2 * MIB)], 10 + round);
        b.write_as_primary(&[(u64::from(round) * 10 * MIB, MIB)], round);
        a.connect_with_policy([one, two], false, least);
        b.connect_with_policy([two, one], false, least);
        b.wait_for("the resync", synced);
        a.disconnect([one, two]);
        b.disconnect([two, one]);
    }

    assert!(b.replicator.delete_divergence_snapshot(2).unwrap_err().to_string().contains("drop 1` first"));
    let before = b.read_snapshot(&b.snapshots()[0]);

    for exists in [true, false] {
        b.stop();
        if !exists {
            std::fs::remove_file(dir.path().join("kept1/2")).unwrap();
        }

        b = TestNode::start(dir.path(), 1);
        let first = b.snapshots().remove(0);
        assert_eq!((first.id, first.is_complete), (1, exists));

        if exists {
            assert!(b.read_snapshot(&first) == before);
        }
    }

    a.stop();
    b.stop();
}

#[test]
fn auto_recovery_takes_a_snapshot_and_resyncs_even_if_that_fails() {
    let dir = tempfile::tempdir().unwrap();
    let ([a, b], [one, two]) = standalone_pair(dir.path());
    a.write_as_primary(&[(0, 2 * MIB)], 1);
    b.write_as_primary(&[(0, 4096)], 2);
    let least = AfterSb0Pri::DiscardLeastChanges;
    a.connect_with_policy([one, two], false, least);
    b.connect_with_policy([two, one], false, least);
    b.wait_for("the resync", synced);
    let all = b.snapshots();
    assert!(all.len() == 1 && a.snapshots().is_empty(), "{all:?}");
    assert!(b.read_snapshot(&all[0])[..8192] == [[2; 4096], [9; 4096]].concat());

    // Repeat the split brain, with a file in place of the snapshot directory.
    a.disconnect([one, two]);
    b.disconnect([two, one]);
    a.write_as_primary(&[(0, 4096)], 3);
    b.write_as_primary(&[(0, 2 * MIB)], 4);
    assert!(!dir.path().join("kept0").exists());
    std::fs::write(dir.path().join("kept0"), "").unwrap();
    a.connect_with_policy([one, two], false, least);
    b.connect_with_policy([two, one], false, least);
    a.wait_for("the resync", synced);
    assert_eq!(a.bytes(0, 4096), [4; 4096]);
    let listing = a.replicator.list_divergence_snapshots().unwrap();
    assert!(listing.snapshots.is_empty() && listing.problems[0].contains("is NOT retained"), "{listing:?}");
    assert!(b.read_snapshot(&all[0])[..8192] == [[2; 4096], [9; 4096]].concat());
    a.stop();
    b.stop();
}
