//! Location rules, resource sets, stop orders and live migration. Plans are written as in [`crate::planner::cases`].

use base::NodeId;
use ha_conf::rm::{self, Expression, Operation, Score};
use ha_kit::services::cluster;

use crate::planner::cases::Cluster;

fn primitives(ids: &str) -> String {
    ids.split(' ').map(|id| format!("<primitive id='{id}' agent='ocf:x:y'/>")).collect()
}

const DATABASE: &str =
    "<clone id='db' promotable='1' interleave='1'><primitive id='d' agent='ocf:x:y'/></clone>";
const GUEST: &str = "<primitive id='vm' agent='ocf:x:y' allow-migrate='true'/>";

impl Cluster {
    fn set_attribute(&mut self, node: u32, name: &str, value: &str) -> String {
        self.state.attributes.entry(NodeId(node)).or_default().insert(name.into(), value.into());
        self.run_plan()
    }

    fn standby(&mut self, node: usize) -> String {
        self.rm.hosts[node - 1].standby = true;
        self.run_plan()
    }
}

#[test]
fn expressions_compare_values_as_pacemaker_does() {
    let attributes = [("n", "10"), ("v", "1.10.0"), ("s", "Two Words"), ("f", "1.5"), ("mem", "16G")];
    let value_of =
        |name: &str| attributes.iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_string());

    let holds = [
        "defined n",
        "not_defined x",
        "n gt 9",
        "n lt string 9",
        "n string:lt 9",
        "n lte 10",
        "n gte 10",
        "n ne 010",
        "n eq integer 010",
        "f gt 1",
        "mem gt 8",
        "mem eq integer 16",
        "f eq integer 1",
        "v gt version 1.9",
        "v version:eq 1.10",
        "s eq \"two words\"",
        "x ne 1",
        "s gt 5",
        "n eq 1 and n eq 2 or n eq 10",
        "n eq 10 or (n eq 1 and n eq 2)",
    ];

    let fails =
        ["x eq 1", "x lt 1", "x gte 1", "n eq number", "n eq 10 or n eq 1 and n eq 2", "v gt number 1.9"];
    for (texts, expected) in [(&holds[..], true), (&fails[..], false)] {
        for text in texts {
            assert_eq!(Expression::parse(text).unwrap().matches(&value_of), expected, "{text}");
        }
    }

    let nested = format!("{}defined n{}", "(".repeat(17), ")".repeat(17));
    for text in [
        "",
        "n",
        "n eq",
        "n is 1",
        "(n eq 1",
        "n eq 1)",
        "n eq 1 and",
        "n eq \"1",
        "#ra eq 1",
        "date gt 2030",
        &nested,
    ] {
        assert!(Expression::parse(text).is_err(), "{text}");
    }
}

#[test]
fn service_follows_an_attribute_and_the_explanation_names_its_value() {
    let rule = "<location rsc='web'><rule score='-INFINITY' expression='not_defined pingd or pingd lt 1'/></location>";
    let mut cluster = Cluster::new(2, &format!("<rm>{}{rule}</rm>", primitives("web")));
    assert_eq!(cluster.run_plan(), "");
    assert_eq!(cluster.set_attribute(1, "pingd", "1000"), "start web on n1");
    assert_eq!(cluster.set_attribute(2, "pingd", "1000"), "");
    assert_eq!(cluster.set_attribute(1, "pingd", "0"), "stop web on n1 | start web on n2");

    let text = cluster.explanation(0);
    assert!(
        text.contains("-INFINITY  location rule `not_defined pingd or pingd lt 1` (line 2): pingd is 0\n"),
        "{text}"
    );
}

#[test]
fn transient_attribute_hides_a_permanent_one() {
    let node =
        "<node name='n2'><attribute name='w' value='50'/><attribute name='master-d' value='7'/></node>";
    let rule = "<location rsc='web'><rule score-attribute='w' expression='#kind eq cluster'/></location>";
    let mut cluster = Cluster::new(2, &format!("<rm>{node}{}{DATABASE}{rule}</rm>", primitives("web")));

    cluster.state.promotion.clear();
    assert_eq!(cluster.run_plan(), "start web on n2, start d on n1, start d on n2 | promote d on n2");
    assert_eq!(cluster.set_attribute(1, "w", "20G"), "");
    assert_eq!(cluster.set_attribute(2, "w", "10"), "stop web on n2 | start web on n1");
    assert_eq!(cluster.set_attribute(2, "master-d", "-INFINITY"), "demote d on n2");
}

#[test]
fn address_stays_until_the_database_is_demoted() {
    let constraints = "<colocation rsc='ip' with-rsc='db' with-rsc-role='Promoted' score='INFINITY'/>
        <order first='db' first-action='promote' then='ip' symmetrical='0'/>
        <order first='db' first-action='demote' then='ip' then-action='stop' symmetrical='0'/>
        <colocation rsc='ro' with-rsc='db' with-rsc-role='Unpromoted' score='INFINITY'/>";

    let mut cluster =
        Cluster::running(2, &format!("<rm>{DATABASE}{}{constraints}</rm>", primitives("ip ro")));
    cluster.state.promotion.insert(("db".into(), NodeId(2)), Score::new(100));
    assert_eq!(
        cluster.run_plan(),
        "demote d on n1, stop ro on n2 | stop ip on n1, start ro on n1 | promote d on n2 | start ip on n2"
    );
}

