//! Tests that two nodes of one cluster connect with encryption or not at all.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;

use base::NodeId;
use ha_stream::Cipher;
use replicator_engine::cluster::ReplicaEvent;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, TransportFamily};
use testkit::wait::wait_for_state;

use super::{TestNode, mock_clusters, ports, synced};

impl TestNode {
    /// Waits until `found` accepts the connection's cipher and its error message.
    fn wait_for_connection(&self, what: &str, found: impl Fn(Option<&str>, &str) -> bool) {
        let connection = || self.replicator.view().unwrap()[0].connection.clone().unwrap();
        wait_for_state(what, connection, |c| {
            found(c.encryption.as_deref(), c.last_error.as_deref().unwrap_or_default())
        });
    }

    fn wait_for_error(&self, expected: &str) {
        self.wait_for_connection(expected, |_, error| error.contains(expected));
    }
}

fn address(port: u16) -> HostAddress {
    HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port }
}

fn wait_until_encrypted(nodes: [&TestNode; 2]) {
    let cipher = Cipher::preferred_on_this_host()[0].to_string();
    for node in nodes {
        node.wait_for_connection("the connection is encrypted", |encryption, _| encryption == Some(&*cipher));
    }
}

#[test]
fn cluster_nodes_connect_encrypted_or_report_key_mismatch() {
    let dir = tempfile::tempdir().unwrap();
    let mock_clusters = mock_clusters();
    let [a, b] = [0, 1].map(|n| TestNode::start_in(dir.path(), n, mock_clusters[n as usize].clone()));
    let [one, two] = ports();

    mock_clusters[1].key.store(2, Ordering::Release);
    a.connect([one, two], false);
    b.connect([two, one], false);

    for node in [&a, &b] {
        node.wait_for_error("has a different cluster key");
    }

    // The nodes retry automatically, so neither needs a new connect request.
    *mock_clusters[1].name.lock().unwrap() = "other";
    mock_clusters[1].key.store(1, Ordering::Release);
    a.wait_for_error("identifies itself as node2 (other/2/1/1), but drbd.conf expects node2 (c/2)");
    b.wait_for_error("identifies itself as node1 (c/1/1/1), but drbd.conf expects node1 (other/1)");

    // The second node has been fenced, and does not know it.
    *mock_clusters[0].ended.lock().unwrap() = Some("c/2/1/4".parse().unwrap());
    *mock_clusters[1].name.lock().unwrap() = "c";
    a.wait_for_error("node2 connected as incarnation c/2/1/1, but its incarnations up to c/2/1/4 have ended");
    b.wait_for_error("node1 rejected this node: node2 connected as incarnation c/2/1/1");
    *mock_clusters[0].ended.lock().unwrap() = None;
    wait_until_encrypted([&a, &b]);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::Primary { force: true });

    for n in 0..4 {
        a.open().write(n << 20, &vec![n as u8 + 1; 1 << 20], false).unwrap();
    }

    b.wait_for("the initial sync", synced);
    assert!(a.bytes(0, 4 << 20) == b.bytes(0, 4 << 20));

    a.stop();
    b.stop();
}

#[test]
fn plaintext_peer_is_accepted_only_if_allowed_and_until_it_encrypts() {
    let dir = tempfile::tempdir().unwrap();
    let mock_clusters = mock_clusters();
    let [a, b] = [0, 1].map(|n| TestNode::start_in(dir.path(), n, mock_clusters[n as usize].clone()));
    let [one, two] = ports();

    mock_clusters[1].key.store(0, Ordering::Release);
    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for_error("uses unencrypted DRBD");
    b.wait_for_error("the peer encrypts its connections");
    mock_clusters[0].allows_unencrypted.store(true, Ordering::Release);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));

    for node in [&a, &b] {
        node.wait_for_connection("the connection is unencrypted", |encryption, error| {
            (encryption, error) == (None, "")
        });
    }

    a.device(DeviceAction::Primary { force: true });
    b.wait_for("the initial sync", synced);

    // The peer is upgraded, without any change on this node.
    b.call_ok(&ReplicatorRequest::Disconnect { local: address(two), peer: address(one), force: false });
    mock_clusters[1].key.store(1, Ordering::Release);
    b.connect([two, one], false);
    wait_until_encrypted([&a, &b]);
    mock_clusters[0].wait_for_event(&ReplicaEvent::Encrypted { peer: NodeId(2) });
    a.wait_for("the nodes are in sync", synced);
    a.stop();
    b.stop();
}

