//! Tests two replicators on one host, with files as disks and real sockets between them.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod added_volumes;
mod admin_leftovers;
mod attach_timeouts;
mod auto_promote;
mod backing_disks;
mod disk_caches;
mod disk_changes;
mod divergence_snapshots;
mod dual_primary;
mod encryption;
mod fence_handlers;
mod node;
mod node_failures;
mod older_data;
mod own_threads;
mod read_fast_path;
mod returning_primary;
mod services;

use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::{FencedReads, Gate, GateState, GatedDevice};
use dual_primary::mock_clusters;
use node::{HANDLER_CALLS, SIZE, TestNode, create_at, create_with, handler, ports, synced};
use reactor::{BlockingDevice, FileDevice, FileOptions};
use replicator_engine::show;
use replicator_formats::conf::options::{DiskOptions, Fencing, NetOptions};
use replicator_formats::conf::request::{DeviceAction, ReplicatorReply, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, MetaDisk, TransportFamily};
use replicator_formats::ondisk::{LogStripes, MetadataLayout, MetadataLocation, Superblock};
use testkit::wait::{wait_for, wait_for_state};

#[test]
fn writes_are_replicated_and_missed_writes_are_resynced() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    assert_eq!(a.device(DeviceAction::DiskState), "Inconsistent/Inconsistent\n");

    // The initial sync copies everything, and preserves holes.
    a.device(DeviceAction::Primary { force: true });
    a.wait_for("the first sync", synced);
    b.wait_for("the first sync", synced);

    let device = a.open();
    device.write(1 << 20, &[7; 8192], false).unwrap();
    device.write(5 << 20, &vec![8; 3 << 20], false).unwrap();
    device.flush().unwrap();
    assert_eq!(b.bytes(1 << 20, 8192), [7; 8192]);
    assert!(b.bytes(5 << 20, 3 << 20) == vec![8; 3 << 20]);

    let refused =
        b.call(&ReplicatorRequest::Device { minor: 1, action: DeviceAction::Primary { force: false } });
    assert_eq!(
        (refused.code, refused.stderr.as_str()),
        (11, "1: State change failed: (-1) Multiple primaries not allowed by config\n")
    );

    // The peer stops, and later returns.
    b.stop();
    a.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));
    device.write(2 << 20, &[9; 4096], false).unwrap();
    assert_eq!(device.read(2 << 20, 4096).unwrap()[..], [9; 4096]);

    // Write every other block, because run-length encoding does not shrink such a bitmap.
    for block in (0..4000_u64).step_by(2) {
        device.write((16 << 20) + block * 4096, &[block as u8; 4096], false).unwrap();
    }

    let b = TestNode::start(dir.path(), 1);
    b.connect([two, one], false);
    a.wait_for("the second sync", synced);
    b.wait_for("the second sync", synced);
    assert_eq!(b.bytes(2 << 20, 4096), [9; 4096]);
    assert!(b.bytes(16 << 20, 16 << 20) == a.bytes(16 << 20, 16 << 20), "not all blocks were copied");

    drop(device);
    let proc = show::proc(&a.replicator.view().unwrap());
    assert!(proc.contains(" 0: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----"), "{proc}");

    // The writes were 8 KiB, 3 MiB, 4 KiB and 2000 blocks. The first two writes and the resyncs were sent to the peer.
    let done = a.replicator.view().unwrap()[0].volumes[0].done;
    let written = (3 << 20) + 8192 + 4096 + 2000 * 4096;
    assert!(
        done.written_bytes == written && done.sent_bytes > written - (1 << 20) && done.log_writes > 0,
        "{done:?}"
    );

    a.call_ok(&ReplicatorRequest::Down { resource: "r0".into() });
    assert_events_in_order(&a);
    assert!(a.registry.names().is_empty() && a.replicator.persisted_config().requests.is_empty());

    a.stop();
    b.stop();
}

