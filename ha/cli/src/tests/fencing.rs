//! Tests of fence_tool, fence_node and fence_ack_manual.

use ha_cluster::node::api::DrillCheck;

use super::*;
use crate::{cman_tool, fence_ack, fence_drill, fence_node, fence_tool};

const DOMAIN: &str = "fence domain
member count  4
victim count  0
victim now    0
master nodeid 1
wait state    none
members       1 2 3 4 

";

#[test]
fn fence_tool_lists_fence_domain() {
    let host = TestHost::of(&four_nodes(), &domain());
    assert_eq!(host.run(fence_tool::run, "fence_tool ls"), ok(DOMAIN));
    assert_eq!(host.run(cman_tool::run, "cman_tool services"), ok(DOMAIN));

    let (cluster, mut domain) = degraded();
    domain.history.push(FenceRecord {
        proof: FenceProof::Acknowledged,
        master: NodeId(2),
        by: "fence_ack_manual on web2".into(),
        ..record(4, true)
    });
    let text = "fence domain
member count  2
victim count  1
victim now    4
master nodeid 1
wait state    fencing
members       1 2 
all nodes
nodeid 1 member 1 victim 0 last fence master 0 how none
nodeid 2 member 1 victim 0 last fence master 0 how none
nodeid 3 member 0 victim 0 last fence master 1 how agent
nodeid 4 member 0 victim 1 last fence master 2 how override

";
    let host = TestHost::of(&cluster, &domain);
    assert_eq!(host.run(fence_tool::run, "fence_tool ls -n"), ok(text));
    host.queue_reply("fence.log", json!(["fencing node \"web4\"", "fence \"web4\" success"]));
    let lines = "fencing node \"web4\"\nfence \"web4\" success\n";
    assert_eq!(host.run(fence_tool::run, "fence_tool dump"), ok(lines));
    for line in ["join", "-w join", "join -w", "-t 5 -w join", "-w 5 join"] {
        assert_eq!(host.run(fence_tool::run, &format!("fence_tool {line}")), ok(""), "{line}");
    }
    assert_eq!(host.run(fence_tool::run, "fence_tool leave").0, 0);
    domain.quorate = false;
    let (_, text, _) = TestHost::of(&cluster, &domain).run(fence_tool::run, "fence_tool ls");
    assert!(text.contains("wait state    quorum\n"), "{text}");
}

#[test]
fn fence_tools_report_unreachable_daemon() {
    let host = TestHost::without_daemon();
    let expected = "fence_tool: ls: can't communicate with fenced\n";
    assert_eq!(host.run(fence_tool::run, "fence_tool ls"), failure_output(1, expected));

    let expected = "fence_tool: join: can't communicate with fenced; run cman_tool join first\n";
    assert_eq!(host.run(fence_tool::run, "fence_tool -w join"), failure_output(1, expected));

    let expected = "fence_tool: dump: can't communicate with fenced\n";
    assert_eq!(host.run(fence_tool::run, "fence_tool dump"), failure_output(1, expected));
    assert_eq!(
        host.run(fence_tool::run, "fence_tool zork"),
        failure_output(1, "fence_tool: unknown option zork\n\n")
    );
    assert_eq!(
        host.run(fence_node::run, "fence_node web2"),
        failure_output(1, "fence_node: cannot connect to cman\n")
    );
}

/// Creates a host whose `fence.status` returns each history in turn. The first is the state before the request.
fn host_with_fence_histories(histories: &[Vec<FenceRecord>]) -> TestHost {
    let host = TestHost::without_daemon();
    host.queue_reply("cluster.status", json!(four_nodes()));

    for history in histories {
        host.queue_reply("fence.status", json!(FenceDomain { history: history.clone(), ..domain() }));
    }

    host.queue_reply("fence.node", json!({}));
    let mut host = host;
    host.listen();
    host
}

#[test]
fn fence_node_waits_for_result() {
    let old = record(2, true);
    let new = FenceRecord { unix: old.unix + 9, ..old.clone() };
    let before = vec![old.clone()];
    let other = vec![old.clone(), record(3, true)];
    let host = host_with_fence_histories(&[before.clone(), before, other, vec![old, new]]);
    assert_eq!(host.run(fence_node::run, "fence_node web2"), failure_output(0, "fence web2 success\n"));
    assert_eq!(host.take_requests(), [("fence.node".to_owned(), json!({ "node": "web2" }))]);

    let expected = "fence web2 by web1, storage (san) result: san: timed out after 60 s\nfence web2 failed\n";
    let host = host_with_fence_histories(&[vec![], vec![record(2, false)]]);
    assert_eq!(host.run(fence_node::run, "fence_node -v web2"), failure_output(1, expected));
}

