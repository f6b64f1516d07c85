//! Tests of a two-node cluster in which one node is alone.

use std::time::Duration;

use base::{Epoch, Incarnation, NodeId, ViewId};
use ha_cluster::fence::{DeviceAction, FenceOutput, LoneStartPolicy, Member, MemberStanding, View};
use ha_conf::ClusterConf;

use super::cluster::{CONTINUING, Cluster, DeviceRun, FRESH, conf, device};

/// Processes node 1's output while it is alone.
fn run_alone(c: &mut Cluster) {
    let cx = c.cx();
    while let Some(output) = c.at(1).poll_output() {
        match output {
            FenceOutput::Broadcast(bytes) => c.at(1).deliver_own_broadcast(cx, &bytes),
            FenceOutput::Run { id, device, parameters, verb, node, epoch, power, .. } => {
                let by = 1;
                let node = node.0;
                let epoch = epoch.0;
                c.runs.push(DeviceRun { by, id, device, parameters, verb, node, epoch, power });
            }
            _ => {}
        }
    }
}

/// Starts a fence race: node 1 has lost contact with incarnation `incarnation` of node 2.
fn race(c: &mut Cluster, incarnation: u64) {
    c.epoch += 1;
    let member = Member { id: NodeId(1), incarnation: Incarnation(1), standing: CONTINUING };
    let epoch = Epoch(c.epoch);
    let left = vec![(NodeId(2), Incarnation(incarnation))];

    let view = View {
        id: ViewId { epoch, proposer: 1 },
        quorate: true,
        members: vec![member],
        left,
        left_cleanly: Vec::new(),
    };

    let cx = c.cx();
    c.at(1).race(cx, view, None);
    run_alone(c);
}

fn complete_alone(c: &mut Cluster, run: &DeviceRun, result: Result<(), &str>) {
    let cx = c.cx();
    c.at(1).device_done(cx, run.id, result.map_err(str::to_owned));
    run_alone(c);
}

/// Node 2 rejoins, an earlier switch request turns it off, and the storage then fences it. Checks that node 2 is powered on again
/// afterwards.
fn assert_late_power_off_is_undone(restarts: bool) {
    let mut c = Cluster::fully_joined(conf(2, &[&["san"], &["ipmi"]]));
    race(&mut c, 1);

    let san = c.take_run();
    complete_alone(&mut c, &san, Err("no route to host"));

    let power = c.take_run();
    assert_eq!((power.device.as_str(), power.verb), ("ipmi", DeviceAction::Off));

    // The nodes reconnect before the switch acts. Node 2 rejoins without state.
    c.view(true, &[(1, CONTINUING), (2, if restarts { CONTINUING } else { MemberStanding::Stale })]);
    if restarts {
        c.start(2);
    }

    c.view(true, &[(1, CONTINUING), (2, FRESH)]);
    race(&mut c, 1 + u64::from(restarts));
    c.runs.clear();
    complete_alone(&mut c, &power, Ok(()));
    c.runs.retain(|run| run.verb == DeviceAction::Off);

    let san = c.take_run();
    assert_eq!(san.device, "san");

    complete_alone(&mut c, &san, Ok(()));
    assert!(c.runs.iter().any(|run| run.verb == DeviceAction::On), "{:?}", c.runs);
}

#[test]
fn node_powered_off_late_is_powered_on_however_it_is_fenced() {
    assert_late_power_off_is_undone(true);
    assert_late_power_off_is_undone(false);
}

/// Like the previous test, but the node that sent the switch request was itself fenced in the meantime, and returns without
/// state.
#[test]
fn node_that_lost_its_state_still_powers_its_victim_on() {
    let mut c = Cluster::fully_joined(conf(2, &[&["san"], &["ipmi"]]));
    race(&mut c, 1);

    let san = c.take_run();
    complete_alone(&mut c, &san, Err("no route to host"));

    let power = c.take_run();
    c.view(true, &[(1, FRESH), (2, CONTINUING)]);

    let old = c.take_run();
    assert_eq!((old.by, old.device.as_str(), old.node), (2, "san", 1));

    c.complete(&old, Ok(()));
    assert!(c.at(2).is_usable(NodeId(1)) && c.runs.is_empty());

    race(&mut c, 1);
    complete_alone(&mut c, &power, Ok(()));

    let san = c.runs.pop().unwrap();
    assert_eq!((san.device.as_str(), san.verb), ("san", DeviceAction::Off));

    complete_alone(&mut c, &san, Ok(()));
    assert!(c.runs.iter().any(|run| run.verb == DeviceAction::On), "{:?}", c.runs);
}

#[test]
fn higher_node_delays_fencing_in_two_node_cluster() {
    let waits = |two_node: bool, methods: &[&[&str]], me: u32| {
        let mut conf = conf(2, methods);
        conf.cman.two_node = two_node;

        let mut c = Cluster::fully_joined(conf);
        c.view(true, &[(me, CONTINUING)]);
        c.advance(4);

        let waits = c.runs.is_empty();
        c.advance(1);
        c.take_run();
        waits
    };

    assert!(!waits(true, &[&["ipmi"]], 1) && waits(true, &[&["ipmi"]], 2));
    assert!(!waits(true, &[&["ipmi delay=0"]], 2), "a configured delay overrides the default");
    assert!(
        !waits(true, &[&["san"]], 2),
        "storage fencing needs no delay, because it rejects a fenced node's requests"
    );
    assert!(!waits(false, &[&["ipmi"]], 2));
}

