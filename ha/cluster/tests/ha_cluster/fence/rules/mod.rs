//! Tests of each fencing rule in isolation.

mod cluster;
mod operator;
mod power_switches;
mod restarts;
mod two_node;

use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, NodeId};
use cluster::{CONTINUING, Cluster, FRESH, conf, device};
use ha_cluster::fence::{DeviceAction, DrillCheck, FenceOutput, FenceProof, FenceRefusal, SlowStartReason};
use ha_conf::Method;

#[test]
fn rejoined_member_awaits_fencing_even_if_another_view_precedes_its_hello() {
    let mut c = Cluster::fully_joined(conf(3, &[&["san"]]));
    let previous = c.at(1).live_incarnation(NodeId(3)).unwrap();
    c.holds_broadcasts = true;
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
    c.at(1).record_fresh_members(&[NodeId(3)].into());
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING)]);
    assert_eq!(c.at(1).live_incarnation(NodeId(3)), None);
    assert_eq!(c.at(1).awaiting_fence(), [(NodeId(3), previous)].into());

    c.holds_broadcasts = false;
    c.run_until_idle();

    let run = c.take_run();
    c.complete(&run, Ok(()));
    assert!(c.at(1).awaiting_fence().is_empty() && c.at(1).live_incarnation(NodeId(3)).is_some());
}

#[test]
fn joining_node_gets_the_state_although_the_lowest_member_has_discarded_its_own() {
    let mut c = Cluster::new(conf(3, &[&["san"]]), &[1, 2]);
    c.holds_broadcasts = true;
    c.view(true, &[(1, FRESH), (2, CONTINUING)]);
    c.at(2).record_fresh_members(&[NodeId(1)].into());
    c.start(3);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
    c.broadcasts.make_contiguous().sort_by_key(|(from, _)| *from != NodeId(3));
    c.holds_broadcasts = false;
    c.run_until_idle();
    assert!(c.at(3).is_usable(NodeId(3)));
}

#[test]
fn node_that_joins_a_running_cluster_knows_its_unfenced_predecessors() {
    let mut c = Cluster::fully_joined(conf(3, &[&["san"]]));
    assert!(c.at(3).predecessors().is_empty());

    c.view_with_clean_leaves(true, &[(1, CONTINUING), (2, CONTINUING)], &[3]);
    c.start(3);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
    c.view_with_clean_leaves(true, &[(3, CONTINUING)], &[1]);
    assert_eq!(c.at(3).predecessors(), [NodeId(1), NodeId(2)].into());

    let run = c.take_run();
    c.complete(&run, Ok(()));
    assert_eq!(c.at(3).predecessors(), [NodeId(1)].into());
}

#[test]
fn node_whose_unfencing_is_slow_has_predecessors() {
    for (seconds, count) in [(1, 0), (12, 2)] {
        let mut conf = conf(3, &[&["scsi"]]);
        conf.nodes[2].unfence = vec![device("scsi action=on")];

        let mut c = Cluster::new(conf, &[1, 2, 3]);
        c.advance(seconds);

        while let Some(run) = c.runs.pop() {
            c.complete(&run, Ok(()));
        }

        assert_eq!(c.at(3).predecessors().len(), count);
    }
}

