//! The retry loop that fetches whatever an operation of gfs2/core lacks, and then runs the operation again.

use std::time::Duration;

use gfs2_core::{Change, FileSystem, Glock, Mode, Put, Refused, Step, Stop, View, files};
use gfs2_ondisk::Fault;

use crate::glocks::Pins;
use crate::host::Level;
use crate::node::{Error, Node, SUSPENDED};
use crate::tasks::{Fate, Topic};

/// How often an operation may find no journal or disk space, despite a checkpoint each time, before it fails with ENOSPC.
const ROOM_TRIES_MAX: u32 = 16;
/// How often one operation may be retried for missing blocks. On a corrupt disk, two inodes that share a block could evict it
/// from each other forever.
const READS_MAX: u32 = 1 << 17;
/// How long an owner without a limit waits for the quota file, whose glock may be held by a node that is not fenced yet.
const QUOTA_FILE_TIMEOUT: Duration = Duration::from_secs(1);

/// On whose behalf an operation runs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Doer {
    /// The caller is exempt from quota limits.
    pub is_privileged: bool,
    /// The node runs the operation for itself, and other tasks may be waiting for it.
    pub is_own: bool,
    /// The kernel is writing back pages of this glock's file, possibly because the glock is about to be released.
    pub launders: Option<Glock>,
    pub is_change: bool,
    /// The operation cleans up after another node. Corruption that made that node withdraw must not withdraw all others too.
    pub is_heir: bool,
}

impl Doer {
    pub const OWN: Doer =
        Doer { is_privileged: true, is_own: true, launders: None, is_change: true, is_heir: false };
}

/// The state of one operation across its retries.
struct Attempt<'a> {
    doer: Doer,
    pins: Pins<'a>,
    room_tries: u32,
    reads: u32,
    /// The operation has already waited for space that is about to be freed.
    has_looked: bool,
}

impl Node {
    /// Retries an operation until it lacks nothing. No other task runs between the last attempt and the caller's next step.
    pub(crate) async fn attempt<T>(
        &self,
        doer: Doer,
        mut once: impl FnMut(&mut FileSystem) -> Step<T>,
    ) -> Result<T, Error> {
        let mut attempt =
            Attempt { doer, pins: Pins::new(self), room_tries: 0, reads: 0, has_looked: doer.is_own };
        loop {
            self.alive()?;
            if self.is_killed() {
                return Err(Error::Interrupted);
            }
            let mut stop = None;
            if !self.is_suspended() {
                let done = self.laundering(doer.launders, &mut once);
                if doer.is_change {
                    self.ask_for_spares();
                    self.warn_of_quota(done.as_ref().err());
                }
                match done {
                    Ok(value) => {
                        self.fs.borrow_mut().tidy();
                        return Ok(value);
                    }
                    Err(Stop::Refused(refused))
                        if !matches!(refused, Refused::Frozen | Refused::NoSpace | Refused::Quota) =>
                    {
                        return Err(refused.into());
                    }
                    Err(why) => stop = Some(why),
                }
            }
            // Box the slow path. Most operations lack nothing, so their futures stay small.
            Box::pin(self.heed(&mut attempt, stop)).await?;
        }
    }

    /// Fetches what an operation lacks. `None` means that the node has no valid lease.
    async fn heed(&self, attempt: &mut Attempt<'_>, stop: Option<Stop>) -> Result<(), Error> {
        let (doer, pins) = (attempt.doer, &mut attempt.pins);
        let Some(stop) = stop else { return self.sleep(SUSPENDED).await };
        match stop {
            Stop::Missing(blocks) if attempt.reads >= READS_MAX => {
                let (block, right) = (blocks.first().map_or(0, |b| b.1), "has to be one inode's alone");
                Err(self
                    .damaged(doer, Fault { block, field: "a pointer", found: block, right: right.into() }))
            }
            Stop::Missing(blocks) => {
                attempt.reads += 1;
                blocks.first().into_iter().for_each(|(owner, _)| pins.add(*owner));
                self.load(&blocks).await
            }
            Stop::Lock(glock, _) if doer.is_change && !doer.is_own && self.is_timely_quota_glock(glock) => {
                self.await_quota_file(pins, glock).await
            }
            Stop::Lock(glock, mode) => self.acquire(pins, glock, mode, doer.launders).await,
            Stop::Commit if attempt.room_tries >= ROOM_TRIES_MAX => Err(Refused::NoSpace.into()),
            Stop::Commit => {
                attempt.room_tries += 1;
                self.settle_all().await
            }
            Stop::Truncating(at) => self.go_on(doer, at, None).await,
            Stop::Gap(at, until) => self.go_on(doer, at, Some(until)).await,
            Stop::Quotas => self.fold_quotas().await,
            Stop::Refused(Refused::Frozen) => {
                pins.clear();
                self.until(Topic::State, || !self.is_frozen.get() || self.is_killed()).await
            }
            // Removed files may be about to free space, on this node or on another.
            Stop::Refused(Refused::NoSpace | Refused::Quota) if !attempt.has_looked => {
                attempt.has_looked = true;
                pins.clear();
                self.reaped().await?;
                self.fs.borrow_mut().doubt_full_groups();
                Ok(())
            }
            Stop::Refused(refused) => Err(refused.into()),
            Stop::Damaged(fault) => Err(self.damaged(doer, fault)),
        }
    }

