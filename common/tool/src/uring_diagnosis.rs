//! Explains why io_uring is unavailable, for users who run Plinth in a container or on a hardened kernel.

use std::io;

use anyhow::{Error, anyhow};
use rustix::io::Errno;

const IO_URING_SYSCTL: &str = "/proc/sys/kernel/io_uring_disabled";

/// Explains a startup failure. If io_uring is refused, returns the cause and a remedy. Otherwise, returns `error`.
pub fn explain(error: impl Into<Error>) -> Error {
    let Err(e) = reactor::Ring::new() else { return error.into() };
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    anyhow!(
        "io_uring is required but unavailable: {e}. {}",
        cause(&e, &read(IO_URING_SYSCTL), &read("/proc/self/status"))
    )
}

/// Determines the cause from the kernel's sysctl and this process's status.
fn cause(error: &io::Error, sysctl: &str, status: &str) -> &'static str {
    let is_filtered = status.lines().any(|line| line.split_whitespace().eq(["Seccomp:", "2"]));
    match Errno::from_io_error(error) {
        Some(Errno::PERM) if ["1", "2"].contains(&sysctl.trim()) => {
            "It is disabled on this host; to enable it, run `sysctl kernel.io_uring_disabled=0`, and put that setting in /etc/sysctl.d"
        }
        Some(Errno::PERM | Errno::NOSYS) if is_filtered => {
            "This process has a seccomp filter, and the default filters of Docker, Podman and containerd block io_uring: allow \
             io_uring_setup, io_uring_enter and io_uring_register (see the manual on running in a container)"
        }
        None if error.kind() == io::ErrorKind::Unsupported => "Upgrade to Linux 6.1 or later",
        Some(Errno::NOSYS) => "This kernel was built without it (CONFIG_IO_URING)",
        Some(Errno::NOMEM) => "Raise the memory limit or the locked memory limit (ulimit -l)",
        Some(Errno::MFILE | Errno::NFILE) => "Raise the open file limit (ulimit -n)",
        _ => "Check the kernel log for the cause, such as an SELinux or AppArmor denial",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnosis_names_what_blocks_io_uring() {
        let diagnose = |errno: Errno, sysctl, mode| {
            cause(&errno.into(), sysctl, &format!("Name:\tx\nSeccomp:\t{mode}\n"))
        };
        assert!(diagnose(Errno::PERM, "2\n", 2).contains("sysctl"));
        assert!(diagnose(Errno::PERM, "0\n", 2).contains("seccomp"));
        assert!(diagnose(Errno::NOSYS, "", 2).contains("seccomp"));
        assert!(diagnose(Errno::NOSYS, "", 0).contains("CONFIG_IO_URING"));
    }
}
