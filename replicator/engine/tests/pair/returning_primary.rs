//! A primary that returns after a daemon restart, while its peer may have taken over.

use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};

use replicator_engine::{PersistedConfig, RoleRecovery};
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::options::DiskOptions;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use testkit::wait::wait_for_value;

use crate::node::{SIZE, TestNode, create, ports, synced};

pub const PROMOTE: DeviceAction = DeviceAction::Primary { force: false };

/// Returns a primary and its connected peer.
fn start_pair(dir: &Path, two_primaries: bool) -> (TestNode, TestNode) {
    connect_pair([0, 1].map(|minor| TestNode::start(dir, minor)), two_primaries)
}

pub fn connect_pair([a, b]: [TestNode; 2], two_primaries: bool) -> (TestNode, TestNode) {
    let [one, two] = ports();
    a.connect([one, two], two_primaries);
    b.connect([two, one], two_primaries);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("both disks are up to date", synced);
    a.device(PROMOTE);
    b.wait_for_superblock();
    (a, b)
}

/// Stops `a`, and writes on `b` as primary. Returns the configuration of `a`.
fn take_over(a: TestNode, b: &TestNode) -> PersistedConfig {
    let config = a.replicator.persisted_config();
    a.stop();
    b.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));
    b.device(PROMOTE);
    b.open().write(0, &[6; 4096], true).unwrap();
    b.device(DeviceAction::Secondary);
    config
}

pub fn restore(dir: &Path, minor: u32, config: &PersistedConfig) -> TestNode {
    let node = TestNode::without_resources(dir, minor);
    assert_eq!(node.replicator.restore(config), []);
    node
}

pub fn restart(dir: &Path, node: TestNode) -> TestNode {
    let config = node.replicator.persisted_config();
    let minor = node.minor;
    node.stop();
    restore(dir, minor, &config)
}

/// Waits for a revocation, and confirms it as the daemon would.
pub fn confirm_revocation(node: &TestNode, minor: u32) -> RoleRecovery {
    wait_for_value("a revocation", || node.replicator.revoke_stale_users(minor, || Ok(())).unwrap())
}

#[test]
fn with_two_primaries_a_node_returns_only_if_its_peer_was_primary_throughout() {
    for (was_peer_primary, is_peer_primary) in [(false, false), (false, true), (true, false), (true, true)] {
        let returns = was_peer_primary && is_peer_primary;
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = start_pair(dir.path(), true);

        if was_peer_primary {
            b.device(PROMOTE);
        }

        let config = a.replicator.persisted_config();
        a.stop();
        b.wait_for("the peer is gone", |s| s.contains("connection:Connecting"));
        b.device(PROMOTE);
        b.open().write(0, &[6; 4096], true).unwrap();

        if !is_peer_primary {
            b.device(DeviceAction::Secondary);
        }

        let a = TestNode::without_resources(dir.path(), 0);
        assert_eq!(a.replicator.restore(&config), []);
        assert_eq!(a.open().write(0, &[7; 4096], true).is_ok(), returns);

        a.wait_for("the resync", synced);
        assert_eq!(a.replicator.persisted_config().is_primary(a.minor), returns);

        a.stop();
        b.stop();
    }
}

#[test]
fn node_stays_secondary_if_the_handshake_finishes_before_the_restore() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), false);
    let mut config = take_over(a, &b);

    // The restore waits for the port of a second resource.
    let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
    for mut request in config.requests.clone() {
        match &mut request {
            ReplicatorRequest::NewResource { resource, .. } => *resource = "r1".into(),
            ReplicatorRequest::Connect { resource, local, peer, .. } => {
                *resource = "r1".into();
                local.port = occupied.local_addr().unwrap().port();
                [peer.port, _] = ports();
            }
            _ => continue,
        }
        config.requests.push(request);
    }

    let a = TestNode::without_resources(dir.path(), 0);
    std::thread::scope(|scope| {
        scope.spawn(|| a.replicator.restore(&config));
        b.wait_for("the resync", synced);
        drop(occupied);
    });
    assert!(a.open().write(0, &[7; 4096], true).is_err());
    assert_eq!(a.device(DeviceAction::Role), "Secondary/Secondary\n");
    assert!(!a.replicator.persisted_config().is_primary(a.minor));

    confirm_revocation(&a, a.minor);
    a.device(PROMOTE);
    a.open().write(0, &[8; 4096], true).unwrap();
    a.stop();
    b.stop();
}

