//! Tests of power switches, including switches that act late.

use base::NodeId;
use ha_cluster::fence::DeviceAction;

use super::cluster::{CONTINUING, Cluster, FRESH, conf};

/// A late storage fence must wait for the pending power-off. Otherwise the node could return and be admitted before the switch turns
/// it off.
#[test]
fn late_success_waits_for_pending_power_switch() {
    for replies in [true, false] {
        let mut c = Cluster::fully_joined(conf(3, &[&["san"], &["ipmi"]]));
        c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

        let storage = c.take_run();
        c.advance(10);

        let power = c.take_run();
        c.complete(&storage, Ok(()));
        assert!(c.take_fenced().is_empty());

        if replies {
            c.complete(&power, Err("no route to host"));
        } else {
            c.advance(100);
        }

        assert_eq!(c.take_fenced(), [(1, 3), (2, 3)]);
    }
}

#[test]
fn both_power_supplies_go_off_before_either_comes_on() {
    let mut c = Cluster::fully_joined(conf(3, &[&["apc1 port=3", "apc2 port=3"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    for (device, verb) in
        [("apc1", DeviceAction::Off), ("apc2", DeviceAction::Off), ("apc1", DeviceAction::On)]
    {
        assert!(c.take_fenced().is_empty());
        let run = c.take_run();
        assert_eq!((run.device.as_str(), run.verb), (device, verb));

        let fails = verb == DeviceAction::On;
        c.complete(&run, if fails { Err("no") } else { Ok(()) });

        if device == "apc2" {
            assert_eq!(c.take_fenced(), [(1, 3), (2, 3)], "the node is fenced once both supplies are off");
        }
    }

    let run = c.take_run();
    assert_eq!((run.device.as_str(), run.verb), ("apc2", DeviceAction::On));

    // If the fencing node dies, another node turns the victim back on.
    c.view(true, &[(2, CONTINUING), (3, FRESH)]);
    let runs: Vec<_> = c.runs.drain(..).map(|r| (r.by, r.device, r.verb, r.node)).collect();
    assert!(runs.contains(&(2, "apc1".into(), DeviceAction::On, 3)), "{runs:?}");
}

/// Other nodes may be fencing the same victim. If the first supply came back on just as the second went off, the victim would
/// keep running but count as fenced.
#[test]
fn redundant_supplies_are_not_powered_on_without_quorum() {
    let mut c = Cluster::fully_joined(conf(3, &[&["apc1 port=3", "apc2 port=3"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    let first = c.take_run();
    c.complete(&first, Ok(()));

    let second = c.take_run();
    c.view(false, &[(1, CONTINUING)]);
    c.complete(&second, Ok(()));
    c.advance(100);
    assert!(c.runs.is_empty(), "{:?}", c.runs);

    // The other nodes have fenced the victim and have rejoined.
    c.start(2);
    c.start(3);
    c.view(true, &[(1, CONTINUING), (2, FRESH), (3, FRESH)]);

    for device in ["apc1", "apc2"] {
        let run = c.take_run();
        assert_eq!((run.device.as_str(), run.verb, run.node), (device, DeviceAction::On, 3));
        c.complete(&run, Ok(()));
    }

    c.advance(100);
    assert!(c.runs.is_empty() && c.at(1).is_settled());
}

#[test]
fn supply_turned_off_by_failed_method_is_powered_on_again() {
    let mut c = Cluster::fully_joined(conf(3, &[&["apc1 port=3", "apc2 port=3"], &["san"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    for (device, result) in [("apc1", Ok(())), ("apc2", Err("no route to host")), ("san", Ok(()))] {
        let run = c.take_run();
        assert_eq!((run.device.as_str(), run.verb), (device, DeviceAction::Off));
        c.complete(&run, result);
    }

    let run = c.take_run();
    assert_eq!((run.device.as_str(), run.verb), ("apc1", DeviceAction::On));
}

#[test]
fn manually_acknowledged_node_is_not_powered_on() {
    let mut c = Cluster::fully_joined(conf(3, &[&["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    let run = c.take_run();
    let cx = c.cx();
    c.at(2).acknowledge(cx, NodeId(3)).unwrap();
    c.run_until_idle();
    c.complete(&run, Ok(()));
    c.advance(100);
    assert!(c.runs.is_empty() && c.at(1).is_settled(), "{:?}", c.runs);
}

#[test]
fn method_fails_if_one_power_supply_fails() {
    let mut c = Cluster::fully_joined(conf(3, &[&["apc1", "apc2"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    let run = c.take_run();
    c.complete(&run, Ok(()));

    let run = c.take_run();
    c.complete(&run, Err("no"));
    assert!(c.take_fenced().is_empty());

    c.advance(1);
    assert_eq!(c.take_run().device, "apc1");
}

#[test]
fn returning_node_is_not_admitted_while_power_off_is_pending() {
    for replies in [true, false] {
        let mut c = Cluster::fully_joined(conf(3, &[&["ipmi"]]));
        c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

        let run = c.take_run();

        // Quorum is lost briefly, and the victim returns without state in the meantime.
        c.start(3);
        c.view(false, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
        c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
        c.advance(5);
        assert!(c.take_fenced().is_empty() && !c.at(3).is_usable(NodeId(3)));
        assert!(c.victim_states(1).contains("for an earlier fence device request"), "{}", c.victim_states(1));

        if replies {
            c.complete(&run, Err("no route to host"));
        } else {
            c.advance(60);
        }

        assert_eq!(c.take_fenced().len(), 3);
        assert!(c.at(1).is_usable(NodeId(3)) && c.at(3).is_usable(NodeId(3)));
    }
}

/// A node that was powered off is powered on again, even if a third node completes the fencing.
#[test]
fn victim_is_powered_on_even_if_another_node_completes_fencing() {
    let mut c = Cluster::fully_joined(conf(4, &[&["san"], &["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING)]);

    let san = c.take_run();
    c.complete(&san, Err("no route to host"));

    let power = c.take_run();
    assert_eq!((power.by, power.device.as_str()), (1, "ipmi"));

    // Node 1 fails too, and both nodes return as new incarnations.
    let requester = c.nodes.remove(&NodeId(1)).unwrap();
    c.view(true, &[(2, CONTINUING), (3, CONTINUING)]);

    for _ in 0..2 {
        let san = c.runs.remove(0);
        assert_eq!((san.by, san.device.as_str()), (2, "san"));
        c.complete(&san, Ok(()));
    }

    c.nodes.insert(NodeId(1), requester);
    c.start(4);
    c.view(true, &[(1, FRESH), (2, CONTINUING), (3, CONTINUING), (4, FRESH)]);
    assert!(c.at(2).is_usable(NodeId(4)) && c.runs.is_empty(), "{:?}", c.runs);

    // The switch acts only now, and the lowest remaining node sees that node 4 is gone.
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING)]);
    c.complete(&power, Ok(()));

    while let Some(run) = c.runs.pop() {
        if run.verb == DeviceAction::On {
            return;
        }
        c.complete(&run, Ok(()));
    }

    panic!("node 4 was not powered on again");
}

#[test]
fn node_that_does_not_join_after_power_on_is_fenced() {
    let mut c = Cluster::fully_joined(conf(4, &[&["apc1", "apc2"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING)]);

    let off = c.take_run();

    // All members have lost their state.
    c.start(2);
    c.start(3);
    c.view(true, &[(1, FRESH), (2, FRESH), (3, FRESH)]);
    c.complete(&off, Ok(()));

    let on = c.take_run();
    assert_eq!((on.verb, on.node), (DeviceAction::On, 4));

    c.advance(70);

    // The node may have booted into a partition that the others cannot see.
    assert!(c.runs.iter().any(|run| (run.verb, run.node) == (DeviceAction::Off, 4)), "{:?}", c.runs);
}
