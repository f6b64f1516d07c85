//! What the kernel keeps of files and names, and how it is made to forget that before a glock goes.
//!
//! Attributes are forgotten at once. Pages are forgotten by a call that waits for each locked one; and a page stays locked while its request
//! waits for the next turn with the glock. Such a page has nothing old in it, so another call goes around it. Names cannot be taken back without
//! the directory's lock in the kernel, which is held by who waits for its glock: they are lent for a short time, and that is waited out.

use std::ops::Range;
use std::time::Duration;

use gfs2_core::{Glock, Mode};
use gfs2_ondisk::Dinode;

use crate::known::FileId;
use crate::node::{Error, Node};
use crate::rules::{Rule, holds};
use crate::tasks::Topic;

/// For how long the kernel may go by a name.
const LEASE: Duration = Duration::from_millis(25);
/// It counts in ticks: so long after a call has returned, the names that it was lent are over.
pub(crate) const LEASE_OVER: Duration = Duration::from_millis(50);
/// It counts from when the asking process runs again, which may be so much later.
const LATE: Duration = Duration::from_secs(1);
/// Until pages are forgotten once more, around those that are locked.
const STUCK: Duration = Duration::from_millis(2);
/// Times that the kernel may say that it does not know a file which it was told of.
const UNKNOWN_MAX: u32 = 500;
const PAGE: u64 = 4096;
const ALL: Range<u64> = 0..u64::MAX;

/// The parts of `bytes` outside of these ranges.
fn around(bytes: &Range<u64>, mut held: Vec<Range<u64>>) -> Vec<Range<u64>> {
    held.sort_by_key(|range| range.start);
    let (mut free, mut next) = (Vec::new(), bytes.start);
    for range in held {
        free.push(next..range.start.min(bytes.end));
        next = next.max(range.end);
    }
    free.push(next..bytes.end);
    free.retain(|range| !range.is_empty());
    free
}

/// The whole pages that contain these bytes.
fn pages_of(bytes: Range<u64>) -> Range<u64> {
    bytes.start / PAGE * PAGE..bytes.end.checked_next_multiple_of(PAGE).unwrap_or(u64::MAX)
}

impl Node {
    /// For how long a name that was just found in that directory is good. With it the kernel goes by the owner that the lookup told of, without a
    /// question, when it decides on chmod(2) and the sticky bit. A directory's own glock stands for that; a file's does not, or whoever wrote to a
    /// file that another node had looked at would wait: see [`Node::owner_is_known`].
    pub(crate) fn lease(&self, directory: FileId, inode: &Dinode) -> Option<Duration> {
        let now = self.is_shared().then(|| self.host.now())?;
        let of_owner = if inode.is_directory() { Glock::Inode(inode.inum.addr) } else { Glock::Owners };
        let glocks = [directory.glock(), of_owner];
        if glocks.into_iter().any(|glock| self.is_contended(glock, now))
            || !self.request(of_owner, Mode::Shared)
        {
            return Some(Duration::ZERO);
        }
        glocks.into_iter().for_each(|glock| self.entry(glock, |entry| entry.leased = now + LATE));
        Some(LEASE)
    }

    /// The kernel takes the time for which a name is good along to where it is moved.
    pub(crate) fn move_leases(&self, from: FileId, to: FileId) {
        if self.is_shared() {
            let (leased, soon) =
                (self.peek(from.glock(), |entry| entry.leased), self.host.now() + LEASE_OVER);
            self.entry(to.glock(), |entry| {
                entry.leased =
                    entry.leased.max(if entry.wanted.is_some() { leased.min(soon) } else { leased });
            });
        }
    }

    /// Whether the kernel may have come to a file by a name that another node has changed: its time began when a process ran again that was kept
    /// from running. Said once, and not of a name that is looked up after that: none is lent then.
    pub(crate) fn may_be_misnamed(&self, file: FileId) -> bool {
        let Some(Some((directory, since))) = self.known(file, |known| known.lent) else { return false };
        let has_moved = self.peek(directory, |entry| entry.moves.0 > 0 && entry.moves.1 >= since);
        let may_be = has_moved && self.host.now() < since + LATE;
        self.known(file, |known| known.lent.take_if(|_| may_be));
        may_be
    }

    /// Returns when no other node's kernel goes by the owner that a file has had until now: once names are over that were lent before its glock
    /// came, or once no other node lends any. So the first of many changes waits for a moment, and none for a node that is lost.
    pub(crate) async fn owner_is_known(&self, file: FileId) -> Result<(), Error> {
        let is_private = self.known(file, |known| known.is_private) == Some(true);
        let over = self.peek(file.glock(), |entry| entry.since) + LEASE_OVER;
        if self.is_shared() && !is_private && self.host.now() < over && holds(Rule::AwaitOwner) {
            self.before(Topic::Glock(Glock::Owners), over, || self.request(Glock::Owners, Mode::Exclusive))
                .await?;
        }
        Ok(())
    }

