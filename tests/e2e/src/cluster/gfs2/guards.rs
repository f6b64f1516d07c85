//! Tests of the guards that stop a device from being used twice and a daemon from deadlocking on its own mount.

use std::fs;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Result, ensure};
use interop::node::Node;
use interop::target::sparse_file;
use runtime::control;
use serde_json::{Value, json};
use testkit::command::TestCommand;
use testkit::loop_device::LoopDevice;

use super::fixture::{Gfs2Cluster, MIB, assert_errno, assert_refused, open, wait_until};
use super::sys::SharedMapping;
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::WAIT_TIMEOUT;

const NOLOCK_OPTION: &str = "lockproto=lock_nolock";

fn double_mount(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let device = LoopDevice::attach(&gfs2.image.0, &[])?;
    gfs2.ok(1, &format!("mount.gfs2 -o {NOLOCK_OPTION} {}", device.path()))?;

    for (options, expected) in
        [(NOLOCK_OPTION, "in use by another process"), ("rw", "already mounted, or in use")]
    {
        assert_refused(&gfs2.run(2, &format!("mount.gfs2 -o {options} {}", gfs2.device))?, expected)?;
    }

    fs::write(gfs2.at(1).join("kept"), "kept")?;
    let direct = fs::File::options().read(true).custom_flags(libc::O_DIRECT).open(gfs2.at(1).join("kept"))?;
    ensure!(
        SharedMapping::new(&direct, 4, false)?.read(0, 4)? == b"kept",
        "wrong data in an O_DIRECT mapping"
    );

    drop(direct);
    let utab = gfs2.on(1).node.root().join("run/mount/utab");
    ensure!(
        fs::read_to_string(&utab)?.contains(&gfs2.at(1).display().to_string()),
        "umount would not find its helper"
    );

    gfs2.unmount(&[1])?;
    ensure!(fs::read_to_string(&utab)?.is_empty(), "a utab entry remains after the unmount");
    Ok(())
}

fn read_only_device(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let device = LoopDevice::attach(&gfs2.image.0, &["--read-only"])?;
    assert_refused(&gfs2.run(1, &format!("mount.gfs2 -o {NOLOCK_OPTION} {}", device.path()))?, "read-only")?;

    gfs2.ok(1, &format!("mount.gfs2 -o ro,{NOLOCK_OPTION} {}", device.path()))?;
    ensure!(fs::read(gfs2.at(1).join("kept"))? == b"kept", "the file's contents changed");
    assert_errno("a write", fs::write(gfs2.at(1).join("more"), ""), libc::EROFS)?;
    gfs2.unmount(&[1])
}

/// Checks a second file system with the same lock table, and a freeze whose client exits before it has seen the reply.
fn duplicate_lock_table_and_abandoned_freeze(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let other = gfs2.dir.join("other");
    sparse_file(&other, 40 * MIB)?;
    gfs2.on(2).ok(&format!("mkfs.gfs2 -O -q -t mycluster:data -j 2 -J 8 -r 32 {}", other.display()))?;
    gfs2.mount(&[1], "rw")?;

    let device = fs::metadata(gfs2.at(1))?.dev();
    let root = base::Root::new(gfs2.on(1).node.root());
    let order = json!({"number": [rustix::fs::major(device), rustix::fs::minor(device)], "order": "freeze"});
    control::ControlClient::connect(&root)?.call::<Value>("gfs2.order", &order, WAIT_TIMEOUT)?;

    let is_frozen = || anyhow::Ok(gfs2.on(1).ok("plinth gfs2 status")?.contains("frozen"));
    ensure!(is_frozen()?, "the file system is not frozen");
    assert_refused(&gfs2.run(2, &format!("mount.gfs2 {}", other.display()))?, "a different UUID")?;

    wait_until("the file system thaws automatically", || Ok(!is_frozen()?))?;
    fs::write(gfs2.at(1).join("thawed"), "thawed")?;
    gfs2.unmount(&[1])
}

