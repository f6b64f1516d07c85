//! Tests of the requests that manage users.

use ha_api::state::{AuditRecord, Transaction};
use serde_json::{Value, json};

use crate::browser::{Browser, PASSWORD, find};
use crate::rig::TestHost;

fn superuser(host: &mut TestHost) -> Browser {
    assert_eq!(host.web("passwd root --superuser --stdin", PASSWORD).0, 0);
    host.serve().login("root")
}

fn listed(root: &Browser, name: &str) -> Value {
    find(&root.get("users").json()["users"], "name", name).clone()
}

fn path(user: &Value) -> String {
    format!("/api/v1/users/id/{}?version={}", user["id"].as_str().unwrap(), user["version"].as_str().unwrap())
}

#[test]
fn request_for_a_changed_or_replaced_user_changes_nothing() {
    let mut host = TestHost::new();
    let root = superuser(&mut host);
    let send = |method: &str, user: &Value, body: Value| {
        root.send(&format!("{method} {}", path(user)), &body.to_string()).status
    };

    let original = listed(&root, "ann");
    assert_eq!(send("PATCH", &original, json!({ "role": "view-only" })), 200);
    let demoted = listed(&root, "ann");
    assert_eq!(demoted["id"], original["id"]);

    assert_eq!(send("PATCH", &original, json!({ "role": "admin", "password": "another one" })), 409);
    assert_eq!(send("DELETE", &original, json!({})), 409);
    assert_eq!(root.send("DELETE /api/v1/users/ann?versoin=1", "").status, 400);
    assert_eq!(listed(&root, "ann"), demoted);

    assert_eq!(send("DELETE", &demoted, json!({})), 200);
    assert_eq!(host.web("passwd ann --view-only --stdin", PASSWORD).0, 0);
    assert_eq!(send("DELETE", &demoted, json!({})), 404);
    assert_eq!(send("DELETE", &listed(&root, "root"), json!({})), 409);
}

#[test]
fn audit_log_is_for_admins_and_names_what_it_cannot_read() {
    let mut host = TestHost::new();
    let root = superuser(&mut host);
    root.post("users", &json!({ "name": "eve", "password": PASSWORD, "role": "view-only" })).json();

    // The mock node does not serve pools.
    let log = root.get("audit?search=eve").json();
    assert_eq!(
        log["items"][0]["action"].as_str().unwrap().to_lowercase(),
        "create user eve with the role view-only"
    );
    assert!(log["items"][0]["caller"].as_str().unwrap().starts_with("user root from 127.0.0.1"), "{log}");
    assert!(log["unreachable"][0].as_str().unwrap().starts_with("the pools ("), "{log}");
    assert_eq!(root.login("eve").get("audit").status, 403);
}

#[test]
fn audit_log_has_changes_from_a_shell_on_another_node_and_all_their_pages() {
    let mut host = TestHost::new();
    let root = superuser(&mut host);
    let peer = host.peer();

    let record =
        |number| AuditRecord { time: 1, action: format!("set option {number}"), ..AuditRecord::default() };
    let settings = Transaction { audit: (0..1500).map(record).collect(), ..Transaction::default() };
    ha_api::state::commit(peer.directory.root(), &settings).unwrap();
    assert_eq!(peer.web("remove ann", "").0, 0);
    host.server.as_ref().unwrap().handle().replace_authority("root in a shell").unwrap();

    let log = root.get("audit?search=shell").json();
    for action in ["delete user ann", "replace the certificate authority"] {
        assert_eq!(find(&log["items"], "action", action)["source"], "cluster", "{log}");
    }

    let first = root.get("audit?search=option&limit=1000").json();
    let after =
        String::from_iter(form_urlencoded::byte_serialize(first["next"].as_str().unwrap().as_bytes()));
    let last = root.get(&format!("audit?search=option&limit=1000&after={after}")).json();
    assert_eq!((&last["items"][499]["action"], &last["next"]), (&json!("set option 0"), &Value::Null));
}

#[test]
fn user_named_like_a_parent_directory_can_be_deleted_but_not_created() {
    let mut host = TestHost::new();
    let stored = json!({ "version": 1, "users": { "..": { "hash": "", "view_only": true } } });
    host.directory.write_file("/etc/plinth/web-users", stored.to_string());
    let root = superuser(&mut host);

    assert_eq!(root.send(&format!("DELETE {}", path(&listed(&root, ".."))), "").status, 200);
    assert_eq!(
        root.post("users", &json!({ "name": "..", "password": PASSWORD, "role": "admin" })).status,
        400
    );
    assert_eq!(listed(&root, ".."), Value::Null);
}
