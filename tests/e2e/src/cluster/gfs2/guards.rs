//! Tests of the guards that stop a device from being used twice and a daemon from deadlocking on its own mount.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Result, ensure};
use interop::node::Node;
use interop::target::sparse_file;
use serde_json::{Value, json};
use testkit::command::TestCommand;

use super::fixture::{Gfs2Cluster, LONG_TOKEN_MS, MIB, fails, open, refuses, wait_until};
use super::sys::SharedMapping;
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::WAIT_TIMEOUT;

const NOLOCK_OPTION: &str = "lockproto=lock_nolock";

/// A loop device that is detached on drop.
struct LoopDevice(String);

impl LoopDevice {
    fn of(file: &Path, options: &str) -> Result<LoopDevice> {
        let output = TestCommand::new("losetup").args([options, "--show"]).arg(file).success()?;
        Ok(LoopDevice(output.stdout.trim().to_owned()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        if let Err(e) = TestCommand::new("losetup").args(["-d", &self.0]).success() {
            eprintln!("{e:#}");
        }
    }
}

fn double_mount(shared: &Gfs2Cluster<'_>) -> Result<()> {
    let device = LoopDevice::of(&shared.image.0, "-f")?;
    shared.ok(1, &format!("mount.gfs2 -o {NOLOCK_OPTION} {}", device.0))?;
    for (options, expected) in
        [(NOLOCK_OPTION, "in use by another process"), ("rw", "already mounted, or in use")]
    {
        refuses(&shared.run(2, &format!("mount.gfs2 -o {options} {}", shared.device))?, expected)?;
    }
    fs::write(shared.at(1).join("kept"), "kept")?;
    let utab = shared.on(1).node.root().join("run/mount/utab");
    ensure!(
        fs::read_to_string(&utab)?.contains(&shared.at(1).display().to_string()),
        "umount would not find its helper"
    );
    shared.unmount(&[1])?;
    ensure!(fs::read_to_string(&utab)?.is_empty(), "a utab entry remains after the unmount");
    Ok(())
}

fn read_only_device(shared: &Gfs2Cluster<'_>) -> Result<()> {
    let device = LoopDevice::of(&shared.image.0, "-rf")?;
    refuses(&shared.run(1, &format!("mount.gfs2 -o {NOLOCK_OPTION} {}", device.0))?, "read-only")?;
    shared.ok(1, &format!("mount.gfs2 -o ro,{NOLOCK_OPTION} {}", device.0))?;
    ensure!(fs::read(shared.at(1).join("kept"))? == b"kept", "the file's contents changed");
    fails("a write", fs::write(shared.at(1).join("more"), ""), libc::EROFS)?;
    shared.unmount(&[1])
}

/// Checks a second file system with the same lock table, and a freeze whose client exits before it has seen the reply.
fn in_the_cluster(shared: &Gfs2Cluster<'_>) -> Result<()> {
    let other = shared.dir.join("other");
    sparse_file(&other, 40 * MIB)?;
    shared.on(2).ok(&format!("mkfs.gfs2 -O -q -t mycluster:data -j 2 -J 8 -r 32 {}", other.display()))?;
    shared.mount(&[1], "rw")?;
    let (device, root) = (fs::metadata(shared.at(1))?.dev(), base::Root::new(shared.on(1).node.root()));
    let order = json!({"number": [rustix::fs::major(device), rustix::fs::minor(device)], "order": "freeze"});
    control::ControlClient::connect(&root)?.call::<Value>("gfs2.order", &order, WAIT_TIMEOUT)?;
    let is_frozen = || anyhow::Ok(shared.on(1).ok("plinth gfs2 status")?.contains("frozen"));
    ensure!(is_frozen()?, "the file system is not frozen");
    refuses(&shared.run(2, &format!("mount.gfs2 {}", other.display()))?, "a different UUID")?;
    wait_until("the file system thaws automatically", || Ok(!is_frozen()?))?;
    fs::write(shared.at(1).join("thawed"), "thawed")?;
    shared.unmount(&[1])
}

/// Node 1 has the file system mounted. Node 2 may do anything to a copy except mount it in the cluster, and nothing to the original.
fn copies_and_tools(shared: &Gfs2Cluster<'_>) -> Result<()> {
    let copy = shared.dir.join("snapshot").display().to_string();
    // The second mount leaves a stamp on the device, which the copy then has too.
    shared.mount(&[1, 2], "rw")?;
    shared.unmount(&[2])?;
    shared.ok(1, "gfs2_tool freeze")?;
    fs::copy(&shared.image.0, &copy)?;
    shared.ok(1, "gfs2_tool unfreeze")?;
    for options in ["rw", "spectator"] {
        refuses(&shared.run(2, &format!("mount.gfs2 -o {options} {copy}"))?, "is a copy")?;
    }
    shared.ok(2, &format!("mount.gfs2 -o {NOLOCK_OPTION} {copy}"))?;
    shared.unmount(&[1])?;
    shared.mount(&[1], "rw")?;
    shared.unmount(&[2])?;
    shared.on(2).ok(&format!("tunegfs2 -o locktable=mycluster:copy {copy}"))?;
    // The loop device hides node 1's mount from the local checks, as if the mount were on another host.
    let device = LoopDevice::of(&shared.image.0, "-f")?;
    for tool in ["fsck.gfs2 -y", "mkfs.gfs2 -O -p lock_nolock -J 8", "tunegfs2 -L a:b"] {
        refuses(&shared.on(2).run(&format!("{tool} {}", device.0))?, "node 1 has the device mounted")?;
    }
    let other_table = format!("mount.gfs2 -o locktable=mycluster:other {}", shared.device);
    refuses(&shared.run(2, &other_table)?, "node 1 has the device mounted")?;
    shared.unmount(&[1])
}

/// A second mount point, a remount, and what `plinth status` reports.
fn options_and_health(shared: &Gfs2Cluster<'_>) -> Result<()> {
    let (node, second) = (shared.on(1), shared.at(2));
    shared.mount(&[1], "acl,noatime")?;
    refuses(&shared.run(1, &format!("mount.gfs2 -o remount,noacl {}", shared.device))?, "cannot change")?;
    shared.mount(&[1], "remount,relatime")?;
    ensure!(
        shared.ok(1, "gfs2_tool --json getargs")?.replace(' ', "").contains("\"noatime\":false"),
        "the remount did not clear noatime"
    );
    node.ok(&format!("mount.gfs2 -o ro {} {}", shared.device, second.display()))?;
    ensure!(fs::read(second.join("kept"))? == b"kept", "the second mount point shows different contents");
    fails("a write", fs::write(second.join("more"), ""), libc::EROFS)?;
    node.ok(&format!("umount.fuse.gfs2 {}", second.display()))?;
    let moved = shared.dir.join("moved");
    fs::rename(&shared.image.0, &moved)?;
    wait_until("the lost device is reported", || {
        Ok(node.run("plinth status")?.text().contains("removed or replaced"))
    })?;
    fs::rename(&moved, &shared.image.0)?;
    shared.ok(1, "gfs2_tool withdraw")?;
    refuses(&node.run("plinth status")?, &format!("`umount {}`", shared.at(1).display()))?;
    shared.unmount(&[1])
}

/// `sync` and a forced unmount write modified pages of a mapping to the device.
fn mapped_pages(shared: &Gfs2Cluster<'_>) -> Result<()> {
    shared.mount(&[1], "rw")?;
    let path = shared.at(1).join("pages");
    fs::write(&path, [0; 64])?;
    let mut mapping = SharedMapping::new(&open(&path)?, 64, true)?;
    for command in ["gfs2_tool sync", "umount.fuse.gfs2 -f"] {
        let marker = format!("{:-<64}", format!("mapped before {command}"));
        mapping.bytes().copy_from_slice(marker.as_bytes());
        shared.ok(1, command)?;
        let search = TestCommand::new("grep").args(["-qaF", &marker]).arg(&shared.image.0).output()?;
        ensure!(search.ok(), "{command} did not write a mapped page");
    }
    drop(mapping);
    wait_until("the file system is closed", || Ok(shared.on(1).ok("gfs2_tool list")?.is_empty()))
}

/// Checks that a mount from another PID namespace is refused, because the daemon could not look up its callers.
fn other_pid_namespace(shared: &Gfs2Cluster<'_>) -> Result<()> {
    let mount = shared.on(1).node.command("unshare").args(["--pid", "--fork", "--mount-proc"]);
    let mount =
        mount.arg(interop::target::our_binary()?).args(["mount.gfs2", &shared.device]).arg(shared.at(1));
    refuses(&mount.output()?, "a different PID namespace")
}

/// Two nodes can use the same device number in turn, but not concurrently on one host.
fn fixed_device_number(shared: &Gfs2Cluster<'_>) -> Result<()> {
    let mount = |id| shared.run(id, &format!("mount.gfs2 -o minor=1234 {}", shared.device));
    for (id, other) in [(1, 2), (2, 1)] {
        wait_until("the device number is free", || Ok(mount(id)?.ok()))?;
        ensure!(
            fs::metadata(shared.at(id).join("kept"))?.dev() == rustix::fs::makedev(0, 1234),
            "the mount has the wrong device number"
        );
        refuses(&mount(other)?, "use a higher number")?;
        shared.unmount(&[id])?;
    }
    Ok(())
}

/// Checks that the inner of two nested file systems is closed first. This test uses a daemon that can see the mounts.
fn nested(world: &ClusterEnv, shared: &Gfs2Cluster<'_>) -> Result<()> {
    let mut node = Node::start(&world.programs, &shared.dir.join("alone"), None)?;
    let (outer, inner, file) = (shared.at(1), shared.at(2), shared.at(1).join("inner"));
    let mount = |node: &Node, device: &Path, at: &Path| {
        node.command("mount.gfs2").args(["-o", NOLOCK_OPTION]).args([device, at]).success()
    };
    let unmount = |node: &Node, at: &Path| {
        // The kernel closes the files of an io_uring shortly after its process has exited.
        wait_until("the mount is no longer in use", || {
            Ok(node.command("umount.fuse.gfs2").arg(at).output()?.ok())
        })
    };
    mount(&node, &shared.image.0, &outer)?;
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
    refuses(&node.plinth(&["status"])?.output()?, &format!("`umount {}`", inner.display()))?;
    [&inner, &outer].into_iter().try_for_each(|at| unmount(&node, at))?;
    node.plinth(&["status"])?.success()?;
    mount(&node, &shared.image.0, &outer)?;
    mount(&node, &file, &inner)?;
    ensure!(fs::read(inner.join("late"))? == b"late", "data written before the daemon stopped was lost");
    ensure!(fs::read(inner.join("mapped"))? == b"new", "a mapped write before SIGTERM is lost");
    // The killed daemon's files on its own mount are closed when the mount no longer has a server.
    node.kill()?;
    [&inner, &outer].into_iter().try_for_each(|at| unmount(&node, at))
}

/// Runs all checks of the mount guards.
pub fn all(world: &ClusterEnv) -> Result<()> {
    let shared = Gfs2Cluster::on_file(world, 2, LONG_TOKEN_MS)?;
    double_mount(&shared)?;
    read_only_device(&shared)?;
    in_the_cluster(&shared)?;
    copies_and_tools(&shared)?;
    options_and_health(&shared)?;
    mapped_pages(&shared)?;
    other_pid_namespace(&shared)?;
    fixed_device_number(&shared)?;
    nested(world, &shared)
}