#[test]
fn failed_member_is_fenced_once_by_lowest_node() {
    let mut c = Cluster::fully_joined(conf(3, &[&["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    let run = c.take_run();
    assert_eq!((run.by, run.device.as_str(), run.verb, run.node), (1, "ipmi", DeviceAction::Off, 3));

    let text = format!("{:?}", run.parameters);
    assert_eq!(text, r#"{"agent": "fence_ipmilan", "login": "root", "nodename": "web3"}"#);
    assert!(c.take_fenced().is_empty() && !c.at(2).is_settled());
    assert!(
        c.victim_states(1).contains("3: waiting for ipmi for up to 60 s: web1, m0 (ipmi)"),
        "{}",
        c.victim_states(1)
    );

    // While the proof of fencing is in flight, no node runs a device again.
    c.holds_broadcasts = true;
    c.complete(&run, Ok(()));

    let on = c.take_run();
    assert_eq!(on.verb, DeviceAction::On);

    c.advance(100);
    assert!(c.runs.is_empty() && c.take_fenced().is_empty());

    c.holds_broadcasts = false;
    c.run_until_idle();
    assert_eq!(c.take_fenced(), [(1, 3), (2, 3)]);

    let logs: Vec<&str> = c.logs.iter().filter(|l| l.0 == 1).map(|l| l.1.as_str()).collect();
    let expected = [
        "web3 not a cluster member after 0 sec post_fail_delay",
        "fencing node \"web3\"",
        "fence \"web3\" success",
    ];

    assert_eq!(logs[..2], expected[..2]);
    assert!(logs.contains(&expected[2]));
    assert!(c.logs.contains(&(2, "fencing \"web3\" deferred to \"web1\"".into())));

    let history = c.at(2).history();
    assert_eq!((history.len(), history[0].success, history[0].proof), (1, true, FenceProof::Devices));
}

#[test]
fn fencing_waits_for_victims_lease_to_expire() {
    let mut c = Cluster::fully_joined(conf(3, &[&["san"]]));
    let until = c.cx().now + Duration::from_secs(2);
    c.at(1).record_peer_lease(NodeId(3), until);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    c.advance(1);
    assert!(c.runs.is_empty());

    c.advance(1);
    assert_eq!(c.take_run().node, 3);
}

#[test]
fn methods_run_in_order_and_timeout_counts_as_failure() {
    let mut c = Cluster::fully_joined(conf(3, &[&["san"], &["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    let first = c.take_run();
    assert_eq!((first.device.as_str(), first.verb), ("san", DeviceAction::Off));

    c.advance(9);
    assert!(c.runs.is_empty());

    c.advance(1);
    let second = c.take_run();
    assert_eq!(second.device, "ipmi");

    c.complete(&second, Err("no route to host"));
    assert!(c.runs.is_empty() && c.take_fenced().is_empty());

    c.advance(1);
    let third = c.take_run();
    assert_eq!(third.device, "san");

    // The request that timed out succeeds late, and completes the fencing exactly once.
    c.complete(&first, Ok(()));
    assert_eq!(c.take_fenced(), [(1, 3), (2, 3)]);

    c.complete(&third, Ok(()));
    c.complete(&first, Ok(()));
    c.advance(100);
    assert!(c.take_fenced().is_empty() && c.runs.is_empty());

    let cx = c.cx();
    let explanation = c.at(2).explain(cx, NodeId(3)).join(" ");
    assert!(explanation.contains("It was last fenced by web1, m0 (san), completed late"), "{explanation}");
}

#[test]
fn fencing_is_retried_indefinitely_with_backoff() {
    let mut c = Cluster::fully_joined(conf(3, &[&["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    let mut waited = Vec::new();
    for _ in 0..9 {
        let run = c.take_run();
        let before = c.now;
        c.complete(&run, Err("no"));

        while c.runs.is_empty() {
            c.advance(1);
        }

        waited.push((c.now - before) / 1_000_000_000);
    }

    assert_eq!(waited, [1, 2, 4, 8, 16, 30, 30, 30, 30]);
    let cx = c.cx();
    assert_eq!(c.at(2).victims(cx)[0].attempts, 9);
}

#[test]
fn node_without_method_requires_manual_acknowledgement() {
    let mut c = Cluster::fully_joined(conf(3, &[]));
    let cx = c.cx();
    assert_eq!(c.at(1).acknowledge(cx, NodeId(3)), Err(FenceRefusal::NoVictim("web3".into())));

    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    c.advance(1000);
    assert!(c.take_fenced().is_empty() && c.runs.is_empty());
    assert!(c.victim_states(2).contains("fence_ack_manual web3"), "{}", c.victim_states(2));

    c.at(2).acknowledge(cx, NodeId(3)).unwrap();
    c.run_until_idle();
    assert_eq!(c.take_fenced(), [(1, 3), (2, 3)]);
    assert!(c.at(1).acknowledge(cx, NodeId(3)).is_err());
    assert!(c.logs.iter().any(|l| l.1.contains("overridden by administrator intervention")));
}

#[test]
fn new_configuration_is_tried_immediately() {
    let mut c = Cluster::fully_joined(conf(3, &[]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    let cx = c.cx();
    let better = conf(3, &[&["ipmi"]]);

    for n in c.nodes.values_mut() {
        n.configure(cx, &better);
    }

    c.run_until_idle();
    assert_eq!(c.take_run().device, "ipmi");
}

#[test]
fn node_that_leaves_cleanly_is_not_fenced() {
    let mut c = Cluster::fully_joined(conf(4, &[&["ipmi"]]));
    let cx = c.cx();
    c.at(4).leave(cx);
    c.run_until_idle();
    assert_eq!(c.outputs, [(4, FenceOutput::Released)]);

    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING)]);
    c.view_with_clean_leaves(true, &[(1, CONTINUING), (2, CONTINUING)], &[3]);
    c.advance(100);
    assert!(c.runs.is_empty() && c.at(1).is_settled());

    let cx = c.cx();
    assert!(c.at(1).explain(cx, NodeId(3)).join(" ").contains("left cleanly"));
}

#[test]
fn next_node_takes_over_when_fencing_node_fails() {
    let mut c = Cluster::fully_joined(conf(5, &[&["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING), (4, CONTINUING)]);
    assert_eq!((c.take_run().by, c.epoch), (1, 2));

    c.view(true, &[(2, CONTINUING), (3, CONTINUING), (4, CONTINUING)]);
    let mut runs: Vec<_> = c.runs.iter().map(|r| (r.by, r.node)).collect();
    runs.sort_unstable();
    assert_eq!(runs, [(2, 1), (2, 5)]);
}

#[test]
fn view_change_does_not_fence_twice() {
    let mut c = Cluster::fully_joined(conf(5, &[&["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING), (4, CONTINUING)]);

    let run = c.take_run();
    c.view_with_clean_leaves(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING)], &[4]);
    assert!(c.runs.is_empty());

    c.complete(&run, Ok(()));
    assert_eq!(c.take_fenced(), [(1, 5), (2, 5), (3, 5)]);
}

#[test]
fn fencing_needs_quorum_and_repeats_runs_with_unknown_result() {
    let mut c = Cluster::fully_joined(conf(3, &[&["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    let run = c.take_run();
    c.view(false, &[(1, CONTINUING)]);
    c.advance(100);
    assert_eq!(c.take_run().verb, DeviceAction::On, "a node that may be off must be powered on again");
    assert!(c.victim_states(1).contains("waiting for quorum"));
    // The device reports success before quorum returns. All members learn of it once quorum is back.
    c.holds_broadcasts = true;
    c.complete(&run, Ok(()));
    assert!(c.take_fenced().is_empty());
    c.start(2);
    c.view(true, &[(1, CONTINUING), (2, FRESH)]);
    assert!(c.runs.iter().all(|r| r.node != 3), "{:?}", c.runs);
    c.holds_broadcasts = false;
    c.run_until_idle();
    assert!(c.take_fenced().contains(&(1, 3)));

    let mut c = Cluster::fully_joined(conf(3, &[&["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    c.take_run();
    c.view(false, &[(1, CONTINUING), (2, CONTINUING)]);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    assert!(c.runs.is_empty(), "the first request may still take effect: {:?}", c.runs);
    c.advance(60);
    assert_eq!(c.take_run().node, 3, "a request with an unknown result must be repeated");
}

#[test]
fn fencing_waits_for_more_nodes_after_quorum_returns() {
    let mut conf = conf(5, &[&["ipmi"]]);
    conf.fence_daemon.post_join_delay = 6;

    let mut c = Cluster::fully_joined(conf);

    // The cluster splits into partitions of two, two and one. Three nodes then reconnect, and more follow shortly after.
    c.view(false, &[(1, CONTINUING), (2, CONTINUING)]);
    c.start(3);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
    c.advance(5);
    assert!(c.runs.is_empty() && c.victim_states(1).contains("post_join_delay"), "{}", c.victim_states(1));

    c.start(4);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING), (4, FRESH)]);
    assert!(c.runs.is_empty(), "{:?}", c.runs);
    assert!(c.at(1).is_usable(NodeId(4)));

    // The wait is bounded. It also does not apply to a node that rejoins and then fails again.
    c.advance(2);
    assert_eq!(c.take_run().node, 5);

    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING)]);
    assert!(c.runs.iter().any(|r| r.node == 4), "{:?}", c.runs);
}

#[test]
fn node_returning_within_post_fail_delay_is_not_fenced() {
    let mut conf = conf(3, &[&["ipmi"]]);
    conf.fence_daemon.post_fail_delay = 20;

    let mut c = Cluster::fully_joined(conf);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    c.advance(19);
    assert!(c.runs.is_empty() && c.victim_states(1).contains("post_fail_delay"));

    c.start(3);

    // The node is in the view, but has not yet announced its incarnation.
    c.holds_broadcasts = true;
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
    c.advance(5);
    assert!(c.runs.is_empty());

    c.holds_broadcasts = false;
    c.run_until_idle();
    assert!(c.runs.is_empty());
    assert_eq!(c.take_fenced().len(), 3);
    assert!(c.logs.iter().any(|l| l.1.starts_with("averting fence of node \"web3\"")));
    assert!(c.at(1).is_usable(NodeId(3)));
}

#[test]
fn storage_fences_only_old_incarnation() {
    let mut c = Cluster::fully_joined(conf(3, &[&["ipmi"], &["san"]]));
    c.start(3);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);

    let run = c.take_run();
    assert_eq!((run.device.as_str(), run.verb, run.epoch), ("san", DeviceAction::Off, c.epoch - 1));
    assert!(
        !c.at(1).is_usable(NodeId(3)),
        "the node must not be usable before its old incarnation is fenced"
    );

    c.complete(&run, Ok(()));
    assert!(c.at(1).is_usable(NodeId(3)) && c.at(3).is_usable(NodeId(3)));
}

#[test]
fn nodes_that_never_joined_are_fenced_after_post_join_delay() {
    let mut c = Cluster::new(conf(4, &[&["ipmi"]]), &[1, 2, 3]);
    c.advance(5);
    assert!(c.runs.is_empty() && !c.at(1).is_settled());
    c.advance(1);
    let run = c.take_run();
    assert_eq!((run.by, run.node), (1, 4));
    c.complete(&run, Ok(()));
    assert!(c.at(3).is_settled());

    let mut clean = conf(4, &[&["ipmi"]]);
    clean.fence_daemon.clean_start = true;
    let mut c = Cluster::new(clean, &[1, 2, 3]);
    c.advance(100);
    assert!(c.runs.is_empty() && c.at(1).is_settled());
}

#[test]
fn slow_starting_nodes_get_longer_join_delay() {
    let start = |reason| {
        let mut c = Cluster::new(conf(4, &[&["ipmi"]]), &[1, 2, 3]);
        c.at(1).expect(NodeId(4), reason);
        c
    };

    for (reason, seconds) in [(SlowStartReason::Stopped, 60), (SlowStartReason::HostReachable, 20)] {
        let mut c = start(reason);
        c.advance(6);
        c.advance(seconds - 1);
        assert!(c.runs.is_empty() && !c.at(1).is_settled());
        assert!(c.victim_states(1).contains("waiting 1 s more for it to join"), "{}", c.victim_states(1));

        c.advance(1);
        assert_eq!(c.take_run().node, 4);
    }

    let mut c = start(SlowStartReason::Stopped);
    c.advance(30);
    c.start(4);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING), (4, FRESH)]);
    assert!(c.runs.is_empty() && c.at(1).is_settled(), "a node that joins in time must not be fenced");
}

#[test]
fn device_delay_is_applied_by_daemon_not_agent() {
    let mut c = Cluster::fully_joined(conf(3, &[&["ipmi delay=15"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    c.advance(14);
    assert!(c.runs.is_empty() && c.victim_states(1).contains("before running ipmi (delay)"));

    c.advance(1);
    assert!(!c.take_run().parameters.contains_key("delay"));
}

#[test]
fn invalid_method_is_reported_and_next_is_tried() {
    let invalid: &[&[&str]] =
        &[&["scsi action=reboot"], &["ipmi action=on"], &["none"], &["nothing"], &["ipmi action=melt"]];
    let mut c = Cluster::fully_joined(conf(3, &[invalid, &[&["scsi"]]].concat()));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);

    let run = c.take_run();
    assert_eq!((run.device.as_str(), run.verb), ("scsi", DeviceAction::Off));

    let errors: Vec<String> = c.at(1).history().into_iter().filter_map(|r| r.error).collect();
    assert_eq!(
        errors,
        [
            "scsi cuts off storage access and cannot reboot a node; use the action off",
            "no device in this method powers off or isolates the node",
            "no fence device \"none\" is configured",
            "fence device \"nothing\" has no agent",
            "invalid action \"melt\" for ipmi: expected off, on or reboot",
        ]
    );

    c.complete(&run, Ok(()));
    assert!(c.runs.is_empty(), "a node that was cut off from storage must not be unfenced automatically");
}

#[test]
fn node_is_unfenced_before_it_is_usable() {
    let mut conf = conf(2, &[&["scsi"]]);
    for node in &mut conf.nodes {
        node.unfence = vec![device("scsi")];
    }

    let mut c = Cluster::new(conf, &[1, 2]);
    assert_eq!(c.runs.len(), 2);

    let one = c.runs.remove(0);
    let two = c.runs.remove(0);
    assert_eq!((one.by, one.node, one.verb, two.by), (1, 1, DeviceAction::On, 2));

    c.complete(&one, Ok(()));
    assert!(c.at(2).is_usable(NodeId(1)) && !c.at(2).is_usable(NodeId(2)));

    c.complete(&two, Err("no such key"));
    c.advance(1);
    assert!(!c.at(1).is_usable(NodeId(2)));

    let again = c.take_run();
    c.complete(&again, Ok(()));
    assert!(c.at(1).is_usable(NodeId(2)));
}

#[test]
fn member_can_be_fenced_on_request() {
    let mut c = Cluster::fully_joined(conf(3, &[&["san"]]));
    let cx = c.cx();
    c.at(3).request(cx, NodeId(2)).unwrap();
    c.run_until_idle();

    let run = c.take_run();
    assert_eq!((run.by, run.node), (1, 2));
    assert!(!c.at(1).is_usable(NodeId(2)));

    c.complete(&run, Ok(()));
    assert!(c.outputs.contains(&(2, FenceOutput::Evicted)));
    assert_eq!(c.take_fenced().len(), 3);

    // The node discards its state and rejoins.
    c.view(true, &[(1, CONTINUING), (2, FRESH), (3, CONTINUING)]);
    assert!(c.runs.is_empty() && c.at(1).is_usable(NodeId(2)));

    c.view(true, &[(1, CONTINUING)]);
    c.runs.clear();

    let refused = c.at(1).request(cx, NodeId(1));
    assert_eq!(refused, Err(FenceRefusal::NoExecutor("web1".into())));
}

#[test]
fn joining_node_receives_fence_history_and_victims() {
    let mut c = Cluster::fully_joined(conf(4, &[&["ipmi"]]));
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, CONTINUING)]);

    let run = c.take_run();
    c.complete(&run, Err("no"));
    c.start(3);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);

    let cx = c.cx();
    let history = c.at(1).history();
    assert_eq!(c.at(3).history(), history);
    assert_eq!(c.at(3).victims(cx).len(), 1);

    c.runs.clear();
    c.view(true, &[(3, CONTINUING)]);
    assert!(c.runs.iter().any(|r| (r.by, r.node) == (3, 4)), "the new member must take over the fence");
}

#[test]
fn drill_checks_every_device_without_fencing() {
    let mut conf = conf(3, &[&["apc1 port=1", "apc2 port=1"], &["ipmi"]]);
    conf.nodes[1].methods = vec![Method { name: "m0".into(), devices: vec![device("none")] }];
    conf.nodes[2].methods = Vec::new();

    let mut c = Cluster::fully_joined(conf);
    let cx = c.cx();
    c.at(2).drill(cx).unwrap();
    assert_eq!(c.at(2).drill(cx), Err(FenceRefusal::DrillRunning));

    c.run_until_idle();
    let runs = std::mem::take(&mut c.runs);
    assert_eq!(runs.len(), 3);
    assert!(runs.iter().all(|r| r.verb == DeviceAction::Status && r.by == 2));

    c.complete(&runs[0], Ok(()));
    c.complete(&runs[1], Err("login refused"));
    c.advance(20);

    let Some((2, FenceOutput::DrillFinished(checks))) = c.outputs.pop() else { panic!("{:?}", c.outputs) };
    let found = |c: &DrillCheck| (c.node.0, c.device.clone(), c.problem.clone().unwrap_or_default());
    let found: Vec<_> = checks.iter().map(found).collect();

    let expected = [
        (1, "apc1", ""),
        (1, "apc2", "login refused"),
        (1, "ipmi", "timed out after 20 s"),
        (2, "none", "no fence device \"none\" is configured"),
        (3, "", "no fence method is configured, so fencing would wait for fence_ack_manual"),
    ];

    assert_eq!(found, expected.map(|(n, d, p)| (n, d.to_owned(), p.to_owned())));
    assert!(c.take_fenced().is_empty());
}

/// No message from a member causes a panic or unbounded growth.
#[test]
fn corrupt_messages_cause_no_panic_or_unbounded_growth() {
    let mut random = SeededRandom::new(7);
    let mut samples: Vec<Vec<u8>> = Vec::new();

    for round in 0..300 {
        let mut c = Cluster::fully_joined(conf(3, &[&["ipmi"]]));
        c.holds_broadcasts = true;
        c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
        c.start(3);
        c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
        samples.extend(c.broadcasts.iter().map(|broadcast| broadcast.1.clone()).filter(|_| round == 0));

        for _ in 0..50 {
            let mut bytes = samples[random.below(samples.len() as u64) as usize].clone();
            for _ in 0..random.below(4) {
                let at = random.below(bytes.len() as u64) as usize;
                bytes[at] = random.next_u64() as u8;
            }

            bytes.truncate(bytes.len() - random.below(2) as usize);
            let cx = c.cx();
            let from = NodeId(1 + random.below(4) as u32);

            for n in c.nodes.values_mut() {
                n.delivered(cx, from, &bytes);
            }
        }

        c.holds_broadcasts = false;
        c.run_until_idle();
        c.advance(10);
        assert!(c.at(1).history().len() <= 128);
    }
}
