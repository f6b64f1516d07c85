//! Tests with three nodes in one process, using real sockets and files. They form a cluster, and one leaves and rejoins as a new
//! incarnation.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use base::{NodeId, NodeIncarnation, Root};
use ha_cluster::link::ClusterKey;
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_cluster::node::group::{GroupEvent, GroupJoinError};
use ha_cluster::node::{DeviceAction, FenceRun};
use ha_conf::qdisk::{Header, Layout, SlotState, StatusBlock};
use ha_engine::cluster::witness::{Admission, AdmissionError, Server};
use ha_engine::cluster::{CONF_PATH, DaemonServices, Engine, Group, KEY_PATH, NODE_NAME_PATH};
use testkit::ports::reserve_port;
use testkit::wait::{wait_for, wait_for_state};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn prepare(dir: &Path, port: u16, id: u32) -> Root {
    configure(dir, port, id, 3, "")
}

fn configure(dir: &Path, port: u16, id: u32, nodes: u32, extra_xml: &str) -> Root {
    let root = Root::new(dir.join(format!("n{id}")));
    let nodes: String = (1..=nodes)
        .map(|n| format!("<clusternode name=\"127.0.0.{n}\" nodeid=\"{n}\" votes=\"1\"/>"))
        .collect();

    // Only the tests of quorum devices wait for a timeout to expire.
    let token_ms = if extra_xml.contains("<quorumd") { 500 } else { 10_000 };
    let conf = format!(
        "<?xml version=\"1.0\"?><cluster name=\"mycluster\" config_version=\"1\"><cman port=\"{port}\"/><totem token=\"{token_ms}\"/>{extra_xml}\
         <clusternodes>{nodes}</clusternodes></cluster>"
    );

    std::fs::create_dir_all(root.join("/etc/cluster")).unwrap();
    std::fs::write(root.join(CONF_PATH), conf).unwrap();
    std::fs::write(root.join(KEY_PATH), [9; 32]).unwrap();
    std::fs::write(root.join(NODE_NAME_PATH), format!("127.0.0.{id}\n")).unwrap();
    root
}

fn start(root: &Root) -> Engine {
    Engine::start(root, DaemonServices::default()).unwrap()
}

fn status(engine: &Engine) -> ClusterStatus {
    engine.call(TEST_TIMEOUT, |node, report, _| report.cluster(node)).unwrap()
}

/// Waits until the status of every engine satisfies `condition`.
fn wait_for_status(engines: &[&Engine], condition: impl Fn(&ClusterStatus) -> bool) {
    let all = || engines.iter().map(|e| status(e)).collect::<Vec<_>>();
    wait_for_state("the cluster status", all, |all| all.iter().all(&condition));
}

/// Waits until all engines see `count` members and have quorum.
fn wait_for_members(engines: &[&Engine], count: usize) {
    let usable = |c: &ClusterStatus| -> Vec<bool> {
        c.nodes.iter().filter(|n| n.standing == NodeStanding::Member).map(|n| n.usable).collect()
    };
    wait_for_status(engines, |c| c.quorum.quorate && usable(c) == vec![true; count]);
}

#[test]
fn three_nodes_form_cluster_and_one_leaves_and_rejoins() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let roots = [1, 2, 3].map(|id| prepare(dir.path(), port, id));
    let [one, two, three] = [0, 1, 2].map(|n| start(&roots[n]));
    wait_for_members(&[&one, &two, &three], 3);
    let second = start(&roots[0]);
    let error = second.call(TEST_TIMEOUT, |_, _, _| ()).unwrap_err().to_string();
    assert!(
        error.contains("locked by another cluster node instance") && second.problems() == [error.clone()],
        "{error}"
    );
    second.leave(TEST_TIMEOUT).unwrap();

    let incarnation = |engine: &Engine| {
        engine
            .call(TEST_TIMEOUT, |node, _, _| node.view().unwrap().member(node.me()).unwrap().incarnation.0)
            .unwrap()
    };
    let first = incarnation(&three);
    three.leave(TEST_TIMEOUT).unwrap();
    assert!(!three.is_running() && three.call(TEST_TIMEOUT, |_, _, _| ()).is_err());
    wait_for_members(&[&one, &two], 2);
    let domain = one.call(TEST_TIMEOUT, |node, report, cx| report.fencing(cx, node)).unwrap();
    assert!(
        domain.victims.is_empty() && domain.history.is_empty(),
        "a node that left cleanly must not be fenced: {domain:?}"
    );

    let three = start(&roots[2]);
    wait_for_members(&[&one, &two, &three], 3);
    assert_eq!(incarnation(&three), first + 1);
    for engine in [one, two, three] {
        engine.leave(TEST_TIMEOUT).unwrap();
    }
}

