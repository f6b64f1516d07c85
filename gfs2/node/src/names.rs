//! What users do with names.

use std::time::Duration;

use base::Mono;
use gfs2_core::directory::{self, Named};
use gfs2_core::names::{self, New, Taken};
use gfs2_core::{Change, Glock, Mode, Refused, Step, Stop, View, acl};
use gfs2_ondisk::{Dinode, Fault, Inum, Type, dirents};

use crate::attempt::Doer;
use crate::known::{FileId, Found};
use crate::node::{Error, Node};
use crate::rules::{Rule, holds};
use crate::tasks::Topic;

/// How long a listing waits for the glocks of its files. Who wants more of one that did not come asks for it.
const LISTED: Duration = Duration::from_millis(20);
const SET_USER: u32 = 0o4000;
/// Removals with no longer a pause between them are taken for those of a whole directory, once there are so many.
const STREAK: Duration = Duration::from_millis(100);
const STREAK_MIN: usize = 8;
/// Glocks that are asked for ahead of them at a time.
const AHEAD_MAX: usize = 1024;

/// Names that were removed one after the other, and when the last one was.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Streak(usize, Mono);

/// What is to be made, and by whom.
#[derive(Clone, Debug, Default)]
pub struct Making {
    /// What it is to be; the owner is who asks.
    pub new: New,
    /// Permissions that it does not get, unless an ACL decides.
    pub umask: u32,
}

/// A name of a directory, with its inode where that was at hand.
pub type Listed = (Named, Option<Dinode>);

/// The inode that a directory names.
fn named(view: &dyn View, directory: u64, inum: Inum) -> Step<Dinode> {
    let inode = view.inode(inum.addr)?;
    let (field, right) = ("de_inum.no_formal_ino", "has to be that of the inode");
    let fault = || Fault { block: directory, field, found: inum.formal, right: right.into() };
    if inode.inum == inum { Ok(inode) } else { Err(fault().into()) }
}

fn by(uid: u32) -> Doer {
    Doer { is_privileged: uid == 0, ..Doer::default() }
}

impl Node {
    /// What a name stands for. `.` finds a file by its number alone, as handles of NFS have it.
    pub async fn lookup(&self, directory: FileId, name: &[u8]) -> Result<Option<Found>, Error> {
        let found = self.look(|view| {
            let parent = self.inode(view, directory)?;
            if name == b"." {
                let is_known = self.known(directory, |_| ()).is_some();
                return if parent.links > 0 || is_known {
                    Ok(Some(parent))
                } else {
                    Err(Refused::Stale.into())
                };
            }
            let found = directory::lookup(view, directory.block(), name)?;
            found.map(|(inum, _)| named(view, directory.block(), inum)).transpose()
        });
        Ok(found.await?.map(|inode| self.listed(directory, inode)))
    }

    /// Makes a file, a directory, a link or a special file.
    pub async fn create(&self, directory: FileId, name: &[u8], making: &Making) -> Result<Found, Error> {
        let made = self.change(by(making.new.uid), |change| {
            let (parent, mut new) = (self.inode(change, directory)?, making.new.clone());
            if self.settings.is_suiddir && parent.mode & SET_USER != 0 && parent.uid != 0 {
                let is_directory = gfs2_ondisk::Type::of(new.mode) == Some(gfs2_ondisk::Type::Directory);
                let loses = if parent.uid == new.uid { 0 } else { 0o7111 };
                new.mode = if is_directory { new.mode | SET_USER } else { new.mode & !loses };
                new.uid = parent.uid;
            }
            if self.settings.has_acls {
                return acl::create(change, directory.block(), name, &new, making.umask);
            }
            names::create(change, directory.block(), name, &New { mode: new.mode & !making.umask, ..new })
        });
        let found = self.listed(directory, made.await?);
        self.known(FileId::of(found.inode.inum), |known| known.is_private = true);
        self.answer_with(found).await
    }

    /// Gives a file another name.
    pub async fn link(&self, directory: FileId, name: &[u8], file: FileId, uid: u32) -> Result<Found, Error> {
        let linked = self.change(by(uid), |change| {
            self.inode(change, directory)?;
            self.inode(change, file)?;
            names::link(change, directory.block(), name, file.block())
        });
        self.answer_with(self.listed(directory, linked.await?)).await
    }

    /// After each change of names.
    async fn named_for_good(&self) -> Result<(), Error> {
        if self.settings.is_dirsync { self.commit().await } else { Ok(()) }
    }

    /// The same for a new name. Its glocks may go during a commit: the kernel is told what is so afterwards, and is not lent the name.
    async fn answer_with(&self, found: Found) -> Result<Found, Error> {
        if !self.settings.is_dirsync {
            return Ok(found);
        }
        let file = FileId::of(found.inode.inum);
        let inode = async { self.commit().await.and(self.stat(file).await) };
        let inode = inode.await.inspect_err(|_| self.forget(file, 1))?;
        self.report(&inode);
        Ok(Found { inode, lease: found.lease.map(|_| Duration::ZERO) })
    }

