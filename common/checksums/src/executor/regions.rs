//! Saves the map of dirty regions, and runs the checkpoints that clean it.

use std::ops::Range;

use block::{IoError, IoErrorKind, Request};
use zerocopy::IntoBytes;

use super::Io;
use crate::format::{GROUP_REGIONS, REGION_DATA_BYTES, map_offsets, seal};
use crate::intents::Settles;
use crate::locks::LockMode;
use crate::regions::regions_of;
use crate::state::Mutation;

impl Io {
    /// Allows changes to these blocks and their checksums until [`Io::end_change`].
    pub async fn begin_change(&self, blocks: &Range<u64>) -> Result<(), IoError> {
        if !self.state().intents.has_capacity(blocks) {
            Box::pin(self.release_intents(blocks)).await?;
        }

        let regions = regions_of(blocks);
        let is_saved = {
            let mut state = self.state();
            if state.violation.is_some() {
                return Err(IoErrorKind::Other.into());
            }

            state.regions.add_writer(blocks)
        };

        if is_saved || self.state().is_mutated(Mutation::SkipDirtyMap) {
            return Ok(());
        }
        for group in regions.start / GROUP_REGIONS..regions.end.div_ceil(GROUP_REGIONS) {
            Box::pin(self.save_map(group)).await.inspect_err(|_| self.end_change(blocks))?;
        }

        self.report_change();
        Ok(())
    }

    /// See [`crate::ChecksumDevice::watch_changes`].
    pub fn report_change(&self) {
        let on_dirty = self.state().on_dirty.clone();
        if let Some(on_dirty) = on_dirty {
            on_dirty();
        }
    }

    pub async fn save_region(&self, region: u64) -> Result<(), IoError> {
        self.save_map(region / GROUP_REGIONS).await
    }

    pub fn end_change(&self, blocks: &Range<u64>) {
        self.state().regions.remove_writer(blocks);
    }

    pub async fn save_all_maps(&self) -> Result<(), IoError> {
        let groups = self.state().regions.group_count();

        for group in 0..groups {
            self.state().regions.touch_group(group);
            self.save_map(group).await?;
        }
        Ok(())
    }

    /// Makes the current map of a group durable. Concurrent callers share a write.
    async fn save_map(&self, group: u64) -> Result<(), IoError> {
        let wanted = self.state().regions.sequence(group);
        let claim = self.wait_for(|state| {
            if state.regions.is_saved(group, wanted) {
                Some(None)
            } else {
                state.regions.begin_save(group).map(Some)
            }
        });
        let Some(map) = claim.await else { return Ok(()) };
        let result = self
            .write_store(map_offsets(group).map(|offset| (offset, seal(offset, map.as_bytes()))), true)
            .await;

        let mut state = self.state();
        state.regions.end_save(group, result.is_ok().then(|| map.sequence.get()));
        if let Err(error) = result {
            state.counters.store_error = Some(error);
        }
        state.wake();
        result
    }

    /// Stores all checksums, and cleans the regions that have been idle since the previous checkpoint. Only one may run at a time.
    pub async fn checkpoint(&self) -> Result<(), IoError> {
        let resuming = self.state().regions.resume_declaring();
        for region in &resuming {
            // The flush must cover the writes in flight that have declared nothing.
            drop(self.lock(region * REGION_DATA_BYTES, REGION_DATA_BYTES, LockMode::Shared).await);
        }

        let (mut idle, settlement, needs_flush) = {
            let state = &mut *self.state();
            if let Err(violation) = state.check_invariants() {
                let error = IoError::from(IoErrorKind::Other);
                state.violation = Some(violation);
                state.counters.store_error = Some(error);
                return Err(error);
            }

            let idle = state.regions.begin_checkpoint();

            let is_quiet = state.budget.refill();
            let settlement = state.begin_settlement(if is_quiet { Settles::All } else { Settles::Idle });
            let needs_flush = !idle.is_empty() || !resuming.is_empty() || !state.intents.is_empty();

            (idle, settlement, needs_flush)
        };

        let flushed = if needs_flush && !self.state().is_mutated(Mutation::SkipDataFlush) {
            self.submit(&self.disk, Request::flush()).await.result
        } else {
            Ok(())
        };

        let modified = {
            let mut state = self.state();
            state.end_settlement(settlement, flushed.is_ok());
            flushed?;

            // An intent that is dropped later may leave a page that this checkpoint does not store.
            state.drop_empty_intents();
            idle.retain(|region| !state.intents.has_region(*region));
            state.cache.modified_pages()
        };
        if !needs_flush && modified.is_empty() {
            return Ok(());
        }

        self.state().counters.store_error = None;
        self.persist_pages(modified).await?;

        let groups = self.state().regions.end_checkpoint(idle, resuming);
        for group in groups {
            self.save_map(group).await?;
        }
        Ok(())
    }
}
