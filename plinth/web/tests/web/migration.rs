//! Tests that what release 0.4 has stored, and what was changed without a daemon, reaches the replicated state.

use plinth_web::users;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use testkit::wait::wait_for;

use crate::browser::{Browser, PASSWORD, find};
use crate::cluster::{Cluster, login_status};
use crate::mock_state::Mode;
use crate::rig::TestHost;

const SESSIONS: &str = "/var/lib/plinth/web/sessions";

/// A hash of [`PASSWORD`].
fn password_hash() -> String {
    let directory = world::TestDir::new();
    users::set(directory.root(), "ann", PASSWORD, None).unwrap();

    let file = std::fs::read_to_string(directory.path(users::FILE)).unwrap();
    file.split('"').find(|text| text.starts_with("$argon2id$")).unwrap().to_owned()
}

fn digest(text: &str) -> String {
    base::hex::encode(&Sha256::digest(text))
}

fn write_users(host: &TestHost, users: &Value, removed_ms: &Value) {
    let file = json!({ "version": 1, "users": users, "removed_ms": removed_ms });
    host.directory.write_file(users::FILE, file.to_string());
}

fn wait_for_import(host: &TestHost) {
    wait_for("the import", || [users::FILE, SESSIONS].iter().all(|file| !host.directory.path(file).exists()));
}

fn with_session(node: &Browser, token: &str) -> Browser {
    let name = node.post("session", &json!({ "user": "ann", "password": PASSWORD }));
    let name = name.header("set-cookie").split('=').next().unwrap().to_owned();
    node.with("Cookie", &format!("{name}={token}"))
}

#[test]
fn newest_change_in_any_nodes_file_wins_in_either_order() {
    let hash = password_hash();
    let user = |changed_ms, view_only| json!({ "changed_ms": changed_ms, "hash": hash, "view_only": view_only, "is_shared": true });

    for order in [[0, 1], [1, 0]] {
        let mut cluster = Cluster::new();
        write_users(&cluster.hosts[0], &json!({ "ann": user(20, true) }), &json!({ "bob": 20 }));
        let missed = json!({ "ann": user(10, false), "bob": user(10, false), "eve": user(10, false) });
        write_users(&cluster.hosts[1], &missed, &json!({}));

        for index in order {
            cluster.configure(index, &[], 1);
            cluster.start(index, "0");
            wait_for_import(&cluster.hosts[index]);
        }

        for host in &cluster.hosts {
            let expected = "USER  ACCESS\nann   view-only, on all nodes\neve   admin, on all nodes\n";
            assert_eq!(host.web("users", "").1, expected);
        }
    }
}

#[test]
fn users_and_logins_work_before_and_after_the_last_node_is_upgraded() {
    let hash = password_hash();
    let mut cluster = Cluster::new();
    cluster.configure(0, &[], 1);
    cluster.set_mode(0, Mode::Inactive);

    let host = &cluster.hosts[0];
    let user = json!({ "changed_ms": 10, "hash": hash, "view_only": false, "is_shared": true });
    write_users(host, &json!({ "ann": user, "gone": user }), &json!({}));

    let conf = std::fs::read_to_string(host.directory.path("/etc/cluster/cluster.conf")).unwrap();
    let section = format!(
        "<webusers><webuser name='bob' role='superuser' password_hash='{hash}'/>\
         <webuser name='gone' role='removed'/></webusers><rm>"
    );
    host.directory.write_file("/etc/cluster/cluster.conf", conf.replace("<rm>", &section));

    let now_ms = reactor::clock::unix_time().as_millis() as u64;
    let session = |is_logged_out| {
        let credentials = digest(&format!("credentials admin 10 {hash}"));
        json!({ "user": "ann", "credentials": credentials, "created_ms": now_ms, "last_used_ms": now_ms, "is_logged_out": is_logged_out })
    };
    let sessions = json!({ digest("session open"): session(false), digest("session ended"): session(true) });
    let file = json!({ "version": 1, "sessions": sessions, "ended_until_ms": {} });
    host.directory.write_file(SESSIONS, file.to_string());

    let node = cluster.start(0, "0");
    assert_eq!(login_status(&node, "ann"), 503, "the other node may have removed her");

    // One reply is enough, so logins work while that node is being upgraded.
    cluster.configure(1, &[], 1);
    cluster.set_mode(1, Mode::Inactive);
    cluster.start(1, "0");
    wait_for("the exchange", || login_status(&node, "ann") == 200);
    cluster.hosts[1].server = None;

    let browsers = [with_session(&node, "open"), with_session(&node, "ended"), node.login("bob")];
    let check = || {
        assert_eq!(["ann", "bob", "gone"].map(|user| login_status(&node, user)), [200, 200, 401]);
        assert_eq!(browsers.each_ref().map(|browser| browser.get("session").status), [200, 401, 200]);
    };
    check();

    cluster.set_mode(0, Mode::Current);
    wait_for_import(&cluster.hosts[0]);
    check();

    // The entry in cluster.conf remains, and must not bring the user back.
    assert_eq!(cluster.hosts[0].web("remove bob", "").0, 0);
    assert_eq!(login_status(&cluster.start(0, "0"), "bob"), 401);
}

#[test]
fn restored_user_file_does_not_bring_back_a_removed_user() {
    let mut host = TestHost::without_users();
    let users = json!({ "bob": { "changed_ms": 10, "hash": password_hash(), "view_only": false } });
    write_users(&host, &users, &json!({}));
    assert_eq!(host.web("remove bob", "").0, 0);

    write_users(&host, &users, &json!({}));
    assert_eq!(login_status(&host.serve(), "bob"), 401);
    wait_for_import(&host);
    assert!(host.web("users", "").1.starts_with("No users exist"));
}

#[test]
fn actions_in_an_old_timeline_reach_the_audit_log() {
    let mut host = TestHost::new();
    let action = json!({ "at_ms": 5000, "machine": "a", "kind": "action", "level": "ok", "user": "bob", "text": "Drain a" });
    host.directory
        .write_file("/var/lib/plinth/web/timeline", json!({ "version": 1, "events": [action] }).to_string());

    let log =
        host.serve().login("ann").until("audit?search=drain", |log| log["items"][0]["source"] == "cluster");
    let record = find(&log["items"], "action", "Drain a");
    assert_eq!([&log["total"], &record["time"], &record["caller"]], [&json!(1), &json!(5), &json!("bob")]);
}
