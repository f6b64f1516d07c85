//! User operations on files.

use std::cell::Cell;

use gfs2_formats::ondisk::{Dinode, DinodeFlags, StatfsChange};

use crate::fs::{
    BlockView, FsChange, Glock, GlockMode, OpError, OpResult, Timestamp, UserError, acl, file_data,
    namespace, quota, xattr,
};
use crate::node::caller::Caller;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::mounted_node::data_io::ReadChunk;
use crate::node::mounted_node::retry::OpContext;
use crate::node::mounted_node::{Atime, Node, NodeError};
use crate::node::permissions::{SetattrRequest, set_id_bits_to_clear};

/// The attribute that holds the capabilities of an executable.
const CAPABILITY_XATTR: &[u8] = b"security.capability";
const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Removes the capabilities of a modified file and, with `clears_set_id`, its set-ID bits. Returns whether the mode changed.
pub(crate) fn remove_privileges(
    change: &mut FsChange<'_>,
    inode: &Dinode,
    clears_set_id: bool,
    caller: &dyn Caller,
) -> OpResult<bool> {
    let at = inode.inum.addr;
    if inode.attributes != 0 && !inode.is_directory() {
        match xattr::remove(change, at, CAPABILITY_XATTR) {
            Err(OpError::Refused(_)) => {}
            removed => removed?,
        }
    }

    let bits = if clears_set_id { set_id_bits_to_clear(caller, inode) } else { 0 };
    if bits != 0 {
        file_data::set(
            change,
            at,
            &file_data::InodeAttributes { mode: Some(inode.mode & !bits), ..Default::default() },
        )?;
    }

    Ok(bits != 0)
}

impl Node {
    /// Reads a file's inode.
    pub async fn stat(&self, file: FileId) -> Result<Dinode, NodeError> {
        self.with_view(|view| self.inode(view, file)).await
    }

    /// The block and inode totals, including the changes that other nodes have merged so far.
    pub async fn statfs(&self) -> Result<StatfsChange, NodeError> {
        self.with_view(quota::statfs).await
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, file: FileId) -> Result<Vec<u8>, NodeError> {
        self.with_view(|view| self.inode(view, file).and_then(|_| file_data::read_link(view, file.block())))
            .await
    }

    /// Updates atime, unless the update would have to wait or take a glock from another node.
    pub fn touch_atime(&self, file: FileId) {
        let now = self.host.time();
        let (atime, directory_atime) = self.atime.get();
        if atime == Atime::Never || self.is_read_only.get() || !self.holds_glock_exclusively(file.glock()) {
            return;
        }

        let Ok(inode) = self.fs.borrow().with_view(|view| self.inode(view, file)) else { return };
        if inode.is_directory() && directory_atime == Atime::Never {
            return;
        }

        let last = Timestamp(inode.atime, inode.atime_ns);
        let newest = Timestamp(inode.mtime, inode.mtime_ns).max(Timestamp(inode.ctime, inode.ctime_ns));
        let is_old = atime == Atime::Always || last <= newest || now.0.saturating_sub(last.0) >= DAY_SECONDS;
        let touch = |change: &mut FsChange<'_>| namespace::touch_atime(change, file.block());
        if is_old && !inode.has(DinodeFlags::NO_ATIME) && self.fs.borrow_mut().change(now, touch).is_ok() {
            self.wake_journal_task();
        }
    }

    /// Requires an exclusive glock if the file can be mapped for writing, because its cached pages can become dirty at any time.
    pub(crate) fn require_mapping_glock(&self, view: &dyn BlockView, file: FileId) -> OpResult<()> {
        let lacks_glock = view.file_system().granted_mode(file.glock()) != Some(GlockMode::Exclusive);
        if lacks_glock && self.update_referenced(file, |state| state.writable_map_opens > 0) == Some(true) {
            return Err(OpError::Lock(file.glock(), GlockMode::Exclusive));
        }

        Ok(())
    }

