//! Requests glocks and reads inodes in batches, before programs ask for them.
//!
//! | a program | the node fetches |
//! |---|---|
//! | lists a directory | the listed inodes |
//! | walks a tree | the inodes in the siblings of the directory that it enters |
//! | looks up uncached files | the other inodes in the same directory |
//! | removes files | exclusive glocks of the next files |
//! | removes a tree | the same as for a walk, with exclusive glocks |
//!
//! Nothing here decides what is valid. Operations find the glocks and blocks, or fetch them as usual. Read-ahead therefore ignores
//! errors, which the operation that needs the inode reports. It leaves a glock alone that another node has recently taken from this one.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::{Rc, Weak};
use std::time::Duration;

use base::Mono;
use gfs2_formats::ondisk::{InodeType, dirents};

use crate::fs::directory::DirEntry;
use crate::fs::{BlockView, Glock, GlockMode, OpError, directory};
use crate::node::cache::KernelCache;
use crate::node::context::MountContext;
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::glocks::Glocks;

/// How long a listing waits for the glocks of its files. If a file's glock is not granted in time, the kernel needs a separate request
/// for that file's attributes.
const LISTING_TIMEOUT: Duration = Duration::from_millis(20);
/// How long a background task waits for glocks before it reads the inodes whose glocks it has.
const BACKGROUND_TIMEOUT: Duration = Duration::from_millis(200);
/// The maximum time between two operations of one streak.
const STREAK_GAP: Duration = Duration::from_millis(100);
/// A streak of this many removals suggests that a whole directory is being emptied.
const REMOVALS_MIN: usize = 8;
/// A streak of this many listings of subdirectories suggests a tree walk.
const LISTINGS_MIN: usize = 3;
/// A streak of this many uncached lookups suggests that a program visits many files.
const MISSES_MIN: usize = 4;
/// Each uncached lookup of a streak justifies this many inodes. A directory with more entries is not read ahead.
const INODES_PER_MISS: usize = 16;
/// The maximum number of inodes that one operation makes the node fetch.
const INODES_MAX: usize = 1024;
/// The number of inodes that a walk fetches from each directory.
const INODES_PER_DIRECTORY: usize = 32;
/// The number of listings whose subdirectories are remembered.
const LISTINGS_MAX: usize = 64;
/// The maximum number of disk reads, one after the other, for the entries of one directory.
const DIRECTORY_READS_MAX: usize = 32;

/// Operations of one kind that follow each other closely.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    count: usize,
    last: Mono,
}

impl Streak {
    fn count_at(self, time: Mono) -> usize {
        if time.since(self.last) < STREAK_GAP { self.count } else { 0 }
    }

    /// Adds an operation, and returns the length of the streak.
    fn extend(&mut self, started_at: Mono, now: Mono) -> usize {
        *self = Streak { count: self.count_at(started_at) + 1, last: now };
        self.count
    }
}

/// When an operation began, and how many glocks and blocks the node had requested by then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OperationStart {
    at: Mono,
    fetches: u64,
}

/// A directory that has been listed in its parent, but not entered.
#[derive(Clone, Copy, Debug)]
struct Subdirectory {
    file: FileId,
    is_fetched: bool,
}

#[derive(Debug, Default)]
struct AccessPattern {
    removals: Streak,
    /// The streak of removals includes a directory.
    removes_tree: bool,
    listings: Streak,
    misses: Streak,
    /// The subdirectories of the latest listings, newest first.
    subdirectories: VecDeque<Vec<Subdirectory>>,
    /// The directories whose inodes a task is fetching.
    in_progress: BTreeSet<FileId>,
}

/// Recognizes access patterns, and fetches what they will need.
pub(crate) struct ReadAhead {
    me: Weak<ReadAhead>,
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    glocks: Rc<Glocks>,
    cache: Rc<KernelCache>,
    pattern: RefCell<AccessPattern>,
}

