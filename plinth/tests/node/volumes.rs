//! Tests logical volumes that are created with the lvm2 commands, used for LUNs and file systems, and changed while in use.

use std::os::unix::fs::FileExt;

use testkit::loop_device::LoopDevice;
use testkit::wait::wait_for_value;

use crate::rig::{Rig, mount_point, text, tool, unmount};

const IQN: &str = "iqn.2026-01.com.example:volumes";

/// Starts a node with a volume group `vgx` on two files.
fn start() -> (Rig, [String; 2]) {
    let mut rig = Rig::new();
    rig.write("disks/none", "");

    let disks = ["disks/a", "disks/b"].map(|name| rig.image(name, 96));
    let dir = rig.path("disks");
    rig.write("/etc/lvm/lvm.conf", &format!("devices {{ scan = [\"{}\"] }}\n", dir.display()));
    rig.start(&["--engines", "target"]);
    rig.run(&["pvcreate", &disks[0], &disks[1]]);
    rig.run(&["vgcreate", "vgx", &disks[0], &disks[1]]);
    (rig, disks)
}

#[test]
fn file_system_stays_mounted_through_pvmove_and_daemon_kill_needs_root() {
    let (mut rig, disks) = start();
    rig.run(&["lvcreate", "-n", "data", "-L", "40M", "vgx", &disks[0]]);
    let device = rig.run(&["attach", "/dev/vgx/data"]);
    let device = device.trim();
    let mount = mount_point(&rig);
    let mount = mount.to_str().unwrap();
    tool("mkfs.ext4", &["-q", "-F", device]);
    tool("mount", &[device, mount]);
    tool("dd", &["if=/dev/urandom", &format!("of={mount}/before"), "bs=1M", "count=16"]);
    tool("cp", &[&format!("{mount}/before"), rig.path("before").to_str().unwrap()]);
    let busy = rig.try_run(&["lvchange", "-an", "vgx/data"]);
    assert!(!busy.status.success() && text(&busy).contains("is mounted at"), "{}", text(&busy));

    rig.run(&["pvmove", "-b", &disks[0], &disks[1]]);
    rig.stop_with_signal("KILL");
    rig.start(&["--engines", "target"]);
    let used_space = || rig.run(&["pvs", "--noheadings", "-o", "pv_used", &disks[0]]);
    wait_for_value("the resumed move to finish", || (used_space().trim() == "0").then_some(()));
    tool("cmp", &[&format!("{mount}/before"), rig.path("before").to_str().unwrap()]);
    tool("dd", &["if=/dev/urandom", &format!("of={mount}/after"), "bs=1M", "count=4", "conv=fsync"]);
    let status = rig.json(&["status"]);
    assert!(
        status["more"]["Volumes"][0].as_str().unwrap().starts_with("/dev/vgx/data, used by /dev/"),
        "{status}"
    );

    unmount(mount);
    tool("fsck.ext4", &["-f", "-n", device]);
    // A volume that is attached but unused does not block deactivation.
    rig.run(&["lvchange", "-an", "vgx/data"]);
    assert_eq!(rig.json(&["status"])["attachments"].as_array().unwrap().len(), 0);
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn idle_volume_attached_by_mapper_name_releases_moved_pv_needs_root() {
    let (mut rig, disks) = start();
    rig.run(&["lvcreate", "-n", "at-rest", "-L", "4M", "vgx", &disks[0]]);

    let device = rig.run(&["attach", "/dev/mapper/vgx-at--rest"]);
    for name in ["/dev/vgx/at-rest", "/dev/mapper/vgx-at--rest"] {
        assert_eq!(rig.run(&["attach", name]), device);
    }

    let deps = || rig.run(&["dmsetup", "deps", "-o", "blkdevname", "vgx-at--rest"]);
    assert_eq!(deps(), "1 dependencies\t: (a)\n");

    let is_free = || std::fs::File::open(&disks[0]).unwrap().try_lock().is_ok();
    assert!(!is_free());

    rig.run(&["pvmove", &disks[0], &disks[1]]);
    assert_eq!(deps(), "1 dependencies\t: (b)\n");

    wait_for_value("the old disk to be unlocked", || is_free().then_some(()));
    rig.run(&["detach", "/dev/mapper/vgx-at--rest"]);
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn reads_from_a_block_device_see_what_another_host_wrote_needs_root_needs_losetup() {
    const FIRST_EXTENT: u64 = 1 << 20;

    let mut rig = Rig::new();
    let image = rig.image("lun", 32);
    let disk = LoopDevice::attach(&image, &[]).unwrap();

    rig.write(
        "/etc/lvm/lvm.conf",
        &format!("devices {{ filter = [\"a|^{}$|\", \"r|.*|\"] }}\n", disk.path()),
    );
    rig.start(&["--engines", "target"]);

    let check = |name: &str, offset: u64| {
        let device = rig.run(&["attach", name]);
        let copy = rig.path("copy");

        for byte in [1, 2] {
            let other_host = std::fs::File::options().write(true).open(&image).unwrap();
            other_host.write_all_at(&[byte; 4096], FIRST_EXTENT).unwrap();

            let from = format!("if={}", device.trim());
            let to = format!("of={}", copy.display());
            let skip = format!("skip={}", offset / 4096);
            tool("dd", &[&from, &to, &skip, "bs=4096", "count=1", "iflag=direct"]);
            assert!(std::fs::read(&copy).unwrap() == [byte; 4096], "{name} returned stale data");
        }

        rig.run(&["detach", name]);
    };

    rig.run(&["vgcreate", "vgx", disk.path()]);
    rig.run(&["lvcreate", "-n", "data", "-L", "4M", "vgx"]);
    check("/dev/vgx/data", 0);
    rig.run(&["vgchange", "-an", "vgx"]);

    let is_free = || rig.try_run(&["attach", disk.path()]).status.success();
    wait_for_value("the PV is closed", || is_free().then_some(()));
    check(disk.path(), FIRST_EXTENT);
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn lun_reopens_its_volume_after_restart() {
    let (mut rig, _) = start();
    rig.run(&["lvcreate", "--type", "raid1", "-m", "1", "-n", "unit", "-L", "16M", "vgx"]);
    rig.run(&["tgtadm", "--mode", "target", "--op", "new", "--tid", "1", "-T", IQN]);

    rig.run(&[
        "tgtadm",
        "--mode",
        "logicalunit",
        "--op",
        "new",
        "--tid",
        "1",
        "--lun",
        "1",
        "-b",
        "/dev/vgx/unit",
    ]);

    let busy = rig.try_run(&["vgchange", "-an", "vgx"]);
    assert!(!busy.status.success() && text(&busy).contains(&format!("{IQN} LUN 1")), "{}", text(&busy));

    for signal in ["KILL", "TERM"] {
        rig.stop_with_signal(signal);
        rig.start(&["--engines", "target"]);
        let unit = || rig.json(&["status"])["target"]["targets"][0]["units"][0].clone();
        wait_for_value("the LUN to come online", || (unit()["missing"] == false).then_some(()));
    }

    rig.run(&["lvextend", "-L", "24M", "vgx/unit"]);
    let synced = || rig.run(&["lvs", "--noheadings", "-o", "copy_percent", "vgx/unit"]);
    wait_for_value("the images to sync", || (synced().trim() == "100.00").then_some(()));
    rig.run(&["tgtadm", "--mode", "logicalunit", "--op", "delete", "--tid", "1", "--lun", "1"]);
    rig.run(&["lvremove", "-y", "vgx/unit"]);
    assert_eq!(rig.json(&["status"])["more"]["Volumes"], serde_json::Value::Null);
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn gfs2_tools_work_on_attached_or_detached_unused_volume_needs_root() {
    let (mut rig, _) = start();
    rig.run(&["lvcreate", "-n", "shared", "-L", "40M", "vgx"]);
    rig.run(&["mkfs.gfs2", "-O", "-t", "c:f", "/dev/vgx/shared"]);
    assert!(rig.run(&["tunegfs2", "-l", "/dev/vgx/shared"]).ends_with("Lock table: c:f\n"));

    let device = rig.run(&["attach", "/dev/vgx/shared"]);
    rig.run(&["tunegfs2", "-L", "c:g", device.trim()]);
    rig.run(&["fsck.gfs2", "-n", "/dev/vgx/shared"]);

    let exclusive = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::EXCL | rustix::fs::OFlags::CLOEXEC;
    let user = rustix::fs::open(device.trim(), exclusive, rustix::fs::Mode::empty()).unwrap();
    let busy = rig.try_run(&["fsck.gfs2", "-y", "/dev/vgx/shared"]);
    assert!(busy.status.code() == Some(8) && text(&busy).contains("busy"), "{}", text(&busy));

    drop(user);
    wait_for_value("the detach to succeed", || {
        rig.try_run(&["detach", "/dev/vgx/shared"]).status.success().then_some(())
    });
    assert_eq!(rig.run(&["gfs2_edit", "-p", "sb", "field", "sb_locktable", "/dev/vgx/shared"]), "c:g\n");

    rig.run(&["tgtadm", "--mode", "target", "--op", "new", "--tid", "1", "-T", IQN]);
    let unit = [
        "tgtadm",
        "--mode",
        "logicalunit",
        "--op",
        "new",
        "--tid",
        "1",
        "--lun",
        "1",
        "-b",
        "/dev/vgx/shared",
    ];

    rig.run(&unit);
    let busy = rig.try_run(&["mkfs.gfs2", "-O", "-t", "c:f", "/dev/vgx/shared"]);
    assert!(!busy.status.success() && text(&busy).contains(&format!("{IQN} LUN 1")), "{}", text(&busy));
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn commands_do_not_reach_an_active_group_with_the_same_name() {
    let (rig, disks) = start();
    rig.run(&["lvcreate", "-n", "data", "-L", "4M", "vgx", &disks[0]]);
    rig.run(&["lvcreate", "-n", "busy", "-L", "4M", "vgx"]);

    let first = std::fs::File::options().read(true).write(true).open(&disks[0]).unwrap();
    first.write_all_at(b"precious", 1 << 20).unwrap();

    let other = rig.image("disks/other", 32);
    let run = |line: &str| {
        rig.try_run(&[&line.split(' ').collect::<Vec<_>>()[..], &["--devices", &other]].concat())
    };

    for (line, succeeds) in [
        (format!("vgcreate vgx {other}").as_str(), true),
        ("lvcreate -y -n data -L 4M vgx", false),
        ("lvcreate -an -n data -L 4M vgx", true),
        ("lvchange -ay vgx/data", false),
        ("lvchange -an vgx/data", true),
        ("vgrename vgx vgy", true),
        ("lvchange -ay vgy/data", true),
        ("vgrename vgy vgx", false),
    ] {
        let output = run(line);
        assert_eq!(output.status.success(), succeeds, "{line}: {}", text(&output));
    }

    let mut start = [0; 8];
    first.read_exact_at(&mut start, 1 << 20).unwrap();
    assert_eq!(&start, b"precious");
    assert_eq!(rig.run(&["lvs", "--noheadings", "-o", "lv_active", "vgx/data"]).trim(), "active");
}

#[test]
fn inactive_pool_creates_a_snapshot_immediately_and_stays_inactive() {
    let (rig, _) = start();
    rig.run(&["lvcreate", "-T", "-L", "16M", "-V", "8M", "-n", "thin", "vgx/pool"]);
    rig.run(&["vgchange", "-an", "vgx"]);
    rig.run(&["lvcreate", "-s", "-n", "snap", "vgx/thin"]);
    assert!(!rig.root.text("/etc/lvm/backup/vgx").contains("message1"));
    assert_eq!(rig.run(&["lvs", "--noheadings", "-o", "lv_active", "vgx"]).trim(), "");

    rig.run(&["lvchange", "-K", "-ay", "vgx/snap"]);
}

#[test]
fn tgt_service_autoactivates_only_the_volumes_of_its_luns_needs_root() {
    let (mut rig, _) = start();
    for name in ["lun", "manual", "other"] {
        rig.run(&["lvcreate", "-n", name, "-L", "4M", "vgx"]);
    }
    rig.run(&["lvchange", "--setautoactivation", "n", "vgx/manual"]);

    let stores = "backing-store /dev/vgx/lun\nbacking-store /dev/mapper/vgx-manual\n";
    rig.write("/etc/tgt/targets.conf", &format!("<target {IQN}>\n{stores}</target>\n"));
    rig.run(&["reload"]);

    // A reboot empties /run.
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
    std::fs::remove_dir_all(rig.path("run")).unwrap();
    rig.start(&[]);

    let status = || text(&rig.try_run(&["status"]));
    wait_for_value("the advice", || status().contains("`lvchange -ay vgx/lun`").then_some(()));

    rig.run(&["init-script", "tgt", "start"]);
    wait_for_value("the LUN", || (!status().contains("/dev/vgx/lun is missing")).then_some(()));
    assert!(status().contains("`lvchange -ay vgx/manual`"), "{}", status());

    let active = rig.run(&["lvs", "--noheadings", "-o", "lv_name", "-S", "lv_active=active"]);
    assert_eq!(active.trim(), "lun");
}
