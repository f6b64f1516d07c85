//! Tests of cman_tool, clustat and `plinth cluster`.

use tool::time;

use super::*;
use crate::{clustat, cluster, cman_tool};

#[test]
fn status_shows_four_nodes_and_quorum_disk() {
    let host = TestHost::of(&four_nodes(), &domain());
    let text = "Version: 6.2.0
Config Version: 36
Cluster Name: mycluster
Cluster Id: 56756
Cluster Member: Yes
Cluster Generation: 12
Membership state: Cluster-Member
Nodes: 4
Expected votes: 6
Quorum device votes: 2
Total votes: 6
Node votes: 1
Quorum: 4  
Active subsystems: 1
Flags: HaveState 
Ports Bound: 0  
Node name: web1
Node ID: 1
Multicast addresses: 239.192.221.146 
Node addresses: 192.168.12.240 
";

    assert_eq!(host.run(cman_tool::run, "cman_tool status"), ok(text));
    let (code, json, _) = host.run(cman_tool::run, "cman_tool status --json");
    assert_eq!((code, serde_json::from_str::<ClusterStatus>(&json).unwrap()), (0, four_nodes()));
    assert_eq!(host.run(cman_tool::run, "cman_tool version"), ok("6.2.0 config 36\n"));
}

#[test]
fn status_shows_activity_blocked_without_quorum() {
    let (cluster, domain) = degraded();
    let (code, text, _) = TestHost::of(&cluster, &domain).run(cman_tool::run, "cman_tool status");
    assert_eq!(code, 0);

    for line in [
        "Nodes: 2\nExpected votes: 6\nTotal votes: 2\nNode votes: 1\nQuorum: 4 Activity blocked\n",
        "Flags: DisallowedNodes HaveState \n",
        "\nDisallowed nodes: web3 \n",
    ] {
        assert!(text.contains(line), "{line:?} is not in\n{text}");
    }
}

#[test]
fn cman_tool_nodes_lists_and_filters_members() {
    let joined = time::iso(JOINED_UNIX);
    let (cluster, domain) = degraded();
    let host = TestHost::of(&cluster, &domain);
    let text = format!(
        "NOTE: There are 1 disallowed nodes,
      members list may seem inconsistent across the cluster
Node  Sts   Inc   Joined               Name
   0   X      0                        /dev/sdb1
   1   M      9   {joined}  web1
       Addresses: 192.168.12.240 
   2   M     10   {joined}  web2
       Addresses: 192.168.12.241 
   3   d     11   {joined}  web3
       Last fenced:   {} by web1, storage (san)
       Addresses: 192.168.12.242 
   4   X      0                        web4
       Node has not been fenced since it went down
       Addresses: 192.168.12.243 
",
        time::iso(JOINED_UNIX + 60)
    );
    assert_eq!(host.run(cman_tool::run, "cman_tool nodes -a -f"), ok(&text));
    let (code, one, _) = host.run(cman_tool::run, "cman_tool -n web2 nodes --json");
    assert_eq!((code, serde_json::from_str::<Vec<NodeStatus>>(&one).unwrap()), (0, vec![node(2)]));

    let host = TestHost::of(&four_nodes(), &super::domain());
    let one = format!("Node  Sts   Inc   Joined               Name\n   2   M     10   {joined}  web2\n");
    assert_eq!(host.run(cman_tool::run, "cman_tool nodes -n web2"), ok(&one));
    let fields = "cman_tool nodes -n web2 -F id,name,type,addr,votes,exp,state";
    assert_eq!(host.run(cman_tool::run, fields), ok("2 web2 M 192.168.12.241 1 6 Member \n"));
    let (code, out, err) = host.run(cman_tool::run, "cman_tool nodes -F id,zork");
    assert!(
        code == 1 && out.is_empty() && err.contains("unknown field \"zork\"; valid fields: id, name"),
        "{err}"
    );
    let none = failure_output(1, "cman_tool: unknown node zork\n");
    assert_eq!(host.run(cman_tool::run, "cman_tool nodes -n web2 -n zork"), none);
}