/// Checks that the event log has the expected events in order, from creation to destruction.
fn assert_events_in_order(node: &TestNode) {
    // The log still holds all events, and they have the most recent sequence numbers.
    let log = node.replicator.event_log();
    let first =
        (0..4096).map(|n| log.next() - n).take_while(|n| !log.read(*n, Duration::ZERO).is_reset).last();
    let batch = log.read(first.unwrap(), Duration::ZERO);
    let mut texts = batch.events.iter().map(|event| event.text.as_str());
    let peer = "peer-node-id:0 conn-name:peer";

    for text in [
        "create resource name:r0 role:Secondary suspended:no".to_owned(),
        "create device name:r0 volume:0 minor:0 disk:Diskless".to_owned(),
        "change device name:r0 volume:0 minor:0 disk:Inconsistent".to_owned(),
        format!("create connection name:r0 {peer} connection:Connecting role:Unknown"),
        format!("change peer-device name:r0 {peer} volume:0 replication:Established peer-disk:Inconsistent"),
        "change device name:r0 volume:0 minor:0 disk:UpToDate".to_owned(),
        format!("change peer-device name:r0 {peer} volume:0 replication:SyncSource"),
        format!("change connection name:r0 {peer} connection:Connecting"),
        "change resource name:r0 role:Secondary".to_owned(),
        "destroy resource name:r0".to_owned(),
    ] {
        let all = || batch.events.iter().map(|event| event.text.clone() + "\n").collect::<String>();
        assert!(
            texts.any(|event| event.starts_with(&text)),
            "{text} is missing or out of order in\n{}",
            all()
        );
    }
}

#[test]
fn two_primaries_see_each_others_writes() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], true);
    b.connect([two, one], true);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("both disks are up to date", synced);
    a.device(DeviceAction::Primary { force: false });
    b.device(DeviceAction::Primary { force: false });
    assert_eq!(b.device(DeviceAction::Role), "Primary/Primary\n");

    let write = |node: &TestNode, value: u8| {
        let device = node.open();
        for n in 0..200_u64 {
            device.write(n % 7 * 4096, &[value.wrapping_add(n as u8); 8192], false).unwrap();
        }
    };

    std::thread::scope(|scope| {
        scope.spawn(|| write(&a, 1));
        scope.spawn(|| write(&b, 100));
    });
    assert_eq!(a.bytes(0, 8 * 4096), b.bytes(0, 8 * 4096));

    let seen_a = a.open().read(0, 4096).unwrap();
    let seen_b = b.open().read(0, 4096).unwrap();
    assert_eq!(seen_a[..], seen_b[..]);

    a.stop();
    b.stop();
}

#[test]
fn verify_mismatches_are_repaired_and_disconnect_is_graceful() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    a.device(DeviceAction::Primary { force: false });
    a.open().write(0, &vec![1; 40_960], true).unwrap();

    // Write to the secondary's disk directly, bypassing the replicator.
    let file = std::fs::File::options().write(true).open(&b.disk).unwrap();
    file.write_all_at(&[2; 100], 12_288).unwrap();
    file.write_all_at(&[3; 5000], 9 << 20).unwrap();

    let verify = DeviceAction::Verify { start_sector: 0, stop_sector: 0 };
    a.device(verify.clone());

    let out_of_sync = |node: &TestNode| node.replicator.view().unwrap()[0].volumes[0].out_of_sync_bytes;
    a.wait_for("the verify", |s| s.contains("replication:Established"));
    b.wait_for("the verify", |s| s.contains("replication:Established"));
    assert_eq!((out_of_sync(&a), out_of_sync(&b)), (Some(3 * 4096), Some(3 * 4096)));

    a.device(DeviceAction::InvalidateRemote);
    b.wait_for("the resync", synced);
    a.wait_for("the resync", synced);
    assert_eq!((out_of_sync(&a), b.bytes(12_288, 4096)), (Some(0), vec![1; 4096]));
    assert_eq!(b.bytes(9 << 20, 8192), [0; 8192]);

    let refused = b.call(&ReplicatorRequest::Device { minor: 1, action: DeviceAction::Outdate });
    assert_eq!(refused.stderr, "1: State change failed: (-6) Refusing to be Outdated while Connected\n");

    a.device(DeviceAction::SuspendIo);
    assert!(a.replicator.view().unwrap()[0].volumes[0].state.suspended);

    a.device(DeviceAction::ResumeIo);
    let address = |port| HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port };
    b.call_ok(&ReplicatorRequest::Disconnect { local: address(two), peer: address(one), force: false });
    assert_eq!(b.device(DeviceAction::ConnectionState), "StandAlone\n");

    // The node that disconnected reconnects while its peer is between connection attempts.
    b.connect([two, one], false);
    b.wait_for("another connection", synced);
    b.call_ok(&ReplicatorRequest::Disconnect { local: address(two), peer: address(one), force: false });
    b.device(DeviceAction::Outdate);
    assert_eq!(b.device(DeviceAction::DiskState), "Outdated/DUnknown\n");

    let refused =
        b.call(&ReplicatorRequest::Device { minor: 1, action: DeviceAction::Primary { force: false } });
    assert_eq!((refused.code, &refused.stderr[..28]), (17, "1: State change failed: (-2)"));

    let refused = b.call(&ReplicatorRequest::Device { minor: 1, action: verify });
    assert!(refused.stderr.contains("Need a connection to start verify or resync"), "{refused:?}");

    a.stop();
    b.stop();
}

