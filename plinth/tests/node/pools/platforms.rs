//! What virtualization and container platforms need from a pool.

use super::*;

impl Pool {
    fn api(&self, token_options: &str) -> Browser {
        let token = self.run(&format!("token create {token_options}"));

        Browser::new(self.run("web")["url"].as_str().unwrap())
            .with("Authorization", &format!("Bearer {}", token["secret"].as_str().unwrap()))
    }
}

#[test]
fn own_luns_and_mapped_snapshots_survive_a_rename_and_a_crash() {
    let mut pool = Pool::new(&[]);
    let created = pool.run("volume create tank/db --size 8M --host a --label vm=100");
    pool.run("volume create tank/other --size 8M");
    pool.run("volume map tank/other --host b --lun 1");
    assert!(pool.write("a", 1, 1) && pool.write("b", 1, 9));
    pool.run("snapshot create tank/db@s");
    assert!(pool.write("a", 1, 2));

    let own = pool.run("volume map tank/db --host b")["mappings"][1]["lun"].as_u64().unwrap();
    pool.run("snapshot map tank/db@s --host b --lun 20");
    pool.run("volume rename tank/db base");
    pool.refuses("volume create tank/other --size 8M --fail-if-exists", "already exists");
    let namesake = pool.run("volume create tank/db --size 8M --host b");

    for _ in 0..2 {
        let luns =
            [("a", 1), ("b", 1), ("b", own), ("b", 20), ("a", 20), ("b", namesake["lun"].as_u64().unwrap())];
        assert_eq!(
            luns.map(|(host, lun)| pool.read(host, lun)),
            [Some(2), Some(9), Some(2), Some(1), None, Some(0)]
        );
        assert!(!pool.write("b", 20, 3));
        pool.crash();
    }

    let listed = pool.run("volume list --label vm=100");
    assert_eq!((listed.as_array().unwrap().len(), &listed[0]["wwn"]), (1, &created["wwn"]));
    assert_eq!([&created["written"], &listed[0]["written"]], [false, true]);

    pool.run("snapshot unmap tank/base@s --host b");
    assert_eq!(pool.read("b", 20), None);
}

#[test]
fn prefix_token_registers_its_hosts_and_lists_only_its_objects() {
    let pool = Pool::new(&["--web", "0"]);
    pool.run("volume create tank/db --size 8M --host b");
    pool.run("snapshot create tank/db@s");
    pool.run("snapshot schedule set tank/daily --volume db --every 1000h --keep 1");
    pool.run("volume create tank/old --size 8M --host b");
    pool.run("volume unmap tank/old --host b");
    let api = pool.api("pve --role admin --pool tank --prefix p- --expires 1h");

    let host = |initiator: &str| json!({ "name": "p-1", "initiators": [format!("iqn.2001-04.com.example:{initiator}")] });
    assert_eq!(["b", "p"].map(|initiator| api.post("hosts?pool=tank", &host(initiator)).status), [409, 200]);
    assert_eq!(api.get("hosts/p-1?pool=tank").json()["chap"], true);
    assert_eq!(api.send("PATCH /api/v1/hosts/p-1?pool=tank", r#"{"chap":true}"#).status, 200);
    assert_eq!(api.post("tokens", &json!({ "name": "p-t", "role": "admin" })).status, 403);

    let new = json!({ "name": "p-disk", "size_bytes": 1, "hosts": ["p-1"] });
    let [first, second] = [(); 2].map(|()| api.post("pools/tank/volumes", &new).json());
    assert_eq!([&first["changed"], &second["changed"]], [true, false]);

    let lists = [
        "pools/tank/volumes",
        "hosts",
        "pools/tank/snapshots",
        "pools/tank/schedules",
        "pools/tank/stale-luns",
        "tokens",
    ];
    assert_eq!(lists.map(|list| api.get(list).json()["total"].take()), [1, 1, 0, 0, 0, 0]);
    assert_eq!(
        Vec::from_iter(api.get("pools/tank/activity").json()["volumes"].as_object().unwrap().keys()),
        ["p-disk"]
    );

    let delete = |wwn: &str| {
        api.send(&format!("DELETE /api/v1/pools/tank/volumes/p-disk?wwn={wwn}"), "").json()["changed"].take()
    };
    assert_eq!([&"0".repeat(32), first["wwn"].as_str().unwrap()].map(delete), [false, true]);
}

#[test]
fn new_pool_gets_only_the_cluster_wide_tokens() {
    let pool = Pool::new(&["--web", "0"]);
    let tokens = ["all --role admin", "limited --role admin --prefix p-", "one --role admin --pool tank"]
        .map(|options| pool.api(options));
    assert_eq!(
        tokens[2].post("tokens", &json!({ "name": "derived", "role": "admin" })).json()["cluster_wide"],
        false
    );

    pool.run(&format!("pool create other --disk {}", pool.rig.image("second", 64)));
    let new = json!({ "name": "db", "size_bytes": 1 });
    assert_eq!(tokens.each_ref().map(|api| api.post("pools/other/volumes", &new).status), [200, 403, 401]);

    assert_eq!(tokens[0].send("DELETE /api/v1/tokens/all", "").status, 200);
    assert_eq!(tokens[0].get("pools").status, 401);
}

#[test]
fn concurrent_updates_leave_a_host_the_same_in_all_pools() {
    let pool = Pool::new(&["--web", "0"]);
    pool.run(&format!("pool create other --disk {}", pool.rig.image("second", 64)));
    let api = &pool.api("admin --role admin");

    for round in 0..10 {
        std::thread::scope(|scope| {
            for groups in ["add_groups", "remove_groups", "add_groups", "remove_groups"] {
                let body = json!({ "chap": true, groups: ["g"] }).to_string();
                scope.spawn(move || assert_eq!(api.send("PATCH /api/v1/hosts/a", &body).status, 200));
            }
        });

        let listing = text(&pool.rig.try_run(&words("host list")));
        assert!(!listing.contains("different"), "round {round}: {listing}");
    }
}

#[test]
fn tokens_survive_a_new_password_but_end_with_their_user() {
    let pool = Pool::new(&["--web", "0"]);
    let root = base::Root::new(pool.rig.root.dir());
    let set_password = || web::users::set(&root, "ann", crate::browser::PASSWORD, None).unwrap();
    set_password();

    let anonymous = Browser::new(pool.run("web")["url"].as_str().unwrap());
    let create = |creator: &Browser, name: &str| {
        let token = creator.post("tokens", &json!({ "name": name, "role": "admin" })).json();
        anonymous.with("Authorization", &format!("Bearer {}", token["secret"].as_str().unwrap()))
    };
    let ann = anonymous.login("ann");
    let direct = create(&ann, "direct");
    let derived = create(&direct, "derived");
    let statuses = || [&direct, &derived].map(|api| api.get("pools").status);

    set_password();
    assert_eq!(statuses(), [200; 2]);

    pool.run("web remove ann");
    assert_eq!((statuses(), pool.run("token list")), ([401; 2], json!([])));

    // The pool can miss a removal, and the name can return.
    set_password();
    let missed = create(&anonymous.login("ann"), "missed");
    web::users::remove(&root, "ann").unwrap();
    set_password();
    assert_eq!(missed.get("pools").status, 401);
}
