//! Reads `net.ipv4.vs.conntrack`, with which ip_vs lets the firewall translate the source of NAT connections.
//!
//! The kernel has this setting only while ip_vs is loaded, so the files of sysctl.d(5) count too.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use base::Root;

const KEY: &str = "net.ipv4.vs.conntrack";
const KERNEL_PATH: &str = "/proc/sys/net/ipv4/vs/conntrack";
/// A file hides those with the same name in earlier directories.
const DIRECTORIES: [&str; 4] =
    ["/usr/lib/sysctl.d", "/usr/local/lib/sysctl.d", "/run/sysctl.d", "/etc/sysctl.d"];
const MAIN_FILE: &str = "/etc/sysctl.conf";

fn unless_missing<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}

fn read(path: &Path) -> io::Result<String> {
    Ok(base::text::file_text(&unless_missing(path, fs::read(path))?.unwrap_or_default()))
}

/// Whether a line turns the setting on or off.
fn assignment(line: &str) -> Option<bool> {
    let (key, value) = line.split_once('=')?;

    (key.trim().trim_start_matches('-').replace('/', ".") == KEY).then(|| value.trim() != "0")
}

/// Whether the setting is on in the kernel, or would be after `sysctl --system`.
pub fn is_enabled(root: &Root) -> io::Result<bool> {
    if read(&root.join(KERNEL_PATH))?.trim() == "1" {
        return Ok(true);
    }

    let mut files = BTreeMap::new();
    for directory in DIRECTORIES.map(|directory| root.join(directory)) {
        for entry in unless_missing(&directory, fs::read_dir(&directory))?.into_iter().flatten() {
            let entry = entry?;
            files.insert(entry.file_name(), entry.path());
        }
    }
    files.retain(|_, path| path.extension().is_some_and(|extension| extension == "conf"));

    let mut is_enabled = false;
    for path in files.into_values().chain([root.join(MAIN_FILE)]) {
        is_enabled = read(&path)?.lines().rev().find_map(assignment).unwrap_or(is_enabled);
    }
    Ok(is_enabled)
}
