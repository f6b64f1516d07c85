//! The options for a new file system, and their validation.

use crate::ondisk::{FORMAT_OLD, FORMAT_XATTR, Geometry, LOCK_PROTOCOLS};

/// The maximum number of journals, and therefore of nodes.
pub const JOURNALS_MAX: u32 = 256;
const CLUSTER_BYTES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 30;
const STRIPE_BYTES_MAX: u64 = 1 << 30;
const MIB: u64 = 1 << 20;

/// The parameters of a new file system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MkfsOptions {
    /// The block size in bytes.
    pub block_bytes: u32,
    /// The size in blocks, or `None` to use the whole device.
    pub blocks: Option<u64>,
    /// The number of journals, which limits how many nodes can mount it concurrently.
    pub journals: u32,
    /// The size of each journal in MiB, or `None` to derive it from the file system's size.
    pub journal_mib: Option<u64>,
    /// The size of a resource group in MiB. `None` means 256, or more for very large file systems.
    pub group_mib: Option<u64>,
    /// The device's stripe unit and stripe width in blocks. Each resource group starts on a stripe unit boundary, and successive
    /// groups start on successive disks.
    pub stripe: Option<(u64, u64)>,
    /// The size of each node's `quota_change` file in MiB.
    pub quota_change_mib: u64,
    /// `lock_dlm` or `lock_nolock`.
    pub lock_protocol: String,
    /// `CLUSTER:NAME` for `lock_dlm`.
    pub lock_table: String,
    /// [`FORMAT_OLD`] or [`FORMAT_XATTR`].
    pub format: u32,
    /// The file system's UUID.
    pub uuid: [u8; 16],
    /// The creation time in seconds since 1970.
    pub now: i64,
    /// The first sequence number in the journals. It should be arbitrary, so that an older journal at the same location is not
    /// mistaken for the new one.
    pub sequence: u64,
}

impl Default for MkfsOptions {
    fn default() -> Self {
        MkfsOptions {
            block_bytes: 4096,
            blocks: None,
            journals: 1,
            journal_mib: None,
            group_mib: None,
            stripe: None,
            quota_change_mib: 1,
            lock_protocol: LOCK_PROTOCOLS[0].into(),
            lock_table: String::new(),
            format: FORMAT_XATTR,
            uuid: [0; 16],
            now: 0,
            sequence: 1,
        }
    }
}

/// The reason why a file system cannot be created with these options.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MkfsError {
    /// A number is out of its range.
    #[error("invalid {parameter}: {value}; expected {allowed}")]
    Range {
        /// The parameter.
        parameter: &'static str,
        /// The given value.
        value: u64,
        /// The allowed values.
        allowed: String,
    },
    /// The lock protocol is unknown.
    #[error("unknown lock protocol {0:?}: use lock_dlm for a cluster, or lock_nolock for a single node")]
    Protocol(String),
    /// The lock table is not a valid `CLUSTER:NAME`.
    #[error(
        "invalid lock table {0:?}: expected CLUSTER:NAME, using letters, digits, - and _, with up to 32 characters in CLUSTER and up \
         to 30 in NAME"
    )]
    Table(String),
    /// The device is too small.
    #[error(
        "the device has {available} blocks of {block_bytes} bytes; with {journals} journals of {journal_mib} MiB, at least {needed} are needed"
    )]
    Small {
        /// The number of available blocks.
        available: u64,
        /// The block size in bytes.
        block_bytes: u32,
        /// The number of journals.
        journals: u32,
        /// The size of each journal in MiB.
        journal_mib: u64,
        /// The number of blocks needed.
        needed: u64,
    },
}

fn check_range(parameter: &'static str, value: u64, min: u64, max: u64) -> Result<(), MkfsError> {
    let allowed = || format!("{min} to {max}");
    if (min..=max).contains(&value) {
        Ok(())
    } else {
        Err(MkfsError::Range { parameter, value, allowed: allowed() })
    }
}

impl MkfsOptions {
    /// Validates the options, and returns the resulting geometry.
    pub(crate) fn check(&self) -> Result<Geometry, MkfsError> {
        let geometry = Geometry::new(self.block_bytes).ok_or_else(|| MkfsError::Range {
            parameter: "block size",
            value: self.block_bytes.into(),
            allowed: "a power of two from 512 to 65536 (most kernels support up to 4096)".into(),
        })?;

        check_range("number of journals", self.journals.into(), 1, JOURNALS_MAX.into())?;
        self.journal_mib.map_or(Ok(()), |mib| check_range("journal size in MiB", mib, 8, 1024))?;
        self.group_mib.map_or(Ok(()), |mib| check_range("resource group size in MiB", mib, 32, 2048))?;
        check_range("quota change file size in MiB", self.quota_change_mib, 1, 64)?;
        check_range("format", self.format.into(), FORMAT_OLD.into(), FORMAT_XATTR.into())?;

        if let Some((unit, width)) = self.stripe {
            check_range("stripe unit in blocks", unit, 1, STRIPE_BYTES_MAX / geometry.bytes())?;
            check_range("stripe width in blocks", width, unit, STRIPE_BYTES_MAX / geometry.bytes())?;
        }

        if !LOCK_PROTOCOLS.contains(&self.lock_protocol.as_str()) {
            return Err(MkfsError::Protocol(self.lock_protocol.clone()));
        }

        let is_valid_name = |word: &str, max| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            !word.is_empty() && word.len() <= max && word.chars().all(is_plain)
        };

        let is_valid_table = self.lock_table.split_once(':').is_some_and(|(cluster, name)| {
            is_valid_name(cluster, CLUSTER_BYTES_MAX) && is_valid_name(name, NAME_BYTES_MAX)
        });
        let may_omit_table = self.lock_protocol != "lock_dlm" && self.lock_table.is_empty();
        if is_valid_table || may_omit_table {
            Ok(geometry)
        } else {
            Err(MkfsError::Table(self.lock_table.clone()))
        }
    }

    /// The default journal size in MiB. It grows with the file system's size per node.
    pub(crate) fn journal_mib_for(&self, blocks: u64) -> u64 {
        let journal_blocks = match blocks / u64::from(self.journals) {
            0..0x2_0000 => 2048,
            0x2_0000..0x8_0000 => 4096,
            0x8_0000..0x20_0000 => 8192,
            0x20_0000..0x40_0000 => 16384,
            0x40_0000..0x1000_0000 => 32768,
            0x1000_0000..0xa000_0000 => 131_072,
            _ => 262_144,
        };
        (journal_blocks * u64::from(self.block_bytes) / MIB).clamp(8, 1024)
    }
}
