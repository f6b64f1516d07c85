//! A GFS2 file system mounted by a node daemon, and workloads that write to it.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::fs::{CWD, FallocateFlags, FileType, IFlags, Mode, XattrFlags};
use testkit::command::TestCommand;
use testkit::wait::until;

use crate::node::Node;

/// `OWNER_UID` owns the directory `special`. `ACL_UID` may write to `special/owned` through that file's ACL. `QUOTA_MIB` is the
/// owner's quota in MiB.
pub const OWNER_UID: u32 = 1000;
pub const ACL_UID: u32 = 1001;
const QUOTA_MIB: &str = "1";
/// The mount options for both the kernel and Plinth.
pub const MOUNT_OPTIONS: &str = "acl,quota=on";
/// File number n of a load contains the numbers from n to n * `LINES`, one per line.
pub const LINES: usize = 300;

/// A mounted file system. It is forcibly unmounted on drop.
pub struct DaemonMount<'a> {
    node: &'a mut Node,
    at: PathBuf,
    is_mounted: bool,
}

impl<'a> DaemonMount<'a> {
    pub fn mount(node: &'a mut Node, image: &Path) -> Result<Self> {
        let at = image.with_extension("mnt");
        fs::create_dir_all(&at)?;
        node.command("mount.gfs2").args(["-o", MOUNT_OPTIONS]).args([image, &at]).success()?;
        Ok(DaemonMount { node, at, is_mounted: true })
    }

    /// Runs a shell command in the mount's root directory and returns its output.
    pub fn run(&self, line: &str, limit: Duration) -> Result<String> {
        let shell = TestCommand::new("bash").args(["-o", "pipefail", "-c", line]).env("LC_ALL", "C");
        Ok(shell.dir(&self.at).limit(limit).success()?.stdout)
    }

    /// Checks that the quota usage matches the files, except for the owner IDs in `except`.
    pub fn check_quota_usage(&self, except: &[u32]) -> Result<()> {
        let result = self.node.command("gfs2_quota").args(["check", "-f"]).arg(&self.at).output()?;
        let is_excused = |line: &str| except.iter().any(|id| line.contains(&format!(" {id}: scan")));
        let is_right = result.ok() || result.stderr.is_empty() && result.stdout.lines().all(is_excused);
        ensure!(is_right && !result.timed_out, "gfs2_quota check: {}", result.text());

        Ok(())
    }

    pub fn unmount(mut self) -> Result<()> {
        self.node.command("umount.fuse.gfs2").arg(&self.at).success()?;
        self.is_mounted = false;
        Ok(())
    }

    /// Creates the directory `name` with every kind of content, including a subdirectory `many` with `entries` entries.
    pub fn fill(&self, name: &str, entries: usize) -> Result<()> {
        let top = directory(&self.at, name)?;
        create_files(&top).context("contents")?;
        create_directories(&top, entries).context("directories")?;
        create_special_files(&top).context("special files")?;

        let limit = ["limit", "-u", &OWNER_UID.to_string(), "-l", QUOTA_MIB, "-f"];
        self.node.command("gfs2_quota").args(limit).arg(&self.at).success()?;
        self.node.command("gfs2_tool").arg("sync").arg(&self.at).success().map(drop)
    }

    /// Kills the daemon under load and restarts it. Returns the number of files in `load` that were synced.
    pub fn kill(self) -> Result<usize> {
        let load = directory(&self.at, "load")?;
        let churn = directory(&self.at, "churn")?;
        File::open(&self.at)?.sync_all()?;

        let synced = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            let loads = [
                scope.spawn(|| (1..).try_for_each(|number| write_synced(&load, number, &synced))),
                scope.spawn(|| (0..).try_for_each(|number| create_and_remove_files(&churn, number))),
            ];

            let has_ended_early = || loads.iter().any(|load| load.is_finished());
            let busy = until(Duration::from_secs(60), "files are synced", || {
                Ok((synced.load(Ordering::Relaxed) >= 20 || has_ended_early()).then(has_ended_early))
            });

            self.node.kill()?;
            let ends = loads.map(|load| load.join().unwrap_or_else(|_| Err(anyhow!("a load panicked"))));
            ensure!(!busy?, "a load ended before the daemon: {ends:?}");
            Ok(())
        })?;

        self.node.launch()?;
        Ok(synced.into_inner())
    }
}

impl Drop for DaemonMount<'_> {
    fn drop(&mut self) {
        if self.is_mounted
            && let Err(error) = self.node.command("umount.fuse.gfs2").arg("-f").arg(&self.at).success()
        {
            eprintln!("cleaning up: {error:#}");
        }
    }
}

fn write_synced(load: &Path, number: usize, synced: &AtomicUsize) -> Result<()> {
    let mut file = File::create(load.join(number.to_string()))?;
    let lines: String = (number..=number * LINES).map(|line| format!("{line}\n")).collect();
    file.write_all(lines.as_bytes())?;
    file.sync_all()?;
    File::open(load)?.sync_all()?;
    synced.store(number, Ordering::Relaxed);
    Ok(())
}

