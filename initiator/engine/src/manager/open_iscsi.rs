//! Detects what the host's open-iscsi manages. Both initiators read the same node records. If both logged
//! in, a disk would have two block devices, and the kernel would allow mounting it twice.

use std::fs;
use std::path::PathBuf;

use base::Root;
use runtime::service;

/// The units that make open-iscsi's automatic logins, on Debian and on Red Hat or SUSE. RHEL 9 enables only the starter.
const LOGIN_UNITS: [&str; 3] = ["open-iscsi.service", "iscsi.service", "iscsi-starter.service"];
/// systemd's directories, in order of precedence.
const UNIT_DIRECTORIES: [&str; 4] = [
    "/etc/systemd/system",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// The start of a unit that Plinth has installed under a stock name.
const OWN_UNIT_HEADER: &[u8] = b"# Installed by plinth-names";

/// The targets to which the kernel's initiator has a session.
pub struct KernelSessions(Vec<String>);

impl KernelSessions {
    pub fn read(root: &Root) -> KernelSessions {
        let names = entries(root, "/sys/class/iscsi_session")
            .filter_map(|session| fs::read_to_string(session.join("targetname")).ok());

        KernelSessions(names.collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has(&self, target: &str) -> bool {
        self.0.iter().any(|name| name.trim_end().eq_ignore_ascii_case(target))
    }
}

/// The enabled unit with which open-iscsi logs in at boot. It may start before or after the daemon.
pub fn enabled_login_unit(root: &Root) -> Option<&'static str> {
    // Installing open-iscsi enables its unit even in a container, where nothing starts it.
    if !service::notify::is_systemd_running(root) {
        return None;
    }

    LOGIN_UNITS.into_iter().find(|unit| is_enabled(root, unit) && is_stock(root, unit))
}

fn is_enabled(root: &Root, unit: &str) -> bool {
    entries(root, UNIT_DIRECTORIES[0]).any(|wants| wants.join(unit).is_symlink())
}

fn is_stock(root: &Root, unit: &str) -> bool {
    let effective =
        UNIT_DIRECTORIES.iter().find_map(|directory| fs::read(root.join(directory).join(unit)).ok());

    // A masked unit is a link to /dev/null.
    effective.is_some_and(|text| !text.is_empty() && !text.starts_with(OWN_UNIT_HEADER))
}

/// A directory is missing if the host has no systemd, or has not loaded the kernel's initiator.
fn entries(root: &Root, directory: &str) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(root.join(directory)).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_an_enabled_stock_unit_owns_the_automatic_logins() {
        for unit in LOGIN_UNITS {
            let dir = world::TestDir::new();
            let stock = format!("lib/systemd/system/{unit}");
            dir.write_file(&stock, "[Unit]\n");
            assert_eq!(enabled_login_unit(dir.root()), None);

            let wants = dir.path("etc/systemd/system/sysinit.target.wants");
            fs::create_dir_all(&wants).unwrap();
            symlink(format!("/{stock}"), wants.join(unit)).unwrap();
            assert_eq!(enabled_login_unit(dir.root()), None);

            fs::create_dir_all(dir.path("run/systemd/system")).unwrap();
            assert_eq!(enabled_login_unit(dir.root()), Some(unit));

            let mask = dir.path("etc/systemd/system").join(unit);
            symlink("/dev/null", &mask).unwrap();
            assert_eq!(enabled_login_unit(dir.root()), None);

            fs::remove_file(&mask).unwrap();
            fs::write(&mask, include_str!("../../../../packaging/systemd/stock-names/iscsi.service"))
                .unwrap();
            assert_eq!(enabled_login_unit(dir.root()), None);

            // Removing the package leaves the link behind.
            fs::remove_file(&mask).unwrap();
            fs::remove_file(dir.path(&stock)).unwrap();
            assert_eq!(enabled_login_unit(dir.root()), None);
        }
    }
}
