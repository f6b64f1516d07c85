//! Tests the web UI with real daemons: two nodes with a service and a replica, and a storage host that is also their witness.

use std::io::Write;
use std::net::TcpListener;
use std::process::Stdio;

use serde_json::{Value, json};
use testkit::command::write_script;
use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::browser::{Browser, PASSWORD, find};
use crate::rig::Rig;

const A: &str = "127.0.19.1";
const B: &str = "127.0.19.2";
const SAN: &str = "127.0.19.3";
const IQN: &str = "iqn.2026-01.com.example:page";
/// The prefix of every secret. No response may contain it.
const SECRET: &str = "hush";

struct San {
    /// Node A, node B and the storage host.
    rigs: [Rig; 3],
    peers: u16,
    witness: u16,
}

impl San {
    fn new() -> San {
        let [peers, witness, replica, cman] = [(); 4].map(|()| reserve_port());
        let mut san = San { rigs: [Rig::new(), Rig::new(), Rig::new()], peers, witness };
        san.rigs[1].host = "bob";

        let script = san.rigs[2].path("/script");
        write_script(&script, SCRIPT).unwrap();

        let node = |name, id| {
            format!(
                "<clusternode name='{name}' nodeid='{id}'><fence><method name='storage'><device name='san'/></method></fence></clusternode>"
            )
        };

        let conf = format!(
            "<cluster name='page' config_version='1'><cman port='{cman}'/><totem token='3000'/><clusternodes>{}{}</clusternodes>\
             <quorumd witness='{SAN}:{witness}'/><fencedevices><fencedevice name='san' agent='fence_plinth' ipaddr='{SAN}:{witness}'/>\
             <fencedevice name='apc' agent='fence_apc' passwd='{SECRET}-power'/></fencedevices>\
             <rm><service name='www' recovery='relocate'><script name='www' file='{}'/></service></rm></cluster>",
            node(A, 1),
            node(B, 2),
            script.display(),
        );

        let on = |rig: &Rig, ip| {
            format!("on {} {{ disk {}; address {ip}:{replica}; }}", rig.host, rig.image("disk", 8))
        };
        let drbd = format!(
            "global {{ disable-ip-verification; }}\nresource r0 {{ device minor 0; meta-disk internal; {} {}\n\
             net {{ verify-alg sha1; cram-hmac-alg sha1; shared-secret {SECRET}-replica; }} disk {{ resync-rate 100M; }} }}",
            on(&san.rigs[0], A),
            on(&san.rigs[1], B),
        );

        let key = format!("{SECRET:-<32}");
        for (rig, name) in san.rigs.iter().zip([A, B]) {
            rig.write("/etc/cluster/cluster.conf", &conf);
            rig.write("/etc/cluster/nodename", name);
            rig.write("/etc/cluster/key", &key);
            rig.write("/etc/drbd.conf", &drbd);
        }

        let disk = san.rigs[2].root.write_file("/lun", vec![7; 1 << 20]);
        let disk = disk.display();
        san.rigs[2].write("/etc/cluster/keys/page", &key);

        let target = format!(
            "<target {IQN}>\nbacking-store {disk}\nincominguser {SECRET}-user {SECRET}-chap-secret\n</target>\n"
        );
        san.rigs[2].write("/etc/tgt/targets.conf", &target);

        for index in [2, 0, 1] {
            san.start(index);
        }
        san
    }

    fn start(&mut self, index: usize) {
        let [peers, witness] =
            [self.peers, self.witness].map(|port| format!("{}:{port}", [A, B, SAN][index]));
        self.rigs[index].start(&[
            "--web",
            "0",
            "--web-peers",
            &peers,
            "--witness",
            &witness,
            "--threads",
            "1",
        ]);
    }

    fn login(&self, index: usize, user: &str) -> Browser {
        let mut passwd = self.rigs[index].command(&["web", "passwd", user, "--stdin"]);
        let mut passwd = passwd.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        passwd.stdin.take().unwrap().write_all(PASSWORD.as_bytes()).unwrap();
        assert!(passwd.wait().unwrap().success());

        Browser::new(self.rigs[index].json(&["web"])["url"].as_str().unwrap()).login(user)
    }
}

/// The service's script. While the service is running, a marker file exists under the node's root directory.
const SCRIPT: &str = "#!/bin/sh\nf=${PLINTH_ROOT:?}/runs\ncase $1 in start) touch $f;; stop) rm -f $f;; *) test -e $f || exit 3;; esac\n";