    /// Runs an operation by which an inode may lose its last name.
    async fn unname(
        &self,
        uid: u32,
        operation: impl Fn(&mut Change<'_>) -> Step<Option<u64>>,
    ) -> Result<(), Error> {
        self.room_for_orphans().await?;
        let gone = self.change(by(uid), |change| operation(change)?.map(|at| change.inode(at)).transpose());
        if let Some(file) = gone.await?.map(|inode| FileId::of(inode.inum))
            && self.known(file, |known| (known.is_orphan, known.may_reopen) = (true, true)).is_none()
        {
            self.orphan(file, false);
        }
        self.named_for_good().await
    }

    /// Removes a name: with `is_directory` that of an empty directory, else any other.
    pub async fn remove(&self, directory: FileId, name: &[u8], is_directory: bool) -> Result<(), Error> {
        let remove = |change: &mut Change<'_>| {
            self.inode(change, directory)?;
            names::remove(change, directory.block(), name, is_directory)
        };
        let (Streak(count, last), began) = (self.streak.get(), self.host.now());
        let (count, requests) =
            (if began.since(last) < STREAK { count + 1 } else { 1 }, self.counts.borrow().requests);
        self.unname(0, remove).await?;
        self.streak.set(Streak(count, self.host.now()));
        if count >= STREAK_MIN && self.counts.borrow().requests != requests {
            self.ask_ahead(directory, name, count.min(AHEAD_MAX));
        }
        Ok(())
    }

    /// Asks for the glocks of so many files that are listed behind `name`, or else before it: they are about to be removed.
    fn ask_ahead(&self, directory: FileId, name: &[u8], count: usize) {
        let read =
            |cookie| self.fs.borrow().look(|view| directory::read(view, directory.block(), cookie, count));
        // What is not in memory is left to its turn.
        let mut names = read(u64::from(dirents::hash(name)) << 16).unwrap_or_default();
        if names.len() < count {
            names.extend(read(0).unwrap_or_default());
        }
        let (now, files) = (self.host.now(), names.iter().filter(|one| one.kind != Type::Directory));
        for glock in files.take(count).map(|one| Glock::Inode(one.inum.addr)) {
            if !self.is_contended(glock, now) {
                self.request(glock, Mode::Exclusive);
            }
        }
        self.shrink();
    }

    /// Renames, at one moment for all nodes.
    pub async fn rename(
        &self,
        (from, old): (FileId, &[u8]),
        (to, new): (FileId, &[u8]),
        taken: Taken,
        uid: u32,
    ) -> Result<(), Error> {
        let rename = |change: &mut Change<'_>| {
            self.inode(change, from)?;
            self.inode(change, to)?;
            let gone = names::rename(change, (from.block(), old), (to.block(), new), taken)?;
            if holds(Rule::MoveLeases) {
                self.move_leases(from, to);
            }
            if taken == Taken::Exchange {
                self.move_leases(to, from);
            }
            Ok(gone)
        };
        self.unname(uid, rename).await
    }

    /// Names behind `cookie`: `wanted`, a few more, or fewer at the end. With `plus`, glocks and blocks of their inodes are fetched together.
    /// Who tells the kernel of one of these calls [`Node::listed`] at once.
    pub async fn list(
        &self,
        directory: FileId,
        cookie: u64,
        wanted: usize,
        plus: bool,
    ) -> Result<Vec<Listed>, Error> {
        let read = |view: &dyn View| {
            self.inode(view, directory)?;
            directory::read(view, directory.block(), cookie, wanted)
        };
        let mut names = self.look(read).await?;
        if plus && self.gather(&names).await? {
            names = self.look(read).await?;
        }
        let fs = self.fs.borrow();
        let inode = |one: &Named| fs.look(|view| named(view, directory.block(), one.inum)).ok();
        let is_own = |one: &Named| plus && one.name != b"." && one.name != b"..";
        Ok(names
            .into_iter()
            .map(|one| (is_own(&one).then(|| inode(&one)).flatten(), one))
            .map(|(i, n)| (n, i))
            .collect())
    }

    /// The kernel is about to hear of an inode by a name in that directory.
    pub fn listed(&self, directory: FileId, inode: Dinode) -> Found {
        let found = self.meet(inode, self.lease(directory, &inode));
        let lent = (found.lease > Some(Duration::ZERO)).then(|| (directory.glock(), self.host.now()));
        self.known(FileId::of(inode.inum), |known| known.lent = lent);
        found
    }

    /// Fetches the inodes of names; whether anything else may have run meanwhile.
    async fn gather(&self, names: &[Named]) -> Result<bool, Error> {
        let inodes = || names.iter().filter(|one| one.name != b"..").map(|one| one.inum.addr);
        let lacks = |at: &u64| self.fs.borrow().right(Glock::Inode(*at)).is_none();
        let asked: Vec<Glock> = inodes().filter(lacks).map(Glock::Inode).collect();
        asked.iter().for_each(|glock| _ = self.request(*glock, Mode::Shared));
        let limit = self.host.now() + LISTED;
        for glock in &asked {
            self.before(Topic::Glock(*glock), limit, || self.peek(*glock, |entry| entry.is_usable)).await?;
        }
        self.shrink();
        let missing =
            inodes().filter_map(|at| match self.fs.borrow().look(|view| view.block(at, at).map(drop)) {
                Err(Stop::Missing(blocks)) => Some(blocks),
                _ => None,
            });
        let missing: Vec<_> = missing.flatten().collect();
        self.load(&missing).await?;
        Ok(!(asked.is_empty() && missing.is_empty()))
    }
}
