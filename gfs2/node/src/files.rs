//! What users do with files.

use std::cell::Cell;

use block::Bufs;
use gfs2_core::{Change, Glock, Mode, Refused, Step, Stop, Time, View, acl, attributes, files, names, quota};
use gfs2_ondisk::{Dinode, Flags, StatfsChange};

use crate::attempt::Doer;
use crate::content::{Chunk, copy_out};
use crate::known::FileId;
use crate::node::{Atime, Error, Node};
use crate::rights::{Caller, SET_GROUP};

const SET_USER: u32 = 0o4000;
const GROUP_RUNS: u32 = 0o010;
/// Privileges of who runs a file.
const CAPABILITIES: &[u8] = b"security.capability";
const DAY: i64 = 24 * 60 * 60;

/// How content is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writing {
    /// At the file's end, wherever the kernel thinks that is.
    pub appends: bool,
    /// It goes through the kernel's pages.
    pub is_cached: bool,
    /// It comes from pages that were mapped.
    pub is_mapped: bool,
    /// The file loses its set-ID bits.
    pub takes_privileges: bool,
    /// Limits of quotas do not count.
    pub is_privileged: bool,
}

/// What `setattr` changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// All but the size.
    pub settings: files::Settings,
    /// The size.
    pub size: Option<u64>,
    /// A time is another one than now.
    pub names_times: bool,
    /// The file loses its set-ID bits.
    pub takes_privileges: bool,
}

/// Takes from a file that somebody changes what it would give to who runs it; whether its mode is another one.
fn take_privileges(change: &mut Change<'_>, inode: &Dinode, with_bits: bool) -> Step<bool> {
    let at = inode.inum.addr;
    if inode.attributes != 0 && !inode.is_directory() {
        match attributes::remove(change, at, CAPABILITIES) {
            Err(Stop::Refused(_)) => {}
            removed => removed?,
        }
    }
    let bits = if inode.mode & GROUP_RUNS != 0 { SET_USER | SET_GROUP } else { SET_USER };
    let loses = with_bits && inode.mode & bits != 0 && !inode.is_directory();
    if loses {
        files::set(change, at, &files::Settings { mode: Some(inode.mode & !bits), ..Default::default() })?;
    }
    Ok(loses)
}

impl Node {
    /// What a file is.
    pub async fn stat(&self, file: FileId) -> Result<Dinode, Error> {
        self.look(|view| self.inode(view, file)).await
    }

    /// Blocks and inodes, as far as other nodes have told of theirs.
    pub async fn statfs(&self) -> Result<StatfsChange, Error> {
        self.look(quota::statfs).await
    }

    /// Where a symbolic link leads.
    pub async fn read_link(&self, file: FileId) -> Result<Vec<u8>, Error> {
        self.look(|view| self.inode(view, file).and_then(|_| files::read_link(view, file.block()))).await
    }

    /// Notes an access where that costs no other node its glock, and no wait.
    pub(crate) fn accessed(&self, file: FileId) {
        let (now, (atime, of_directories)) = (self.host.time(), self.atime.get());
        if atime == Atime::Never || self.settings.is_read_only || !self.has_alone(file.glock()) {
            return;
        }
        let Ok(inode) = self.fs.borrow().look(|view| self.inode(view, file)) else { return };
        if inode.is_directory() && of_directories == Atime::Never {
            return;
        }
        let last = Time(inode.atime, inode.atime_ns);
        let newest = Time(inode.mtime, inode.mtime_ns).max(Time(inode.ctime, inode.ctime_ns));
        let is_old = atime == Atime::Always || last <= newest || now.0.saturating_sub(last.0) >= DAY;
        let note = |change: &mut Change<'_>| names::accessed(change, file.block());
        if is_old && !inode.has(Flags::NO_ATIME) && self.fs.borrow_mut().change(now, note).is_ok() {
            self.changed();
        }
    }

    /// Pages of a file that can be mapped and written to may be dirty at any time: the kernel has them only under an exclusive glock.
    fn mapped(&self, view: &dyn View, file: FileId) -> Step<()> {
        let lacks = view.file_system().right(file.glock()) != Some(Mode::Exclusive);
        if lacks && self.known(file, |known| known.mappers > 0) == Some(true) {
            return Err(Stop::Lock(file.glock(), Mode::Exclusive));
        }
        Ok(())
    }

