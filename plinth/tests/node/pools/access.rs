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

    let refused = admin.post("tokens", &json!({ "name": "ci", "role": "viewer", "fail_if_exists": true }));
    assert_eq!([refused.status, first.get("pools/other/volumes").status], [409, 401]);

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
