//! Tests a pool on one host through its commands, its target and the REST API.

mod access;
mod checksums;
mod encryption;
mod host_connect;
mod images;
mod mirrors;
mod moves;
mod new_disks;
mod nvme;
mod partial_chunks;
mod platforms;
mod undo;
mod warnings;
mod write_cache;

use std::collections::BTreeMap;
use std::process::{Output, Stdio};
use std::time::Duration;

use base::Entropy;
use base::random::SeededRandom;
use serde_json::{Value, json};

use crate::browser::Browser;
use crate::rig::{Rig, text};

struct Pool {
    rig: Rig,
    disk: String,
    target: String,
    /// The CHAP secret of host a. Host b uses no CHAP.
    secret: String,
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

impl Pool {
    fn new(daemon_options: &[&str]) -> Pool {
        Pool::with_format(daemon_options, 3)
    }

    fn with_format(daemon_options: &[&str], format: u32) -> Pool {
        let mut rig = Rig::new();
        rig.start(daemon_options);

        let disk = rig.image("disk", 64);
        let target = rig.create_pool(&disk, format)["target"].as_str().unwrap().to_owned();
        let host = rig.json(&words("host create a --initiator iqn.2001-04.com.example:a"));
        let secret = host["secret"].as_str().unwrap().to_owned();

        rig.run(&words("host create b --no-chap --initiator iqn.2001-04.com.example:b"));
        Pool { rig, disk, target, secret }
    }

    fn run(&self, line: &str) -> Value {
        self.rig.json(&words(line))
    }

    fn refuses(&self, line: &str, reason: &str) {
        let output = self.rig.command(&words(line)).stdin(Stdio::null()).output().unwrap();
        assert!(!output.status.success() && text(&output).contains(reason), "{line}: {}", text(&output));
    }

    fn iscsi(&self, host: &str, lun: u64, verb: &str, arguments: &str) -> Output {
        let account = if host == "a" { format!("a%{}@", self.secret) } else { String::new() };
        let url = format!("iscsi://{account}127.0.0.1:{}/{}/{lun}", self.rig.port, self.target);
        self.rig.try_run(&words(&format!(
            "iscsi {verb} --initiator iqn.2001-04.com.example:{host} {url} {arguments}"
        )))
    }

    fn write(&self, host: &str, lun: u64, value: u8) -> bool {
        let file = self.rig.root.write_file("/block", [value; 4096]);
        self.iscsi(host, lun, "write", file.to_str().unwrap()).status.success()
    }

    fn read(&self, host: &str, lun: u64) -> Option<u8> {
        let output = self.iscsi(host, lun, "read", "--length 4096");
        if !output.status.success() {
            println!("{host} cannot read LUN {lun}: {}", text(&output));
        }

        output.stdout.first().copied()
    }

