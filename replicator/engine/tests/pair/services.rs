//! Tests that the cluster decides which replica of a service continues, even though drbd.conf has no `fencing`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use replicator_engine::PersistedConfig;
use replicator_engine::cluster::{ClusterVerdict, ReplicaEvent, ServiceFencing};
use replicator_formats::conf::options::{DiskOptions, Fencing, NetOptions};
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, TransportFamily};

use super::dual_primary::{MockCluster, mock_clusters};
use super::{TestNode, handler, ports, synced};

type Clusters = [Arc<MockCluster>; 2];

fn service_clusters() -> Clusters {
    let clusters = mock_clusters();
    for cluster in clusters.iter() {
        cluster.has_service.store(true, Ordering::Release);
    }
    clusters
}

/// Returns a primary and its peer, connected and in sync.
fn synced_pair(directory: &Path, clusters: &Clusters, two_primaries: bool) -> [TestNode; 2] {
    let [a, b] = [0, 1].map(|n| TestNode::start_in(directory, n, clusters[n as usize].clone()));
    let [one, two] = ports();
    a.connect([one, two], two_primaries);
    b.connect([two, one], two_primaries);

    for node in [&a, &b] {
        node.replicator.apply_verdict("r0", &ClusterVerdict::PeerIsMember);
    }

    a.wait_for("the connection", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("equal disks", synced);
    a.device(DeviceAction::Primary { force: false });
    b.wait_for_superblock();
    [a, b]
}

/// Returns a pair that connected before its nodes formed a cluster.
fn pair_older_than_its_cluster(directory: &Path, clusters: &Clusters, two_primaries: bool) -> [TestNode; 2] {
    for cluster in clusters.iter() {
        cluster.key.store(0, Ordering::Release);
    }

    let nodes = synced_pair(directory, clusters, two_primaries);
    for cluster in clusters.iter() {
        cluster.key.store(1, Ordering::Release);
    }
    nodes
}

/// Does what `drbdadm adjust` does if drbd.conf has no disk options.
fn reset_disk_options(node: &TestNode) {
    let changes = OptionChanges { set_defaults: true, settings: Vec::new() };
    node.call_ok(&ReplicatorRequest::DiskOptions { minor: node.minor, changes });
}

/// Returns a new replicator that has restored `config` for the device of `old`.
fn restart(
    old: TestNode,
    directory: &Path,
    cluster: &Arc<MockCluster>,
    config: &PersistedConfig,
) -> TestNode {
    let minor = old.minor;
    old.stop();

    let node = TestNode::of_cluster(directory, minor, cluster.clone(), Arc::new(handler));
    assert_eq!(node.replicator.restore(config), []);
    node
}

/// Stops the secondary, and checks that the primary waits for the cluster's verdict.
fn assert_primary_waits([primary, secondary]: [TestNode; 2], cluster: &MockCluster) {
    cluster.events.lock().unwrap().clear();
    secondary.stop();
    cluster.wait_for_event(&ReplicaEvent::PeerLost { resource: "r0".into() });
    assert!(primary.replicator.awaits_cluster_verdict("r0"));

    primary.stop();
}

#[test]
fn adjust_does_not_disable_fencing_of_a_marked_service() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = mock_clusters();
    let [a, b] = synced_pair(directory.path(), &clusters, false);
    assert_eq!(a.replicator.mark_as_service("r0", false), Some(ServiceFencing::On));

    reset_disk_options(&a);
    assert_primary_waits([a, b], &clusters[0]);
}

#[test]
fn restored_service_has_fencing_before_its_first_monitor() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = service_clusters();
    let [a, b] = synced_pair(directory.path(), &clusters, false);
    let config = a.replicator.persisted_config();
    let a = restart(a, directory.path(), &clusters[0], &config);

    reset_disk_options(&a);
    assert_eq!(a.device(DeviceAction::DiskState), "Consistent/DUnknown\n");

    a.replicator.apply_verdict("r0", &ClusterVerdict::PeerIsMember);
    a.wait_for("the promotion", |s| s.contains("r0 role:Primary") && synced(s));

    // The source confirms the end of the resync after a superblock write. A target that loses it earlier becomes Outdated.
    b.wait_for_superblock();
    assert_primary_waits([a, b], &clusters[0]);
}

#[test]
fn unconnected_service_is_restored_as_secondary_and_its_data_is_in_doubt() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = service_clusters();
    let [a, b] = synced_pair(directory.path(), &clusters, false);
    let mut config = a.replicator.persisted_config();

    config.requests.retain(|request| !matches!(request, ReplicatorRequest::Connect { .. }));
    let a = restart(a, directory.path(), &clusters[0], &config);
    assert!(!a.replicator.persisted_config().is_primary(0));
    assert_eq!(a.replicator.mark_as_service("r0", true), Some(ServiceFencing::On));
    assert_eq!(a.device(DeviceAction::Role), "Secondary/Unknown\n");
    assert_eq!(a.device(DeviceAction::DiskState), "Consistent/DUnknown\n");

    a.stop();
    b.stop();
}

