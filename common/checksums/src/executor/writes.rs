//! Writes, zeroing and discards.

use std::ops::Range;

use block::{IoError, Op, Request};
use smallvec::SmallVec;

use super::Io;
use crate::access::Access;
use crate::format::{
    BLOCK_BYTES, DISCARDED, LOST, PAGE_BLOCKS, Page, UNKNOWN, Verdict, by_page, checksum, checksums, slices,
    zero_checksum,
};
use crate::locks::LockMode;
use crate::mismatch;
use crate::state::{Counters, Mutation};

/// A block of which a request changes only a part.
#[derive(Clone, Copy)]
struct Edge {
    block: u64,
    /// The verdict on its previous contents.
    verdict: Verdict,
    new_sum: u32,
}

impl Edge {
    /// Returns whether the block is no longer damaged. A new checksum must not hide damage in the part that was not written.
    fn store(self, page: &mut Page, counters: &mut Counters) -> bool {
        if matches!(self.verdict, Verdict::Good | Verdict::Unknown) {
            return page.store(self.block, self.new_sum);
        }

        let was_damaged = page.store(self.block, LOST);
        page.damaged.set(self.block, was_damaged);
        match self.verdict {
            Verdict::Damaged => page.mark_damaged(self.block, counters),
            _ => _ = page.in_doubt.set(self.block, true),
        }
        false
    }
}

impl Io {
    pub async fn write(&self, request: &mut Request) -> Result<(), IoError> {
        if request.op == Op::Discard {
            // A discard may leave data in place, so partial blocks are left out.
            let end = (request.offset + request.len) / BLOCK_BYTES * BLOCK_BYTES;
            request.offset = request.offset.next_multiple_of(BLOCK_BYTES).min(end);
            request.len = end - request.offset;
            if request.len == 0 {
                return Ok(());
            }
        }

        let guard = self.lock(request.offset, request.len, LockMode::Exclusive).await;
        if let Some(reserved) = guard.reserved.clone() {
            drop(guard);
            Box::pin(self.check_reserved_write(request)).await?;
            return Box::pin(self.around(reserved, request)).await;
        }

        if guard.blocks.is_empty() {
            return self.forward(request).await;
        }

        // The regions must be stored as dirty first, because a crash can leave the data and its checksums inconsistent.
        self.begin_change(&guard.blocks).await?;
        let result = self.write_locked(request, &guard.blocks).await;
        self.end_change(&guard.blocks);
        result
    }

    /// Writes blocks that the caller has locked, in regions that are dirty.
    pub async fn write_locked(&self, request: &mut Request, blocks: &Range<u64>) -> Result<(), IoError> {
        let whole = request.offset.div_ceil(BLOCK_BYTES)..(request.offset + request.len) / BLOCK_BYTES;

        let mut edges = SmallVec::<[Edge; 2]>::new();
        for block in [blocks.start, blocks.end - 1] {
            let is_new_edge = !whole.contains(&block) && edges.iter().all(|edge| edge.block != block);
            if is_new_edge {
                edges.push(Box::pin(self.read_edge(block, request)).await?);
            }
        }

        if let Some(edge) =
            edges.iter().find(|edge| edge.verdict == Verdict::Damaged && self.access == Access::SoleCopy)
        {
            // The region is dirty, so only a stored mark survives a crash.
            self.update(edge.block / PAGE_BLOCKS, |page, counters| page.mark_damaged(edge.block, counters))
                .await;
            Box::pin(self.persist_pages([edge.block / PAGE_BLOCKS])).await?;
            return Err(mismatch(edge.block));
        }

        self.declare(blocks).await?;

        let op = request.op;
        let sums = checksums(request.offset, &request.bufs);
        let result = self.forward(request).await;

        // Records the outcome for one block, and returns whether the block is no longer damaged.
        let store = |page: &mut Page, counters: &mut Counters, block: u64| {
            if let Some(edge) = edges.iter().find(|edge| edge.block == block)
                && (result.is_ok() || edge.verdict == Verdict::Damaged)
            {
                return edge.store(page, counters);
            }

            if result.is_err() {
                page.in_doubt.set(block, true);
                return false;
            }

            match op {
                Op::Discard => page.store(block, DISCARDED),
                Op::WriteZeroes { .. } => page.store(block, zero_checksum(block)),
                _ => page.store(block, sums[(block - whole.start) as usize]),
            }
        };

        for (index, part) in by_page(blocks) {
            let store_part = |page: &mut Page, counters: &mut Counters| {
                let mut has_healed = false;
                for block in part {
                    has_healed |= store(page, counters, block);
                }
                has_healed
            };

            let has_healed = self.update(index, store_part).await;
            if has_healed {
                Box::pin(self.persist_healed(index)).await;
            }
        }

        let is_durable = matches!(op, Op::Write { fua } if fua || !self.has_volatile_cache);
        if is_durable && result.is_ok() && !whole.is_empty() && self.state().budget.spare_pages() > 0 {
            self.settle_durable(&(whole.start..whole.end.min(blocks.end))).await;
        }

        result
    }

    /// Keeps a crash from restoring the damage marks of blocks that have been rewritten. The next flush or checkpoint reports a failure.
    pub async fn persist_healed(&self, page: u64) {
        // Flush first, so that a mark is never cleared on stable storage while the damaged data is still there.
        let is_flushed = self.submit(&self.disk, Request::flush()).await.result.is_ok();
        if is_flushed {
            let _ = self.persist_pages([page]).await;
        }
    }

    async fn read_edge(&self, block: u64, request: &Request) -> Result<Edge, IoError> {
        let start = block * BLOCK_BYTES;
        let has_other_writers = self.state().has_other_writers;
        let mut data = match self.fetch(&self.disk, start, BLOCK_BYTES).await {
            Ok(data) => data,
            Err(error) if self.access == Access::SoleCopy => return Err(error),
            // The peer gets the write too, and its copy decides later.
            Err(_) => return Ok(Edge { block, verdict: Verdict::InDoubt, new_sum: LOST }),
        };

        let old_sum = checksum(block, &data);
        let verdict = self.inspect(block / PAGE_BLOCKS, |page| page.verdict(block, old_sum)).await;

        // Apply the request to the old contents.
        let from = request.offset.max(start);
        let to = (request.offset + request.len).min(start + BLOCK_BYTES);
        let mut changed = &mut data[(from - start) as usize..(to - start) as usize];
        changed.fill(0);
        if matches!(request.op, Op::Write { .. }) {
            for slice in slices(&request.bufs, from - request.offset) {
                let part;
                (part, changed) = changed.split_at_mut(slice.len().min(changed.len()));
                part.copy_from_slice(&slice[..part.len()]);
            }
        }

        let verdict = if self.state().is_mutated(Mutation::SkipEdgeCheck) { Verdict::Good } else { verdict };
        let new_sum =
            if verdict == Verdict::Unknown && has_other_writers { UNKNOWN } else { checksum(block, &data) };
        Ok(Edge { block, verdict, new_sum })
    }
}