#[test]
fn restarted_primary_rejects_writes_if_peer_was_promoted() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    a.device(DeviceAction::Primary { force: false });

    // The first daemon shuts down cleanly, and the next one crashes.
    let mut config = a.replicator.persisted_config();
    a.replicator.disconnect_for_shutdown(Duration::from_secs(10));
    a.stop();

    for _ in 0..2 {
        let a = TestNode::without_resources(dir.path(), 0);
        assert_eq!(a.replicator.restore(&config), []);

        // This write is submitted before or during the handshake with the peer.
        a.open().write(0, &[5; 4096], false).unwrap();
        assert_eq!(
            (a.device(DeviceAction::Role), b.bytes(0, 4096)),
            ("Primary/Secondary\n".into(), vec![5; 4096])
        );

        config = a.replicator.persisted_config();
        a.stop();
    }

    b.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));
    b.device(DeviceAction::Primary { force: false });
    b.open().write(0, &[6; 4096], false).unwrap();

    let a = TestNode::without_resources(dir.path(), 0);
    assert_eq!(a.replicator.restore(&config), []);
    assert!(a.open().write(0, &[7; 4096], false).is_err());

    a.wait_for("the resync", synced);
    assert_eq!(
        (a.device(DeviceAction::Role), a.bytes(0, 4096)),
        ("Secondary/Primary\n".into(), vec![6; 4096])
    );

    a.stop();
    b.stop();
}

#[test]
fn restarted_primary_returns_only_if_its_peer_has_not_written() {
    for peer_writes in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let a = TestNode::start(dir.path(), 0);
        let b = TestNode::start(dir.path(), 1);
        let [one, two] = ports();

        a.connect([one, two], false);
        b.connect([two, one], false);
        a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
        a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
        a.device(DeviceAction::Primary { force: false });

        if !peer_writes {
            // The peer gets a newer generation through this node's own write.
            a.call_ok(&ReplicatorRequest::Detach { minor: a.minor, force: false });
            a.open().write(0, &[6; 4096], true).unwrap();
        }

        let config = a.replicator.persisted_config();
        a.stop();
        b.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));

        if peer_writes {
            b.device(DeviceAction::Primary { force: false });
            b.open().write(0, &[6; 4096], true).unwrap();
            b.device(DeviceAction::Secondary);
        }

        let a = TestNode::without_resources(dir.path(), 0);
        assert_eq!(a.replicator.restore(&config), []);

        // A diskless node learns the device's size from its peer.
        a.wait_for("the connection", |s| s.contains("replication:Established"));
        assert_eq!(a.open().write(0, &[7; 4096], true).is_err(), peer_writes);

        let expected = if peer_writes { ("Secondary/Secondary\n", 6) } else { ("Primary/Secondary\n", 7) };
        assert_eq!((&*a.device(DeviceAction::Role), b.bytes(0, 1)[0]), expected);

        a.stop();
        b.stop();
    }
}

