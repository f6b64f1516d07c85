//! Detects which of the programs and daemons that stock agents need are on this node.

use std::path::Path;
use std::{env, fs};

use base::Root;
use runtime::service;

/// Searched after the daemon's `PATH`, because the OCF shell functions also append the system's directories.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// What a command name runs for an agent's script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostProgram {
    /// There is no such command.
    Missing,
    /// The name is a link to Plinth.
    Plinth,
    /// The command belongs to another package.
    Other,
}

/// Looks up a command as a script would.
pub fn find_program(name: &str) -> HostProgram {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut directories = env::split_paths(&path).chain(env::split_paths(SYSTEM_PATH));
    match directories.find_map(|directory| fs::canonicalize(directory.join(name)).ok()) {
        None => HostProgram::Missing,
        Some(file) if file.ends_with("plinth") => HostProgram::Plinth,
        Some(_) => HostProgram::Other,
    }
}

fn is_daemon_running(root: &Root, pid_file: &str) -> bool {
    let pid = fs::read_to_string(root.join(pid_file)).ok().and_then(|text| text.trim().parse::<u32>().ok());
    pid.is_some_and(|pid| Path::new(&format!("/proc/{pid}")).exists())
}

/// Whether the kernel's lock manager is in use. It must never share a disk with Plinth's.
pub fn has_kernel_dlm(root: &Root) -> bool {
    is_daemon_running(root, "/run/dlm_controld/dlm_controld.pid")
}

/// Whether one of lvm2's lock daemons is running.
pub fn has_lvm_lock_daemon(root: &Root) -> bool {
    ["/run/lvmlockd.pid", "/run/clvmd.pid"].iter().any(|file| is_daemon_running(root, file))
}

/// Whether the kernel's GFS2 is mounted at `directory`. The built-in agent would not see that mount.
pub fn has_kernel_gfs2_at(directory: &str) -> bool {
    let is_there =
        |mount: &service::mounts::MountEntry| mount.kind == "gfs2" && mount.at == Path::new(directory);
    service::mounts::all().is_ok_and(|mounts| mounts.iter().any(is_there))
}
