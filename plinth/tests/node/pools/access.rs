//! Hosts and tokens across several pools.

use super::*;

fn two_pools() -> Pool {
    let pool = Pool::new(&["--web", "0"]);
    pool.run(&format!("pool create other --disk {}", pool.rig.image("second", 64)));
    pool
}

#[test]
fn tokens_with_one_name_stay_apart() {
    let pool = two_pools();
    let admin = pool.api("admin --role admin");
    let first = pool.api("ci --role viewer --pool tank");

    for fail_if_exists in [true, false] {
        let refused = admin
            .post("tokens", &json!({ "name": "ci", "role": "viewer", "fail_if_exists": fail_if_exists }));
        assert_eq!([refused.status, first.get("pools/other/volumes").status], [409, 401]);
    }

    let second = pool.api("ci --role viewer --pool other");
    let page = admin.get("tokens?search=ci&limit=1").json();
    let rest =
        admin.get(&format!("tokens?search=ci&after={}", page["next"].as_str().unwrap().replace(' ', "+")));
    let listed = [page["items"][0].clone(), rest.json()["items"][0].take()];
    let id = listed.iter().find(|token| token["pools"] == json!(["tank"])).unwrap()["id"].as_str().unwrap();

    let deletions = [(); 2].map(|()| admin.send(&format!("DELETE /api/v1/tokens/ci?id={id}"), "").status);
    assert_eq!(deletions, [200, 409]);
    assert_eq!(
        [first.get("pools/tank/volumes").status, second.get("pools/other/volumes").status],
        [401, 200]
    );
}

#[test]
fn request_for_a_changed_host_is_refused() {
    let pool = two_pools();
    let admin = pool.api("admin --role admin");
    let version = admin.get("hosts/b").json()["version"].as_str().unwrap().to_owned();
    let send = |request: &str, body| admin.send(&format!("{request}?version={version}"), body).status;

    assert_eq!(send("PATCH /api/v1/hosts/b", r#"{"add_groups":["g"]}"#), 200);
    assert_eq!(send("PATCH /api/v1/hosts/b", r#"{"chap":true}"#), 409);
    assert_eq!(
        ["DELETE /api/v1/hosts/b", "DELETE /api/v1/hosts/b/sessions"].map(|line| send(line, "")),
        [409; 2]
    );
    assert_eq!(pool.run("host show b")["chap"], false);
}

#[test]
fn pool_that_was_offline_refuses_a_replaced_secret_and_a_deleted_token() {
    let mut pool = Pool::new(&[]);
    pool.run("volume create tank/db --size 8M --host a");
    pool.run("token create ci --role admin");
    assert!(pool.write("a", 1, 1));

    let hidden = format!("{}.hidden", pool.disk);
    pool.rig.stop_with_signal("TERM");
    std::fs::rename(&pool.disk, &hidden).unwrap();
    pool.rig.start(&[]);
    let secret = pool.run("host update a --chap")["secret"].as_str().unwrap().to_owned();
    pool.run("token delete ci");

    std::fs::rename(&hidden, &pool.disk).unwrap();
    pool.crash();
    assert_eq!((pool.read("a", 1), pool.run("token list --pool tank")), (None, json!([])));
    pool.secret = secret;
    assert_eq!(pool.read("a", 1), Some(1));
}

#[test]
fn restored_or_lost_state_brings_back_no_revoked_credential() {
    let mut pool = Pool::new(&[]);
    pool.run("volume create tank/db --size 8M --host a");
    pool.run("token create ci --role admin");
    assert!(pool.write("a", 1, 1));

    let [state, backup] = ["/var/lib/plinth/state", "/backup"].map(|path| pool.rig.path(path));
    crate::rig::tool("cp", &["-a", state.to_str().unwrap(), backup.to_str().unwrap()]);
    let current = pool.run("host update a --chap")["secret"].as_str().unwrap().to_owned();
    let revoked = std::mem::replace(&mut pool.secret, current);
    pool.run("token delete ci");

    for has_backup in [true, false] {
        pool.rig.stop_with_signal("TERM");
        std::fs::remove_dir_all(&state).unwrap();
        if has_backup {
            std::fs::rename(&backup, &state).unwrap();
        }

        pool.rig.start(&[]);
        pool.run("volume list tank");
        assert_eq!((pool.read("a", 1), pool.run("token list")), (Some(1), json!([])));

        let current = std::mem::replace(&mut pool.secret, revoked.clone());
        assert_eq!(pool.read("a", 1), None);
        pool.secret = current;
    }
}

#[test]
fn hosts_outlast_the_last_pool() {
    let pool = Pool::new(&[]);
    pool.run("pool delete tank --yes");
    pool.run("host delete b --yes");
    assert_eq!(pool.run("host create c --initiator iqn.2001-04.com.example:c")["pools"], json!([]));

    pool.rig.create_pool(&pool.disk, 3);
    let hosts = pool.run("host list --pool tank");
    assert_eq!(Vec::from_iter(hosts.as_array().unwrap().iter().map(|host| &host["name"])), ["a", "c"]);
}

#[test]
fn old_export_deletes_a_host_with_volumes_only_by_force() {
    let pool = Pool::new(&[]);
    let export = pool.rig.path("/export.json").display().to_string();
    pool.run(&format!("config export {export}"));
    pool.run("host create c --no-chap --initiator iqn.2001-04.com.example:c");
    pool.run("volume create tank/db --size 1G --host c");

    pool.refuses(&format!("config apply {export}"), "delete host c and its mappings to tank/db");
    assert!(pool.write("c", 1, 1));

    pool.run(&format!("config apply {export} --force"));
    assert!(!pool.write("c", 1, 2));
}
