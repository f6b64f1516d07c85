//! Records the size that a device had when its metadata was last written, so that the metadata can be found after the device grows.

use std::fs;
use std::io::{self};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::anyhow;
use base::Root;
use runtime::state;
use tool::Terminal;

use super::device::MetadataDevice;

/// Maximum size of a record.
const RECORD_BYTES_MAX: u64 = 8192;

/// The minor number of the DRBD device, or -1 if none was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Minor(i64);

impl From<u32> for Minor {
    fn from(minor: u32) -> Minor {
        Minor(minor.into())
    }
}

impl FromStr for Minor {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Minor> {
        if text == "-" {
            return Ok(Minor(-1));
        }

        let number =
            ["/dev/drbd", "minor-"].iter().find_map(|prefix| text.strip_prefix(prefix)).unwrap_or(text);
        let minor = number.parse::<u32>().map(|minor| Minor(minor.into()));
        minor.map_err(|_| {
            anyhow!("invalid minor '{text}': expected a form such as 0, minor-0 or /dev/drbd0, or - for none")
        })
    }
}

impl Minor {
    fn path(self, root: &Root) -> PathBuf {
        root.join(format!("/var/lib/drbd/drbd-minor-{}.lkbd", self.0))
    }

    /// Records the size of a device that is in use and whose metadata is at the expected location.
    pub fn store_size(self, root: &Root, device: &str, bytes: u64) -> io::Result<()> {
        let path = self.path(root);
        let line = format!("{bytes}\t{device}\n");

        // If the size and path are unchanged, keep the file, because the rest of the record is still valid.
        if fs::read_to_string(&path).is_ok_and(|old| old.starts_with(&line)) {
            return Ok(());
        }

        write(&path, &line)
    }

    /// The recorded size of this device.
    pub fn known_size(self, t: &Terminal<'_>, device: &str) -> Option<u64> {
        let path = self.path(&t.root);
        let is_small = fs::metadata(&path).is_ok_and(|m| m.len() <= RECORD_BYTES_MAX);
        let text = is_small.then(|| fs::read_to_string(&path).ok())??;
        let (size, name) = text.lines().next()?.split_once('\t')?;

        size.parse().ok().filter(|_| name == device)
    }

    /// Records the size. A write failure is only a warning, because the record is not needed until the device grows.
    pub fn store_size_or_warn(self, t: &mut Terminal<'_>, device: &MetadataDevice, uuid: u64) {
        let path = self.path(&t.root);
        let uuid = if uuid == 0 { String::new() } else { format!("uuid:\t{uuid:016X}\n") };
        let text = format!("{}\t{}\n{uuid}", device.bytes, device.path);
        if fs::read_to_string(&path).is_ok_and(|old| old == text) {
            return;
        }

        if let Err(e) = write(&path, &text) {
            t.print_stderr(&format!(
                "cannot write {}: {e}; if the device grows, its metadata will not be found\n",
                path.display()
            ));
        }
    }

    /// Deletes the record. A failure is only a warning.
    pub fn remove_size_record(self, t: &mut Terminal<'_>) {
        let path = self.path(&t.root);
        if let Err(e) = state::remove_if_exists(&path) {
            t.print_stderr(&format!("{}: {e}\n", path.display()));
        }
    }
}

fn write(path: &Path, text: &str) -> io::Result<()> {
    state::make_dir(path.parent().unwrap_or(Path::new("/")))?;
    state::write_durably(path, text.as_bytes(), 0o644)
}
