//! Tests `targetcli` with a running daemon.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::process::Output;

use serde_json::Value;
use testkit::ports::reserve_port;
use testkit::wait::wait_for;

use crate::rig::{Rig, text};

const TARGET: &str = "iqn.2026-01.com.example:san";
const GROUP: &str = "/iscsi/iqn.2026-01.com.example:san/tpg1";
const OTHER_TARGET: &str = "iqn.2026-01.com.example:other";
const NODE1: &str = "iqn.2026-01.com.example:node1";
const NODE2: &str = "iqn.2026-01.com.example:node2";
const SAVE_FILE: &str = "/etc/rtslib-fb-target/saveconfig.json";

fn targetcli(rig: &Rig, line: &str) -> String {
    rig.run(&["targetcli", line])
}

fn assert_refused(rig: &Rig, line: &str, expected: &str) {
    let before = (targetcli(rig, "ls"), rig.run(&["tgt-admin", "--dump"]));
    let output = rig.try_run(&["targetcli", line]);

    assert!(output.status.code() == Some(1) && text(&output).contains(expected), "{line}: {output:?}");
    assert!(output.stdout.is_empty(), "{line}: {output:?}");
    assert_eq!((targetcli(rig, "ls"), rig.run(&["tgt-admin", "--dump"])), before, "{line}");
}

fn run_script(rig: &Rig, script: &str) -> Output {
    rig.write("script", script);

    rig.command(&["targetcli"]).stdin(File::open(rig.path("script")).unwrap()).output().unwrap()
}

/// Whether `initiator` can read LUN 0. `account` is empty, or has the form `USER%PASSWORD@`.
fn can_read(rig: &Rig, port: u16, initiator: &str, account: &str) -> bool {
    let url = format!("iscsi://{account}127.0.0.1:{port}/{TARGET}/0");

    rig.try_run(&["iscsi", "read", "--initiator", initiator, &url, "--length", "512"]).status.success()
}

/// What the daemon reports about a target.
fn shown(rig: &Rig, name: &str) -> Value {
    let targets = rig.json(&["tgtadm", "--mode", "target", "--op", "show"]);

    targets.as_array().unwrap().iter().find(|target| target["name"] == name).cloned().unwrap_or_default()
}

/// A daemon with a target from targets.conf, and one from a guide's script.
fn server() -> Rig {
    let mut rig = Rig::new();
    let disk = rig.image("other.img", 8);
    let conf =
        format!("<target {OTHER_TARGET}>\nbacking-store {disk}\nincominguser bob bobs-secret\n</target>\n");
    rig.write("/etc/tgt/targets.conf", &conf);
    rig.start(&[]);
    wait_for("the target of targets.conf", || {
        text(&rig.try_run(&["tgt-admin", "--dump"])).contains(OTHER_TARGET)
    });

    let image = rig.path("shared.img");
    let script = format!(
        "cd backstores/fileio\ncreate name=shared file_or_dev={} size=8M\ncd /iscsi\ncreate {TARGET}\ncd {TARGET}/tpg1/luns\n\
         create /backstores/fileio/shared\ncd ../acls\ncreate {NODE1}\nexit\n",
        image.display()
    );

    let output = run_script(&rig, &script);
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    rig
}

#[test]
fn exported_disk_keeps_its_identity_and_access_rules_across_a_restart() {
    let mut rig = server();
    let port = rig.port;
    assert!(can_read(&rig, port, NODE1, "") && !can_read(&rig, port, NODE2, ""));

    for password in ["first-secret", "second-secret"] {
        targetcli(&rig, &format!("{GROUP}/acls/{NODE1} set auth userid=ann password={password}"));
    }
    targetcli(&rig, &format!("{GROUP}/acls create {NODE2}"));
    let before = shown(&rig, TARGET)["luns"].clone();

    rig.stop_with_signal("KILL");
    rig.start(&[]);
    rig.run(&["reload"]);
    rig.run(&["init-script", "target", "start"]);

    assert_eq!(shown(&rig, TARGET)["luns"], before);
    assert!(can_read(&rig, port, NODE1, "ann%second-secret@") && can_read(&rig, port, NODE2, ""));
    assert!(!can_read(&rig, port, NODE1, "ann%first-secret@") && !can_read(&rig, port, NODE1, ""));
    for file in [SAVE_FILE, "/var/lib/plinth/targetcli.json"] {
        assert_eq!(fs::metadata(rig.path(file)).unwrap().permissions().mode() & 0o777, 0o600, "{file}");
    }

    rig.run(&["targetctl", "save"]);
    rig.run(&["targetctl", "clear"]);
    assert!(
        shown(&rig, TARGET).is_null()
            && !rig.run(&["tgtadm", "--mode", "account", "--op", "show"]).contains("ann")
    );

    rig.run(&["targetctl", "restore"]);
    assert_eq!(shown(&rig, TARGET)["luns"], before);
}