#[test]
fn group_members_receive_same_events_and_one_leaves() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let engines = [1, 2].map(|id| start(&configure(dir.path(), port, id, 2, "")));
    wait_for_members(&engines.each_ref(), 2);

    let groups = engines.each_ref().map(|e| e.join("g", TEST_TIMEOUT).unwrap().unwrap());
    let again = engines[0].join("g", TEST_TIMEOUT).unwrap().map(|_| ());
    assert_eq!(again, Err(GroupJoinError::Joined("g".into())));

    let wait_for_event = |group: &Group, condition: &dyn Fn(&GroupEvent) -> bool| {
        let deadline = Instant::now() + TEST_TIMEOUT;
        while !group.next(TEST_TIMEOUT).is_some_and(|event| condition(&event)) {
            assert!(Instant::now() < deadline);
        }
    };

    let has_both_members = |event: &GroupEvent| matches!(event, GroupEvent::Members(m) if m.all.len() == 2);
    for group in groups.iter() {
        wait_for_event(group, &has_both_members);
        assert_eq!(group.cluster_version().all_nodes, ha_cluster::node::Release::CURRENT);
    }

    wait_for("valid leases", || groups.iter().all(Group::has_lease));
    groups[0].send(b"hello", TEST_TIMEOUT).unwrap();

    let is_hello = |event: &GroupEvent| matches!(event, GroupEvent::Message { from: NodeId(1), bytes } if **bytes == *b"hello");
    for group in groups.iter() {
        wait_for_event(group, &is_hello);
    }

    let [one, two] = groups;
    drop(one);
    wait_for_event(
        &two,
        &|event| matches!(event, GroupEvent::Fenced(incarnation) if incarnation.node == NodeId(1)),
    );

    let [first, second] = engines;
    let leave_thread = std::thread::spawn(move || second.leave(TEST_TIMEOUT));
    wait_for_event(&two, &|event| matches!(event, GroupEvent::Ended { .. }));
    assert!(
        two.has_lease() && two.send(b"last message", TEST_TIMEOUT).is_ok(),
        "the lease must stay valid while the member releases its resources"
    );

    std::thread::sleep(Duration::from_millis(100));
    assert!(!leave_thread.is_finished(), "the leave must wait until the member has released its resources");

    drop(two);
    leave_thread.join().unwrap().unwrap();
    first.leave(TEST_TIMEOUT).unwrap();
}

/// A witness host without storage.
struct NoStorage;

impl Admission for NoStorage {
    fn check_initiators(&self, _: &str, _: &[String]) -> Result<(), AdmissionError> {
        Ok(())
    }
    fn check_key(&self, _: &str) -> Result<(), AdmissionError> {
        Ok(())
    }
    fn portal_owner(
        &self,
        _: &str,
        _: SocketAddr,
    ) -> Result<ha_cluster::witness::PortalOwner, AdmissionError> {
        Ok(ha_cluster::witness::PortalOwner::Other)
    }
    fn close(&self, _: &NodeIncarnation, _: &[String], _: Duration) -> Result<(), AdmissionError> {
        Err("this host has no storage".into())
    }
    fn open(&self, _: &NodeIncarnation) -> Result<(), AdmissionError> {
        Ok(())
    }
    fn is_closed(&self, _: &NodeIncarnation) -> Option<String> {
        None
    }
    fn check(&self) -> Result<(), AdmissionError> {
        Err("this host has no storage".into())
    }
}