#[test]
fn fence_node_fails_without_method_or_valid_node() {
    let mut cluster = four_nodes();
    cluster.nodes[1].methods.clear();
    cluster.nodes[0].unfence = true;

    let host = TestHost::of(&cluster, &domain());
    assert_eq!(host.run(fence_node::run, "fence_node web2"), failure_output(2, "fence web2 undefined\n"));
    assert_eq!(
        host.run(fence_node::run, "fence_node -U web2"),
        failure_output(2, "unfence web2 undefined\n")
    );
    assert_eq!(host.run(fence_node::run, "fence_node -U"), failure_output(0, "unfence web1 success\n"));
    assert_eq!(
        host.run(fence_node::run, "fence_node zork"),
        failure_output(1, "fence_node: zork is not in cluster.conf\n")
    );
    assert_eq!(
        host.run(fence_node::run, "fence_node"),
        failure_output(1, "fence_node: no node name specified\n")
    );
    assert_eq!(
        host.run(fence_node::run, "fence_node a b"),
        failure_output(1, "fence_node: unknown option b\n")
    );
    assert_eq!(host.take_requests(), []);
}

#[test]
fn fence_ack_manual_requires_confirmation() {
    let warning = "About to override fencing for web4.
Improper use of this command can cause severe file system damage.

Continue [NO/absolutely]? ";
    let host = TestHost::of(&four_nodes(), &domain());
    host.queue_reply("fence.acknowledge", json!({}));
    let run = |line: &str, input: &str| host.run_with(fence_ack::run, line, input);
    for answer in ["", "yes\n", "absolutely not\n"] {
        let output = (1, format!("{warning}Aborted.\n"), String::new());
        assert_eq!(run("fence_ack_manual web4", answer), output, "{answer:?}");
    }
    assert_eq!(host.take_requests(), []);
    assert_eq!(run("fence_ack_manual -n web4", "absolutely\n"), ok(&format!("{warning}Done\n")));
    assert_eq!(host.take_requests(), [("fence.acknowledge".to_owned(), json!({ "node": "web4" }))]);

    let reason = "web4 is not being fenced, so there is nothing to acknowledge";
    let host = TestHost::refusing(&["fence.acknowledge"], "refused", reason);
    let output = host.run_with(fence_ack::run, "fence_ack_manual web4", "absolutely\n");
    assert_eq!(output, (1, warning.into(), format!("fence_ack_manual: {reason}\n")));
}

#[test]
fn drill_reports_which_nodes_can_be_fenced() {
    let check = |node, method: &str, device: &str, problem: Option<&str>| DrillCheck {
        node: NodeId(node),
        method: method.into(),
        device: device.into(),
        problem: problem.map(str::to_owned),
        took_ms: 12,
    };
    let mut all = vec![
        check(1, "storage", "san", None),
        check(2, "power", "apc", Some("timed out after 20 s")),
        check(2, "storage", "san", None),
    ];
    let host = TestHost::of(&four_nodes(), &domain());
    host.queue_reply("fence.drill", json!(all[..1]));
    let text = "NODE  METHOD   DEVICE  TOOK   RESULT
web1  storage  san     12 ms  works

All nodes can be fenced from this node.
";
    assert_eq!(host.run(fence_drill::run, "fence --drill"), ok(text));

    all.push(check(3, "", "", Some("no method is configured")));
    let host = TestHost::of(&four_nodes(), &domain());
    host.queue_reply("fence.drill", json!(all));
    let text = "NODE  METHOD   DEVICE  TOOK   RESULT
web1  storage  san     12 ms  works
web2  power    apc     12 ms  FAILED: timed out after 20 s
web2  storage  san     12 ms  works
web3  -        -       12 ms  FAILED: no method is configured

Cannot be fenced from this node: web3.
";
    assert_eq!(host.run(fence_drill::run, "fence --drill"), (3, text.into(), String::new()));
    let (code, output, _) = host.run(fence_drill::run, "fence --drill --json");
    assert_eq!((code, serde_json::from_str::<Vec<DrillCheck>>(&output).unwrap()), (3, all));
    assert_eq!(host.run(fence_drill::run, "fence").0, 2);
    assert_eq!(TestHost::without_daemon().run(fence_drill::run, "fence --drill").0, 20);
}
