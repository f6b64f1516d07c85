//! Tests that the daemon starts although its storage is on an imported disk, which only that daemon can serve.

use std::fs::{self, File};

use testkit::ports::reserve_port;
use testkit::wait::{wait_for, wait_for_state};

use crate::devices::{run, try_run};
use crate::rig::{Rig, exists, mount_point, tool, unmount};

const IQN: &str = "iqn.2026-01.com.example:san";

fn export(rig: &Rig, path: &str) {
    rig.write("/etc/tgt/targets.conf", &format!("<target {IQN}>\nbacking-store {path}\n</target>\n"));
}

/// Starts a node, and mounts the disk of `san` on it.
fn start_with_mounted_disk(san: &Rig) -> Rig {
    let mut rig = Rig::new();
    rig.write("/etc/iscsi/initiatorname.iscsi", "InitiatorName=iqn.2026-01.com.example:node\n");
    rig.write(
        "/etc/lvm/lvm.conf",
        &format!("devices {{ scan = [\"{}\"] }}\n", rig.path("mnt/pvs").display()),
    );
    rig.start(&[]);

    run(&rig, &format!("iscsiadm -m discovery -t st -p 127.0.0.1:{}", san.port));
    run(&rig, "iscsiadm -m node -o update -n node.startup -v automatic");
    run(&rig, "iscsiadm -m node --login");

    let status = rig.json(&["status"]);
    let disk = status["attachments"][0]["path"].as_str().unwrap();
    tool("mkfs.ext4", &["-q", disk]);
    tool("mount", &[disk, mount_point(&rig).to_str().unwrap()]);
    rig
}

/// Puts a volume, a replica and a LUN on the mounted disk. Returns a further file there.
fn create_users(rig: &Rig) -> String {
    fs::create_dir(rig.path("mnt/pvs")).unwrap();
    rig.run(&["vgcreate", "data", &rig.image("mnt/pvs/a", 24)]);
    run(rig, "lvcreate -n home -L 4M data");

    let disk = rig.image("mnt/replica", 8);
    let hosts = ["alice", "bob"]
        .map(|host| format!("on {host} {{ address 127.0.0.1:{}; }}", reserve_port()))
        .concat();
    rig.write(
        "/etc/drbd.conf",
        &format!("resource r0 {{ device minor 0; disk {disk}; meta-disk internal; {hosts} }}\n"),
    );
    run(rig, "drbdadm -- --force create-md r0");
    run(rig, "drbdadm up r0");

    export(rig, &rig.image("mnt/lun", 4));
    run(rig, "reload");

    rig.image("mnt/attached", 4)
}

fn waiting_attachments(rig: &Rig) -> usize {
    let status = rig.json(&["status"]);
    status["attachments"].as_array().unwrap().iter().filter(|a| a["waiting"] == true).count()
}

#[test]
fn daemon_starts_without_its_imported_disk_and_restores_the_users_later_needs_root() {
    let mut san = Rig::new();
    export(&san, &san.image("lun", 96));
    san.start(&[]);

    let mut rig = start_with_mounted_disk(&san);
    let file = create_users(&rig);
    let attached = File::open(rig.run(&["attach", &file]).trim()).unwrap();

    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
    san.signal("STOP");
    rig.start(&[]);

    let states = (waiting_attachments(&rig), run(&rig, "drbdadm dstate r0"));
    san.signal("CONT");
    assert_eq!(states, (2, "Diskless/DUnknown\n".to_owned()), "{}", rig.log());

    let lun = format!("iscsi read iscsi://127.0.0.1:{}/{IQN}/1 {}", rig.port, rig.path("copy").display());
    wait_for_state("the attachments", || waiting_attachments(&rig), |waiting| *waiting == 0);
    wait_for("the volume", || exists(&rig.path("/dev/data/home")));
    wait_for("the replica", || run(&rig, "drbdadm dstate r0").starts_with("Inconsistent"));
    wait_for("the LUN", || try_run(&rig, &lun).status.success());

    drop(attached);
    rig.run(&["detach", &file]);
    for command in ["vgchange -an data", "drbdadm down r0", "tgt-admin --delete ALL --force"] {
        run(&rig, command);
    }
    unmount(rig.path("mnt").to_str().unwrap());
}
