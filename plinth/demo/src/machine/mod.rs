//! A machine: processes, mounts, network and name of its own, a folder as its disk, and no device of the host.

pub mod init;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};

use crate::folder::Folder;
use crate::process::{self, Powered, Said};

const BOOT: &str = include_str!("boot.sh");

/// The way into one that runs: the host's number of its init.
#[derive(Clone, Copy, Debug)]
pub struct Door(pub u32);

impl Door {
    /// The program and its arguments are to follow.
    pub fn command(self) -> Command {
        let mut command = process::plain("nsenter");
        command.env("HOME", "/root").args(["--target", &self.0.to_string()]);
        command.args(["--pid", "--mount", "--net", "--uts", "--ipc", "--root", "--wd", "--"]);
        command
    }

    /// Runs `words` there.
    pub fn run(self, words: &[&str], input: &[u8], limit: Duration) -> Result<Said> {
        process::run(self.command().args(words), input, limit)
    }
}

/// Turns it on; it has no network yet, and runs nothing but its init.
pub fn boot(folder: &Folder, name: &str, program: &Path) -> Result<(Powered, Door)> {
    let (root, console) = (folder.root(name), folder.console(name));
    std::fs::create_dir_all(&root).with_context(|| root.display().to_string())?;
    let mut command = process::plain("unshare");
    command.args(["--pid", "--fork", "--mount", "--net", "--uts", "--ipc", "sh", "-c", BOOT, "boot"]);
    command.arg(root.canonicalize()?).arg(name).arg(program).stderr(service::lock::take(&console)?);
    let mut power = Powered::start(&mut command)?;
    let pid = power.line().and_then(|line| line.parse().ok()).filter(|_| power.line().is_some());
    let said = || std::fs::read_to_string(&console).unwrap_or_default();
    let pid = pid.with_context(|| format!("{name} does not boot: {}", said().trim_end()))?;
    Ok((power, Door(pid)))
}
