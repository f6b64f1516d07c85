//! Checks that the host meets the requirements of the demo cluster.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::process::PATH;

/// The required programs, and the Debian packages that provide them.
const PROGRAMS: [(&str, &str); 6] = [
    ("ip", "iproute2"),
    ("nft", "nftables"),
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
    ("pivot_root", "util-linux"),
    ("mount", "mount"),
];
/// The required devices, and their kernel modules.
const DEVICES: [(&str, &str); 2] = [("/dev/fuse", "fuse"), ("/dev/net/tun", "tun")];

pub fn root() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "a cluster's machines are namespaces, which only root may make and enter: run this with sudo"
    );
    Ok(())
}

/// Checks all requirements, and reports everything that is missing in one error.
pub fn all() -> Result<()> {
    root()?;
    // Skip /usr/local, because each machine has its own.
    let folders = || PATH.split(':').filter(|dir| !dir.starts_with("/usr/local"));
    let programs =
        PROGRAMS.iter().filter(|(name, _)| !folders().any(|dir| Path::new(dir).join(name).is_file()));
    let programs = programs.map(|(name, package)| format!("\n  the program {name}: apt install {package}"));
    let devices = DEVICES.iter().filter(|(path, _)| !Path::new(path).exists());
    let devices = devices.map(|(path, module)| {
        format!("\n  {path}: modprobe {module}; a container needs to be given the device")
    });
    let missing: String = programs.chain(devices).collect();
    ensure!(missing.is_empty(), "a cluster needs what this machine does not have:{missing}");
    Ok(())
}