#[test]
fn dual_primary_replica_that_cannot_listen_does_not_continue_with_stale_data() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = mock_clusters();
    let [a, b] = synced_pair(directory.path(), &clusters, true);
    b.stop();

    let b = TestNode::start_in(directory.path(), 1, clusters[1].clone());
    let address = |ip: &str| HostAddress { family: TransportFamily::Ipv4, ip: ip.into(), port: 7789 };
    let reply = b.call(&ReplicatorRequest::Connect {
        resource: "r0".into(),
        local: address("192.0.2.1"),
        peer: address("127.0.0.1"),
        options: NetOptions { allow_two_primaries: true, ..NetOptions::default() },
        discard_my_data: false,
        tentative: false,
    });

    assert_eq!(reply.code, 10, "{reply:?}");
    b.replicator.apply_verdict("r0", &ClusterVerdict::Fenced);
    assert_eq!(b.device(DeviceAction::DiskState), "Consistent/DUnknown\n");

    a.stop();
    b.stop();
}

#[test]
fn service_that_connected_before_the_cluster_existed_reconnects_with_fencing() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = mock_clusters();
    let [a, b] = pair_older_than_its_cluster(directory.path(), &clusters, false);
    assert_eq!(b.replicator.mark_as_service("r0", true), Some(ServiceFencing::Reconnecting));

    for node in [&b, &a] {
        node.wait_for("the new connection", synced);
    }

    assert_eq!(a.replicator.mark_as_service("r0", true), Some(ServiceFencing::On));
    assert_primary_waits([a, b], &clusters[0]);
}

#[test]
fn secondary_of_a_new_service_makes_its_primary_enable_fencing() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = mock_clusters();
    let [a, b] = synced_pair(directory.path(), &clusters, false);

    for cluster in clusters.iter() {
        cluster.has_service.store(true, Ordering::Release);
    }

    assert_eq!(b.replicator.mark_as_service("r0", true), Some(ServiceFencing::Reconnecting));
    for node in [&b, &a] {
        node.wait_for("the new connection", synced);
    }

    assert_primary_waits([a, b], &clusters[0]);
}

#[test]
fn primary_that_was_writing_alone_asks_the_cluster_when_it_becomes_a_service() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = mock_clusters();
    let [a, b] = synced_pair(directory.path(), &clusters, false);
    b.stop();
    a.wait_for("the loss of the peer", |s| s.contains("connection:Connecting"));
    a.open().write(0, &[1; 4096], false).unwrap();
    assert_eq!(a.replicator.mark_as_service("r0", true), Some(ServiceFencing::On));

    clusters[0].wait_for_event(&ReplicaEvent::PeerLost { resource: "r0".into() });
    assert!(a.replicator.awaits_cluster_verdict("r0"));

    a.stop();
}

#[test]
fn primary_that_was_suspended_before_its_peer_was_identified_asks_the_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = mock_clusters();
    clusters[0].key.store(0, Ordering::Release);

    let options = DiskOptions { fencing: Fencing::ResourceAndStonith, ..DiskOptions::default() };
    let fails_to_fence = Arc::new(|name: &str, _| Some(i32::from(name == "fence-peer")));
    let a = TestNode::of_cluster(directory.path(), 0, clusters[0].clone(), fails_to_fence).attached(options);
    let b = TestNode::start(directory.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the connection", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("equal disks", synced);
    a.device(DeviceAction::Primary { force: false });
    b.stop();
    a.wait_for("the suspension", |s| s.contains("suspended"));
    clusters[0].key.store(1, Ordering::Release);
    clusters[0].wait_for_event(&ReplicaEvent::PeerLost { resource: "r0".into() });
    a.stop();
}

#[test]
fn service_with_a_peer_outside_the_cluster_is_restored_as_primary() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = service_clusters();
    for cluster in clusters.iter() {
        cluster.key.store(0, Ordering::Release);
    }

    let [a, b] = synced_pair(directory.path(), &clusters, false);
    let config = a.replicator.persisted_config();
    let a = restart(a, directory.path(), &clusters[0], &config);
    a.wait_for("the promotion", |s| s.contains("r0 role:Primary") && synced(s));
    a.stop();
    b.stop();
}

#[test]
fn two_primaries_that_connected_before_the_cluster_existed_stay_connected() {
    let directory = tempfile::tempdir().unwrap();
    let clusters = mock_clusters();
    let [a, b] = pair_older_than_its_cluster(directory.path(), &clusters, true);
    b.device(DeviceAction::Primary { force: false });
    assert_eq!(b.replicator.mark_as_service("r0", true), Some(ServiceFencing::Off));
    assert_eq!(b.device(DeviceAction::ConnectionState), "Connected\n");

    a.stop();
    b.stop();
}
