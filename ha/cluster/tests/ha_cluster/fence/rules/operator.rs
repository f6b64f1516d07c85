//! Tests of operator actions on a running cluster: acknowledging a fence, fencing a stopped node, and adding devices.

use base::NodeId;
use ha_cluster::fence::{DeviceAction, FenceProof, FenceRefusal, Registrations};
use ha_conf::{ClusterConf, Quorumd};

use super::cluster::{CONTINUING, Cluster, FRESH, conf, device};

#[test]
fn acknowledgement_ends_startup_wait_only_for_that_node() {
    let mut conf = conf(5, &[&["ipmi"]]);
    conf.fence_daemon.post_join_delay = 300;

    let mut c = Cluster::new(conf, &[1, 2, 3]);
    let cx = c.cx();
    c.at(2).acknowledge(cx, NodeId(4)).unwrap();
    c.advance(10);
    assert!(c.runs.is_empty() && !c.at(1).is_settled());

    c.at(3).acknowledge(cx, NodeId(5)).unwrap();
    c.advance(1);
    assert!(c.runs.is_empty() && c.at(1).is_settled(), "{:?}", c.runs);
    assert_eq!(c.take_fenced().len(), 6);
}

#[test]
fn stopped_node_is_power_cycled_only_at_an_operators_request() {
    let mut c = Cluster::fully_joined(conf(3, &[&["apc1"], &["ipmi"]]));
    c.view_with_clean_leaves(true, &[(1, CONTINUING), (2, CONTINUING)], &[3]);

    let cx = c.cx();
    assert_eq!(c.at(2).request(cx, NodeId(3)), Err(FenceRefusal::NoMember("web3".into())));

    c.at(2).request_by_operator(cx, NodeId(3)).unwrap();
    c.run_until_idle();

    for (name, verb, result) in [
        ("apc1", DeviceAction::Off, Err("no")),
        ("ipmi", DeviceAction::Off, Ok(())),
        ("ipmi", DeviceAction::On, Ok(())),
    ] {
        let run = c.take_run();
        assert_eq!((run.by, run.node, run.device.as_str(), run.verb), (2, 3, name, verb));
        c.complete(&run, result);
    }

    c.advance(100);
    assert!(c.runs.is_empty() && c.at(2).history().last().is_some_and(|record| record.success));
}

fn with_reservations() -> ClusterConf {
    let mut conf = conf(3, &[&["scsi"]]);
    conf.version = 2;

    for node in conf.nodes.iter_mut() {
        node.unfence = vec![device("scsi")];
    }
    conf
}

#[test]
fn members_register_when_reservations_are_added() {
    let mut c = Cluster::fully_joined(conf(3, &[]));

    // Node 3 has finished before node 1 applies the configuration.
    for id in [3, 2, 1] {
        let cx = c.cx();
        c.at(id).configure(cx, &with_reservations());
        c.run_until_idle();

        let run = c.take_run();
        assert_eq!((run.by, run.node, run.verb), (id, id, DeviceAction::On));

        c.complete(&run, Err("no such disk"));
        assert!(c.at(id).unfence_error().is_some() && c.at(1).is_usable(NodeId(id)));

        c.advance(1);
        let run = c.take_run();
        c.complete(&run, Ok(()));
        assert_eq!(c.at(id).unfence_error(), None);
    }

    c.advance(100);
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    assert_eq!(c.take_run().verb, DeviceAction::Off);
}

#[test]
fn startup_fence_trusts_only_the_keys_of_registered_members() {
    let mut conf = conf(6, &[&["scsi"]]);
    for node in conf.nodes.iter_mut() {
        node.unfence = vec![device("scsi")];
    }

    conf.nodes[2].unfence = vec![device("scsi devices=a,b")];
    conf.nodes[3].unfence.clear();

    let mut c = Cluster::new(conf, &[1, 2, 3, 4]);
    assert!(c.at(1).registrations(NodeId(1), &[]).is_joining);

    for run in std::mem::take(&mut c.runs).iter().filter(|run| run.by != 2) {
        c.complete(run, Ok(()));
    }

    let expected = |unregistered: &[u32]| Registrations {
        is_joining: false,
        is_starting: true,
        absent: vec![NodeId(5)],
        unregistered: unregistered.iter().copied().map(NodeId).collect(),
        awaits_member: true,
        other_disks: [2, 3, 4].map(|id| (NodeId(id), [].into())).into(),
    };

    assert_eq!(c.at(1).registrations(NodeId(6), &["b"]), expected(&[2, 4]));
    assert_eq!(c.at(1).registrations(NodeId(6), &["b", "c"]), expected(&[2, 3, 4]));
    assert_eq!(c.at(1).registrations(NodeId(6), &[]), expected(&[2, 3, 4]));

    let of_member = c.at(1).registrations(NodeId(3), &[]);
    assert!(of_member.absent.is_empty() && of_member.unregistered.is_empty(), "a member has a known key");
}

