//! Tests of the requests that manage users.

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
    assert!(log["unreachable"][0].as_str().unwrap().starts_with("the pools ("), "{log}");
    assert_eq!(root.login("eve").get("audit").status, 403);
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
