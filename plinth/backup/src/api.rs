//! The requests that the commands send to the node daemon. For each request, the daemon first reports the path of a data socket. After
//! the transfer, the daemon cleans up and replies with its warnings.
//!
//! The diagram shows the traffic on the data socket. `─▶` points from the command to the daemon.
//!
//! ```text
//!   BACKUP                                               RESTORE
//!   ◀─ BackupPrepared, as one line                       ◀─ PROCEED_BYTE: the volume is ready for writing
//!   ─▶ PROCEED_BYTE: any mounted file system is frozen   ─▶ the image
//!   ◀─ PROCEED_BYTE: the snapshot has been taken         ─▶ PROCEED_BYTE: the image's checksum matched
//!   ◀─ the image; its last piece is sent only if the whole image is valid
//! ```
//! Either side signals a failure by closing the socket.

use std::fmt;
use std::str::FromStr;

use clvm_engine::backup_restore::MountScope;
use runtime::control;
use serde::{Deserialize, Serialize};

control::operations! {
    /// Backs up a volume. Returns the warnings.
    Backup = "volumes.backup": BackupRequest => Vec<String>;
    /// Restores a volume. Returns the warnings.
    Restore = "volumes.restore": RestoreRequest => Vec<String>;
}

/// The byte with which each side tells the other to continue with the next step.
pub(crate) const PROCEED_BYTE: u8 = b'.';
/// The size of each read and write.
pub(crate) const IO_CHUNK_BYTES: usize = 1 << 20;

/// The name of a logical volume and of its VG.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeName {
    pub(crate) group: String,
    pub(crate) volume: String,
}

impl VolumeName {
    pub(crate) fn vg_and_lv(&self) -> (&str, &str) {
        (&self.group, &self.volume)
    }
}

/// The text does not name a logical volume.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid logical volume name \"{}\": expected VG/LV", base::text::escape_unprintable(.0))]
pub struct InvalidVolumeName(String);

impl FromStr for VolumeName {
    type Err = InvalidVolumeName;

    /// Parses `VG/LV`, `/dev/VG/LV` or `/dev/mapper/VG-LV`.
    fn from_str(text: &str) -> Result<VolumeName, InvalidVolumeName> {
        let vg_lv = match text.strip_prefix("/dev/mapper/") {
            Some(mapped) => {
                mapped.split("--").map(|part| part.replace('-', "/")).collect::<Vec<_>>().join("-")
            }
            None => text.strip_prefix("/dev/").unwrap_or(text).to_owned(),
        };

        let is_valid_name = |name: &str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "+_.-".contains(c);
            !["", ".", ".."].contains(&name) && !name.starts_with('-') && name.chars().all(is_allowed)
        };

        let parts =
            vg_lv.split_once('/').filter(|(group, volume)| is_valid_name(group) && is_valid_name(volume));
        let (group, volume) = parts.ok_or_else(|| InvalidVolumeName(text.to_owned()))?;
        Ok(VolumeName { group: group.to_owned(), volume: volume.to_owned() })
    }
}

impl fmt::Display for VolumeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.group, self.volume)
    }
}

/// A request to back up a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupRequest {
    pub(crate) name: VolumeName,
    #[serde(rename = "room_bytes")]
    pub(crate) cow_store_bytes: Option<u64>,
    pub(crate) mounted: MountScope,
}

/// The message that the daemon sends when it is ready to take the snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct BackupPrepared {
    pub uuid: String,
    pub bytes: u64,
    #[serde(rename = "has_room")]
    pub has_cow_store: bool,
}

/// A request to restore a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoreRequest {
    pub(crate) name: VolumeName,
    pub(crate) bytes: u64,
    /// Create the volume first.
    pub(crate) create: bool,
    /// Read the volume back and compare it with this checksum.
    pub(crate) verify: Option<String>,
    /// Only check whether the request would be refused. No socket is opened.
    #[serde(rename = "is_trial")]
    pub(crate) is_dry_run: bool,
}

#[test]
fn volume_name_parses_from_vg_lv_dev_and_mapper_paths() {
    for text in ["my-vg/a-b", "/dev/my-vg/a-b", "/dev/mapper/my--vg-a--b"] {
        assert_eq!(text.parse::<VolumeName>().map(|name| name.to_string()).as_deref(), Ok("my-vg/a-b"));
    }
    for text in ["", "vg", "/home", "vg/", "a/b/c", "./lv", "vg/-f", "vg/a b", "/dev/sda"] {
        assert!(text.parse::<VolumeName>().is_err(), "{text}");
    }
}
