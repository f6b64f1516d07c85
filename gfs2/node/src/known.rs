//! The files that the kernel knows. It names them by numbers that come from the disk, and goes on doing so after another node has freed them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use base::Mono;
use gfs2_core::{Glock, Reading, Refused, Step, Stop, View, orphans};
use gfs2_ondisk::{Dinode, Flags, Inum};

use crate::attempt::Doer;
use crate::host::Level;
use crate::node::Node;
use crate::tasks::Topic;

/// Names a file, on all nodes and across mounts: its dinode's block, and 16 bits of its formal number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

impl FileId {
    /// That of an inode.
    pub fn of(inum: Inum) -> FileId {
        FileId(inum.addr << 16 | inum.formal & 0xffff)
    }

    /// Its dinode's block.
    pub fn block(self) -> u64 {
        self.0 >> 16
    }

    /// Its inode's glock.
    pub fn glock(self) -> Glock {
        Glock::Inode(self.block())
    }
}

/// A file that the kernel knows once more, until [`Node::forget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// What it is, until the kernel is told to forget that.
    pub inode: Dinode,
    /// For how long its name is good; none: for ever.
    pub lease: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct Known {
    pub lookups: u64,
    /// The era of its glock in which it was seen to be there.
    pub checked: Option<u64>,
    /// It is not.
    pub is_gone: bool,
    /// It may have no name.
    pub is_orphan: bool,
    /// This node took its last name and has had its glock since: nobody has begun to free it.
    pub may_reopen: bool,
    /// Nobody else can have it open: this node made it, and has had its glock since.
    pub is_private: bool,
    /// The directory by a name of which the kernel was last lent it, and when.
    pub lent: Option<(Glock, Mono)>,
    pub opens: u32,
    /// Those of them that can be mapped and written to.
    pub mappers: u32,
    /// The kernel may have some.
    pub has_pages: bool,
    /// Pages that it has locked for requests, by the numbers of these.
    pub held: Vec<(u64, Range<u64>)>,
}

#[derive(Debug, Default)]
pub(crate) struct Files {
    pub known: BTreeMap<FileId, Known>,
    /// Files whose pages the kernel is forgetting, by the numbers of these passes.
    pub passes: BTreeMap<u64, FileId>,
}

impl Files {
    /// All that are, or were, in a block.
    pub fn at(&self, at: u64) -> Vec<FileId> {
        self.known.range(FileId(at << 16)..=FileId(at << 16 | 0xffff)).map(|(file, _)| *file).collect()
    }
}

impl Node {
    /// The root directory, which is always known.
    pub fn root(&self) -> FileId {
        FileId::of(self.fs.borrow().system().superblock.root)
    }

    /// Changes what is noted of a file, if it is known.
    pub(crate) fn known<T>(&self, file: FileId, change: impl FnOnce(&mut Known) -> T) -> Option<T> {
        self.files.borrow_mut().known.get_mut(&file).map(change)
    }

    /// The inode of a file, where that is still there. It comes first in each operation: a freed dinode looks as before.
    pub(crate) fn inode(&self, view: &dyn View, file: FileId) -> Step<Dinode> {
        let (fs, at) = (view.file_system(), file.block());
        let stale = Stop::Refused(Refused::Stale);
        let (checked, is_gone) = self.known(file, |known| (known.checked, known.is_gone)).unwrap_or_default();
        if is_gone || checked.is_none() && at >= fs.system().blocks {
            return Err(stale);
        }
        if fs.right(file.glock()).is_none() {
            return Err(Stop::Lock(file.glock(), view.wants()));
        }
        let era = fs.era(file.glock());
        if checked == Some(era) || file == FileId::of(fs.system().superblock.root) {
            return view.inode(at);
        }
        let inode = if orphans::is_inode(&Reading(view), at)? { Some(view.inode(at)?) } else { None };
        let inode = inode.filter(|inode| FileId::of(inode.inum) == file && !inode.has(Flags::SYSTEM));
        self.known(file, |known| (known.checked, known.is_gone) = (Some(era), inode.is_none()));
        inode.ok_or(stale)
    }

    /// The kernel is about to hear of an inode whose glock this node has.
    pub(crate) fn meet(&self, inode: Dinode, lease: Option<Duration>) -> Found {
        let file = FileId::of(inode.inum);
        let era = self.fs.borrow().era(file.glock());
        let mut files = self.files.borrow_mut();
        let known = files.known.entry(file).or_default();
        if inode.has(Flags::TRUNCATING) && known.checked != Some(era) && !self.settings.is_read_only {
            self.resume_truncate(file);
        }
        (known.lookups, known.checked, known.is_gone) = (known.lookups + 1, Some(era), false);
        Found { inode, lease }
    }

    /// Finishes a truncate that a crash interrupted, in the background. An unmount waits for it, as for orphans.
    fn resume_truncate(&self, file: FileId) {
        let freeing = &self.orphans.freeing;
        freeing.set(freeing.get() + 1);
        self.start(async move |node| {
            let step = |change: &mut gfs2_core::Change<'_>| match node.inode(change, file) {
                Err(Stop::Refused(Refused::Stale)) => Ok(true),
                inode => inode.and_then(|_| gfs2_core::files::go_on(change, file.block())),
            };
            let finished = node.until_done(Doer { is_heir: true, ..Doer::OWN }, step).await;
            if let (Err(e), Ok(())) = (finished, node.alive()) {
                node.log(Level::Warning, format!("cannot finish truncating inode {}: {e}", file.block()));
            }
            node.orphans.freeing.set(node.orphans.freeing.get() - 1);
            node.tasks.wake(Topic::Orphans);
        });
    }

    /// Whether the kernel knows a file.
    pub fn is_known(&self, file: FileId) -> bool {
        self.known(file, |_| ()).is_some()
    }

    /// The kernel forgets so many of the times that it found a file.
    pub fn forget(&self, file: FileId, lookups: u64) {
        let is_over = self.known(file, |known| {
            known.lookups = known.lookups.saturating_sub(lookups);
            known.lookups == 0
        });
        if is_over != Some(true) || file == self.root() {
            return;
        }
        let known = self.files.borrow_mut().known.remove(&file);
        if let Some(known) = known.filter(|known| known.is_orphan && !known.is_gone) {
            self.orphan(file, known.is_private);
        }
    }
}