/// Node 1 has the file system mounted. Node 2 may do anything with a copy of the device except mount it in the cluster. Node 2's tools
/// must refuse to modify the original.
fn copies_and_tools(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let copy = gfs2.dir.join("snapshot").display().to_string();

    // The second mount leaves a stamp on the device, which the copy then has too.
    gfs2.mount(&[1, 2], "rw")?;
    gfs2.unmount(&[2])?;
    gfs2.ok(1, "gfs2_tool freeze")?;
    fs::copy(&gfs2.image.0, &copy)?;
    gfs2.ok(1, "gfs2_tool unfreeze")?;

    for options in ["rw", "spectator"] {
        assert_refused(&gfs2.run(2, &format!("mount.gfs2 -o {options} {copy}"))?, "is a copy")?;
    }

    gfs2.ok(2, &format!("mount.gfs2 -o {NOLOCK_OPTION} {copy}"))?;
    gfs2.unmount(&[1])?;
    gfs2.mount(&[1], "rw")?;
    gfs2.unmount(&[2])?;
    gfs2.on(2).ok(&format!("tunegfs2 -o locktable=mycluster:copy {copy}"))?;

    // The loop device hides node 1's mount from the local checks, as if the mount were on another host.
    let device = LoopDevice::attach(&gfs2.image.0, &[])?;
    for tool in ["fsck.gfs2 -y", "mkfs.gfs2 -O -p lock_nolock -J 8", "tunegfs2 -L a:b"] {
        assert_refused(
            &gfs2.on(2).run(&format!("{tool} {}", device.path()))?,
            "node 1 has the device mounted",
        )?;
    }

    let other_table = format!("mount.gfs2 -o locktable=mycluster:other {}", gfs2.device);
    assert_refused(&gfs2.run(2, &other_table)?, "node 1 has the device mounted")?;
    gfs2.unmount(&[1])
}

/// A second mount point, a remount, and what `plinth status` reports.
fn options_and_health(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let node = gfs2.on(1);
    let second = gfs2.at(2);
    gfs2.mount(&[1], "acl,noatime")?;
    assert_refused(&gfs2.run(1, &format!("mount.gfs2 -o remount,noacl {}", gfs2.device))?, "cannot change")?;

    gfs2.mount(&[1], "remount,relatime")?;
    ensure!(
        gfs2.ok(1, "gfs2_tool --json getargs")?.replace(' ', "").contains("\"noatime\":false"),
        "the remount did not clear noatime"
    );

    node.ok(&format!("mount.gfs2 -o ro {} {}", gfs2.device, second.display()))?;
    ensure!(fs::read(second.join("kept"))? == b"kept", "the second mount point shows different contents");
    assert_errno("a write", fs::write(second.join("more"), ""), libc::EROFS)?;

    // `mount -a` repeats mounts. One unmount must still be enough.
    node.ok(&format!("mount.gfs2 -o ro {} {}", gfs2.device, second.display()))?;
    assert_refused(
        &node.run(&format!("mount.gfs2 -o rw {} {}", gfs2.device, second.display()))?,
        "different flags",
    )?;

    node.ok(&format!("umount.fuse.gfs2 {}", second.display()))?;
    ensure!(!second.join("kept").exists(), "the repeated mount created another mount point");

    let moved = gfs2.dir.join("moved");
    fs::rename(&gfs2.image.0, &moved)?;
    wait_until("the lost device is reported", || {
        Ok(node.run("plinth status")?.text().contains("removed or replaced"))
    })?;
    fs::rename(&moved, &gfs2.image.0)?;
    gfs2.ok(1, "gfs2_tool withdraw")?;
    assert_refused(&node.run("plinth status")?, &format!("`umount {}`", gfs2.at(1).display()))?;

    gfs2.unmount(&[1])
}

/// `sync` and a forced unmount write modified pages of a mapping to the device.
fn mapped_pages(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    gfs2.mount(&[1], "rw")?;
    let path = gfs2.at(1).join("pages");
    fs::write(&path, [0; 64])?;

    let mut mapping = SharedMapping::new(&open(&path)?, 64, true)?;
    for command in ["gfs2_tool sync", "umount.fuse.gfs2 -f"] {
        let marker = format!("{:-<64}", format!("mapped before {command}"));
        mapping.bytes().copy_from_slice(marker.as_bytes());
        gfs2.ok(1, command)?;

        let search = TestCommand::new("grep").args(["-qaF", &marker]).arg(&gfs2.image.0).output()?;
        ensure!(search.ok(), "{command} did not write a mapped page");
    }

    drop(mapping);
    wait_until("the file system is closed", || Ok(gfs2.on(1).ok("gfs2_tool list")?.is_empty()))
}

/// Checks that a mount from another PID namespace is refused, because the daemon could not look up its callers.
fn other_pid_namespace(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let mount = gfs2.on(1).node.command("unshare").args(["--pid", "--fork", "--mount-proc"]);
    let mount = mount.arg(interop::target::our_binary()?).args(["mount.gfs2", &gfs2.device]).arg(gfs2.at(1));
    assert_refused(&mount.output()?, "a different PID namespace")
}

