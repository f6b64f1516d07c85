//! Tests how nodes log in and scan.

use std::fs;
use std::os::unix::fs::symlink;

use pool_csi::messages::{ControllerPublish, NodeStage, Published, StringMap, VolumePath};
use serde_json::Value;
use testkit::wait::wait_for_value;

use super::{
    Driver, FAILED_PRECONDITION, NODE, READ_WRITE_MANY, READ_WRITE_ONCE, UNAVAILABLE, capability, secrets,
};

const KEY_OPTION: &str = "--chap-key-file=chap-key";

fn address(context: &StringMap) -> Value {
    context.values().next().unwrap().parse().unwrap()
}

/// The secret in the node's iSCSI record.
fn stored_secret(driver: &Driver, target: &str) -> String {
    let record = driver.rig.run(&["iscsiadm", "-m", "node", "-T", target, "--show"]);
    record.lines().find_map(|line| line.strip_prefix("node.session.auth.password = ")).unwrap().to_owned()
}

#[test]
fn node_gets_its_own_chap_secret_only_while_it_is_logged_out_needs_root() {
    let mut driver = Driver::start();
    let access = capability(true, READ_WRITE_ONCE);
    let id = driver.create("v", access.clone(), None).unwrap();
    let target = driver.rig.json(&["volume", "show", &id])["target"].as_str().unwrap().to_owned();

    let run_pod = |driver: &Driver| {
        driver.with_volume(&id, true, |_| ()).unwrap();
        stored_secret(driver, &target)
    };
    let log_out = |driver: &Driver| {
        driver.rig.run(&["iscsiadm", "-m", "node", "-T", &target, "--logout", "--force"]);
        wait_for_value("the logout", || {
            (driver.rig.json(&["host", "show", "worker1"])["connected"] == false).then_some(())
        });
    };

    let mut secret = run_pod(&driver);
    assert_eq!(secret, secrets()["chap-secret"]);

    for key in ["the-first-key-for-tests", "the-second-key-for-tests"] {
        driver.rig.write("/chap-key", key);
        driver.restart(&[KEY_OPTION]);
        assert_eq!(run_pod(&driver), secret, "the secret of a running session has changed");

        log_out(&driver);
        let next = run_pod(&driver);
        assert_ne!(next, secret);
        secret = next;
    }

    let salts = [NODE, "worker2/iqn.2001-04.com.example:worker2"].map(|node| {
        let context = driver.attach(&id, node, access.clone()).unwrap();
        driver.detach(&id, node);
        assert!(!context["iscsi.v2"].contains(&secret));
        address(&context)["chap_salt"].as_str().unwrap().to_owned()
    });
    assert_ne!(salts[0], salts[1]);
}

#[test]
fn storage_class_without_a_secret_gets_chap_unless_it_is_turned_off_needs_root() {
    let mut driver = Driver::start();
    let access = capability(true, READ_WRITE_MANY);
    let id = driver.create("v", access.clone(), None).unwrap();
    let attach = |driver: &Driver, node: &str| {
        let request = ControllerPublish {
            volume_id: id.clone(),
            node_id: node.into(),
            volume_capability: Some(access.clone()),
            ..ControllerPublish::default()
        };
        driver
            .call("Controller/ControllerPublishVolume", &request)
            .map(|reply: Published| reply.publish_context)
    };
    let has_chap = |driver: &Driver, host| driver.rig.json(&["host", "show", host])["chap"] == true;

    assert_eq!(attach(&driver, NODE), Err(FAILED_PRECONDITION));

    let open_node = "open/iqn.2001-04.com.example:open";
    driver.restart(&["--no-chap"]);
    attach(&driver, open_node).unwrap();

    driver.rig.write("/chap-secret", "the-default-secret");
    driver.restart(&["--chap-secret-file=chap-secret"]);
    attach(&driver, open_node).unwrap();
    let publish_context = attach(&driver, NODE).unwrap();
    assert_eq!(attach(&driver, NODE).unwrap(), publish_context);
    assert!(has_chap(&driver, "worker1") && !has_chap(&driver, "open"));

    let path = driver.rig.path("/staging").to_str().unwrap().to_owned();
    fs::create_dir_all(&path).unwrap();
    let stage = NodeStage {
        volume_id: id.clone(),
        publish_context: publish_context.clone(),
        staging_path: path.clone(),
        volume_capability: Some(access),
        secrets: StringMap::new(),
    };
    driver.run("Node/NodeStageVolume", &stage).unwrap();
    driver.run("Node/NodeUnstageVolume", &VolumePath { volume_id: id, path }).unwrap();

    let secret = stored_secret(&driver, address(&publish_context)["target"].as_str().unwrap());
    assert!(secret != "the-default-secret" && !publish_context["iscsi.v2"].contains(&secret));
}

#[test]
fn kernel_session_is_scanned_for_one_lun() {
    let mut driver = Driver::start();
    let access = capability(true, READ_WRITE_ONCE);
    let id = driver.create("v", access.clone(), None).unwrap();
    let publish_context = driver.attach(&id, NODE, access.clone()).unwrap();
    let address = address(&publish_context);

    let rig = &driver.rig;
    let session = "/sys/devices/host2/session1/iscsi_session/session1";
    let scan_file = "/sys/devices/host2/scsi_host/host2/scan";
    rig.write(&format!("{session}/targetname"), address["target"].as_str().unwrap());
    rig.write(&format!("{session}/state"), "LOGGED_IN\n");
    rig.write(scan_file, "");
    fs::create_dir_all(rig.path("/sys/class/iscsi_session")).unwrap();
    symlink(rig.path(session), rig.path("/sys/class/iscsi_session/session1")).unwrap();

    rig.write("/iscsiadm", "echo \"$@\" >>$0.log\n");
    driver.restart(&["--iscsiadm", &format!("sh {}", driver.rig.path("/iscsiadm").display())]);
    let stage = NodeStage {
        volume_id: id,
        publish_context,
        staging_path: driver.rig.path("/staging").to_str().unwrap().into(),
        volume_capability: Some(access),
        secrets: secrets(),
    };

    // No disk appears, so the request lasts until the driver is killed.
    let scan = std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(driver.run("Node/NodeStageVolume", &stage), Err(UNAVAILABLE)));
        let read = || fs::read_to_string(driver.rig.path(scan_file)).ok().filter(|text| !text.is_empty());
        let scan = wait_for_value("the scan", read);

        std::process::Command::new("sh")
            .args(["-c", &format!("kill -KILL {}", driver.process.id())])
            .status()
            .unwrap();
        scan
    });

    assert_eq!(scan, format!("- - {}", address["lun"]));
    assert!(!fs::read_to_string(driver.rig.path("/iscsiadm.log")).unwrap().contains("--rescan"));
}
