//! System calls that have no safe wrapper.

#![allow(unsafe_code)]

/// Marks inherited descriptors close-on-exec, so that services do not inherit them. One example is a lock held by the script that
/// started the daemon.
pub fn cloexec_inherited_fds() {
    // SAFETY: this only marks descriptors as close-on-exec; it closes none.
    unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
}
