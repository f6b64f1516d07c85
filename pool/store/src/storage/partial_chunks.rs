//! Format 3, in which a small write neither copies nor zeroes its chunk.
//!
//! The thin pool's superblock commits the upgrade. The labels follow, so that an older release says why it refuses the pool, and so that
//! metadata which another program has rebuilt is recognized.

use pool_catalog::{ErrorKind, PoolResult};

use super::Storage;
use crate::frontend::Frontend;
use crate::label::PARTIAL_CHUNKS;
use crate::labels::Labels;

/// Why a pool of format 3 must not be read without its partial chunks.
pub(crate) const PARTIAL_CHUNKS_LOST: &str = "the thin metadata lacks the pool's partial chunks, so volumes would return wrong data; thin_repair cannot rebuild format 3, so restore the metadata that it has replaced";

impl Storage {
    /// Completes an interrupted upgrade.
    pub(super) fn check_partial_chunks(&mut self) -> PoolResult {
        let labeled = self.labels().iter().filter(|label| label.features.contains(PARTIAL_CHUNKS)).count();

        match self.thin.pool.has_partial_blocks() {
            false if labeled > 0 => Err(ErrorKind::Storage.error(PARTIAL_CHUNKS_LOST)),
            true if labeled < self.labels().len() => self.label_partial_chunks(),
            _ => Ok(()),
        }
    }

    fn label_partial_chunks(&mut self) -> PoolResult {
        if let Some(labels) = &mut self.layout.labels {
            labels.update(|label| _ = label.features.insert(PARTIAL_CHUNKS.to_owned()));
        }

        self.write_labels(Labels::write)
    }

    /// Converts the pool to the latest format, and returns whether it had an older one.
    pub fn upgrade(&mut self, is_dry_run: bool, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        self.check()?;
        if self.thin.pool.has_partial_blocks() {
            return Ok(false);
        }
        if !frontend.all_nodes_are_upgraded() {
            return Err(ErrorKind::Refused.error(
                "a node is down or runs an older release, which could not serve the upgraded pool; upgrade and start Plinth on all nodes of the cluster",
            ));
        }

        self.add_redundancy(is_dry_run, frontend)?;
        if !is_dry_run {
            self.add_partial_chunks()?;
        }
        Ok(true)
    }

    /// Gives a pool of format 2 without volumes the latest format, if all nodes read that. Setup formats the disks before it can know.
    pub fn upgrade_if_empty(&mut self, frontend: &dyn Frontend) -> PoolResult {
        let is_empty = self.catalog.volumes.is_empty() && self.catalog.snapshots.is_empty();
        let is_due = is_empty && self.has_format_2() && !self.thin.pool.has_partial_blocks();

        if is_due && frontend.all_nodes_are_upgraded() { self.add_partial_chunks() } else { Ok(()) }
    }

    fn add_partial_chunks(&mut self) -> PoolResult {
        self.thin.run(clvm_core::thin::Pool::enable_partial_blocks)?;
        self.label_partial_chunks()
    }
}