/// Creates and removes files without syncing, so that metadata blocks are reused as data blocks.
fn create_and_remove_files(churn: &Path, number: usize) -> Result<()> {
    let new = file(churn, "new", number as u64 % 3 * 3_000_000, number % 7 * 3000)?;
    fs::rename(new, churn.join((number % 5).to_string()))?;
    Ok(fs::remove_dir(directory(churn, "directory")?)?)
}

/// Returns `len` bytes that identify their file.
fn pattern(name: &str, len: usize) -> Vec<u8> {
    format!("{name} {len}\n").bytes().cycle().take(len).collect()
}

fn directory(at: &Path, name: &str) -> Result<PathBuf> {
    let path = at.join(name);
    fs::create_dir(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

fn file(at: &Path, name: &str, offset: u64, len: usize) -> Result<PathBuf> {
    let path = at.join(name);
    File::create(&path)?.write_all_at(&pattern(name, len), offset).with_context(|| name.to_owned())?;
    Ok(path)
}

fn create_files(top: &Path) -> Result<()> {
    // With 4 KiB blocks: the bytes that fit in a stuffed inode, the pointers in an inode, and the pointers in an indirect block.
    let stuffed = 3864;
    let direct = 483u64;
    let indirect = 509u64;
    let sizes = directory(top, "sizes")?;

    for len in [0, 1, stuffed, stuffed + 1, 4097, 3_000_000] {
        file(&sizes, &format!("size-{len}"), 0, len)?;
    }

    let heights = directory(top, "heights")?;
    for height in 1..6 {
        let end = 4096 * direct * indirect.pow(height - 1);
        file(&heights, &format!("last-of-{height}"), end - 100, 100)?;
        file(&heights, &format!("first-above-{height}"), end, 100)?;
    }

    let cut = directory(top, "cut")?;
    let opened = |name: &str, len| {
        Ok::<_, anyhow::Error>(File::options().write(true).open(file(&cut, name, 0, len)?)?)
    };

    for size in [0, 5000, 400_000] {
        opened(&format!("cut-to-{size}"), 900_000)?.set_len(size)?;
    }

    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(opened("punched", 900_000)?, punch, 100_001, 400_000)?;
    rustix::fs::fallocate(opened("reserved", 10)?, FallocateFlags::empty(), 0, 300_000)?;

    let mut journaled = opened("journaled", 0)?;
    rustix::fs::ioctl_setflags(&journaled, IFlags::JOURNALING)?;

    // Make the start of the second block look like metadata.
    let mut content = pattern("journaled", 300_000);
    content[4096..4100].copy_from_slice(&gfs2_formats::ondisk::MAGIC.to_be_bytes());
    Ok(journaled.write_all(&content)?)
}

fn create_directories(top: &Path, entries: usize) -> Result<()> {
    let many = directory(top, "many")?;
    let name = |number: usize| format!("{number:0width$}", width = 1 + number % 60);
    let gone = entries..entries + entries / 4;
    for number in gone.clone().chain(0..entries) {
        file(&many, &name(number), 0, number % 3)?;
    }

    gone.into_iter().try_for_each(|number| fs::remove_file(many.join(name(number))))?;
    let deep = (0..20).try_fold(top.to_owned(), |above, level| directory(&above, &level.to_string()))?;
    fs::hard_link(file(&deep, "bottom", 0, 99)?, top.join("second name"))?;

    Ok(fs::rename(top.join("second name"), top.join("0/third name"))?)
}

fn create_special_files(top: &Path) -> Result<()> {
    let special = directory(top, "special")?;
    symlink("target/".repeat(30), special.join("link"))?;

    let node =
        |name: &str, kind, device| rustix::fs::mknodat(CWD, special.join(name), kind, Mode::RUSR, device);
    node("fifo", FileType::Fifo, 0)?;
    node("device", FileType::BlockDevice, rustix::fs::makedev(240, 300))?;

    let owned = file(&special, "owned", 0, 50_000)?;
    [&special, &owned].into_iter().try_for_each(|path| chown(path, Some(OWNER_UID), Some(70_000)))?;

    for (name, len) in [("user.small", 9), ("user.empty", 0), ("user.large", 65536), ("trusted.t", 3000)] {
        rustix::fs::setxattr(&owned, name, &pattern(name, len), XattrFlags::empty())?;
    }

    // An ACL that grants access only to the owner and `ACL_UID`.
    let mut list = 2u32.to_le_bytes().to_vec();
    let none = u32::MAX;
    for (tag, rights, id) in [(1u16, 7u16, none), (2, 7, ACL_UID), (4, 0, none), (16, 7, none), (32, 0, none)]
    {
        list.extend([tag.to_le_bytes(), rights.to_le_bytes()].concat());
        list.extend(id.to_le_bytes());
    }

    rustix::fs::setxattr(&owned, "system.posix_acl_access", &list, XattrFlags::empty())?;
    rustix::fs::setxattr(&special, "system.posix_acl_default", &list, XattrFlags::empty())?;
    file(&special, "heir", 0, 9).map(drop)
}