#[test]
fn both_disks_grow_while_the_device_is_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    a.device(DeviceAction::Primary { force: false });

    let device = a.open();
    device.write(60 << 20, &[1; 4096], true).unwrap();

    let size = || a.registry.get("/dev/drbd0").unwrap().geometry().size_bytes;
    let before = size();

    for node in [&a, &b] {
        // The new space initially differs between the disks, and must be resynced.
        let file = std::fs::File::options().write(true).open(&node.disk).unwrap();
        file.set_len(SIZE + (32 << 20)).unwrap();
        file.write_all_at(&[node.minor as u8 + 1; 4096], SIZE + (16 << 20)).unwrap();
    }

    let resize = DeviceAction::Resize { size_sectors: 0, assume_peer_has_space: false, assume_clean: false };
    a.device(resize.clone());
    assert!(size() > before + (31 << 20));

    a.wait_for("the resync", synced);
    b.wait_for("the resync", synced);
    device.write(SIZE + (20 << 20), &[9; 4096], true).unwrap();
    assert_eq!((a.bytes(60 << 20, 4096), b.bytes(SIZE + (20 << 20), 4096)), (vec![1; 4096], vec![9; 4096]));
    assert_eq!((b.bytes(60 << 20, 4096), b.bytes(SIZE + (16 << 20), 4096)), (vec![1; 4096], vec![1; 4096]));
    assert_eq!(a.device(DeviceAction::Role), "Primary/Secondary\n");

    a.device(resize);
    drop(device);
    a.stop();
    b.stop();
}

#[test]
fn resync_respects_configured_rate() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);

    // At this rate, the 63 MiB cannot be copied before the test checks the progress.
    let settings =
        vec![("c-plan-ahead".to_owned(), "0".to_owned()), ("resync-rate".to_owned(), "100k".to_owned())];
    let slow = replicator_formats::conf::request::OptionChanges { set_defaults: false, settings };
    b.call_ok(&ReplicatorRequest::DiskOptions { minor: 1, changes: slow });

    let [one, two] = ports();
    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::Primary { force: true });

    let left = || b.replicator.view().unwrap()[0].volumes[0].out_of_sync_bytes.unwrap();
    b.wait_for("the resync", |s| s.contains("SyncTarget"));

    let began = Instant::now();
    let before = left();
    std::thread::sleep(Duration::from_millis(500));

    // The bound is a rate, because the sleep can take much longer on a loaded host.
    let copied = before - left();
    let elapsed = began.elapsed();
    assert!((copied as f64) < f64::from(16 << 20) * elapsed.as_secs_f64(), "{copied} bytes in {elapsed:?}");

    let fast = replicator_formats::conf::request::OptionChanges { set_defaults: true, settings: Vec::new() };
    b.call_ok(&ReplicatorRequest::DiskOptions { minor: 1, changes: fast });
    b.wait_for("the resync", synced);
    a.stop();
    b.stop();
}

