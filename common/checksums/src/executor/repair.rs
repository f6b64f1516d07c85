//! Decides whether a suspect block is intact, and whether another copy may replace it.

use block::{Bufs, IoError, IoErrorKind, Request};

use super::Io;
use crate::access::{Access, PeerCopy};
use crate::format::{BLOCK_BYTES, LOST, PAGE_BLOCKS, Page, Verdict, checksum, checksums};
use crate::locks::LockMode;
use crate::mismatch;
use crate::state::Mutation;

impl Page {
    fn accepts_copy(&self, block: u64, verdict: Verdict, copy: PeerCopy, sum: u32) -> bool {
        let stored = self.sum(block);
        match copy {
            PeerCopy::Authoritative => true,
            // The peer may have computed its checksum from corrupt data.
            PeerCopy::Verified => sum == stored || stored <= LOST || self.in_doubt.contains(block),
            // Without any checksum, it is still the only readable copy.
            PeerCopy::Unverified => sum == stored || verdict == Verdict::Damaged && stored <= LOST,
            PeerCopy::Stale => sum == stored && !self.in_doubt.contains(block),
        }
    }
}

impl Io {
    /// Handles one block. Fails with a mismatch if it is still unusable.
    pub async fn repair(&self, request: &mut Request) -> Result<(), IoError> {
        let guard = self.lock(request.offset, request.len, LockMode::Exclusive).await;
        if guard.reserved.is_some() {
            return Ok(());
        }
        if request.len != BLOCK_BYTES || guard.blocks.start + 1 != guard.blocks.end {
            return Err(mismatch(request.offset / BLOCK_BYTES));
        }

        self.begin_change(&guard.blocks).await?;
        let result = self.repair_locked(guard.blocks.start, request).await;
        self.end_change(&guard.blocks);
        result
    }

    /// The checksum of a block's contents, or `None` if it is unreadable or differs between the medium and the page cache.
    async fn current_sum(&self, block: u64) -> Result<Option<u32>, IoError> {
        let mut sums = Vec::new();
        for channel in self.uncached.iter().chain([&self.disk]) {
            match self.fetch(channel, block * BLOCK_BYTES, BLOCK_BYTES).await {
                Ok(data) => sums.push(checksum(block, &data)),
                Err(error) if error.kind == IoErrorKind::Medium => return Ok(None),
                Err(error) => return Err(error),
            }
        }

        Ok(sums.first().copied().filter(|first| sums.last() == Some(first)))
    }

    async fn repair_locked(&self, block: u64, request: &mut Request) -> Result<(), IoError> {
        let index = block / PAGE_BLOCKS;
        let has_other_writers = self.state().has_other_writers;
        let sum = self.current_sum(block).await?;
        let verdict =
            self.inspect(index, |page| sum.map_or(Verdict::Damaged, |sum| page.verdict(block, sum))).await;
        let is_intact = matches!(verdict, Verdict::Good | Verdict::Unknown);

        if verdict == Verdict::Damaged {
            self.update(index, |page, counters| {
                // After a transient read error, only a current checksum could clear the mark again.
                if sum.is_some() || !page.in_doubt.contains(block) {
                    page.mark_damaged(block, counters);
                }
                if self.access == Access::Forget && page.damaged.contains(block) {
                    page.store(block, LOST);
                    page.damaged.set(block, true);
                }
            })
            .await;
        }

        if let (Access::Repair(copy), &[offered], false) =
            (self.access, &checksums(request.offset, &request.bufs)[..], is_intact)
            && (self.inspect(index, |page| page.accepts_copy(block, verdict, copy, offered)).await
                || self.state().is_mutated(Mutation::TrustAnyCopy))
        {
            if verdict == Verdict::InDoubt && sum != Some(offered) {
                // This may be the good copy, if the peer's disk has lost the last write.
                let old = self.fetch(&self.disk, request.offset, BLOCK_BYTES).await?;
                self.archive(vec![(block, old.to_vec())]).await?;
            }

            if copy == PeerCopy::Stale && sum.is_some() {
                // If the checksum is as old as the peer's copy, this is the only copy of newer data.
                let old = self.fetch(&self.disk, request.offset, BLOCK_BYTES).await?;
                self.archive(vec![(block, old.to_vec())]).await.map_err(|_| mismatch(block))?;
            }

            // A copy that differs from what was written, or whose checksum was dropped, is only accepted.
            let stored = self.inspect(index, |page| page.sum(block)).await;
            let is_repair = verdict == Verdict::Damaged && (stored == offered || stored < LOST);

            self.write_locked(request, &(block..block + 1)).await?;
            if self.current_sum(block).await? != Some(offered) {
                self.update(index, |page, counters| page.mark_damaged(block, counters)).await;
                return Err(IoError::at(IoErrorKind::Medium, request.offset));
            }

            let counters = &mut self.state().counters;
            counters.repaired += u64::from(is_repair);
            counters.resolved += u64::from(verdict == Verdict::InDoubt);
            return Ok(());
        }

        let resolves = verdict == Verdict::InDoubt
            && matches!(self.access, Access::Resolve | Access::Repair(PeerCopy::Unverified));

        match sum {
            _ if verdict == Verdict::Unknown && has_other_writers => Ok(()),
            Some(sum) if is_intact || resolves || self.access == Access::Accept => {
                self.state().counters.resolved += u64::from(resolves);
                if self.update(index, |page, _| page.store(block, sum)).await {
                    self.persist_healed(index).await;
                }
                Ok(())
            }
            None if self.access == Access::Accept => {
                let cached = self.fetch(&self.disk, request.offset, BLOCK_BYTES).await;
                let data = cached.unwrap_or_else(|_| self.context.pool.get_zeroed(BLOCK_BYTES as usize));
                self.write_locked(
                    &mut Request::write(request.offset, Bufs::from_iter([data]), true),
                    &(block..block + 1),
                )
                .await
            }
            _ => Err(mismatch(block)),
        }
    }
}
