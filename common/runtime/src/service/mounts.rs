//! Parses the kernel's mount table.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// A line of proc_pid_mountinfo(5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The mount ID, which is unique on the host.
    pub id: u64,
    /// The major and minor device number of the file system.
    pub number: (u32, u32),
    /// The directory within the file system that is the root of this mount.
    pub root: PathBuf,
    /// The mount point.
    pub at: PathBuf,
    /// The type of the file system.
    pub kind: String,
    /// The mount source, usually a device.
    pub source: PathBuf,
}

/// Decodes a field, in which whitespace and backslashes are escaped as three octal digits.
fn unescaped(field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    let mut rest = field;
    while let [first, more @ ..] = rest {
        let digits = more.get(..3).filter(|_| *first == b'\\');
        let byte = digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(byte.unwrap_or(*first));
        rest = &more[if byte.is_some() { 3 } else { 0 }..];
    }

    OsString::from_vec(bytes).into()
}

/// Parses a mountinfo table. Paths may contain arbitrary bytes.
pub fn parse_mountinfo(mountinfo: &[u8]) -> Vec<MountEntry> {
    let parse_line = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let (major, minor) = std::str::from_utf8(fields.get(2)?).ok()?.split_once(':')?;
        let after_separator = &fields[fields.iter().position(|field| field == b"-")?..];
        Some(MountEntry {
            id: std::str::from_utf8(fields.first()?).ok()?.parse().ok()?,
            number: (major.parse().ok()?, minor.parse().ok()?),
            root: unescaped(fields.get(3)?),
            at: unescaped(fields.get(4)?),
            kind: String::from_utf8_lossy(after_separator.get(1)?).into_owned(),
            source: unescaped(after_separator.get(2)?),
        })
    };
    mountinfo.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// Returns the mounts that this process sees.
pub fn all() -> std::io::Result<Vec<MountEntry>> {
    of_process(Path::new("/proc/self"))
}

/// Returns the mounts of the process whose /proc directory is `process`.
pub fn of_process(process: &Path) -> std::io::Result<Vec<MountEntry>> {
    std::fs::read(process.join("mountinfo")).map(|table| parse_mountinfo(&table))
}

#[test]
fn non_utf8_mount_point_does_not_hide_mounts() {
    let all = parse_mountinfo(
        b"1 0 8:1 / /m\xe4rz rw - ext4 /dev/sda1 rw\n7 1 7:3 / /a\\040b rw shared:4 - xfs /dev/loop3 rw\n",
    );
    assert_eq!(
        all.iter().map(|mount| (mount.id, mount.number)).collect::<Vec<_>>(),
        [(1, (8, 1)), (7, (7, 3))]
    );
    assert_eq!((all[1].at.to_str(), all[1].source.to_str()), (Some("/a b"), Some("/dev/loop3")));
}