    fn crash(&mut self) {
        self.rig.stop_with_signal("KILL");
        self.rig.start(&[]);

        // Unlike the pool's commands, a single login does not wait for the pool to open.
        self.run("volume list tank");
    }
}

#[test]
fn hosts_see_only_their_volumes_and_snapshots_survive_a_crash() {
    let mut pool = Pool::new(&[]);
    let volume = pool.run("volume create tank/db --size 1G --host a");
    assert_eq!(
        (&volume["lun"], &volume["portals"]),
        (&json!(1), &json!([format!("127.0.0.1:{}", pool.rig.port)]))
    );
    assert!(pool.write("a", 1, 1));
    pool.run("snapshot create tank/db@monday");
    assert!(pool.write("a", 1, 2));
    pool.crash();
    pool.run("volume clone tank/db@monday tank/test");
    pool.run("volume map tank/test --host b --read-only");
    assert!(!pool.write("b", 2, 9));
    // The initiator A has the name of host a, but not its secret.
    let reads =
        [("a", 1), ("b", 2), ("a", 2), ("b", 1), ("c", 1), ("A", 1)].map(|(host, lun)| pool.read(host, lun));
    assert_eq!(reads, [Some(2), Some(1), None, None, None, None]);

    pool.run("volume unmap tank/db --host a");
    pool.refuses("snapshot rollback tank/db@monday", "not confirmed");
    pool.run("snapshot rollback tank/db@monday --yes");
    let mapped = pool.run("volume map tank/db --host a");
    let lun = mapped["lun"].as_u64().unwrap();
    assert_eq!(mapped["wwn"], volume["wwn"]);
    assert!(pool.run("host create a --initiator iqn.2001-04.com.example:a --chap")["secret"].is_null());
    assert_eq!(pool.read("a", lun), Some(1));
    let rotated = pool.run("host update a --chap")["secret"].as_str().unwrap().to_owned();
    assert_eq!(pool.read("a", lun), None);
    pool.secret = rotated;
    assert_eq!(pool.read("a", lun), Some(1));
    assert!(!(pool.rig.log() + &pool.run("pool audit tank").to_string()).contains(&pool.secret));
}

#[test]
fn repeated_creation_leaves_a_hosts_chap_setting_alone() {
    let pool = Pool::new(&[]);

    for (name, chap) in [("a", true), ("b", false)] {
        let host = pool.run(&format!("host create {name} --initiator iqn.2001-04.com.example:{name}"));
        assert_eq!((&host["chap"], &host["secret"]), (&json!(chap), &Value::Null));
    }

    pool.refuses("host create b --initiator iqn.2001-04.com.example:b --chap", "other settings");
}

#[test]
fn disk_is_protected_and_can_be_grown_exported_and_reused() {
    let pool = Pool::new(&[]);
    let disk = &pool.disk;
    pool.run("volume create tank/db --size 1G --host b");
    assert!(pool.write("b", 1, 1));
    pool.run(&format!("pool create tank --disk {disk} --overwrite"));
    pool.refuses(&format!("pool create other --disk {disk} --overwrite"), "already exists");
    pool.refuses("tgtadm --mode logicalunit --op delete --tid 100001 --lun 1", "belongs to pool tank");
    pool.refuses("pool delete tank --yes", "still has volumes");
    std::fs::File::options().write(true).open(disk).unwrap().set_len(1 << 30).unwrap();
    assert!(pool.run("pool grow tank")["usage"]["size_bytes"].as_u64() > Some(975 << 20));

    pool.run("pool export tank --yes");
    pool.refuses(&format!("pool create tank --disk {disk}"), "plinth pool import");
    pool.run(&format!("pool import tank --disk {disk} --yes"));
    assert_eq!(pool.read("b", 1), Some(1));
    for line in ["volume unmap tank/db --host b", "volume delete tank/db --yes", "pool delete tank --yes"] {
        pool.run(line);
        pool.run(line);
    }
    pool.run(&format!("pool create other --disk {disk}"));
}

/// `SEEDS=200` runs 200 rounds.
#[test]
fn commands_that_a_crash_interrupts_can_be_repeated() {
    let mut pool = Pool::new(&[]);

    // Each volume's host and contents.
    let mut model: BTreeMap<String, (&str, u8)> = BTreeMap::new();
    for round in world::seeds(6) {
        let mut random = SeededRandom::new(round);
        let name = format!("v{}", random.below(3));
        let host = ["a", "b"][random.below(2) as usize];

        let line = match (model.get(&name).copied(), model.clone().pop_first()) {
            (None, source) => {
                model.insert(name.clone(), (host, source.as_ref().map_or(0, |(_, (_, value))| *value)));
                let verb =
                    source.map_or("create --size 8M".into(), |(source, _)| format!("clone tank/{source}"));
                format!("volume {verb} tank/{name} --host {host}")
            }
            (Some((owner, _)), _) if owner == host => {
                model.remove(&name);
                pool.run(&format!("volume unmap tank/{name} --host {host}"));
                format!("volume delete tank/{name} --snapshots --yes")
            }
            _ => format!("snapshot create tank/{name}@s{round}"),
        };

        let mut command =
            pool.rig.command(&words(&line)).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        std::thread::sleep(Duration::from_millis(random.below(40)));
        pool.crash();
        command.wait().unwrap();
        pool.run(&line);
        assert_eq!(pool.run("volume list").as_array().unwrap().len(), model.len(), "round {round}");

        for (name, (host, value)) in &mut model {
            let lun = pool.run(&format!("volume show tank/{name}"))["lun"].as_u64().unwrap();
            assert_eq!(
                ["a", "b"].map(|who| pool.read(who, lun)),
                ["a", "b"].map(|who| (who == *host).then_some(*value)),
                "round {round}"
            );

            *value = random.below(256) as u8;
            assert!(pool.write(host, lun, *value));
        }
    }

    for (name, (host, _)) in model {
        pool.run(&format!("volume unmap tank/{name} --host {host}"));
        pool.run(&format!("volume delete tank/{name} --snapshots --yes"));
    }

    pool.run("trash empty tank --yes");
    assert_eq!(pool.run("pool show tank --wait")["usage"]["used_bytes"], 0);
}

#[test]
fn api_enforces_token_roles_and_paginates() {
    let pool = Pool::new(&["--web", "0"]);
    let anonymous = Browser::new(pool.run("web")["url"].as_str().unwrap());
    let [viewer, operator, admin] = ["viewer", "operator", "admin"].map(|role| {
        let token = pool.run(&format!("token create {role} --role {role}"));
        anonymous.with("Authorization", &format!("Bearer {}", token["secret"].as_str().unwrap()))
    });

    let forged = anonymous.with("Authorization", "Bearer plinth_wrong");
    for (path, methods) in anonymous.get("openapi.json").json()["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            let request = format!(
                "{} /api/v1{}",
                method.to_uppercase(),
                path.replace("{pool}", "tank").replace(['{', '}'], "")
            );
            assert_eq!(
                [&anonymous, &forged].map(|client| client.send(&request, "{}").status),
                [401; 2],
                "{request}"
            );
        }
    }

    let create = |client: &Browser, name, size| {
        client.post("pools/tank/volumes", &json!({ "name": name, "size_bytes": size })).status
    };

    let statuses = [
        (&viewer, "v", 1),
        (&operator, "v", 1),
        (&admin, "w", 1),
        (&admin, "w", 1 << 30),
        (&admin, "x y", 1),
    ];

    assert_eq!(statuses.map(|(client, name, size)| create(client, name, size)), [403, 200, 200, 409, 400]);
    for (request, body) in [
        ("GET /api/v1/tokens", ""),
        ("PATCH /api/v1/hosts/a", "{\"chap\":false}"),
        ("GET /api/v1/pools/tank/audit", ""),
    ] {
        assert_eq!(
            [&operator, &admin].map(|client| client.send(request, body).status),
            [403, 200],
            "{request}"
        );
    }

    let [first, second] =
        ["", "&after=v"].map(|after| viewer.get(&format!("pools/tank/volumes?limit=1{after}")).json());
    assert_eq!(
        [&first["next"], &second["items"][0]["name"], &second["next"]],
        [&json!("v"), &json!("w"), &Value::Null]
    );
    assert!(admin.get("pools/tank/audit").body.contains("token operator from 127.0.0.1"));

    pool.run("token delete operator");
    assert_eq!(operator.get("pools").status, 401);
}