#[test]
fn other_targets_accounts_and_disks_are_not_touched() {
    let rig = server();
    let other = shown(&rig, OTHER_TARGET);
    let pool_disk = rig.image("pool.img", 256);
    rig.create_pool(&pool_disk, 3);

    assert_refused(&rig, &format!("/iscsi create {OTHER_TARGET}"), "belongs to targets.conf");
    assert_refused(
        &rig,
        &format!("{GROUP}/acls/{NODE1} set auth userid=bob password=mine"),
        "different password",
    );
    for disk in [pool_disk, rig.path("other.img").display().to_string()] {
        assert_refused(&rig, &format!("/backstores/fileio create busy {disk}"), "is already in use");
    }

    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    assert_refused(&rig, &format!("{GROUP}/portals create 127.0.0.1 {port}"), &port.to_string());

    rig.run(&["init-script", "target", "stop"]);
    assert_eq!(rig.try_run(&["init-script", "target", "status"]).status.code(), Some(3));
    assert_eq!(shown(&rig, OTHER_TARGET), other);

    targetcli(&rig, "clearconfig confirm=true");
    assert_eq!(shown(&rig, OTHER_TARGET), other);
    assert!(rig.path("shared.img").exists());
}

#[test]
fn portal_serves_only_its_own_target() {
    let mut rig = server();
    let port = reserve_port();
    let discover = |rig: &Rig, port: u16| {
        rig.run(&[
            "iscsiadm",
            "-m",
            "discovery",
            "-t",
            "st",
            "-p",
            &format!("127.0.0.1:{port}"),
            "-o",
            "nonpersistent",
        ])
    };
    let can_read_other = |rig: &Rig, port: u16| {
        let url = format!("iscsi://bob%bobs-secret@127.0.0.1:{port}/{OTHER_TARGET}/1");

        rig.try_run(&["iscsi", "read", "--initiator", NODE1, &url, "--length", "512"]).status.success()
    };

    rig.write("/etc/iscsi/initiatorname.iscsi", &format!("InitiatorName={NODE1}\n"));
    targetcli(&rig, &format!("{GROUP}/portals delete 0.0.0.0 3260"));
    targetcli(&rig, &format!("{GROUP}/portals create 127.0.0.1 {port}"));

    rig.stop_with_signal("KILL");
    rig.start(&[]);
    rig.run(&["reload"]);

    assert!(can_read(&rig, port, NODE1, "") && can_read_other(&rig, rig.port));
    assert!(!can_read_other(&rig, port));
    assert_eq!(discover(&rig, port), format!("127.0.0.1:{port},1 {TARGET}\n"));
    assert_eq!(discover(&rig, rig.port), format!("127.0.0.1:{},1 {OTHER_TARGET}\n", rig.port));
    assert!(rig.run(&["tgt-admin", "--dump"]).contains(&format!("portal 127.0.0.1:{port},dedicated\n")));

    // targets.conf opens the same address for all targets, and then keeps it open.
    let conf = fs::read_to_string(rig.path("/etc/tgt/targets.conf")).unwrap();
    rig.write("/etc/tgt/targets.conf", &format!("portal 127.0.0.1:{port}\n{conf}"));
    rig.run(&["reload"]);
    targetcli(&rig, &format!("/iscsi delete {TARGET}"));
    assert!(can_read_other(&rig, port));
}

#[test]
fn portal_restricts_the_target_and_deleting_an_acl_ends_its_session() {
    let rig = server();
    let port = reserve_port();
    targetcli(&rig, &format!("{GROUP}/portals delete 0.0.0.0 3260"));
    targetcli(&rig, &format!("{GROUP}/portals create 127.0.0.1 {port}"));
    assert!(can_read(&rig, port, NODE1, "") && !can_read(&rig, rig.port, NODE1, ""));

    wait_for("the end of the read's session", || targetcli(&rig, "sessions") == "(no open sessions)\n");

    let mut client = Rig::new();
    let portal = format!("127.0.0.1:{port}");
    client.write("/etc/iscsi/initiatorname.iscsi", &format!("InitiatorName={NODE1}\n"));
    client.start(&[]);
    client.run(&["iscsiadm", "-m", "discovery", "-t", "st", "-p", &portal]);
    client.run(&["iscsiadm", "-m", "node", "-T", TARGET, "--login"]);

    // A second LUN does not disturb the session.
    let sessions = targetcli(&rig, "sessions");
    targetcli(&rig, &format!("{GROUP}/luns create {}", rig.image("second.img", 8)));
    assert!(targetcli(&rig, "sessions detail").contains("mapped-lun: 0 backstore: fileio/shared mode: rw"));
    assert_eq!(targetcli(&rig, "sessions"), sessions);
    assert!(!rig.try_run(&["init-script", "target", "stop"]).status.success());

    targetcli(&rig, &format!("{GROUP}/acls delete {NODE1}"));
    assert_eq!(targetcli(&rig, "sessions"), "(no open sessions)\n");

    targetcli(&rig, &format!("/iscsi delete {TARGET}"));
    assert!(!rig.run(&["tgtadm", "--mode", "portal", "--op", "show"]).contains(&portal));
}
