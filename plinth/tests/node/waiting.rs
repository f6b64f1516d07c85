//! Tests the commands that let a script continue only after a change has taken effect.

use std::net::TcpListener;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::rig::{Rig, text};

const TARGET: &str = "iqn.2026-01.com.example:t";

fn export(rig: &Rig, image: &str) {
    rig.write("/etc/tgt/targets.conf", &format!("<target {TARGET}>\n backing-store {image}\n</target>\n"));
}

#[test]
fn reload_returns_after_the_change_and_reports_an_invalid_file() {
    let mut rig = Rig::new();
    assert_eq!(rig.try_run(&["reload"]).status.code(), Some(20));
    rig.start(&[]);

    let image = rig.image("disk.img", 1);
    export(&rig, &image);
    assert_eq!(rig.json(&["reload"]), json!({ "finished": true, "errors": [] }));
    assert_eq!(rig.json(&["status"])["target"]["targets"][0]["units"][0]["path"], image.as_str());

    rig.write("/etc/tgt/targets.conf", &format!("<target {TARGET}>\n"));
    let refused = rig.try_run(&["reload"]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(text(&refused).contains("targets.conf:1"), "{}", text(&refused));

    let status = rig.try_run(&["status"]);
    assert_eq!(status.status.code(), Some(3));
    assert!(text(&status).contains("targets.conf:1") && text(&status).contains(&image), "{}", text(&status));

    export(&rig, &image);
    rig.run(&["reload"]);
    rig.run(&["status"]);
}

#[test]
fn reload_clears_the_problem_of_a_removed_file() {
    let mut rig = Rig::new();
    rig.start(&[]);

    rig.write("/etc/cluster/cluster.conf", "junk");
    assert_eq!(rig.try_run(&["reload"]).status.code(), Some(1));
    assert_eq!(rig.try_run(&["status"]).status.code(), Some(3));

    std::fs::remove_file(rig.path("/etc/cluster/cluster.conf")).unwrap();
    rig.run(&["reload"]);
    assert_eq!(rig.json(&["status"])["degraded"], json!([]));
}

#[test]
fn status_waits_for_the_daemon_and_for_its_problems_to_end() {
    let mut rig = Rig::new();
    let image = rig.image("disk.img", 1);
    export(&rig, &image);
    rig.start(&[]);
    rig.stop_with_signal("TERM");
    std::fs::rename(&image, rig.path("away.img")).unwrap();

    let waiter = rig.command(&["status", "--wait", "--json"]).stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(rig.try_run(&["status", "--wait", "--timeout", "1"]).status.code(), Some(20));

    rig.start(&[]);
    let expired = rig.try_run(&["status", "--wait", "--timeout", "1"]);
    assert_eq!(expired.status.code(), Some(3));
    assert!(text(&expired).contains("timed out after 1 s"), "{}", text(&expired));

    std::fs::rename(rig.path("away.img"), &image).unwrap();
    let output = waiter.wait_with_output().unwrap();
    assert!(output.status.success());
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["degraded"], json!([]));
}

#[test]
fn status_waits_for_the_first_attempt_of_an_automatic_login() {
    let mut rig = Rig::new();
    let silent_target = TcpListener::bind("127.0.0.1:0").unwrap();
    let portal = silent_target.local_addr().unwrap().to_string();
    let record = ["iscsiadm", "-m", "node", "-T", TARGET, "-p", &portal, "-o"];
    rig.write("/etc/iscsi/initiatorname.iscsi", "InitiatorName=iqn.2026-01.com.example:host\n");
    rig.run(&[&record[..], &["new"]].concat());
    rig.run(&[&record[..], &["update", "-n", "node.startup", "-v", "automatic"]].concat());
    rig.run(&[&record[..], &["update", "-n", "node.conn[0].timeo.login_timeout", "-v", "300"]].concat());
    rig.start(&[]);

    let expired = rig.try_run(&["status", "--wait", "--timeout", "1"]);

    assert_eq!(expired.status.code(), Some(3));
    assert_eq!(rig.json(&["status"])["pending"], json!(["automatic iSCSI logins are in progress"]));
}