#[test]
fn fencing_node_knows_the_disks_of_members_and_of_a_node_lost_before_it_joined() {
    let mut c = Cluster::fully_joined(conf(4, &[&["scsi"]]));
    let mut log_in = |id: u32, disks: &[u64]| {
        assert!(c.at(id).set_disks(std::sync::Arc::new(disks.iter().copied().collect())));
        c.advance(1);
    };

    log_in(2, &[7]);
    log_in(3, &[7, 9]);
    log_in(4, &[7, 8]);
    log_in(3, &[7]);

    let known = |c: &mut Cluster| -> Vec<(u32, Vec<u64>)> {
        let others = c.at(1).registrations(NodeId(4), &[]).other_disks;
        others.into_iter().map(|(node, disks)| (node.0, disks.into_iter().collect())).collect()
    };

    let all = [(2, vec![7]), (3, vec![7]), (4, vec![7, 8])];
    assert_eq!(known(&mut c), all);

    c.start(1);
    c.view(true, &[(1, FRESH), (2, CONTINUING), (3, CONTINUING)]);
    assert_eq!(known(&mut c), all);

    let cx = c.cx();
    c.at(2).acknowledge(cx, NodeId(4)).unwrap();
    c.run_until_idle();
    assert_eq!(known(&mut c), all[..2], "a fenced node uses no disk");
}

#[test]
fn joining_node_registers_only_after_a_running_startup_fence() {
    for (result, five_joins) in [(Ok(()), false), (Err("timeout"), false), (Ok(()), true)] {
        let mut conf = conf(5, &[&["scsi"]]);
        for node in conf.nodes.iter_mut() {
            node.unfence = vec![device("scsi")];
        }

        let mut c = Cluster::new(conf, &[1, 2, 3]);
        for run in std::mem::take(&mut c.runs) {
            c.complete(&run, Ok(()));
        }

        c.advance(6);
        let four = c.runs.remove(0);
        let five = c.take_run();
        assert_eq!((four.node, five.node), (4, 5));

        c.complete(&four, Ok(()));
        c.start(4);

        let mut members = vec![(1, CONTINUING), (2, CONTINUING), (3, CONTINUING), (4, FRESH)];
        if five_joins {
            c.start(5);
            members.push((5, FRESH));
        }

        c.view(true, &members);
        c.advance(1);
        assert!(c.runs.is_empty(), "the fence of node 5 may remove node 4's key: {:?}", c.runs);

        c.complete(&five, result);
        assert!(c.runs.iter().any(|run| (run.by, run.verb) == (4, DeviceAction::On)), "{:?}", c.runs);
    }
}

/// Builds a configuration in which node 3 is fenced and unfenced by `scsi`, a device name with its parameters.
fn with_device_of_node_3(version: u64, scsi: &str) -> ClusterConf {
    let mut conf = ClusterConf { version, ..with_reservations() };
    conf.devices.insert("renamed".into(), conf.devices["scsi"].clone());
    conf.nodes[2].unfence = vec![device(scsi)];
    conf.nodes[2].methods[0].devices = vec![device(scsi)];
    conf
}

fn cluster_registered_by(scsi: &str) -> Cluster {
    let mut c = Cluster::fully_joined(conf(3, &[]));
    let cx = c.cx();

    for node in c.nodes.values_mut() {
        node.configure(cx, &with_device_of_node_3(2, scsi));
    }

    c.run_until_idle();
    for run in std::mem::take(&mut c.runs) {
        c.complete(&run, Ok(()));
    }
    c
}

#[test]
fn reservation_key_cannot_change_until_its_node_is_fenced() {
    let mut c = cluster_registered_by("scsi key=a");
    let refused = |c: &mut Cluster, scsi| c.at(1).node_with_changed_key(&with_device_of_node_3(9, scsi));

    for scsi in ["scsi key=0x0A", "renamed key=a", "apc1"] {
        assert_eq!(refused(&mut c, scsi), None, "{scsi}");
    }

    for scsi in ["scsi key=b", "scsi", "renamed key=b"] {
        assert_eq!(refused(&mut c, scsi), Some(NodeId(3)), "{scsi}");
    }

    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    assert_eq!(refused(&mut c, "scsi key=b"), Some(NodeId(3)), "it is not fenced yet");

    let run = c.take_run();
    c.complete(&run, Ok(()));
    assert_eq!(refused(&mut c, "scsi key=b"), None);
}