#[test]
fn paused_node_lets_peer_fence_first() {
    let seconds_until_fence = |me: u32, seconds_since_stall: u64| {
        let mut conf = conf(2, &[&["ipmi"]]);
        conf.cman.two_node = true;

        let mut c = Cluster::fully_joined(conf);
        let cx = c.cx();
        c.at(me).resumed_from_stall(cx);
        c.advance(seconds_since_stall);
        c.view(true, &[(me, CONTINUING)]);

        (0..20).find(|_| {
            let is_requested = !c.runs.is_empty();
            c.advance(1);
            is_requested
        })
    };

    // However long both nodes were paused, one of them goes first.
    assert_eq!([seconds_until_fence(1, 0), seconds_until_fence(2, 0)], [Some(5), Some(10)]);
    assert_eq!(
        [seconds_until_fence(1, 6), seconds_until_fence(2, 6)],
        [Some(0), Some(5)],
        "the extra delay must expire some time after the pause"
    );
}

/// Tells node 1 that it has not seen node 2 since startup.
fn report_peer_unseen(c: &mut Cluster, max_wait: Option<u64>) {
    c.epoch += 1;
    let member = Member { id: NodeId(1), incarnation: Incarnation(1), standing: FRESH };
    let epoch = Epoch(c.epoch);
    let members = vec![member];

    let view = View {
        id: ViewId { epoch, proposer: 1 },
        quorate: true,
        members,
        left: Vec::new(),
        left_cleanly: Vec::new(),
    };

    let cx = c.cx();
    c.at(1).race(cx, view, Some(LoneStartPolicy { max_wait: max_wait.map(Duration::from_secs) }));
    c.run_until_idle();
}

fn start_alone(methods: &[&[&str]], max_wait: Option<u64>) -> Cluster {
    start_alone_with(conf(2, methods), max_wait)
}

fn start_alone_with(conf: ClusterConf, max_wait: Option<u64>) -> Cluster {
    let mut c = Cluster::new(conf, &[]);
    c.start(1);
    c.delivers_to_self = true;
    report_peer_unseen(&mut c, max_wait);
    c
}

#[test]
fn node_starting_alone_powers_peer_off_once() {
    // Storage fencing would cut node 2 off, but would leave it quorate.
    let mut c = start_alone(&[&["san"], &["ipmi"]], Some(20));
    c.advance(10);
    report_peer_unseen(&mut c, Some(20));
    c.advance(15);
    assert!(
        c.runs.is_empty() && c.victim_states(1).contains("more for it to join"),
        "{}",
        c.victim_states(1)
    );

    c.advance(2);
    let off = c.take_run();
    assert_eq!((off.device.as_str(), off.verb, off.node), ("ipmi", DeviceAction::Off, 2));
    assert!(off.power && !c.at(1).is_usable(NodeId(1)));

    c.complete(&off, Ok(()));
    assert_eq!(c.take_fenced(), [(1, 2)]);

    let on = c.take_run();
    assert!(on.verb == DeviceAction::On && !on.power);

    c.complete(&on, Ok(()));
    c.delivers_to_self = false;
    c.view(true, &[(1, FRESH)]);
    c.advance(600);
    assert!(c.at(1).is_usable(NodeId(1)) && c.runs.is_empty(), "{:?}", c.runs);
}

#[test]
fn lone_node_that_cannot_fence_needs_manual_acknowledgement() {
    let cases = [
        (None, &["ipmi"], "may still be running"),
        (Some(0), &["san"], "no fence method that powers it off"),
        (Some(0), &["apc2"], "no fence method that powers it off"),
    ];
    for (max_wait, method, reason) in cases {
        let mut conf = conf(2, &[method]);

        // Listing the device under `unfence` makes it a fabric device, such as a network switch port.
        conf.nodes[1].unfence = vec![device("apc2")];
        let mut c = start_alone_with(conf, max_wait);
        c.advance(600);
        assert!(c.runs.is_empty());
        assert!(
            c.logs.iter().any(|l| l.1.contains(reason) && l.1.ends_with("fence_ack_manual web2")),
            "{:?}",
            c.logs
        );

        let cx = c.cx();
        c.at(1).acknowledge(cx, NodeId(2)).unwrap();
        c.run_until_idle();
        assert_eq!(c.take_fenced(), [(1, 2)]);
    }
}

#[test]
fn peer_that_joins_in_time_is_not_fenced() {
    let mut c = start_alone(&[&["ipmi"]], Some(20));
    c.advance(20);
    c.start(2);
    c.delivers_to_self = false;
    c.view(true, &[(1, FRESH), (2, FRESH)]);
    c.advance(600);
    assert!(c.runs.is_empty() && c.at(2).is_usable(NodeId(1)) && c.at(1).is_usable(NodeId(2)));
}

#[test]
fn power_switch_is_required_only_without_storage_fallback() {
    for (methods, must_turn_off) in [(&[&["ipmi"][..]][..], true), (&[&["ipmi"], &["san"]], false)] {
        let mut two_nodes = conf(2, methods);
        two_nodes.cman.two_node = true;

        let mut c = Cluster::fully_joined(two_nodes);
        race(&mut c, 1);
        assert_eq!(c.take_run().power, must_turn_off, "{methods:?}");
    }
}
