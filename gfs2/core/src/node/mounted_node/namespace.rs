//! User operations on directory entries.

use std::time::Duration;

use gfs2_formats::ondisk::{Dinode, FieldFault, Inum};

use crate::fs::directory::DirEntry;
use crate::fs::namespace::{NewInode, RenameMode};
use crate::fs::{BlockView, FsChange, OpResult, UserError, acl, directory, namespace};
use crate::node::cache::LookupResult;
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::mounted_node::Node;
use crate::node::operations::OpContext;
use crate::node::safety_rules::{SafetyRule, is_enforced};

const SETUID: u32 = 0o4000;

/// A request to create an inode.
#[derive(Clone, Debug, Default)]
pub struct CreateRequest {
    /// The attributes of the new inode. Its owner is the caller.
    pub new: NewInode,
    /// The permission bits to clear, unless a default ACL applies.
    pub umask: u32,
}

/// A directory entry, with its inode if that was available.
pub type ReaddirEntry = (DirEntry, Option<Dinode>);

/// Reads the inode that a directory entry refers to, and checks its formal number.
fn read_entry_inode(view: &dyn BlockView, directory: u64, inum: Inum) -> OpResult<Dinode> {
    let inode = view.inode(inum.addr)?;
    let field = "de_inum.no_formal_ino";
    let expected = "must match the inode's formal number";
    let fault = || FieldFault { block: directory, field, found: inum.formal, expected: expected.into() };
    if inode.inum == inum { Ok(inode) } else { Err(fault().into()) }
}

fn context_for(uid: u32) -> OpContext {
    OpContext { is_privileged: uid == 0, ..OpContext::default() }
}

impl Node {
    /// Looks up a name. `.` finds a file by its ID alone, as NFS file handles require.
    pub async fn lookup(&self, directory: FileId, name: &[u8]) -> Result<Option<LookupResult>, NodeError> {
        let found = self.operations.with_view(|view| {
            let parent = self.cache.inode(view, directory)?;
            if name == b"." {
                let is_referenced = self.cache.update_referenced(directory, |_| ()).is_some();
                return if parent.links > 0 || is_referenced {
                    Ok(Some(parent))
                } else {
                    Err(UserError::Stale.into())
                };
            }

            let found = directory::lookup(view, directory.block(), name)?;
            found.map(|(inum, _)| read_entry_inode(view, directory.block(), inum)).transpose()
        });

        let start = self.read_ahead.start();
        let Some(inode) = found.await? else { return Ok(None) };
        self.read_ahead.looked_up(start, directory);

        Ok(Some(self.listed(directory, inode)))
    }

    /// Creates a file, a directory, a symbolic link or a special file.
    pub async fn create(
        &self,
        directory: FileId,
        name: &[u8],
        request: &CreateRequest,
    ) -> Result<LookupResult, NodeError> {
        let created = self.operations.change(context_for(request.new.uid), |change| {
            let parent = self.cache.inode(change, directory)?;
            let mut new = request.new.clone();

            if self.mount.settings.is_suiddir && parent.mode & SETUID != 0 && parent.uid != 0 {
                let is_directory = gfs2_formats::ondisk::InodeType::of(new.mode)
                    == Some(gfs2_formats::ondisk::InodeType::Directory);
                let cleared_bits = if parent.uid == new.uid { 0 } else { 0o7111 };
                new.mode = if is_directory { new.mode | SETUID } else { new.mode & !cleared_bits };
                new.uid = parent.uid;
            }

            if self.mount.settings.has_acls {
                return acl::create(change, directory.block(), name, &new, request.umask);
            }

            namespace::create(
                change,
                directory.block(),
                name,
                &NewInode { mode: new.mode & !request.umask, ..new },
            )
        });

        let created = created.await;
        if created == Err(UserError::Exists.into()) {
            self.cache.expect_retry();
        }

        let found = self.listed(directory, created?);
        self.cache.update_referenced(FileId::of(found.inode.inum), |state| state.is_private = true);
        self.commit_new_entry(found).await
    }

    /// Creates a hard link.
    pub async fn link(
        &self,
        directory: FileId,
        name: &[u8],
        file: FileId,
        uid: u32,
    ) -> Result<LookupResult, NodeError> {
        let linked = self.operations.change(context_for(uid), |change| {
            self.cache.inode(change, directory)?;
            self.cache.inode(change, file)?;
            namespace::link(change, directory.block(), name, file.block())
        });
        self.commit_new_entry(self.listed(directory, linked.await?)).await
    }

    /// Commits after a directory change if `MountContext::is_dirsync`.
    async fn commit_if_dirsync(&self) -> Result<(), NodeError> {
        if self.mount.is_dirsync() { self.journal.commit().await } else { Ok(()) }
    }

