//! Tests disks that are replaced, that grow, or that are reattached by a new daemon.

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use block::{FencedReads, Gate, GateState, GatedDevice};
use reactor::{FileDevice, FileOptions};
use replicator_engine::cluster::ReplicaEvent;
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::options::DiskOptions;
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use replicator_formats::ondisk::{LogStripes, MetadataLayout, MetadataLocation};
use testkit::wait::{wait_for, wait_for_value};

use super::{SIZE, TestNode, create_at, create_with, handler, mock_clusters, ports, synced};

#[test]
fn replacement_disk_gets_a_full_resync_at_equal_or_larger_size() {
    let dir = tempfile::tempdir().unwrap();
    let [one, two] = ports();
    let a = TestNode::start(dir.path(), 0);
    a.device(DeviceAction::Primary { force: true });
    a.connect([one, two], false);
    a.open().write(1 << 20, &[7; 4096], false).unwrap();

    for more in [0, 1 << 20, 128 << 20] {
        create_with(&dir.path().join("disk1"), SIZE + more);
        let b = TestNode::start(dir.path(), 1);
        b.connect([two, one], false);
        a.wait_for("the nodes are in sync", synced);
        assert_eq!(b.bytes(1 << 20, 4096), [7; 4096]);

        b.stop();
        a.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));
    }

    a.stop();
}

#[test]
fn resync_keeps_a_sparse_volume_sparse() {
    let dir = tempfile::tempdir().unwrap();
    let one = dir.path().join("disk0");
    let two = dir.path().join("disk1");
    let [first, second] = ports();
    let a = TestNode::start(dir.path(), 0);

    a.device(DeviceAction::Primary { force: true });
    let device = a.open();

    for block in (1u64..200).step_by(3) {
        device.write(block * 4096, &[block as u8; 4096], false).unwrap();
    }

    device.flush().unwrap();
    a.connect([first, second], false);

    let b = TestNode::start(dir.path(), 1);
    b.connect([second, first], false);
    a.wait_for("the nodes are in sync", synced);
    assert_eq!(b.bytes(4096, 4096), [1; 4096]);

    let data = |path: &std::path::Path| {
        let file = std::fs::File::open(path).unwrap();
        let is_data = |block: &u64| {
            let mut bytes = [0; 4096];
            file.read_exact_at(&mut bytes, block * 4096).unwrap();
            bytes != [0; 4096]
                || rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(block * 4096)).ok()
                    == Some(block * 4096)
        };

        (0..200).filter(is_data).collect::<Vec<u64>>()
    };

    assert_eq!(data(&two), data(&one));
    a.stop();
    b.stop();
}

#[test]
fn peer_cannot_be_promoted_during_resize() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    let device = a.open();
    let finished = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let takes = scope.spawn(|| {
            while !finished.load(Ordering::Relaxed) {
                let action = DeviceAction::Primary { force: false };
                let reply = b.call(&ReplicatorRequest::Device { minor: b.minor, action });
                assert_eq!(reply.code, 11, "{reply:?}");
            }
        });

        for more in 1..3 {
            let disk = std::fs::File::options().write(true).open(&a.disk).unwrap();
            disk.set_len(SIZE + (more << 20)).unwrap();
            a.device(DeviceAction::Resize {
                size_sectors: 0,
                assume_peer_has_space: false,
                assume_clean: false,
            });

            device.write(1 << 20, &[7; 4096], true).unwrap();
        }

        finished.store(true, Ordering::Relaxed);
        takes.join().unwrap();
    });

    a.stop();
    b.stop();
}

#[test]
fn restart_after_resync_copies_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, [one, two]) = TestNode::two(dir.path());
    let layout = MetadataLayout::new(MetadataLocation::Internal, SIZE, LogStripes::default()).unwrap();

    for node in [&a, &b] {
        let bitmap = || node.bytes(layout.bitmap, layout.bitmap_bytes as usize);
        wait_for("a clean bitmap on disk", || bitmap().iter().all(|byte| *byte == 0));
    }

    let disk = b.disk.clone();
    b.stop();
    a.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));

    // This marker would be overwritten if the block were copied.
    let file = FileDevice::open_at_startup(&disk, &FileOptions::default(), Instant::now()).unwrap();
    drop(file);
    std::fs::File::options().write(true).open(&disk).unwrap().write_all_at(&[9; 4096], 10 << 20).unwrap();

    let b = TestNode::start(dir.path(), 1);
    b.connect([two, one], false);

    for node in [&a, &b] {
        node.wait_for("the nodes are connected", synced);
    }

    assert_eq!(b.bytes(10 << 20, 4096), [9; 4096]);
    a.stop();
    b.stop();
}