    /// Does a request for which the kernel may have locked the pages of these bytes.
    pub(crate) async fn with_pages<T>(
        &self,
        file: FileId,
        bytes: Range<u64>,
        work: impl Future<Output = T>,
    ) -> T {
        let (number, pages) = (self.number(), pages_of(bytes));
        self.known(file, |known| known.held.push((number, pages)));
        let value = work.await;
        self.known(file, |known| {
            known.held.retain(|(other, _)| *other != number);
            known.has_pages = true;
        });
        value
    }

    /// Has the kernel forget pages; the number by which that is told.
    pub(crate) fn pass(&self, file: FileId, ranges: Vec<Range<u64>>) -> u64 {
        let number = self.number();
        self.files.borrow_mut().passes.insert(number, file);
        self.host.forget_pages(number, file, ranges);
        number
    }

    /// The same for all pages of a file, and nobody waits for it.
    pub(crate) fn pass_all(&self, file: FileId) -> u64 {
        self.pass(file, std::iter::once(ALL).collect())
    }

    pub(crate) fn forgotten(&self, number: u64) {
        if let Some(file) = self.files.borrow_mut().passes.remove(&number) {
            self.tasks.wake(Topic::Glock(file.glock()));
        }
    }

    /// Lets the kernel keep nothing of the inode in that block that needs more than `to`.
    pub(crate) async fn empty_kernel(&self, at: u64, to: Option<Mode>) -> Result<(), Error> {
        let glock = Glock::Inode(at);
        let files = self.files.borrow().at(at);
        for file in files.into_iter().filter(|_| holds(Rule::ForgetPages)) {
            self.known(file, |known| known.is_private = false);
            // A page that is mapped is written to without a word to the file system.
            let may_be_dirty = self.known(file, |known| known.mappers > 0) == Some(true);
            if to.is_none() || may_be_dirty {
                self.entry(glock, |entry| entry.launders = entry.held == Some(Mode::Exclusive));
                self.tasks.wake(Topic::Glock(glock));
                let emptied = self.empty_pages(file).await;
                self.entry(glock, |entry| entry.launders = false);
                emptied?;
                self.content_done().await?;
            }
            // The answer that tells it of the file may still be on its way to who asked.
            for _ in (0..UNKNOWN_MAX).filter(|_| to.is_none()) {
                if self.known(file, |_| ()).is_none() || self.host.forget_attributes(file) {
                    break;
                }
                self.sleep(STUCK).await?;
            }
        }
        Ok(())
    }

    async fn empty_pages(&self, file: FileId) -> Result<(), Error> {
        if self.known(file, |known| std::mem::take(&mut known.has_pages)) != Some(true) {
            return Ok(());
        }
        self.files.borrow_mut().unbacked.remove(&file);
        self.drop_pages(file).await
    }

    /// The node's lease has expired, so another node may soon write without asking for glocks. The kernel drops its pages; a read or a
    /// fault then waits as every request does. Attributes need nothing, because they are never valid beyond the lease.
    pub fn lease_expired(&self) {
        for file in self.files_where(|known| known.has_pages) {
            // This fails only if the mount ends, which drops the pages too.
            self.start(async move |node| _ = node.drop_pages(file).await);
        }
    }

    /// Has the kernel write and drop all pages of a file, except those that it has locked for requests.
    pub(crate) async fn drop_pages(&self, file: FileId) -> Result<(), Error> {
        self.drop_range(file, ALL).await
    }

    /// The same for the pages of these bytes.
    pub(crate) async fn drop_range(&self, file: FileId, bytes: Range<u64>) -> Result<(), Error> {
        let bytes = pages_of(bytes);
        let (mut passes, mut passed) = (vec![self.pass(file, vec![bytes.clone()])], Vec::new());
        loop {
            let is_over = || passes.iter().any(|pass| !self.files.borrow().passes.contains_key(pass));
            if self.before(Topic::Glock(file.glock()), self.host.now() + STUCK, is_over).await? {
                return Ok(());
            }
            let held = self.known(file, |known| known.held.clone()).unwrap_or_default();
            if held.iter().any(|one| !passed.contains(one)) && holds(Rule::PassHeldPages) {
                passes.push(
                    self.pass(file, around(&bytes, held.iter().map(|(_, pages)| pages.clone()).collect())),
                );
                passed = held;
            }
        }
    }
}
