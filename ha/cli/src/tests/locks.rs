//! Tests of what `plinth lock` and `dlm_tool` report for a degraded cluster.

use ha_engine::locks::api;
use runtime::control::Operation;
use serde_json::{Value, json};

use super::{TestHost, domain, failure_output, four_nodes};

#[test]
fn lock_refusal_reports_pending_fencing() {
    let host = TestHost::refusing(&[api::RequestLock::NAME], "busy", "vg is in use");
    for waits_for in [json!(["the fencing of node 3"]), json!([])] {
        host.queue_reply(
            api::ExplainContention::NAME,
            json!({ "master": 1, "holders": [], "waiters": [], "waits_for": waits_for }),
        );
    }

    let lock = || host.run(crate::lock::run, "lock -n vg -- true");
    assert_eq!(lock(), failure_output(75, "plinth lock: lock vg is blocked pending the fencing of node 3\n"));
    assert_eq!(lock(), failure_output(75, "plinth lock: vg is in use\n"));
}

#[test]
fn lockspace_join_reports_missing_quorum() {
    let mut cluster = four_nodes();
    cluster.quorum.quorate = false;
    cluster.quorum.reason = "1 of 4 votes".into();

    let host = TestHost::of(&cluster, &domain());
    host.queue_reply(api::JoinLockspace::NAME, json!({}));

    let (code, _, err) = host.run(crate::dlm_tool::run, "dlm_tool join a");
    assert_eq!((code, &*err), (0, "dlm_tool: no quorum: 1 of 4 votes; waiting for up to a minute\n"));
}

#[test]
fn lockspaces_are_listed_as_json() {
    let host = TestHost::of(&four_nodes(), &domain());
    let space = |name: &str| {
        json!({
            "name": name, "id": 7, "is_joined": true, "is_quorate": true, "members": [1], "joined": 1, "removed": 0, "failed": 0,
            "changes": [1, 1], "fencing": [], "locks": 0, "own_locks": 0, "resources": 0,
        })
    };

    host.queue_reply(api::ListLockspaces::NAME, json!([space("a"), space("b")]));
    let shown = |line| serde_json::from_str::<Value>(&host.run(crate::dlm_tool::run, line).1).unwrap();
    assert_eq!(shown("dlm_tool ls --json"), json!([space("a"), space("b")]));
    assert_eq!(shown("dlm_tool ls b --json"), json!([space("b")]));
    assert_eq!(shown("dlm_tool status --json")["cluster"]["me"], 1);
}
