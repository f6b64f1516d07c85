//! The interface that the cases need from a remote disk server.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use testkit::command::TestCommand;
use testkit::netns::Namespace;

/// The size of each disk.
pub const DISK_MIB: u64 = 64;
/// The timeout for every wait.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A network namespace with only a loopback interface, and a working directory.
pub struct Network {
    pub name: &'static str,
    pub namespace: Namespace,
    pub dir: PathBuf,
}

impl Network {
    pub fn create(name: &'static str, within: &Path) -> Result<Network> {
        let dir = within.join(name);
        std::fs::create_dir(&dir)?;
        Ok(Network { name, namespace: Namespace::new(name)?, dir })
    }

    pub fn run(&self, program: impl AsRef<OsStr>) -> TestCommand {
        TestCommand::new("nsenter")
            .arg(format!("--net=/run/netns/{}", self.namespace.name()))
            .arg(program)
            .limit(WAIT_TIMEOUT)
    }
}

pub trait RemoteStore {
    fn network(&self) -> &Network;
    /// Creates a disk and returns the name that Plinth and QEMU use for it.
    fn create_disk(&mut self, disk: &str) -> Result<String>;
    /// Returns the targets.conf lines for a LUN on the disk.
    fn backing_store(&self, disk: &str) -> String;
    /// Returns the disk's format and location, so that QEMU can read it independently of Plinth.
    fn format_and_location(&self, disk: &str) -> [String; 2];
    /// Runs the qemu-io `command` on the disk.
    fn run_qemu_io(&mut self, disk: &str, command: &str) -> Result<()>;
    /// Kills the server that holds the data with SIGKILL.
    fn kill(&mut self);
    fn restart(&mut self) -> Result<()>;
}