    /// Opens a file; with `maps` so that it can be mapped and written to. It stays, whoever removes it, until [`Node::release`].
    pub async fn open(&self, file: FileId, maps: bool) -> Result<Dinode, Error> {
        let opened = self.look(|view| {
            let has_pages = self.known(file, |known| known.has_pages || !known.held.is_empty()) == Some(true);
            if maps && has_pages && view.file_system().right(file.glock()) != Some(Mode::Exclusive) {
                return Err(Stop::Lock(file.glock(), Mode::Exclusive));
            }
            let inode = self.inode(view, file)?;
            // Its name was lent to the kernel before another node removed it: the kernel looks again.
            let is_late = inode.links == 0
                && self.known(file, |known| known.may_reopen || known.opens > 0) != Some(true);
            if is_late { Err(Refused::Stale.into()) } else { Ok(inode) }
        });
        let inode = opened.await?;
        if self.may_be_misnamed(file) {
            return Err(Refused::Stale.into());
        }
        self.opened(file, maps);
        Ok(inode)
    }

    /// The same for a file that was just made.
    pub fn opened(&self, file: FileId, maps: bool) {
        self.known(file, |known| {
            (known.opens, known.mappers) = (known.opens + 1, known.mappers + u32::from(maps));
        });
    }

    /// Closes what was opened that way.
    pub fn release(&self, file: FileId, maps: bool) {
        let left = self.known(file, |known| {
            known.opens = known.opens.saturating_sub(1);
            known.mappers = known.mappers.saturating_sub(maps.into());
            known.opens
        });
        if left == Some(0) {
            self.closed(file);
        }
    }

    /// Up to `len` bytes; with `is_cached` for the kernel's pages. They are handed on before anything is awaited.
    pub async fn read(
        &self,
        file: FileId,
        offset: u64,
        len: u64,
        is_cached: bool,
    ) -> Result<Vec<Chunk>, Error> {
        let work = async {
            let pieces = self.look(|view| {
                if is_cached {
                    self.mapped(view, file)?;
                }
                self.inode(view, file)?;
                files::read(view, file.block(), offset, len)
            });
            let pieces = pieces.await?;
            self.accessed(file);
            self.fetch(pieces).await
        };
        if is_cached {
            self.with_pages(file, offset..offset.saturating_add(len), work).await
        } else {
            work.await
        }
    }

    /// Writes; how many bytes, which are fewer where there is no room for more.
    pub async fn write(&self, file: FileId, offset: u64, data: Bufs, how: Writing) -> Result<usize, Error> {
        let len: usize = data.iter().map(|buf| buf.len()).sum();
        let (end, work) = (offset.saturating_add(len as u64), self.write_all(file, offset, data, how));
        let written = match how {
            // Who launders is waited for; any other write leaves its last page locked.
            Writing { is_mapped: true, .. }
                if self.peek(file.glock(), |e| e.held == Some(Mode::Exclusive)) =>
            {
                work.await
            }
            Writing { is_mapped: true, .. } => self.with_pages(file, offset..end, work).await,
            Writing { is_cached: true, .. } => self.with_pages(file, end.saturating_sub(1)..end, work).await,
            _ => work.await,
        };
        let (written, is_sync) = written?;
        // Its page has content by now: a glock that goes meanwhile has to wait for it.
        if is_sync {
            self.commit().await?;
        }
        Ok(written)
    }

    /// Also whether the file asks for a commit.
    async fn write_all(
        &self,
        file: FileId,
        offset: u64,
        mut data: Bufs,
        how: Writing,
    ) -> Result<(usize, bool), Error> {
        let launders = how.is_mapped.then(|| file.glock());
        let doer = Doer { is_privileged: how.is_privileged || how.is_mapped, launders, ..Doer::default() };
        let len: usize = data.iter().map(|buf| buf.len()).sum();
        let (mut done, mut most, mut commits) = (0, len, false);
        while done < len {
            let (lost_bits, is_elsewhere) = (Cell::new(false), Cell::new(false));
            let step = self.begin(doer, |change| {
                let inode = self.inode(change, file)?;
                let meant = offset.saturating_add(done as u64);
                let at = if how.appends { inode.size } else { meant };
                is_elsewhere.set(at != meant);
                lost_bits.set(!how.is_mapped && take_privileges(change, &inode, how.takes_privileges)?);
                let first = |len| {
                    let mut bytes = vec![0; len];
                    copy_out(&data, 0, &mut bytes);
                    bytes
                };
                let written = files::write_from(change, file.block(), at, most.min(len - done), first)?;
                Ok((written, at + written as u64 > inode.size, inode.has(Flags::SYNC)))
            });
            let ((written, grows, is_sync), puts, moves) = match step.await {
                Err(Error::Refused(Refused::NoSpace | Refused::Quota)) if most > self.sector as usize => {
                    most = (most / 2).next_multiple_of(self.sector as usize);
                    continue;
                }
                Err(Error::Refused(_)) if done > 0 => break,
                step => step?,
            };
            if grows || moves || puts.is_empty() {
                self.reshaped();
            }
            self.put(puts, &mut data, moves || grows).await?;
            if lost_bits.get() {
                self.host.forget_attributes(file);
            }
            // Between two steps, another node may have written over the first one.
            if how.is_cached && (is_elsewhere.get() || done > 0 && self.is_shared()) {
                self.pass_all(file);
            }
            commits |= is_sync;
            let mut gone = written;
            data.retain(|buf| {
                let now = gone.min(buf.len());
                buf.advance(now);
                gone -= now;
                !buf.is_empty()
            });
            done += written;
        }
        Ok((done, commits))
    }

