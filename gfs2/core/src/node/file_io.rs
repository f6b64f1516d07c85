//! Handles the kernel's read and write requests, splitting each write into as many transactions as it needs.

use std::ops::Range;
use std::rc::Rc;

use block::Bufs;
use gfs2_formats::ondisk::{Dinode, DinodeFlags};

use crate::fs::{BlockView, FsChange, GlockMode, OpResult, UserError, file_data};
use crate::node::cache::KernelCache;
use crate::node::caller::{Caller, Root};
use crate::node::context::MountContext;
use crate::node::disk::DiskIo;
use crate::node::disk::data_io::{ReadChunk, copy_out};
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::glocks::Glocks;
use crate::node::growth::Growth;
use crate::node::journal::Journal;
use crate::node::operations::{OpContext, Operations};
use crate::node::permissions::remove_privileges;
use crate::node::safety_rules::{SafetyRule, is_enforced};
use crate::node::write_options::{Placement, WriteOptions};

/// The part of a request that is still to be written.
struct RemainingWrite {
    file: FileId,
    /// Identifies the request in `ReferencedInode::bypassed`.
    number: u64,
    /// The file offset at which the kernel believes the data goes.
    offset: u64,
    data: Bufs,
    len: usize,
    /// The largest transaction to try. It shrinks when space runs out.
    transaction_size_max: usize,
    options: WriteOptions,
    /// The caller has confirmed `options.appends`.
    is_placed: bool,
    /// Where the data ends that the same system call has already written.
    call_end: Option<u64>,
}

/// The result of one transaction.
enum WriteOutcome {
    Written(WrittenRange),
    /// Nothing was written, because it is unclear whether the caller wants to append or to write at the offset.
    Ambiguous,
    /// This many bytes of mapped pages are outdated and must not be written.
    Skipped(usize),
    /// Nothing was written, because the file no longer ends with the earlier part of this append.
    Overtaken,
}

struct WrittenRange {
    at: u64,
    len: usize,
    grows_file: bool,
    has_cleared_set_id: bool,
    /// The inode afterwards.
    inode: Dinode,
}

/// The combined result of all transactions of one request.
#[derive(Default)]
struct WriteSummary {
    len: usize,
    needs_commit: bool,
    /// The kernel's pages do not show what the file contains.
    has_stale_pages: bool,
}

impl RemainingWrite {
    fn advance(&mut self, mut bytes: usize) {
        self.offset = self.offset.saturating_add(bytes as u64);
        self.len -= bytes;
        self.data.retain(|buf| {
            let now = bytes.min(buf.len());
            buf.advance(now);
            bytes -= now;
            !buf.is_empty()
        });
    }
}

/// Reads and writes of files.
pub struct FileIo {
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    journal: Rc<Journal>,
    glocks: Rc<Glocks>,
    operations: Rc<Operations>,
    cache: Rc<KernelCache>,
    growth: Rc<Growth>,
}

impl FileIo {
    pub(crate) fn new(
        mount: &Rc<MountContext>,
        disk: &Rc<DiskIo>,
        journal: &Rc<Journal>,
        glocks: &Rc<Glocks>,
        operations: &Rc<Operations>,
        cache: &Rc<KernelCache>,
        growth: &Rc<Growth>,
    ) -> Rc<Self> {
        Rc::new(FileIo {
            mount: Rc::clone(mount),
            disk: Rc::clone(disk),
            journal: Rc::clone(journal),
            glocks: Rc::clone(glocks),
            operations: Rc::clone(operations),
            cache: Rc::clone(cache),
            growth: Rc::clone(growth),
        })
    }

    /// Reads up to `len` bytes. `is_cached` means that the data goes into the kernel's page cache. The caller must pass the data on
    /// before it awaits anything else.
    pub async fn read(
        &self,
        file: FileId,
        offset: u64,
        len: u64,
        is_cached: bool,
    ) -> Result<Vec<ReadChunk>, NodeError> {
        let work = async {
            let find = |view: &dyn BlockView| {
                if is_cached {
                    self.cache.require_mapping_glock(view, file)?;
                }

                let inode = self.cache.inode(view, file)?;
                self.cache.kernel_size(file, |size| size.observe(inode.size));
                Ok((inode, file_data::read(view, file.block(), offset, len)?))
            };

            let (inode, pieces) = if is_cached {
                self.cache.with_kernel_size(find).await?
            } else {
                self.operations.with_view(find).await?
            };

            if is_cached {
                // A short read reduces the kernel's size.
                self.cache.kernel_size(file, |size| size.report(inode.size));
            }

            self.disk.read_data_ranges(pieces).await
        };
        if is_cached {
            self.cache.with_locked_pages(file, offset..offset.saturating_add(len), work).await
        } else {
            work.await
        }
    }

