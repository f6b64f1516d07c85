//! A node in the initiators' namespace, with file systems on what it attached.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use interop::node::{Attached, Node};
use testkit::command::Run;
use testkit::wait::until;

use crate::daemon::{IQN, World};

/// How long a disk may take to come, after a login or a start.
const DISK: Duration = Duration::from_secs(30);

/// A mounted file system; unmounted when dropped.
pub struct Mounted {
    /// Where.
    pub at: PathBuf,
    mounted: bool,
}

impl Mounted {
    /// Mounts `device`.
    pub fn new(device: &Path, at: &Path) -> Result<Self> {
        std::fs::create_dir_all(at)?;
        Run::new("mount").args(["-t", "ext4"]).arg(device).arg(at).success()?;
        Ok(Self { at: at.to_owned(), mounted: true })
    }

    /// Unmounts it, and demands that this works.
    pub fn unmount(mut self) -> Result<()> {
        Run::new("umount").arg(&self.at).limit(Duration::from_secs(60)).success()?;
        self.mounted = false;
        Ok(())
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        if !self.mounted {
            return;
        }
        if let Err(error) = Run::new("umount").arg("-l").arg(&self.at).success() {
            eprintln!("cannot unmount {}: {error:#}", self.at.display());
        }
    }
}

/// Makes an ext4 file system.
pub fn make_file_system(device: &Path) -> Result<()> {
    Run::new("mkfs.ext4").args(["-q", "-F"]).arg(device).limit(Duration::from_secs(60)).success().map(drop)
}

/// Demands that e2fsck finds nothing.
pub fn check_file_system(at: &Path) -> Result<()> {
    let check = Run::new("e2fsck").args(["-f", "-n"]).arg(at).limit(Duration::from_secs(120)).output()?;
    ensure!(check.ok(), "e2fsck -fn {}: exit code {:?}\n{}", at.display(), check.code, check.text());
    Ok(())
}

impl World {
    /// A node, with its files in `name`.
    pub fn node(&self, name: &str) -> Result<Node> {
        let dir = self.scratch.join(name).join("node");
        std::fs::create_dir_all(&dir)?;
        Node::start(&self.programs, &dir, Some(self.net.initiator.name()))
    }

    /// Logs `node` in to the usual target at `portal`, and gives its only disk.
    pub fn login(&self, node: &Node, portal: &str, values: &[(&str, &str)]) -> Result<Attached> {
        node.record(IQN, portal, values)?;
        only(node.login(IQN, portal)?)
    }
}

/// The only block device of them, by whichever of its paths.
pub fn only(mut disks: Vec<Attached>) -> Result<Attached> {
    match disks.pop() {
        Some(disk) if disks.iter().all(|d| d.device == disk.device) => Ok(disk),
        last => bail!("not one disk, but {disks:?} and {last:?}"),
    }
}

/// Waits until the node has one disk that runs.
pub fn comes_back(node: &Node) -> Result<Attached> {
    until(DISK, "a disk that runs", || {
        let disks = node.attached()?;
        Ok(disks.into_iter().find(|d| d.state == "running"))
    })
}

/// The paths of the only disk, by portal, with the state of each and the commands that it has done.
pub fn paths(node: &Node) -> Result<Vec<(String, String, u64)>> {
    let shown = node.plinth(&["multipath", "--json"])?.success()?.stdout;
    let disks: serde_json::Value = serde_json::from_str(&shown).context("plinth multipath --json")?;
    let disks = disks.as_array().context("a list of disks")?;
    ensure!(disks.len() == 1, "{} disks instead of 1:\n{shown}", disks.len());
    let paths = disks[0]["paths"].as_array().context("the disk's paths")?;
    let path = |p: &serde_json::Value| {
        let portal = p["portal"].as_str()?.to_owned();
        Some((portal, p["state"].as_str()?.to_owned(), p["done"].as_u64()?))
    };
    paths.iter().map(|p| path(p).with_context(|| format!("a path without its fields: {p}"))).collect()
}