#[test]
fn promoting_a_diskless_node_revokes_its_old_users() {
    for has_peer_restarted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = start_pair(dir.path(), false);
        a.call_ok(&ReplicatorRequest::Detach { minor: a.minor, force: false });

        let config = take_over(a, &b);
        let b = if has_peer_restarted { restart(dir.path(), b) } else { b };
        let a = restore(dir.path(), 0, &config);
        a.wait_for("the connection", |s| s.contains("replication:Established"));

        let old_user = a.open();
        std::thread::scope(|scope| {
            scope.spawn(|| confirm_revocation(&a, a.minor));
            a.device(PROMOTE);
        });
        assert!(old_user.write(0, &[7; 4096], true).is_err());
        assert_eq!(a.open().read(0, 4096).unwrap()[..], [6; 4096]);
        assert!(a.replicator.persisted_config().is_primary(a.minor));

        a.stop();
        b.stop();
    }
}

#[test]
fn next_daemon_finishes_a_revocation_although_the_disks_are_in_sync() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), false);
    let config = take_over(a, &b);
    let a = restore(dir.path(), 0, &config);

    b.wait_for("the resync", synced);
    assert!(a.replicator.revoke_stale_users(a.minor, || Err("still attached".into())).is_err());

    a.stop();

    // The saved configuration still has the primary role.
    let a = restore(dir.path(), 0, &config);
    a.wait_for("the connection", synced);
    assert!(a.open().write(0, &[7; 4096], true).is_err());
    assert_eq!(confirm_revocation(&a, a.minor), RoleRecovery::Manual);

    a.device(PROMOTE);
    let a = restart(dir.path(), a);
    a.open().write(0, &[8; 4096], true).unwrap();
    a.stop();
    b.stop();
}

#[test]
fn node_does_not_resync_if_it_cannot_record_the_revocation() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), false);
    let config = take_over(a, &b);
    std::fs::remove_dir_all(dir.path().join("run")).unwrap();
    std::os::unix::fs::symlink("missing", dir.path().join("run")).unwrap();

    let a = restore(dir.path(), 0, &config);
    assert!(a.open().write(0, &[7; 4096], true).is_err());

    a.wait_for("the disconnect", |_| a.device(DeviceAction::ConnectionState) == "StandAlone\n");
    assert_eq!(a.bytes(0, 1), [0]);

    a.stop();
    b.stop();
}

#[test]
fn all_volumes_stay_secondary_if_the_peer_wrote_to_one() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), false);
    let on_second =
        |node: &TestNode, action| node.call_ok(&ReplicatorRequest::Device { minor: node.minor + 2, action });

    for node in [&a, &b] {
        let minor = node.minor + 2;
        let disk = node.disk.with_extension("second");
        create(&disk);
        node.call_ok(&ReplicatorRequest::NewMinor { resource: "r0".into(), minor, volume: 1 });

        let disk = disk.display().to_string();
        let options = DiskOptions::default();
        node.call_ok(&ReplicatorRequest::Attach { minor, disk, meta_disk: MetaDisk::Internal, options });
    }

    a.wait_for("the second volume", |s| s.contains("peer-disk:Inconsistent"));
    on_second(&a, DeviceAction::NewCurrentUuid { clear_bitmap: true });
    on_second(&a, PROMOTE);

    let config = take_over(a, &b);
    let a = restore(dir.path(), 0, &config);
    assert_eq!([0, 2].map(|minor| confirm_revocation(&a, minor)), [RoleRecovery::Manual; 2]);
    assert!(on_second(&a, DeviceAction::Role).starts_with("Secondary/"));

    a.stop();
    b.stop();
}

