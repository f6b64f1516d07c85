//! Sockets that a supervisor opened for the daemon (sd_listen_fds(3)).

#![allow(unsafe_code)]

use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixListener;

/// The first descriptor that a supervisor passes.
const LISTEN_FDS_START: i32 = 3;
/// The maximum number of sockets examined, which is more than any Plinth unit passes.
const LISTEN_FDS_MAX: i32 = 16;

/// Returns the listening Unix socket that systemd passed to this process, if any. Call it only once, before opening other
/// descriptors.
pub fn control() -> Option<UnixListener> {
    let number = |name: &str| std::env::var(name).ok()?.parse::<i32>().ok();
    if number("LISTEN_PID")? != std::process::id() as i32 {
        return None;
    }

    let count = number("LISTEN_FDS")?.min(LISTEN_FDS_MAX);
    (LISTEN_FDS_START..LISTEN_FDS_START + count).find_map(local_listener)
}

fn local_listener(fd: i32) -> Option<UnixListener> {
    use rustix::net::{AddressFamily, sockopt};

    // SAFETY: the supervisor reports that the descriptor is open, and nothing closes it during this borrow. If it were not open,
    // the calls would fail.
    let borrowed = unsafe { BorrowedFd::borrow_raw(fd) };
    let listens = sockopt::socket_acceptconn(borrowed).unwrap_or(false)
        && sockopt::socket_domain(borrowed).is_ok_and(|d| d == AddressFamily::UNIX);
    if !listens {
        tracing::warn!(fd, "ignoring a descriptor from the supervisor: not a listening Unix socket");
        return None;
    }

    rustix::io::fcntl_setfd(borrowed, rustix::io::FdFlags::CLOEXEC).ok()?;

    // SAFETY: the supervisor transferred the descriptor to this process (LISTEN_PID is its ID), and `control` is called only
    // once.
    Some(unsafe { OwnedFd::from_raw_fd(fd) }.into())
}
