//! Verified reads, and the scans of a scrub.

use std::ops::Range;

use block::{Buf, Extent, ExtentState, IoError, IoErrorKind, Op, Request};

use super::Io;
use crate::access::Access;
use crate::format::{BLOCK_BYTES, DISCARDED, Page, UNKNOWN, Verdict, by_page, checksums, zero_checksum};
use crate::locks::LockMode;
use crate::mismatch;
use crate::state::{Counters, Mutation};

/// A scan reads in parts of this many blocks, so that it can checksum one while the disk reads the next.
const SCAN_PART_BLOCKS: u64 = 240;

impl Page {
    pub fn mark_damaged(&mut self, block: u64, counters: &mut Counters) {
        if !self.damaged.set(block, true) {
            counters.detected += 1;
            counters.last_detected = block * BLOCK_BYTES;
        }
    }
}

impl Io {
    /// Whether a read can take the fast path: it covers whole blocks, whose checksums are cached.
    pub fn admits_unlocked(&self, request: &Request) -> bool {
        let mut state = self.state();
        let blocks = state.covered(request.offset, request.len);
        (blocks.start * BLOCK_BYTES, blocks.end * BLOCK_BYTES)
            == (request.offset, request.offset + request.len)
            && state.reserved.overlap(request.offset, request.len).is_none()
            && by_page(&blocks).all(|(index, _)| state.cache.get(index).is_some())
    }

    /// Returns `None` if the read must be repeated under a lock, because a mismatch may be due to a concurrent write.
    pub fn verify_unlocked(&self, request: &Request) -> Option<Result<(), IoError>> {
        let blocks = request.offset / BLOCK_BYTES..(request.offset + request.len) / BLOCK_BYTES;
        if request.result.is_err() {
            self.record_read_error(&blocks);
            return Some(request.result);
        }

        self.is_acceptable(request.offset, &request.bufs).then_some(Ok(()))
    }

    /// Whether cached checksums confirm whole blocks that were read without a lock.
    pub fn is_acceptable(&self, offset: u64, data: &[Buf]) -> bool {
        let first = offset / BLOCK_BYTES;
        let sums = checksums(offset, data);
        let mut state = self.state();
        state.counters.requests += 1;

        state.is_mutated(Mutation::TrustUnlockedReads)
            || by_page(&(first..first + sums.len() as u64)).all(|(index, part)| {
                state.cache.get(index).is_some_and(|page| {
                    let mut verdicts = part.map(|block| page.verdict(block, sums[(block - first) as usize]));
                    verdicts.all(|verdict| verdict != Verdict::InDoubt && self.accepts(verdict))
                })
            })
    }

    pub async fn read(&self, request: &mut Request) -> Result<(), IoError> {
        let guard = self.lock(request.offset, request.len, LockMode::Shared).await;
        if let Some(reserved) = guard.reserved.clone() {
            drop(guard);
            return Box::pin(self.around(reserved, request)).await;
        }

        let blocks = &guard.blocks;
        if blocks.is_empty() {
            return self.forward(request).await;
        }
        let whole = blocks.start * BLOCK_BYTES..(blocks.end * BLOCK_BYTES).max(request.offset + request.len);
        let sums = if whole.end - whole.start == request.len {
            self.forward(request).await.map(|()| checksums(whole.start, &request.bufs))
        } else {
            self.fetch(&self.disk, whole.start, whole.end - whole.start).await.map(|data| {
                let mut rest = &data[(request.offset - whole.start) as usize..];
                for buf in &mut request.bufs {
                    let part;
                    (part, rest) = rest.split_at(buf.len());
                    buf.copy_from_slice(part);
                }

                checksums(whole.start, &[data])
            })
        };
        let sums = sums.inspect_err(|_| self.record_read_error(blocks))?;
        let sum = |block| sums[(block - blocks.start) as usize];
        for (index, part) in by_page(blocks) {
            let find = |page: &Page| {
                part.clone()
                    .map(|block| (block, page.verdict(block, sum(block))))
                    .find(|(_, verdict)| !self.accepts(*verdict))
            };

            let Some((block, verdict)) = self.inspect(index, find).await else { continue };
            if self.state().is_mutated(Mutation::SkipVerification) {
                continue;
            }

            if verdict == Verdict::Damaged {
                // If the store fails, the checksum alone still rejects the block.
                let _ = Box::pin(self.record_verdicts(index, &part, |block| Some(sum(block)))).await;
            }

            return Err(mismatch(block));
        }
        Ok(())
    }

    fn accepts(&self, verdict: Verdict) -> bool {
        match verdict {
            Verdict::Good => true,
            Verdict::Unknown => self.access != Access::Verified,
            Verdict::InDoubt => self.access <= Access::SoleCopy,
            Verdict::Damaged => false,
        }
    }