    fn is_timely_quota_glock(&self, glock: Glock) -> bool {
        let fs = self.fs.borrow();
        glock == fs.quota_glock() && !fs.is_quota_file_overdue()
    }

    /// Waits for the quota file. After [`QUOTA_FILE_TIMEOUT`], owners that had no limit continue without it until it is granted.
    async fn await_quota_file(&self, pins: &mut Pins<'_>, glock: Glock) -> Result<(), Error> {
        let deadline = self.host.now() + QUOTA_FILE_TIMEOUT;
        if self.before(Topic::Glock(glock), deadline, || self.request(glock, Mode::Shared)).await? {
            pins.add(glock);
        } else if self.is_timely_quota_glock(glock) {
            self.fs.borrow_mut().set_quota_file_overdue(true);
            self.start(async move |node| {
                if node.acquire(&mut Pins::new(node), glock, Mode::Shared, None).await.is_ok() {
                    node.fs.borrow_mut().set_quota_file_overdue(false);
                }
            });
        }
        Ok(())
    }

    /// Handles corruption. A read only fails, but a change that would build on the corrupt structure withdraws the mount.
    fn damaged(&self, doer: Doer, fault: Fault) -> Error {
        if doer.is_change && !doer.is_heir {
            let why = format!("{fault}; unmount it on all nodes and run fsck.gfs2");
            self.start(async move |node| {
                // Commit first, because the changes of other operations are valid and need not be lost.
                let _ = node.commit().await;
                node.withdraw(&why);
            });
        } else {
            self.log(Level::Error, format!("fatal: invalid metadata block: {fault}; run fsck.gfs2"));
        }
        fault.into()
    }

    /// Runs a read-only operation.
    pub(crate) async fn look<T>(&self, operation: impl Fn(&dyn View) -> Step<T>) -> Result<T, Error> {
        self.attempt(Doer::default(), |fs| fs.look(&operation)).await
    }

    /// Runs a modifying operation. Also returns the data writes to perform, and whether blocks were allocated or freed.
    pub(crate) async fn begin<T>(
        &self,
        doer: Doer,
        operation: impl Fn(&mut Change<'_>) -> Step<T>,
    ) -> Result<(T, Vec<Put>, bool), Error> {
        if self.settings.is_read_only && !doer.is_own {
            return Err(Refused::ReadOnly.into());
        }
        let once = |fs: &mut FileSystem| {
            fs.change(self.host.time(), |change| {
                change.is_privileged = doer.is_privileged;
                Ok((operation(change)?, change.moves_blocks()))
            })
        };
        let ((value, moves), puts) = self.attempt(Doer { is_change: true, ..doer }, once).await?;
        self.tasks.fate.set(Fate::Bound);
        self.changed();
        Ok((value, puts, moves))
    }

    /// Runs a modifying operation that takes no user data, and performs its writes.
    pub(crate) async fn change<T>(
        &self,
        doer: Doer,
        operation: impl Fn(&mut Change<'_>) -> Step<T>,
    ) -> Result<T, Error> {
        let (value, puts, _) = self.begin(doer, operation).await?;
        self.reshaped();
        self.put(puts, &mut block::Bufs::new(), true).await?;
        Ok(value)
    }

    /// Repeats an operation until it returns true.
    pub(crate) async fn until_done(
        &self,
        doer: Doer,
        operation: impl Fn(&mut Change<'_>) -> Step<bool>,
    ) -> Result<(), Error> {
        while !self.change(doer, &operation).await? {
            // Yield to other tasks.
            self.sleep(Duration::from_micros(1)).await?;
        }
        Ok(())
    }

    /// Finishes a file's truncation or, with `gap`, zeroes its gap up to that offset. Stops if the file is freed in the meantime.
    pub(crate) async fn go_on(&self, doer: Doer, at: u64, gap: Option<u64>) -> Result<(), Error> {
        let era = self.fs.borrow().era(Glock::Inode(at));
        self.until_done(doer, |change| {
            change.own(Glock::Inode(at))?;
            let is_sure = change.file_system().era(Glock::Inode(at)) == era;
            match gap {
                _ if !is_sure && !gfs2_core::orphans::is_inode(change, at)? => Ok(true),
                Some(until) => files::zero_gap(change, at, until),
                None => files::go_on(change, at),
            }
        })
        .await
    }
}
