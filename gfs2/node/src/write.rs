//! Writes to files: one request of the kernel, in as many transactions as it needs.

use std::ops::Range;

use block::Bufs;
use gfs2_core::{BlockView, FsChange, GlockMode, OpResult, UserError, file_data};
use gfs2_ondisk::{Dinode, DinodeFlags};

use crate::append::{Placement, WriteCall};
use crate::data_io::copy_out;
use crate::files::remove_privileges;
use crate::inode_table::FileId;
use crate::node::{Node, NodeError};
use crate::retry::OpContext;
use crate::safety_rules::{SafetyRule, is_enforced};

/// The options of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Write at the actual end of the file, whatever size the kernel assumes.
    pub appends: bool,
    /// The write goes through the page cache.
    pub is_cached: bool,
    /// The write is the writeback of mapped pages.
    pub is_mapped: bool,
    /// The file loses its set-ID bits.
    pub clears_set_id: bool,
    /// The caller is exempt from quota limits.
    pub is_privileged: bool,
    /// The system call that the request belongs to, if [`Node::needs_write_call`].
    pub call: Option<WriteCall>,
}

/// The part of a request that is still to be written.
struct RemainingWrite {
    file: FileId,
    /// Identifies the request in `ReferencedInode::bypassed`.
    number: u64,
    /// Where the kernel believes that it goes.
    offset: u64,
    data: Bufs,
    len: usize,
    /// The largest transaction to try. It shrinks when space runs out.
    transaction_size_max: usize,
    options: WriteOptions,
    /// The caller has confirmed `how.appends`.
    is_placed: bool,
}

/// The result of one transaction.
enum WriteOutcome {
    Written(WrittenRange),
    /// Nothing was written, because the offset does not tell where the caller wants its data.
    Ambiguous,
    /// This many bytes of mapped pages are outdated and must not be written.
    Skipped(usize),
}

struct WrittenRange {
    at: u64,
    len: usize,
    grows: bool,
    has_cleared_set_id: bool,
    /// The inode afterwards.
    inode: Dinode,
}

/// What the transactions of one request have done together.
#[derive(Default)]
struct WriteSummary {
    len: usize,
    needs_commit: bool,
    /// The kernel's pages do not show what the file contains.
    has_stale_pages: bool,
}

impl RemainingWrite {
    fn advance(&mut self, mut bytes: usize) {
        (self.offset, self.len) = (self.offset.saturating_add(bytes as u64), self.len - bytes);
        self.data.retain(|buf| {
            let now = bytes.min(buf.len());
            buf.advance(now);
            bytes -= now;
            !buf.is_empty()
        });
    }
}

impl Node {
    /// Writes, and returns the number of bytes. That is less than requested if space runs out.
    pub async fn write(
        &self,
        file: FileId,
        offset: u64,
        data: Bufs,
        how: WriteOptions,
    ) -> Result<usize, NodeError> {
        let placement = if how.appends { Placement::Append } else { Placement::Offset };
        self.write_with_placement(file, offset, data, how, async || placement).await
    }

    /// Like `write`, for a request of the kernel. `placement` is called if the flags and the offset do not show where the data
    /// belongs.
    pub async fn write_with_placement(
        &self,
        file: FileId,
        offset: u64,
        data: Bufs,
        how: WriteOptions,
        placement: impl AsyncFn() -> Placement,
    ) -> Result<usize, NodeError> {
        let len: usize = data.iter().map(|buf| buf.len()).sum();
        let is_placed = how.is_mapped || !self.is_shared() || !is_enforced(SafetyRule::CheckPlacement);
        let number = self.number();
        let remainder = RemainingWrite {
            file,
            number,
            offset,
            data,
            len,
            transaction_size_max: len,
            options: how,
            is_placed,
        };
        let work = async {
            let summary = self.write_all(remainder, placement).await;
            self.drop_bypassed_pages(file, number).await?;
            let summary = summary?;
            if summary.has_stale_pages {
                self.drop_pages(file).await?;
            }
            Ok::<_, NodeError>(summary)
        };
        let end = offset.saturating_add(len as u64);
        let is_exclusive =
            !self.is_shared() || self.peek(file.glock(), |e| e.held == Some(GlockMode::Exclusive));
        let summary = match how {
            // A glock waits for the writeback of its pages. Any other cached write keeps its last page locked.
            WriteOptions { is_mapped: true, .. } if is_exclusive => work.await,
            WriteOptions { is_mapped: true, .. } => self.with_locked_pages(file, offset..end, work).await,
            WriteOptions { is_cached: true, .. } => {
                self.with_locked_pages(file, end.saturating_sub(1)..end, work).await
            }
            _ => work.await,
        };
        if how.is_mapped && matches!(summary, Err(NodeError::Refused(UserError::NoSpace | UserError::Quota)))
        {
            // Reads must not return data that the disk does not have.
            self.start_invalidation(file, std::iter::once(offset..end).collect());
        }
        let summary = summary?;
        // The page has content by now, so a glock release in the meantime must wait for it.
        if summary.needs_commit {
            self.commit().await?;
        }
        Ok(summary.len)
    }

