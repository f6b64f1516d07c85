//! Reports the writes that the replay of the write log could not recover.

use clvm_core::thin::{LostWrites, Pool, Replay};
use pool_catalog::{Catalog, PoolResult};

use super::ThinDevices;

impl ThinDevices {
    pub fn report_replay(&self, pool: &str, catalog: &Catalog) {
        let Replay { mapped_blocks, lost, unreadable_log_blocks, has_lost_batch } = &self.replay;

        if *mapped_blocks > 0 {
            tracing::info!(%pool, chunks = mapped_blocks, "replayed the write log");
        }
        if *has_lost_batch {
            tracing::error!(%pool, "both copies of a record in the write log are corrupt; requests to all volumes fail");
        } else if *unreadable_log_blocks > 0 {
            tracing::warn!(%pool, blocks = unreadable_log_blocks, "parts of the write log are corrupt or unreadable");
        }

        for &(device, chunk) in lost {
            let volume = catalog
                .volumes
                .iter()
                .find(|(_, volume)| volume.device == device)
                .map_or("deleted", |(name, _)| name);
            let offset = chunk.saturating_mul(self.chunk_bytes);
            tracing::error!(%pool, %volume, offset, "cannot replay the last writes to a chunk; reads of it fail");
        }
    }

    pub fn recount_lost_writes(&mut self) -> PoolResult {
        self.lost = self.run(Pool::lost_writes)?;

        // Marks that concern no volume any more would still keep other programs from opening the pool.
        if self.lost == LostWrites::default() && self.pool.is_lost(0..u64::MAX) {
            self.run(Pool::accept_lost_writes)?;
        }
        Ok(())
    }

    pub fn lost_writes_problem(&self, pool: &str) -> Option<String> {
        let LostWrites { blocks, has_lost_batch } = &self.lost;
        let accept = base::shell_command!("plinth pool integrity accept {}", pool);

        match (has_lost_batch, blocks.len()) {
            (true, _) => Some(format!(
                "requests to its volumes fail, because its write log was corrupt after a crash; run `{accept}` to continue without the last writes, and check the volumes' data"
            )),
            (false, 0) => None,
            (false, chunks) => Some(format!(
                "reads of {chunks} chunks fail, because their last writes were corrupt after a crash; `journalctl -u plinthd` names the volumes; overwrite the chunks, or run `{accept}` to zero them"
            )),
        }
    }

    /// Returns whether there were any.
    pub fn accept_lost_writes(&mut self, pool: &str) -> PoolResult<bool> {
        if !self.pool.is_lost(0..u64::MAX) {
            return Ok(false);
        }

        tracing::warn!(%pool, "accepting the loss of writes");
        self.run(Pool::accept_lost_writes)?;
        self.recount_lost_writes().map(|()| true)
    }
}
