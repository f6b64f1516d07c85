//! Tests the daemon beside open-iscsi, and under the name of tgt's service.

use std::fs;

use crate::devices::run;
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

#[test]
fn records_in_var_lib_iscsi_are_used() {
    let (_server, mut client) = server_and_client();
    fs::create_dir_all(client.path("/var/lib/iscsi")).unwrap();
    fs::rename(client.path("/etc/iscsi/nodes"), client.path("/var/lib/iscsi/nodes")).unwrap();
    client.start(&[]);
    assert_eq!(sessions(&client), 1);

    run(&client, &format!("iscsiadm -m node -T {TARGET}2 -p 127.0.0.1,1 -o new"));
    assert!(client.path(&format!("/var/lib/iscsi/nodes/{TARGET}2")).exists());

    client.write("/etc/iscsi/ifaces/old", "");
    assert_fails(&client, &["iscsiadm", "-m", "node"], 21, "/var/lib/iscsi");
}

#[test]
fn tgtadm_explains_how_to_start_the_target() {
    let mut rig = Rig::new();
    let show = ["tgtadm", "--mode", "target", "--op", "show"];
    rig.start(&[]);
    assert_fails(&rig, &show, 107, "plinth init-script tgtd start");
    run(&rig, "init-script tgtd reload");

    run(&rig, "init-script tgtd start");
    rig.run(&show);
    run(&rig, "init-script tgtd stop");
}

#[test]
fn drbd_service_promotes_after_the_wait_times_out_needs_root() {
    let [alice, bob] = crate::split_brain::connected_pair();
    run(&bob, "drbdadm down r0");
    run(&alice, "drbdadm down r0");
    let conf = fs::read_to_string(alice.path("/etc/drbd.conf")).unwrap();
    let startup = format!("startup {{ become-primary-on {}; wfc-timeout 1; }} device minor", alice.host);
    alice.write("/etc/drbd.conf", &conf.replace("device minor", &startup));

    run(&alice, "init-script drbd start");
    assert!(run(&alice, "drbdadm role r0").starts_with("Primary"));
}
