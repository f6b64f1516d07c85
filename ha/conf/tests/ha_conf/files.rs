//! Tests that parse whole files: their settings, the settings without effect, and the reporting of all errors in one pass.

use std::collections::BTreeMap;

use base::NodeId;
use ha_conf::{
    Cman, Diagnostic, FenceDaemon, Heuristic, MethodDevice, Parameters, Timers, parse, read, write,
};
use plinth_ha_conf as ha_conf;

const FOUR: &str = include_str!("data/four.conf");
const TWO: &str = include_str!("data/two.conf");

fn parameters(all: &[(&str, &str)]) -> Parameters {
    all.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

fn told(problems: &[Diagnostic]) -> Vec<String> {
    problems.iter().map(|p| format!("{}:{} {}", p.line, p.column, p.message)).collect()
}

#[test]
fn four_node_config_with_quorum_disk_parses() {
    let read = read(FOUR).unwrap();
    let conf = &read.conf;
    assert_eq!((conf.name.as_str(), conf.version, conf.cluster_id()), ("mycluster", 35, 56756));
    assert_eq!(conf.cman, Cman { expected_votes: Some(6), ..Cman::default() });
    assert_eq!((conf.all_votes(), conf.device_votes()), (6, Some(2)));
    assert_eq!(conf.timers, Timers { token: Some(21000), ..Timers::default() });
    assert_eq!(conf.fence_daemon, FenceDaemon { post_join_delay: 20, ..FenceDaemon::default() });

    let ids: Vec<_> = conf.nodes.iter().map(|n| (n.id.0, n.votes, n.methods.len())).collect();
    assert_eq!(ids, [(1, 1, 2), (2, 1, 1), (3, 1, 1), (4, 1, 0)]);
    let web1 = conf.node_named("web1-storage").unwrap();
    assert_eq!(web1.id, NodeId(1));
    let sockets = &web1.methods[1];
    let socket = |port, action| MethodDevice {
        name: "pdu".into(),
        parameters: parameters(&[("port", port), ("action", action)]),
    };
    let all = [socket("1", "off"), socket("5", "off"), socket("1", "on"), socket("5", "on")];
    assert_eq!((sockets.name.as_str(), &sockets.devices[..]), ("sockets", &all[..]));
    let web3 = conf.node(NodeId(3)).unwrap();
    assert_eq!(
        web3.unfence,
        [MethodDevice { name: "lun".into(), parameters: parameters(&[("action", "on")]) }]
    );

    let ipmi = [
        ("agent", "fence_ipmilan"),
        ("ipaddr", "10.0.0.1"),
        ("login", "admin"),
        ("passwd", "a\"b<c"),
        ("lanplus", "1"),
    ];
    assert_eq!(conf.devices["ipmi1"], parameters(&ipmi));
    assert_eq!(conf.devices.keys().collect::<Vec<_>>(), ["ipmi1", "lun", "pdu"]);

    let disk = conf.quorumd.as_ref().unwrap();
    assert_eq!((disk.interval, disk.tko, disk.tko_up, disk.master_wait), (1, 10, 3, 5));
    assert_eq!((disk.label.as_deref(), disk.device.as_deref()), (Some("mycluster-qdisk"), None));
    assert_eq!((disk.score_needed(), disk.master_wins, disk.recovery_ms()), (2, false, 17_000));
    let program = "[ -e /run/quorum ] && true".to_owned();
    assert_eq!(disk.heuristics[1], Heuristic { program, score: 1, interval: 2, tko: 4 });

    let rm = conf.rm.as_ref().unwrap();
    assert!(
        rm.starts_with("<rm log_level=\"5\">") && rm.ends_with("</rm>") && rm.contains("webserver"),
        "{rm}"
    );
    assert_eq!(
        told(&read.notes),
        [
            "5:23 rrp_mode has no effect: all addresses of a node are used, and one that fails is left by itself",
            "5:39 secauth has no effect: all messages are encrypted with the cluster's key (plinth keygen)",
            "6:2 logging has no effect: the node daemon has one log for everything",
            "12:33 port has no effect: all messages use the port of cman",
            "12:45 mcast has no effect: messages go to each node by itself",
            "36:81 log_level has no effect: the node daemon has one log for everything",
        ]
    );
    assert_eq!(
        told(&read.warnings),
        [
            "10:2 no device fences 192.168.12.240: when such a node is lost, the cluster waits until a person says that it is off \
             (fence_ack_manual)",
        ]
    );
}

#[test]
fn two_node_config_parses() {
    let read = read(TWO).unwrap();
    let conf = &read.conf;
    assert!(conf.cman.two_node);
    assert_eq!((conf.cman.port, conf.cluster_id()), (Some(6809), 669));
    assert_eq!(conf.multicast_address(), "239.192.100.1");
    let timers = Timers {
        keepalive: Some(200),
        warntime: Some(1000),
        deadtime: Some(2000),
        initdead: Some(60_000),
        ..Timers::default()
    };
    assert_eq!(conf.timers, timers);
    let daemon = FenceDaemon {
        post_join_delay: FenceDaemon::FOREVER,
        override_time: 10,
        skip_undefined: true,
        ..FenceDaemon::default()
    };
    assert_eq!(conf.fence_daemon, daemon);
    assert_eq!((conf.devices.len(), conf.rm.as_deref()), (0, Some("<rm/>")));
}

#[test]
fn config_round_trips() {
    for text in [FOUR, TWO] {
        let conf = parse(text).unwrap();
        let again = read(&write(&conf)).unwrap();
        assert_eq!(again.conf, conf);
        assert_eq!(again.notes, []);
    }
}

/// All errors are reported together, in order and with their positions.
#[test]
fn all_errors_are_reported_in_order_with_positions() {
    let text = r#"<cluster name="a-very-long-name" config_version="x" versoin="1">
  <cman two_node="maybe" expected_vote="3" allow_downscale="1"/>
  <cman two_node="1"/>
  <clusternodes>
    <clusternode name="a" nodeid="1" votes="256">
      <fence><method name="1"><device name="pud" port="1"/></method><method name="1"/></fence>
    </clusternode>
    <clusternode name="a" nodeid="1"/>
    <clusternode nodeid="99999999999999999999"/>
    <clusternod name="c"/>
    words
  </clusternodes>
  <fencedevices><fencedevice name="pdu"/><fencedevice name="pdu" agent="x"/></fencedevices>
  <quorumd interval="0" label="x" device="/dev/sdb"><heuristic score="1"/></quorumd>
</cluster>"#;
    let expected = r#"1:10 the cluster's name has 16 bytes; 15 is the most
1:34 config_version is "x"; a number from 1 to 2147483647 is right
1:53 cluster has no "versoin"
2:9 two_node is "maybe"; 1 or 0 is right
2:26 cman has no "expected_vote"; is it expected_votes?
2:44 cman has no "allow_downscale"
3:9 a second two_node: another cman says it already
5:38 votes is "256"; a number from 0 to 255 is right
6:39 there is no fencedevice "pud"; is it pdu?
6:77 a second method "1" of this node
8:18 a second node or address "a"
8:27 a second node with nodeid 1
9:5 clusternode needs name="..."
9:18 nodeid is "99999999999999999999"; a number from 1 to 2147483647 is right
10:5 there is no "clusternod" in clusternodes; is it clusternode?
10:27 "words" stands in clusternodes as text, and says nothing there
13:17 fencedevice needs agent="..."
13:55 a second fencedevice "pdu"
14:12 interval is "0"; a number from 1 to 3600 is right
14:53 heuristic needs program="...""#;
    assert_eq!(told(&parse(text).unwrap_err()).join("\n"), expected);
}

/// Builds a cluster.conf with nodes `1..=nodes`, each with `attributes`, followed by `rest`.
fn cluster(nodes: u32, attributes: &str, rest: &str) -> String {
    let nodes: String =
        (1..=nodes).map(|id| format!("<clusternode name=\"n{id}\" nodeid=\"{id}\"{attributes}/>")).collect();
    format!(
        "<cluster name=\"c\" config_version=\"1\">\n<clusternodes>{nodes}</clusternodes>\n{rest}</cluster>"
    )
}

#[test]
fn conflicting_settings_are_rejected() {
    let disk = "<quorumd label=\"q\"";
    let cases = [
        (3, "", "<cman two_node=\"1\"/>", "7 two_node is for two nodes, and there are 3"),
        (2, " votes=\"2\"", "<cman two_node=\"1\"/>", "7 with two_node, each node has one vote"),
        (
            2,
            "",
            "<cman two_node=\"on\" expected_votes=\"2\"/>",
            "21 with two_node, expected_votes is 1, or left out",
        ),
        (2, "", "<cman two_node=\"1\" auto_tie_breaker=\"1\"/>", "20 two_node and auto_tie_breaker exclude"),
        (2, "", &format!("<cman two_node=\"1\"/>{disk}/>"), "7 two_node and the votes of quorumd exclude"),
        (
            4,
            "",
            "<cman expected_votes=\"8\"/>",
            "7 expected_votes is 8, and the nodes have 4: there would never",
        ),
        (
            4,
            "",
            &format!("<cman last_man_standing=\"1\"/>{disk}/>"),
            "7 last_man_standing and quorumd exclude",
        ),
        (4, "", &format!("<cman auto_tie_breaker=\"1\"/>{disk}/>"), "7 auto_tie_breaker and quorumd exclude"),
        (3, "", "<cman auto_tie_breaker=\"1\"/>", "7 auto_tie_breaker needs wait_for_all=\"1\""),
        (
            2,
            "",
            "<cman auto_tie_breaker_node=\"highest\"/>",
            "7 auto_tie_breaker_node is \"highest\"; only lowest",
        ),
        (2, "", "<quorumd/>", "1 quorumd needs label=\"...\", device=\"...\" or witness=\"HOST\""),
        (2, "", "<quorumd witness=\"san:x\"/>", "10 witness is \"san:x\"; HOST, HOST:PORT or"),
        (2, "", "<quorumd witness=\"n1:7\"/>", "10 witness is \"n1\", a node: it has to be another"),
        (2, "", "<quorumd witness=\"w\" label=\"q\"/>", "22 label is about a quorum disk, and has no place"),
        (2, "", "<quorumd witness=\"w\"><heuristic program=\"x\"/></quorumd>", "22 heuristics are about"),
        (3, " votes=\"2\"", "<quorumd witness=\"w\"/>", "1 quorumd needs votes=\"...\" where not all"),
        (2, "", "<cman two_node=\"1\"/><quorumd witness=\"w\"/>", "7 two_node and the votes of quorumd"),
        (
            3,
            " votes=\"2\"",
            &format!("{disk}/>"),
            "1 quorumd needs votes=\"...\" where not all nodes have one vote",
        ),
        (2, "", &format!("{disk} min_score=\"2\"/>"), "20 no node can reach min_score: 1 is the most"),
        (
            2,
            "",
            &format!("<cman two_node=\"1\" expected_votes=\"1\"/>{disk}/>"),
            "7 two_node and the votes of quorumd exclude each other: these decide who goes on; take two_node and expected_votes out",
        ),
        (
            2,
            "",
            &format!("{disk} min_score=\"2\"><heuristic program=\"x\"/></quorumd>"),
            "20 no node can reach min_score",
        ),
        (
            2,
            "",
            "<heartbeat deadtime=\"10\" initdead=\"19\"/>",
            "26 initdead is 19000 ms, and has to be twice deadtime",
        ),
        (
            2,
            "",
            "<heartbeat warntime=\"10\" deadtime=\"10\"/>",
            "12 warntime is 10000 ms, and has to be less than deadtime",
        ),
        (2, "", "<totem token=\"1\"/><heartbeat deadtime=\"10\"/>", "30 deadtime and totem's token both say"),
        (2, "", "<heartbeat deadtime=\"10h\"/>", "12 deadtime is \"10h\"; seconds (\"30\")"),
        (17, "", "", "1 17 nodes are too many; 16 is the most"),
        (0, "", "", "1 there is no clusternode"),
    ];
    for (nodes, attributes, rest, expected) in cases {
        let problems = parse(&cluster(nodes, attributes, rest)).unwrap_err();
        let (column, message) = expected.split_once(' ').unwrap();
        let found = problems.iter().any(|p| p.column.to_string() == column && p.message.starts_with(message));
        assert!(found, "{expected}\n{:#?}", told(&problems));
    }
}

#[test]
fn compatible_settings_are_accepted() {
    let disk = "<quorumd label=\"q\"";
    let cases = [
        (
            2,
            "<cman two_node=\"1\" expected_votes=\"1\"/><quorumd device=\"/dev/sdb\" votes=\"0\"/>"
                .to_owned(),
        ),
        (4, "<cman expected_votes=\"4\"/>".to_owned()),
        (4, "<cman expected_votes=\"3\"/>".to_owned()),
        (4, format!("<cman expected_votes=\"4\"/>{disk}/>")),
        (3, format!("{disk} master_wins=\"1\" min_score=\"1\"/>")),
        (2, format!("{disk} master_wins=\"1\"><heuristic program=\"x\"/></quorumd>")),
        (2, format!("{disk} tko=\"9\" tko_up=\"1\" upgrade_wait=\"0\" master_wait=\"3\"/>")),
        (2, format!("{disk} tko=\"9\" upgrade_wait=\"10\"/>")),
        (
            2,
            format!(
                "{disk} interval=\"3600\" tko=\"10000\" tko_up=\"9999\"><heuristic program=\"x\"/></quorumd>"
            ),
        ),
        (3, "<cman auto_tie_breaker=\"1\" wait_for_all=\"1\" auto_tie_breaker_node=\"lowest\"/>".to_owned()),
        (
            4,
            "<cman last_man_standing=\"1\" last_man_standing_window=\"20000\" auto_tie_breaker=\"1\"/>"
                .to_owned(),
        ),
        (4, format!("<totem token=\"10000\"/>{disk}/>")),
        (4, format!("<totem token=\"54000\"/>{disk} interval=\"3\"/>")),
        (2, format!("<totem token=\"17001\"/>{disk} tko=\"10\" min_score=\"0\"/>")),
        (2, format!("<totem token=\"3000\"/>{disk} tko=\"10\"/>")),
        (2, format!("{disk} device=\"/dev/sdb\"/>")),
        (2, "<totem token=\"1000\"/><quorumd witness=\"[fe80::1]:5406\"/>".into()),
        (5, "<quorumd witness=\"san1\" votes=\"1\"/>".into()),
    ];
    for (nodes, rest) in cases {
        let text = cluster(nodes, "", &rest);
        let conf = parse(&text).unwrap_or_else(|p| panic!("{rest}\n{:#?}", told(&p)));
        assert_eq!(parse(&write(&conf)).as_ref(), Ok(&conf), "{rest}");
    }
    let master_wins = |nodes, rest| parse(&cluster(nodes, "", rest)).unwrap().quorumd.unwrap().master_wins;
    assert!(master_wins(2, "<quorumd label=\"q\"/>"));
    assert!(!master_wins(2, "<quorumd label=\"q\" votes=\"1\"/>"));
    assert!(!master_wins(3, "<quorumd label=\"q\" master_wins=\"1\"/>"));
    assert!(!master_wins(2, "<quorumd witness=\"w\"/>"));
}

#[test]
fn ineffective_qdiskd_settings_are_reported() {
    let rest = "<totem token=\"3000\"/>\n<quorumd label=\"q\" device=\"/dev/sdb\" tko=\"10\"/>";
    let notes = ha_conf::read(&cluster(2, "", rest)).unwrap().notes;
    assert_eq!(
        told(&notes),
        [
            "3:8 token is 3000 ms, and the quorum disk needs up to 17000 ms to have a master again: where the master dies, those \
             who need the disk's votes wait for that",
            "4:20 device has no effect: label says which disk it is",
        ]
    );
}

#[test]
fn too_long_keepalive_interval_is_reported() {
    let notes = |times: &str| told(&ha_conf::read(&cluster(2, "", times)).unwrap().notes);
    let times = "<heartbeat keepalive=\"400ms\" warntime=\"800ms\" deadtime=\"1\" initdead=\"2\"/>";
    let why = "keepalive is 400 ms, and a node is dead after 1000 ms: signs of life come every 250 ms, so that some may be lost";
    assert_eq!(notes(times), [format!("3:12 {why}")]);
    assert_eq!(notes(&times.replace("400", "250")), [""; 0]);
    let why = "keepalive is 3000 ms, and a node is dead after 500 ms: signs of life come every 125 ms, so that some may be lost";
    assert_eq!(notes("<totem token=\"500\"/><heartbeat keepalive=\"3\"/>"), [format!("3:32 {why}")]);
}

/// A method that leaves the node running is rejected, because it would be mistaken for successful fencing.
#[test]
fn methods_that_do_not_fence_are_rejected() {
    let method = |devices: &str| {
        format!(
            "<cluster name=\"c\" config_version=\"1\"><clusternodes><clusternode name=\"a\" nodeid=\"1\"><fence>\
             <method name=\"m\">{devices}</method></fence></clusternode></clusternodes>\
             <fencedevices><fencedevice name=\"d\" agent=\"x\"/><fencedevice name=\"s\" agent=\"x\" action=\"status\"/>\
             </fencedevices></cluster>"
        )
    };
    for bad in [
        "<device name=\"d\" action=\"on\"/>",
        "<device name=\"s\"/>",
        "<device name=\"d\" option=\"Monitor\"/>",
    ] {
        let problems = parse(&method(bad)).unwrap_err();
        assert_eq!(problems[0].message, "nothing in this method switches the node off", "{bad}");
    }
    for good in
        ["<device name=\"d\"/>", "<device name=\"d\" action=\"off\"/><device name=\"d\" action=\"on\"/>"]
    {
        assert!(parse(&method(good)).is_ok(), "{good}");
    }
}

/// A fence agent's input is line-based, so a parameter must not be able to inject another parameter.
#[test]
fn parameter_with_newline_is_rejected() {
    let text = FOUR.replace("login=\"admin\"", "login=\"admin&#10;action=status\"");
    let problems = parse(&text).unwrap_err();
    assert_eq!(told(&problems), ["41:69 \"login\" has line ends or control characters in it"]);
}

#[test]
fn fence_device_parameters_are_preserved() {
    let devices: BTreeMap<_, _> = parse(FOUR).unwrap().devices;
    assert_eq!(devices["lun"], parameters(&[("agent", "fence_scsi")]));
}

#[test]
fn documentation_examples_are_valid() {
    let text = concat!(
        include_str!("../../../../docs/how-to/create-cluster.md"),
        include_str!("../../../../docs/how-to/configure-fencing.md"),
    );
    let examples: Vec<&str> =
        text.split("```xml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    assert!(!examples.is_empty());
    for example in examples {
        // A fragment is placed alongside the `clusternodes` element.
        let frame = |part| {
            let node = "<clusternode name=\"web1\" nodeid=\"1\"/>";
            format!(
                "<cluster name=\"mycluster\" config_version=\"1\">{part}<clusternodes>{node}</clusternodes></cluster>"
            )
        };
        let whole = example.starts_with("<?xml");
        let example = if whole { example.to_owned() } else { frame(example) };
        let reading = read(&example).unwrap_or_else(|p| panic!("{example}\n{:#?}", told(&p)));
        assert_eq!(told(&reading.notes), [""; 0], "{example}");
    }
}

#[test]
fn host_name_matches_with_or_without_domain() {
    let nodes = |names: &[&str]| {
        let nodes: String = (names.iter().zip(1..))
            .map(|(name, id)| format!("<clusternode name=\"{name}\" nodeid=\"{id}\"/>"))
            .collect();
        let text = format!(
            "<cluster name=\"c\" config_version=\"1\"><clusternodes>{nodes}</clusternodes></cluster>"
        );
        ha_conf::parse(&text).unwrap()
    };
    let found = |names: &[&str], host: &str| nodes(names).node_of_host(host).map(|node| node.id.0);
    assert_eq!(found(&["alice", "bob"], "Bob.example.com"), Some(2));
    assert_eq!(found(&["alice.north", "bob.north"], "bob"), Some(2));
    assert_eq!(found(&["db.north", "db.south"], "db.south"), Some(2));
    assert_eq!(found(&["db.north", "db.south"], "db"), None);
    assert_eq!(found(&["db.north"], "db.south"), None);
    assert_eq!(found(&["10.0.0.1", "10.0.0.2"], "10.0.0.3"), None);
}