#[test]
fn crashed_primary_resumes_without_its_peer() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, [one, two]) = TestNode::two(dir.path());
    a.open().write(10 << 20, &[1; 4096], true).unwrap();

    let settings =
        vec![("c-plan-ahead".to_owned(), "0".to_owned()), ("resync-rate".to_owned(), "400k".to_owned())];
    a.call_ok(&ReplicatorRequest::DiskOptions {
        minor: 0,
        changes: OptionChanges { set_defaults: false, settings },
    });

    let config = a.replicator.persisted_config();
    a.stop();
    b.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));

    let a = TestNode::without_resources(dir.path(), 0);
    assert_eq!(a.replicator.restore(&config), []);

    a.wait_for("the resync", |s| s.contains("SyncTarget") && s.contains("role:Primary"));
    b.stop();
    a.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));

    let device = a.open();
    assert_eq!(device.read(10 << 20, 4096).unwrap()[..], [1; 4096]);

    device.write(20 << 20, &[2; 4096], true).unwrap();
    let b = TestNode::start(dir.path(), 1);
    b.connect([two, one], false);

    for node in [&a, &b] {
        node.wait_for("the nodes are in sync", synced);
    }

    assert_eq!(b.bytes(20 << 20, 4096), [2; 4096]);
    a.stop();
    b.stop();
}

#[test]
fn device_can_be_grown_while_the_peer_is_disconnected() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, [one, two]) = TestNode::two(dir.path());
    b.disconnect([two, one]);
    a.wait_for("the peer is gone", |status| status.contains("connection:Connecting"));

    let grow = |node: &TestNode, assume_peer_has_space| {
        node.device(DeviceAction::Resize { size_sectors: 0, assume_peer_has_space, assume_clean: false });
    };
    let size = || a.registry.get("/dev/drbd0").unwrap().geometry().size_bytes;

    for node in [&a, &b] {
        let disk = std::fs::File::options().write(true).open(&node.disk).unwrap();
        disk.set_len(SIZE + (32 << 20)).unwrap();
        grow(node, false);
    }

    assert!(size() < SIZE);
    grow(&a, true);
    a.wait_for("the device grows", |_| size() > SIZE + (31 << 20));
    a.open().write(SIZE + (16 << 20), &[7; 4096], true).unwrap();
    b.connect([two, one], false);

    for node in [&a, &b] {
        node.wait_for("the nodes are in sync", synced);
    }

    assert_eq!(b.bytes(SIZE + (16 << 20), 4096), [7; 4096]);
    a.stop();
    b.stop();
}