#[test]
fn symmetrical_stop_order_implies_the_reverse_start_order() {
    let order = "<order first='a' first-action='stop' then='b' then-action='stop'/>";
    let mut cluster = Cluster::new(1, &format!("<rm>{}{order}</rm>", primitives("a b")));
    assert_eq!(cluster.run_plan(), "start b on n1 | start a on n1");
    assert_eq!(cluster.standby(1), "stop a on n1 | stop b on n1");
}

#[test]
fn sets_order_and_colocate_their_members() {
    let pair = "<resource_set resources='a b'/>";
    let both = "<resource_set resources='c d' sequential='false'/>";
    let sets = format!("<order>{pair}{both}</order><colocation score='INFINITY'>{both}{pair}</colocation>");
    let mut cluster = Cluster::new(3, &format!("<rm>{}{sets}</rm>", primitives("a b c d")));

    assert_eq!(cluster.run_plan(), "start a on n1 | start b on n1 | start c on n1, start d on n1");
}

#[test]
fn impossible_constraints_are_rejected() {
    let stop = |first, then| {
        format!(
            "<order first='{first}' first-action='stop' then='{then}' then-action='stop' symmetrical='0'/>"
        )
    };
    for (constraints, message) in [
        (stop("a", "b") + &stop("b", "a"), "none of its resources can stop first"),
        (stop("a", "b") + "<order first='a' then='b'/>", "none of its resources can stop first"),
        ("<order first='a' then='b' then-action='stop'/>".into(), "a stop cannot wait for a start"),
        (
            "<order><resource_set resources='a b' sequential='0' require-all='0'/></order>".into(),
            "waits for a whole set",
        ),
        ("<colocation rsc='a' with-rsc='b' with-rsc-role='Slave' score='1'/>".into(), "is never promoted"),
        (
            "<location rsc='a'><rule expression='defined x'/></location>".into(),
            "either score or score-attribute",
        ),
        ("<node name='n1'><attribute name='#uname' value='n2'/></node>".into(), "letters, digits"),
    ] {
        let problems =
            rm::read(&cluster(2, &format!("<rm>{}{constraints}</rm>", primitives("a b")))).unwrap_err();
        assert!(problems[0].message.contains(message), "{constraints}: {problems:?}");
    }
}

#[test]
fn guest_migrates_while_its_cloned_storage_stays_available() {
    let storage = format!(
        "{DATABASE}<order first='db' then='vm'/><colocation rsc='vm' with-rsc='db' score='INFINITY'/>"
    );
    let mut cluster =
        Cluster::running(2, &format!("<rm>{GUEST}{}</rm>", storage.replace("promotable='1'", "")));

    assert_eq!(cluster.standby(1), "migrate vm from n1 to n2 | stop d on n1");
}

#[test]
fn guest_restarts_if_it_cannot_migrate() {
    let cold = "stop vm on n1 | start vm on n2";
    let guest = || Cluster::running(2, &format!("<rm migration-threshold='1'>{GUEST}</rm>"));
    assert_eq!(guest().fail("vm", Operation::Monitor), cold);
    assert_eq!(guest().fail_node(1), "fence n1 | start vm on n2");

    let mut without_migration = guest();
    without_migration.state.can_migrate = false;
    assert_eq!(without_migration.standby(1), cold);

    let mut with_storage =
        Cluster::running(2, &format!("<rm><group id='g'>{}{GUEST}</group></rm>", primitives("fs")));
    assert_eq!(with_storage.standby(1), "stop vm on n1 | stop fs on n1 | start fs on n2 | start vm on n2");
}

#[test]
fn service_leaves_an_isolated_node_only_if_another_can_take_over() {
    let pool = "<group id='tank' resource-stickiness='100'><primitive id='p' agent='ocf:x:y'/></group>
        <colocation rsc='tank' with-rsc='db' with-rsc-role='Promoted' score='INFINITY'/>
        <order first='db' first-action='promote' then='tank'/>";
    let running = || Cluster::running(2, &format!("<rm>{DATABASE}{pool}</rm>"));
    let isolate = |cluster: &mut Cluster, node| cluster.set_attribute(node, "storage-isolated-tank", "1");

    let mut cluster = running();
    assert_eq!(isolate(&mut cluster, 1), "stop p on n1 | demote d on n1 | promote d on n2 | start p on n2");
    assert_eq!(isolate(&mut cluster, 2), "");
    cluster.state.attributes.clear();
    assert_eq!(cluster.run_plan(), "");

    let mut outdated_peer = running();
    outdated_peer.state.promotion.remove(&("db".into(), NodeId(2)));
    assert_eq!(isolate(&mut outdated_peer, 1), "");

    let mut shared = Cluster::running(2, &format!("<rm>{}</rm>", primitives("tank")));
    assert_eq!(isolate(&mut shared, 1), "stop tank on n1 | start tank on n2");
}
