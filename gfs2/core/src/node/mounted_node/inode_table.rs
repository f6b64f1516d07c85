//! Tracks the files that the kernel references. A file's ID is derived from its on-disk inode. The kernel keeps using the ID even
//! after another node has freed the file.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use base::Mono;
use gfs2_formats::ondisk::{Dinode, DinodeFlags};

use super::Node;
use super::access_recheck::ReportedAccess;
use super::append::OpenCall;
use super::kernel_size::KernelSize;
use super::retry::OpContext;
use super::size_watch::SizeWatch;
use crate::fs::{BlockView, Glock, OpError, OpResult, SharedModeView, UserError, orphans};
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::host::LogLevel;

/// The result of a lookup. It adds one kernel reference to the file, until [`Node::forget`].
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
pub(crate) struct InodeTable {
    /// Boxed, because ascending keys leave the tree's nodes half empty.
    pub referenced: BTreeMap<FileId, Box<ReferencedInode>>,
    /// Page invalidations in flight, by number, each with its file.
    pub invalidations: BTreeMap<u64, FileId>,
    /// Size notifications in flight, by number, with their outcome once it is known.
    pub resizes: BTreeMap<u64, Option<bool>>,
    /// The files of the notifications in flight that raise a size.
    pub raises: BTreeMap<u64, FileId>,
    /// For each file, the number of hole blocks that the kernel has cached and that a mapping may have dirtied.
    pub cached_hole_blocks: BTreeMap<FileId, u64>,
    /// The files whose opens allow writable mappings.
    pub mappable: BTreeSet<FileId>,
    pub size_watches: BTreeMap<FileId, SizeWatch>,
}

impl InodeTable {
    /// All known files whose dinode is, or was, in block `at`.
    pub fn at(&self, at: u64) -> Vec<FileId> {
        self.referenced.range(FileId(at << 16)..=FileId(at << 16 | 0xffff)).map(|(file, _)| *file).collect()
    }
}

impl Node {
    /// The root directory, which is always known.
    pub fn root(&self) -> FileId {
        FileId::of(self.fs.borrow().system().superblock.root)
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
        let stale = OpError::Refused(UserError::Stale);
        let (checked, is_freed) =
            self.update_referenced(file, |state| (state.checked, state.is_freed)).unwrap_or_default();
        if is_freed || checked.is_none() && at >= fs.system().blocks {
            return Err(stale);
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

        inode.ok_or(stale)
    }

    /// Adds a kernel reference to an inode that is about to be sent in a reply. This node must hold its glock.
    pub(crate) fn add_reference(&self, inode: Dinode, lease: Option<Duration>) -> LookupResult {
        let file = FileId::of(inode.inum);
        let era = self.fs.borrow().era(file.glock());
        let mut files = self.files.borrow_mut();
        let state = files.referenced.entry(file).or_insert_with(|| {
            let mut state =
                ReferencedInode { size: KernelSize::new(inode.size), ..ReferencedInode::default() };
            state.access.set(&inode);
            Box::new(state)
        });

        if inode.has(DinodeFlags::TRUNCATING) && state.checked != Some(era) && !self.is_read_only.get() {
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
        let freeing = &self.orphans.freeing;
        freeing.set(freeing.get() + 1);
        self.start(async move |node| {
            let step = |change: &mut crate::fs::FsChange<'_>| match node.inode(change, file) {
                Err(OpError::Refused(UserError::Stale)) => Ok(true),
                inode => inode.and_then(|_| crate::fs::file_data::continue_truncate(change, file.block())),
            };

            let finished =
                node.until_done(OpContext { is_peer_cleanup: true, ..OpContext::INTERNAL }, step).await;
            if let (Err(e), Ok(())) = (finished, node.check_mounted()) {
                node.log(LogLevel::Warning, format!("cannot finish truncating inode {}: {e}", file.block()));
            }

            node.orphans.freeing.set(node.orphans.freeing.get() - 1);
            node.tasks.wake(WaitTopic::Orphans);
        });
    }

    /// Whether the kernel references a file.
    pub fn is_referenced(&self, file: FileId) -> bool {
        self.update_referenced(file, |_| ()).is_some()
    }

    /// Drops `lookups` of the kernel's references to a file.
    pub fn forget(&self, file: FileId, lookups: u64) {
        let is_unreferenced = self.update_referenced(file, |state| {
            state.lookups = state.lookups.saturating_sub(lookups);
            state.lookups == 0
        });
        if is_unreferenced != Some(true) || file == self.root() {
            return;
        }

        let state = self.files.borrow_mut().referenced.remove(&file);
        if let Some(state) = state.filter(|state| state.is_orphan && !state.is_freed) {
            self.queue_orphan(file, state.is_private);
        }
    }
}
