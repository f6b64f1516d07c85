//! keepalived's pid files. Unlike Plinth's other pid files, every user can read them, because Neutron's agent does not run as root.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use runtime::service::{PidFile, PidFileError};

/// Locks the file and writes this process's ID to it. Fails if the file belongs to a running keepalived.
pub fn acquire(path: &Path) -> Result<PidFile> {
    // keepalived 2.2 does not lock its pid file, so the contents must be checked as well.
    let recorded = std::fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok());
    if let Some(pid) = recorded.filter(|pid| *pid != std::process::id() && is_keepalived(*pid)) {
        bail!("daemon is already running: {} belongs to process {pid}", path.display());
    }

    let pid_file = match PidFile::acquire(path) {
        // Any user can lock a file that a killed keepalived left behind. Replace the file, so that no user can prevent a start.
        Err(PidFileError::AlreadyRunning { pid: Some(holder), .. })
            if Some(holder) != recorded && !is_keepalived(holder) =>
        {
            std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
            PidFile::acquire(path)
        }
        result => result,
    }?;

    std::fs::set_permissions(path, Permissions::from_mode(0o644))
        .with_context(|| format!("cannot make {} readable", path.display()))?;
    Ok(pid_file)
}

/// Whether the process is a running keepalived. A zombie has a name, but no command line.
fn is_keepalived(pid: u32) -> bool {
    let read = |name: &str| std::fs::read(format!("/proc/{pid}/{name}")).unwrap_or_default();
    read("comm") == b"keepalived\n" && !read("cmdline").is_empty()
}