    /// Writes data, and returns the number of bytes written. The write is short if space runs out, or if an append would not be
    /// contiguous.
    pub async fn write(
        &self,
        file: FileId,
        offset: u64,
        data: Bufs,
        options: WriteOptions,
    ) -> Result<usize, NodeError> {
        let placement = if options.appends { Placement::Append } else { Placement::Offset };
        self.write_with_placement(file, offset, data, options, &Root, async || placement).await
    }

    /// Like `write`, for a request of the kernel. `placement` is called if the flags and the offset do not show where the data
    /// belongs.
    pub async fn write_with_placement(
        &self,
        file: FileId,
        offset: u64,
        data: Bufs,
        options: WriteOptions,
        caller: &dyn Caller,
        placement: impl AsyncFn() -> Placement,
    ) -> Result<usize, NodeError> {
        let len: usize = data.iter().map(|buf| buf.len()).sum();
        let is_placed =
            options.is_mapped || !self.mount.is_shared() || !is_enforced(SafetyRule::CheckPlacement);
        let number = self.mount.next_number();
        let remainder = RemainingWrite {
            file,
            number,
            offset,
            data,
            len,
            transaction_size_max: len,
            options,
            is_placed,
            call_end: None,
        };

        let work = async {
            let summary = self.write_all(remainder, caller, placement).await;
            self.drop_bypassed_pages(file, number).await?;

            let summary = summary?;
            if summary.has_stale_pages {
                self.cache.drop_pages(file).await?;
            }

            Ok::<_, NodeError>(summary)
        };

        let end = offset.saturating_add(len as u64);
        let is_exclusive = !self.mount.is_shared()
            || self.glocks.peek(file.glock(), |e| e.held == Some(GlockMode::Exclusive));

        let summary = match options {
            // A demotion of the glock waits for the writeback of the file's pages. Any other cached write keeps its last page locked.
            WriteOptions { is_mapped: true, .. } if is_exclusive => work.await,
            WriteOptions { is_mapped: true, .. } => {
                self.cache.with_locked_pages(file, offset..end, work).await
            }
            WriteOptions { is_cached: true, .. } => {
                self.cache.with_locked_pages(file, end.saturating_sub(1)..end, work).await
            }
            _ => work.await,
        };

        if options.is_mapped
            && matches!(summary, Err(NodeError::Refused(UserError::NoSpace | UserError::Quota)))
        {
            // Reads must not return data that the disk does not have.
            self.cache.start_invalidation(file, std::iter::once(offset..end).collect());
        }

        let summary = summary?;

        // Commit outside `with_locked_pages`. The page has content by now, so a demotion during the commit must wait for it.
        if summary.needs_commit {
            self.journal.commit().await?;
        }

        Ok(summary.len)
    }

