//! The label of one disk of format 2 or 3. It decides the disk's layout, and the LVM metadata only follows it.

use std::collections::BTreeSet;
use std::ops::Range;

use block::{Buf, IoErrorKind};
use checksums::{LABEL_OFFSETS, LABEL_UNIT_BYTES, Placement};
use pool_catalog::{ErrorKind, PoolResult, names};
use pool_crypto::KeySlots;
use serde::{Deserialize, Serialize};

use crate::disk::{BLOCK_BYTES, DiskIo, io_error};
use crate::disk_set::DISKS_MAX;
use crate::ranges::subtract;

/// The LVM metadata is before this range, and all other areas are after it. Only the first disk has the journal there.
pub(crate) const JOURNAL: Range<u64> = 4 << 20..20 << 20;
const FEATURES: [&str; 4] = ["checksums", "metadata_copy", "multiple_disks", "write_log"];
/// The feature of a pool whose metadata is partly within its data area.
pub(crate) const BORROWED_METADATA: &str = "borrowed_metadata";
/// The feature that makes format 3: chunks may hold only the blocks that were written.
pub(crate) const PARTIAL_CHUNKS: &str = "partial_chunks";
/// The feature of a pool that has [`Label::encryption`].
pub(crate) const ENCRYPTION: &str = "encryption";
/// The feature of a pool whose data area has gaps.
pub(crate) const REMOVED_DISKS: &str = "removed_disks";
/// Opening a pool reads its whole write log.
pub(crate) const LOG_BYTES_MAX: u64 = 16 << 20;
/// A part of an area that no disk has gets this address plus its position.
pub(crate) const GAP_BASE: u64 = DISKS_MAX as u64 * Placement::DISK_BYTES_MAX;
/// The space that is kept free for the longest [`Service`].
const SERVICE_BYTES: usize = 600;
/// The same for the longest [`KeySlots`].
const KEY_SLOTS_BYTES: usize = 520;

/// How a pool was last served.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Its iSCSI target.
    pub target: String,
    /// Its floating portals, or those of its single host until the pool stops.
    pub portals: Vec<String>,
    /// The node.
    pub node: String,
}

/// A part of one of the thin pool's areas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u64; 3]", into = "[u64; 3]")]
pub(crate) struct Segment {
    /// Its offset in the area.
    pub position: u64,
    /// Where it is on the disk.
    pub range: Range<u64>,
}

impl From<[u64; 3]> for Segment {
    fn from(units: [u64; 3]) -> Segment {
        let [position, start, end] = units.map(|units| units.saturating_mul(LABEL_UNIT_BYTES));

        Segment { position, range: start..end }
    }
}

impl From<Segment> for [u64; 3] {
    fn from(Segment { position, range }: Segment) -> [u64; 3] {
        [position, range.start, range.end].map(|bytes| bytes / LABEL_UNIT_BYTES)
    }
}

/// One value for each of the thin pool's areas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Areas<T> {
    pub metadata: T,
    /// Format 1 has none.
    pub metadata_copy: T,
    pub data: T,
    /// The write log, which is on the first disk. Format 1 has none.
    #[serde(default)]
    pub log: T,
}

/// Where the areas are among the pool's addresses.
pub(crate) type AreaRanges = Areas<Vec<Range<u64>>>;

impl<T> Areas<T> {
    pub fn each(&self) -> [&T; 4] {
        [&self.metadata, &self.metadata_copy, &self.data, &self.log]
    }
}

impl AreaRanges {
    /// The parts of the data area that no disk has.
    pub fn gaps(&self) -> impl Iterator<Item = Range<u64>> {
        self.data.iter().filter(|range| range.start >= GAP_BASE).cloned()
    }

    /// The parts of the metadata that are within the data area.
    pub fn borrowed_metadata(&self) -> Vec<Range<u64>> {
        subtract(self.metadata.clone(), subtract(self.metadata.clone(), self.data.clone()))
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// What a disk says about itself and its pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// A release that lacks one of these must not open the pool.
    pub features: BTreeSet<String>,
    /// The pool's name.
    pub name: String,
    /// The pool's UUID.
    pub uuid: String,
    /// The UUIDs of the pool's physical volumes. The first disk's list decides.
    pub members: Vec<String>,
    /// This disk's number.
    pub index: usize,
    /// Increases with each write of the labels.
    pub generation: u64,
    /// The last generation that both disks of a replicated pair are known to have had, or 0.
    pub paired_generation: u64,
    /// Whether a cluster serves the pool.
    pub is_clustered: bool,
    /// How it was last served.
    pub service: Service,
    /// Where this disk's checksums are.
    pub checksums: Placement,
    /// The end of this disk's last area.
    pub bytes: u64,
    /// The wrapped copies of the key with which the pool is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<KeySlots>,
    /// How often a disk has been removed. That renumbers the others, so the label with the highest count decides.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub removals: u64,
    /// The size of the data area at the last removal, including its gaps.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) data_bytes: u64,
    pub(crate) block_bytes: u32,
    pub(crate) chunk_sectors: u32,
    pub(crate) areas: Areas<Vec<Segment>>,
}

impl Label {
    /// The pool's format.
    pub fn format(&self) -> u32 {
        2 + u32::from(self.features.contains(PARTIAL_CHUNKS))
    }

