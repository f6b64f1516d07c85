//! Tests of `rg_test` and `plinth service explain`.

use serde_json::{Value, json};

use super::{CommandOutput, TestHost, failure_output};
use crate::{rg_test, service};

const CONF: &str = r#"<cluster name="c" config_version="1">
<clusternodes><clusternode name="n1" nodeid="1"/><clusternode name="n2" nodeid="2"/><clusternode name="n3" nodeid="3"/></clusternodes>
<rm>
<failoverdomains><failoverdomain name="d" ordered="1" restricted="1">
<failoverdomainnode name="n1" priority="2"/><failoverdomainnode name="n2" priority="1"/></failoverdomain></failoverdomains>
<resources><script name="tgt" file="/etc/init.d/tgt"/></resources>
<service name="san" domain="d"><script ref="tgt"/><ip address="10.9.0.5"/></service>
</rm></cluster>"#;

/// Runs a command on a file that contains `conf`. In `line` and in the error output, `FILE` stands for that file's path.
fn run(command: super::CommandFn, conf: &str, line: &str) -> CommandOutput {
    let host = TestHost::without_daemon();
    host.write_file("/tmp/c.conf", conf);

    let path = host.path("/tmp/c.conf").display().to_string();
    let (code, out, err) = host.run(command, &line.replace("FILE", &path));
    (code, out, err.replace(&path, "FILE"))
}

#[test]
fn rg_test_lists_resources_and_tree() {
    let listing = r#"=== Resources List ===
Resource type: script
Agent: script.sh
Attributes:
  name = tgt [ primary unique ]
  file = /etc/init.d/tgt [ unique required ]
  service_name [ inherit("service%name") ]

Resource type: service [INLINE]
Instances: 1/1
Agent: service.sh
Attributes:
  name = san [ primary unique required ]
  domain = d

Resource type: ip [INLINE]
Instances: 1/1
Agent: ip.sh
Attributes:
  address = 10.9.0.5 [ primary unique ]
  nfslock [ inherit("service%nfslock") ]

=== Resource Tree ===
service {
  name = "san";
  domain = "d";
  ip {
    address = "10.9.0.5";
  }
  script {
    name = "tgt";
    file = "/etc/init.d/tgt";
    service_name = "san";
  }
}
=== Failover Domains ===
Failover domain: d
Flags: Ordered Restricted"#;

    let members = " \n  Node n1 (id 1, priority 2)\n  Node n2 (id 2, priority 1)\n";
    assert_eq!(
        run(rg_test::run, CONF, "rg_test test FILE"),
        (0, [listing, members].concat(), "Running in test mode.\n".into())
    );

    let all: Value = serde_json::from_str(&run(rg_test::run, CONF, "rg_test test FILE --json").1).unwrap();
    assert_eq!(all["services"][0]["resources"][2]["parameters"]["service_name"], "san");
    assert_eq!(all["domains"][0]["members"][1], json!({ "node": "n2", "priority": 1 }));
}

#[test]
fn rg_test_simulates_start_and_stop_without_running_agents() {
    let up = "Starting san...\n[start] service:san\n[start] ip:10.9.0.5\n[start] script:tgt\nStart of san complete\n";
    assert_eq!(run(rg_test::run, CONF, "rg_test noop FILE start service san").1, up);

    let down: Value =
        serde_json::from_str(&run(rg_test::run, CONF, "rg_test --json noop FILE stop service san").1)
            .unwrap();
    assert_eq!(down["steps"], json!(["script:tgt", "ip:10.9.0.5", "service:san"]));

    let refused =
        "rg_test: running agents is not supported; use `rg_test noop` to show which operations would run\n";
    assert_eq!(run(rg_test::run, CONF, "rg_test test FILE start service san"), failure_output(1, refused));
}

#[test]
fn errors_are_reported_with_position() {
    let wrong = CONF.replace("ref=\"tgt\"", "ref=\"tgd\"");
    let expected = "FILE: line 7, column 40: script \"tgd\" is not defined in resources; did you mean tgt?\n";
    assert_eq!(run(service::run, &wrong, "service explain san --config FILE"), failure_output(1, expected));

    let (code, out, _) = run(rg_test::run, &wrong, "rg_test test FILE --json");
    assert_eq!((code, &serde_json::from_str::<Value>(&out).unwrap()["problems"][0]["line"]), (1, &json!(7)));

    let expected = "plinth service: unknown service \"sam\"; did you mean san?\n";
    assert_eq!(run(service::run, CONF, "service explain sam --config FILE"), failure_output(1, expected));

    let expected = "plinth service: unknown node \"n4\"; the configured nodes are n1, n2, n3\n";
    assert_eq!(
        run(service::run, CONF, "service explain san --config FILE --without n4"),
        failure_output(1, expected)
    );
}

#[test]
fn explain_shows_placement_and_failover() {
    let expected = "service:san would run on n2.

Nodes:
  n1, score 1990: n2 has a higher score
         1990  priority 2 in failover domain d
  n2, score 2000: chosen
         2000  priority 1 in failover domain d
  n3, score -INFINITY: not allowed
    -INFINITY  not a member of restricted failover domain d

Steps (steps with the same number run concurrently):
   1  start service:san on n2
   2  start service:san/ip:10.9.0.5 on n2
   3  start service:san/script:tgt on n2

If a node then failed and the others kept quorum:
  without n2 it would run on n1
";

    assert_eq!(run(service::run, CONF, "service explain san --config FILE"), super::ok(expected));
    let out = run(service::run, CONF, "service explain san --config FILE --without n2 --json").1;
    let all: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(all["explanation"]["steps"][0], json!(["fence n2"]));
    assert_eq!(all["explanation"]["planned"], json!([{ "node": "n1", "promoted": false }]));
    assert_eq!(all["deaths"], json!([{ "node": "n1", "planned": [] }]));
}
