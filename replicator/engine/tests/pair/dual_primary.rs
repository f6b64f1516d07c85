//! Tests two primaries in one cluster: which node continues, and what happens to the other node's users.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use block::IoErrorKind;
use ha_cluster::link::ClusterKey;
use ha_stream::{Cipher, HandshakeParams, NodeIdentity};
use reactor::Ring;
use replicator_engine::cluster::{
    ClusterError, ClusterInterface, ClusterVerdict, EncryptionMode, ReplicaEvent,
};
use replicator_formats::conf::HostAddress;
use replicator_formats::conf::request::DeviceAction;
use testkit::wait::{wait_for, wait_for_state};

use super::{TestNode, ports, synced};

/// A mock cluster that the test controls.
pub struct MockCluster {
    me: u32,
    pub name: Mutex<&'static str>,
    pub has_lease: AtomicBool,
    /// Whether cluster.conf has a service for the resource.
    pub has_service: AtomicBool,
    /// The value of every byte of the cluster key, or 0 for no key.
    pub key: AtomicU8,
    /// Whether the peer may connect without encryption.
    pub allows_unencrypted: AtomicBool,
    /// The peer's most recent incarnation that has ended.
    pub ended: Mutex<Option<NodeIncarnation>>,
    pub events: Mutex<Vec<ReplicaEvent>>,
}

/// Returns the mocks for two nodes of one cluster.
pub fn mock_clusters() -> [Arc<MockCluster>; 2] {
    [1, 2].map(|me| {
        let name = Mutex::new("c");
        let ended = Mutex::default();
        let events = Mutex::default();
        let [has_lease, has_service, allows_unencrypted] = [true, false, false].map(AtomicBool::new);

        Arc::new(MockCluster {
            me,
            name,
            has_lease,
            has_service,
            key: AtomicU8::new(1),
            allows_unencrypted,
            ended,
            events,
        })
    })
}

impl ClusterInterface for MockCluster {
    fn has_peer(&self, resource: &str, _: &HostAddress) -> bool {
        resource == "r0" && self.key.load(Ordering::Acquire) > 0
    }

    fn is_service(&self, _: &str) -> bool {
        self.has_service.load(Ordering::Acquire)
    }

    fn encryption_mode(
        &self,
        _: &str,
        _: &HostAddress,
        _: &HostAddress,
    ) -> Result<EncryptionMode, ClusterError> {
        let key = self.key.load(Ordering::Acquire);
        if key == 0 {
            return Ok(EncryptionMode::Unencrypted);
        }

        let cluster = (*self.name.lock().unwrap()).to_owned();
        let incarnation =
            NodeIncarnation { cluster, node: NodeId(self.me), incarnation: Incarnation(1), epoch: Epoch(1) };

        let params = HandshakeParams {
            key: ClusterKey::new([key; 32]),
            local: NodeIdentity { incarnation, name: format!("node{}", self.me) },
            peer: (NodeId(3 - self.me), format!("node{}", 3 - self.me)),
            ended: None,
            ciphers: Cipher::preferred_on_this_host().to_vec(),
        };

        let plain = self.allows_unencrypted.load(Ordering::Acquire);
        Ok(if plain {
            EncryptionMode::PlainUntilPeerEncrypts(params)
        } else {
            EncryptionMode::Encrypted(params)
        })
    }

    fn ended(&self, node: NodeId) -> Option<NodeIncarnation> {
        self.ended.lock().unwrap().clone().filter(|incarnation| incarnation.node == node)
    }

    fn has_lease(&self) -> bool {
        self.has_lease.load(Ordering::Acquire)
    }

    fn report_event(&self, event: ReplicaEvent) {
        self.events.lock().unwrap().push(event);
    }
}

impl MockCluster {
    pub fn wait_for_event(&self, event: &ReplicaEvent) {
        wait_for_state(
            &format!("{event:?}"),
            || &self.events,
            |events| events.lock().unwrap().contains(event),
        );
    }
}

pub fn two_primaries(dir: &Path, mock_clusters: &[Arc<MockCluster>; 2]) -> [TestNode; 2] {
    let [a, b] = [0, 1].map(|n| TestNode::start_in(dir, n, mock_clusters[n as usize].clone()));
    let [one, two] = ports();
    a.connect([one, two], true);

    // The cluster's verdict may arrive before the connect request.
    b.replicator.apply_verdict("r0", &ClusterVerdict::PeerIsMember);
    b.connect([two, one], true);
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(
        a.device(DeviceAction::ConnectionState),
        "WFConnection\n",
        "the cluster has not admitted the peer yet"
    );

    a.replicator.apply_verdict("r0", &ClusterVerdict::PeerIsMember);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("both disks are up to date", synced);

    for node in [&a, &b] {
        node.device(DeviceAction::Primary { force: false });
    }
    [a, b]
}