#[test]
fn restore_waits_for_previous_process_to_release_resources() {
    let dir = tempfile::tempdir().unwrap();
    let old = TestNode::start(dir.path(), 0);
    let new = TestNode::without_resources(dir.path(), 0);
    let config = old.replicator.persisted_config();

    let end = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(200));
        old.stop();
    });

    assert_eq!(new.replicator.restore(&config), []);
    end.join().unwrap();
    assert_eq!(new.device(DeviceAction::DiskState), "Inconsistent/DUnknown\n");

    new.stop();
}
#[test]
fn two_initial_primaries_are_reconciled_by_full_resync() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    for (node, byte) in [(&a, 1), (&b, 2)] {
        node.device(DeviceAction::Primary { force: true });
        node.open().write(1 << 20, &[byte; 4096], true).unwrap();
    }

    let file = std::fs::File::options().write(true).open(&b.disk).unwrap();

    // No bitmap marks data that was on a disk before replication was set up.
    file.write_all_at(&[3; 4096], 30 << 20).unwrap();
    let [one, two] = ports();
    a.connect([one, two], false);
    b.connect([two, one], false);

    for node in [&a, &b] {
        node.wait_for("the connection is refused", |_| {
            node.device(DeviceAction::ConnectionState) == "StandAlone\n"
        });
    }

    b.device(DeviceAction::Secondary);
    let address = |port| HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port };
    b.call_ok(&ReplicatorRequest::Connect {
        resource: "r0".into(),
        local: address(two),
        peer: address(one),
        options: NetOptions::default(),
        discard_my_data: true,
        tentative: false,
    });

    a.call_ok(&ReplicatorRequest::Connect {
        resource: "r0".into(),
        local: address(one),
        peer: address(two),
        options: NetOptions::default(),
        discard_my_data: false,
        tentative: false,
    });

    b.wait_for("the resync", synced);
    assert!(a.bytes(0, 60 << 20) == b.bytes(0, 60 << 20), "the disks differ although the nodes are in sync");

    a.wait_for("the source has finished the resync", synced);
    a.wait_for_superblock();

    // Two primaries may connect only if dual primary is allowed.
    b.call_ok(&ReplicatorRequest::Disconnect { local: address(two), peer: address(one), force: false });
    b.device(DeviceAction::Primary { force: false });
    b.connect([two, one], false);
    a.wait_for("two primaries", |_| a.device(DeviceAction::ConnectionState) == "StandAlone\n");
    a.stop();
    b.stop();
}

#[test]
fn failed_or_late_fence_handler_does_not_resume_io() {
    let dir = tempfile::tempdir().unwrap();

    // Each run of the handler waits for its exit code.
    let (begun, runs) = std::sync::mpsc::channel();
    let handler = move |name: &str, _: u32| {
        let (end, code) = std::sync::mpsc::channel();
        if name != "fence-peer" || begun.send(end).is_err() {
            return Some(0);
        }

        code.recv().unwrap_or_default()
    };

    let a = TestNode::of_cluster(dir.path(), 0, Arc::new(()), Arc::new(handler));
    let a = a.attached(DiskOptions { fencing: Fencing::ResourceAndStonith, ..DiskOptions::default() });
    let [one, two] = ports();
    a.connect([one, two], false);

    let start_peer = || {
        let b = TestNode::start(dir.path(), 1);
        b.connect([two, one], false);
        b
    };

    let next_run = || runs.recv_timeout(Duration::from_secs(30)).expect("a lost peer is fenced");
    let b = start_peer();
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    a.device(DeviceAction::Primary { force: false });

    // The peer returns before the first run ends, and is then lost again.
    b.stop();
    let first = next_run();
    let b = start_peer();
    a.wait_for("the peer is back", synced);
    b.stop();

    let second = next_run();
    let assert_blocked = |finished: &std::thread::ScopedJoinHandle<'_, ()>| {
        std::thread::sleep(Duration::from_millis(200));
        assert!(!finished.is_finished(), "a write completed before the peer was fenced");
    };

    std::thread::scope(|scope| {
        let write = scope.spawn(|| a.open().write(0, &[1; 4096], false).unwrap());
        assert_blocked(&write);

        first.send(Some(4)).unwrap();
        assert_blocked(&write);

        // The handler was killed or timed out.
        second.send(None).unwrap();
        assert_blocked(&write);

        let b = start_peer();
        write.join().unwrap();
        a.wait_for("the peer is back", synced);
        assert_eq!(b.bytes(0, 4096), [1; 4096]);

        b.stop();
        next_run().send(Some(7)).unwrap();
        a.open().write(0, &[2; 4096], false).unwrap();
    });

    a.stop();
}