    /// Opens a file. `maps` allows writable mappings. The file is not freed until [`Node::release`], even if it is unlinked.
    pub async fn open(&self, file: FileId, maps: bool) -> Result<Dinode, NodeError> {
        let opened = self.with_view(|view| {
            let has_pages = self
                .update_referenced(file, |state| state.has_pages || !state.locked_pages.is_empty())
                == Some(true);
            if maps
                && has_pages
                && view.file_system().granted_mode(file.glock()) != Some(GlockMode::Exclusive)
            {
                return Err(OpError::Lock(file.glock(), GlockMode::Exclusive));
            }

            let inode = self.inode(view, file)?;

            // The kernel used a cached entry that another node has since removed. ESTALE makes it repeat the lookup.
            let is_stale = inode.links == 0
                && self.update_referenced(file, |state| state.may_reopen || state.opens > 0) != Some(true);
            if is_stale { Err(UserError::Stale.into()) } else { Ok(inode) }
        });

        let inode = opened.await?;
        if self.may_have_stale_dentry(file) {
            return Err(UserError::Stale.into());
        }

        self.opened(file, maps);
        self.kernel_size(file, |size| size.observe(inode.size));
        Ok(inode)
    }

    /// Records that a file is open. Used directly for a file that was just created.
    pub fn opened(&self, file: FileId, maps: bool) {
        self.update_referenced(file, |state| {
            (state.opens, state.writable_map_opens) =
                (state.opens + 1, state.writable_map_opens + u32::from(maps));
        });

        if maps {
            self.files.borrow_mut().mappable.insert(file);
        }
    }

    /// Closes a file. `maps` must be the same as when it was opened.
    pub fn release(&self, file: FileId, maps: bool) {
        let remaining = self.update_referenced(file, |state| {
            state.opens = state.opens.saturating_sub(1);
            state.writable_map_opens = state.writable_map_opens.saturating_sub(maps.into());
            (state.opens, state.writable_map_opens)
        });

        if remaining.is_none_or(|(_, writable_map_opens)| writable_map_opens == 0) {
            let mut files = self.files.borrow_mut();
            files.cached_hole_blocks.remove(&file);
            files.mappable.remove(&file);
        }

        if remaining.is_some_and(|(opens, _)| opens == 0) {
            self.release_open_glock(file);
            self.unwatch_growth(file);
            self.tasks.wake(WaitTopic::Glock(Glock::Size(file.0)));
        }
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
                    self.require_mapping_glock(view, file)?;
                }