    async fn write_all(
        &self,
        mut rest: RemainingWrite,
        caller: &dyn Caller,
        placement: impl AsyncFn() -> Placement,
    ) -> Result<WriteSummary, NodeError> {
        let file = rest.file;
        let options = rest.options;
        let len = rest.len;
        let first_offset = rest.offset;
        let arrival = self.mount.host.now();
        let was_end =
            self.cache.kernel_size(file, |size| size.size_may_have_been(first_offset, arrival)) == Some(true);

        if options.appends || options.call.is_some() {
            rest.call_end = self.cache.admit_write(file, (first_offset, len as u64), options.call).await?;
        }

        let writeback_glock = options.is_mapped.then(|| file.glock());
        let context =
            OpContext { is_privileged: options.is_privileged, writeback_glock, ..OpContext::default() };

        // If this request continues an unfinished system call, hold the glock from the start, because the request may have to wait for
        // blocks before its first transaction.
        let continues = options.call.is_some()
            && self.cache.update_referenced(file, |state| state.open_call.is_some()) == Some(true);
        let mut summary = WriteSummary::default();
        let mut hold = continues.then(|| self.cache.hold_glock(file));
        let mut last_inode = None;
        let mut new_size = None;

        while rest.len > 0 {
            let (written, data_writes, changes_allocation) = match self
                .operations
                .start_change(context, |change| self.write_step(change, &rest, caller))
                .await
            {
                Ok((WriteOutcome::Written(written), data_writes, changes_allocation)) => {
                    (written, data_writes, changes_allocation)
                }
                Ok((WriteOutcome::Ambiguous, ..)) => {
                    let is_at_assumed_end = was_end && rest.offset == first_offset;
                    self.apply_placement(&mut rest, placement().await, is_at_assumed_end).await?;
                    continue;
                }
                Ok((WriteOutcome::Overtaken, ..)) => break,
                Ok((WriteOutcome::Skipped(bytes), ..)) => {
                    rest.advance(bytes);
                    summary.len += bytes;
                    continue;
                }
                Err(NodeError::Refused(UserError::NoSpace | UserError::Quota))
                    if rest.transaction_size_max > self.disk.sector as usize =>
                {
                    rest.transaction_size_max =
                        (rest.transaction_size_max / 2).next_multiple_of(self.disk.sector as usize);
                    continue;
                }
                // Only a plain write may be short, because the kernel treats a short writeback as complete.
                Err(NodeError::Refused(_)) if summary.len > 0 && !options.is_mapped => break,
                Err(e) => return Err(e),
            };

            let end = written.at + written.len as u64;
            if self.mount.is_shared() && (rest.options.appends || options.call.is_some()) {
                hold.get_or_insert_with(|| self.cache.hold_glock(file));
                self.cache.record_write_call(file, (first_offset, len as u64), end, &options);
                rest.call_end = Some(end);
            }

            // Keep the glock, so that no other node can truncate the file before it has applied this size.
            if written.grows_file && self.growth.is_watched(file) {
                hold.get_or_insert_with(|| self.cache.hold_glock(file));
                new_size = Some(end);
            }

            self.record_written(&rest, &written, &mut summary);
            if written.grows_file || changes_allocation || data_writes.is_empty() {
                self.journal.mark_datasync_needed();
            }

            let may_delay = !options.is_direct && !options.is_mapped;
            if !(may_delay && self.disk.delay_writes(&data_writes, &rest.data)) {
                self.disk
                    .write_data(data_writes, &mut rest.data, changes_allocation || written.grows_file)
                    .await?;
            }

            if written.has_cleared_set_id {
                self.mount.host.invalidate_attributes(file);
            }

            rest.advance(written.len);
            last_inode = Some(written.inode);
        }

        if let Some(inode) =
            last_inode.filter(|_| hold.is_some() && self.mount.holds_glock_exclusively(file.glock()))
        {
            self.cache.grow_kernel_size(&inode).await?;
        }
        if let Some(size) = new_size {
            self.growth.announce_growth(file, size).await?;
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

    fn write_step(
        &self,
        change: &mut FsChange<'_>,
        rest: &RemainingWrite,
        caller: &dyn Caller,
    ) -> OpResult<WriteOutcome> {
        let inode = self.cache.inode(change, rest.file)?;
        let options = &rest.options;
        let may_be_stale_end = self.cache.kernel_size(rest.file, |size| {
            size.observe(inode.size);
            size.may_be_stale_end(rest.offset)
        });

        // An offset other than the end of the file is ambiguous in two cases. Without O_APPEND, an outdated kernel size may hide
        // RWF_APPEND. With O_APPEND and a current kernel size, the caller may have passed RWF_NOAPPEND.
        if !rest.is_placed && rest.offset != inode.size && may_be_stale_end == Some(!options.appends) {
            return Ok(WriteOutcome::Ambiguous);
        }

        if options.appends
            && rest.call_end.is_some_and(|end| end != inode.size)
            && is_enforced(SafetyRule::ShortenAppend)
        {
            return Ok(WriteOutcome::Overtaken);
        }

        let at = if options.appends { inode.size } else { rest.offset };
        let mut len = rest.transaction_size_max.min(rest.len);

        if options.is_mapped && self.mount.is_shared() {
            match self.writable_part(&inode, at..at.saturating_add(len as u64)) {
                part if part.start > at => return Ok(WriteOutcome::Skipped((part.start - at) as usize)),
                part => len = (part.end - at) as usize,
            }
        }

        let has_cleared_set_id =
            !options.is_mapped && remove_privileges(change, &inode, options.clears_set_id, caller)?;
        let copy_prefix = |len| {
            let mut bytes = vec![0; len];
            copy_out(&rest.data, 0, &mut bytes);
            bytes
        };

        let len = file_data::write_from(change, rest.file.block(), at, len, copy_prefix)?;
        let grows_file = at + len as u64 > inode.size;
        let inode = change.inode(rest.file.block())?;

        Ok(WriteOutcome::Written(WrittenRange { at, len, grows_file, has_cleared_set_id, inode }))
    }

    /// Returns the first part of the writeback range `bytes` that may be written. A part that starts at `bytes.start` is never empty.
    fn writable_part(&self, inode: &Dinode, bytes: Range<u64>) -> Range<u64> {
        // The kernel's size may be too large after another node truncated the file.
        if bytes.start >= inode.size {
            return bytes.end..bytes.end;
        }

        let mut part = bytes.start..bytes.end.min(inode.size);
        self.cache.update_referenced(FileId::of(inode.inum), |state| {
            for (_, newer) in state.bypassed.iter().filter(|_| is_enforced(SafetyRule::MaskWriteback)) {
                if newer.contains(&bytes.start) {
                    part.start = newer.end.min(bytes.end);
                } else if newer.start > bytes.start {
                    part.end = part.end.min(newer.start);
                }
            }
        });
        part
    }

    /// Drops the pages that an uncached write has outdated. The kernel drops them before the write, but a fault can load them again.
    async fn drop_bypassed_pages(&self, file: FileId, number: u64) -> Result<(), NodeError> {
        let bypassed = self.cache.update_referenced(file, |state| {
            let ranges = state
                .bypassed
                .iter()
                .filter(|(request, _)| *request == number)
                .map(|(_, bytes)| bytes.clone());

            let span = ranges.reduce(|span, bytes| span.start.min(bytes.start)..span.end.max(bytes.end));
            span.filter(|_| state.has_pages || !state.locked_pages.is_empty())
        });

        let dropped = async {
            let Some(bytes) = bypassed.flatten() else { return Ok(()) };
            self.disk.await_data_io().await?;
            self.cache.drop_range(file, bytes).await
        };

        let dropped = dropped.await;
        self.cache.update_referenced(file, |state| state.bypassed.retain(|(request, _)| *request != number));
        dropped
    }

    fn record_written(&self, rest: &RemainingWrite, written: &WrittenRange, summary: &mut WriteSummary) {
        let options = &rest.options;
        let is_relocated = written.at != rest.offset;
        let end = rest.offset.saturating_add(written.len as u64);
        self.cache.update_referenced(rest.file, |state| {
            if !options.is_mapped {
                state.size.extend(end, written.inode.size);
            }

            if is_relocated {
                state.size.expect_stale_offset(end);
            }

            if !options.is_cached && !options.is_mapped && self.mount.is_shared() {
                state.bypassed.push((rest.number, written.at..written.at + written.len as u64));
            }
        });

        // Another node may have overwritten the data that this request wrote in an earlier transaction.
        let may_be_overwritten =
            options.is_cached && !options.is_mapped && summary.len > 0 && self.mount.is_shared();
        summary.has_stale_pages |= options.is_cached && is_relocated || may_be_overwritten;
        summary.needs_commit |=
            written.inode.has(DinodeFlags::SYNC) || self.mount.is_sync() && !options.is_mapped;
        summary.len += written.len;
    }

    /// Refuses a write of unknown placement if it would overwrite data at the offset where the kernel believed the file to end.
    /// Updates the kernel's size before refusing, so that the caller can repeat the write.
    async fn refuse_blind_overwrite(&self, file: FileId, offset: u64, len: u64) -> Result<(), NodeError> {
        let chunks = self.read(file, offset, len, false).await?;
        if chunks.iter().all(|chunk| chunk.iter().all(|byte| *byte == 0)) {
            return Ok(());
        }

        self.cache.catch_up_size(file).await?;
        Err(UserError::Stale.into())
    }
}