#[test]
fn failed_disk_is_outdated_when_reattached_after_reboot() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Arc::new(Gate::new(FencedReads::Refused));
    assert!(gate.set(GateState::Open { epoch: 1 }));

    let metadata = dir.path().join("metadata");
    create_at(&metadata, 1 << 20, MetadataLocation::Flexible, SIZE / 512);

    let start = || {
        let [cluster, _] = mock_clusters();
        cluster.key.store(0, Ordering::Release);

        let a = TestNode::of_cluster(dir.path(), 0, cluster.clone(), Arc::new(handler));
        let file = FileDevice::open_at_startup(&a.disk, &FileOptions::default(), Instant::now()).unwrap();
        a.registry.insert("/dev/bad", Arc::new(GatedDevice::new(Arc::new(file), Arc::clone(&gate)))).unwrap();

        (a.attached_on("/dev/bad".into(), MetaDisk::Dedicated(metadata.display().to_string())), cluster)
    };

    // The peer's disk is larger, because it holds its metadata internally.
    create_with(&dir.path().join("disk1"), SIZE + (1 << 20));
    let (a, cluster) = start();
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.device(DeviceAction::Primary { force: true });
    a.connect([one, two], false);
    b.connect([two, one], false);

    for node in [&a, &b] {
        node.wait_for("the nodes are in sync", synced);
    }

    let device = a.open();
    device.write(0, &[1; 4096], true).unwrap();
    assert!(gate.set(GateState::Fenced { epoch: 2 }));

    device.write(0, &[2; 4096], true).unwrap();
    assert_eq!(device.read(0, 4096).unwrap()[..], [2; 4096]);

    cluster.wait_for_event(&ReplicaEvent::DiskFailed { minor: 0 });
    a.replicator.remove_persisted_disk(0);

    let config = a.replicator.persisted_config();
    a.stop();
    b.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));

    // The next daemon uses the peer's disk, and announces the device once that disk is available.
    let [cluster, _] = mock_clusters();
    cluster.key.store(0, Ordering::Release);

    let a = TestNode::of_cluster(dir.path(), 0, cluster.clone(), Arc::new(handler));
    assert_eq!(a.replicator.restore(&config), []);

    cluster.wait_for_event(&ReplicaEvent::DeviceReady { minor: 0 });
    let size = |node: &TestNode| node.registry.get(&format!("/dev/drbd{}", node.minor)).unwrap().geometry();
    assert_eq!(size(&a).size_bytes, size(&b).size_bytes);
    assert_eq!(a.open().read(0, 4096).unwrap()[..], [2; 4096]);

    a.stop();

    // After a reboot, the configuration attaches the failed disk again.
    assert!(gate.set(GateState::Open { epoch: 3 }));
    let (a, _) = start();
    assert_eq!(a.device(DeviceAction::DiskState), "Outdated/DUnknown\n");
    assert_eq!(
        a.call(&ReplicatorRequest::Device { minor: 0, action: DeviceAction::Primary { force: false } }).code,
        17
    );

    a.connect([one, two], false);
    for node in [&a, &b] {
        node.wait_for("the nodes are in sync", synced);
    }

    assert_eq!(a.bytes(0, 4096), [2; 4096]);
    a.stop();
    b.stop();
}

#[test]
fn primary_detaches_a_hung_disk() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Arc::new(Gate::new(FencedReads::Refused));
    assert!(gate.set(GateState::Open { epoch: 1 }));

    let a = TestNode::without_resources(dir.path(), 0);
    let file = FileDevice::open(&a.disk, FileOptions::default()).unwrap();
    a.registry.insert("/dev/slow", Arc::new(GatedDevice::new(Arc::new(file), Arc::clone(&gate)))).unwrap();

    let a = a.attached_to("/dev/slow".into(), DiskOptions::default());
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();
    a.device(DeviceAction::Primary { force: true });
    a.connect([one, two], false);
    b.connect([two, one], false);

    for node in [&a, &b] {
        node.wait_for("the nodes are in sync", synced);
    }

    // Put the extent in the activity log, so that later writes reach the peer even though the local disk hangs.
    a.open().write(0, &[3; 4096], false).unwrap();
    assert!(gate.set(GateState::Frozen { epoch: 2 }));

    std::thread::scope(|scope| {
        let writer = &a;
        let reader = &a;
        scope.spawn(move || {
            let device = writer.open();
            device.write(0, &[1; 4096], false).unwrap();
            device.flush().unwrap();
        });

        let reads = scope.spawn(move || reader.open().read(8192, 4096).unwrap()[..] == [0; 4096]);
        b.wait_for("the write", |_| b.bytes(0, 4096) == [1; 4096]);
        a.call_ok(&ReplicatorRequest::Detach { minor: 0, force: true });
        assert!(reads.join().unwrap());
    });

    let device = a.open();
    device.write(4096, &[2; 4096], true).unwrap();
    assert_eq!(device.read(0, 8192).unwrap()[..], [[1; 4096], [2; 4096]].concat());

    a.wait_for("the node is diskless", |s| s.contains("disk:Diskless"));

    // The disk's stalled requests complete, and it is resynced with the writes that it missed.
    assert!(gate.set(GateState::Open { epoch: 3 }));
    let disk = "/dev/slow".to_owned();
    let meta_disk = MetaDisk::Internal;
    let options = DiskOptions::default();

    a.call_ok(&ReplicatorRequest::Attach { minor: 0, disk, meta_disk, options });
    for node in [&a, &b] {
        node.wait_for("the nodes are in sync", synced);
    }

    assert_eq!(a.bytes(0, 8192), b.bytes(0, 8192));
    a.stop();
    b.stop();
}

