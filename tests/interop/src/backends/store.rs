//! What the cases need of a server of disks.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use testkit::command::Run;
use testkit::netns::Namespace;

/// The size of each disk.
pub const DISK_MIB: u64 = 64;
/// For all that is waited for.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// A namespace with nothing but its loopback, and a folder.
pub struct Network {
    pub name: &'static str,
    pub namespace: Namespace,
    pub dir: PathBuf,
}

impl Network {
    pub fn make(name: &'static str, within: &Path) -> Result<Network> {
        let dir = within.join(name);
        std::fs::create_dir(&dir)?;
        Ok(Network { name, namespace: Namespace::new(name)?, dir })
    }

    pub fn run(&self, program: impl AsRef<OsStr>) -> Run {
        Run::new("nsenter")
            .arg(format!("--net=/run/netns/{}", self.namespace.name()))
            .arg(program)
            .limit(PATIENCE)
    }
}

pub trait Store {
    fn network(&self) -> &Network;
    /// Makes a disk; gives the name by which Plinth and qemu reach it.
    fn make(&mut self, disk: &str) -> Result<String>;
    /// What targets.conf says for a LUN on it.
    fn backing_store(&self, disk: &str) -> String;
    /// Its format and its place, for qemu to read it without Plinth's way.
    fn witness(&self, disk: &str) -> [String; 2];
    /// Has qemu-io do `command` with it.
    fn change(&mut self, disk: &str, command: &str) -> Result<()>;
    /// kill -9 of whoever has the data.
    fn kill(&mut self);
    fn revive(&mut self) -> Result<()>;
}
