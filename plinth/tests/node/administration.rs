//! Tests the REST API for pools, disks, scrubs, mirrors, alerts and jobs on single hosts. Only image files are ever named as disks.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::process::Stdio;

use serde_json::{Value, json};
use testkit::command::write_script;
use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::browser::{Browser, HttpResponse, PASSWORD, find};
use crate::rig::{Rig, tool};

const MIRROR: &str = "pools/tank/mirrors/db";

struct Site {
    rig: Rig,
    /// A superuser's login.
    api: Browser,
}

fn login(rig: &Rig, user: &str, role: &str) -> Browser {
    let mut passwd = rig.command(&["web", "passwd", user, "--stdin", role]);
    let mut passwd = passwd.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    passwd.stdin.take().unwrap().write_all(PASSWORD.as_bytes()).unwrap();
    assert!(passwd.wait().unwrap().success());

    Browser::new(rig.json(&["web"])["url"].as_str().unwrap()).login(user)
}

/// Starts the daemon with a stand-in for ssh, which waits until the file `/release` exists, and then fails.
fn start(rig: &mut Rig) -> Browser {
    let ssh = rig.path("/ssh");
    let script = "#!/bin/sh\ncd $PLINTH_ROOT; echo $PPID > helper.new; mv helper.new helper\n\
                  while [ -e ssh ] && [ ! -e release ]; do sleep 0.1; done\necho no route >&2; exit 255\n";
    write_script(&ssh, script).unwrap();

    let log = std::fs::File::options().create(true).append(true).open(rig.path("log")).unwrap();
    let portal = format!("portal=127.0.0.1:{}", rig.port);
    let mut command = rig.command(&["plinthd", "--foreground", "--iscsi", &portal, "--web", "0"]);
    let daemon = command.env("PLINTH_SSH", ssh).stdin(Stdio::null()).stderr(log).spawn().unwrap();

    rig.adopt(daemon);
    login(rig, "root", "--superuser")
}

fn error(response: &HttpResponse) -> (u16, Value) {
    (response.status, serde_json::from_str::<Value>(&response.body).unwrap()["kind"].take())
}

impl Site {
    fn new() -> Site {
        let mut rig = Rig::new();
        let api = start(&mut rig);

        Site { rig, api }
    }

    fn with_pool() -> Site {
        let site = Site::new();
        site.succeed("POST pools", &json!({ "name": "tank", "disks": [site.disk("first")] }));
        site
    }

    /// Offers an empty image as a disk.
    fn disk(&self, name: &str) -> String {
        std::fs::create_dir_all(self.rig.path("/var/lib/plinth/disks")).unwrap();
        self.rig.image(&format!("/var/lib/plinth/disks/{name}"), 80)
    }

    fn send(&self, request: &str, body: &Value) -> HttpResponse {
        self.api.send(&request.replacen(' ', " /api/v1/", 1), &body.to_string())
    }

    fn finish(&self, job: &Value) -> Value {
        self.api.until(&format!("jobs/{}", job["id"].as_str().unwrap()), |job| job["state"] != "running")
    }

    fn job(&self, request: &str, body: &Value) -> Value {
        self.finish(&self.send(request, body).json())
    }

    fn succeed(&self, request: &str, body: &Value) -> Value {
        let mut job = self.job(request, body);
        assert_eq!(job["state"], "done", "{job}");
        job["result"].take()
    }

    fn disk_state(&self, id: &str) -> Value {
        find(&self.api.get("nodes").json()["items"][0]["disks"], "id", id)["state"].clone()
    }

    /// Creates the volume `db`, mirrors it, and returns the key.
    fn mirror_to(&self, remote: &Site) -> Value {
        let address = format!("127.0.0.1:{}", reserve_port());
        self.rig.run(&["volume", "create", "tank/db", "--size", "1G"]);

        let key =
            remote.send(&format!("POST {MIRROR}/accept"), &json!({ "listen": address })).json()["key"].take();
        let settings = json!({ "volumes": ["db"], "url": format!("plinth://{address}/tank"), "key": key });
        assert_eq!(self.send(&format!("PUT {MIRROR}"), &settings).json()["role"], "source");
        key
    }