#[test]
fn diskless_primary_waits_for_a_restarting_peer() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, [one, two]) = TestNode::two(dir.path());
    a.call_ok(&ReplicatorRequest::Detach { minor: 0, force: false });
    b.stop();
    a.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));

    std::thread::scope(|scope| {
        let node = &a;
        let write = scope.spawn(move || node.open().write(0, &[1; 4096], true));
        let b = TestNode::start(dir.path(), 1);
        b.connect([two, one], false);
        write.join().unwrap().unwrap();
        assert_eq!(b.bytes(0, 4096), [1; 4096]);

        b.stop();
    });

    // If the peer stays away, requests eventually fail.
    assert!(a.open().read(0, 4096).is_err());
    a.stop();
}

#[test]
fn device_grows_on_resize_once_both_disks_have_grown() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    let size = || a.registry.get("/dev/drbd0").unwrap().geometry().size_bytes;
    let resize = || {
        a.device(DeviceAction::Resize { size_sectors: 0, assume_peer_has_space: false, assume_clean: false })
    };

    for node in [&a, &b] {
        let disk = std::fs::File::options().write(true).open(&node.disk).unwrap();
        disk.set_len(SIZE + (32 << 20)).unwrap();
        resize();

        for node in [&a, &b] {
            node.wait_for("the nodes are in sync", synced);
        }

        assert!(node.minor == 1 || size() < SIZE);
    }

    a.wait_for("the device grows", |_| size() > SIZE + (31 << 20));
    a.stop();
    b.stop();
}

#[test]
fn connection_is_established_once_its_address_becomes_available() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, [one, _]) = TestNode::two(dir.path());
    let config = a.replicator.persisted_config();
    a.stop();

    // The kernel may still hold the listener.
    let taken = wait_for_value("the port is free", || std::net::TcpListener::bind(("127.0.0.1", one)).ok());
    let a = TestNode::without_resources(dir.path(), 0);
    assert_eq!(a.replicator.restore(&config), []);

    drop(taken);
    for node in [&a, &b] {
        node.wait_for("the nodes are connected", synced);
    }

    a.stop();
    b.stop();
}

#[test]
fn undersized_disk_is_rejected_and_io_continues_on_the_peer() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    let device = a.open();
    device.write(SIZE - (2 << 20), &[7; 4096], true).unwrap();
    a.call_ok(&ReplicatorRequest::Detach { minor: 0, force: false });

    let attach = |bytes: u64| {
        let disk = dir.path().join(format!("disk of {bytes}"));
        create_with(&disk, bytes);

        let disk = disk.display().to_string();
        let options = DiskOptions::default();
        a.call(&ReplicatorRequest::Attach { minor: 0, disk, meta_disk: MetaDisk::Internal, options })
    };

    let reply = attach(SIZE / 2);
    assert!(reply.stderr.contains("(111)"), "{reply:?}");
    assert_eq!(device.read(SIZE - (2 << 20), 4096).unwrap()[..], [7; 4096]);
    assert_eq!(attach(SIZE).code, 0);

    for node in [&a, &b] {
        node.wait_for("the nodes are in sync", synced);
    }

    assert_eq!(a.bytes(SIZE - (2 << 20), 4096), [7; 4096]);
    a.stop();
    b.stop();
}

