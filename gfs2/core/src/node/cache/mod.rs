//! What the kernel caches of the file system: inodes, directory entries, attributes, sizes and pages.
//!
//! The table lists the files that the kernel references. A file's ID is derived from its on-disk inode. The kernel keeps using the ID even
//! after another node has freed the file.

pub(crate) mod access_recheck;
mod append;
mod dentries;
mod invalidate;
mod kernel_size;
pub(crate) mod mmap;
pub(crate) mod saved;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::Mono;
use gfs2_formats::ondisk::{Dinode, DinodeFlags};

use crate::fs::{BlockView, Glock, OpError, OpResult, SharedModeView, UserError, orphans};
use crate::node::cache::access_recheck::ReportedAccess;
use crate::node::cache::append::OpenCall;
use crate::node::cache::kernel_size::KernelSize;
use crate::node::context::MountContext;
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::glocks::Glocks;
use crate::node::host::LogLevel;
use crate::node::operations::{OpContext, Operations};
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The result of a lookup. It adds one kernel reference to the file, until `Node::forget`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LookupResult {
    /// The inode, which is valid until the kernel's attributes are invalidated.
    pub inode: Dinode,
    /// How long the kernel may cache the directory entry. `None` means forever.
    pub lease: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct ReferencedInode {
    pub lookups: u64,
    /// The formal inode number, which the kernel knows as the generation.
    pub formal: u64,
    /// The glock's era when the file was last verified to exist.
    pub checked: Option<u64>,
    /// The file has been freed.
    pub is_freed: bool,
    /// The file may be unlinked.
    pub is_orphan: bool,
    /// This node removed the last link and has held the glock since, so no node has started to free the file.
    pub may_reopen: bool,
    /// No other node can have the file open, because this node created it and has held its glock since.
    pub is_private: bool,
    /// The glock of the directory in which the kernel last cached an entry for this file, and the time when the entry was cached.
    pub dentry_lease: Option<(Glock, Mono)>,
    pub opens: u32,
    /// How many of the opens allow writable mappings.
    pub writable_map_opens: u32,
    /// The kernel may have cached pages of the file.
    pub has_pages: bool,
    /// Pages that the kernel has locked for requests, by request number.
    pub locked_pages: Vec<(u64, Range<u64>)>,
    /// The byte ranges of uncached writes, by request number. The kernel may still have outdated pages for these ranges.
    pub bypassed: Vec<(u64, Range<u64>)>,
    pub size: KernelSize,
    pub access: ReportedAccess,
    /// The number of requests that keep the glock on this node.
    pub glock_holds: u32,
    pub open_call: Option<OpenCall>,
    /// A call that lost the glock although it may send more requests.
    pub cut_call: Option<OpenCall>,
}

#[derive(Debug, Default)]
struct InodeTable {
    /// Boxed, because ascending keys leave the tree's nodes half empty.
    referenced: BTreeMap<FileId, Box<ReferencedInode>>,
    /// Page invalidations in flight, by number, each with its file.
    invalidations: BTreeMap<u64, FileId>,
    /// Size notifications in flight, by number, with their outcome once it is known.
    resizes: BTreeMap<u64, Option<bool>>,
    /// The files of the notifications in flight that raise a size.
    raises: BTreeMap<u64, FileId>,
    /// For each file, the number of hole blocks that the kernel has cached and that a mapping may have dirtied.
    cached_hole_blocks: BTreeMap<FileId, u64>,
    /// The files whose opens allow writable mappings.
    mappable: BTreeSet<FileId>,
    /// Until this time, the kernel may be repeating a call that failed with ESTALE.
    retries_until: Mono,
    /// For each thread, the glocks and times of the directory entries in its last reply.
    sent_entries: BTreeMap<u32, Vec<(Glock, Mono)>>,
}

/// What the node knows about the kernel's caches.
pub struct KernelCache {
    me: Weak<KernelCache>,
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    glocks: Rc<Glocks>,
    operations: Rc<Operations>,
    files: RefCell<InodeTable>,
}

impl KernelCache {
    pub(crate) fn new(
        mount: &Rc<MountContext>,
        disk: &Rc<DiskIo>,
        glocks: &Rc<Glocks>,
        operations: &Rc<Operations>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| KernelCache {
            me: me.clone(),
            mount: Rc::clone(mount),
            disk: Rc::clone(disk),
            glocks: Rc::clone(glocks),
            operations: Rc::clone(operations),
            files: RefCell::default(),
        })
    }

    /// The root directory, which is always known.
    pub fn root(&self) -> FileId {
        FileId::of(self.mount.fs.borrow().system().superblock.root)
    }

    /// Modifies the state of a file, if the kernel references it.
    pub(crate) fn update_referenced<T>(
        &self,
        file: FileId,
        change: impl FnOnce(&mut ReferencedInode) -> T,
    ) -> Option<T> {
        self.files.borrow_mut().referenced.get_mut(&file).map(|state| change(state))
    }

    pub(crate) fn files_where(&self, is_wanted: impl Fn(&ReferencedInode) -> bool) -> Vec<FileId> {
        self.files
            .borrow()
            .referenced
            .iter()
            .filter(|(_, state)| is_wanted(state))
            .map(|(file, _)| *file)
            .collect()
    }

    /// Reads a file's inode after checking that the file still exists. Every operation calls this first, because the dinode itself
    /// does not show that it has been freed.
    pub(crate) fn inode(&self, view: &dyn BlockView, file: FileId) -> OpResult<Dinode> {
        let fs = view.file_system();
        let at = file.block();
        let (checked, is_freed) =
            self.update_referenced(file, |state| (state.checked, state.is_freed)).unwrap_or_default();
        if is_freed || checked.is_none() && at >= fs.system().blocks {
            return Err(self.stale().into());
        }
        if fs.granted_mode(file.glock()).is_none() {
            return Err(OpError::Lock(file.glock(), view.requested_mode()));
        }

        let era = fs.era(file.glock());
        if checked == Some(era) || file == FileId::of(fs.system().superblock.root) {
            return view.inode(at);
        }

        let inode = if orphans::is_inode(&SharedModeView(view), at)? { Some(view.inode(at)?) } else { None };
        let inode = inode.filter(|inode| FileId::of(inode.inum) == file && !inode.has(DinodeFlags::SYSTEM));
        self.update_referenced(file, |state| (state.checked, state.is_freed) = (Some(era), inode.is_none()));

        inode.ok_or_else(|| self.stale().into())
    }

    /// Adds a kernel reference to an inode that is about to be sent in a reply. This node must hold its glock.
    pub(crate) fn add_reference(&self, inode: Dinode, lease: Option<Duration>) -> LookupResult {
        let file = FileId::of(inode.inum);
        let era = self.mount.fs.borrow().era(file.glock());
        let mut files = self.files.borrow_mut();
        let state = files.referenced.entry(file).or_insert_with(|| {
            let mut state =
                ReferencedInode { size: KernelSize::new(inode.size), ..ReferencedInode::default() };
            state.access.set(&inode);
            Box::new(state)
        });

        if inode.has(DinodeFlags::TRUNCATING) && state.checked != Some(era) && !self.mount.is_read_only.get()
        {
            self.resume_truncate(file);
        }

        state.lookups += 1;
        state.checked = Some(era);
        state.is_freed = false;
        state.formal = inode.inum.formal;
        drop(files);
        self.report(&inode);

        LookupResult { inode, lease }
    }

    /// Finishes a truncate that a crash interrupted, in the background. An unmount waits for it, as for orphans.
    fn resume_truncate(&self, file: FileId) {
        self.operations.adjust_freeing_count(1);
        self.mount.start(&self.me, async move |this| {
            let step = |change: &mut crate::fs::FsChange<'_>| match this.inode(change, file) {
                Err(OpError::Refused(UserError::Stale)) => Ok(true),
                inode => inode.and_then(|_| crate::fs::file_data::continue_truncate(change, file.block())),
            };

            let finished = this
                .operations
                .until_done(OpContext { is_peer_cleanup: true, ..OpContext::INTERNAL }, step)
                .await;
            if let (Err(e), Ok(())) = (finished, this.mount.check_mounted()) {
                this.mount
                    .log(LogLevel::Warning, format!("cannot finish truncating inode {}: {e}", file.block()));
            }

            this.operations.adjust_freeing_count(-1);
        });
    }

    /// Whether the kernel references a file.
    pub fn is_referenced(&self, file: FileId) -> bool {
        self.update_referenced(file, |_| ()).is_some()
    }

    /// Reads a file's inode.
    pub async fn stat(&self, file: FileId) -> Result<Dinode, NodeError> {
        self.operations.with_view(|view| self.inode(view, file)).await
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

    /// Records that a file was closed. Returns whether that was its last open.
    pub(crate) fn closed(&self, file: FileId, maps: bool) -> bool {
        let remaining = self.update_referenced(file, |state| {
            state.opens = state.opens.saturating_sub(1);
            state.writable_map_opens = state.writable_map_opens.saturating_sub(maps.into());

            // A call keeps its descriptor open, so it has returned. Asking the host would cost a thread for each file.
            if state.opens == 0 || !is_enforced(SafetyRule::HoldUntilLastClose) {
                (state.open_call, state.cut_call) = (None, None);
            }

            (state.opens, state.writable_map_opens)
        });

        if remaining.is_none_or(|(_, writable_map_opens)| writable_map_opens == 0) {
            let mut files = self.files.borrow_mut();
            files.cached_hole_blocks.remove(&file);
            files.mappable.remove(&file);
        }

        remaining.is_some_and(|(opens, _)| opens == 0)
    }

    /// All known files whose dinode is, or was, in block `at`.
    pub(crate) fn files_at(&self, at: u64) -> Vec<FileId> {
        let files = self.files.borrow();
        files.referenced.range(FileId(at << 16)..=FileId(at << 16 | 0xffff)).map(|(file, _)| *file).collect()
    }

    /// The number of files that the kernel references, and the number of opens.
    pub(crate) fn reference_counts(&self) -> (usize, u64) {
        let referenced = &self.files.borrow().referenced;
        (referenced.len(), referenced.values().map(|state| u64::from(state.opens)).sum())
    }

    pub(crate) fn reference_root(&self) {
        let state = ReferencedInode { lookups: 1, ..ReferencedInode::default() };
        self.files.borrow_mut().referenced.insert(self.root(), Box::new(state));
    }

    /// Drops `lookups` of the kernel's references to a file. Returns the file's state if none is left.
    pub(crate) fn drop_references(&self, file: FileId, lookups: u64) -> Option<Box<ReferencedInode>> {
        let remaining = self.update_referenced(file, |state| {
            state.lookups = state.lookups.saturating_sub(lookups);
            state.lookups
        })?;
        if remaining > 0 || file == self.root() {
            return None;
        }

        self.files.borrow_mut().referenced.remove(&file)
    }

    /// Drops all references, because the kernel has unmounted the file system.
    pub(crate) fn take_references(&self) -> BTreeMap<FileId, Box<ReferencedInode>> {
        std::mem::take(&mut self.files.borrow_mut().referenced)
    }
}
