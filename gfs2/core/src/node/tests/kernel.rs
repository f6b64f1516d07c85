//! A model of a node's kernel. It caches attributes and pages until they are invalidated, and keeps a page locked while a request
//! for it is outstanding.
//!
//! Like fs/fuse, the model discards a GETATTR reply if the inode's attribute version changed after the request was sent and before the
//! caller runs again. It also uses `i_size` without revalidation for faults, writeback and the offset of an append.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use base::Mono;
use block::Buf;
use gfs2_formats::ondisk::Dinode;

use super::sim_mount::SimMount;
use crate::node::executor::WaitTopic;
use crate::node::{FileId, GlockMode, NodeError, NodeEvent, WriteOptions};

pub const PAGE: usize = 4096;
/// The thread ID of a user process that sends GETATTR.
pub const USER: u32 = 1;
/// The thread ID of the helper process, which sends GETATTR to reload a size.
pub const HELPER: u32 = 2;
/// Signaled when a page is unlocked.
pub const PAGE_UNLOCKED: WaitTopic = WaitTopic::Number(u64::MAX);

#[derive(Debug, Default)]
pub struct KernelInode {
    pub lookups: u64,
    /// The number of active users. The kernel does not forget an inode that is in use.
    pub users: u32,
    /// The size, while the attributes are valid.
    pub size: Option<u64>,
    /// The size that the kernel uses, whether or not the attributes are valid.
    pub i_size: u64,
    pub i_mode: u32,
    /// `attr_version`: counts invalidations, writes and replies that were applied.
    pub version: u64,
    /// The cached owner, which the kernel uses without revalidation, and its expiry time.
    pub owner: Option<(u32, Mono)>,
    pub pages: BTreeMap<usize, Vec<u8>>,
    pub locked: BTreeSet<usize>,
    pub dirty: BTreeSet<usize>,
    /// A dirty page could not be written.
    pub has_failed: bool,
    /// Counts changes by this node's users. A page that was read concurrently with a change is not cached.
    pub changes: u64,
}

#[derive(Debug)]
pub struct PageInvalidation {
    pub number: u64,
    pub file: FileId,
    pub ranges: Vec<Range<u64>>,
    pub next: usize,
}

#[derive(Debug, Default)]
pub struct KernelModel {
    pub inodes: BTreeMap<FileId, KernelInode>,
    pub invalidations: Vec<PageInvalidation>,
    /// Write calls that have not returned.
    pub write_calls: Vec<crate::node::WriteCall>,
}

impl KernelInode {
    pub fn invalidate(&mut self) {
        self.size = None;
        self.version += 1;
    }

    pub fn apply(&mut self, attributes: &Dinode, may_cache: bool) {
        self.i_size = attributes.size;
        self.i_mode = attributes.mode;
        self.version += 1;
        self.size = may_cache.then_some(attributes.size);
    }

    /// Models `fuse_write_update_attr`.
    pub fn extend(&mut self, end: u64) {
        self.i_size = self.i_size.max(end);
        self.invalidate();
    }
}

impl KernelModel {
    pub fn invalidate_attributes(&mut self, file: FileId) -> bool {
        self.inodes.get_mut(&file).map(KernelInode::invalidate).is_some()
    }

    pub fn assert_caches_demoted(&self, at: u64, to: Option<GlockMode>) {
        for (file, inode) in self.inodes.iter().filter(|(file, _)| file.block() == at) {
            assert!(inode.dirty.is_empty(), "{file:?} has dirty pages without an exclusive glock");
            let is_empty = inode.size.is_none() && inode.pages.keys().all(|page| inode.locked.contains(page));
            assert!(to.is_some() || is_empty, "{file:?} is cached without its glock");
        }
    }
}

impl SimMount {
    pub fn inode<T>(&self, file: FileId, change: impl FnOnce(&mut KernelInode) -> T) -> T {
        change(self.kernel.borrow_mut().inodes.entry(file).or_default())
    }

    /// Sends GETATTR. The caller resumes up to `delay` microseconds after the reply. Returns the reply, and whether the kernel applied
    /// it.
    pub async fn getattr(&self, file: FileId, thread: u32, delay: u64) -> Result<(Dinode, bool), NodeError> {
        let node = self.node();
        let version = self.inode(file, |inode| inode.version);
        let (attributes, may_cache) = node.cache.getattr(file, thread).await?;
        node.sleep(Duration::from_micros(self.world().below(delay + 1))).await?;

        let mut kernel = self.kernel.borrow_mut();
        let inode = kernel.inodes.get_mut(&file).filter(|inode| inode.version == version);
        Ok((attributes, inode.map(|inode| inode.apply(&attributes, may_cache)).is_some()))
    }