#[test]
fn offline_pool_does_not_block_a_revocation_elsewhere() {
    let mut pool = Pool::new(&[]);
    let disk = pool.rig.image("second", 64);
    pool.rig.run(&words("tgtadm --mode target --op new --tid 1 -T iqn.2001-04.com.example:t"));

    pool.refuses(
        &format!("pool create other --disk {disk} --iqn iqn.2001-04.com.example:t"),
        "already has the target",
    );

    let create = format!("pool create other --disk {disk}");
    pool.run(&create);
    pool.run("host delete b --pool other --yes");
    pool.run(&create);
    assert_eq!(
        ["a", "b"].map(|host| pool.run(&format!("host show {host}"))["pools"].take()),
        [json!(["other", "tank"]), json!(["tank"])]
    );

    pool.run("token create ci --role admin");
    std::fs::remove_file(disk).unwrap();
    pool.crash();
    assert!(pool.run("token delete ci")["unreached"][0].as_str().unwrap().starts_with("pool other"));
    assert_eq!(pool.run("token list"), json!([]));

    pool.refuses("status", "pool other is offline");
}

#[test]
fn import_refuses_a_stored_target_name_that_is_in_use() {
    let pool = Pool::new(&[]);
    pool.run("pool export tank --yes");
    pool.rig.run(&words(&format!("tgtadm --mode target --op new --tid 1 --targetname {}", pool.target)));

    let import = format!("pool import tank --disk {} --yes", pool.disk);
    pool.refuses(&import, "already has the target");

    pool.rig.run(&words("tgtadm --mode target --op delete --tid 1"));
    assert_eq!(pool.run(&import)["target"], json!(pool.target));
}