fn owner(overview: &Value) -> Option<&str> {
    let service = &overview["services"][0];
    service["owners"][0].as_str().filter(|_| service["state"] == "started")
}

/// Plans and confirms an action, then waits for it to finish. Returns the plan and the job.
fn run_action(ann: &Browser, action: &Value) -> (Value, Value) {
    let plan = ann.post("plan", action).json();
    let token = json!({ "token": plan["token"] });
    let id = ann.post("confirm", &token).json()["id"].clone();
    assert_eq!(ann.post("confirm", &token).status, 409, "a plan token must be valid only once");

    let overview = ann.until("overview", |overview| {
        overview["jobs"][0]["id"] == id && overview["jobs"][0]["state"] != "running"
    });
    (plan, overview["jobs"][0].clone())
}

fn act_successfully(ann: &Browser, action: &Value) -> Value {
    let (plan, job) = run_action(ann, action);
    assert_eq!(job["state"], "done", "{job}");
    plan
}

/// Requests every explanation that `value` offers, and asserts that none reveals a secret.
fn explain_all(ann: &Browser, value: &Value, commands: &mut Vec<String>) {
    if let Some(topic) = value.get("explain").filter(|topic| topic.is_object()) {
        // On a busy host, a subsystem may respond slowly, and the server then rejects the request with "no reply". Retry in that
        // case.
        let response = wait_for_value("an explanation", || {
            Some(ann.post("explain", topic)).filter(|response| !response.body.contains("no reply"))
        })
        .json();

        assert!(
            response["text"].as_str().unwrap().len() > 20 && !response.to_string().contains(SECRET),
            "{response}"
        );

        commands.push(format!(
            "{}: {}",
            response["machine"].as_str().unwrap(),
            response["command"].as_str().unwrap()
        ));
    }

    let inner = value
        .as_array()
        .into_iter()
        .flatten()
        .chain(value.as_object().into_iter().flat_map(|all| all.values()));

    for inner in inner {
        explain_all(ann, inner, commands);
    }
}

fn check_overview(san: &San, ann: &Browser) {
    for rig in &san.rigs[..2] {
        rig.run(&["drbdadm", "--", "--force", "create-md", "r0"]);
        rig.run(&["drbdadm", "up", "r0"]);
    }

    let sides = |overview: &Value, disk: &str| {
        (0..2).all(|index| overview["replicas"][0]["sides"][index]["peer_disk"] == disk)
    };
    let overview = ann.until("overview", |overview| sides(overview, "Inconsistent"));

    assert!(
        overview["level"] == "bad"
            && find(&overview["problems"], "text", "no access to up-to-date data").is_object()
    );

    san.rigs[0].run(&["drbdadm", "--", "--clear-bitmap", "new-current-uuid", "r0"]);
    let overview = ann.until("overview", |overview| {
        let is_complete = overview["cluster"]["votes"] == 3
            && overview["machines"][2]["version"].is_string()
            && sides(overview, "UpToDate");
        is_complete
            && overview["level"] == "ok"
            && find(&overview["services"][0]["places"], "node", B)["allowed"] == true
    });

    assert_eq!(overview["cluster"]["may_lose"], 1);
    assert_eq!(overview["targets"], json!([]), "the cluster has no session to the storage host's target");
    assert_eq!(
        (&overview["machines"][2]["role"], &overview["machines"][1]["state"]),
        (&json!("storage"), &json!("member"))
    );

    let mut commands = Vec::new();
    explain_all(ann, &overview, &mut commands);

    let storage = san.login(2, "ann");
    let overview = storage.until("overview", |overview| overview["targets"][0].is_object());
    explain_all(&storage, &overview, &mut commands);

    for command in [
        format!("{A}: plinth cluster explain {B}"),
        format!("{A}: plinth service explain service:www"),
        format!("{B}: plinth replica explain r0"),
        format!("{}: tgtadm --mode target --op show", overview["machine"].as_str().unwrap()),
    ] {
        assert!(commands.contains(&command), "no {command} in {commands:?}");
    }
}

