//! Tests the block devices that active volumes and primary replicas get automatically.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use testkit::ports::reserve_port;
use testkit::wait::wait_for_value;

use crate::rig::{Rig, exists, mount_point, text, tool};

const IQN: &str = "iqn.2026-01.com.example:devices";
const MIB: u64 = 1 << 20;

pub fn run(rig: &Rig, line: &str) -> String {
    rig.run(&line.split(' ').collect::<Vec<_>>())
}

pub fn try_run(rig: &Rig, line: &str) -> Output {
    rig.try_run(&line.split(' ').collect::<Vec<_>>())
}

/// Starts a node with the volume group `auto-vg` and its volume `db`.
fn start(options: &[&str]) -> Rig {
    let mut rig = Rig::new();
    rig.write("disks/none", "");
    rig.write("/etc/tgt/targets.conf", "");
    rig.write("/etc/lvm/lvm.conf", &format!("devices {{ scan = [\"{}\"] }}\n", rig.path("disks").display()));
    rig.start(options);
    rig.run(&["vgcreate", "auto-vg", &rig.image("disks/a", 96)]);
    run(&rig, "lvcreate -n db -L 16M auto-vg");
    rig
}

/// The block device behind `name`. A daemon with its own root creates its links below that root.
pub fn device(rig: &Rig, name: &str) -> PathBuf {
    let device = fs::canonicalize(rig.path(name)).unwrap_or_else(|e| panic!("{name}: {e}\n{}", rig.log()));
    assert!(device.metadata().unwrap().file_type().is_block_device(), "{name}");
    device
}

fn size(device: &Path) -> u64 {
    File::open(device).unwrap().seek(SeekFrom::End(0)).unwrap()
}

fn is_read_only(device: &Path) -> bool {
    let flag = Path::new("/sys/class/block").join(device.file_name().unwrap()).join("ro");
    fs::read_to_string(flag).unwrap().trim() == "1"
}

fn add_lun(rig: &Rig, lun: u32, path: &str) {
    if lun == 1 {
        run(rig, &format!("tgtadm --mode target --op new --tid 1 -T {IQN}"));
    }
    run(rig, &format!("tgtadm --mode logicalunit --op new --tid 1 --lun {lun} -b {path}"));
}

#[test]
fn block_device_follows_its_volume_needs_root() {
    let rig = start(&[]);
    let first = device(&rig, "/dev/auto-vg/db");
    assert_eq!(device(&rig, "/dev/mapper/auto--vg-db"), first);
    assert!(!exists(Path::new("/dev/auto-vg")), "a daemon with its own root must not change the host's /dev");
    File::options().write(true).open(&first).unwrap().write_all(b"cached").unwrap();

    run(&rig, "lvextend -L 24M auto-vg/db");
    assert_eq!(size(&first), 24 * MIB);
    run(&rig, "lvrename auto-vg db home");
    assert_eq!(device(&rig, "/dev/mapper/auto--vg-home"), first);
    assert!(!exists(&rig.path("/dev/auto-vg/db")));
    run(&rig, "lvreduce -f --fs ignore -L 8M auto-vg/home");
    assert_eq!(size(&device(&rig, "/dev/auto-vg/home")), 8 * MIB);
    for (permission, expected) in [("r", true), ("rw", false)] {
        run(&rig, &format!("lvchange -p {permission} auto-vg/home"));
        assert_eq!(is_read_only(&device(&rig, "/dev/auto-vg/home")), expected);
    }

    run(&rig, "vgchange -an auto-vg");
    assert!(!exists(&rig.path("/dev/auto-vg")));
    run(&rig, "vgchange -ay auto-vg");
    assert!(fs::read(device(&rig, "/dev/auto-vg/home")).unwrap().starts_with(b"cached"));
    run(&rig, "lvremove -y auto-vg/home");
    assert_eq!(rig.json(&["status"])["attachments"], serde_json::json!([]));
}

