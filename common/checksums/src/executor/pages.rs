//! Reads and writes the pages of the cache.

use block::IoError;

use super::Io;
use crate::cache::Durability;
use crate::format::{BLOCK_BYTES, Page, REGION_PAGES, VERSION_LOST, VERSION_UNWRITTEN, page_offset};
use crate::state::{Counters, State};

impl Io {
    pub async fn inspect<T>(&self, index: u64, inspect: impl FnOnce(&Page) -> T) -> T {
        loop {
            if let Some(page) = self.state().cache.get(index) {
                return inspect(page);
            }
            Box::pin(self.load(index)).await;
        }
    }

    /// Modifies a page. The caller must have called [`Io::begin_change`].
    pub async fn update<T>(&self, index: u64, update: impl FnOnce(&mut Page, &mut Counters) -> T) -> T {
        loop {
            {
                let state = &mut *self.state();
                if let Some(page) = state.cache.modify(index) {
                    if state.regions.needs_intents(index) {
                        state.intents.track(index, page);
                    }

                    let result = update(page, &mut state.counters);
                    let Page { in_doubt, damaged, .. } = *page;
                    state.index_marks(index, &in_doubt, &damaged);
                    return result;
                }
            }
            Box::pin(self.load(index)).await;
        }
    }

    async fn load(&self, index: u64) {
        if !self.wait_for(|state| state.cache.begin_load(index)).await {
            return;
        }

        loop {
            let victim = {
                let State { cache, intents, .. } = &mut *self.state();
                cache.evict(intents.len(), |page| intents.has_page(page))
            };
            let Some(victim) = victim else { break };

            self.write_page(victim, Durability::Cached).await;
            self.state().cache.requeue(victim);
        }

        if self.state().regions.version(index) == Some(VERSION_UNWRITTEN) {
            return self.state().install(index, Some(&[]));
        }

        let stored = self.read_store(page_offset(index)).await.ok();
        self.state().install(index, stored.as_deref());
    }

    /// A failure makes the page's region dirty as a whole, because the stored page then declares too little.
    pub async fn write_page(&self, index: u64, durability: Durability) {
        let claim = self.wait_for(|state| {
            if state.cache.is_being_written(index) {
                return None;
            }

            let begun = state.begin_page_write(index, durability);
            Some(begun.map(|(page, declared)| {
                let mut block = self.context.pool.get(BLOCK_BYTES as usize);
                page.encode(index, declared, &mut block);
                (page.version, block, declared)
            }))
        });

        let Some((version, block, declared)) = claim.await else { return };
        let fua = !matches!(durability, Durability::Cached);
        let clock = self.state().clock;
        let started = clock.map(|now| now());
        let result = self.write_store([(page_offset(index), block)], fua).await;

        let mut state = self.state();
        state.regions.set_version(index, result.map_or(VERSION_LOST, |()| version));

        match result {
            Ok(()) if fua => {
                state.intents.stored(index, declared);
                state.budget.spend(clock.zip(started).map(|(now, started)| now().since(started)));
            }
            Ok(()) => {}
            Err(error) => {
                state.counters.lost_pages += 1;
                state.counters.store_error = Some(error);
                state.regions.make_coarse(index / REGION_PAGES);
            }
        }

        state.cache.end_write(index);
        state.wake();
    }

    /// Waits for the reads and writes of pages that are in flight.
    pub async fn wait_for_pages(&self) {
        let mut busy = self.state().cache.busy().clone();

        self.wait_for(|state| {
            busy.retain(|page| state.cache.busy().contains(page));
            busy.is_empty().then_some(())
        })
        .await;
    }

    pub async fn persist_pages(&self, pages: impl IntoIterator<Item = u64>) -> Result<(), IoError> {
        for index in pages {
            self.write_page(index, Durability::Cached).await;
        }
        self.flush_store().await.inspect_err(|error| self.state().counters.store_error = Some(*error))
    }
}