    /// Starts a job that waits for ssh, and returns it with its process ID.
    fn blocked_job(&self) -> (Value, String) {
        let failover = json!({ "peer": "peer.invalid", "peer_disks": ["/none"], "addresses": ["192.0.2.1"] });
        let job = self
            .send("POST pools", &json!({ "name": "ha", "disks": [self.disk("ha")], "failover": failover }))
            .json();

        let pid = wait_for_value("ssh", || std::fs::read_to_string(self.rig.path("/helper")).ok());
        std::fs::remove_file(self.rig.path("/helper")).unwrap();
        (job, pid.trim().to_owned())
    }
}

#[test]
fn pool_is_created_changed_and_deleted_with_listed_disks_only() {
    let site = Site::new();
    let [first, second, used] = ["first", "second", "used"].map(|name| site.disk(name));
    let unlisted = site.rig.image("/unlisted", 80);
    std::fs::File::options().write(true).open(&used).unwrap().write_all_at(b"data", 0).unwrap();
    assert_eq!([&first, &used].map(|id| site.disk_state(id)), ["free", "has_data"]);

    for path in [unlisted, first.replace("/first", "/../../../../unlisted"), "--overwrite".to_owned()] {
        let job = site.job("POST pools", &json!({ "name": "tank", "disks": [path], "overwrite": true }));
        assert_eq!(job["error"]["kind"], "not_found", "{job}");
    }
    assert_eq!(
        error(&site.send("POST pools", &json!({ "name": "tank", "disks": [] }))),
        (400, json!("invalid"))
    );

    let new = json!({ "name": "tank", "disks": [first] });
    let plan = site.send("POST pools?dry_run=true", &new).json();
    assert!(plan["state"] == "done" && !find(&plan["steps"], "text", &first).is_null(), "{plan}");
    assert_eq!(site.disk_state(&first), "free");
    assert_eq!(site.succeed("POST pools", &new)["state"], "online");

    let other = site.job("POST pools", &json!({ "name": "other", "disks": [first], "overwrite": true }));
    assert_eq!(other["error"]["kind"], "in_use", "{other}");
    assert_eq!(site.job("POST pools/tank/replace-disk", &json!({ "disk": used }))["state"], "failed");
    site.succeed("POST pools/tank/replace-disk", &json!({ "disk": used, "overwrite": true }));
    site.succeed("POST pools/tank/add-disk", &json!({ "disks": [second] }));

    assert_eq!(site.send("POST pools/tank/upgrade", &json!({ "dry_run": true })).status, 400);

    let disks = site.api.get("pools/tank/disks").json();
    assert_eq!([&disks[0]["path"], &disks[1]["path"], &disks[1]["state"]], [&used, &second, "ok"]);

    site.succeed("POST pools/tank/export?confirm=true", &json!({}));
    assert_eq!(find(&site.api.get("importable-pools").json(), "disk", &used)["name"], "tank");
    site.succeed("POST pools/tank/import?confirm=true", &json!({}));

    let unconfirmed = site.job("DELETE pools/tank", &json!({}));
    assert_eq!(
        unconfirmed["error"]["question"],
        "Delete pool tank, with the hosts and tokens that are limited to it?"
    );
    assert_eq!(site.succeed("DELETE pools/tank?confirm=true", &json!({})), json!({ "changed": true }));

    site.api.until("events", |reply| {
        find(&reply["events"], "text", "Delete pool tank: done")["user"] == "user root from 127.0.0.1"
    });
}

