//! Tests of traffic from a host without the cluster key, which must change nothing and use almost no resources.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddrV4, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::Entropy;
use base::random::SeededRandom;
use interop::star_network::{Host, NON_MEMBER, STORAGE};

use super::ClusterEnv;
use super::fencing::assert_contains;
use super::fixture::{CLUSTER_KEY, ClusterSpec, Member, TestCluster, WAIT_TIMEOUT};
use super::log::LogLine;
use super::raw_packets::{PAYLOAD_OFFSET, PORT, PacketCapture, RawSender, datagram, receiver};
use super::storage_server::StorageServer;
use crate::target_fixture::{cpu_ticks, resident_kib};

/// The number of datagrams of each kind that a node receives.
const FLOOD_DATAGRAMS: u32 = 5000;
/// The port of the fencing and voting service on nodes and storage servers.
const WITNESS_PORT: u16 = 5406;
/// The limit on the growth of a node's resident memory.
const GROWTH_KIB_MAX: u64 = 16 << 10;
/// The clock tick used in /proc.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The state that unauthenticated traffic must not change, and the node's resource usage.
struct NodeSnapshot {
    epoch: u64,
    handshakes: f64,
    foreign_datagrams: f64,
    /// The number of datagrams that the node has read.
    read: u64,
    cpu_ticks: u64,
    resident_kib: u64,
}

fn snapshot(cluster: &TestCluster<'_>, member: &Member) -> Result<NodeSnapshot> {
    let pid = member.node.pid()?;
    Ok(NodeSnapshot {
        epoch: member.status()?.context("the node is not in a cluster")?.cluster.generation,
        handshakes: member.metric(cluster.star, "handshakes_total")?,
        foreign_datagrams: member.metric(cluster.star, "foreign_datagrams_total")?,
        read: datagrams_read(&std::fs::read_to_string(format!("/proc/{pid}/net/snmp"))?)
            .context("/proc/PID/net/snmp")?,
        cpu_ticks: cpu_ticks(pid)?,
        resident_kib: resident_kib(pid)?,
    })
}

/// Parses the line of numbers below the header `Udp: InDatagrams ...`.
fn datagrams_read(snmp: &str) -> Option<u64> {
    snmp.lines().filter_map(|l| l.strip_prefix("Udp: ")).nth(1)?.split(' ').next()?.parse().ok()
}

/// Runs `send_traffic`, which sends datagrams to each node and returns how many. Asserts that no view changed, no node was fenced,
/// and the nodes only discarded the datagrams.
fn assert_unaffected(
    cluster: &TestCluster<'_>,
    what: &str,
    send_traffic: impl FnOnce() -> Result<u32> + Send,
) -> Result<()> {
    let before = cluster.members.iter().map(|m| snapshot(cluster, m)).collect::<Result<Vec<_>>>()?;
    let since = cluster.mark(what).at;
    let count = cluster.star.run_in_namespace(NON_MEMBER, send_traffic).with_context(|| what.to_owned())?;

    // Wait longer than it takes to declare a silent node dead.
    std::thread::sleep(cluster.failover_budget()?);
    cluster.wait_until_settled(&cluster.ids()).with_context(|| what.to_owned())?;

    for (member, before) in cluster.members.iter().zip(before) {
        let name = member.name();
        let after = snapshot(cluster, member)?;
        let is_change =
            |l: &LogLine| l.at >= since && ["entering", "fencing"].iter().any(|w| l.text.contains(w));
        let changes: Vec<String> = member.log()?.into_iter().filter(is_change).map(|l| l.text).collect();

        ensure!(
            before.epoch == after.epoch && changes.is_empty(),
            "{what}: {name} changed its view or fenced a node: {changes:?}"
        );

        let read = after.read - before.read;
        ensure!(read >= u64::from(count) / 2, "{what}: {name} read only {read} of {count} datagrams");

        let handshakes = after.handshakes - before.handshakes;
        ensure!(
            handshakes == 0.0,
            "{what}: {name} computed {handshakes} handshakes with an unauthenticated peer"
        );

        let grown = after.resident_kib.saturating_sub(before.resident_kib);
        ensure!(grown <= GROWTH_KIB_MAX, "{what}: {name} grew by {grown} KiB");

        let used = CLOCK_TICK * u32::try_from(after.cpu_ticks - before.cpu_ticks)?;
        cluster.timeline.mark(format!(
            "{name}: same view, no node fenced; {count} datagrams sent, {read} read, {} counted as foreign, no handshake, {} ms of \
             CPU, {grown} KiB",
            after.foreign_datagrams - before.foreign_datagrams,
            used.as_millis()
        ));
    }

    Ok(())
}

pub fn unauthenticated_traffic_is_ignored(env: &ClusterEnv) -> Result<()> {
    let storage = env.storage("san")?;
    let cluster = env.cluster(
        "strangers",
        &ClusterSpec { device: StorageServer::fence_device_attributes(), ..ClusterSpec::with_short_token(3) },
    )?;
    cluster.wait_until_settled(&[1, 2, 3])?;
    let captured = capture_traffic(&cluster)?;
    let nodes = [1, 2, 3].map(|id| Host(id).address());

    assert_unaffected(&cluster, "replayed datagrams, with and without a flipped bit", || {
        replay(&captured, &nodes)
    })?;
    assert_unaffected(&cluster, "garbage with the nodes' source addresses", || garbage(&nodes))?;
    assert_unaffected(&cluster, "oversize datagrams", || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        for n in 0..200 {
            for to in nodes {
                socket.send_to(&vec![0x50 + (n % 8); 65_507], SocketAddrV4::new(to, PORT))?;
            }
            std::thread::sleep(Duration::from_millis(1));
        }

        Ok(200)
    })?;
    let servers = nodes.into_iter().chain([STORAGE.address()]).collect::<Vec<_>>();
    assert_unaffected(&cluster, "garbage and oversize messages for the witness and fence services", || {
        servers.iter().try_for_each(|&to| send_witness_garbage(to)).map(|()| 0)
    })?;
    assert_contains(&cluster.show(1, "plinth fence --drill")?, &["works"])?;
    wrong_key(&cluster)?;
    drop(storage);
    Ok(())
}

