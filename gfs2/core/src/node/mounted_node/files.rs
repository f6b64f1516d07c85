//! User operations on files.

use std::cell::Cell;

use gfs2_formats::ondisk::{Dinode, DinodeFlags, StatfsChange};

use crate::fs::{
    FsChange, Glock, GlockMode, OpError, Timestamp, UserError, acl, file_data, namespace, quota,
};
use crate::node::caller::Caller;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::mounted_node::Node;
use crate::node::operations::OpContext;
use crate::node::options::Atime;
use crate::node::permissions::{SetattrRequest, remove_privileges};

const DAY_SECONDS: i64 = 24 * 60 * 60;

impl Node {
    /// The block and inode totals, including the changes that other nodes have merged so far.
    pub async fn statfs(&self) -> Result<StatfsChange, NodeError> {
        self.operations.with_view(quota::statfs).await
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, file: FileId) -> Result<Vec<u8>, NodeError> {
        self.operations
            .with_view(|view| {
                self.cache.inode(view, file).and_then(|_| file_data::read_link(view, file.block()))
            })
            .await
    }

    /// Updates atime, unless the update would have to wait or take a glock from another node.
    pub fn touch_atime(&self, file: FileId) {
        let now = self.mount.host.time();
        let (atime, directory_atime) = self.atime.get();
        if atime == Atime::Never
            || self.mount.is_read_only.get()
            || !self.mount.holds_glock_exclusively(file.glock())
        {
            return;
        }

        let Ok(inode) = self.mount.fs.borrow().with_view(|view| self.cache.inode(view, file)) else { return };
        if inode.is_directory() && directory_atime == Atime::Never {
            return;
        }

        let last = Timestamp(inode.atime, inode.atime_ns);
        let newest = Timestamp(inode.mtime, inode.mtime_ns).max(Timestamp(inode.ctime, inode.ctime_ns));
        let is_old = atime == Atime::Always || last <= newest || now.0.saturating_sub(last.0) >= DAY_SECONDS;
        let touch = |change: &mut FsChange<'_>| namespace::touch_atime(change, file.block());
        if is_old
            && !inode.has(DinodeFlags::NO_ATIME)
            && self.mount.fs.borrow_mut().change(now, touch).is_ok()
        {
            self.journal.wake_journal_task();
        }
    }

    /// Opens a file. `maps` allows writable mappings. The file is not freed until [`Node::release`], even if it is unlinked.
    pub async fn open(&self, file: FileId, maps: bool) -> Result<Dinode, NodeError> {
        let opened = self.operations.with_view(|view| {
            let has_pages =
                self.cache.update_referenced(file, |state| state.has_pages || !state.locked_pages.is_empty())
                    == Some(true);
            if maps
                && has_pages
                && view.file_system().granted_mode(file.glock()) != Some(GlockMode::Exclusive)
            {
                return Err(OpError::Lock(file.glock(), GlockMode::Exclusive));
            }

            let inode = self.cache.inode(view, file)?;

            // The kernel used a cached entry that another node has since removed. ESTALE makes it repeat the lookup.
            let is_stale = inode.links == 0
                && self.cache.update_referenced(file, |state| state.may_reopen || state.opens > 0)
                    != Some(true);
            if is_stale { Err(self.cache.stale().into()) } else { Ok(inode) }
        });

        let inode = opened.await?;
        if self.cache.may_have_stale_dentry(file) {
            return Err(self.cache.stale().into());
        }

        self.cache.opened(file, maps);
        self.cache.kernel_size(file, |size| size.observe(inode.size));
        Ok(inode)
    }