#[test]
fn reservation_key_cannot_change_by_removing_its_device_first() {
    let mut c = cluster_registered_by("scsi key=a");
    let next = with_device_of_node_3(4, "scsi key=b");
    let cx = c.cx();
    c.at(3).set_conf_agreed(cx, false);
    c.at(3).configure(cx, &with_device_of_node_3(3, "apc1"));
    c.at(3).set_conf_agreed(cx, true);
    assert_eq!(c.at(3).node_with_changed_key(&next), Some(NodeId(3)));
}

#[test]
fn default_key_cannot_change_through_the_cluster_id() {
    for (scsi, refused) in [("scsi", Some(NodeId(1))), ("scsi key=a", None)] {
        let mut c = cluster_registered_by(scsi);
        let mut next = with_device_of_node_3(3, scsi);
        next.cman.cluster_id = Some(669);

        if refused.is_none() {
            next.nodes.drain(..2);
        }

        assert_eq!(c.at(1).node_with_changed_key(&next), refused, "{scsi}");
    }
}

#[test]
fn keys_from_never_agreed_configuration_are_forgotten() {
    let mut c = Cluster::fully_joined(conf(3, &[]));
    let cx = c.cx();
    c.at(3).set_conf_agreed(cx, false);
    c.at(3).configure(cx, &with_device_of_node_3(2, "scsi key=a"));
    c.at(3).configure(cx, &with_device_of_node_3(3, "apc1"));
    c.at(3).set_conf_agreed(cx, true);
    assert_eq!(c.at(3).node_with_changed_key(&with_device_of_node_3(4, "scsi key=b")), None);
}

#[test]
fn keys_are_registered_only_with_the_configuration_of_the_cluster() {
    let mut c = Cluster::fully_joined(conf(3, &[]));
    let cx = c.cx();
    c.at(3).set_conf_agreed(cx, false);
    c.at(3).configure(cx, &with_reservations());
    c.advance(100);
    assert!(c.runs.is_empty(), "{:?}", c.runs);

    let cx = c.cx();
    c.at(3).set_conf_agreed(cx, true);
    c.run_until_idle();
    assert_eq!(c.take_run().verb, DeviceAction::On);
}

#[test]
fn keys_are_removed_only_with_the_configuration_of_the_cluster() {
    let mut c = cluster_registered_by("scsi key=a");
    let cx = c.cx();

    for node in c.nodes.values_mut() {
        assert!(node.set_conf_agreed(cx, false));
    }

    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    c.advance(100);
    assert!(c.runs.is_empty(), "{:?}", c.runs);

    let cx = c.cx();
    for node in c.nodes.values_mut() {
        assert!(node.set_conf_agreed(cx, true));
    }

    c.advance(1);
    assert_eq!(c.take_run().verb, DeviceAction::Off);
}

#[test]
fn fence_waits_for_a_registration_that_could_undo_it() {
    let mut c = Cluster::fully_joined(conf(3, &[]));
    let cx = c.cx();

    for node in c.nodes.values_mut() {
        node.configure(cx, &with_reservations());
    }

    c.run_until_idle();
    for run in std::mem::take(&mut c.runs).iter().filter(|run| run.by != 3) {
        c.complete(run, Ok(()));
    }

    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    c.advance(9);
    assert!(c.runs.is_empty(), "{:?}", c.runs);

    while c.runs.is_empty() {
        c.advance(1);
    }

    assert_eq!(c.take_run().verb, DeviceAction::Off);
}

#[test]
fn rejoin_proves_fencing_only_if_failed_device_is_witness_only() {
    for (method, is_proof) in
        [("san ipaddr=w", true), ("san ipaddr=other", false), ("san ipaddr=w initiator=iqn.a", false)]
    {
        let mut conf = conf(2, &[&[method]]);
        conf.quorumd = Some(Quorumd { witness: Some("w".into()), ..Quorumd::default() });

        let mut c = Cluster::fully_joined(conf);
        let fail = |c: &mut Cluster| {
            c.advance(2);
            let cx = c.cx();
            let run = c.take_run();
            c.at(1).unused_storage_unreachable(cx, run.id, "no route to host".into());
            c.run_until_idle();

            c.at(1).history().last().is_some_and(|record| record.proof == FenceProof::Returned)
        };

        c.view(true, &[(1, CONTINUING)]);
        assert!(!fail(&mut c), "the node has not rejoined yet");

        c.start(2);
        c.view(true, &[(1, CONTINUING), (2, FRESH)]);
        assert_eq!(fail(&mut c), is_proof, "{method}");
    }
}