    /// Marks the pages for a scan, which identifies the unreadable blocks.
    fn record_read_error(&self, blocks: &Range<u64>) {
        let mut state = self.state();
        state.counters.read_errors += 1;

        for (index, _) in by_page(blocks) {
            state.regions.set_unresolved(index, true);
        }
    }

    /// Updates the marks of blocks whose contents have the checksums `sum`, and stores the checksums that were missing.
    async fn record_verdicts(
        &self,
        index: u64,
        blocks: &Range<u64>,
        sum: impl Fn(u64) -> Option<u32>,
    ) -> Result<(), IoError> {
        let may_compute = self.access == Access::Scan && !self.state().has_other_writers;
        let reserved = self.state().reserved.clone();
        self.begin_change(blocks).await?;

        let has_new_damage = self
            .update(index, |page, counters| {
                let before = counters.detected;
                for block in blocks.clone().filter(|block| reserved.has_block(*block)) {
                    page.store(block, DISCARDED);
                }

                for (block, sum) in blocks.clone().filter_map(|block| Some((block, sum(block)?))) {
                    match page.verdict(block, sum) {
                        Verdict::Damaged => page.mark_damaged(block, counters),
                        // A repair must check the cached copy too.
                        _ if page.damaged.contains(block) => {}
                        Verdict::Good => _ = page.store(block, sum),
                        Verdict::Unknown
                            if may_compute && (page.sum(block) == UNKNOWN || page.is_marked(block)) =>
                        {
                            _ = page.store(block, sum);
                        }
                        Verdict::Unknown | Verdict::InDoubt => {}
                    }
                }
                counters.detected > before
            })
            .await;

        // The region is dirty now, so without the marks, a crash would make the damage look like an interrupted write.
        let result = if has_new_damage { self.persist_pages([index]).await } else { Ok(()) };
        self.end_change(blocks);
        result
    }

    /// The checksums of what the medium holds, with `None` for blocks that may be unreadable.
    async fn read_medium(&self, blocks: &Range<u64>) -> Result<Vec<Option<u32>>, IoError> {
        let offset = blocks.start * BLOCK_BYTES;
        let len = (blocks.end - blocks.start) * BLOCK_BYTES;

        // A file system searches up to the next hole, so asking for each page would take quadratic time.
        let streak = self.pages_since_hole.replace(self.pages_since_hole.get() + 1);
        if self.devices.disk.features().maps && (streak + 1).is_power_of_two() {
            let map = self.submit(&self.disk, Request::new(Op::Map, offset, len)).await;
            if map.result.is_ok() && map.extents == [Extent { offset, len, state: ExtentState::Hole }] {
                self.pages_since_hole.set(0);
                return Ok(blocks.clone().map(|block| Some(zero_checksum(block))).collect());
            }
        }

        let read = |first: u64| {
            let count = SCAN_PART_BLOCKS.min(blocks.end - first);
            (
                first,
                count,
                self.fetch(
                    self.uncached.as_ref().unwrap_or(&self.disk),
                    first * BLOCK_BYTES,
                    count * BLOCK_BYTES,
                ),
            )
        };

        let mut sums = Vec::new();
        let mut result = Ok(());

        for (first, count, data) in
            blocks.clone().step_by(SCAN_PART_BLOCKS as usize).map(read).collect::<Vec<_>>()
        {
            match data.await {
                Ok(data) => sums.extend(checksums(first * BLOCK_BYTES, &[data]).into_iter().map(Some)),
                Err(error) if error.kind == IoErrorKind::Medium => sums.extend((0..count).map(|_| None)),
                Err(error) => result = Err(error),
            }
        }

        result.map(|()| sums)
    }

    /// See [`Access::Scan`].
    pub async fn scan(&self, request: &mut Request) -> Result<(), IoError> {
        let guard = self.lock(request.offset, request.len, LockMode::Shared).await;
        for (index, blocks) in by_page(&guard.blocks) {
            let sums = self.read_medium(&blocks).await?;
            let sum = |block| sums[(block - blocks.start) as usize];
            let is_settled = |page: &Page, block| {
                !page.is_marked(block)
                    && (sum(block) == Some(page.sum(block)) || page.sum(block) == DISCARDED)
            };

            let is_unresolved = self.state().regions.next_unresolved(index) == Some(index);
            if !is_unresolved
                && self.inspect(index, |page| blocks.clone().all(|block| is_settled(page, block))).await
            {
                continue;
            }

            self.record_verdicts(index, &blocks, sum).await?;
            let suspects =
                |page: &Page| Vec::from_iter(blocks.clone().filter(|block| !is_settled(page, *block)));
            for offset in self.inspect(index, suspects).await.into_iter().map(|block| block * BLOCK_BYTES) {
                match request.extents.last_mut() {
                    Some(last) if last.offset + last.len == offset => last.len += BLOCK_BYTES,
                    _ => {
                        request.extents.push(Extent { offset, len: BLOCK_BYTES, state: ExtentState::Mapped });
                    }
                }
            }
        }

        Ok(())
    }
}