/// Replays captured datagrams forwards and backwards, each also with one bit flipped.
fn replay(captured: &[Vec<u8>], nodes: &[Ipv4Addr]) -> Result<u32> {
    let forger = RawSender::open()?;
    let times = FLOOD_DATAGRAMS as usize / captured.len() + 1;
    for round in 0..times {
        for n in 0..captured.len() {
            let n = if round % 2 == 0 { n } else { captured.len() - 1 - n };
            forger.send(&captured[n])?;

            let mut other = captured[n].clone();
            let at = PAYLOAD_OFFSET + (round * 31 + n) % (other.len() - PAYLOAD_OFFSET);
            other[at] ^= 1 << (n % 8);
            forger.send(&other)?;
        }
    }

    let least = nodes.iter().map(|&node| captured.iter().filter(|p| receiver(p) == Some(node)).count()).min();
    Ok(u32::try_from(least.unwrap_or_default() * times * 2)?)
}

fn garbage(nodes: &[Ipv4Addr; 3]) -> Result<u32> {
    let forger = RawSender::open()?;
    let mut random = SeededRandom::new(1);

    for n in 0..FLOOD_DATAGRAMS {
        for (i, &to) in nodes.iter().enumerate() {
            // Use another node's address as the source, because a host drops incoming packets that have its own source address.
            let from = nodes[(i + 1 + n as usize % 2) % nodes.len()];
            let mut garbage = vec![0; usize::try_from(random.below(1400))?];
            random.fill(&mut garbage);
            forger.send(&datagram(from, to, &garbage))?;
        }
    }

    Ok(FLOOD_DATAGRAMS)
}

/// Opens connections to a witness service that send garbage, too much data, or nothing.
fn send_witness_garbage(to: Ipv4Addr) -> Result<()> {
    let mut random = SeededRandom::new(2);
    let mut silent = Vec::new();

    for n in 0..100 {
        let mut connection = TcpStream::connect((to, WITNESS_PORT))?;
        connection.set_write_timeout(Some(WAIT_TIMEOUT))?;

        let mut garbage = vec![0; usize::try_from(random.below(100_000))?];
        match n % 3 {
            0 => random.fill(&mut garbage),
            // This encodes a huge length, and is longer than any valid message.
            1 => garbage.fill(0xff),
            _ => {
                silent.push(connection);
                continue;
            }
        }

        // Ignore errors, because the server disconnects as soon as it detects the garbage.
        let _ = connection.write_all(&garbage);
    }

    Ok(())
}

/// Captures the traffic while a node leaves and rejoins, so that the capture includes a handshake.
fn capture_traffic(cluster: &TestCluster<'_>) -> Result<Vec<Vec<u8>>> {
    let captured = std::thread::scope(|scope| {
        let listening = scope.spawn(|| {
            cluster.star.run_in_switch_namespace(|| PacketCapture::open()?.capture(Duration::from_secs(3)))
        });
        let three = cluster.member(3);
        let rejoined = three.ok("cman_tool leave").and_then(|_| three.ok("cman_tool join -w -q -t 60"));
        let captured = listening.join().map_err(|_| anyhow::anyhow!("the listener panicked"))?;

        rejoined.and(captured)
    })?;

    cluster.wait_until_settled(&[1, 2, 3])?;
    ensure!(captured.len() > 50, "captured only {} datagrams in 3 s", captured.len());
    Ok(captured)
}

/// A node with the wrong key must be ignored.
fn wrong_key(cluster: &TestCluster<'_>) -> Result<()> {
    let three = cluster.member(3);
    let key = three.node.root().join("etc/cluster/key");
    three.ok("cman_tool leave")?;
    cluster.wait_until_settled(&[1, 2])?;

    let others = &cluster.members[..2];
    let before = others.iter().map(|m| snapshot(cluster, m)).collect::<Result<Vec<_>>>()?;
    std::fs::write(&key, [7; CLUSTER_KEY.len()])?;

    let since = cluster.mark("web3 joins with a different key").at;
    three.ok("cman_tool join")?;
    three.wait_for_log(since, &["[TOTEM] view ", ": nodes 3, not quorate"])?;
    std::thread::sleep(cluster.failover_budget()?);
    ensure!(three.run("clustat -Q")?.code == Some(1), "web3 is quorate with a different key");

    for (member, before) in others.iter().zip(before) {
        let after = snapshot(cluster, member)?;
        ensure!(before.epoch == after.epoch, "a node with a different key changed a view");
    }

    three.ok("cman_tool leave")?;
    std::fs::write(&key, CLUSTER_KEY)?;
    cluster.mark("no view changed; web3 joins with the correct key");
    three.ok("cman_tool join")?;

    cluster.wait_until_settled(&[1, 2, 3])
}