fn check_graphs(san: &San, ann: &Browser) {
    ann.until("history", |history| find(&history["series"], "name", IQN).is_object());
    let url = format!("iscsi://{SECRET}-user%{SECRET}-chap-secret@127.0.0.1:{}/{IQN}/1", san.rigs[2].port);
    san.rigs[0].run(&["iscsi", "copy", &url, san.rigs[0].path("copy").to_str().unwrap()]);

    let has_read = |point: &Value| point[1].as_f64() > Some(0.0) && point[5].as_f64() > Some(0.0);
    ann.until("history", |history| {
        find(&history["series"], "name", IQN)["points"]
            .as_array()
            .is_some_and(|points| points.iter().any(has_read))
    });
}

fn check_actions(san: &San, ann: &Browser) {
    let overview = ann.until("overview", |overview| owner(overview).is_some());
    let (from, to) = if owner(&overview) == Some(A) { (A, B) } else { (B, A) };
    let drain = json!({ "kind": "drain", "node": to });
    let earlier_plan = ann.post("plan", &drain).json();
    let plan = act_successfully(ann, &json!({ "kind": "move", "service": "service:www", "to": to }));
    assert!(
        plan["steps"][0].as_str().unwrap().contains(from) && plan["steps"][3].as_str().unwrap().contains(to),
        "{plan}"
    );
    let runs = |node: &str| san.rigs[usize::from(node == B)].path("runs").exists();
    assert!(runs(to) && !runs(from));
    let stale = ann.post("confirm", &json!({ "token": earlier_plan["token"] }));
    assert!(stale.status == 409 && stale.body.contains("the plan has changed"), "{stale:?}");

    let other_session_plan = ann.login("ann").post("plan", &drain).json();
    assert_eq!(ann.post("confirm", &json!({ "token": other_session_plan["token"] })).status, 409);
    assert!(runs(to), "a plan changes nothing");
    assert_eq!(act_successfully(ann, &drain)["steps"].as_array().unwrap().len(), 5);
    assert!(runs(from) && !runs(to));
    ann.until("overview", |overview| find(&overview["machines"], "name", to)["drained"] == true);
    assert_eq!(ann.post("plan", &drain).status, 409);
    act_successfully(ann, &json!({ "kind": "undrain", "node": to }));
    assert_eq!(ann.post("plan", &json!({ "kind": "drain", "node": "--all" })).status, 409);
    act_successfully(ann, &json!({ "kind": "drill" }));

    let verify = json!({ "kind": "verify", "machine": B, "resource": "r0" });
    let mut disk = std::fs::File::options().write(true).open(san.rigs[0].path("disk")).unwrap();
    disk.write_all(b"rot").and_then(|()| disk.sync_all()).unwrap();
    let (_, job) = run_action(ann, &verify);
    assert!(
        job["state"] == "failed" && job["result"].as_str().unwrap().starts_with("4.0 KiB out of sync"),
        "{job}"
    );
    san.rigs[0].wait_for_log(&format!("web UI action user=ann action=Drain {to}: done"));
}

#[test]
fn web_ui_shows_and_controls_a_san_and_survives_quorum_loss() {
    let mut san = San::new();
    san.rigs[0].run(&["cman_tool", "wait", "-q"]);
    let ann = san.login(0, "ann");
    check_overview(&san, &ann);
    check_graphs(&san, &san.login(2, "ann"));
    check_actions(&san, &ann);

    let hold = |rig: &Rig| {
        let mut command = rig.command(&["lock", "door", "--", "cat"]);
        command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap()
    };
    let mut holders = [hold(&san.rigs[0]), hold(&san.rigs[1])];
    let overview = ann.until("overview", |overview| overview["lock_waits"][0]["waiters"][0].is_object());
    let wait = &overview["lock_waits"][0];
    assert!(wait["resource"] == "door" && wait["waiters"][0]["mode"] == "EX", "{wait}");
    assert_ne!(wait["holders"][0]["machine"], wait["waiters"][0]["machine"]);
    for holder in holders.iter_mut() {
        drop(holder.stdin.take());
    }
    for holder in holders.iter_mut() {
        drop(holder.wait());
    }

    san.rigs[1].stop_with_signal("KILL");
    let overview = ann.until("overview", |overview| {
        overview["machines"][1]["state"] == "fenced"
            && overview["machines"][1]["silent"].is_string()
            && owner(overview) == Some(A)
    });
    assert!(
        overview["replicas"][0]["sides"][1].is_null() && overview["cluster"]["budget"]["fence_ms"].is_u64(),
        "{overview}"
    );
    san.rigs[2].stop_with_signal("KILL");
    assert_eq!(san.rigs[0].stop_with_signal("TERM"), Some(0));
    san.start(0);

    // Without quorum, the node admits only a user that root creates there.
    let ann = san.login(0, "rescue");
    let refused = ann.post("session", &json!({ "user": "ann", "password": PASSWORD }));
    assert!(refused.status == 503 && refused.body.contains("refuses all logins"), "{refused:?}");

    let overview = ann.until("overview", |overview| overview["cluster"]["quorate"] == false);
    assert!(
        overview["level"] == "bad" && find(&overview["problems"], "text", "no quorum: ").is_object(),
        "{overview}"
    );
    assert_eq!(ann.post("plan", &json!({ "kind": "drain", "node": A })).status, 409);

    let events = &ann.get("events").json()["events"];
    for text in
        [&format!("{B} left the cluster"), &format!("{B} was fenced"), "service:www is started on", "r0: "]
    {
        assert!(find(events, "text", text).is_object(), "no {text} in {events:#}");
    }
    assert_eq!(find(events, "text", "Fence drill from 127.0.19.1: done")["user"], "ann");
    assert!(!format!("{overview}{events}").contains(SECRET));
}

