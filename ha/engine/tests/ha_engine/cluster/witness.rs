//! Tests of the witness server over loopback, with authenticated and unauthenticated clients.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use ha_cluster::link::ClusterKey;
use ha_cluster::node::{DeviceAction, FenceRun};
use ha_cluster::witness::{IncarnationId, VoteRequest, WitnessReply, WitnessRequest, channel::ClusterKeys};
use ha_engine::cluster::FenceAgentError;
use ha_engine::cluster::witness::{Admission, AdmissionError, Server, WitnessClient, fence_plinth};
use tempfile::TempDir;
use testkit::ports::reserve_port;
use testkit::wait::wait_for;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const KEY: [u8; 32] = [7; 32];

/// Mock storage that records its requests, and completes `close` only when `is_draining` is false.
#[derive(Default)]
struct MockStorage {
    closed: Mutex<Vec<NodeIncarnation>>,
    initiators: Mutex<Vec<String>>,
    /// `close` blocks while this is true.
    is_draining: Mutex<bool>,
    drained: Condvar,
    is_isolated: Mutex<bool>,
}

impl Admission for MockStorage {
    fn check_initiators(&self, _: &str, _: &[String]) -> Result<(), AdmissionError> {
        Ok(())
    }
    fn check_key(&self, _: &str) -> Result<(), AdmissionError> {
        if *self.is_isolated.lock().unwrap() { Err("no quorum".into()) } else { Ok(()) }
    }
    fn portal_owner(
        &self,
        _: &str,
        _: SocketAddr,
    ) -> Result<ha_cluster::witness::PortalOwner, AdmissionError> {
        Ok(ha_cluster::witness::PortalOwner::Other)
    }
    fn close(
        &self,
        last: &NodeIncarnation,
        initiators: &[String],
        limit: Duration,
    ) -> Result<(), AdmissionError> {
        self.initiators.lock().unwrap().extend_from_slice(initiators);
        let is_draining = self.is_draining.lock().unwrap();
        let drained =
            self.drained.wait_timeout_while(is_draining, limit, |is_draining| *is_draining).unwrap();
        if drained.1.timed_out() {
            return Err("writes are still in flight".into());
        }

        self.closed.lock().unwrap().push(last.clone());
        Ok(())
    }
    fn open(&self, _rejoined: &NodeIncarnation) -> Result<(), AdmissionError> {
        Ok(())
    }
    fn is_closed(&self, incarnation: &NodeIncarnation) -> Option<String> {
        let closed = self.closed.lock().unwrap();
        closed.iter().find(|last| incarnation.is_covered_by(last)).map(|last| format!("{last} was fenced"))
    }
    fn check(&self) -> Result<(), AdmissionError> {
        Ok(())
    }
}

struct World {
    storage: Arc<MockStorage>,
    server: Server,
    dir: TempDir,
}

fn keys() -> ClusterKeys {
    BTreeMap::from([("mycluster".into(), ClusterKey::new(KEY)), ("other".into(), ClusterKey::new([8; 32]))])
}

fn start(address: &str, dir: TempDir) -> World {
    let storage = Arc::new(MockStorage::default());
    let admission: Arc<dyn Admission> = storage.clone();
    let server =
        Server::start(address.parse().unwrap(), keys(), admission, dir.path().join("witness")).unwrap();

    World { storage, server, dir }
}

fn world() -> World {
    start("127.0.0.1:0", tempfile::tempdir().unwrap())
}

impl World {
    fn address(&self) -> SocketAddr {
        self.server.address()
    }

    fn name(&self) -> String {
        self.address().to_string()
    }

    fn open(&self) -> WitnessClient {
        WitnessClient::open(&self.name(), "mycluster", &ClusterKey::new(KEY), TEST_TIMEOUT).unwrap()
    }

    fn fence_request(&self, by: u32, node: u32, verb: DeviceAction) -> FenceRun {
        let parameters = BTreeMap::from([
            ("ipaddr".to_owned(), self.name()),
            ("initiator".to_owned(), "iqn.a, iqn.b".to_owned()),
        ]);
        FenceRun {
            id: 1,
            device: "storage".into(),
            parameters,
            verb,
            node: NodeId(node),
            epoch: Epoch(17),
            incarnation: None,
            power: false,
            by: node_incarnation(by, 3),
            limit: TEST_TIMEOUT,
            cluster_id: 1,
            has_seen_all: false,
            other_keys: Vec::new(),
            registrations: ha_cluster::node::Registrations::default(),
        }
    }

