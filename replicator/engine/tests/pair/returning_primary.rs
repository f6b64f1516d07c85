//! A primary whose daemon restarts after its peer has taken over.

use std::net::TcpListener;
use std::path::Path;

use plinth_replicator_engine::PersistedConfig;
use replicator_conf::request::{DeviceAction, ReplicatorRequest};

use crate::node::{TestNode, ports, synced};

const PROMOTE: DeviceAction = DeviceAction::Primary { force: false };

/// Returns a primary and its connected peer.
fn start_pair(dir: &Path, two_primaries: bool) -> (TestNode, TestNode) {
    let (a, b) = (TestNode::start(dir, 0), TestNode::start(dir, 1));
    let [one, two] = ports();
    a.connect([one, two], two_primaries);
    b.connect([two, one], two_primaries);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("both disks are up to date", synced);
    a.device(PROMOTE);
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
    a.device(PROMOTE);
    a.open().write(0, &[8; 4096], true).unwrap();
    a.stop();
    b.stop();
}

#[test]
fn promoting_a_diskless_node_cuts_off_its_old_users_if_the_peer_was_promoted() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = start_pair(dir.path(), false);
    a.call_ok(&ReplicatorRequest::Detach { minor: a.minor, force: false });
    let config = take_over(a, &b);
    let a = TestNode::without_resources(dir.path(), 0);
    assert_eq!(a.replicator.restore(&config), []);
    a.wait_for("the connection", |s| s.contains("replication:Established"));
    let old_user = a.open();
    a.device(PROMOTE);
    assert!(old_user.write(0, &[7; 4096], true).is_err());
    assert_eq!(a.open().read(0, 4096).unwrap()[..], [6; 4096]);
    assert!(a.replicator.persisted_config().is_primary(a.minor));
    a.stop();
    b.stop();
}