#[test]
fn only_good_disk_stays_attached_after_resync_read_error() {
    let dir = tempfile::tempdir().unwrap();
    let metadata = dir.path().join("metadata");
    create_at(&metadata, 1 << 20, MetadataLocation::Flexible, SIZE / 512);

    let a = TestNode::without_resources(dir.path(), 0);

    // The engine does not watch the size of a registered device, so truncating its file only causes read errors.
    let file = FileDevice::open(&a.disk, FileOptions::default()).unwrap();
    a.registry.insert("flaky", Arc::new(file)).unwrap();

    let a = a.attached_on("flaky".into(), MetaDisk::Dedicated(metadata.display().to_string()));
    a.device(DeviceAction::Primary { force: true });

    let device = a.open();
    device.write(1 << 20, &[7; 4096], true).unwrap();

    // Make the end of the disk unreadable.
    std::fs::File::options().write(true).open(&a.disk).unwrap().set_len(SIZE - (4 << 20)).unwrap();
    create_with(&dir.path().join("disk1"), SIZE + (1 << 20));

    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();
    a.connect([one, two], false);
    b.connect([two, one], false);
    b.wait_for("all readable blocks are resynced", |s| {
        s.contains("done:93.75") && s.contains("disk:Inconsistent")
    });
    a.wait_for("the disk stays attached", |s| {
        s.contains("disk:UpToDate") && s.contains("peer-disk:Inconsistent")
    });

    for _ in 0..2 {
        assert_eq!(device.read(1 << 20, 4096).unwrap()[..], [7; 4096]);
        device.write(2 << 20, &[8; 4096], true).unwrap();
    }

    assert_eq!(b.bytes(1 << 20, 4096), [7; 4096]);

    // The disk recovers.
    std::fs::File::options().write(true).open(&a.disk).unwrap().set_len(SIZE).unwrap();
    a.wait_for("the resync resumes automatically", synced);
    a.stop();
    b.stop();
}

#[test]
fn users_are_revoked_if_the_only_disk_fails_with_unflushed_writes() {
    let dir = tempfile::tempdir().unwrap();
    let [cluster, _] = mock_clusters();
    let gate = Arc::new(Gate::new(FencedReads::Refused));
    let node = TestNode::of_cluster(dir.path(), 0, cluster.clone(), Arc::new(handler));
    let file = FileDevice::open_at_startup(&node.disk, &FileOptions::default(), Instant::now()).unwrap();

    node.registry.insert("/dev/bad", Arc::new(GatedDevice::new(Arc::new(file), Arc::clone(&gate)))).unwrap();
    let node = node.attached_on("/dev/bad".into(), MetaDisk::Internal);
    node.device(DeviceAction::Primary { force: true });

    let device = node.open();
    device.write(0, &[1; 4096], false).unwrap();
    assert!(gate.set(GateState::Fenced { epoch: 2 }) && device.flush().is_err());

    cluster.wait_for_event(&ReplicaEvent::StaleUsers { minor: 0 });
    assert!(!node.replicator.persisted_config().is_primary(0) && device.read(0, 4096).is_err());

    node.stop();
}

#[test]
fn restarted_primary_without_its_disk_does_not_resume_on_older_data() {
    let dir = tempfile::tempdir().unwrap();
    let [one, two] = ports();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);

    a.device(DeviceAction::Primary { force: true });
    a.connect([one, two], false);
    b.connect([two, one], false);

    for node in [&a, &b] {
        node.wait_for("the nodes are in sync", synced);
    }

    a.replicator.remove_persisted_disk(0);
    let config = a.replicator.persisted_config();
    let [local, peer] = [two, one].map(|port| super::HostAddress {
        family: super::TransportFamily::Ipv4,
        ip: "127.0.0.1".into(),
        port,
    });

    b.call_ok(&ReplicatorRequest::Disconnect { local, peer, force: false });
    a.wait_for("the peer is gone", |status| status.contains("connection:Connecting"));
    a.open().write(0, &[1; 4096], true).unwrap();
    a.stop();

    let [cluster, _] = mock_clusters();
    cluster.key.store(0, Ordering::Release);

    let a = TestNode::of_cluster(dir.path(), 0, cluster, Arc::new(handler));
    b.connect([two, one], false);
    assert_eq!(a.replicator.restore(&config), []);

    b.wait_for("the peer has connected", |status| status.contains("peer-disk:Diskless"));
    assert_eq!(a.device(DeviceAction::Role).split('/').next(), Some("Secondary"));

    let disk = a.disk.display().to_string();
    a.call_ok(&ReplicatorRequest::Attach {
        minor: 0,
        disk,
        meta_disk: MetaDisk::Internal,
        options: DiskOptions::default(),
    });
    assert_eq!(a.open().read(0, 4096).unwrap()[..], [1; 4096]);

    a.stop();
    b.stop();
}