#[test]
fn either_of_two_nodes_stays_quorate_with_witness() {
    let dir = tempfile::tempdir().unwrap();
    let witness = |address: SocketAddr| {
        let keys = BTreeMap::from([("mycluster".to_owned(), ClusterKey::new([9; 32]))]);
        Server::start(address, keys, Arc::new(NoStorage), dir.path().join("witness")).unwrap()
    };
    let server = witness(([127, 0, 0, 9], reserve_port()).into());
    let address = server.address();
    let port = reserve_port();
    let quorumd = format!("<quorumd witness=\"{address}\"/>");
    let roots = [1, 2].map(|id| configure(dir.path(), port, id, 2, &quorumd));
    let [one, two] = [0, 1].map(|n| start(&roots[n]));
    let votes = |total| move |c: &ClusterStatus| c.quorum.quorate && c.quorum.total == total;
    wait_for_status(&[&one, &two], votes(3));
    let holder = server.status().clusters["mycluster"];

    let (first, second) = if holder == Some(NodeId(1)) { (one, two) } else { (two, one) };
    first.leave(TEST_TIMEOUT).unwrap();
    wait_for_status(&[&second], votes(2));
    let other = server.status().clusters["mycluster"];
    assert!(other.is_some() && other != holder, "{other:?}");
    let disk = status(&second).disk.unwrap();
    assert!(disk.online && disk.state == "this node holds the vote", "{disk:?}");

    // The node's lease survives the witness's restart.
    drop(server);
    let server = witness(address);
    wait_for_status(&[&second], |c| {
        assert!(c.quorum.quorate, "{c:#?}");
        server.status().clusters["mycluster"] == other
    });
    second.leave(TEST_TIMEOUT).unwrap();
}

/// Writes a quorum disk as `mkqdisk -c` does.
fn make_quorum_disk(path: &Path, label: &str) {
    let layout = Layout::new(512).unwrap();
    let file = File::create(path).unwrap();
    file.set_len(1 << 20).unwrap();

    let header = Header { label: label.into(), host: "web1".into(), created_s: 7, sector: Some(512) };
    file.write_all_at(&header.encode(layout), layout.header()).unwrap();

    for node in (1..=16).map(NodeId) {
        file.write_all_at(&StatusBlock::unused(node, 7).encode(layout), layout.slot(node).unwrap()).unwrap();
    }
}

/// Two nodes share a quorum disk that appears as sdb. The last remaining node stays quorate because of the disk's vote.
#[test]
fn quorum_disk_votes_for_its_master() {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk");
    make_quorum_disk(&disk, "mycluster-qdisk");
    let port = reserve_port();
    let quorumd = "<quorumd label=\"mycluster-qdisk\" votes=\"1\" interval=\"1\" tko=\"3\" min_score=\"2\">\
                   <heuristic program=\"true\" score=\"2\"/><heuristic program=\"false\"/></quorumd>";
    let roots = [1, 2].map(|id| configure(dir.path(), port, id, 2, quorumd));
    for root in &roots {
        std::fs::create_dir_all(root.join("/sys/class/block/sdb")).unwrap();
        std::fs::create_dir_all(root.join("/dev")).unwrap();
        std::os::unix::fs::symlink(&disk, root.join("/dev/sdb")).unwrap();
    }
    let [one, two] = [0, 1].map(|n| start(&roots[n]));
    let wait_until = |description: &str, engine: &Engine, f: &dyn Fn(&ClusterStatus) -> bool| {
        wait_for_state(description, || status(engine), f);
    };
    for engine in [&one, &two] {
        wait_until("three votes", engine, &|c| c.quorum.total == 3 && c.quorum.device == Some(1));
        wait_until("node 1 as master", engine, &|c| c.disk.as_ref().unwrap().master == Some(NodeId(1)));
    }
    let disk_status = status(&two).disk.unwrap();
    assert!(disk_status.online && disk_status.device.ends_with("/dev/sdb"), "{disk_status:?}");
    assert_eq!(
        disk_status.state,
        "node 1 is the master, so its partition has the disk's votes; score 2/3, minimum 2"
    );

    one.leave(TEST_TIMEOUT).unwrap();
    wait_until("quorum with the disk's vote", &two, &|c| {
        let q = &c.quorum;
        q.quorate && (q.total, q.quorum, q.device) == (2, 2, Some(1))
    });
    assert_eq!(status(&two).disk.unwrap().master, Some(NodeId(2)));

    // After both nodes have left, their slots show that they no longer write.
    two.leave(TEST_TIMEOUT).unwrap();
    let layout = Layout::new(512).unwrap();
    for node in [1, 2].map(NodeId) {
        let mut block = [0; 512];
        File::open(&disk).unwrap().read_exact_at(&mut block, layout.slot(node).unwrap()).unwrap();
        assert_eq!(StatusBlock::decode(node, &block).unwrap().state, SlotState::None);
    }
}