    fn fence(&self, by: u32, node: u32) -> Result<(), FenceAgentError> {
        fence_plinth(
            &base::Root::new("/nonexistent"),
            &self.fence_request(by, node, DeviceAction::Off),
            &ClusterKey::new(KEY),
        )
    }
}

fn node_incarnation(node: u32, incarnation: u64) -> NodeIncarnation {
    NodeIncarnation {
        cluster: "mycluster".into(),
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
        epoch: Epoch(17),
    }
}

/// Returns an increasing request number.
fn next_request_number() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Ordering::Relaxed) + 1
}

fn claim(node: u32, holds_vote: bool) -> WitnessRequest {
    let by = IncarnationId::from(&node_incarnation(node, 1));
    WitnessRequest::Vote(VoteRequest {
        by,
        number: next_request_number(),
        lease_ms: 60_000,
        handover_ms: 0,
        holds_vote,
    })
}

#[test]
fn fenced_node_is_locked_out_and_cannot_fence_others() {
    let world = world();
    assert_eq!(
        fence_plinth(
            &base::Root::new("/nonexistent"),
            &world.fence_request(1, 2, DeviceAction::Status),
            &ClusterKey::new(KEY)
        ),
        Ok(())
    );
    assert_eq!(world.fence(1, 2), Ok(()));
    assert_eq!(*world.storage.closed.lock().unwrap(), [node_incarnation(2, u64::MAX)]);
    assert_eq!(*world.storage.initiators.lock().unwrap(), ["iqn.a", "iqn.b"]);

    let refused = world.fence(2, 1).unwrap_err();
    assert!(
        matches!(&refused, FenceAgentError::Refused(reason) if reason.contains("was fenced")),
        "{refused}"
    );

    let drill = fence_plinth(
        &base::Root::new("/nonexistent"),
        &world.fence_request(2, 1, DeviceAction::Status),
        &ClusterKey::new(KEY),
    )
    .unwrap_err();

    assert!(matches!(drill, FenceAgentError::Failed(_)), "a drill must not evict the node: {drill}");
}

#[test]
fn server_that_may_have_missed_a_revocation_serves_only_connected_hosts() {
    let world = world();
    let mut connected = world.open();
    connected.request(&claim(1, false), TEST_TIMEOUT).unwrap();
    *world.storage.is_isolated.lock().unwrap() = true;

    let is_refused = |reply| matches!(reply, WitnessReply::Failed(reason) if reason.contains("no quorum"));
    assert!(!is_refused(connected.request(&claim(1, false), TEST_TIMEOUT).unwrap()));
    assert_eq!(world.fence(1, 2), Ok(()));

    let mut other =
        WitnessClient::open(&world.name(), "other", &ClusterKey::new([8; 32]), TEST_TIMEOUT).unwrap();
    for _ in 0..2 {
        assert!(is_refused(other.request(&claim(1, false), TEST_TIMEOUT).unwrap()));
    }

    *world.storage.is_isolated.lock().unwrap() = false;
    assert!(!is_refused(other.request(&claim(1, false), TEST_TIMEOUT).unwrap()));
}

#[test]
fn mutual_fencing_has_only_one_winner() {
    let world = world();
    *world.storage.is_draining.lock().unwrap() = true;
    std::thread::scope(|scope| {
        let first = scope.spawn(|| world.fence(1, 2));
        wait_for("the first fence request", || !world.storage.initiators.lock().unwrap().is_empty());

        // The first fence request is still in progress, so its victim is not yet locked out.
        let second = world.fence(2, 1);
        assert!(matches!(second, Err(FenceAgentError::Refused(_))), "{second:?}");

        *world.storage.is_draining.lock().unwrap() = false;
        world.storage.drained.notify_all();
        assert_eq!(first.join().unwrap(), Ok(()));
    });
}

#[test]
fn fencing_fails_if_storage_does_not_drain_in_time() {
    let world = world();
    *world.storage.is_draining.lock().unwrap() = true;

    let run = FenceRun { limit: Duration::from_millis(700), ..world.fence_request(1, 2, DeviceAction::Off) };
    assert!(matches!(
        fence_plinth(&base::Root::new("/nonexistent"), &run, &ClusterKey::new(KEY)),
        Err(FenceAgentError::Failed(_))
    ));
}