#[test]
fn cluster_verdict_decides_which_of_two_primaries_continues() {
    let dir = tempfile::tempdir().unwrap();
    let mock_clusters = mock_clusters();
    let [a, b] = two_primaries(dir.path(), &mock_clusters);
    let on_b = b.open();
    on_b.write(0, &[1; 4096], false).unwrap();

    // The nodes lose contact. No request completes before the cluster's verdict.
    for node in [&a, &b] {
        node.replicator.apply_verdict("r0", &ClusterVerdict::StayDisconnected);
    }
    for cluster in mock_clusters.iter() {
        cluster.wait_for_event(&ReplicaEvent::PeerLost { resource: "r0".into() });
    }
    // An engine that stalls for longer than a call's timeout still gives the right answer.
    assert!(a.reactor_thread.run(|_| std::thread::sleep(Duration::from_secs(6))));
    assert!(a.replicator.awaits_cluster_verdict("r0"));
    let is_unfenced = AtomicBool::new(true);
    std::thread::scope(|scope| {
        let survivor = scope.spawn(|| {
            a.open().write(0, &[2; 4096], false).unwrap();
            assert!(!is_unfenced.load(Ordering::Acquire), "a write completed before the peer was fenced");
        });

        let finished = scope.spawn(|| b.open().write(4096, &[3; 4096], false).unwrap_err().kind);
        std::thread::sleep(Duration::from_millis(100));
        b.replicator.apply_verdict("r0", &ClusterVerdict::Demote("the peer continues alone".into()));
        assert_eq!(finished.join().unwrap(), IoErrorKind::Fenced);

        is_unfenced.store(false, Ordering::Release);
        a.replicator.apply_verdict("r0", &ClusterVerdict::Fenced);
        survivor.join().unwrap();
    });
    mock_clusters[1].wait_for_event(&ReplicaEvent::Closed { device: "/dev/drbd1".into() });

    // The demoted node returns with its peer's data, and its old handles stay invalid.
    for node in [&a, &b] {
        node.replicator.apply_verdict("r0", &ClusterVerdict::PeerIsMember);
    }
    b.wait_for("the node is primary again", |s| s.contains("r0 role:Primary") && synced(s));
    assert_eq!(on_b.read(0, 4096).unwrap_err().kind, IoErrorKind::Fenced);
    assert_eq!(b.open().read(0, 4096).unwrap()[..], [2; 4096]);
    assert!(a.bytes(0, 1 << 20) == b.bytes(0, 1 << 20));

    // A node without a valid lease completes no request, even though both disks have the write.
    mock_clusters[0].has_lease.store(false, Ordering::Release);
    std::thread::scope(|scope| {
        let held = scope.spawn(|| a.open().write(8192, &[4; 4096], false));
        wait_for("the write reaches the peer", || b.bytes(8192, 4096) == [4; 4096]);
        std::thread::sleep(Duration::from_millis(200));
        assert!(!held.is_finished());

        mock_clusters[0].has_lease.store(true, Ordering::Release);
        held.join().unwrap().unwrap();
    });
    drop(on_b);
    a.stop();
    b.stop();
}

/// A paused node resumes. Its target submits old commands while its replicator receives the verdict to demote.
#[test]
fn requests_racing_with_io_gate_close_fail_as_fenced() {
    let dir = tempfile::tempdir().unwrap();
    let mock_clusters = mock_clusters();
    let [a, b] = two_primaries(dir.path(), &mock_clusters);
    let (release, held) = std::sync::mpsc::channel::<()>();

    assert!(b.reactor_thread.run(move |_| held.recv().unwrap()));
    std::thread::scope(|scope| {
        let (sender, receiver) = std::sync::mpsc::channel();
        let replicator = &b.replicator;
        scope.spawn(move || {
            sender.send(std::fs::canonicalize("/proc/thread-self/stat").unwrap()).unwrap();
            replicator.apply_verdict("r0", &ClusterVerdict::Demote("the peer continues alone".into()));
        });

        // The thread sleeps once it has queued its message and waits for the reply.
        let stat = receiver.recv().unwrap();
        wait_for("the verdict is queued", || std::fs::read_to_string(&stat).unwrap().contains(") S "));

        let write = scope.spawn(|| b.open().write(0, &[3; 4096], false).unwrap_err().kind);
        let read = scope.spawn(|| b.open().read(0, 4096).unwrap_err().kind);
        std::thread::sleep(Duration::from_millis(100));
        release.send(()).unwrap();
        assert_eq!([write, read].map(|user| user.join().unwrap()), [IoErrorKind::Fenced; 2]);
    });

    a.stop();
    b.stop();
}

#[test]
fn io_gate_stays_closed_until_all_user_threads_acknowledge() {
    let dir = tempfile::tempdir().unwrap();
    let mock_clusters = mock_clusters();
    let [a, b] = two_primaries(dir.path(), &mock_clusters);

    // This channel's thread never checks the gate, so the gate must assume that it has a request in flight.
    let ring = Ring::new().unwrap();
    let slow = b.registry.get("/dev/drbd1").unwrap().open(&ring.channel_context()).unwrap();
    b.replicator.apply_verdict("r0", &ClusterVerdict::Demote("the peer continues alone".into()));
    mock_clusters[1].events.lock().unwrap().clear();
    a.replicator.apply_verdict("r0", &ClusterVerdict::Fenced);

    for node in [&a, &b] {
        node.replicator.apply_verdict("r0", &ClusterVerdict::PeerIsMember);
    }

    b.wait_for("the node is primary again", |s| s.contains("r0 role:Primary") && synced(s));
    assert_eq!(b.open().read(0, 4096).unwrap_err().kind, IoErrorKind::Fenced);

    drop(slow);
    mock_clusters[1].wait_for_event(&ReplicaEvent::Opened { device: "/dev/drbd1".into() });
    b.open().read(0, 4096).unwrap();
    a.stop();
    b.stop();
}

#[test]
fn resize_keeps_the_users_of_a_guarded_resource() {
    let dir = tempfile::tempdir().unwrap();
    let clusters = mock_clusters();
    let [a, b] = two_primaries(dir.path(), &clusters);
    let users = [a.open(), b.open()];

    for node in [&a, &b] {
        std::fs::File::options().write(true).open(&node.disk).unwrap().set_len(96 << 20).unwrap();
    }
    a.device(DeviceAction::Resize { size_sectors: 0, assume_peer_has_space: false, assume_clean: true });

    for (value, user) in (1..).zip(users) {
        user.write(95 << 20, &[value; 4096], true).unwrap();
        assert_eq!([&a, &b].map(|node| node.bytes(95 << 20, 1)), [[value]; 2]);
    }

    a.stop();
    b.stop();
}
