//! Finds and runs the host's own programs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use runtime::service::notify::is_systemd_running;
use runtime::service::program::Program;
use tool::Terminal;

/// Longer than open-iscsi's login with all of its retries.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(180);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
const MESSAGE_BYTES_MAX: usize = 1000;
/// `su` without a login leaves these out of PATH.
const SYSTEM_DIRECTORIES: [&str; 2] = ["/usr/sbin", "/sbin"];

pub struct Programs {
    directories: Vec<PathBuf>,
    has_systemd: bool,
}

impl Programs {
    pub fn new(t: &Terminal<'_>) -> Programs {
        let path = t.variable("PATH").unwrap_or_default().split(':');
        let directories = path.chain(SYSTEM_DIRECTORIES).filter(|directory| directory.starts_with('/'));

        Programs {
            directories: directories.map(|directory| t.root.join(directory)).collect(),
            has_systemd: is_systemd_running(&t.root),
        }
    }

    /// The program with this name, unless the name leads to Plinth.
    pub fn stock(&self, name: &str) -> Option<PathBuf> {
        let path =
            self.directories.iter().map(|directory| directory.join(name)).find(|path| path.is_file())?;
        let file = path.canonicalize().ok()?;

        (!file.ends_with("plinth") && std::env::current_exe().ok() != Some(file)).then_some(path)
    }

    /// Returns `None` if the host does not use systemd.
    pub fn systemctl(&self) -> Option<PathBuf> {
        self.stock("systemctl").filter(|_| self.has_systemd)
    }
}

/// Returns the exit code and the end of the output.
pub fn status(path: &Path, arguments: &[&str]) -> Result<(i32, String)> {
    let program = Program {
        path,
        arguments,
        variables: &[],
        input: "",
        limit: PROGRAM_TIMEOUT,
        output_bytes_max: OUTPUT_BYTES_MAX,
    };

    let output = program.run()?;
    let code = output.status.code().with_context(|| format!("{} was killed", path.display()))?;
    Ok((code, output.last(MESSAGE_BYTES_MAX)))
}

/// Fails unless the program succeeds.
pub fn run(path: &Path, arguments: &[&str]) -> Result<()> {
    let (code, output) = status(path, arguments)?;
    ensure!(code == 0, "`{} {}` failed: {}", path.display(), arguments.join(" "), output.trim());
    Ok(())
}