#[test]
fn demotion_cancels_a_pending_return() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), false);
    let configs = [a, b].map(|node| {
        let config = node.replicator.persisted_config();
        node.stop();
        config
    });

    let a = restore(dir.path(), 0, &configs[0]);
    a.device(DeviceAction::Secondary);
    confirm_revocation(&a, a.minor);

    let b = restore(dir.path(), 1, &configs[1]);
    b.wait_for("the connection", synced);
    b.device(PROMOTE);
    assert_eq!(a.device(DeviceAction::Role), "Secondary/Primary\n");

    a.stop();
    b.stop();
}

#[test]
fn two_primaries_stay_connected_if_one_writes_before_the_resync_of_a_resize() {
    let dir = tempfile::tempdir().unwrap();
    let (started, sources) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);

    let handler = Arc::new(move |name: &str, minor: u32| {
        if name == "before-resync-source" {
            started.send(minor).unwrap();
            released.lock().unwrap().recv().unwrap_err();
        }
        Some(0)
    });

    let start = |minor| {
        TestNode::of_cluster(dir.path(), minor, Arc::new(()), Arc::clone(&handler) as _)
            .attached(DiskOptions::default())
    };

    let (a, b) = connect_pair([0, 1].map(start), true);
    b.device(PROMOTE);

    for node in [&a, &b] {
        std::fs::File::options().write(true).open(&node.disk).unwrap().set_len(SIZE + (1 << 20)).unwrap();
    }

    a.device(DeviceAction::Resize { size_sectors: 0, assume_peer_has_space: false, assume_clean: false });
    let source = wait_for_value("the resync", || sources.try_recv().ok());
    [&a, &b][source as usize].open().write(0, &[7; 4096], true).unwrap();
    drop(release);

    for node in [&a, &b] {
        node.wait_for("the end of the resync", synced);
    }

    assert_eq!((a.bytes(0, 1), b.bytes(0, 1)), (vec![7], vec![7]));
    assert_eq!(a.device(DeviceAction::Role), "Primary/Primary\n");

    a.stop();
    b.stop();
}

#[test]
fn diskless_primary_reconnects_only_if_its_peer_cannot_have_written() {
    for (takes_over, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (a, mut b) = start_pair(dir.path(), false);
        a.call_ok(&ReplicatorRequest::Detach { minor: a.minor, force: false });
        b.wait_for("the peer has no disk", |s| s.contains("peer-disk:Diskless"));

        let is_connect = |request: &ReplicatorRequest| matches!(request, ReplicatorRequest::Connect { .. });
        let connect = b.replicator.persisted_config().requests.into_iter().find(is_connect).unwrap();
        let ReplicatorRequest::Connect { local, peer, .. } = connect.clone() else { unreachable!() };
        let is_disconnected = takes_over || !restarts;
        if is_disconnected {
            b.call_ok(&ReplicatorRequest::Disconnect { local, peer, force: true });
        }

        if takes_over {
            b.device(PROMOTE);
            b.open().write(0, &[6; 4096], true).unwrap();
            b.device(DeviceAction::Secondary);
        }

        if restarts {
            b = restart(dir.path(), b);
        }

        if is_disconnected {
            b.call_ok(&connect);
        }

        if takes_over {
            b.wait_for("the refusal", |s| !s.contains("peer") && !s.contains("Connecting"));
            assert!(a.open().write(0, &[7; 4096], true).is_err());
            a.device(DeviceAction::Secondary);
            b.call_ok(&connect);
        }

        b.wait_for("the connection", |s| s.contains("peer-disk:Diskless"));
        assert_eq!(b.bytes(0, 4096) == [6; 4096], takes_over);

        a.stop();
        b.stop();
    }
}