#[test]
fn mount_in_another_namespace_blocks_deactivation_needs_root() {
    let rig = start(&[]);
    run(&rig, "lvcreate -n idle -L 4M auto-vg");

    let db = device(&rig, "/dev/auto-vg/db");
    tool("mkfs.ext4", &["-q", db.to_str().unwrap()]);

    let mut user = Command::new("unshare")
        .args(["-m", "sh", "-ec", "mount $0 $1; echo mounted; read line; echo $line >$1/file; umount $1"])
        .args([&db, &mount_point(&rig)])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    BufReader::new(user.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    assert_eq!(try_run(&rig, "vgchange -an auto-vg").status.code(), Some(5));

    run(&rig, "lvchange -ay auto-vg/idle");
    device(&rig, "/dev/auto-vg/idle");
    user.stdin.take().unwrap().write_all(b"still writable\n").unwrap();
    assert!(user.wait().unwrap().success());

    run(&rig, "vgchange -an auto-vg");
}

/// A descriptor that is in transit on a socket is not visible in /proc, like one in another PID namespace.
#[test]
fn invisible_user_blocks_detach_and_keeps_its_cached_writes_needs_root() {
    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

    let rig = start(&[]);
    let db = device(&rig, "/dev/auto-vg/db");
    let file = File::options().write(true).open(&db).unwrap();
    file.write_all_at(b"cached", 0).unwrap();

    let (sender, receiver) = std::os::unix::net::UnixStream::pair().unwrap();
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let fds = [std::os::fd::AsFd::as_fd(&file)];
    let mut control = SendAncillaryBuffer::new(&mut space);

    assert!(control.push(SendAncillaryMessage::ScmRights(&fds)));
    sendmsg(&sender, &[std::io::IoSlice::new(b"x")], &mut control, SendFlags::empty()).unwrap();
    drop(file);
    assert_eq!(try_run(&rig, "detach /dev/auto-vg/db").status.code(), Some(28));

    drop((sender, receiver));
    assert_eq!(size(&db), 16 * MIB, "the refused detach must not take effect at the last close");

    run(&rig, "lvchange -an auto-vg/db");
    run(&rig, "lvchange -ay auto-vg/db");
    assert!(fs::read(device(&rig, "/dev/auto-vg/db")).unwrap().starts_with(b"cached"));
}

#[test]
fn explicit_attachment_replaces_the_automatic_one_until_it_is_detached_needs_root() {
    let rig = start(&[]);
    let automatic = device(&rig, "/dev/auto-vg/db");
    assert_eq!(Path::new(run(&rig, "attach /dev/mapper/auto--vg-db").trim()), automatic);
    run(&rig, "detach /dev/auto-vg/db");
    let read_only = run(&rig, "attach --read-only /dev/auto-vg/db");
    assert!(is_read_only(Path::new(read_only.trim())));
    rig.run(&["detach", read_only.trim()]);
    assert!(!is_read_only(&device(&rig, "/dev/auto-vg/db")));

    run(&rig, "detach /dev/auto-vg/db");
    let status = run(&rig, "status");
    assert!(status.contains("`plinth attach /dev/auto-vg/db` creates one"), "{status}");
    assert!(!exists(&rig.path("/dev/auto-vg/db")));
    run(&rig, "lvchange -ay auto-vg/db");
    device(&rig, "/dev/auto-vg/db");
}

#[test]
fn idle_block_device_disappears_with_its_daemon_and_returns_needs_root() {
    let mut rig = start(&[]);
    add_lun(&rig, 1, "/dev/mapper/auto--vg-db");

    for signal in ["KILL", "TERM"] {
        rig.stop_with_signal(signal);
        let is_gone = || attach::orphaned_attachments(rig.root.root()).unwrap().is_empty();
        wait_for_value("the block device to be removed", || is_gone().then_some(()));
        assert!(!exists(&rig.path("/dev/auto-vg/db")));

        rig.start(&[]);
        wait_for_value("the block device", || exists(&rig.path("/dev/auto-vg/db")).then_some(()));

        let refused = text(&try_run(&rig, "lvchange -an auto-vg/db"));
        assert!(refused.contains(&format!("{IQN} LUN 1")), "{refused}");
    }
}

#[test]
fn loop_device_detached_by_another_program_is_replaced_needs_root() {
    let rig = start(&[]);
    let old = device(&rig, "/dev/auto-vg/db");
    File::options().write(true).open(&old).unwrap().write_all(b"db").unwrap();
    tool("losetup", &["-d", old.to_str().unwrap()]);

    // The next volume may get the number of the detached loop device.
    run(&rig, "lvcreate -n other -L 4M auto-vg");
    let is_back = || fs::read(rig.path("/dev/auto-vg/db")).is_ok_and(|data| data.starts_with(b"db"));
    wait_for_value("a new block device", || is_back().then_some(()));
    assert_eq!(size(&device(&rig, "/dev/auto-vg/other")), 4 * MIB);
}

#[test]
fn snapshots_and_split_images_include_cached_writes_needs_root() {
    let rig = start(&[]);
    rig.run(&["vgextend", "auto-vg", &rig.image("disks/b", 32)]);
    run(&rig, "lvcreate --type raid1 -m 1 --nosync -n raid -L 4M auto-vg");
    run(&rig, "lvcreate -T auto-vg/pool -L 4M -V 4M -n thin");

    for (origin, copy, command) in [
        ("db", "a", "lvcreate -s -L 4M"),
        ("thin", "b", "lvcreate -s -kn"),
        ("raid", "c", "lvconvert -y --splitmirrors 1"),
    ] {
        let file = File::options().write(true).open(device(&rig, &format!("/dev/auto-vg/{origin}"))).unwrap();
        file.write_all_at(b"cached", 0).unwrap();
        run(&rig, &format!("{command} -n {copy} auto-vg/{origin}"));

        let data = fs::read(device(&rig, &format!("/dev/auto-vg/{copy}"))).unwrap();
        assert!(data.starts_with(b"cached"), "{command}");
    }

    let file = File::options().write(true).open(device(&rig, "/dev/auto-vg/c")).unwrap();
    file.write_all_at(b"origin", 0).unwrap();
    run(&rig, "lvconvert -y -T --thinpool auto-vg/pool --originname d auto-vg/c");
    run(&rig, "lvchange -ay auto-vg/d");
    assert!(fs::read(device(&rig, "/dev/auto-vg/d")).unwrap().starts_with(b"origin"));
}

#[test]
fn merge_is_refused_while_the_origin_waits_for_its_daemon_needs_root() {
    let mut rig = start(&[]);
    run(&rig, "lvcreate -s -L 4M -n snap auto-vg/db");

    let user = File::options().write(true).open(device(&rig, "/dev/auto-vg/db")).unwrap();
    rig.stop_with_signal("TERM");

    let refused = try_run(&rig, "lvconvert --merge auto-vg/snap");
    rig.start(&[]);
    drop(user);
    assert_eq!(refused.status.code(), Some(5));
    assert!(text(&refused).contains("its users are waiting for the node daemon"), "{}", text(&refused));
}

#[test]
fn merge_is_deferred_only_for_local_users_outside_a_cluster_needs_root() {
    let rig = start(&[]);
    run(&rig, "lvcreate -s -L 4M -n snap auto-vg/db");

    let assert_refused = || {
        let refused = try_run(&rig, "lvconvert --merge auto-vg/snap");
        assert_eq!(refused.status.code(), Some(5));
        assert!(text(&refused).contains("cannot be deferred"), "{}", text(&refused));
    };

    add_lun(&rig, 1, "/dev/auto-vg/db");
    assert_refused();

    run(&rig, "tgtadm --mode logicalunit --op delete --tid 1 --lun 1");
    run(&rig, "lvchange -ay auto-vg/db");

    let _user = File::open(run(&rig, "attach /dev/auto-vg/db").trim()).unwrap();
    rig.write(ha_engine::cluster::CONF_PATH, "");
    assert_refused();

    fs::remove_file(rig.path(ha_engine::cluster::CONF_PATH)).unwrap();
    assert!(run(&rig, "lvconvert --merge auto-vg/snap").contains("will occur on next activation"));
}

#[test]
fn deferred_merge_is_cancelled_if_the_origin_could_fail_over_needs_root() {
    let rig = start(&[]);
    run(&rig, "lvcreate -s -L 4M -n db_snap auto-vg/db");
    run(&rig, "lvcreate -T auto-vg/pool -L 4M -V 4M -n thin");
    run(&rig, "lvcreate -s -kn -n thin_snap auto-vg/thin");

    let head = |name: &str| {
        let mut bytes = [0; 3];
        File::open(device(&rig, name)).unwrap().read_exact_at(&mut bytes, 0).unwrap();
        bytes
    };

    let is_reported = || text(&try_run(&rig, "status")).contains("its deferred merge was cancelled");
    for (origin, gets_lun) in [("/dev/auto-vg/db", true), ("/dev/auto-vg/thin", false)] {
        let user = File::options().write(true).open(device(&rig, origin)).unwrap();
        user.write_all_at(b"new", 0).and_then(|()| user.sync_all()).unwrap();
        assert!(
            run(&rig, &format!("lvconvert --merge {origin}_snap")).contains("will occur on next activation")
        );

        if gets_lun {
            add_lun(&rig, 1, origin);
        } else {
            rig.write(ha_engine::cluster::CONF_PATH, "");
        }

        wait_for_value("the cancellation", || is_reported().then_some(()));
        if gets_lun {
            run(&rig, "tgtadm --mode logicalunit --op delete --tid 1 --lun 1");
        } else {
            fs::remove_file(rig.path(ha_engine::cluster::CONF_PATH)).unwrap();
        }

        run(&rig, &format!("lvchange --refresh {origin}"));
        assert!(!is_reported());

        drop(user);
        run(&rig, "vgchange -an auto-vg");
        run(&rig, "vgchange -ay auto-vg");
        assert_eq!((head(origin), head(&format!("{origin}_snap"))), (*b"new", [0; 3]));
    }
}

#[test]
fn offline_merge_requires_deactivation_needs_root() {
    let mut rig = start(&[]);
    run(&rig, "lvcreate -s -L 4M -n snap auto-vg/db");
    run(&rig, "lvcreate -T auto-vg/pool -L 4M -V 4M -n thin");
    run(&rig, "lvcreate -s -kn -n copy auto-vg/thin");

    let can_merge = || try_run(&rig, "lvconvert -t --merge auto-vg/copy").status.success();
    wait_for_value("the pool to record its snapshot", || can_merge().then_some(()));
    rig.stop_with_signal("TERM");

    for (snapshot, active) in [("snap", "db"), ("copy", "thin"), ("copy", "copy")] {
        let refused = try_run(&rig, &format!("lvconvert --merge auto-vg/{snapshot}"));
        let advice = format!("lvchange -an auto-vg/{active}");
        assert_eq!(refused.status.code(), Some(5));
        assert!(text(&refused).contains(&advice), "{}", text(&refused));

        run(&rig, &advice);
    }

    run(&rig, "lvconvert --merge auto-vg/snap");
    run(&rig, "lvconvert --merge auto-vg/copy");
    rig.start(&[]);

    let status = text(&try_run(&rig, "status"));
    assert!(!status.contains("waiting to be reactivated"), "{status}");
}

#[test]
fn pv_with_active_volumes_cannot_be_opened_exclusively_needs_root() {
    use rustix::fs::{Mode, OFlags, open};

    let rig = start(&[]);
    let disks = rig.path("disks");
    rig.write("/etc/lvm/lvm.conf", &format!("devices {{ scan = [\"{}\"] scan_lvs = 1 }}\n", disks.display()));
    run(&rig, "vgcreate upper /dev/auto-vg/db");
    run(&rig, "lvcreate -n top -L 4M upper");

    let claim = || open(device(&rig, "/dev/auto-vg/db"), OFlags::EXCL, Mode::empty()).map(drop);
    assert_eq!(claim(), Err(rustix::io::Errno::BUSY));

    run(&rig, "vgchange -an upper");
    assert_eq!(claim(), Ok(()));
}

#[test]
fn mounted_gfs2_holds_its_block_device_until_it_is_closed_needs_root() {
    use rustix::fs::{Mode, OFlags, open};

    let rig = start(&[]);
    run(&rig, "lvextend -L 64M auto-vg/db");
    run(&rig, "mkfs.gfs2 -O -q -p lock_nolock -J 8 /dev/auto-vg/db");

    let at = mount_point(&rig).display().to_string();
    run(&rig, &format!("mount.gfs2 /dev/auto-vg/db {at}"));

    let claim = || open(device(&rig, "/dev/auto-vg/db"), OFlags::EXCL, Mode::empty()).map(drop);
    let while_mounted = claim();
    tool("cp", &["/etc/passwd", &at]);

    // Without its helper, umount returns before the daemon has closed the file system.
    tool("umount", &["--internal-only", "--lazy", &at]);
    run(&rig, "fsck.gfs2 -n /dev/auto-vg/db");
    assert_eq!((while_mounted, claim()), (Err(rustix::io::Errno::BUSY), Ok(())));
}

#[test]
fn mounted_gfs2_stays_in_use_after_a_rename_needs_root() {
    use rustix::fs::{Mode, OFlags, open};

    let rig = start(&[]);

    // The tools see the mounts of concurrent tests, so the name must be unique.
    run(&rig, "lvcreate -L 64M -n original auto-vg");
    run(&rig, "mkfs.gfs2 -O -q -p lock_nolock -J 8 /dev/auto-vg/original");

    let at = mount_point(&rig).display().to_string();
    run(&rig, &format!("mount.gfs2 /dev/auto-vg/original {at}"));
    run(&rig, "lvrename auto-vg original renamed");

    let claim = || open(device(&rig, "/dev/auto-vg/renamed"), OFlags::EXCL, Mode::empty()).map(drop);
    let while_mounted = claim();
    let mkfs = text(&try_run(&rig, "mkfs.gfs2 -O -q -p lock_nolock -J 8 /dev/auto-vg/renamed"));
    run(&rig, &format!("umount.fuse.gfs2 {at}"));
    assert!(mkfs.contains("in use by the GFS2 mount"), "{mkfs}");
    assert_eq!((while_mounted, claim()), (Err(rustix::io::Errno::BUSY), Ok(())));
}

#[test]
fn backing_disk_of_a_replica_stays_held_after_a_rename_needs_root() {
    use rustix::fs::{Mode, OFlags, open};

    let rig = start(&[]);
    let disk = device(&rig, "/dev/auto-vg/db");
    run(&rig, &format!("drbdmeta --force 0 v08 {} internal create-md", disk.display()));

    for line in ["new-resource r0", "new-minor r0 0 0", "attach 0 /dev/auto-vg/db /dev/auto-vg/db internal"] {
        run(&rig, &format!("drbdsetup {line}"));
    }

    run(&rig, "lvrename auto-vg db moved");
    let claim = || open(device(&rig, "/dev/auto-vg/moved"), OFlags::EXCL, Mode::empty()).map(drop);
    assert_eq!(claim(), Err(rustix::io::Errno::BUSY));
    assert_eq!(try_run(&rig, "lvremove -y auto-vg/moved").status.code(), Some(5));

    run(&rig, "drbdsetup down r0");
    wait_for_value("the release of the disk", || claim().ok());
}

#[test]
fn volume_of_a_lun_stays_in_use_after_a_rename() {
    let rig = start(&["--no-automatic-devices"]);
    add_lun(&rig, 1, "/dev/auto-vg/db");
    run(&rig, "lvrename auto-vg db old");

    let refused = text(&try_run(&rig, "lvremove -y auto-vg/old"));
    assert!(refused.contains(&format!("{IQN} LUN 1")), "{refused}");

    run(&rig, "lvcreate -n new -L 4M auto-vg");
    let refused = text(&try_run(&rig, "lvrename auto-vg new db"));
    assert!(refused.contains("has opened another volume under that name"), "{refused}");

    run(&rig, "tgtadm --mode logicalunit --op delete --tid 1 --lun 1");
    run(&rig, "lvrename auto-vg new db");
    add_lun(&rig, 2, "/dev/auto-vg/db");
    run(&rig, "lvremove -y auto-vg/old");
}

#[test]
fn explicit_attachment_of_a_backing_disk_is_held_needs_root() {
    use rustix::fs::{Mode, OFlags, open};
    for options in [&[][..], &["--no-automatic-devices"]] {
        let mut rig = start(options);
        let disk = run(&rig, "attach /dev/auto-vg/db");
        run(&rig, &format!("drbdmeta --force 0 v08 {} internal create-md", disk.trim()));

        for line in
            ["new-resource r0", "new-minor r0 0 0", "attach 0 /dev/auto-vg/db /dev/auto-vg/db internal"]
        {
            run(&rig, &format!("drbdsetup {line}"));
        }

        let claim = || open(device(&rig, "/dev/auto-vg/db"), OFlags::EXCL, Mode::empty()).map(drop);
        assert_eq!(claim(), Err(rustix::io::Errno::BUSY));

        run(&rig, "detach /dev/auto-vg/db");
        run(&rig, "attach /dev/auto-vg/db");
        assert_eq!(claim(), Err(rustix::io::Errno::BUSY));

        rig.stop_with_signal("TERM");
        assert_eq!(attach::orphaned_attachments(rig.root.root()).unwrap(), []);
    }
}

#[test]
fn returned_group_serves_its_luns_but_not_its_old_users_needs_root() {
    let rig = start(&[]);
    let other_host = Rig::new();
    for (host, id) in [(&rig, "one"), (&other_host, "two")] {
        let ids = format!("global {{ system_id_source = \"lvmlocal\" }} local {{ system_id = \"{id}\" }}");
        host.write(
            "/etc/lvm/lvm.conf",
            &format!("devices {{ scan = [\"{}\"] }} {ids}\n", rig.path("disks").display()),
        );
    }

    run(&rig, "vgchange -y --systemid one auto-vg");
    add_lun(&rig, 1, "/dev/auto-vg/db");
    run(&rig, "tgtadm --mode target --op bind --tid 1 -I ALL");

    let old_user = File::options().write(true).open(device(&rig, "/dev/auto-vg/db")).unwrap();

    // The daemon has locked its disk, so the other host changes a copy, and the test transfers the metadata.
    let disk = rig.path("disks/a");
    let copy = other_host.path("a");
    fs::copy(&disk, &copy).unwrap();

    for (owner, is_active) in [("two", false), ("one", true)] {
        let config = format!(
            "devices/scan=[\"{}\"] local/extra_system_ids=[\"one\"]",
            other_host.root.dir().display()
        );

        other_host.run(&["vgchange", "-y", "--config", &config, "--systemid", owner, "auto-vg"]);
        let mut metadata = vec![0; MIB as usize];
        File::open(&copy).unwrap().read_exact_at(&mut metadata, 0).unwrap();
        File::options().write(true).open(&disk).unwrap().write_all(&metadata).unwrap();
        wait_for_value("the change of owner", || {
            (exists(&rig.path("/dev/auto-vg/db")) == is_active).then_some(())
        });
    }

    assert!(old_user.write_all_at(&[1; 4096], 0).and_then(|()| old_user.sync_all()).is_err());
    assert_eq!(
        run(&rig, &format!("iscsi read iscsi://127.0.0.1:{}/{IQN}/1 - --length 512", rig.port)),
        "\0".repeat(512)
    );
}

#[test]
fn users_resume_after_offline_changes_unless_the_owner_has_changed_needs_root() {
    let mut rig = start(&[]);
    let ids =
        r#"global { system_id_source = "lvmlocal" } local { system_id = "one" extra_system_ids = ["two"] }"#;
    rig.write(
        "/etc/lvm/lvm.conf",
        &format!("devices {{ scan = [\"{}\"] }} {ids}\n", rig.path("disks").display()),
    );

    run(&rig, "vgchange -y --systemid one auto-vg");
    let other_host = Rig::new();
    other_host.write("/etc/lvm/lvm.conf", &fs::read_to_string(rig.path("/etc/lvm/lvm.conf")).unwrap());

    let user = File::options().write(true).open(device(&rig, "/dev/auto-vg/db")).unwrap();
    for (option, resumes) in [("--addtag", true), ("--systemid", false)] {
        rig.stop_with_signal("TERM");
        for value in ["two", "one"] {
            run(if resumes { &rig } else { &other_host }, &format!("vgchange -y {option} {value} auto-vg"));
        }

        rig.start(&[]);
        assert_eq!(user.write_all_at(&[1; 4096], 0).and_then(|()| user.sync_all()).is_ok(), resumes);

        wait_for_value("the block device", || fs::read(rig.path("/dev/auto-vg/db")).ok());
    }
}

#[test]
fn option_turns_automatic_block_devices_off() {
    let rig = start(&["--no-automatic-devices"]);
    assert_eq!(rig.json(&["status"])["attachments"], serde_json::json!([]));
    assert!(!exists(&rig.path("/dev/auto-vg/db")));
}

#[test]
fn primary_replica_has_a_block_device_under_all_its_names_needs_root() {
    let rig = start(&[]);
    let disk = rig.image("disk", 32);
    let ports = [reserve_port(), reserve_port()];
    let hosts = format!(
        "on alice {{ address 127.0.0.1:{}; }} on bob {{ address 127.0.0.1:{}; }}",
        ports[0], ports[1]
    );
    let volume = format!("volume 3 {{ device /dev/drbd_data minor 7; disk {disk}; meta-disk internal; }}");
    rig.write("/etc/drbd.conf", &format!("resource r0 {{ {volume} {hosts} }}\n"));
    run(&rig, "drbdadm -- --force create-md r0");
    run(&rig, "drbdadm up r0");
    assert!(!exists(&rig.path("/dev/drbd7")));
    run(&rig, "drbdadm primary --force r0");
    let by_disk = format!("/dev/drbd/by-disk{disk}");
    for name in ["/dev/drbd_data", "/dev/drbd/by-res/r0/3", &by_disk] {
        assert_eq!(device(&rig, name), device(&rig, "/dev/drbd7"));
    }
    let open = File::open(rig.path("/dev/drbd7")).unwrap();
    assert_eq!(try_run(&rig, "drbdadm secondary r0").status.code(), Some(11));
    drop(open);
    run(&rig, "drbdadm secondary r0");
    assert!(!exists(&rig.path("/dev/drbd7")) && !exists(&rig.path("/dev/drbd")));

    run(&rig, "drbdadm primary r0");
    run(&rig, "vgcreate upper /dev/drbd7");
    let pvs = run(&rig, "pvs --noheadings -o pv_name -S vg_name=upper");
    assert_eq!(pvs.trim(), "/dev/drbd7");
    run(&rig, "drbdadm down r0");
    assert!(!run(&rig, "devices").contains("drbd"));
}

#[test]
fn daemon_exits_while_it_writes_to_an_image_on_its_own_device_needs_root() {
    let mut rig = start(&[]);
    let disk = device(&rig, "/dev/auto-vg/db");
    let mount = mount_point(&rig);
    let disk = disk.to_str().unwrap();
    let mount = mount.to_str().unwrap();

    tool("mkfs.ext4", &["-q", "-F", disk]);
    tool("mount", &[disk, mount]);

    let image = format!("{mount}/image");
    let source = rig.path("source");
    File::create(&image).unwrap().set_len(4 * MIB).unwrap();
    fs::write(&source, vec![1; 4 * MIB as usize]).unwrap();

    for signal in ["TERM", "KILL"] {
        rig.write("/etc/tgt/targets.conf", &format!("<target {IQN}>\nbacking-store {image}\n</target>\n"));
        run(&rig, "tgt-admin -e");

        let url = format!("iscsi://127.0.0.1:{}/{IQN}/1", rig.port);
        let mut write = rig.command(&["iscsi", "write", &url, source.to_str().unwrap()]);
        assert!(write.output().unwrap().status.success());

        let mut writer = Command::new("sh");
        writer.args(["-c", "while \"$@\"; do :; done", "sh"]).arg(write.get_program()).args(write.get_args());

        let mut writer = writer.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn().unwrap();
        let modified = || fs::metadata(&image).unwrap().modified().unwrap();
        let before = modified();
        wait_for_value("another write", || (modified() != before).then_some(()));

        let code = rig.stop_with_signal(signal);
        tool("kill", &["-KILL", "--", &format!("-{}", writer.id())]);
        writer.wait().unwrap();
        rig.start(&[]);

        if signal == "TERM" {
            assert_eq!(code, Some(0), "{}", rig.log());
            File::create(format!("{mount}/later")).unwrap().sync_all().unwrap();
        }
    }

    rig.stop_with_signal("TERM");
    rig.write("/etc/tgt/targets.conf", "");
    rig.start(&[]);
    tool("umount", &[mount]);
}

#[test]
fn name_does_not_pass_to_another_volume_across_a_restart_needs_root() {
    let mut rig = start(&[]);
    let other_host = Rig::new();
    other_host.write("/etc/lvm/lvm.conf", &fs::read_to_string(rig.path("/etc/lvm/lvm.conf")).unwrap());
    run(&rig, "lvcreate -n lun -L 4M auto-vg");
    run(&rig, "lvcreate -n new -L 4M auto-vg");
    add_lun(&rig, 1, "/dev/auto-vg/lun");
    run(&rig, "lvrename auto-vg lun renamed");

    let user = File::options().write(true).open(device(&rig, "/dev/auto-vg/db")).unwrap();
    rig.stop_with_signal("TERM");
    run(&other_host, "lvrename auto-vg db old");
    run(&other_host, "lvrename auto-vg new db");
    rig.start(&[]);
    assert!(user.write_all_at(&[1; 4096], 0).and_then(|()| user.sync_all()).is_err());
    assert_eq!(
        wait_for_value("the block device", || fs::read(rig.path("/dev/auto-vg/db")).ok())[..4096],
        [0; 4096]
    );

    let refused = text(&try_run(&rig, "lvrename auto-vg db lun"));
    assert!(refused.contains("has opened another volume under that name"), "{refused}");

    rig.stop_with_signal("TERM");
    run(&other_host, "lvrename auto-vg db lun");
    rig.start(&[]);
    assert_eq!(run(&rig, "lvs --noheadings -o lv_active auto-vg/lun").trim(), "");
}

#[test]
fn lun_keeps_its_name_through_a_link_and_an_offline_deactivation_needs_root() {
    let mut rig = start(&[]);
    let refuses_name = |rig: &Rig, name: &str| {
        let refused = text(&try_run(rig, &format!("lvrename auto-vg new {name}")));
        assert!(refused.contains("has opened another volume under that name"), "{refused}");
    };

    run(&rig, "lvcreate -n linked -L 4M auto-vg");
    run(&rig, "lvcreate -n new -L 4M auto-vg");
    std::os::unix::fs::symlink("dev/auto-vg/linked", rig.path("link")).unwrap();
    add_lun(&rig, 1, "/dev/auto-vg/db");
    add_lun(&rig, 2, rig.path("link").to_str().unwrap());
    run(&rig, "lvrename auto-vg linked renamed");
    refuses_name(&rig, "linked");
    run(&rig, "tgtadm --mode logicalunit --op delete --tid 1 --lun 2");
    rig.stop_with_signal("TERM");
    run(&rig, "lvchange -an auto-vg/db");
    run(&rig, "lvrename auto-vg db old");
    rig.start(&[]);
    refuses_name(&rig, "db");
}

#[test]
fn volume_on_a_pv_without_metadata_is_fenced_only_after_a_takeover_needs_root() {
    let rig = start(&[]);
    let conf = fs::read_to_string(rig.path("/etc/lvm/lvm.conf")).unwrap();
    rig.write(
        "/etc/lvm/lvm.conf",
        &(conf + r#"global { system_id_source = "lvmlocal" } local { system_id = "one" }"#),
    );
    let [first, second] = ["disks/b", "disks/c"].map(|name| rig.image(name, 32));
    run(&rig, &format!("pvcreate --metadatacopies 0 {second}"));
    run(&rig, &format!("vgcreate owned {first} {second}"));
    run(&rig, &format!("lvcreate -n a -L 4M owned {second}"));
    let user = File::options().write(true).open(device(&rig, "/dev/owned/a")).unwrap();
    // Each activation checks the ownership.
    run(&rig, "lvchange -ay owned/a");
    user.write_all_at(&[1; 4096], 0).and_then(|()| user.sync_all()).unwrap();
    assert!(!rig.log().contains("no longer owns"), "{}", rig.log());

    // The metadata reappears under another name, with a new owner. The other host changes copies, because the daemon locks its disk.
    let other_host = Rig::new();
    let conf = format!("devices {{ scan = [\"{}\"] }}", other_host.root.dir().display());
    let ids =
        r#"global { system_id_source = "lvmlocal" } local { system_id = "two" extra_system_ids = ["one"] }"#;
    other_host.write("/etc/lvm/lvm.conf", &format!("{conf} {ids}"));
    fs::rename(first, other_host.path("b")).unwrap();
    fs::copy(second, other_host.path("c")).unwrap();
    run(&other_host, "vgchange -y --systemid two owned");
    fs::rename(other_host.path("b"), rig.path("disks/renamed")).unwrap();
    wait_for_value("the fence", || (!exists(&rig.path("/dev/owned/a"))).then_some(()));
    assert!(user.write_all_at(&[1; 4096], 0).and_then(|()| user.sync_all()).is_err());
}