#[test]
fn errors_suggest_the_fix() {
    let world = world();
    let error_for = |cluster: &str, key: u8| {
        WitnessClient::open(&world.name(), cluster, &ClusterKey::new([key; 32]), TEST_TIMEOUT)
            .err()
            .unwrap()
            .to_string()
    };

    assert!(
        error_for("mycluster", 9).contains("a different key for cluster mycluster: copy /etc/cluster/key")
    );
    assert!(error_for("unknown", 7).contains("no key for cluster unknown: copy /etc/cluster/key"));

    let free = format!("127.0.0.1:{}", reserve_port());
    let unreachable = WitnessClient::open(&free, "mycluster", &ClusterKey::new(KEY), TEST_TIMEOUT)
        .err()
        .unwrap()
        .to_string();

    assert!(unreachable.contains("check that plinthd is running there"), "{unreachable}");
    let mut run = world.fence_request(1, 2, DeviceAction::Off);
    run.parameters.remove("ipaddr");
    assert!(
        fence_plinth(&base::Root::new("/nonexistent"), &run, &ClusterKey::new(KEY))
            .unwrap_err()
            .to_string()
            .contains("ipaddr=\"HOST\"")
    );
}

/// Sends bytes, and waits until the server closes the connection.
fn send_raw(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    socket.write_all(bytes).unwrap();

    let mut reply = Vec::new();

    // The connection may be reset if the server did not read all of the bytes.
    let _ = socket.read_to_end(&mut reply);
    reply
}

#[test]
fn malformed_or_oversized_frame_closes_only_its_connection() {
    let world = world();
    assert_eq!(send_raw(world.address(), b"\x00\x10GET / HTTP/1.1\r\n"), [0, 1, 1]);
    assert_eq!(send_raw(world.address(), &[0xff; 5000]), [0u8; 0]);
    assert_eq!(send_raw(world.address(), &[0, 0]), [0, 1, 1]);
    assert_eq!(world.fence(1, 2), Ok(()));

    let status = world.server.status();
    assert_eq!((status.requests, status.refused), (1, 3));
}

/// Proxies one connection and returns the bytes that the client sent.
fn record(to: SocketAddr, client: impl FnOnce(String)) -> Vec<u8> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let name = listener.local_addr().unwrap().to_string();
    std::thread::scope(|scope| {
        let recorder = scope.spawn(move || {
            let mut client_side = listener.accept().unwrap().0;
            let mut server_side = TcpStream::connect(to).unwrap();
            let mut to_client = client_side.try_clone().unwrap();
            let mut from_server = server_side.try_clone().unwrap();
            let replies = std::thread::spawn(move || std::io::copy(&mut from_server, &mut to_client));
            let mut chunk = [0; 4096];

            let mut sent = Vec::new();
            while let Ok(n @ 1..) = client_side.read(&mut chunk) {
                server_side.write_all(&chunk[..n]).unwrap();
                sent.extend_from_slice(&chunk[..n]);
            }

            server_side.shutdown(std::net::Shutdown::Both).unwrap();
            replies.join().unwrap().unwrap();
            sent
        });

        client(name);
        recorder.join().unwrap()
    })
}

#[test]
fn replayed_request_is_rejected() {
    let world = world();
    let sent = record(world.address(), |name| {
        let mut run = world.fence_request(1, 2, DeviceAction::Off);
        run.parameters.insert("ipaddr".into(), name);
        assert_eq!(fence_plinth(&base::Root::new("/nonexistent"), &run, &ClusterKey::new(KEY)), Ok(()));
    });

    assert_eq!(world.storage.closed.lock().unwrap().len(), 1);
    let reply = send_raw(world.address(), &sent);
    assert_eq!(reply.len(), 50, "the server must send only the second handshake message");
    assert_eq!(world.storage.closed.lock().unwrap().len(), 1);
    assert_eq!(world.server.status().refused, 1);
}

#[test]
fn idle_unauthenticated_connections_do_not_block_clients() {
    let world = world();
    let mut client = world.open();

    // Open more connections than the server allows. Some send an incomplete frame.
    let slow: Vec<TcpStream> = (0..300)
        .map(|n| {
            let mut socket = TcpStream::connect(world.address()).unwrap();
            // The server has closed the oldest connections by now.
            let _ = socket.write_all(&[0, 60, 1][..n % 4]);
            socket
        })
        .collect();

    assert_eq!(world.fence(1, 2), Ok(()));
    drop(slow);

    // This connection had sent no request yet, so it counted as unauthenticated. A client that is evicted reconnects.
    if client.request(&claim(1, false), TEST_TIMEOUT).is_err() {
        client = world.open();
        client.request(&claim(1, false), TEST_TIMEOUT).unwrap();
    }

    assert_eq!(
        client.request(&claim(1, true), TEST_TIMEOUT).unwrap(),
        WitnessReply::Granted { memory: Vec::new() }
    );
}