#[test]
fn cman_tool_commands_send_expected_requests() {
    let host = TestHost::of(&four_nodes(), &domain());
    for op in ["cluster.join", "cluster.leave", "cluster.expected", "cluster.kill", "log.level"] {
        host.queue_reply(op, json!({}));
    }
    let run = |line: &str| (host.run(cman_tool::run, line), host.take_requests());
    for (line, op, body) in [
        ("cman_tool join -w -q -t 5", "cluster.join", json!(null)),
        ("cman_tool leave remove -w", "cluster.leave", json!({ "remove": true, "force": false })),
        ("cman_tool leave force", "cluster.leave", json!({ "remove": false, "force": true })),
        ("cman_tool expected -e 3", "cluster.expected", json!({ "votes": 3 })),
        ("cman_tool debug", "log.level", json!({ "debug": true })),
        ("cman_tool debug -d 0", "log.level", json!({ "debug": false })),
        ("cman_tool debug -d2", "log.level", json!({ "debug": true })),
        ("cman_tool kill -n web4", "cluster.kill", json!({ "node": "web4" })),
    ] {
        assert_eq!(run(line), (ok(""), vec![(op.to_owned(), body)]), "{line}");
    }
    assert_eq!(run("cman_tool wait -q"), (ok(""), vec![]));

    host.queue_reply("cluster.votes", json!({ "from": 35, "to": 36, "later": ["a thing"] }));
    let output = "Config file updated from version 35 to 36\n\nUpdate complete.\n";
    let body = json!({ "node": "web2", "votes": 2 });
    assert_eq!(
        run("cman_tool votes -v 2 -n web2"),
        ((0, output.into(), "Note: a thing\n".into()), vec![("cluster.votes".to_owned(), body)])
    );
    host.queue_reply("cluster.configure", json!({ "from": 36, "to": 37 }));
    let text = "<cluster name=\"a\" config_version=\"37\"><clusternodes><clusternode name=\"web1\" nodeid=\"1\"/>\
                </clusternodes></cluster>";
    host.write_file("/etc/cluster/cluster.conf", text);
    for active in [text.replace("37", "36"), text.replace("web1", "web2"), text.to_owned()] {
        host.queue_reply("services.configuration", json!(active));
    }
    for line in ["version -r", "version -r 37", "version -r37"] {
        let output = "Config file updated from version 36 to 37\n\nUpdate complete.\n";
        let body = json!({ "text": text });
        let requests = vec![("cluster.configure".to_owned(), body)];
        assert_eq!(run(&format!("cman_tool {line}")), (ok(output), requests), "{line}");
    }
    assert_eq!(run("cman_tool version -r 37"), (ok(""), vec![]), "the cluster already has this file");
    assert!(run("cman_tool version -r 38").0.2.contains("has config_version 37"));
}

#[test]
fn waiting_for_quorum_times_out() {
    let (cluster, domain) = degraded();
    let host = TestHost::of(&cluster, &domain);
    let timed_out = failure_output(2, "Timed-out waiting for cluster\n");
    assert_eq!(host.run(cman_tool::run, "cman_tool wait -q -t 1"), timed_out);

    // Quorum is gained during the wait.
    host.queue_reply("cluster.status", json!(four_nodes()));
    assert_eq!(host.run(cman_tool::run, "cman_tool wait -q"), ok(""));
}

