//! Cluster setup: the generated cluster.conf, the changes of voters, and the files on a host.

use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_conf::ClusterConf;
use serde_json::json;

use super::{CONF, EMPTY, TestNode};
use crate::attempt::{CommandAttempt, CommandReport};
use crate::error::Result;
use crate::host::files::{self, Installation};
use crate::host::membership_change::MembershipChange;
use crate::host_info::FenceAgentsOnly;
use crate::setup::NodeSpec;

fn setup(line: &str) -> Result<(ClusterConf, CommandReport)> {
    let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
    crate::pcs::cluster_setup::offline_conf(&words)
        .map(|(text, report)| (ha_conf::parse(&text).unwrap(), report))
}

#[test]
fn old_and_new_syntax_yield_the_same_cluster() {
    let (old, _) = setup("--name shop a,a2 b,b2 --token 5000 --transport udpu --wait_for_all=0").unwrap();
    let (new, report) =
        setup("shop a addr=a addr=a2 b addr=b addr=b2 transport knet crypto cipher=none totem token=5000 quorum wait_for_all=0").unwrap();
    assert_eq!(old, new);
    assert_eq!((new.timers.token, new.cman.two_node, new.cman.wait_for_all), (Some(5000), true, Some(false)));
    assert_eq!((new.nodes[1].id.0, &new.nodes[1].alternatives[..]), (2, &["b2".to_owned()][..]));
    assert!(format!("{:?}", report.messages).contains("ignoring crypto option cipher"));
}

#[test]
fn only_two_nodes_without_a_tie_breaker_get_two_node() {
    let options = |line| setup(line).map(|(conf, _)| (conf.cman.two_node, conf.cman.wait_for_all)).unwrap();
    assert_eq!(options("shop a b"), (true, Some(true)));
    assert_eq!(
        [options("shop a"), options("shop a b c"), options("shop a b quorum auto_tie_breaker=1")],
        [(false, None); 3]
    );
}

