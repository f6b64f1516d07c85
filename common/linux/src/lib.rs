//! The kernel's interfaces: netlink, network interfaces, the users of a file, disks, FUSE and the NVMe host.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod disks;
pub mod fuse;
pub mod interfaces;
pub mod netlink;
pub mod nvme;
pub mod users;

/// The major and minor version of the running kernel.
pub fn kernel_version() -> (u32, u32) {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|n| n.parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}
