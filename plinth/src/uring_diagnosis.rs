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
        "io_uring is needed, and refused: {e}. {}",
        cause(&e, &read(IO_URING_SYSCTL), &read("/proc/self/status"))
    )
}

/// Determines the cause from the kernel's sysctl and this process's status.
fn cause(error: &io::Error, switch: &str, status: &str) -> &'static str {
    let is_filtered = status.lines().any(|line| line.split_whitespace().eq(["Seccomp:", "2"]));
    match Errno::from_io_error(error) {
        Some(Errno::PERM) if ["1", "2"].contains(&switch.trim()) => {
            "It is switched off on this machine: sysctl kernel.io_uring_disabled=0"
        }
        Some(Errno::PERM | Errno::NOSYS) if is_filtered => {
            "This process has a seccomp filter, and the default ones of Docker, Podman and containerd refuse it: allow \
             io_uring_setup, io_uring_enter and io_uring_register (see the manual on running in a container)"
        }
        Some(Errno::NOSYS) => "This kernel has none (CONFIG_IO_URING)",
        Some(Errno::NOMEM) => "Allow more memory, or more of it locked (ulimit -l)",
        Some(Errno::MFILE | Errno::NFILE) => "Allow more open files (ulimit -n)",
        _ => "The kernel's log may say why, as where SELinux or AppArmor refuse it",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnosis_names_what_blocks_io_uring() {
        let said = |errno: Errno, switch, mode| {
            cause(&errno.into(), switch, &format!("Name:\tx\nSeccomp:\t{mode}\n"))
        };
        assert!(said(Errno::PERM, "2\n", 2).contains("sysctl"));
        assert!(said(Errno::PERM, "0\n", 2).contains("seccomp"));
        assert!(said(Errno::NOSYS, "", 2).contains("seccomp"));
        assert!(said(Errno::NOSYS, "", 0).contains("CONFIG_IO_URING"));
    }
}