/// A proxy between two nodes that can corrupt their traffic.
struct CorruptingProxy {
    port: u16,
    /// The proxy corrupts the first node's next chunk of at least this length. 0 disables corruption.
    corrupt_min_bytes: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// Forwards data from one socket to the other until either closes.
fn forward(mut from: TcpStream, mut to: TcpStream, changes: Option<&(Arc<AtomicUsize>, Arc<AtomicBool>)>) {
    let mut bytes = vec![0; 256 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes) {
        if let Some((corrupt_min_bytes, refuses)) = changes {
            let least = corrupt_min_bytes.load(Ordering::Acquire);
            if least > 0 && count >= least {
                bytes[count / 2] ^= 1;
                refuses.store(true, Ordering::Release);
                corrupt_min_bytes.store(0, Ordering::Release);
            }
        }
        if to.write_all(&bytes[..count]).is_err() {
            break;
        }
    }

    for end in [from, to] {
        // The socket may already be closed.
        let _ = end.shutdown(Shutdown::Both);
    }
}

impl CorruptingProxy {
    /// Proxies connections to the port `to`. The proxy corrupts the caller's bytes if `corrupts_caller` is set, and otherwise the
    /// callee's. When it corrupts a chunk, it sets `refuses`. It forwards no new connections while `refuses` is set.
    fn new(to: u16, corrupts_caller: bool, refuses: &Arc<AtomicBool>) -> CorruptingProxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let (corrupt_min_bytes, stop) = <(Arc<AtomicUsize>, Arc<AtomicBool>)>::default();
        let flags = (Arc::clone(&corrupt_min_bytes), Arc::clone(refuses), Arc::clone(&stop));

        let thread = std::thread::spawn(move || {
            let mut threads = Vec::new();
            let mut silent = Vec::new();

            for caller in listener.incoming() {
                if flags.2.load(Ordering::Acquire) {
                    break;
                }

                let Ok(caller) = caller else { continue };
                if flags.1.load(Ordering::Acquire) {
                    silent.push(caller);
                    continue;
                }

                let Ok(called) = TcpStream::connect((Ipv4Addr::LOCALHOST, to)) else { continue };
                let back = (called.try_clone().unwrap(), caller.try_clone().unwrap());
                let changes = Some((Arc::clone(&flags.0), Arc::clone(&flags.1)));
                let (call_changes, reply_changes) =
                    if corrupts_caller { (changes, None) } else { (None, changes) };

                threads.push(std::thread::spawn(move || forward(caller, called, call_changes.as_ref())));
                threads.push(std::thread::spawn(move || forward(back.0, back.1, reply_changes.as_ref())));
            }

            for thread in threads {
                thread.join().unwrap();
            }
        });

        CorruptingProxy { port, corrupt_min_bytes, stop, thread }
    }

    /// Stops the proxy. Both nodes must have stopped already.
    fn stop(self) {
        self.stop.store(true, Ordering::Release);
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).unwrap();
        self.thread.join().unwrap();
    }
}

#[test]
fn data_corrupted_in_transit_is_never_written_to_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mock_clusters = mock_clusters();
    let [a, b] = [0, 1].map(|n| TestNode::start_in(dir.path(), n, mock_clusters[n as usize].clone()));
    let [one, two] = ports();

    // Corrupt the first node's traffic, whichever node made the connection.
    let refuses = Arc::new(AtomicBool::new(false));
    let proxies = [CorruptingProxy::new(two, true, &refuses), CorruptingProxy::new(one, false, &refuses)];
    a.connect([one, proxies[0].port], false);
    b.connect([two, proxies[1].port], false);
    wait_until_encrypted([&a, &b]);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::Primary { force: true });
    b.wait_for("the initial sync", synced);

    for proxy in proxies.iter() {
        proxy.corrupt_min_bytes.store(20_000, Ordering::Release);
    }

    a.open().write(0, &vec![7; 4 << 20], false).unwrap();
    b.wait_for_error("was modified in transit");

    for proxy in proxies.iter() {
        proxy.corrupt_min_bytes.store(0, Ordering::Release);
    }

    refuses.store(false, Ordering::Release);
    a.wait_for("the nodes are in sync", synced);
    b.wait_for("the nodes are in sync", synced);
    assert!(b.bytes(0, 4 << 20) == vec![7; 4 << 20]);

    a.stop();
    b.stop();
    proxies.into_iter().for_each(CorruptingProxy::stop);
}

fn has_thread(name: &str) -> bool {
    let mut threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();

    threads.any(|thread| {
        std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|comm| comm.trim() == name)
    })
}

#[test]
fn large_writes_on_other_threads_mix_with_small_ones() {
    let dir = tempfile::tempdir().unwrap();
    let mock_clusters = mock_clusters();
    let [a, b] = [0, 1].map(|n| TestNode::start_in(dir.path(), n, mock_clusters[n as usize].clone()));
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    wait_until_encrypted([&a, &b]);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::Primary { force: true });
    b.wait_for("the initial sync", synced);

    for node in [&a, &b] {
        node.replicator.set_checksum_dir(dir.path().join(format!("checksums-{}", node.minor)));
        node.replicator.integrity(node.minor, scrub::IntegrityAction::Enable(None)).unwrap();
    }

    std::thread::scope(|scope| {
        for writer in 0..4_u64 {
            let a = &a;
            scope.spawn(move || {
                let device = a.open();
                for round in 1..=8 {
                    device.write(writer << 20, &vec![round; 1 << 20], false).unwrap();
                    device.write(writer << 20, &[round + 100; 4096], false).unwrap();
                }
            });
        }
    });

    let expected = [vec![108; 4096], vec![8; (1 << 20) - 4096]].concat().repeat(4);
    assert!(a.open().read(0, 4 << 20).unwrap()[..] == expected, "the checksums must match");
    assert!(b.bytes(0, 4 << 20) == expected);
    assert!(has_thread("replica-seal") && has_thread("replica-disk"));

    a.stop();
    b.stop();
}