#[test]
fn web_ui_bind_failure_leaves_the_node_running() {
    let taken = TcpListener::bind(("127.0.0.1", reserve_port())).unwrap();
    let mut rig = Rig::new();
    rig.start(&["--web", &taken.local_addr().unwrap().port().to_string()]);

    let degraded = rig.json(&["status"])["degraded"].to_string();
    assert!(
        degraded.contains("the web UI subsystem is not running") && degraded.contains("in use"),
        "{degraded}"
    );

    drop(taken);

    // A child process of another test holds the listener until it execs.
    wait_for_value("the web UI", || {
        rig.signal("HUP");
        rig.try_run(&["web"]).status.success().then_some(())
    });
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn graphs_of_a_pool_and_its_volume_and_the_login_survive_a_crash_long_running() {
    const INITIATOR: &str = "iqn.2001-04.com.example:a";

    let options = ["--web", &reserve_port().to_string()];
    let mut rig = Rig::new();
    rig.start(&options);

    let pool = rig.json(&["pool", "create", "tank", "--disk", &rig.image("disk", 64)]);
    rig.run(&["host", "create", "a", "--no-chap", "--initiator", INITIATOR]);
    let lun = rig.json(&["volume", "create", "tank/db", "--size", "1M", "--host", "a"])["lun"].clone();
    let url = format!("iscsi://127.0.0.1:{}/{}/{lun}", rig.port, pool["target"].as_str().unwrap());

    web::users::set(&base::Root::new(rig.root.dir()), "ann", PASSWORD, None).unwrap();
    let ann = Browser::new(rig.json(&["web"])["url"].as_str().unwrap()).login("ann");
    let point_with_writes = |query: &str| {
        let history = ann.get(&format!("history?{query}")).json();
        history["series"][0]["points"]
            .as_array()
            .unwrap()
            .iter()
            .find(|point| point[2].as_f64() > Some(0.0))
            .cloned()
    };

    // The first sample has no rates, so writes before it are not counted.
    ann.until("history?kind=pool&name=tank", |history| {
        history["series"][0]["points"][0][8].as_f64() > Some(0.0)
    });
    let data = rig.path("data");
    std::fs::write(&data, vec![1; 65536]).unwrap();
    rig.run(&["iscsi", "write", "--initiator", INITIATOR, &url, data.to_str().unwrap()]);

    let point = wait_for_value("a sample with writes", || point_with_writes("kind=volume&name=tank/db"));
    assert!(point[1] == 0.0 && point[5].is_null() && point[6].is_number(), "{point}");

    rig.stop_with_signal("KILL");
    rig.start(&options);
    assert_eq!(point_with_writes("kind=pool&name=tank&seconds=604800").unwrap()[2], point[2]);

    for (query, status) in [
        ("kind=pool&name=other", 404),
        ("kind=volume&name=tank", 400),
        ("kind=pool&name=tank&seconds=0", 400),
    ] {
        assert_eq!(ann.get(&format!("history?{query}")).status, status, "{query}");
    }
}