    async fn write_all(
        &self,
        mut rest: RemainingWrite,
        placement: impl AsyncFn() -> Placement,
    ) -> Result<WriteSummary, NodeError> {
        let (file, how, len) = (rest.file, rest.options, rest.len);
        let (first_offset, arrival) = (rest.offset, self.host.now());
        let was_end =
            self.kernel_size(file, |size| size.size_may_have_been(first_offset, arrival)) == Some(true);
        if how.appends || how.call.is_some() {
            self.admit_write(file, how.call).await?;
        }
        let launders = how.is_mapped.then(|| file.glock());
        let context = OpContext { is_privileged: how.is_privileged, launders, ..OpContext::default() };
        // The next request of an open call may wait for blocks before its first transaction.
        let continues = how.call.is_some()
            && self.update_referenced(file, |known| known.open_call.is_some()) == Some(true);
        let (mut summary, mut hold, mut last) =
            (WriteSummary::default(), continues.then(|| self.hold_glock(file)), None);
        while rest.len > 0 {
            let (written, puts, moves) =
                match self.start_change(context, |change| self.write_step(change, &rest)).await {
                    Ok((WriteOutcome::Written(written), puts, moves)) => (written, puts, moves),
                    Ok((WriteOutcome::Ambiguous, ..)) => {
                        let is_at_assumed_end = was_end && rest.offset == first_offset;
                        self.apply_placement(&mut rest, placement().await, is_at_assumed_end).await?;
                        continue;
                    }
                    Ok((WriteOutcome::Skipped(bytes), ..)) => {
                        rest.advance(bytes);
                        summary.len += bytes;
                        continue;
                    }
                    Err(NodeError::Refused(UserError::NoSpace | UserError::Quota))
                        if rest.transaction_size_max > self.sector as usize =>
                    {
                        rest.transaction_size_max =
                            (rest.transaction_size_max / 2).next_multiple_of(self.sector as usize);
                        continue;
                    }
                    // Only a plain write may be short, because the kernel treats a short writeback as complete.
                    Err(NodeError::Refused(_)) if summary.len > 0 && !how.is_mapped => break,
                    Err(e) => return Err(e),
                };
            if self.is_shared() && (rest.options.appends || how.call.is_some()) {
                hold.get_or_insert_with(|| self.hold_glock(file));
                self.record_write_call(file, len as u64, &how);
            }
            self.record_written(&rest, &written, &mut summary);
            if written.grows || moves || puts.is_empty() {
                self.mark_datasync_needed();
            }
            self.write_data(puts, &mut rest.data, moves || written.grows).await?;
            if written.has_cleared_set_id {
                self.host.invalidate_attributes(file);
            }
            rest.advance(written.len);
            last = Some(written.inode);
        }
        if let Some(inode) = last.filter(|_| hold.is_some() && self.holds_glock_exclusively(file.glock())) {
            self.grow_kernel_size(&inode).await?;
        }
        Ok(summary)
    }

    async fn apply_placement(
        &self,
        rest: &mut RemainingWrite,
        placement: Placement,
        is_at_assumed_end: bool,
    ) -> Result<(), NodeError> {
        rest.is_placed = true;
        match placement {
            Placement::Offset => rest.options.appends = false,
            Placement::Append => rest.options.appends = true,
            Placement::Unknown if is_at_assumed_end && !rest.options.appends => {
                self.refuse_blind_overwrite(rest.file, rest.offset, rest.len as u64).await?;
            }
            Placement::Unknown => {}
        }
        Ok(())
    }

