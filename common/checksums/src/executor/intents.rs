//! Stores and settles the [`crate::intents`] of writes.

use std::ops::Range;

use block::{IoError, Request};

use super::Io;
use crate::cache::Durability;
use crate::format::{BlockSet, REGION_PAGES, by_page};
use crate::intents::Settles;
use crate::state::{Mutation, State};

/// A write to a log that needs a declaration also declares this many of the next blocks.
const LOG_AHEAD_BLOCKS: u64 = 256;

/// What a write waits for.
enum Declaration {
    Durable,
    Load,
    Page,
    Map,
}

fn declare(state: &mut State, index: u64, blocks: &Range<u64>) -> Declaration {
    if state.regions.is_coarse(index) {
        return if state.regions.needs_intents(index) { Declaration::Map } else { Declaration::Durable };
    }

    let Some(page) = state.cache.get(index) else { return Declaration::Load };
    if state.intents.declare(index, page, blocks) {
        return Declaration::Durable;
    }

    if let Some(log) = state.write_log.iter().find(|log| log.contains(&blocks.start)) {
        let end = (blocks.end + LOG_AHEAD_BLOCKS).min(log.end).min(state.page_blocks(index).end);
        state.intents.declare_ahead(index, blocks.end..end);
    }
    Declaration::Page
}

impl Io {
    /// Makes it durable that these blocks may be written. The caller has locked them, and called [`Io::begin_change`].
    pub async fn declare(&self, blocks: &Range<u64>) -> Result<(), IoError> {
        {
            let mut state = self.state();
            state.budget.count_write();
            if state.is_mutated(Mutation::SkipIntent) || state.is_mutated(Mutation::SkipDirtyMap) {
                return Ok(());
            }
        }

        for (index, part) in by_page(blocks) {
            loop {
                let declaration = declare(&mut self.state(), index, &part);

                match declaration {
                    Declaration::Durable => break,
                    Declaration::Load => Box::pin(self.inspect(index, |_| ())).await,
                    Declaration::Page => {
                        let durability = Durability::Declaring(BlockSet::from_iter(part.clone()));
                        Box::pin(self.write_page(index, durability)).await;
                        self.report_change();
                    }
                    Declaration::Map => {
                        Box::pin(self.save_region(index / REGION_PAGES)).await?;
                        self.report_change();
                    }
                }
            }
        }

        Ok(())
    }

    /// Settles all written blocks with one flush, so that their pages can leave the cache. Concurrent callers share it.
    pub async fn release_intents(&self, wanted: &Range<u64>) -> Result<(), IoError> {
        let claim = self.wait_for(|state| {
            if state.intents.has_capacity(wanted) {
                return Some(None);
            }

            let is_first = !std::mem::replace(&mut state.intents.is_releasing, true);
            is_first.then(|| Some(state.begin_settlement(Settles::All)))
        });
        let Some(id) = claim.await else { return Ok(()) };
        let result = self.submit(&self.disk, Request::flush()).await.result;

        let mut state = self.state();
        state.end_settlement(id, result.is_ok());
        state.drop_empty_intents();
        state.intents.is_releasing = false;
        state.wake();
        result
    }

    /// Flushes the disk. A crash then no longer puts the flushed blocks in doubt.
    pub async fn flush_and_settle(&self, request: &mut Request) -> Result<(), IoError> {
        let id = self.state().begin_settlement(Settles::Written);
        let result = self.forward(request).await;
        let pages = self.state().end_settlement(id, result.is_ok());

        self.store_settled(&pages).await;
        result
    }

    /// Settles whole blocks that a write has made durable, unless the disk is busy. The caller still has them locked.
    pub async fn settle_durable(&self, blocks: &Range<u64>) {
        let mut pages = Vec::new();

        for (index, part) in by_page(blocks) {
            let state = &mut *self.state();
            if pages.len() < state.budget.spare_pages()
                && state.intents.settle(index, BlockSet::from_iter(part))
            {
                state.cache.mark_modified(index);
                pages.push(index);
            }
        }

        Box::pin(self.store_settled(&pages)).await;
    }

    /// The data is durable whatever happens here. After a failure, which the counters report, a crash only leaves it in doubt.
    async fn store_settled(&self, pages: &[u64]) {
        for index in pages {
            self.write_page(*index, Durability::Durable).await;
        }
    }
}
