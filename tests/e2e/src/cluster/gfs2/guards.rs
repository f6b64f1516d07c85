//! What keeps a device from being used twice, and a daemon from waiting for itself.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use interop::command::Run;

use super::rig::{CALM, MIB, Shared, comes, fails, refuses};
use crate::cluster::World;

const ALONE: &str = "lockproto=lock_nolock";

/// A loop device, until this is dropped.
struct Looped(String);

impl Looped {
    fn of(file: &Path, options: &str) -> Result<Looped> {
        let made = Run::new("losetup").args([options, "--show"]).arg(file).success()?;
        Ok(Looped(made.stdout.trim().to_owned()))
    }
}

impl Drop for Looped {
    fn drop(&mut self) {
        if let Err(e) = Run::new("losetup").args(["-d", &self.0]).success() {
            eprintln!("{e:#}");
        }
    }
}

fn twice(shared: &Shared<'_>) -> Result<()> {
    let device = Looped::of(&shared.image.0, "-f")?;
    shared.ok(1, &format!("mount.gfs2 -o {ALONE} {}", device.0))?;
    for (options, words) in [(ALONE, "in use by another process"), ("rw", "mounted already")] {
        refuses(&shared.run(2, &format!("mount.gfs2 -o {options} {}", shared.device))?, words)?;
    }
    fs::write(shared.at(1).join("kept"), "kept")?;
    let notes = shared.on(1).node.root().join("run/mount/utab");
    ensure!(
        fs::read_to_string(&notes)?.contains(&shared.at(1).display().to_string()),
        "umount would not find its helper"
    );
    shared.unmount(&[1])?;
    ensure!(fs::read_to_string(&notes)?.is_empty(), "a note on the mount is left");
    Ok(())
}

fn protected(shared: &Shared<'_>) -> Result<()> {
    let device = Looped::of(&shared.image.0, "-rf")?;
    refuses(&shared.run(1, &format!("mount.gfs2 -o {ALONE} {}", device.0))?, "read-only")?;
    shared.ok(1, &format!("mount.gfs2 -o ro,{ALONE} {}", device.0))?;
    ensure!(fs::read(shared.at(1).join("kept"))? == b"kept", "the file is not what it was");
    fails("a write", fs::write(shared.at(1).join("more"), ""), libc::EROFS)?;
    shared.unmount(&[1])
}

/// The inner one is closed first.
fn nested(shared: &mut Shared<'_>) -> Result<()> {
    let inner = shared.at(1).join("inner");
    let mount = |shared: &Shared<'_>| {
        shared.on(1).ok(&format!("mount.gfs2 {} {}", inner.display(), shared.at(2).display()))
    };
    shared.mount(&[1], ALONE)?;
    interop::target::sparse_file(&inner, 40 * MIB)?;
    shared.on(1).ok(&format!("mkfs.gfs2 -O -q -p lock_nolock -J 8 {}", inner.display()))?;
    mount(shared)?;
    fs::write(shared.at(2).join("late"), "late")?;
    shared.cluster.member_mut(1).node.stop()?;
    shared.ok(2, "umount.fuse.gfs2")?;
    shared.revive(&[1])?;
    shared.mount(&[1], ALONE)?;
    mount(shared)?;
    ensure!(
        fs::read(shared.at(2).join("late"))? == b"late",
        "what was written before the daemon's end is lost"
    );
    shared.on(1).ok(&format!("umount.fuse.gfs2 {}", shared.at(2).display()))?;
    comes("the inner one is closed", || Ok(shared.on(1).ok("gfs2_tool list")?.lines().count() == 1))?;
    comes("the outer one is not in use", || Ok(shared.run(1, "umount.fuse.gfs2")?.ok()))
}

/// All of it.
pub fn all(world: &World) -> Result<()> {
    let mut shared = Shared::on_file(world, 2, CALM)?;
    twice(&shared)?;
    protected(&shared)?;
    nested(&mut shared)
}