#[test]
fn quorum_disk_whose_header_is_wiped_loses_its_vote() {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk");
    make_quorum_disk(&disk, "wiped");

    let quorumd = format!("<quorumd device=\"{}\" votes=\"1\" interval=\"1\" tko=\"3\"/>", disk.display());
    let node = start(&configure(dir.path(), reserve_port(), 1, 2, &quorumd));
    wait_for_state("the disk's vote", || status(&node), |c: &ClusterStatus| c.quorum.total == 2);
    File::options().write(true).open(&disk).unwrap().write_all_at(&[0; 512], 0).unwrap();
    wait_for_state("the loss of the disk's vote", || status(&node), |c: &ClusterStatus| c.quorum.total == 1);
    node.leave(TEST_TIMEOUT).unwrap();
}

#[test]
fn joined_node_unfences_itself_at_storage_fence_device() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let root = configure(dir.path(), port, 1, 1, "");
    let conf = std::fs::read_to_string(root.join(CONF_PATH)).unwrap();
    let fence = "><fence><method name=\"1\"><device name=\"san\" initiator=\"iqn.a\"/></method></fence></clusternode>";
    let conf = conf.replacen("/></clusternodes>", &format!("{fence}</clusternodes>"), 1);

    let device = "<fencedevices><fencedevice name=\"san\" agent=\"fence_plinth\" ipaddr=\"x\"/></fencedevices></cluster>";
    std::fs::write(root.join(CONF_PATH), conf.replace("</cluster>", device)).unwrap();

    let (run_tx, run_rx) = std::sync::mpsc::channel();

    // The agent fails on its first call.
    let agent = move |run: &FenceRun, _: &str| {
        let is_on_request = run_tx.send(run.clone()).is_ok() && run.verb == DeviceAction::On;
        let has_failed_before = FAILED.swap(true, Ordering::Relaxed);
        Some(if is_on_request && !has_failed_before {
            Err(ha_engine::cluster::FenceAgentError::failed("the device is unreachable"))
        } else {
            Ok(())
        })
    };

    static FAILED: AtomicBool = AtomicBool::new(false);

    let engine =
        Engine::start(&root, DaemonServices { agent: Arc::new(agent), ..DaemonServices::default() }).unwrap();
    let runs = [run_rx.recv_timeout(TEST_TIMEOUT).unwrap(), run_rx.recv_timeout(TEST_TIMEOUT).unwrap()];
    assert_eq!(runs[0], runs[1], "the retry must repeat the same request");

    let incarnation = engine.call(TEST_TIMEOUT, |node, _, _| node.incarnation()).unwrap();
    assert!(
        runs[0].verb == DeviceAction::On && runs[0].last() == incarnation && incarnation.epoch.0 > 0,
        "{runs:?}"
    );
    assert_eq!(runs[0].parameters["initiator"], "iqn.a");

    engine.leave(TEST_TIMEOUT).unwrap();
}

/// Starts a witness for `mycluster`, and configures two nodes that use it.
fn start_witness(dir: &Path) -> (Server, [Root; 2]) {
    let keys = BTreeMap::from([("mycluster".to_owned(), ClusterKey::new([9; 32]))]);
    let address = ([127, 0, 0, 9], reserve_port()).into();
    let server = Server::start(address, keys, Arc::new(NoStorage), dir.join("witness")).unwrap();
    let port = reserve_port();
    let quorumd = format!("<quorumd witness=\"{address}\"/>");

    (server, [1, 2].map(|id| configure(dir, port, id, 2, &quorumd)))
}

#[test]
fn witness_vote_moves_away_from_an_unhealthy_or_stuck_node() {
    let dir = tempfile::tempdir().unwrap();
    let (server, roots) = start_witness(dir.path());
    let unhealthy = Arc::new(AtomicU32::new(2));
    let engines = [1, 2].map(|id| {
        let unhealthy = Arc::clone(&unhealthy);
        let node_problem = Arc::new(move || {
            (unhealthy.load(Ordering::Relaxed) == id).then(|| "a thread is hung".to_owned())
        });

        Engine::start(&roots[id as usize - 1], DaemonServices { node_problem, ..DaemonServices::default() })
            .unwrap()
    });
    let wait_for_holder =
        |id| wait_for("the vote", || server.status().clusters["mycluster"] == Some(NodeId(id)));
    wait_for_holder(1);
    wait_for_members(&engines.each_ref(), 2);
    unhealthy.store(1, Ordering::Relaxed);
    wait_for_holder(2);

    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let (stuck_tx, stuck_rx) = std::sync::mpsc::channel();
    let block = move |_: &mut ha_cluster::node::Node,
                      _: &ha_cluster::node::StatusReporter,
                      _: &mut ha_cluster::node::Cx<'_>| {
        stuck_tx.send(()).unwrap();
        resumed.recv()
    };
    assert!(engines[1].call(Duration::ZERO, block).is_err());
    stuck_rx.recv().unwrap();
    unhealthy.store(0, Ordering::Relaxed);
    wait_for_holder(1);
    drop(resume);
    for engine in engines.iter() {
        engine.leave(TEST_TIMEOUT).unwrap();
    }
}