    /// Closes a file. `maps` must be the same as when it was opened.
    pub fn release(&self, file: FileId, maps: bool) {
        if self.cache.closed(file, maps) {
            self.orphans.release_open_glock(file);
            self.growth.unwatch_growth(file);
            self.mount.tasks.wake(WaitTopic::Glock(Glock::Size(file.0)));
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

        let is_done = self.operations.change(context, |change| {
            let inode = self.cache.inode(change, file)?;
            let settings = &self.permissions.check_setattr(caller, &inode, changes)?;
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

            if settings.mode.is_some() && self.mount.settings.has_acls {
                acl::update_acl_from_mode(change, at)?;
            }
            Ok(is_done)
        });
        if !is_done.await? {
            self.operations.finish_resize(context, at, None).await?;
        }
        self.journal.commit_if_sync().await?;
        if has_new_owner.get() {
            self.cache.await_owner_cache_expiry(file).await?;
        }

        if let Some(size) = changes.size.filter(|_| has_grown.get()) {
            self.growth.announce_growth(file, size).await?;
        }

        // For these announcements, the other nodes need the inode's glock. It cannot leave while modified pages wait for this truncate.
        let may_be_dirty =
            self.cache.update_referenced(file, |state| state.has_pages && state.writable_map_opens > 0)
                == Some(true)
                || self.cache.is_evicting_pages(file);
        if has_grown.get() && !may_be_dirty {
            self.growth.announce_size(file).await?;
        }
        if has_shrunk.get() && !may_be_dirty {
            self.growth.announce_shrink(file).await?;
        }
        if has_shrunk.get() {
            self.cache.await_raises(file).await?;
        }

        let inode =
            self.operations.attempt(context, |fs| fs.with_view(|view| self.cache.inode(view, file))).await?;
        self.cache.update_referenced(file, |state| {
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
            let step = self.operations.change(context, |change| {
                if self.cache.inode(change, file)?.size < end && !keeps_size {
                    has_grown.set(true);
                }
                file_data::allocate(change, file.block(), from, end - from, keeps_size)
            });
            next = step.await?;
        }

        if has_grown.get() {
            self.growth.announce_growth(file, end).await?;
            self.growth.announce_size(file).await?;
        }
        self.journal.commit_if_sync().await
    }

    /// Punches a hole in a file.
    pub async fn punch(&self, file: FileId, offset: u64, len: u64) -> Result<(), NodeError> {
        let punch = |change: &mut FsChange<'_>| {
            self.cache.inode(change, file)?;
            file_data::punch(change, file.block(), offset, len)
        };

        self.operations.until_done(OpContext::default(), punch).await?;
        self.journal.commit_if_sync().await
    }

    /// Finds the next data or the next hole.
    pub async fn seek(&self, file: FileId, offset: u64, is_data: bool) -> Result<Option<u64>, NodeError> {
        self.operations
            .with_view(|view| {
                self.cache
                    .inode(view, file)
                    .and_then(|_| file_data::seek(view, file.block(), offset, is_data))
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
            let inode = self.cache.inode(change, file)?;
            let flags = flags(&inode).ok_or(UserError::Unsupported)?;
            self.permissions.check_flags_permitted(caller, &inode, flags)?;
            file_data::set_flags(change, file.block(), flags)
        };

        self.operations.change(OpContext::default(), set).await?;
        self.journal.commit_if_sync().await
    }

    /// Returns when this node's changes to a file are on stable storage. Other nodes' changes are already on stable storage, because
    /// those nodes have released the glock.
    pub async fn sync(&self, file: FileId, is_content: bool) -> Result<(), NodeError> {
        let (dirtied, done) = {
            let fs = self.mount.fs.borrow();
            (fs.dirtied(Glock::Inode(file.block())), fs.done())
        };
        match is_content {
            _ if self.mount.is_shared() && dirtied <= done => self.mount.check_mounted(),
            true => self.journal.commit_datasync().await,
            false => self.journal.commit().await,
        }
    }

    /// Drops `lookups` of the kernel's references to a file.
    pub fn forget(&self, file: FileId, lookups: u64) {
        if let Some(state) =
            self.cache.drop_references(file, lookups).filter(|state| state.is_orphan && !state.is_freed)
        {
            self.orphans.queue_orphan(file, state.is_private);
        }
    }

    /// Returns when all changes so far are on stable storage.
    pub async fn commit(&self) -> Result<(), NodeError> {
        self.journal.commit().await
    }
}
