//! Tests the resize of a replica that the cluster guards, while a volume on it backs a LUN.

use std::fs::File;
use std::os::unix::fs::FileExt;

use testkit::ports::reserve_port;
use testkit::wait::wait_for;

use crate::devices::{run, try_run};
use crate::rig::{Rig, node_address};
use crate::split_brain::{drbdadm, wait_for_status};

/// A primary, its peer and an initiator.
fn guarded_replica() -> [Rig; 3] {
    let port = reserve_port();
    let replication_port = reserve_port();
    let mut rigs = crate::fenced::cluster(port, None);
    rigs[1].host = "bob";

    let section = |rig: &Rig, id| {
        let disk = rig.image("disk.img", 64);
        format!("on {} {{ disk {disk}; address {}:{replication_port}; }}\n", rig.host, node_address(port, id))
    };
    let hosts = section(&rigs[0], 1) + &section(&rigs[1], 2);
    let conf = format!(
        "global {{ disable-ip-verification; }}
         resource r0 {{ device minor 0; meta-disk internal; disk {{ fencing resource-and-stonith; }} {hosts} }}"
    );

    for rig in &rigs[..2] {
        rig.write("/etc/drbd.conf", &conf);
        drbdadm(rig, "-- --force create-md r0");
        drbdadm(rig, "up r0");
    }

    wait_for_status(&rigs[0], "peer-disk:Inconsistent");
    drbdadm(&rigs[0], "-- --clear-bitmap new-current-uuid r0");
    wait_for("the promotion", || try_run(&rigs[0], "drbdadm primary r0").status.success());
    rigs
}

#[test]
fn lun_on_a_thin_volume_survives_a_resize_needs_root() {
    let [alice, bob, client] = guarded_replica();
    alice.write("disks/none", "");
    alice.write(
        "/etc/lvm/lvm.conf",
        &format!("devices {{ scan = [\"{}\"] }}\n", alice.path("disks").display()),
    );
    run(&alice, "vgcreate -y grown /dev/drbd0");
    run(&alice, "lvcreate -T grown/pool -L 8M -V 8M -n thin");
    alice.write(
        "/etc/tgt/targets.conf",
        "<target iqn.2026-01.com.example:t>\nbacking-store /dev/grown/thin\n</target>\n",
    );
    run(&alice, "reload");

    run(&client, &format!("iscsiadm -m discovery -t st -p 127.0.0.1:{} --login", alice.port));
    let path = client.json(&["status"])["attachments"][0]["path"].as_str().unwrap().to_owned();
    let disk = File::options().write(true).open(path).unwrap();
    let write = || disk.write_all_at(&[1; 4096], 0).and_then(|()| disk.sync_all()).unwrap();
    write();

    for rig in [&alice, &bob] {
        File::options().write(true).open(rig.path("disk.img")).unwrap().set_len(68 << 20).unwrap();
    }
    drbdadm(&alice, "resize r0");
    write();

    assert!(!alice.log().contains("the PV was demoted"), "the resize has interrupted the volume");
    wait_for("the PV to grow", || run(&alice, "pvs -o dev_size --units m").contains("67."));

    drop(disk);
    run(&client, "iscsiadm -m node --logout");
}