#[test]
fn cluster_is_refused_after_its_key_is_removed() {
    let world = world();
    let mut client = world.open();
    assert!(matches!(client.request(&claim(1, false), TEST_TIMEOUT), Ok(WitnessReply::Granted { .. })));

    world.server.set_keys(ClusterKeys::new());
    assert!(
        matches!(client.request(&claim(1, true), TEST_TIMEOUT), Ok(WitnessReply::Failed(reason)) if reason.contains("its key was removed"))
    );
    assert!(WitnessClient::open(&world.name(), "mycluster", &ClusterKey::new(KEY), TEST_TIMEOUT).is_err());

    world.server.set_keys(keys());
    assert!(matches!(client.request(&claim(1, true), TEST_TIMEOUT), Ok(WitnessReply::Granted { .. })));
}

#[test]
fn connection_with_a_retired_key_is_closed() {
    let world = world();
    let new = ClusterKey::new([9; 32]);
    world.server.set_keys([("mycluster".into(), ClusterKey { alternate: Some(KEY), ..new })].into());

    let mut clients =
        [world.open(), WitnessClient::open(&world.name(), "mycluster", &new, TEST_TIMEOUT).unwrap()];
    let mut served =
        || clients.each_mut().map(|client| client.request(&claim(1, false), TEST_TIMEOUT).is_ok());

    assert_eq!(served(), [true, true]);
    world.server.set_keys([("mycluster".into(), new)].into());
    assert_eq!(served(), [false, true]);
}

#[test]
fn concurrent_claims_give_vote_to_one_node() {
    let world = world();
    let count_grants = |node| {
        let mut client = world.open();
        let replies: Vec<WitnessReply> =
            (0..20).map(|_| client.request(&claim(node, false), TEST_TIMEOUT).unwrap()).collect();
        replies.iter().filter(|a| matches!(a, WitnessReply::Granted { .. })).count()
    };

    let won: Vec<usize> = std::thread::scope(|scope| {
        let all: Vec<_> = (1..=16).map(|node| scope.spawn(move || count_grants(node))).collect();
        all.into_iter().map(|t| t.join().unwrap()).collect()
    });

    assert_eq!(won.iter().filter(|n| **n > 0).count(), 1, "{won:?}");
    let holder = u32::try_from(won.iter().position(|n| *n == 20).unwrap()).unwrap() + 1;
    let status = world.server.status();
    assert_eq!(status.clusters["mycluster"], Some(NodeId(holder)));
    assert_eq!((status.clusters["other"], status.requests), (None, 320));
}

#[test]
fn restarted_witness_keeps_state_and_renews_only_the_holder() {
    let world = world();
    let mut one = world.open();
    assert_eq!(
        one.request(&claim(1, false), TEST_TIMEOUT).unwrap(),
        WitnessReply::Granted { memory: Vec::new() }
    );
    let by = IncarnationId::from(&node_incarnation(1, 1));
    let store_record =
        || WitnessRequest::StoreRecord { by, number: next_request_number(), memory: vec![1, 2, 3] };
    assert_eq!(one.request(&store_record(), TEST_TIMEOUT).unwrap(), WitnessReply::Done);
    let World { server, dir, .. } = world;
    drop(server);
    assert!(one.request(&claim(1, true), TEST_TIMEOUT).is_err());

    let world = start("127.0.0.1:0", dir);
    let mut two = world.open();
    let reply = two.request(&claim(2, false), TEST_TIMEOUT).unwrap();
    assert!(matches!(reply, WitnessReply::HeldByOther { by: None, remaining_ms: 1.. }), "{reply:?}");
    let mut one = world.open();
    assert!(
        matches!(one.request(&store_record(), TEST_TIMEOUT).unwrap(), WitnessReply::HeldByOther { .. }),
        "the node must request the vote before it can store a record"
    );
    assert!(matches!(one.request(&claim(1, true), TEST_TIMEOUT).unwrap(), WitnessReply::Granted { .. }));
    assert_eq!(
        one.request(&WitnessRequest::ReleaseVote { by, number: next_request_number() }, TEST_TIMEOUT)
            .unwrap(),
        WitnessReply::Done
    );
    assert_eq!(
        two.request(&claim(2, false), TEST_TIMEOUT).unwrap(),
        WitnessReply::Granted { memory: vec![1, 2, 3] }
    );
}

#[test]
fn replaced_key_is_used_without_a_reload() {
    let world = world();
    world.server.set_key_source(|| BTreeMap::from([("mycluster".into(), ClusterKey::new([1; 32]))]));

    let opens = |cluster, key| {
        WitnessClient::open(&world.name(), cluster, &ClusterKey::new(key), TEST_TIMEOUT).is_ok()
    };
    wait_for("the new key", || opens("mycluster", [1; 32]));
    assert!(!opens("mycluster", KEY) && opens("other", [8; 32]));
}