impl ReadAhead {
    pub fn new(
        mount: &Rc<MountContext>,
        disk: &Rc<DiskIo>,
        glocks: &Rc<Glocks>,
        cache: &Rc<KernelCache>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| ReadAhead {
            me: me.clone(),
            mount: Rc::clone(mount),
            disk: Rc::clone(disk),
            glocks: Rc::clone(glocks),
            cache: Rc::clone(cache),
            pattern: RefCell::default(),
        })
    }

    /// Marks the start of a lookup or a removal.
    pub fn start(&self) -> OperationStart {
        let counts = self.mount.counts.borrow();
        OperationStart { at: self.mount.host.now(), fetches: counts.requests + counts.blocks_read }
    }

    /// Records a lookup that has found a file.
    pub fn looked_up(&self, start: OperationStart, directory: FileId) {
        let end = self.start();
        if end.fetches == start.fetches {
            return;
        }

        let misses = self.pattern.borrow_mut().misses.extend(start.at, end.at);
        let count = (misses * INODES_PER_MISS).min(self.inodes_max());
        let inode = self.mount.fs.borrow().with_view(|view| view.inode(directory.block()));

        if misses >= MISSES_MIN && inode.is_ok_and(|inode| inode.entries as usize <= count) {
            self.start_fetching(directory, count);
        }
    }

    /// Records a removal.
    pub fn removed(&self, start: OperationStart, directory: FileId, name: &[u8], is_directory: bool) {
        let end = self.start();
        let removals = {
            let pattern = &mut *self.pattern.borrow_mut();
            let removals = pattern.removals.extend(start.at, end.at);
            pattern.removes_tree = is_directory || pattern.removes_tree && removals > 1;
            removals
        };

        if removals >= REMOVALS_MIN && end.fetches != start.fetches {
            self.request_next_removals(directory, name, removals.min(INODES_MAX));
        }
    }

    /// Records that a program starts to list a directory.
    pub fn entering(&self, directory: FileId) {
        let directories_max = self.inodes_max().div_ceil(INODES_PER_DIRECTORY);
        for sibling in self.take_siblings(directory, directories_max) {
            self.start_fetching(sibling, INODES_PER_DIRECTORY);
        }
    }

    /// Fetches the inodes of a listing. Returns whether other tasks may have run in the meantime.
    pub async fn fetch_listed(&self, directory: FileId, entries: &[DirEntry]) -> Result<bool, NodeError> {
        let directories = children(entries).filter(|dirent| dirent.kind == InodeType::Directory);
        let subdirectories: Vec<_> = directories
            .map(|dirent| Subdirectory { file: FileId::of(dirent.inum), is_fetched: false })
            .collect();

        if !subdirectories.is_empty() {
            let listings = &mut self.pattern.borrow_mut().subdirectories;
            listings.truncate(LISTINGS_MAX - 1);
            listings.push_front(subdirectories);
        }

        self.fetch_inodes(directory, children(entries).collect(), LISTING_TIMEOUT).await
    }

    /// Keeps read-ahead from displacing what is in use if the caches are small.
    fn inodes_max(&self) -> usize {
        INODES_MAX.min(self.mount.settings.glocks / 8)
    }

    fn is_removing_tree(&self) -> bool {
        let pattern = self.pattern.borrow();
        pattern.removes_tree && pattern.removals.count_at(self.mount.host.now()) >= REMOVALS_MIN
    }

    /// If `directory` continues a walk and has not been fetched, returns up to `count` of its siblings that have not been either.
    fn take_siblings(&self, directory: FileId, count: usize) -> Vec<FileId> {
        let AccessPattern { listings, subdirectories, .. } = &mut *self.pattern.borrow_mut();
        let found = subdirectories.iter_mut().find_map(|siblings| {
            let index = siblings.iter().position(|sibling| sibling.file == directory)?;
            Some((siblings.remove(index), siblings))
        });
        let Some((entered, siblings)) = found else { return Vec::new() };

        let now = self.mount.host.now();
        let is_walk = listings.extend(now, now) >= LISTINGS_MIN;
        let count = if is_walk && !entered.is_fetched { count } else { 0 };

        let mut taken = Vec::new();
        for sibling in siblings.iter_mut().filter(|sibling| !sibling.is_fetched).take(count) {
            sibling.is_fetched = true;
            taken.push(sibling.file);
        }

        subdirectories.retain(|siblings| !siblings.is_empty());
        taken
    }

    /// Fetches the first `count` inodes of a directory in the background.
    fn start_fetching(&self, directory: FileId, count: usize) {
        if !self.pattern.borrow_mut().in_progress.insert(directory) {
            return;
        }

        self.mount.start(&self.me, async move |this| {
            if let Some(entries) = this.read_entries(directory, count).await {
                let wanted = children(&entries).filter(|dirent| !this.is_contended(glock_of(dirent)));
                let _ = this.fetch_inodes(directory, wanted.take(count).collect(), BACKGROUND_TIMEOUT).await;
            }

            this.pattern.borrow_mut().in_progress.remove(&directory);
        });
    }

    /// Reads about `count` entries of a directory, unless that would need a glock that the node lacks.
    async fn read_entries(&self, directory: FileId, count: usize) -> Option<Vec<DirEntry>> {
        let read = |view: &dyn BlockView| {
            self.cache.inode(view, directory)?;
            directory::read(view, directory.block(), 0, count)
        };

        for _ in 0..DIRECTORY_READS_MAX {
            let result = self.mount.fs.borrow().with_view(read);
            match result {
                Err(OpError::Missing(blocks)) => self.disk.load(&blocks).await.ok()?,
                result => return result.ok(),
            }
        }

        None
    }

    /// Requests the glocks of these entries, waits up to `timeout` for them, and reads the inodes. Returns whether other tasks may have
    /// run in the meantime.
    async fn fetch_inodes(
        &self,
        directory: FileId,
        entries: Vec<&DirEntry>,
        timeout: Duration,
    ) -> Result<bool, NodeError> {
        // A listing does not wait for exclusive glocks of subdirectories, because the other nodes' cached entries delay those.
        if self.is_removing_tree() && !entries.is_empty() {
            let files = entries.iter().filter(|dirent| dirent.kind != InodeType::Directory);
            for glock in files.map(|dirent| glock_of(dirent)).chain([directory.glock()]) {
                self.request_exclusive(glock);
            }
        }

        let mut missing: Vec<Glock> = entries.iter().map(|dirent| glock_of(dirent)).collect();
        missing.retain(|glock| self.mount.fs.borrow().granted_mode(*glock).is_none());
        for glock in &missing {
            self.glocks.request(*glock, GlockMode::Shared);
        }

        let deadline = self.mount.host.now() + timeout;
        for glock in &missing {
            let is_usable = || self.glocks.peek(*glock, |entry| entry.is_usable);
            self.mount.until_or_deadline(WaitTopic::Glock(*glock), deadline, is_usable).await?;
        }

        let mut blocks = Vec::new();
        for at in entries.iter().map(|dirent| dirent.inum.addr) {
            if let Err(OpError::Missing(more)) =
                self.mount.fs.borrow().with_view(|view| view.block(at, at).map(drop))
            {
                blocks.extend(more);
            }
        }

        self.disk.load(&blocks).await?;
        Ok(!(missing.is_empty() && blocks.is_empty()))
    }

    /// Requests the glocks of `count` files that are likely to be removed next: those listed after `name`, and then those before it.
    fn request_next_removals(&self, directory: FileId, name: &[u8], count: usize) {
        let read = |cookie| {
            self.mount.fs.borrow().with_view(|view| directory::read(view, directory.block(), cookie, count))
        };

        // Skip directory blocks that are not cached.
        let mut entries = read(u64::from(dirents::hash(name)) << 16).unwrap_or_default();
        if entries.len() < count {
            entries.extend(read(0).unwrap_or_default());
        }

        for dirent in entries.iter().filter(|dirent| dirent.kind != InodeType::Directory).take(count) {
            self.request_exclusive(glock_of(dirent));
        }
    }

    fn request_exclusive(&self, glock: Glock) {
        if !self.mount.holds_glock_exclusively(glock) && !self.is_contended(glock) {
            self.glocks.request(glock, GlockMode::Exclusive);
        }
    }

    fn is_contended(&self, glock: Glock) -> bool {
        self.glocks.is_contended(glock, self.mount.host.now())
    }
}

fn glock_of(dirent: &DirEntry) -> Glock {
    Glock::Inode(dirent.inum.addr)
}

fn children(entries: &[DirEntry]) -> impl Iterator<Item = &DirEntry> {
    entries.iter().filter(|dirent| dirent.name != b"." && dirent.name != b"..")
}
