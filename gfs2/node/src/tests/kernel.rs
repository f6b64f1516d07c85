//! A node's kernel: it keeps attributes and pages until it is told not to, and locks pages while their requests are not answered.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use base::Mono;
use block::Buf;

use super::life::Life;
use crate::tasks::Topic;
use crate::{FileId, Mode, Told, Writing};

pub const PAGE: usize = 4096;
/// A page was unlocked.
pub const PAGES: Topic = Topic::Number(u64::MAX);

#[derive(Debug, Default)]
pub struct Inode {
    pub lookups: u64,
    /// Users that are at it: it is not forgotten meanwhile.
    pub users: u32,
    pub size: Option<u64>,
    /// That it goes by without a question, and until when.
    pub owner: Option<(u32, Mono)>,
    pub pages: BTreeMap<usize, Vec<u8>>,
    pub locked: BTreeSet<usize>,
    pub dirty: BTreeSet<usize>,
    /// A dirty page could not be written.
    pub has_failed: bool,
    /// Changes by this node's users: what was read beside one is not kept.
    pub changes: u64,
}

#[derive(Debug)]
pub struct Pass {
    pub number: u64,
    pub file: FileId,
    pub ranges: Vec<Range<u64>>,
    pub next: usize,
}

#[derive(Debug, Default)]
pub struct Kernel {
    pub inodes: BTreeMap<FileId, Inode>,
    pub passes: Vec<Pass>,
}

impl Kernel {
    pub fn forget_attributes(&mut self, file: FileId) -> bool {
        self.inodes.get_mut(&file).map(|inode| inode.size = None).is_some()
    }

    pub fn check_lowered(&self, at: u64, to: Option<Mode>) {
        for (file, inode) in self.inodes.iter().filter(|(file, _)| file.block() == at) {
            assert!(inode.dirty.is_empty(), "{file:?} has dirty pages without an exclusive glock");
            let is_empty = inode.size.is_none() && inode.pages.keys().all(|page| inode.locked.contains(page));
            assert!(to.is_some() || is_empty, "{file:?} is cached without its glock");
        }
    }
}

impl Life {
    pub fn inode<T>(&self, file: FileId, change: impl FnOnce(&mut Inode) -> T) -> T {
        change(self.kernel.borrow_mut().inodes.entry(file).or_default())
    }

    pub async fn lock_page(&self, file: FileId, page: usize) {
        self.node().wait(PAGES, || self.inode(file, |inode| inode.locked.insert(page))).await;
    }

    pub fn unlock_page(&self, file: FileId, page: usize) {
        self.inode(file, |inode| inode.locked.remove(&page));
        self.node().tasks.wake(PAGES);
    }

    /// Writes a page that is locked, if it is dirty, and unlocks it.
    pub async fn launder(&self, file: FileId, page: usize) {
        let dirty =
            self.inode(file, |inode| inode.dirty.contains(&page).then(|| Buf::copy_of(&inode.pages[&page])));
        if let Some(buf) = dirty {
            let (len, how) = (buf.len(), Writing { is_mapped: true, is_cached: true, ..Writing::default() });
            let written =
                self.node().write(file, (page * PAGE) as u64, std::iter::once(buf).collect(), how).await;
            self.inode(file, |inode| {
                inode.dirty.remove(&page);
                inode.pages.remove(&page);
                inode.has_failed |= written != Ok(len);
            });
        }
        self.unlock_page(file, page);
    }

    /// Lets each pass go on as far as it can; whether anything came of that.
    pub fn go_on_with_passes(self: &Rc<Self>) -> bool {
        let (mut any, mut passes) = (false, std::mem::take(&mut self.kernel.borrow_mut().passes));
        passes.retain_mut(|pass| {
            let mut kernel = self.kernel.borrow_mut();
            if let Some(inode) = kernel.inodes.get_mut(&pass.file) {
                let is_meant = |page: &usize| {
                    *page >= pass.next && pass.ranges.iter().any(|r| r.contains(&((page * PAGE) as u64)))
                };
                let pages: BTreeSet<usize> =
                    inode.pages.keys().chain(&inode.locked).copied().filter(is_meant).collect();
                for page in pages {
                    pass.next = page;
                    if inode.dirty.contains(&page) && inode.locked.insert(page) {
                        let (life, file) = (Rc::clone(self), pass.file);
                        self.node().spawn(async move { life.launder(file, page).await });
                        any = true;
                    }
                    if inode.locked.contains(&page) {
                        return true;
                    }
                    inode.pages.remove(&page);
                }
            }
            self.node().hear(Told::Forgotten(pass.number));
            any = true;
            false
        });
        self.kernel.borrow_mut().passes = passes;
        any
    }
}
