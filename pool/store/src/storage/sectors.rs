//! Chooses the volumes' sector sizes, and stores those of the volumes that an earlier release has created.

use pool_catalog::api::Edit;
use pool_catalog::{ErrorKind, PoolResult, SectorSizes};

use super::Storage;
use crate::frontend::Frontend;

impl Storage {
    /// What release 0.4 reports for every volume: the pool's logical size, and the largest physical size of its disks.
    pub(super) fn pool_sector_sizes(&self) -> PoolResult<SectorSizes> {
        let logical_bytes = self.layout.block_bytes()?;
        let disks = (0..self.io.count()).filter_map(|index| self.io.member(index));
        let physical_bytes =
            disks.map(|disk| disk.device.geometry().physical_block_bytes).fold(logical_bytes, u32::max);

        Ok(SectorSizes { logical_bytes, physical_bytes })
    }

    /// The sector sizes of `VOLUME` or `VOLUME@SNAPSHOT`.
    pub fn sector_sizes(&self, name: &str) -> PoolResult<SectorSizes> {
        self.catalog.sector_sizes(name).map_or_else(|| self.pool_sector_sizes(), Ok)
    }

    /// Makes the sector sizes of an earlier release's volumes independent of the disks.
    pub fn migrate_sector_sizes(&mut self) -> PoolResult {
        let changes = self.catalog.missing_sector_changes(self.pool_sector_sizes()?);
        if changes.is_empty() {
            return Ok(());
        }

        match self.commit(&changes) {
            // A full catalog must not keep the pool from opening. The volumes have the same sizes without their records.
            Err(error) if error.kind == ErrorKind::Limit => Ok(()),
            result => result.map(drop),
        }
    }

    /// Whether every node that can take the pool over would serve a volume with logical sectors of `bytes` correctly.
    pub fn allows_sectors(&self, bytes: u32, frontend: &dyn Frontend) -> PoolResult<bool> {
        let pool_bytes = self.layout.block_bytes()?;

        Ok(bytes == pool_bytes
            || self.catalog.has_other_sectors_than(pool_bytes)
            || frontend.all_nodes_are_upgraded())
    }

    /// The sector sizes that `edit` gives a volume without a source.
    pub fn new_sector_sizes(&self, edit: &Edit, frontend: &dyn Frontend) -> PoolResult<SectorSizes> {
        let creates_one = matches!(edit, Edit::CreateVolume(new) if new.source.is_none());
        if !creates_one || self.allows_sectors(SectorSizes::DEFAULT.logical_bytes, frontend)? {
            return Ok(SectorSizes::DEFAULT);
        }

        self.layout.block_bytes().map(SectorSizes::with_logical)
    }
}
