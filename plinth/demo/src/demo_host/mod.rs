//! A demo host: it has its own processes, mounts, network and host name, a directory as its disk, and none of the outer host's
//! devices.

pub mod init;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use runtime::service;

use crate::directory::DemoDir;
use crate::process::{self, ChildGuard, CommandOutput};

const BOOT_SCRIPT: &str = include_str!("boot.sh");

/// A handle for entering a running demo host: the PID of its init, as seen from the outer host.
#[derive(Clone, Copy, Debug)]
pub struct DemoHostHandle(pub u32);

impl DemoHostHandle {
    /// Returns an nsenter command, to which the caller appends the program and its arguments.
    pub fn command(self) -> Command {
        let mut command = process::clean_command("nsenter");
        command.env("HOME", "/root").args(["--target", &self.0.to_string()]);
        command.args(["--pid", "--mount", "--net", "--uts", "--ipc", "--root", "--wd", "--"]);
        command
    }

    /// Runs the command `argv` on the demo host.
    pub fn run(self, argv: &[&str], input: &[u8], timeout: Duration) -> Result<CommandOutput> {
        process::run(self.command().args(argv), input, timeout)
    }
}

/// Boots a demo host. It has no network yet, and runs only its init.
pub fn boot(directory: &DemoDir, name: &str, program: &Path) -> Result<(ChildGuard, DemoHostHandle)> {
    let root = directory.root(name);
    let console = directory.console(name);
    std::fs::create_dir_all(&root).with_context(|| root.display().to_string())?;

    let mut command = process::clean_command("unshare");
    command.args(["--pid", "--fork", "--mount", "--net", "--uts", "--ipc", "sh", "-c", BOOT_SCRIPT, "boot"]);
    command.arg(root.canonicalize()?).arg(name).arg(program).stderr(service::lock::acquire(&console)?);

    let mut power = ChildGuard::start(&mut command)?;
    let pid = power.read_line().and_then(|line| line.parse().ok()).filter(|_| power.read_line().is_some());
    let console_output = || std::fs::read_to_string(&console).unwrap_or_default();
    let pid = pid.with_context(|| format!("{name} failed to boot: {}", console_output().trim_end()))?;

    Ok((power, DemoHostHandle(pid)))
}