#[test]
fn device_size_limit_can_be_raised_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let options = DiskOptions { size_sectors: 65536, ..DiskOptions::default() };
    let a = TestNode::without_resources(dir.path(), 0).attached(options);
    let b = TestNode::start(dir.path(), 1);

    let sectors = |node: &TestNode| {
        let device = node.registry.get(&format!("/dev/drbd{}", node.minor)).unwrap();
        device.geometry().size_bytes / 512
    };

    let limit = |sectors, node: &TestNode| {
        let action =
            DeviceAction::Resize { size_sectors: sectors, assume_peer_has_space: false, assume_clean: true };
        node.call(&ReplicatorRequest::Device { minor: node.minor, action })
    };

    let [one, two] = ports();
    a.connect([one, two], false);
    b.connect([two, one], false);

    let both_have = |found: &dyn Fn(u64) -> bool| {
        wait_for_state("equal sizes", || [&a, &b].map(sectors), |[a, b]| found(*a) && a == b);
    };
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    both_have(&|size| size == 65536);
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });

    for (wanted, expected) in [(1 << 30, "exceeds the disk's capacity"), (2048, "cannot shrink the device")] {
        let refused = limit(wanted, &a);
        let stderr = refused.stderr;
        assert!(stderr.contains("(111)") && stderr.contains(expected), "{stderr}");
    }

    assert_eq!(limit(98304, &a).code, 0);
    both_have(&|size| size == 98304);

    // The peer has learned the limit too, so it can lift it.
    assert_eq!(limit(0, &b).code, 0);
    both_have(&|size| size > 130_000);
    a.stop();
    b.stop();
}

#[test]
fn resize_with_a_size_grows_the_peer_too() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    for node in [&a, &b] {
        std::fs::File::options().write(true).open(&node.disk).unwrap().set_len(SIZE + (32 << 20)).unwrap();
    }

    let wanted = SIZE + (8 << 20);
    a.device(DeviceAction::Resize {
        size_sectors: wanted / 512,
        assume_peer_has_space: false,
        assume_clean: false,
    });

    let bytes = |node: &TestNode| node.replicator.view().unwrap()[0].volumes[0].size_bytes;
    wait_for_state("both have the new size", || [&a, &b].map(bytes), |sizes| *sizes == [wanted; 2]);
    a.stop();
    b.stop();
}

#[test]
fn peer_grows_after_node_was_resized_while_disconnected() {
    let dir = tempfile::tempdir().unwrap();
    let half = || DiskOptions { size_sectors: 65536, ..DiskOptions::default() };
    let a = TestNode::without_resources(dir.path(), 0).attached(half());
    let b = TestNode::without_resources(dir.path(), 1).attached(half());
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });

    for node in [&a, &b] {
        node.wait_for("equal disks", synced);
    }

    a.stop();

    // The node's last writes have finished once its file lock is released.
    let disk = dir.path().join("disk0");
    let now = Instant::now();
    drop(FileDevice::open_at_startup(&disk, &FileOptions::default(), now).unwrap());

    // Simulate a power loss after this node grew, but before its peer did.
    let file = std::fs::File::options().read(true).write(true).open(dir.path().join("disk0")).unwrap();
    let layout = MetadataLayout::new(MetadataLocation::Internal, SIZE, LogStripes::default()).unwrap();
    let mut block = [0; 4096];
    file.read_exact_at(&mut block, layout.superblock).unwrap();

    let (mut superblock, layout) = Superblock::decode(&block, MetadataLocation::Internal, SIZE).unwrap();
    assert_eq!(superblock.size_sectors, 65536);

    superblock.size_sectors = 98304;
    file.write_all_at(&superblock.encode(&layout)[..], layout.superblock).unwrap();
    file.write_all_at(&[7; 4096], 40 << 20).unwrap();

    let a = TestNode::start(dir.path(), 0);
    a.connect([one, two], false);
    a.device(DeviceAction::Primary { force: false });

    for node in [&a, &b] {
        node.wait_for("the resync", synced);
    }

    let sectors = |node: &TestNode| {
        node.registry.get(&format!("/dev/drbd{}", node.minor)).unwrap().geometry().size_bytes / 512
    };
    assert!(sectors(&a) == sectors(&b) && sectors(&a) >= 98304, "{} {}", sectors(&a), sectors(&b));
    assert_eq!(b.bytes(40 << 20, 4096), vec![7; 4096]);

    a.stop();
    b.stop();
}

