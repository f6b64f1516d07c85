//! Controls the daemon's systemd units, and keeps the units with stock names, such as corosync.service, in step with the node.

use std::path::Path;

use base::Root;
use runtime::service;

use crate::error::{Result, refuse};
use crate::program;

/// The units with stock names that are active while the node is in its cluster.
const CLUSTER_UNITS: [&str; 4] = ["cman", "corosync", "rgmanager", "pacemaker"];
/// The directories with units, in order of precedence.
const UNIT_DIRS: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// The start of each unit that packaging/scripts/plinth-names installs under a stock name.
const UNIT_HEADER: &str = "# Installed by plinth-names";

/// Whether systemd manages the node at `root`; see sd_booted(3).
pub fn has_systemd(root: &Root) -> bool {
    root.is_system() && service::notify::is_systemd_running(root)
}

/// Runs systemctl, and fails if it does.
pub fn systemctl(root: &Root, arguments: &[&str]) -> Result {
    program::run(root, Path::new("systemctl"), arguments)
}

/// Applies `verb` to the cluster units that belong to Plinth. Another package's units are never touched.
fn apply_to_cluster_units(root: &Root, verb: &str) -> Result {
    let units: Vec<&str> = CLUSTER_UNITS.into_iter().filter(|unit| is_ours(unit)).collect();
    if units.is_empty() || !has_systemd(root) {
        Ok(())
    } else {
        // The init scripts only call these units, and enabling each of them would reload systemd twice.
        program::run(
            root,
            Path::new("env"),
            &[&["SYSTEMCTL_SKIP_SYSV=1", "systemctl", verb], &units[..]].concat(),
        )
    }
}

/// Marks the units as active after the node has joined, because systemd ignores `stop` for an inactive unit.
pub fn start_cluster_units(root: &Root) -> Result {
    apply_to_cluster_units(root, "start")
}

/// Marks the units as inactive after the node has left, because systemd ignores `start` for an active unit.
pub fn stop_cluster_units(root: &Root) -> Result {
    apply_to_cluster_units(root, "stop")
}

/// Sets whether the daemon starts at boot.
pub fn enable_daemon(root: &Root, is_on: bool) -> Result {
    if !root.is_system() {
        return refuse(format!("systemd does not start the node in {}", root.dir().display()));
    }
    systemctl(root, if is_on { &["enable", "plinthd"] } else { &["disable", "plinthd", "plinthd.socket"] })
}

/// Makes the daemon start at boot, if systemd has a unit for it.
pub fn enable_at_boot(root: &Root) -> Result {
    if !has_daemon_unit(root) || is_enabled(root, "plinthd") {
        return Ok(());
    }
    systemctl(root, &["enable", "plinthd.socket", "plinthd"])
}

/// Sets whether the node joins its cluster at boot.
pub fn enable_cluster(root: &Root, is_on: bool) -> Result {
    enable_daemon(root, is_on)?;
    apply_to_cluster_units(root, if is_on { "enable" } else { "disable" })
}

/// Whether a service with a stock name is provided by Plinth.
pub fn is_ours(unit: &str) -> bool {
    let read = |dir: &&str| std::fs::read_to_string(format!("{dir}/{unit}.service")).ok();
    UNIT_DIRS.iter().find_map(read).is_some_and(|text| text.starts_with(UNIT_HEADER))
}

/// Whether a unit is running.
pub fn is_active(root: &Root, unit: &str) -> bool {
    has_systemd(root) && systemctl(root, &["--quiet", "is-active", unit]).is_ok()
}

/// Whether a unit starts at boot.
pub fn is_enabled(root: &Root, unit: &str) -> bool {
    has_systemd(root) && systemctl(root, &["--quiet", "is-enabled", unit]).is_ok()
}

/// Whether systemd has a unit for the daemon. It has none if Plinth was not installed from a package.
pub fn has_daemon_unit(root: &Root) -> bool {
    has_systemd(root) && UNIT_DIRS.iter().any(|dir| Path::new(dir).join("plinthd.service").exists())
}