#[test]
fn cman_tool_reports_refused_commands() {
    let host = TestHost::of(&four_nodes(), &domain());
    host.queue_failure("cluster.join", "joined", "this node is in mycluster");
    host.queue_failure(
        "cluster.expected",
        "refused",
        "expected votes must be between 1 and 6, the sum of all configured votes",
    );

    host.queue_failure("cluster.kill", "unknown_node", "there is no node zork");
    host.queue_failure("cluster.leave", "busy", "a service runs here");

    for (line, expected) in [
        ("status nodes", "cman_tool: can't specify two operations"),
        ("zork", "cman_tool: unknown option zork"),
        ("-a", "cman_tool: no operation specified"),
        ("expected -e two", "cman_tool: argument to e (two) is not an integer"),
        ("expected -e -2", "cman_tool: argument to e cannot be negative"),
        ("status -z", "cman_tool: invalid option -- 'z'\nPlease use '-h' for usage."),
        ("join", "cman_tool: Node is already active"),
        (
            "join -n web2 -w",
            "cman_tool: -n is not supported because all members use the same cluster.conf; change the setting there",
        ),
        ("join -t 5", "cman_tool: timeout is only appropriate with wait"),
        (
            "join -v 2",
            "cman_tool: -v is not supported because all members use the same cluster.conf; change the setting there",
        ),
        (
            "expected -e 7",
            "cman_tool: can't set expected votes: expected votes must be between 1 and 6, the sum of all configured votes",
        ),
        ("leave", "cman_tool: Error leaving cluster: a service runs here"),
        ("kill", "cman_tool: No node name specified\n"),
        ("kill -n zork", "Can't kill node zork : there is no node zork"),
    ] {
        let line = format!("cman_tool {line}");
        assert_eq!(host.run(cman_tool::run, &line), failure_output(1, &format!("{expected}\n")), "{line}");
    }
}

/// plinthd joins automatically at startup, so a join that waits succeeds even if the node is already a member.
#[test]
fn join_with_wait_accepts_existing_membership() {
    let host = TestHost::of(&four_nodes(), &domain());
    host.queue_failure("cluster.join", "joined", "this node is in mycluster");
    assert_eq!(host.run(cman_tool::run, "cman_tool join -w -q"), ok(""));

    let (cluster, domain) = degraded();
    let host = TestHost::of(&cluster, &domain);
    host.queue_failure("cluster.join", "joined", "this node is in mycluster");

    let timed_out = failure_output(2, "Timed-out waiting for cluster\n");
    assert_eq!(host.run(cman_tool::run, "cman_tool join -q -t 1"), timed_out);
}

#[test]
fn cman_tool_prints_usage_per_operation() {
    let host = TestHost::without_daemon();
    let usage = |line| {
        let (code, text, err) = host.run(cman_tool::run, line);
        assert_eq!((code, err.as_str()), (0, ""));
        text
    };

    let all = usage("cman_tool -h");
    let one = usage("cman_tool leave -h");
    let head = "Usage:\n\ncman_tool <join|leave|";
    assert!(all.starts_with(head) && all.contains("\njoin ") && all.contains("\nnodes "), "{all}");
    assert!(one.starts_with(head) && one.contains("\nleave\n") && !one.contains("\njoin "), "{one}");
    assert!(one.ends_with("force            Leave even if the cluster is in use\n"), "{one}");
}

#[test]
fn tools_report_when_no_cluster_is_running() {
    let no_connection = "Cannot open connection to cman, is it running ?";
    let ops = ["cluster.status", "fence.status", "cluster.leave"];
    let not_joined = TestHost::refusing(&ops, "not_joined", "this node is in no cluster");
    let old_daemon = TestHost::refusing(&ops, "unknown_op", "this daemon has no operation `cluster.status`");
    for host in [TestHost::without_daemon(), not_joined, old_daemon] {
        for operation in ["status", "nodes", "services", "leave", "wait"] {
            let line = format!("cman_tool {operation}");
            assert_eq!(
                host.run(cman_tool::run, &line),
                failure_output(1, &format!("cman_tool: {no_connection}\n")),
                "{line}"
            );
        }

        let expected = "Could not connect to CMAN: No such file or directory\n";
        assert_eq!(host.run(clustat::run, "clustat"), failure_output(1, expected));
        assert_eq!(host.run(clustat::run, "clustat -Q"), failure_output(1, expected));
        assert_eq!(host.run(cluster::run, "cluster status").0, 20);
    }
}

