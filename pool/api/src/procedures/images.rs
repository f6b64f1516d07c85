//! The requests that import and export volumes.

use pool_catalog::names::{self, NAME_PATTERN};
use pool_catalog::{ErrorKind, PoolResult, Secret};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The formats of an import's source, under QEMU's names.
pub const IMPORT_FORMATS: [&str; 7] = ["raw", "qcow2", "vmdk", "vhdx", "vpc", "vdi", "qed"];

/// A volume to create from another disk.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[allow(clippy::struct_excessive_bools, reason = "they are options")]
pub struct NewImport {
    /// The volume's name.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// A file or block device of the node that serves the pool, `iscsi://[USER@]HOST/IQN/LUN` or `nbd://HOST/EXPORT`.
    pub source: String,
    /// The format of a file or block device, instead of the one that is detected.
    #[schemars(extend("enum" = ["raw", "qcow2", "vmdk", "vhdx", "vpc", "vdi", "qed", null]))]
    pub format: Option<String>,
    /// Keep the WWN and serial number of an iSCSI LUN. No host may then see both that LUN and the volume.
    #[serde(default)]
    pub keep_identity: bool,
    /// Create the volume at once. It reads what it lacks from the source, which must stay available and unchanged until the import ends.
    #[serde(default)]
    pub live: bool,
    /// Make the volume's live import continue from this source, which must have the same contents as the old one.
    #[serde(default)]
    pub replace_source: bool,
    /// With `replace_source`: accept a source that starts with other data.
    #[serde(default)]
    pub force: bool,
    /// The logical sector size, instead of that of the source or of its partition table.
    #[schemars(extend("enum" = [512, 4096, null]))]
    pub sector_bytes: Option<u32>,
    /// The name with which to log in to an iSCSI source, instead of the node's.
    pub initiator: Option<String>,
    /// The CHAP secret of an iSCSI source.
    pub password: Option<Secret>,
}

impl NewImport {
    /// Checks what the request's schema states.
    pub fn check(&self) -> PoolResult {
        names::check("volume", &self.name)?;

        if self.format.as_ref().is_some_and(|format| !IMPORT_FORMATS.contains(&format.as_str())) {
            return Err(ErrorKind::Invalid
                .error(format!("invalid format: expected one of {}", IMPORT_FORMATS.join(", "))));
        }
        if !matches!(self.sector_bytes, None | Some(512 | 4096)) {
            return Err(ErrorKind::Invalid.error("invalid sector size: expected 512 or 4096"));
        }
        if self.force && !self.replace_source {
            return Err(ErrorKind::Invalid.error("force needs replace_source"));
        }
        if self.replace_source && (self.keep_identity || self.sector_bytes.is_some()) {
            return Err(
                ErrorKind::Invalid.error("another source cannot change the volume's identity or sector size")
            );
        }
        Ok(())
    }
}

/// An image to write.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewImage {
    /// The absolute path of a new file on the node that serves the pool.
    #[schemars(pattern("^/"))]
    pub path: String,
    /// The snapshot to export, instead of the volume's current contents.
    #[schemars(pattern(NAME_PATTERN))]
    pub snapshot: Option<String>,
}

impl NewImage {
    /// Checks what the request's schema states.
    pub fn check(&self) -> PoolResult {
        if !self.path.starts_with('/') {
            return Err(ErrorKind::Invalid.error("invalid path: expected an absolute one"));
        }

        self.snapshot.as_ref().map_or(Ok(()), |name| names::check("snapshot", name))
    }
}

/// A raw image that has been written.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExportedImage {
    /// Its size.
    pub size_bytes: u64,
    /// The part of it that is not a hole.
    pub data_bytes: u64,
    /// The logical sector size of the volume, which the image does not record.
    pub sector_bytes: u32,
}