                let inode = self.inode(view, file)?;
                self.kernel_size(file, |size| size.observe(inode.size));
                Ok((inode, file_data::read(view, file.block(), offset, len)?))
            };

            let (inode, pieces) =
                if is_cached { self.with_kernel_size(find).await? } else { self.with_view(find).await? };

            if is_cached {
                // A short read reduces the kernel's size.
                self.kernel_size(file, |size| size.report(inode.size));
            }

            self.read_data_ranges(pieces).await
        };
        if is_cached {
            self.with_locked_pages(file, offset..offset.saturating_add(len), work).await
        } else {
            work.await
        }
    }

    /// Changes a file's attributes and size.
    pub async fn set(
        &self,
        file: FileId,
        changes: &SetattrRequest,
        caller: &dyn Caller,
    ) -> Result<Dinode, NodeError> {
        let at = file.block();
        // The kernel writes no pages back during a truncate. A demotion that waits for them would never let the truncate have the glock.
        let writeback_glock = changes.size.map(|_| file.glock());
        let context = OpContext { is_privileged: caller.uid() == 0, writeback_glock, ..OpContext::default() };
        let has_new_owner = Cell::new(false);
        let has_grown = Cell::new(false);
        let has_shrunk = Cell::new(false);

        let is_done = self.change(context, |change| {
            let inode = self.inode(change, file)?;
            let settings = &self.check_setattr(caller, &inode, changes)?;
            let changes_owner = settings.uid.is_some() || settings.gid.is_some();
            if inode.has(DinodeFlags::APPEND_ONLY)
                && (changes_owner || settings.mode.is_some() || changes.has_explicit_times)
            {
                return Err(UserError::Immutable.into());
            }

            if changes_owner || changes.size.is_some() || changes.clears_set_id {
                remove_privileges(change, &inode, changes.clears_set_id, caller)?;
            }

            has_grown.set(changes.size > Some(inode.size));
            has_shrunk.set(changes.size.is_some_and(|size| size < inode.size));
            let is_done = changes.size.map_or(Ok(true), |size| file_data::truncate(change, at, size))?;
            let set = file_data::set(change, at, settings)?;
            has_new_owner.set((set.uid, set.gid) != (inode.uid, inode.gid) && !inode.is_directory());

            if settings.mode.is_some() && self.settings.has_acls {
                acl::update_acl_from_mode(change, at)?;
            }
            Ok(is_done)
        });
        if !is_done.await? {
            self.finish_resize(context, at, None).await?;
        }
        self.commit_if_sync().await?;
        if has_new_owner.get() {
            self.await_owner_cache_expiry(file).await?;
        }

        if let Some(size) = changes.size.filter(|_| has_grown.get()) {
            self.announce_growth(file, size).await?;
        }

        // For these announcements, the other nodes need the inode's glock. It cannot leave while modified pages wait for this truncate.
        let may_be_dirty = self
            .update_referenced(file, |state| state.has_pages && state.writable_map_opens > 0)
            == Some(true)
            || self.is_evicting_pages(file);
        if has_grown.get() && !may_be_dirty {
            self.announce_size(file).await?;
        }
        if has_shrunk.get() && !may_be_dirty {
            self.announce_shrink(file).await?;
        }
        if has_shrunk.get() {
            self.await_raises(file).await?;
        }

        let inode = self.attempt(context, |fs| fs.with_view(|view| self.inode(view, file))).await?;
        self.update_referenced(file, |state| {
            state.access.set(&inode);
            if changes.size.is_some() {
                state.size.truncate(inode.size);
            } else {
                state.size.report(inode.size);
            }
        });
        Ok(inode)
    }

    /// Allocates blocks for a range, like fallocate(2).
    pub async fn allocate(
        &self,
        file: FileId,
        (offset, len): (u64, u64),
        keeps_size: bool,
        uid: u32,
    ) -> Result<(), NodeError> {
        let context = OpContext { is_privileged: uid == 0, ..OpContext::default() };
        let end = offset.saturating_add(len);
        let has_grown = Cell::new(false);

        let mut next = Some(offset);
        while let Some(from) = next {
            let step = self.change(context, |change| {
                if self.inode(change, file)?.size < end && !keeps_size {
                    has_grown.set(true);
                }
                file_data::allocate(change, file.block(), from, end - from, keeps_size)
            });
            next = step.await?;
        }

        if has_grown.get() {
            self.announce_growth(file, end).await?;
            self.announce_size(file).await?;
        }
        self.commit_if_sync().await
    }

    /// Punches a hole in a file.
    pub async fn punch(&self, file: FileId, offset: u64, len: u64) -> Result<(), NodeError> {
        let punch = |change: &mut FsChange<'_>| {
            self.inode(change, file)?;
            file_data::punch(change, file.block(), offset, len)
        };

        self.until_done(OpContext::default(), punch).await?;
        self.commit_if_sync().await
    }

    /// Finds the next data or the next hole.
    pub async fn seek(&self, file: FileId, offset: u64, is_data: bool) -> Result<Option<u64>, NodeError> {
        self.with_view(|view| {
            self.inode(view, file).and_then(|_| file_data::seek(view, file.block(), offset, is_data))
        })
        .await
    }

    /// Sets the flags that chattr(1) controls.
    pub async fn set_flags(&self, file: FileId, flags: u32, caller: &dyn Caller) -> Result<(), NodeError> {
        self.update_flags(file, |_| Some(flags), caller).await
    }

    /// Like `set_flags`, with flags that depend on the inode. `flags` returns `None` for flags that GFS2 does not have.
    pub async fn update_flags(
        &self,
        file: FileId,
        flags: impl Fn(&Dinode) -> Option<u32>,
        caller: &dyn Caller,
    ) -> Result<(), NodeError> {
        let set = |change: &mut FsChange<'_>| {
            let inode = self.inode(change, file)?;
            let flags = flags(&inode).ok_or(UserError::Unsupported)?;
            self.check_flags_permitted(caller, &inode, flags)?;
            file_data::set_flags(change, file.block(), flags)
        };

        self.change(OpContext::default(), set).await?;
        self.commit_if_sync().await
    }

    /// Returns when this node's changes to a file are on stable storage. Other nodes' changes are already on stable storage, because
    /// those nodes have released the glock.
    pub async fn sync(&self, file: FileId, is_content: bool) -> Result<(), NodeError> {
        let (dirtied, done) = {
            let fs = self.fs.borrow();
            (fs.dirtied(Glock::Inode(file.block())), fs.done())
        };
        match is_content {
            _ if self.is_shared() && dirtied <= done => self.check_mounted(),
            true => self.commit_datasync().await,
            false => self.commit().await,
        }
    }
}