#[test]
fn clustat_shows_members() {
    let host = TestHost::of(&four_nodes(), &domain());
    let (code, text, err) = host.run(clustat::run, "clustat");
    let (first, rest) = text.split_once('\n').unwrap();
    assert!(first.starts_with("Cluster Status for mycluster @ "), "{first}");
    let members = " Member Name                             ID   Status
 ------ ----                             ---- ------
";
    let web1 = " web1                                        1 Online, Local\n";
    let all = format!(
        "Member Status: Quorate

{members}{web1} web2                                        2 Online
 web3                                        3 Online
 web4                                        4 Online
 /dev/sdb1                                   0 Online, Quorum Disk

"
    );
    assert_eq!((code, rest, err.as_str()), (0, all.as_str(), ""));
    assert_eq!(host.run(clustat::run, "clustat -m web1"), ok(&format!("{members}{web1}")));
    assert_eq!(host.run(clustat::run, "clustat -m zork"), failure_output(255, ""));
    assert_eq!(host.run(clustat::run, "clustat -Q"), ok(""));
    assert_eq!(host.run(clustat::run, "clustat -I"), ok("0x00000001\n"));
    let both = "Error: Options '-i' and '-x' are mutually exclusive\n";
    assert_eq!(host.run(clustat::run, "clustat -i 1 -x"), (1, both.into(), String::new()));

    let (mut cluster, domain) = degraded();
    // Two nodes are missing from cluster.conf, and one of them is online.
    cluster.nodes[1].configured = false;
    cluster.nodes[3].configured = false;
    let host = TestHost::of(&cluster, &domain);
    assert_eq!(host.run(clustat::run, "clustat -Q"), failure_output(1, ""));
    assert_eq!(host.run(clustat::run, "clustat -m web3").0, 1);
    let (_, text, _) = host.run(clustat::run, "clustat");
    assert!(
        text.contains("Inquorate") && text.contains("2 Online, Estranged\n") && !text.contains("web4"),
        "{text}"
    );
}

#[test]
fn clustat_prints_xml() {
    let mut cluster = four_nodes();
    cluster.nodes.truncate(1);
    cluster.nodes[0].name = "a<b".into();

    let row = |name: &str, local: u8, disk: u8| {
        format!(
            "    <node name=\"{name}\" state=\"1\" local=\"{local}\" estranged=\"0\" rgmanager=\"0\" rgmanager_master=\"0\" \
             qdisk=\"{disk}\" nodeid=\"0x0000000{local}\"/>\n"
        )
    };

    let text = format!(
        "<?xml version=\"1.0\"?>
<clustat version=\"4.1.1\">
  <cluster name=\"mycluster\" id=\"56756\" generation=\"12\"/>
  <quorum quorate=\"1\" groupmember=\"0\"/>
  <nodes>
{}{}  </nodes>
</clustat>
",
        row("a&lt;b", 1, 0),
        row("/dev/sdb1", 0, 1)
    );

    assert_eq!(TestHost::of(&cluster, &domain()).run(clustat::run, "clustat -x"), ok(&text));
}

#[test]
fn cluster_status_prints_summary() {
    let host = TestHost::of(&four_nodes(), &domain());
    let (code, text, _) = host.run(cluster::run, "cluster status");
    let begin = "Cluster mycluster, configuration 36, epoch 12
quorate: 6 of 6 votes present, 4 needed
a failed node is removed from the membership within 760 ms, and fencing starts 0 ms later

Nodes
   1 web1  votes 1, member since ";
    assert!(code == 0 && text.starts_with(begin), "{code}\n{text}");

    let (cluster, domain) = degraded();
    let host = TestHost::of(&cluster, &domain);
    let (code, text, _) = host.run(crate::cluster::run, "cluster status");
    let end = "   3 web3  votes 1, must discard stale state
   4 web4  votes 1, offline

Quorum disk
  /dev/sdb1: node 1 is the master

Pending fencing
  web4: being fenced by web1 (failed attempts: 0)
";
    assert!(code == 3 && text.contains("\nNOT quorate: ") && text.ends_with(end), "{code}\n{text}");

    host.queue_reply("cluster.explain", json!(["web4 left the cluster uncleanly.", "It is not fenced yet."]));
    let output = ok("web4 left the cluster uncleanly.\nIt is not fenced yet.\n");
    assert_eq!(host.run(crate::cluster::run, "cluster explain web4"), output);
    assert_eq!(host.take_requests(), [("cluster.explain".to_owned(), json!({ "node": "web4" }))]);
}