/// Two nodes can use the same device number in turn, but not concurrently on one host.
fn fixed_device_number(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let mount = |id| gfs2.run(id, &format!("mount.gfs2 -o minor=1234 {}", gfs2.device));
    for (id, other) in [(1, 2), (2, 1)] {
        wait_until("the device number is free", || Ok(mount(id)?.ok()))?;
        ensure!(
            fs::metadata(gfs2.at(id).join("kept"))?.dev() == rustix::fs::makedev(0, 1234),
            "the mount has the wrong device number"
        );
        assert_refused(&mount(other)?, "use a higher number")?;

        gfs2.unmount(&[id])?;
    }

    Ok(())
}

/// Checks that the inner of two nested file systems is closed first. This test uses a daemon that can see the mounts.
fn nested_mounts(env: &ClusterEnv, gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let mut node = Node::start(&env.programs, &gfs2.dir.join("alone"), None)?;
    let (outer, inner, file) = (gfs2.at(1), gfs2.at(2), gfs2.at(1).join("inner"));
    let mount = |node: &Node, device: &Path, at: &Path| {
        node.command("mount.gfs2").args(["-o", NOLOCK_OPTION]).args([device, at]).success()
    };

    let unmount = |node: &Node, at: &Path| {
        // The kernel closes the files of an io_uring shortly after its process has exited.
        wait_until("the mount is no longer in use", || {
            Ok(node.command("umount.fuse.gfs2").arg(at).output()?.ok())
        })
    };

    mount(&node, &gfs2.image.0, &outer)?;
    sparse_file(&file, 40 * MIB)?;
    node.command("mkfs.gfs2").args(["-O", "-q", "-p", "lock_nolock", "-J", "8"]).arg(&file).success()?;
    mount(&node, &file, &inner)?;
    fs::write(inner.join("late"), "late")?;
    fs::write(inner.join("mapped"), "old")?;

    let mut mapping = SharedMapping::new(&open(&inner.join("mapped"))?, 3, true)?;
    mapping.bytes().copy_from_slice(b"new");
    node.stop()?;
    drop(mapping);
    node.launch()?;
    assert_refused(&node.plinth(&["status"])?.output()?, &format!("`umount {}`", inner.display()))?;

    [&inner, &outer].into_iter().try_for_each(|at| unmount(&node, at))?;
    node.plinth(&["status"])?.success()?;
    mount(&node, &gfs2.image.0, &outer)?;
    mount(&node, &file, &inner)?;
    ensure!(fs::read(inner.join("late"))? == b"late", "data written before the daemon stopped was lost");
    ensure!(fs::read(inner.join("mapped"))? == b"new", "a mapped write before SIGTERM is lost");

    // The daemon has files open on its own mount. When it is killed, those files are closed after the mount has lost its server.
    node.kill()?;
    [&inner, &outer].into_iter().try_for_each(|at| unmount(&node, at))
}

fn weaker_fence_method(gfs2: &Gfs2Cluster<'_>) -> Result<()> {
    let path = gfs2.on(1).node.root().join("etc/cluster/cluster.conf");
    let current = fs::read_to_string(&path)?;
    let weaker = current.replace("config_version=\"1\"", "config_version=\"2\"").replace(
        "<fencedevice name=\"device\"",
        "<fencedevice name=\"device\" agent=\"fence_ifmib\"/><fencedevice name=\"former\"",
    );

    for mounter in [1, 2] {
        gfs2.mount(&[mounter], "rw")?;
        fs::write(&path, &weaker)?;
        assert_refused(&gfs2.on(1).run("cman_tool version -r")?, "cannot stop this node's writes")?;

        fs::write(&path, &current)?;
        gfs2.unmount(&[mounter])?;
    }

    Ok(())
}

/// Runs all checks of the mount guards.
pub fn all(env: &ClusterEnv) -> Result<()> {
    let gfs2 = Gfs2Cluster::on_file(env, 2)?;
    double_mount(&gfs2)?;
    read_only_device(&gfs2)?;
    duplicate_lock_table_and_abandoned_freeze(&gfs2)?;
    copies_and_tools(&gfs2)?;
    options_and_health(&gfs2)?;
    mapped_pages(&gfs2)?;
    other_pid_namespace(&gfs2)?;
    fixed_device_number(&gfs2)?;
    weaker_fence_method(&gfs2)?;

    nested_mounts(env, &gfs2)
}