#[test]
fn invalid_clusters_are_refused() {
    for (line, expected) in [
        ("shop", "No nodes"),
        ("shop a a", "duplicate node"),
        ("shop a b;c", "invalid host"),
        ("shop a addr=x b", "same number of addresses"),
        ("shop a totem tokn=1", "invalid totem option 'tokn'"),
        ("shop a transport tcp", "requires a type"),
        ("a-name-that-is-too-long a", "the maximum is 15"),
    ] {
        let error = setup(line).unwrap_err().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn address_of_the_name_is_not_repeated_as_an_alternative() {
    let resolve = |name: &str| vec![name.parse().unwrap_or([192, 0, 2, 1].into())];
    let node = NodeSpec { name: "a".into(), addresses: vec!["192.0.2.1".into(), "198.51.100.1".into()] };
    assert_eq!(node.alternatives(&resolve), ["198.51.100.1"]);
}

/// Applies `change` to the quorate cluster of `text`, in which all nodes except `absent` are members.
fn change(text: &str, absent: &str, change: &MembershipChange) -> Result<String> {
    let conf = ha_conf::parse(text).unwrap();
    let node = |node: &ha_conf::ClusterNode| {
        let standing = if node.name == absent { NodeStanding::Absent } else { NodeStanding::Member };
        json!({ "id": node.id, "name": node.name, "votes": 1, "configured": true, "standing": standing, "joined_at": 1,
                "usable": true, "methods": [], "unfence": false, "paths": [] })
    };

    let cluster: ClusterStatus = serde_json::from_value(json!({
        "name": "shop", "id": 1, "config_version": 1, "multicast": "", "me": 1, "way": "member", "generation": 1,
        "quorum": { "quorate": true, "expected": 2, "total": 2, "quorum": 2, "why": "" }, "two_node": conf.cman.two_node,
        "has_state": true, "subsystems": [], "nodes": conf.nodes.iter().map(node).collect::<Vec<_>>(),
        "budget": { "detection_ms": 1, "agreement_ms": 1, "post_fail_delay_ms": 0 },
    }))
    .unwrap();

    let host = FenceAgentsOnly(&|_| ha_conf::AgentProbe::NoMetadata);
    Ok(CommandAttempt::attempt(text, 0, &host, false, &|attempt| change.apply(attempt, &cluster))
        .next?
        .unwrap()
        .0)
}

#[test]
fn two_node_changes_only_while_all_other_nodes_are_members() {
    let add = |name: &str| MembershipChange::AddNode {
        name: name.into(),
        alternatives: Vec::new(),
        skip_offline: true,
    };

    let remove = |name: &str| MembershipChange::RemoveNode { name: name.into(), skip_offline: true };
    let witness = MembershipChange::AddWitness { address: "w".into(), votes: Some(1) };
    let is_two_node = |text: &str| ha_conf::parse(text).unwrap().cman.two_node;
    let three = change(EMPTY, "", &add("n3")).unwrap();
    let three = three.replace("</cluster>", r#"<rm><node name="n3" standby="on"/></rm></cluster>"#);

    assert!(change(&three, "n2", &add("n4")).is_ok(), "--skip-offline is safe without two_node");
    assert!(change(&three, "n2", &remove("n3")).is_err());

    let two = change(&three, "n3", &remove("n3")).unwrap();
    assert!(is_two_node(&two) && !two.contains("n3"), "{two}");
    assert!(change(&two, "n2", &add("n3")).is_err() && change(&two, "n2", &witness).is_err());

    let witnessed = change(&two, "", &witness).unwrap();
    assert!(!is_two_node(&witnessed) && !witnessed.contains("wait_for_all"), "{witnessed}");
    assert!(is_two_node(&change(&witnessed, "", &MembershipChange::RemoveWitness).unwrap()));

    let one = change(&two, "n2", &remove("n2")).unwrap();
    let second = ha_conf::parse(&change(&one, "", &add("n2")).unwrap()).unwrap();
    assert_eq!((second.nodes[1].votes, second.cman.two_node), (0, false));
}

#[test]
fn witness_joins_in_either_order_and_never_overlaps_with_its_successor() {
    let apply = |text: &str, changes: &[&MembershipChange]| {
        changes.iter().fold(text.to_owned(), |text, next| change(&text, "", next).unwrap())
    };
    let summary = |text: &str| {
        let conf = ha_conf::parse(text).unwrap();
        assert!(
            !conf.cman.two_node && conf.nodes.iter().all(|node| node.votes == 1 && node.methods.len() == 1),
            "{text}"
        );

        (conf.quorumd.and_then(|device| device.witness), conf.devices["third"]["ipaddr"].clone())
    };

    let one = apply(EMPTY, &[&MembershipChange::RemoveNode { name: "n2".into(), skip_offline: false }]);
    let add = MembershipChange::AddNode { name: "n2".into(), alternatives: Vec::new(), skip_offline: false };
    let vote = MembershipChange::GrantVote("n2".into());
    let [first, second] =
        ["w1", "w2"].map(|host| MembershipChange::SetWitness { host: host.into(), votes: None });

    let joined = apply(&one, &[&first, &add, &vote]);
    assert_eq!(summary(&joined), (Some("w1".into()), "w1".into()));
    assert_eq!(summary(&apply(&one, &[&add, &vote, &first])), summary(&joined));

    assert!(change(&joined, "", &second).is_err());
    assert!(change(&joined, "n2", &MembershipChange::SuspendWitness).is_err());

    let suspended = apply(&joined, &[&MembershipChange::SuspendWitness]);
    assert_eq!(summary(&suspended).0, None);
    assert_eq!(summary(&apply(&suspended, &[&second])), (Some("w2".into()), "w2".into()));
}

#[test]
fn further_node_gets_no_replica_of_a_pool() {
    let replica = r#"<rm><clone id="tank-disk-clone" promotable="1" clone-max="2"><primitive id="tank-disk" agent="ocf:plinth:drbd">
        <params drbd_resource="tank" attach_devices="false"/></primitive></clone></rm></cluster>"#;
    let add = MembershipChange::AddNode { name: "n3".into(), alternatives: Vec::new(), skip_offline: false };

    let text = change(&EMPTY.replace("</cluster>", replica), "", &add).unwrap();
    assert!(text.contains(r#"<location rsc="tank-disk-clone" node="n3" score="-INFINITY"/>"#), "{text}");
}

#[test]
fn installation_replaces_leftovers_but_never_another_clusters_files() {
    let dir = world::TestDir::new();
    let state = dir.write_file("var/lib/plinth/cluster/state", "leftover");
    dir.write_file("etc/cluster/key", [b'0'; 32]);

    let install = |conf: &str, key| {
        let new = Installation {
            conf: conf.into(),
            replaces: None,
            key: Some(vec![key; 32]),
            node: Some("n2".into()),
        };
        files::install(dir.root(), &new)
    };

    install(EMPTY, b'1').unwrap();
    assert!(!state.exists());

    dir.write_file("var/lib/plinth/cluster/state", "in use");
    install(EMPTY, b'1').unwrap();
    assert!(install(EMPTY, b'2').is_err() && install(&EMPTY.replace("shop", "other"), b'1').is_err());
    assert!(files::destroy(dir.root(), Some("other")).is_err());
    assert_eq!(
        [CONF, "etc/cluster/key", "etc/cluster/nodename"].map(|path| dir.text(path)),
        [EMPTY, &"1".repeat(32), "n2\n"]
    );
    assert!(state.exists());

    files::destroy(dir.root(), Some("shop")).unwrap();
    assert!(!state.exists() && !dir.path(CONF).exists() && !dir.path("etc/cluster/key").exists());
    assert!(files::add_witness_key(dir.root(), "../key", &[0; 32]).is_err());
}

#[test]
fn password_is_never_printed() {
    let node = TestNode::with(EMPTY);
    node.0.write_file("etc/cluster/nodename", "n1.invalid");

    for line in
        ["pcs host auth n1.invalid -u hacluster -p secret", "pcs cluster auth n1.invalid -psecret --json"]
    {
        let output = node.ok(line);
        assert!(output.contains("n1.invalid") && !output.contains("secret"), "{output}");
    }
}

#[test]
fn request_of_another_version_is_refused() {
    let error = |text: &str| {
        ha_admin::protocol::parse_request::<ha_admin::node::NodeRequest>(text.as_bytes())
            .err()
            .map(|error| error.to_string())
    };

    assert_eq!(error(r#"{"version":1,"request":"Ping"}"#), None);
    assert!(error(r#"{"version":2,"request":"New"}"#).unwrap().contains("version 2"));
    assert!(!error(r#"{"version":1,"request":{"Enable":"secret"}}"#).unwrap().contains("secret"));
}