    /// Models `fuse_update_attributes`, which runs before `SEEK_END` and before a permission check. Returns `i_size` and `i_mode`.
    pub async fn update_attributes(&self, file: FileId, delay: u64) -> Result<(u64, u32), NodeError> {
        if self.inode(file, |inode| inode.size.is_none()) {
            self.getattr(file, USER, delay).await?;
        }
        Ok(self.inode(file, |inode| (inode.i_size, inode.i_mode)))
    }

    /// Simulates the helper process: [`crate::node::NodeHost::grow_size`] if `size` is given, otherwise [`crate::node::NodeHost::reload_size`].
    pub fn resize(self: &Rc<Self>, number: u64, file: FileId, size: Option<u64>) {
        let is_known = self.kernel.borrow().inodes.contains_key(&file);
        if is_known && size.is_none() {
            let mount = Rc::clone(self);
            self.inode(file, |inode| inode.users += 1);
            self.node().spawn(async move {
                let mut is_applied = false;
                for _ in 0..32 {
                    is_applied =
                        is_applied || matches!(mount.getattr(file, HELPER, 100).await, Ok((_, true)));
                }

                mount.inode(file, |inode| inode.users = inode.users.saturating_sub(1));
                mount.node().handle_event(NodeEvent::Resized(number, is_applied));
            });

            return;
        }

        if let Some(size) = size.filter(|_| is_known) {
            self.inode(file, |inode| inode.extend(size));
        }

        self.node().handle_event(NodeEvent::Resized(number, is_known));
    }

    pub async fn lock_page(&self, file: FileId, page: usize) {
        self.node().mount.wait(PAGE_UNLOCKED, || self.inode(file, |inode| inode.locked.insert(page))).await;
    }

    pub fn unlock_page(&self, file: FileId, page: usize) {
        self.inode(file, |inode| inode.locked.remove(&page));
        self.node().mount.tasks.wake(PAGE_UNLOCKED);
    }

    /// Writes back a locked page if it is dirty, and unlocks it.
    pub async fn launder(&self, file: FileId, page: usize) {
        let dirty =
            self.inode(file, |inode| inode.dirty.contains(&page).then(|| Buf::copy_of(&inode.pages[&page])));
        if let Some(buf) = dirty {
            let len = buf.len();
            let options = WriteOptions { is_mapped: true, is_cached: true, ..WriteOptions::default() };
            let written = self
                .node()
                .io
                .write(file, (page * PAGE) as u64, std::iter::once(buf).collect(), options)
                .await;

            self.inode(file, |inode| {
                inode.dirty.remove(&page);
                inode.pages.remove(&page);
                inode.has_failed |= written != Ok(len);
            });
        }

        self.unlock_page(file, page);
    }

    /// Advances each page invalidation as far as possible. Returns whether any progress was made.
    pub fn advance_invalidations(self: &Rc<Self>) -> bool {
        let mut has_progressed = false;
        let mut invalidations = std::mem::take(&mut self.kernel.borrow_mut().invalidations);
        invalidations.retain_mut(|invalidation| {
            let mut kernel = self.kernel.borrow_mut();
            if let Some(inode) = kernel.inodes.get_mut(&invalidation.file) {
                let is_covered = |page: &usize| {
                    *page >= invalidation.next
                        && invalidation.ranges.iter().any(|r| r.contains(&((page * PAGE) as u64)))
                };

                let pages: BTreeSet<usize> =
                    inode.pages.keys().chain(&inode.locked).copied().filter(is_covered).collect();
                for page in pages {
                    invalidation.next = page;
                    if inode.dirty.contains(&page) && inode.locked.insert(page) {
                        let mount = Rc::clone(self);
                        let file = invalidation.file;
                        self.node().spawn(async move { mount.launder(file, page).await });
                        has_progressed = true;
                    }

                    if inode.locked.contains(&page) {
                        return true;
                    }

                    inode.pages.remove(&page);
                }
            }

            self.node().handle_event(NodeEvent::PagesInvalidated(invalidation.number));
            has_progressed = true;
            false
        });

        self.kernel.borrow_mut().invalidations = invalidations;
        has_progressed
    }
}
