//! Tests a cluster node that is paused for so long that the other nodes continue without it.

use std::process::{Command, Stdio};

use serde_json::Value;
use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::rig::{Rig, mount_point, node_address, tool, unmount};

const IQN: &str = "iqn.2026-01.com.example:shared";
pub const KEY: &str = "a key of thirty-two bytes for it";

/// Starts three nodes, the third of which is an initiator. If `fence` is set, the storage at that address is their fence device.
pub fn cluster(port: u16, fence: Option<&str>) -> [Rig; 3] {
    let method = "<fence><method name=\"san\"><device name=\"san\"/></method></fence>";
    let node = |n| {
        let name = node_address(port, n);
        let method = if fence.is_some() { method } else { "" };
        format!("<clusternode name=\"{name}\" nodeid=\"{n}\" votes=\"1\">{method}</clusternode>")
    };

    let device = fence.map(|address| {
        format!(
            "<fencedevices><fencedevice name=\"san\" agent=\"fence_plinth\" ipaddr=\"{address}\"/></fencedevices>"
        )
    });

    let conf = format!(
        "<?xml version=\"1.0\"?><cluster name=\"mycluster\" config_version=\"1\"><cman port=\"{port}\"/><totem token=\"2000\"/>\
         <clusternodes>{}</clusternodes>{}</cluster>",
        (1..=3).map(node).collect::<String>(),
        device.unwrap_or_default()
    );

    [1, 2, 3].map(|id| {
        let mut rig = Rig::new();
        let address = node_address(port, id);
        rig.write("/etc/cluster/cluster.conf", &conf);
        rig.write("/etc/cluster/key", KEY);
        rig.write("/etc/cluster/nodename", &format!("{address}\n"));

        if id == 3 {
            rig.write("/etc/iscsi/initiatorname.iscsi", "InitiatorName=iqn.2026-01.com.example:host\n");
        }

        rig.start(&["--witness", &format!("{address}:{port}")]);
        rig
    })
}

/// Starts a target with one disk and returns it with the image's path. The target also accepts the cluster's fence requests on
/// its port.
fn storage() -> (Rig, String) {
    let mut storage = Rig::new();
    let image = storage.image("disk.img", 64);
    storage.write("/etc/tgt/targets.conf", &format!("<target {IQN}>\n backing-store {image}\n</target>\n"));
    storage.write("/etc/cluster/keys/mycluster", KEY);

    let service = format!("127.0.0.4:{}", storage.port);
    storage.start(&["--witness", &service]);
    (storage, image)
}

/// Logs the node in and enables login at startup. Returns the node's incarnation and the disk's block device.
fn log_in(rig: &Rig, storage: &Rig) -> (String, String) {
    let portal = format!("127.0.0.1:{}", storage.port);
    rig.run(&["iscsiadm", "-m", "discovery", "-t", "sendtargets", "-p", &portal]);
    rig.run(&["iscsiadm", "-m", "node", "-T", IQN, "-o", "update", "-n", "node.startup", "-v", "automatic"]);
    rig.run(&["iscsiadm", "-m", "node", "-T", IQN, "--login"]);

    let status = rig.json(&["status"]);
    let current = incarnation(&status).unwrap();
    assert!(current.starts_with("mycluster/3/") && !current.ends_with("/0"), "{status}");
    (current, status["attachments"][0]["path"].as_str().unwrap().to_owned())
}

/// Waits until the node has rejoined the cluster as a new incarnation and has a session.
fn wait_for_rejoin(rig: &Rig, old_incarnation: &str) -> Value {
    let status = wait_for_value("the node to rejoin", || {
        let status = rig.json(&["status"]);
        let new_incarnation = incarnation(&status).filter(|current| current != old_incarnation);
        (status["evicted"]["back"] == true && new_incarnation.is_some()).then_some(status)
    });

    assert_eq!(status["evicted"]["life"], old_incarnation, "{status}");
    status
}

/// Waits until the node sees `count` members and has quorum.
pub fn wait_for_members(rig: &Rig, count: usize) {
    wait_for_value(&format!("{count} members"), || {
        let status = rig.json(&["cluster", "status"])["cluster"].take();
        let nodes = status["nodes"].as_array()?;
        let active = nodes.iter().filter(|n| n["standing"] == "member" && n["usable"] == true).count();
        (active == count && status["quorum"]["quorate"] == true).then_some(())
    });
}

fn incarnation(status: &Value) -> Option<String> {
    status["sessions"][0]["life"].as_str().map(str::to_owned)
}

#[test]
fn evicted_node_releases_its_disks_and_logs_in_again_needs_root() {
    let (storage, _) = storage();
    let [one, two, three] = cluster(reserve_port(), None);
    wait_for_members(&three, 3);
    let (old_incarnation, device) = log_in(&three, &storage);
    let mount = mount_point(&three);
    let mount = mount.to_str().unwrap();
    tool("mkfs.ext4", &["-q", "-F", &device]);
    tool("mount", &[&device, mount]);
    std::fs::write(format!("{mount}/file"), "before").unwrap();
    tool("sync", &["-f", mount]);

    three.signal("STOP");
    wait_for_members(&one, 2);
    three.signal("CONT");
    wait_for_rejoin(&three, &old_incarnation);
    wait_for_members(&one, 3);
    // The old mount can no longer write. The disk reappears as a different device.
    let stale_write = std::fs::write(format!("{mount}/file"), "after")
        .and_then(|()| std::fs::File::open(mount)?.sync_all());
    assert!(stale_write.is_err(), "the previous incarnation's mount can still write");
    tool("umount", &["-l", mount]);
    let path = || three.json(&["status"])["attachments"][0]["path"].as_str().map(str::to_owned);
    let new_device = wait_for_value("the disk", path);
    tool("mount", &[&new_device, mount]);
    assert_eq!(std::fs::read_to_string(format!("{mount}/file")).unwrap(), "before");
    unmount(mount);
    let output = three.run(&["status"]);
    assert!(
        output.contains("This node was evicted") && output.contains("It has rejoined the cluster"),
        "{output}"
    );
    for mut rig in [three, two, one, storage] {
        assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
    }
}

#[test]
fn storage_rejects_writes_from_a_fenced_node_needs_root() {
    let (storage, image) = storage();
    let service = format!("127.0.0.4:{}", storage.port);
    let port = reserve_port();
    let [one, two, three] = cluster(port, Some(&service));
    wait_for_members(&three, 3);
    let (old_incarnation, device) = log_in(&three, &storage);
    // Write in a loop until a write fails.
    let write = "while dd if=/dev/urandom of=$0 bs=64k count=4 oflag=direct conv=notrunc; do :; done";
    let mut writer = Command::new("sh").args(["-c", write, &device]).stderr(Stdio::null()).spawn().unwrap();
    let content = || tool("sha256sum", &[&image]);
    let before = content();
    wait_for_value("the first writes", || (content() != before).then_some(()));

    three.signal("STOP");
    wait_for_members(&one, 2);
    let log = || one.log() + &two.log();
    let success = format!("fence \"{}\" success", node_address(port, 3));
    wait_for_value("the fence", || log().contains(&success).then_some(()));
    let fenced = content();
    three.signal("CONT");
    assert!(writer.wait().unwrap().success());
    let status = wait_for_rejoin(&three, &old_incarnation);
    assert_eq!(content(), fenced, "a fenced incarnation wrote to the disk: {status}");
    wait_for_members(&one, 3);
    for mut rig in [three, two, one, storage] {
        assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
    }
}