    /// Like `commit_if_dirsync`, for a new entry. The glocks may move during the commit, so the reply carries fresh attributes and
    /// the entry is not cached.
    async fn commit_new_entry(&self, found: LookupResult) -> Result<LookupResult, NodeError> {
        if !self.mount.is_dirsync() {
            return Ok(found);
        }

        let file = FileId::of(found.inode.inum);
        let inode = async { self.journal.commit().await.and(self.cache.stat(file).await) };
        let inode = inode.await.inspect_err(|_| self.forget(file, 1))?;
        self.cache.report(&inode);

        Ok(LookupResult { inode, lease: found.lease.map(|_| Duration::ZERO) })
    }

    /// Runs an operation that may remove an inode's last link.
    async fn remove_link(
        &self,
        uid: u32,
        operation: impl Fn(&mut FsChange<'_>) -> OpResult<Option<u64>>,
    ) -> Result<(), NodeError> {
        self.operations.await_orphan_capacity().await?;
        let unlinked = self
            .operations
            .change(context_for(uid), |change| operation(change)?.map(|at| change.inode(at)).transpose());
        if let Some(file) = unlinked.await?.map(|inode| FileId::of(inode.inum))
            && self
                .cache
                .update_referenced(file, |state| (state.is_orphan, state.may_reopen) = (true, true))
                .is_none()
        {
            self.orphans.queue_orphan(file, false);
        }

        self.commit_if_dirsync().await
    }

    /// Removes a non-directory or, if `is_directory` is set, an empty directory.
    pub async fn remove(&self, directory: FileId, name: &[u8], is_directory: bool) -> Result<(), NodeError> {
        let remove = |change: &mut FsChange<'_>| {
            self.cache.inode(change, directory)?;
            namespace::remove(change, directory.block(), name, is_directory)
        };

        let start = self.read_ahead.start();
        self.remove_link(0, remove).await?;
        self.read_ahead.removed(start, directory, name, is_directory);
        Ok(())
    }

    /// Renames an entry, atomically for all nodes.
    pub async fn rename(
        &self,
        (from, old): (FileId, &[u8]),
        (to, new): (FileId, &[u8]),
        mode: RenameMode,
        uid: u32,
    ) -> Result<(), NodeError> {
        let rename = |change: &mut FsChange<'_>| {
            self.cache.inode(change, from)?;
            self.cache.inode(change, to)?;

            let unlinked = namespace::rename(change, (from.block(), old), (to.block(), new), mode)?;
            if is_enforced(SafetyRule::MoveLeases) {
                self.cache.transfer_dentry_leases(from, to);
            }

            if mode == RenameMode::Exchange {
                self.cache.transfer_dentry_leases(to, from);
            }
            Ok(unlinked)
        };
        self.remove_link(uid, rename).await
    }

    /// Reads `wanted` entries after `cookie`. It may return a few more, and returns fewer at the end of the directory. With `plus`,
    /// fetches the glocks and blocks of their inodes in one batch. A caller that passes one of these inodes to the kernel must call
    /// [`Node::listed`] immediately.
    pub async fn list(
        &self,
        directory: FileId,
        cookie: u64,
        wanted: usize,
        plus: bool,
    ) -> Result<Vec<ReaddirEntry>, NodeError> {
        let read = |view: &dyn BlockView| {
            self.cache.inode(view, directory)?;
            directory::read(view, directory.block(), cookie, wanted)
        };

        if cookie == 0 {
            self.read_ahead.entering(directory);
        }

        let mut entries = self.operations.with_view(read).await?;
        if plus && self.read_ahead.fetch_listed(directory, &entries).await? {
            entries = self.operations.with_view(read).await?;
        }

        let fs = self.mount.fs.borrow();
        let inode = |dirent: &DirEntry| {
            fs.with_view(|view| read_entry_inode(view, directory.block(), dirent.inum)).ok()
        };
        let wants_inode = |dirent: &DirEntry| plus && dirent.name != b"." && dirent.name != b"..";

        Ok(entries
            .into_iter()
            .map(|dirent| (wants_inode(&dirent).then(|| inode(&dirent)).flatten(), dirent))
            .map(|(inode, dirent)| (dirent, inode))
            .collect())
    }

    /// Records that the kernel is about to receive an inode through an entry of `directory`.
    pub fn listed(&self, directory: FileId, inode: Dinode) -> LookupResult {
        let found = self.cache.add_reference(inode, self.cache.grant_dentry_lease(directory, &inode));
        let dentry_lease =
            (found.lease > Some(Duration::ZERO)).then(|| (directory.glock(), self.mount.host.now()));
        self.cache.update_referenced(FileId::of(inode.inum), |state| state.dentry_lease = dentry_lease);
        found
    }
}