    fn write_step(&self, change: &mut FsChange<'_>, rest: &RemainingWrite) -> OpResult<WriteOutcome> {
        let (inode, how) = (self.inode(change, rest.file)?, &rest.options);
        let may_be_stale_end = self.kernel_size(rest.file, |size| {
            size.observe(inode.size);
            size.may_be_stale_end(rest.offset)
        });
        // An offset other than the end means RWF_APPEND or a plain write if the kernel's size was outdated, and RWF_NOAPPEND if not.
        if !rest.is_placed && rest.offset != inode.size && may_be_stale_end == Some(!how.appends) {
            return Ok(WriteOutcome::Ambiguous);
        }
        let at = if how.appends { inode.size } else { rest.offset };
        let mut len = rest.transaction_size_max.min(rest.len);
        if how.is_mapped && self.is_shared() {
            match self.writable_part(&inode, at..at.saturating_add(len as u64)) {
                part if part.start > at => return Ok(WriteOutcome::Skipped((part.start - at) as usize)),
                part => len = (part.end - at) as usize,
            }
        }
        let has_lost_privileges = !how.is_mapped && remove_privileges(change, &inode, how.clears_set_id)?;
        let first = |len| {
            let mut bytes = vec![0; len];
            copy_out(&rest.data, 0, &mut bytes);
            bytes
        };
        let len = file_data::write_from(change, rest.file.block(), at, len, first)?;
        let (grows, inode) = (at + len as u64 > inode.size, change.inode(rest.file.block())?);
        Ok(WriteOutcome::Written(WrittenRange {
            at,
            len,
            grows,
            has_cleared_set_id: has_lost_privileges,
            inode,
        }))
    }

    /// The first part of a writeback that may be written. It is not empty unless it starts later than `bytes`.
    fn writable_part(&self, inode: &Dinode, bytes: Range<u64>) -> Range<u64> {
        // The kernel's size may be too large after another node truncated the file.
        if bytes.start >= inode.size {
            return bytes.end..bytes.end;
        }
        let mut part = bytes.start..bytes.end.min(inode.size);
        self.update_referenced(FileId::of(inode.inum), |known| {
            for (_, newer) in known.bypassed.iter().filter(|_| is_enforced(SafetyRule::MaskWriteback)) {
                if newer.contains(&bytes.start) {
                    part.start = newer.end.min(bytes.end);
                } else if newer.start > bytes.start {
                    part.end = part.end.min(newer.start);
                }
            }
        });
        part
    }

    /// Drops the pages that an uncached write has outdated. The kernel does that before the write, but a fault can load them again.
    async fn drop_bypassed_pages(&self, file: FileId, number: u64) -> Result<(), NodeError> {
        let bypassed = self.update_referenced(file, |known| {
            let own = known.bypassed.iter().filter(|(of, _)| *of == number).map(|(_, bytes)| bytes.clone());
            let all = own.reduce(|all, bytes| all.start.min(bytes.start)..all.end.max(bytes.end));
            all.filter(|_| known.has_pages || !known.locked_pages.is_empty())
        });
        let dropped = async {
            let Some(bytes) = bypassed.flatten() else { return Ok(()) };
            self.await_data_io().await?;
            self.drop_range(file, bytes).await
        };
        let dropped = dropped.await;
        self.update_referenced(file, |known| known.bypassed.retain(|(of, _)| *of != number));
        dropped
    }

    fn record_written(&self, rest: &RemainingWrite, written: &WrittenRange, summary: &mut WriteSummary) {
        let (how, is_elsewhere) = (&rest.options, written.at != rest.offset);
        let end = rest.offset.saturating_add(written.len as u64);
        self.update_referenced(rest.file, |known| {
            if !how.is_mapped {
                known.size.extend(end, written.inode.size);
            }
            if is_elsewhere {
                known.size.expect_stale_offset(end);
            }
            if !how.is_cached && !how.is_mapped && self.is_shared() {
                known.bypassed.push((rest.number, written.at..written.at + written.len as u64));
            }
        });
        // Between two transactions, another node may have overwritten the first one.
        let may_be_overwritten = how.is_cached && !how.is_mapped && summary.len > 0 && self.is_shared();
        summary.has_stale_pages |= how.is_cached && is_elsewhere || may_be_overwritten;
        summary.needs_commit |= written.inode.has(DinodeFlags::SYNC);
        summary.len += written.len;
    }
}
