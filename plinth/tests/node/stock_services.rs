//! Tests the daemon beside open-iscsi, and under the name of tgt's service.

use std::fs;

use crate::rig::{Rig, text};

const TARGET: &str = "iqn.2026-01.com.example:t";
const KERNEL_SESSION: &str = "/sys/class/iscsi_session/session1/targetname";
const LOGIN: [&str; 4] = ["iscsiadm", "-m", "node", "--login"];
const LOGOUT: [&str; 4] = ["iscsiadm", "-m", "node", "--logout"];

/// A running target, and a stopped client that has an automatic record for it.
fn server_and_client() -> (Rig, Rig) {
    let mut server = Rig::new();
    server.write("/etc/tgt/targets.conf", &format!("<target {TARGET}>\n</target>\n"));
    server.start(&[]);

    let client = Rig::new();
    let portal = format!("127.0.0.1:{}", server.port);
    let record = ["iscsiadm", "-m", "node", "-T", TARGET, "-p", &portal, "-o"];
    client.write("/etc/iscsi/initiatorname.iscsi", "InitiatorName=iqn.2026-01.com.example:host\n");
    client.run(&[&record[..], &["new"]].concat());
    client.run(&[&record[..], &["update", "-n", "node.startup", "-v", "automatic"]].concat());

    (server, client)
}

fn sessions(rig: &Rig) -> usize {
    rig.json(&["status", "--wait"])["sessions"].as_array().unwrap().len()
}

fn assert_fails(rig: &Rig, command: &[&str], code: i32, expected: &str) {
    let output = rig.try_run(command);
    assert!(output.status.code() == Some(code) && text(&output).contains(expected), "{output:?}");
}

#[test]
fn target_with_a_kernel_session_gets_no_second_session() {
    let (_server, mut client) = server_and_client();
    client.write(KERNEL_SESSION, &format!("{TARGET}\n"));
    client.start(&[]);

    assert_eq!(sessions(&client), 0);
    assert_fails(&client, &LOGIN, 28, "the kernel's initiator");

    fs::remove_file(client.path(KERNEL_SESSION)).unwrap();
    client.run(&LOGIN);
    client.write(KERNEL_SESSION, &format!("{TARGET}\n"));
    assert_fails(&client, &["status"], 3, "two block devices");

    // The session may have a mounted disk, so it survives a restart.
    client.stop_with_signal("TERM");
    client.start(&[]);
    testkit::wait::wait_for("the restored session", || {
        client.try_run(&["iscsiadm", "-m", "session"]).status.success()
    });
}

#[test]
fn automatic_records_are_left_to_an_enabled_open_iscsi() {
    let (_server, mut client) = server_and_client();
    let unit = "/lib/systemd/system/open-iscsi.service";
    let link = client.path("/etc/systemd/system/sysinit.target.wants/open-iscsi.service");
    client.write(unit, "[Unit]\n");
    fs::create_dir_all(client.path("/run/systemd/system")).unwrap();
    fs::create_dir_all(link.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(unit, &link).unwrap();
    client.start(&[]);
    assert_eq!(sessions(&client), 0);

    // A host that has used Plinth's initiator is told why its disks are missing.
    client.run(&LOGIN);
    assert_eq!(sessions(&client), 1);
    client.run(&LOGOUT);
    client.run(&["reload"]);
    assert_fails(&client, &["status"], 3, "systemctl disable open-iscsi.service");

    fs::remove_file(&link).unwrap();
    client.run(&["reload"]);
    assert_eq!(sessions(&client), 1);
}

#[test]
fn start_of_tgtd_applies_new_access_rules_after_a_refused_stop() {
    let (server, mut client) = server_and_client();
    client.start(&[]);
    assert_eq!(sessions(&client), 1);

    // systemd continues a restart although the stop has failed.
    server.write(
        "/etc/tgt/targets.conf",
        &format!("<target {TARGET}>\nincominguser alice secretsecret12\n</target>\n"),
    );
    assert_fails(&server, &["init-script", "tgtd", "stop"], 1, "still connected");
    server.run(&["init-script", "tgtd", "start"]);

    client.run(&LOGOUT);
    assert_eq!(client.try_run(&LOGIN).status.code(), Some(24));
}
