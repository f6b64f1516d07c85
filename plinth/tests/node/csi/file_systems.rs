//! Tests how the driver formats, checks and recovers file systems.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Command;

use pool_csi::messages::{
    CreateVolume, MountVolume, NodePublish, NodeStage, VolumeCapability, VolumeEntry, VolumePath, VolumeStats,
};

use super::{
    Driver, FAILED_PRECONDITION, NODE, READ_ONLY_MANY, READ_WRITE_ONCE, UNAVAILABLE, capability, mib, secrets,
};

fn sh(script: &str) {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A volume that is attached to the node, with kubelet's directory for it.
struct Attached {
    stage: NodeStage,
    directory: String,
}

impl Drop for Attached {
    fn drop(&mut self) {
        sh(&format!("umount --recursive {0}.peer {0} || umount --recursive {0}", self.directory));
    }
}

impl Attached {
    /// Mounts in the directory propagate to `DIRECTORY.peer`, as they do from the driver's container to the node.
    fn new(driver: &Driver, id: &str, mode: i32) -> Attached {
        let directory = driver.rig.path(&id.replace('/', "-")).to_str().unwrap().to_owned();
        sh(&format!(
            "d={directory}; mkdir -p $d $d.peer; mount -t tmpfs tmpfs $d; mount --make-shared $d; mount --bind $d $d.peer"
        ));

        let stage = NodeStage {
            volume_id: id.into(),
            publish_context: driver.attach(id, NODE, capability(false, mode)).unwrap(),
            staging_path: format!("{directory}/staging"),
            volume_capability: Some(capability(false, mode)),
            secrets: secrets(),
        };
        Attached { stage, directory }
    }

    fn path(&self, name: &str) -> VolumePath {
        VolumePath { volume_id: self.stage.volume_id.clone(), path: format!("{}/{name}", self.directory) }
    }

    fn stage(&self, driver: &Driver) -> Result<(), u8> {
        driver.run("Node/NodeStageVolume", &self.stage)
    }

    /// Returns the pod's path on the node.
    fn publish(&self, driver: &Driver, pod: &str, readonly: bool) -> Result<String, u8> {
        let NodeStage { volume_id, publish_context, staging_path, volume_capability, .. } =
            self.stage.clone();
        let target_path = self.path(pod).path;
        let request = NodePublish {
            volume_id,
            publish_context,
            staging_path,
            target_path,
            volume_capability,
            readonly,
        };

        driver.run("Node/NodePublishVolume", &request).map(|()| format!("{}.peer/{pod}", self.directory))
    }

    fn unpublish(&self, driver: &Driver, pod: &str) {
        driver.run("Node/NodeUnpublishVolume", &self.path(pod)).unwrap();
    }

    fn is_abnormal(&self, driver: &Driver, pod: &str) -> bool {
        let stats: VolumeStats = driver.call("Node/NodeGetVolumeStats", &self.path(pod)).unwrap();
        assert!(!stats.usage.is_empty());
        stats.condition.unwrap().abnormal
    }

    fn detach(self, driver: &Driver) {
        driver.run("Node/NodeUnstageVolume", &self.path("staging")).unwrap();
        fs::remove_dir(&self.stage.staging_path).expect("kubelet needs an empty staging directory");
        driver.detach(&self.stage.volume_id, NODE);
    }
}

fn new_volume(driver: &Driver, name: &str) -> String {
    driver.create(name, capability(false, READ_WRITE_ONCE), None).unwrap()
}

/// Runs `script` instead of a program, once. `$device` is its last argument.
fn replace_program(driver: &Driver, name: &str, script: &str) {
    let path = format!("/bin/{name}");
    driver.rig.write(&path, &format!("#!/bin/sh -e\nrm $0\nfor device; do :; done\n{script}\n"));
    fs::set_permissions(driver.rig.path(&path), fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn volume_with_a_zeroed_start_is_not_formatted_needs_root() {
    let driver = Driver::start();
    let id = new_volume(&driver, "v");
    driver
        .with_volume(&id, false, |path| fs::write(format!("{path}/file"), "record ".repeat(1 << 19)))
        .unwrap()
        .unwrap();

    let zero_start = |path: &str| File::options().write(true).open(path)?.write_all_at(&vec![0; 1 << 20], 0);
    driver.with_volume(&id, true, zero_start).unwrap().unwrap();
    let before = driver.with_volume(&id, true, |path| fs::read(path).unwrap()).unwrap();

    assert_eq!(driver.with_volume(&id, false, |_| ()), Err(FAILED_PRECONDITION));
    assert!(driver.with_volume(&id, true, |path| fs::read(path).unwrap()).unwrap() == before);
}

#[test]
fn interrupted_mkfs_is_finished_by_the_next_attempt_needs_root() {
    let mut driver = Driver::start();
    let lose_superblock = "dd if=/dev/zero of=$device bs=4k count=1 conv=fsync";

    for (name, step) in [("incomplete", lose_superblock), ("complete", "")] {
        let id = new_volume(&driver, name);
        let volume = Attached::new(&driver, &id, READ_WRITE_ONCE);
        replace_program(&driver, "mkfs.ext4", &format!("mkfs.ext4 \"$@\"\n{step}\nkill -KILL $PPID"));
        assert_eq!(volume.stage(&driver), Err(UNAVAILABLE), "{name}");

        driver.restart(&[]);
        volume.detach(&driver);
        driver.with_volume(&id, false, |path| fs::write(format!("{path}/file"), "data")).unwrap().unwrap();

        // Once a pod has had the volume, a missing superblock is damage.
        driver.with_volume(&id, true, |device| sh(&format!("device={device}; {lose_superblock}"))).unwrap();
        assert_eq!(driver.with_volume(&id, false, |_| ()), Err(FAILED_PRECONDITION), "{name}");
    }
}

#[test]
fn damaged_ext4_is_repaired_or_refused_needs_root() {
    let driver = Driver::start();
    let id = new_volume(&driver, "v");
    let data = vec![7; 2 << 20];
    driver.with_volume(&id, false, |path| fs::write(format!("{path}/file"), &data)).unwrap().unwrap();

    let damage = |commands: &str| {
        let edit =
            |device: &str| sh(&format!("printf '{commands}\\nssv state 3\\n' | debugfs -w -f - {device}"));
        driver.with_volume(&id, true, edit).unwrap();
    };

    // The bitmap lists the file's blocks as free.
    damage("kill_file file\\nseti file\\nsif file dtime 0");
    let after_filling = driver.with_volume(&id, false, |path| {
        sh(&format!("! dd if=/dev/zero of={path}/filler bs=64k conv=fsync"));
        fs::read(format!("{path}/file")).unwrap()
    });
    assert!(after_filling.unwrap() == data);

    damage("clri <2>");
    assert_eq!(driver.with_volume(&id, false, |_| ()), Err(FAILED_PRECONDITION));
}

#[test]
fn aborted_mount_is_reported_and_replaced_once_its_pods_have_gone_needs_root() {
    let driver = Driver::start();
    let volume = Attached::new(&driver, &new_volume(&driver, "v"), READ_WRITE_ONCE);
    volume.stage(&driver).unwrap();

    let path = volume.publish(&driver, "old", true).unwrap();
    assert!(File::create(format!("{path}/file")).is_err(), "a read-only path is writable on the node");
    assert!(!volume.is_abnormal(&driver, "old"));

    sh(&format!("mount -o remount,abort {}", volume.stage.staging_path));
    assert!(volume.is_abnormal(&driver, "old"));
    assert_eq!(volume.publish(&driver, "new", false), Err(FAILED_PRECONDITION));
    volume.unpublish(&driver, "old");

    replace_program(&driver, "e2fsck", "exit 8");
    assert_eq!(volume.publish(&driver, "new", false), Err(FAILED_PRECONDITION));

    let path = volume.publish(&driver, "new", false).unwrap();
    fs::write(format!("{path}/file"), "data").unwrap();
    assert!(!volume.is_abnormal(&driver, "new"));

    volume.unpublish(&driver, "new");
    volume.detach(&driver);
}

#[test]
fn outdated_mount_is_replaced_once_its_pods_have_gone_needs_root() {
    let driver = Driver::start();
    let id = new_volume(&driver, "v");
    let mut volume = Attached::new(&driver, &id, READ_WRITE_ONCE);
    volume.stage(&driver).unwrap();
    let path = volume.publish(&driver, "old", false).unwrap();
    sh(&format!("echo synced >{path}/file; sync -f {path}"));

    driver.detach(&id, NODE);
    volume.stage.publish_context = driver.attach(&id, NODE, capability(false, READ_WRITE_ONCE)).unwrap();
    assert_eq!(volume.publish(&driver, "new", false), Err(FAILED_PRECONDITION));

    volume.unpublish(&driver, "old");
    let path = volume.publish(&driver, "new", false).unwrap();
    sh(&format!("grep synced {path}/file; dd if={path}/file of={path}/copy conv=fsync"));

    volume.unpublish(&driver, "new");
    volume.detach(&driver);
}

#[test]
fn blank_read_only_volume_is_refused_needs_root() {
    let driver = Driver::start();
    let volume = Attached::new(&driver, &new_volume(&driver, "v"), READ_ONLY_MANY);

    assert_eq!(volume.stage(&driver), Err(FAILED_PRECONDITION));
    volume.detach(&driver);
}

#[test]
fn snapshot_of_a_mounted_file_system_is_readable_as_read_only_many_needs_root() {
    let driver = Driver::start();
    let id = new_volume(&driver, "v");
    let snapshot = driver.with_volume(&id, false, |path| {
        let mut file = File::create(format!("{path}/file")).unwrap();
        file.write_all(b"synced").and_then(|()| file.sync_all()).unwrap();
        driver.snapshot(&id)
    });

    let copy = driver.create("copy", capability(false, READ_ONLY_MANY), snapshot.unwrap()).unwrap();
    let volumes = || driver.rig.json(&["volume", "list"]).as_array().unwrap().len();
    let before = volumes();

    let reader = Attached::new(&driver, &copy, READ_ONLY_MANY);
    reader.stage(&driver).unwrap();
    let path = reader.publish(&driver, "pod", false).unwrap();
    assert_eq!(fs::read_to_string(format!("{path}/file")).unwrap(), "synced");
    assert!(File::create(format!("{path}/new")).is_err());

    let writer =
        driver.attach(&copy, "worker2/iqn.2001-04.com.example:worker2", capability(false, READ_WRITE_ONCE));
    assert_eq!(writer, Err(FAILED_PRECONDITION));

    reader.unpublish(&driver, "pod");
    reader.detach(&driver);
    assert_eq!(volumes(), before);
}

#[test]
fn small_xfs_claim_is_rounded_up() {
    let driver = Driver::start();
    let mount = Some(MountVolume { fs_type: "xfs".into(), ..MountVolume::default() });
    let request = CreateVolume {
        name: "v".into(),
        capacity_range: mib(100),
        volume_capabilities: vec![VolumeCapability { mount, ..capability(false, READ_WRITE_ONCE) }],
        parameters: [("pool".into(), "tank".into())].into(),
        ..CreateVolume::default()
    };

    for _ in 0..2 {
        let reply: VolumeEntry = driver.call("Controller/CreateVolume", &request).unwrap();
        assert_eq!(reply.volume.unwrap().capacity_bytes, 300 << 20);
    }
}