    /// Changes what a file says of itself, and its size.
    pub async fn set(&self, file: FileId, changes: &Changes, caller: &dyn Caller) -> Result<Dinode, Error> {
        let (at, doer) = (file.block(), Doer { is_privileged: caller.uid() == 0, ..Doer::default() });
        let has_new_owner = Cell::new(false);
        let is_done = self.change(doer, |change| {
            let inode = self.inode(change, file)?;
            let settings = &self.judge(caller, &inode, changes)?;
            let is_given = settings.uid.is_some() || settings.gid.is_some();
            if inode.has(Flags::APPEND_ONLY) && (is_given || settings.mode.is_some() || changes.names_times) {
                return Err(Refused::Immutable.into());
            }
            if is_given || changes.size.is_some() || changes.takes_privileges {
                take_privileges(change, &inode, changes.takes_privileges)?;
            }
            let is_done = changes.size.map_or(Ok(true), |size| files::truncate(change, at, size))?;
            let set = files::set(change, at, settings)?;
            has_new_owner.set((set.uid, set.gid) != (inode.uid, inode.gid) && !inode.is_directory());
            if settings.mode.is_some() && self.settings.has_acls {
                acl::follow_mode(change, at)?;
            }
            Ok(is_done)
        });
        if !is_done.await? {
            self.go_on(doer, at, None).await?;
        }
        if has_new_owner.get() {
            self.owner_is_known(file).await?;
        }
        self.stat(file).await
    }

    /// Gives blocks to a range, as fallocate(2) does.
    pub async fn allocate(
        &self,
        file: FileId,
        (offset, len): (u64, u64),
        keeps_size: bool,
        uid: u32,
    ) -> Result<(), Error> {
        let (doer, end) = (Doer { is_privileged: uid == 0, ..Doer::default() }, offset.saturating_add(len));
        let mut next = Some(offset);
        while let Some(from) = next {
            let step = self.change(doer, |change| {
                self.inode(change, file)?;
                files::allocate(change, file.block(), from, end - from, keeps_size)
            });
            next = step.await?;
        }
        Ok(())
    }

    /// Makes a hole of a range.
    pub async fn punch(&self, file: FileId, offset: u64, len: u64) -> Result<(), Error> {
        let punch = |change: &mut Change<'_>| {
            self.inode(change, file)?;
            files::punch(change, file.block(), offset, len)
        };
        self.until_done(Doer::default(), punch).await
    }

    /// Where the next data are, or the next hole.
    pub async fn seek(&self, file: FileId, offset: u64, is_data: bool) -> Result<Option<u64>, Error> {
        self.look(|view| {
            self.inode(view, file).and_then(|_| files::seek(view, file.block(), offset, is_data))
        })
        .await
    }

    /// Changes the flags that chattr(1) does.
    pub async fn set_flags(&self, file: FileId, flags: u32, caller: &dyn Caller) -> Result<(), Error> {
        let set = |change: &mut Change<'_>| {
            self.as_owner(caller, &self.inode(change, file)?)?;
            files::set_flags(change, file.block(), flags)
        };
        self.change(Doer::default(), set).await
    }

    /// Returns when a file is on the medium. What other nodes did to it is, since they gave up its glock.
    pub async fn sync(&self, file: FileId, is_content: bool) -> Result<(), Error> {
        let (dirtied, done) = {
            let fs = self.fs.borrow();
            (fs.dirtied(Glock::Inode(file.block())), fs.done())
        };
        match is_content {
            _ if self.is_shared() && dirtied <= done => self.alive(),
            true => self.commit_content().await,
            false => self.commit().await,
        }
    }
}