    /// The UUID of this disk's physical volume.
    pub(crate) fn member(&self) -> Option<&String> {
        self.members.get(self.index)
    }

    /// What this disk has besides data. Some of it may be within the data area.
    pub(crate) fn other_than_data(&self) -> impl Iterator<Item = Range<u64>> {
        let Areas { metadata, metadata_copy, log, .. } = &self.areas;
        let segments = [metadata, metadata_copy, log].into_iter().flatten();

        segments.map(|segment| segment.range.clone()).chain(self.checksums.extents.iter().cloned())
    }

    pub(crate) fn all_features() -> BTreeSet<String> {
        FEATURES.map(str::to_owned).into()
    }

    /// Reads both copies from the disk that starts at `base`.
    pub(crate) fn read_copies(io: &dyn DiskIo, base: u64) -> PoolResult<[Option<Label>; 2]> {
        let mut copies = [None, None];

        for (copy, offset) in copies.iter_mut().zip(LABEL_OFFSETS) {
            match io.read(base + offset, BLOCK_BYTES as usize) {
                Ok(block) => *copy = checksums::decode_label(offset, &block),
                Err(error) if error.kind == IoErrorKind::Medium => {}
                Err(error) => return Err(io_error(error)),
            }
        }

        Ok(copies)
    }

    /// Reads the newer intact copy.
    pub(crate) fn read(io: &dyn DiskIo, base: u64) -> PoolResult<Option<Label>> {
        Ok(Label::read_copies(io, base)?.into_iter().flatten().max_by_key(|label| label.generation))
    }

    pub(crate) fn check(&self) -> PoolResult {
        let is_known = |feature: &str| {
            FEATURES.contains(&feature)
                || [BORROWED_METADATA, PARTIAL_CHUNKS, ENCRYPTION, REMOVED_DISKS].contains(&feature)
        };
        if let Some(feature) = self.features.iter().find(|feature| !is_known(feature)) {
            return Err(ErrorKind::Storage.error(format!(
                "the pool uses the feature {feature:?}, which this release lacks; upgrade Plinth"
            )));
        }

        let is_within = |Segment { position, range }: &Segment| {
            JOURNAL.end <= range.start
                && range.start < range.end
                && range.end <= self.bytes
                && *position < 1 << 56
        };
        let is_valid = self.index < self.members.len()
            && self.members.len() <= DISKS_MAX
            && self.checksums.is_valid()
            && self.data_bytes < 1 << 56
            && self.encryption.is_some() == self.features.contains(ENCRYPTION)
            && (self.checksums.base_bytes..=Placement::DISK_BYTES_MAX).contains(&self.bytes)
            && self.areas.each().into_iter().flatten().all(is_within)
            && self.areas.log.iter().all(|segment| {
                self.index == 0 && segment.position + segment.range.end - segment.range.start <= LOG_BYTES_MAX
            })
            && self.chunk_sectors.is_power_of_two()
            && (128..=2048).contains(&self.chunk_sectors)
            && names::check_pool(&self.name).is_ok();

        is_valid
            .then_some(())
            .ok_or_else(|| ErrorKind::Storage.error("the pool's label describes an impossible layout"))
    }

    /// Fails if the label could outgrow its block.
    pub(crate) fn check_size(&self) -> PoolResult {
        let reserve = SERVICE_BYTES + if self.encryption.is_some() { KEY_SLOTS_BYTES } else { 0 };
        let service = Service { target: " ".repeat(reserve), ..Service::default() };

        Label { service, encryption: None, generation: u64::MAX, paired_generation: u64::MAX, ..self.clone() }
            .encode(0)
            .map(drop)
    }

    pub(crate) fn encode(&self, offset: u64) -> PoolResult<Buf> {
        checksums::encode_label(offset, self).ok_or_else(|| {
            ErrorKind::Limit.error(format!(
                "disk {} has too many extents for its label; mirror the volumes to a new pool",
                self.index
            ))
        })
    }
}