#[test]
fn new_pool_cannot_take_the_target_of_an_exported_one() {
    let pool = Pool::new(&[]);
    let [first, second] = ["first", "second"].map(|name| pool.rig.image(name, 64));
    let create = |disk: &str| format!("pool create q --disk {disk} --iqn iqn.2001-04.com.example:q");
    pool.run(&create(&first));
    pool.run("pool export q --yes");

    pool.refuses(&create(&second), "the target of an earlier pool");

    // A reinstalled host has no record of the name, but the disk has.
    let mut reinstalled = Rig::new();
    reinstalled.start(&[]);
    let output = reinstalled.try_run(&words(&format!("{} --overwrite", create(&first))));
    assert!(text(&output).contains("the target of an earlier pool"), "{}", text(&output));

    pool.run(&format!("pool import q --disk {first} --yes"));
    pool.run("pool delete q --yes");
    pool.run(&create(&second));
}

#[test]
fn import_deletes_tokens_and_reports_secrets_that_differ() {
    let pool = Pool::new(&[]);
    let [second, third] = ["second", "third"].map(|name| pool.rig.image(name, 64));
    pool.run(&format!("pool create other --disk {second}"));

    for line in [
        "token create ci --role admin --pool other",
        "host update a --chap --pool other",
        "pool export other --yes",
    ] {
        pool.run(line);
    }

    let conflict = "host a has different CHAP secrets in pools other and tank";
    for (line, warning) in [
        (format!("pool import other --disk {second} --yes"), conflict),
        ("host list".to_owned(), conflict),
        (format!("pool create new --disk {third}"), "the other pools differ: a;"),
        ("volume create new/db --size 8M".to_owned(), "db"),
        (format!("pool create new --disk {third} --overwrite"), "its data was kept"),
    ] {
        let output = pool.rig.try_run(&words(&line));
        assert!(output.status.success() && text(&output).contains(warning), "{line}: {}", text(&output));
    }

    assert_eq!(pool.run("token list"), json!([]));
    pool.rig.root.write_file("/etc/drbd.d/gone.res", "");
    pool.refuses("pool delete gone --yes", "gone.res exists");
}

#[test]
fn reservations_and_fences_move_with_an_exported_pool() {
    check_reservations_and_fences_move(|pool| drop(pool.run("pool export tank --yes")));
}

#[test]
fn reservations_and_fences_survive_the_loss_of_the_host() {
    check_reservations_and_fences_move(|pool| {
        pool.run("volume list tank");
        pool.rig.stop_with_signal("KILL");
    });
}

fn check_reservations_and_fences_move(leave_host: fn(&mut Pool)) {
    let mut pool = Pool::new(&[]);
    let wwn = pool.run("volume create tank/db --size 8M --host b")["wwn"].take();
    assert!(pool.write("b", 1, 1));
    pool.rig.stop_with_signal("TERM");

    // Another initiator holds a write-exclusive reservation, and host a belongs to a fenced node.
    let holder = json!({ "initiator": "iqn.2001-04.com.example:c", "isid": "000000000001", "portal_group": 1, "key": "0000000000000001" });
    let image = json!({ "version": 1, "registrations": [holder], "reservation": { "type": 1, "holder": 0 } });
    let path = format!("/var/lib/plinth/reservations/{}.json", wwn.as_str().unwrap());
    pool.rig.write(&path, &json!({ "persistent_reservations": image }).to_string());
    let fenced = json!([{ "cluster": "web", "node": 2, "last": [[1, 1]], "initiators": ["iqn.2001-04.com.example:a"] }]);
    let mut table = target_config::admission::AdmissionTable::default();
    table.add(&serde_json::from_value(fenced[0].clone()).unwrap());
    pool.rig.root.write_file("/var/lib/plinth/gate.0.json", table.to_bytes());

    pool.rig.start(&[]);
    leave_host(&mut pool);
    let mut moved = Pool {
        rig: Rig::new(),
        disk: pool.disk.clone(),
        target: pool.target.clone(),
        secret: pool.secret.clone(),
    };
    moved.rig.start(&[]);
    moved.run(&format!("pool import tank --disk {} --yes", moved.disk));

    assert_eq!((moved.read("b", 1), moved.write("b", 1, 2)), (Some(1), false));
    assert_eq!(moved.run("status")["target"]["fenced"], fenced);
}

