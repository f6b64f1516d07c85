//! The label of a disk of format 2. It decides the disk's layout, and the LVM metadata only follows it.
use std::collections::BTreeSet;
use std::ops::Range;

use block::IoErrorKind;
use checksums::{LABEL_OFFSETS, Placement};
use pool_catalog::{ErrorKind, PoolResult, names};
use serde::{Deserialize, Serialize};

use crate::disk::{BLOCK_BYTES, DiskIo, io_error};
use crate::ranges::{subtract, take, total_bytes};

/// The LVM metadata is before the journal, and all other areas are after it.
pub(crate) const JOURNAL: Range<u64> = 4 << 20..20 << 20;
const MIB: u64 = 1 << 20;
const FEATURES: [&str; 2] = ["checksums", "metadata_copy"];

/// Ranges are stored as pairs, in units of 64 KiB.
mod compact {
    use super::{Deserialize, Range};

    pub fn serialize<S: serde::Serializer>(ranges: &[Range<u64>], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(ranges.iter().map(|range| [range.start >> 16, range.end >> 16]))
    }

    pub fn deserialize<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Vec<Range<u64>>, D::Error> {
        Ok(Vec::<[u64; 2]>::deserialize(from)?
            .into_iter()
            .map(|[start, end]| start.saturating_mul(1 << 16)..end.saturating_mul(1 << 16))
            .collect())
    }
}

/// How a pool was last served.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Its iSCSI target.
    pub target: String,
    /// Its floating portals.
    pub portals: Vec<String>,
    /// The node.
    pub node: String,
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
    /// The UUIDs of the pool's physical volumes.
    pub members: Vec<String>,
    /// Increases with each write of the label.
    pub generation: u64,
    /// Whether a cluster serves the pool.
    pub is_clustered: bool,
    /// How it was last served.
    pub service: Service,
    /// Where the checksums are.
    pub checksums: Placement,
    /// The end of the last area.
    pub bytes: u64,
    pub(crate) block_bytes: u32,
    pub(crate) chunk_sectors: u32,
    #[serde(with = "compact")]
    pub(crate) metadata: Vec<Range<u64>>,
    #[serde(with = "compact")]
    pub(crate) metadata_copy: Vec<Range<u64>>,
    #[serde(with = "compact")]
    pub(crate) data: Vec<Range<u64>>,
}

impl Label {
    pub(crate) fn all_features() -> BTreeSet<String> {
        FEATURES.map(str::to_owned).into()
    }

    /// Reads the newer intact copy.
    pub(crate) fn read(io: &dyn DiskIo) -> PoolResult<Option<Label>> {
        let mut copies = Vec::new();
        for offset in LABEL_OFFSETS {
            match io.read(offset, BLOCK_BYTES as usize) {
                Ok(block) => copies.extend(checksums::decode_label::<Label>(offset, &block)),
                Err(error) if error.kind == IoErrorKind::Medium => {}
                Err(error) => return Err(io_error(error)),
            }
        }

        Ok(copies.into_iter().max_by_key(|label| label.generation))
    }

    pub(crate) fn check(&self) -> PoolResult {
        if let Some(feature) = self.features.difference(&Label::all_features()).next() {
            return Err(ErrorKind::Storage.error(format!(
                "the pool uses the feature {feature:?}, which this release lacks; upgrade Plinth"
            )));
        }

        let is_within = |range: &Range<u64>| {
            JOURNAL.end <= range.start && range.start < range.end && range.end <= self.bytes
        };
        let is_valid = self.members.len() == 1
            && self.checksums.is_valid()
            && (self.checksums.base_bytes..=Placement::DISK_BYTES_MAX).contains(&self.bytes)
            && [&self.metadata, &self.metadata_copy, &self.data]
                .iter()
                .all(|ranges| !ranges.is_empty() && ranges.iter().all(is_within))
            && total_bytes(&self.metadata) == total_bytes(&self.metadata_copy)
            && self.chunk_sectors.is_power_of_two()
            && (128..=2048).contains(&self.chunk_sectors)
            && names::check_pool(&self.name).is_ok();

        is_valid
            .then_some(())
            .ok_or_else(|| ErrorKind::Storage.error("the pool's label describes an impossible layout"))
    }

    /// Fails if the label has no space left for the longest [`Service`].
    pub(crate) fn check_size(&self) -> PoolResult {
        let service = Service { target: " ".repeat(600), ..Service::default() };

        Label { service, ..self.clone() }.encode(0).map(drop)
    }

    fn encode(&self, offset: u64) -> PoolResult<block::Buf> {
        checksums::encode_label(offset, self).ok_or_else(|| {
            ErrorKind::Limit
                .error("the pool has too many extents for its label; mirror its volumes to a new pool")
        })
    }

    /// Writes the next generation, over the older copy first, so that a torn write never brings back an earlier layout.
    pub(crate) fn write(&mut self, io: &dyn DiskIo) -> PoolResult {
        let generation = |offset: &u64| {
            let block = io.read(*offset, BLOCK_BYTES as usize).ok()?;
            checksums::decode_label::<Label>(*offset, &block).map(|label| label.generation)
        };
        let mut offsets = LABEL_OFFSETS;
        offsets.sort_by_cached_key(generation);

        self.generation = self.generation.saturating_add(1);
        for offset in offsets {
            io.write(offset, &self.encode(offset)?).and_then(|()| io.flush()).map_err(io_error)?;
        }
        Ok(())
    }

    /// Divides the space up to `bytes`, so that the metadata has about `metadata_bytes`.
    pub(crate) fn extend(&mut self, bytes: u64, metadata_bytes: u64) {
        let end = self.checksums.covered_bytes(bytes) / MIB * MIB;
        let mut free = subtract(
            Some(self.bytes..end),
            self.checksums.extents.iter().cloned().chain(self.checksums.growth_extents()),
        );

        // Small steps would fill the label with extents.
        let current = total_bytes(&self.metadata);
        let added = metadata_bytes.saturating_sub(current).min(total_bytes(&free) / 2 / MIB * MIB);
        if added >= current / 4 {
            self.metadata.extend(take(&mut free, added));
            self.metadata_copy.extend(take(&mut free, added));
        }

        for range in free {
            crate::ranges::push(&mut self.data, range);
        }
        self.bytes = self.bytes.max(end);
    }
}