#[test]
fn job_outlives_the_daemon_and_a_killed_one_is_interrupted() {
    let mut site = Site::new();
    let (job, pid) = site.blocked_job();
    let second = site.send("POST pools", &json!({ "name": "tank", "disks": [site.disk("first")] }));
    assert_eq!(error(&second), (409, json!("in_use")));

    tool("kill", &["-KILL", &pid]);
    assert_eq!(site.finish(&job)["state"], "interrupted");

    let (job, _) = site.blocked_job();
    site.rig.stop_with_signal("KILL");
    site.api = start(&mut site.rig);
    assert_eq!(site.api.get("jobs").json()["items"][0]["state"], "running");

    site.rig.write("/release", "");
    let job = site.finish(&job);
    assert!(
        job["state"] == "failed" && job["error"]["message"].as_str().unwrap().contains("no route"),
        "{job}"
    );
    assert_eq!(site.api.get("nodes/peer.invalid").json()["findings"][0]["check"], "ssh");
    assert_eq!(site.api.get("jobs/unknown").status, 404);
}

#[test]
fn each_login_and_token_gets_only_its_access() {
    let site = Site::with_pool();
    let token = |options: &str| {
        let created = site.rig.json(&Vec::from_iter(format!("token create {options}").split(' ')));
        site.api.with("Authorization", &format!("Bearer {}", created["secret"].as_str().unwrap()))
    };
    let admin = login(&site.rig, "ann", "--admin");

    for (name, client, expected) in [
        ("stranger", site.api.with("Authorization", "Bearer wrong"), [401; 3]),
        ("limited token", token("limited --role admin --pool tank"), [403; 3]),
        ("prefix token", token("prefix --role admin --prefix pve-"), [403; 3]),
        ("operator token", token("operator --role operator"), [200, 403, 403]),
        ("admin token", token("admin --role admin"), [200, 200, 403]),
        ("superuser token", token("root --role admin --superuser"), [200; 3]),
        ("viewer", login(&site.rig, "bob", "--view-only"), [200, 403, 403]),
        ("admin", admin.clone(), [200, 200, 403]),
        ("superuser", site.api.clone(), [200; 3]),
    ] {
        let statuses = [
            client.get("health").status,
            client.send("PUT /api/v1/pools/tank/integrity", r#"{"enabled": true}"#).status,
            client.post("pools/tank/grow?dry_run=true", &json!({})).status,
        ];
        assert_eq!(statuses, expected, "{name}");
    }

    let invitation = json!({ "host": "localhost" });
    assert_eq!(error(&admin.post("invitations", &invitation)), (403, json!("forbidden")));
    assert!(site.api.post("invitations", &invitation).body.contains("localhost is this host"));
    assert!(!site.rig.path("/etc/cluster/cluster.conf").exists());

    let escalation = admin.post("tokens", &json!({ "name": "mine", "role": "admin", "superuser": true }));
    assert_eq!(error(&escalation), (403, json!("forbidden")));
}

#[test]
fn token_that_a_pool_has_revoked_cannot_administer_it() {
    let site = Site::with_pool();
    site.rig.run(&["pool", "create", "other", "--disk", &site.rig.image("other", 64)]);
    let token = |name: &str, options: &[&str]| {
        let created = site.rig.json(&[&["token", "create", name, "--role", "admin"], options].concat());
        site.api.with("Authorization", &format!("Bearer {}", created["secret"].as_str().unwrap()))
    };
    let statuses = |client: &Browser| {
        ["tank", "other"].map(|pool| {
            client.send(&format!("PUT /api/v1/pools/{pool}/integrity"), r#"{"enabled": true}"#).status
        })
    };

    let revoked = token("revoked", &[]);
    site.rig.run(&["token", "delete", "revoked", "--pool", "tank"]);
    assert_eq!(statuses(&revoked), [401, 200]);

    // Repeating the command without a pool gives a token no further rights.
    let planted = token("planted", &["--pool", "tank"]);
    assert!(!site.rig.try_run(&["token", "create", "planted", "--role", "admin"]).status.success());
    assert_eq!(statuses(&planted), [403, 401]);
}

#[test]
fn scrub_reports_damage_until_it_is_accepted() {
    let site = Site::with_pool();
    let pattern = [0x5a; 4096];
    site.rig.run(&["host", "create", "b", "--no-chap", "--initiator", "iqn.2001-04.com.example:b"]);
    let volume = site.rig.json(&["volume", "create", "tank/db", "--size", "1G", "--host", "b"]);
    let url = format!("iscsi://127.0.0.1:{}/{}/1", site.rig.port, volume["target"].as_str().unwrap());
    let block = site.rig.root.write_file("/block", pattern);
    site.rig.run(&[
        "iscsi",
        "write",
        "--initiator",
        "iqn.2001-04.com.example:b",
        &url,
        block.to_str().unwrap(),
    ]);
    assert_eq!(site.succeed("POST pools/tank/scrub", &json!({}))["damaged_bytes"], 0);

    let path = site.rig.path("/var/lib/plinth/disks/first");
    let index = std::fs::read(&path).unwrap().chunks(4096).rposition(|block| block == pattern).unwrap();
    std::fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(b"rot", index as u64 * 4096)
        .unwrap();

    assert_eq!(site.job("POST pools/tank/scrub", &json!({}))["error"]["kind"], "storage");
    assert_eq!(site.api.get("pools/tank/integrity").json()["affected"][0]["volume"], "db");
    let health = site.api.until("health", |health| health["level"] == "bad");
    assert_eq!([&health["alerts"][0]["kind"], &health["pools"][0]["protection"]], ["corruption", "single"]);

    let unconfirmed = site.send("POST pools/tank/integrity/accept", &json!({}));
    assert!(unconfirmed.status == 409 && unconfirmed.body.contains("\"question\""), "{unconfirmed:?}");
    assert_eq!(
        site.send("POST pools/tank/integrity/accept?confirm=true", &json!({})).json()["damaged_bytes"],
        0
    );
}

#[test]
fn mirror_is_created_promoted_failed_back_and_deleted() {
    let [source, remote] = [Site::with_pool(), Site::with_pool()];
    remote.rig.run(&["host", "create", "b", "--initiator", "iqn.2001-04.com.example:b"]);

    let key = source.mirror_to(&remote);
    assert!(source.succeed(&format!("POST {MIRROR}/sync"), &json!({}))["last_copy"].is_string());
    assert_eq!(remote.send(&format!("POST {MIRROR}/test"), &json!({})).json()[0]["name"], "db-test");

    let hosts = json!({ "hosts": ["b"] });
    assert_eq!(remote.send(&format!("POST {MIRROR}/promote"), &hosts).status, 409);
    assert_eq!(
        remote.send(&format!("POST {MIRROR}/promote?confirm=true"), &hosts).json()["role"],
        "promoted"
    );

    let failback = format!("POST {MIRROR}/failback?confirm=true");
    assert_eq!(source.job(&failback, &json!({ "key": key }))["error"]["kind"], "in_use");
    remote.rig.run(&["volume", "unmap", "tank/db", "--host", "b"]);
    assert_eq!(source.succeed(&failback, &json!({}))["role"], "source");

    assert_eq!(source.send(&format!("DELETE {MIRROR}"), &json!({})).status, 409);
    assert_eq!(source.send(&format!("DELETE {MIRROR}?confirm=true"), &json!({})).json()["changed"], true);
    assert_eq!(source.api.get(MIRROR).status, 404);

    let records =
        [source.rig.log(), remote.rig.log(), source.api.get("jobs").body, source.api.get("events").body];
    assert!(!records.concat().contains(key.as_str().unwrap()));
}

#[test]
fn job_continues_after_the_daemon_has_restarted() {
    let [mut source, mut remote] = [Site::with_pool(), Site::with_pool()];
    source.mirror_to(&remote);

    remote.rig.stop_with_signal("KILL");
    let job = source.send(&format!("POST {MIRROR}/sync"), &json!({})).json();
    source.api.until(&format!("jobs/{}", job["id"].as_str().unwrap()), |job| job["progress"].is_object());

    source.rig.stop_with_signal("KILL");
    remote.api = start(&mut remote.rig);
    source.api = start(&mut source.rig);

    let job = source.finish(&job);
    assert_eq!(job["state"], "done", "{job}");
}

#[test]
fn malformed_value_is_invalid_and_one_that_depends_on_the_state_is_not() {
    let [site, remote] = [Site::with_pool(), Site::with_pool()];
    site.mirror_to(&remote);
    let update = format!("PUT {MIRROR}");
    let failback = format!("POST {MIRROR}/failback");
    let failover =
        json!({ "peer": "peer.invalid", "peer_disks": ["/none"], "addresses": ["192.0.2.1"], "token_ms": 0 });

    for (request, body, status) in [
        ("PATCH pools/tank/volumes/db", json!({ "iops": 1e3 }), 200),
        ("PATCH pools/tank/volumes/db", json!({ "iops": 1.5 }), 400),
        ("PATCH pools/tank/volumes/db", json!({ "iops": 2e19 }), 400),
        ("PATCH pools/tank/volumes/db", json!({ "labels": { "a b": null } }), 400),
        ("POST pools/tank/import", json!({ "iqn": "tank" }), 400),
        ("POST pools/tank/add-peer", json!({ "failover": failover }), 400),
        ("POST tokens", json!({ "name": "a", "role": "admin", "expires": 1 }), 409),
        ("POST tokens", json!({ "name": "a", "role": "viewer", "superuser": true }), 400),
        ("POST tokens?pool=tank", json!({ "name": "a", "role": "admin", "superuser": true }), 409),
        ("PUT pools/tank/mirrors/new", json!({ "volumes": ["db"] }), 404),
        (&update, json!({ "volumes": ["db"], "every": 60 }), 400),
        (&update, json!({ "volumes": ["db"], "bytes_per_second": 1 }), 400),
        (&update, json!({ "volumes": ["db"], "max_age_seconds": 60 }), 409),
        (&update, json!({ "volumes": ["db"], "max_age_seconds": 60, "every_seconds": 20 }), 200),
        (&failback, json!({ "every_seconds": 0 }), 400),
        (&failback, json!({ "volumes": ["db"] }), 400),
    ] {
        let response = site.send(request, &body);
        assert_eq!(response.status, status, "{request} {body}: {}", response.body);
    }
}

#[test]
fn webhook_is_added_tested_and_removed_without_revealing_its_url() {
    let site = Site::new();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hunter2", server.local_addr().unwrap());
    site.rig.write("/etc/plinth/alerts", "# pager");

    std::thread::spawn(move || {
        for mut socket in server.incoming().map_while(Result::ok) {
            let mut request = BufReader::new(socket.try_clone().unwrap().take(4096));
            request.read_until(b'}', &mut Vec::new()).unwrap();
            socket.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").unwrap();
        }
    });

    for invalid in ["/bin/true".to_owned(), format!("{url}\n/bin/true"), "http://".to_owned()] {
        assert_eq!(site.send("POST alert-destinations", &json!({ "url": invalid })).status, 400, "{invalid}");
    }

    let [added, repeated] =
        [(); 2].map(|()| site.send("POST alert-destinations", &json!({ "url": url })).json());
    assert!(added == repeated && added["items"].as_array().unwrap().len() == 1, "{added}");
    assert_eq!(site.send("POST test-alert", &json!({})).json()["sent"].as_array().unwrap().len(), 1);

    let id = added["items"][0]["id"].as_str().unwrap();
    assert_eq!(site.send(&format!("DELETE alert-destinations/{id}"), &json!({})).json()["items"], json!([]));
    assert_eq!(std::fs::read_to_string(site.rig.path("/etc/plinth/alerts")).unwrap(), "# pager\n");
    assert!(![added.to_string(), site.rig.log(), site.api.get("events").body].concat().contains("hunter2"));
}

#[test]
fn settings_are_changed_by_version_and_an_export_restores_them_with_the_users() {
    let Site { rig, api } = Site::new();
    let setting = || find(&api.get("settings").json(), "name", "web-peers").clone();
    let set = |shown: &Value, address: &str| {
        let request =
            format!("PUT /api/v1/settings/web-peers?version={}", shown["version"].as_str().unwrap());
        api.send(&request, &json!({ "address": address }).to_string()).status
    };

    let admin = login(&rig, "ann", "--admin");
    assert_eq!([admin.get("settings").status, admin.post("config/export", &json!({})).status], [403, 403]);

    let unset = setting();
    assert_eq!([set(&unset, "none"), set(&unset, "192.0.2.1:5407")], [400, 400]);
    assert_eq!(set(&json!({ "version": "9.9" }), "5407"), 409);
    assert_eq!(api.send("DELETE /api/v1/settings/color", "").status, 404);
    assert_eq!(setting(), unset);

    let export = api.post("config/export", &json!({})).json();
    let metrics = format!("127.0.0.1:{}", reserve_port());
    api.send("PUT /api/v1/settings/metrics", &json!({ "address": metrics }).to_string()).json();
    assert_eq!(rig.json(&["config", "show"])["settings"]["metrics"], metrics);
    rig.run(&["web", "remove", "ann"]);

    let mut invalid = export.clone();
    invalid["sections"]["web-users"]["ann"]["user"]["hash"] = "plain text".into();
    assert_eq!(api.post("config/apply", &invalid).status, 400);

    // An export can exceed the limit of other requests.
    let apply = |query| {
        api.send(&format!("POST /api/v1/config/apply{query}"), &format!("{export}{:20000}", "")).json()
    };
    let planned = apply("?dry_run=true");
    let kinds = ["metrics", "ann"].map(|name| &find(&planned, "name", name)["kind"]);
    assert_eq!(kinds, ["delete", "change"]);

    assert_eq!(apply(""), planned);
    assert!(rig.json(&["config", "show"])["settings"]["metrics"].is_null());
    assert_eq!(api.login("ann").get("session").status, 200);

    let log = api.get("audit?search=metrics").json();
    assert!(find(&log["items"], "action", &metrics)["caller"].as_str().unwrap().starts_with("user root"));
}

#[test]
fn every_operation_is_described_and_may_be_throttled() {
    let document = Site::new().api.get("openapi.json").json();
    let paths = document["paths"].as_object().unwrap();
    let operations = Vec::from_iter(paths.values().flat_map(|path| path.as_object().unwrap().values()));
    let ids = std::collections::BTreeSet::from_iter(
        operations.iter().map(|operation| operation["operationId"].to_string()),
    );
    assert!(ids.len() == operations.len() && ids.contains("\"create_pool\""), "{ids:?}");

    for operation in operations {
        let summary = operation["description"].as_str().unwrap().lines().next().unwrap_or_default();
        assert!(summary.ends_with('.') && operation["responses"]["429"].is_object(), "{operation}");
    }
}

#[test]
fn pool_commands_run_as_jobs_with_the_api_option() {
    let site = Site::with_pool();
    let token = site.rig.json(&["token", "create", "root", "--role", "admin", "--superuser"]);
    let file = site.rig.root.write_file("/token", token["secret"].as_str().unwrap());
    let remote = format!("--api http://{} --token-file {}", site.api.address, file.display());
    let run = |line: &str| site.rig.json(&Vec::from_iter(format!("pool {line} {remote}").split(' ')));

    let create = format!("create second --disk {}", site.disk("second"));
    assert_eq!(run(&format!("{create} --dry-run"))["done"], false);
    assert_eq!(run(&create)["state"], "online");
    assert_eq!(
        run(&format!("add-disk second --disk {}", site.rig.image("/unlisted", 80)))["error"]["kind"],
        "not_found"
    );

    assert_eq!(run("delete second")["error"]["kind"], "refused");
    assert_eq!(run("delete second --yes")["changed"], true);
    assert_eq!(site.api.get("jobs").json()["items"][0]["caller"], "token root from 127.0.0.1");
}

#[test]
fn requests_beyond_the_limit_on_helpers_are_throttled() {
    let site = Site::new();
    let (sender, replies) = std::sync::mpsc::channel();

    for _ in 0..9 {
        let api = site.api.clone();
        let sender = sender.clone();
        std::thread::spawn(move || sender.send(api.get("nodes/peer.invalid")));
    }

    let rejected = replies.recv().unwrap();
    assert_eq!(
        (error(&rejected), rejected.header("retry-after").is_empty()),
        ((429, json!("throttled")), false)
    );

    site.rig.write("/release", "");
    assert!(replies.iter().take(8).all(|reply| reply.status == 200));
}