#[test]
fn fence_device_that_cannot_fence_is_reported_until_it_works() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let works = Arc::new(AtomicBool::new(false));

    let engines = [1, 2].map(|id| {
        let device = "<fencedevices><fencedevice name='san' agent='fence_plinth' ipaddr='x'/></fencedevices>";
        let root = configure(dir.path(), port, id, 2, device);
        let fence = "votes=\"1\"><fence><method name='1'><device name='san'/></method></fence></clusternode>";
        let conf = std::fs::read_to_string(root.join(CONF_PATH)).unwrap();

        std::fs::write(root.join(CONF_PATH), conf.replace("votes=\"1\"/>", fence)).unwrap();
        let works = Arc::clone(&works);
        let agent = Arc::new(move |run: &FenceRun, _: &str| {
            let fails = run.verb == DeviceAction::Status && !works.load(Ordering::Relaxed);
            Some(if fails {
                Err(ha_engine::cluster::FenceAgentError::failed("the target is not running"))
            } else {
                Ok(())
            })
        });

        Engine::start(&root, DaemonServices { agent, ..DaemonServices::default() }).unwrap()
    });

    wait_for_status(&engines.each_ref(), |c| {
        c.problems.iter().any(|p| p.contains("san cannot fence: the target is not running"))
    });
    works.store(true, Ordering::Relaxed);
    wait_for_status(&engines.each_ref(), |c| c.problems.is_empty());

    for engine in engines.iter() {
        engine.leave(TEST_TIMEOUT).unwrap();
    }
}

#[test]
fn reinstalled_node_joins_after_a_restart_although_its_clock_is_behind() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let roots = [1, 2].map(|id| configure(dir.path(), port, id, 2, ""));
    let state = roots[1].join("/var/lib/plinth/cluster/state");
    std::fs::create_dir_all(state.parent().unwrap()).unwrap();
    std::fs::write(&state, r#"{"life":99000000000,"epoch":0,"knowledge":[],"views":[]}"#).unwrap();
    let [one, two] = roots.each_ref().map(start);
    wait_for_members(&[&one, &two], 2);
    two.leave(TEST_TIMEOUT).unwrap();
    // A node may still be writing its state after it has left, so take the directory lock first.
    let lock = File::open(state.parent().unwrap()).unwrap();
    lock.lock().unwrap();
    std::fs::remove_file(&state).unwrap();
    drop(lock);

    let two = start(&roots[1]);
    wait_for("the refusal", || two.problems().iter().any(|p| p.contains("run `systemctl restart plinthd`")));
    two.leave(TEST_TIMEOUT).unwrap();
    let two = start(&roots[1]);
    wait_for("the restart", || two.call(TEST_TIMEOUT, |_, _, _| ()).is_ok());
    wait_for_members(&[&one, &two], 2);
    for engine in [one, two].iter() {
        engine.leave(TEST_TIMEOUT).unwrap();
    }
}

#[test]
fn member_without_quorum_disk_is_reported_by_peer() {
    let dir = tempfile::tempdir().unwrap();
    let port = reserve_port();
    let disk = dir.path().join("disk");
    make_quorum_disk(&disk, "votes");

    let quorumd = "<quorumd label=\"votes\" votes=\"1\" interval=\"1\" tko=\"3\"/>";
    let roots = [1, 2].map(|id| configure(dir.path(), port, id, 2, quorumd));
    for root in &roots {
        std::fs::create_dir_all(root.join("/sys/class/block/sdb")).unwrap();
        std::fs::create_dir_all(root.join("/dev")).unwrap();
    }

    std::os::unix::fs::symlink(&disk, roots[0].join("/dev/sdb")).unwrap();
    let [one, two] = roots.each_ref().map(start);
    wait_for_status(&[&one], |c| {
        c.problems.iter().any(|p| p.starts_with("127.0.0.2 is not writing to the quorum disk"))
    });

    for engine in [two, one].iter() {
        engine.leave(TEST_TIMEOUT).unwrap();
    }
}