#[test]
fn dry_run_connect_copies_nothing_and_disconnects() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    a.device(DeviceAction::Primary { force: true });
    a.open().write(0, &[1; 4096], true).unwrap();

    let [one, two] = ports();
    a.connect([one, two], false);
    b.connect_as([two, one], false, true);
    wait_for("the end of the dry run", || b.device(DeviceAction::ConnectionState) == "StandAlone\n");
    assert_eq!(
        (b.device(DeviceAction::DiskState), b.bytes(0, 4096)),
        ("Inconsistent/DUnknown\n".into(), vec![0; 4096])
    );
    assert_eq!(b.replicator.persisted_config().connection("r0"), None);

    // The other node still waits for a real connection.
    b.connect([two, one], false);
    b.wait_for("the resync", synced);
    assert_eq!(b.bytes(0, 4096), vec![1; 4096]);

    a.stop();
    b.stop();
}

#[test]
fn split_brain_runs_configured_handlers() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 6);
    let b = TestNode::start(dir.path(), 7);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });

    let disconnect = |node: &TestNode, [local, peer]: [u16; 2]| {
        let address = |port| HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port };
        node.call_ok(&ReplicatorRequest::Disconnect {
            local: address(local),
            peer: address(peer),
            force: false,
        });
    };

    disconnect(&a, [one, two]);
    disconnect(&b, [two, one]);

    for node in [&a, &b] {
        node.device(DeviceAction::Primary { force: true });
        node.open().write(0, &[node.minor as u8; 4096], true).unwrap();
        node.device(DeviceAction::Secondary);
    }

    a.connect([one, two], false);
    b.connect([two, one], false);

    let received = |node: &TestNode| {
        let called = HANDLER_CALLS.lock().unwrap();
        let names = called.iter().filter(|(_, minor)| *minor == node.minor).map(|(name, _)| name.clone());
        names.filter(|name| name.contains("split")).collect::<Vec<_>>()
    };

    wait_for_state(
        "both split-brain handlers",
        || [&a, &b].map(received),
        |received| received.iter().any(|names| names.len() >= 2),
    );
    assert!([&a, &b].iter().any(|node| received(node) == ["initial-split-brain", "split-brain"]));
    assert_eq!((a.bytes(0, 1), b.bytes(0, 1)), (vec![6], vec![7]), "diverged data must not be merged");

    a.stop();
    b.stop();
}

#[test]
fn primary_disconnects_from_peer_whose_disk_hangs() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::without_resources(dir.path(), 1);
    let gate = Arc::new(Gate::new(FencedReads::Refused));

    assert!(gate.set(GateState::Open { epoch: 1 }));
    let file = FileDevice::open(&b.disk, FileOptions::default()).unwrap();
    b.registry.insert("/dev/slow", Arc::new(GatedDevice::new(Arc::new(file), Arc::clone(&gate)))).unwrap();

    let b = b.attached_to("/dev/slow".into(), DiskOptions::default());
    let [one, two] = ports();

    // The peer is dropped after two timeouts of 0.5 s.
    let options = || NetOptions { timeout_tenths: 5, ko_count: 2, ..NetOptions::default() };
    a.connect_with([one, two], options(), false);
    b.connect_with([two, one], options(), false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    a.device(DeviceAction::Primary { force: false });
    a.wait_for("equal disks", synced);
    assert!(gate.set(GateState::Frozen { epoch: 2 }));

    a.open().write(0, &[1; 4096], false).unwrap();
    a.wait_for("the peer is dropped", |s| !s.contains("replication:Established"));
    assert_eq!((a.bytes(0, 4096), b.bytes(0, 4096)), (vec![1; 4096], vec![0; 4096]));
    assert!(gate.set(GateState::Open { epoch: 3 }));

    a.wait_for("the resync", synced);
    assert_eq!(b.bytes(0, 4096), vec![1; 4096]);

    a.stop();
    b.stop();
}