#[test]
fn stale_lun_survives_a_crash_and_is_reused_only_after_a_release() {
    let mut pool = Pool::new(&[]);
    pool.run("volume create tank/old --size 1G --host b");
    pool.run("volume create tank/new --size 1G");
    pool.run("volume unmap tank/old --host b");
    pool.crash();
    assert_eq!(pool.run("host stale-luns")[0]["luns"], json!([1]));

    pool.refuses("volume map tank/new --host b --lun 1", "plinth host release-luns b");
    pool.refuses("host release-luns b", "not confirmed");
    pool.refuses("host release-luns typo", "does not exist");
    assert!(!pool.write("b", 1, 1));
    assert_eq!(pool.run("host release-luns b --yes")["changed"], true);

    pool.run("volume map tank/new --host b --lun 1");
    assert!(pool.write("b", 1, 1));
}

#[test]
fn commands_work_through_the_api_with_the_role_of_their_token() {
    let pool = Pool::new(&["--web", "0"]);
    let [admin, node] = ["admin", "node"].map(|role| {
        let token = pool.run(&format!("token create {role} --role {role}"));
        let file = pool
            .rig
            .root
            .write_file(&format!("/{role}"), format!("\u{feff}{}\r\n", token["secret"].as_str().unwrap()));

        format!("--api {} --token-file {}", pool.run("web")["url"].as_str().unwrap(), file.display())
    });

    let workstation = Rig::new();
    let remote = |line: &str| workstation.json(&words(&format!("{line} {admin}")));
    let change = |line: &str| {
        let before = pool.run("pool audit tank").as_array().unwrap().len();
        remote(line);
        let audit = pool.run("pool audit tank");
        assert!(audit[before]["caller"].as_str().unwrap().starts_with("token admin"), "{line}");
    };

    let creations = [
        "host create c --initiator iqn.2001-04.com.example:c",
        "host update c --chap --pool tank",
        "token create t --role viewer",
        "volume create tank/db --size 1G",
        "volume resize tank/db --size 2G",
        "snapshot create tank/db@s",
        "snapshot rollback tank/db@s --yes",
        "snapshot rollback tank/db@s --restore-size --yes",
        "snapshot map tank/db@s --host c",
        "snapshot unmap tank/db@s --host c",
        "volume label tank/db owner=a&b",
        "volume set tank/db --write-cache off",
        "snapshot schedule set tank/daily --volume db --every 1000h --keep 1",
        "volume clone tank/db@s tank/clone --fail-if-exists",
        "volume rename tank/clone test",
        "volume map tank/db --host c",
        "volume unmap tank/db --host c",
    ];

    creations.into_iter().for_each(change);
    for line in [
        "host list",
        "host show c",
        "host stale-luns",
        "host disconnect c",
        "token list",
        "volume list",
        "volume list --label owner=a&b",
        "volume show tank/db",
        "snapshot list tank/db",
        "snapshot show tank/db@s",
        "snapshot schedule list",
        "pool audit tank",
    ] {
        assert_eq!(remote(line), pool.run(line), "{line}");
    }

    assert_eq!(remote("pool show tank")["target"], pool.target);
    pool.refuses(&format!("volume delete tank/test --yes {node}"), "needs the role operator");
    pool.refuses(&format!("volume map tank/test --host c {node}"), "needs the role operator");
    pool.refuses(&format!("volume delete tank/test {admin}"), "not confirmed");
    pool.refuses(&format!("host delete c/sessions --yes {admin}"), "invalid host name");
    pool.refuses(&format!("pool export tank --yes {admin}"), "run it on a storage node");
    pool.refuses("volume list --token-file /dev/null", "needs both");
    pool.refuses(&format!("host release-luns c --yes {node}"), "only with the CHAP secret of its host");
    assert_eq!(remote("host release-luns c --yes")["changed"], true);

    for object in [
        "snapshot schedule delete tank/daily",
        "snapshot delete tank/db@s",
        "volume delete tank/db",
        "host delete c",
        "token delete t",
    ] {
        change(&format!("{object} --yes"));
    }
}
