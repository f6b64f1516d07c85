//! The sequence of requests that [moves](pool_catalog::moves) a volume. The pools keep all state, so it can start again at any time.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{Mono, shell_command};
use pool_catalog::api::Edit;
use pool_catalog::moves::{Move, MoveEdit, MoveStage, MoveStatus, MovedSnapshot, MovedVolume};
use pool_catalog::stream::{Completion, RECEIVE_PERCENT_MAX, TransferReply, TransferRequest, TransferScope};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use crate::mirror::driver::copy_batches;
use crate::mirror::endpoint::{Endpoint, unexpected_reply};

/// The volume is paused once a pass is this short.
const SHORT_PASS: Duration = Duration::from_secs(1);
/// After this many passes, a longer pause is accepted, because they are not getting short.
const PASSES_MAX: u32 = 5;
const LONG_PASS: Duration = Duration::from_secs(10);
/// How long a host gets to add a path that it has found to its multipath device.
const PATH_DELAY: Duration = Duration::from_secs(3);

/// One of the two pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The pool that the volume leaves.
    Source,
    /// The pool to which it moves.
    Destination,
}

/// How a move reaches its pools.
pub trait MovePools {
    /// What a pool knows about a volume.
    fn status(&self, side: Side, volume: &str) -> PoolResult<MoveStatus>;
    /// Performs an edit, and returns whether it has changed anything.
    fn edit(&self, side: Side, edit: Edit) -> PoolResult<bool>;
    /// Fails if the destination would refuse an edit.
    fn check(&self, edit: Edit) -> PoolResult;
    /// Starts a transfer.
    fn open(&self, side: Side, scope: TransferScope) -> PoolResult<Box<dyn Endpoint + '_>>;
    /// Whether another node serves the destination.
    fn is_remote(&self) -> bool;
    /// A monotonic clock.
    fn now(&self) -> Mono;
    /// Waits.
    fn sleep(&self, duration: Duration);
    /// Reports how far the current pass has come.
    fn progress(&self, position: u64, end: u64);
}

/// One attempt to finish a move.
pub struct Mover<'a> {
    /// Its pools.
    pub pools: &'a dyn MovePools,
    /// The name of the source.
    pub pool: &'a str,
    /// The volume.
    pub volume: &'a str,
    /// The source's record of the move.
    pub record: &'a Move,
}

fn try_again(error: &PoolError) -> PoolError {
    ErrorKind::Unavailable.error(error)
}

impl Mover<'_> {
    fn step(&self, step: MoveEdit) -> Edit {
        Edit::Move(self.volume.to_owned(), self.record.ticket, step)
    }

    fn edit(&self, side: Side, step: MoveEdit) -> PoolResult<bool> {
        self.pools.edit(side, self.step(step))
    }

    fn source_volume(&self) -> PoolResult<MovedVolume> {
        Ok(self.pools.status(Side::Source, self.volume)?.volume)
    }

    /// Continues until the move is complete. After an error of the kind `Unavailable`, try again. After any other, the destination has
    /// nothing of the move, so the source must serve the volume.
    pub fn run(&self) -> PoolResult {
        if self.record.stage == MoveStage::Sending
            && let Err(error) = self.send_and_release()
        {
            return Err(self.give_up(error, false));
        }

        self.activate().map_err(|error| self.give_up(error, true))?;
        self.edit(Side::Source, MoveEdit::Finish).map(drop).map_err(|error| try_again(&error))
    }

    /// Makes an error final, if it is and the destination is certain not to serve the volume.
    fn give_up(&self, error: PoolError, is_released: bool) -> PoolError {
        if error.kind == ErrorKind::Unavailable {
            return error;
        }

        match self.edit(Side::Destination, MoveEdit::Discard) {
            Ok(true) => error,
            Err(other) if other.kind == ErrorKind::Unavailable => try_again(&error),
            _ if !is_released && self.is_sending() => error,
            _ => ErrorKind::Unavailable.error(format!(
                "{error}; if pool {} has not served the volume, take it back with `{}`",
                self.record.peer,
                shell_command!("plinth volume cancel-move {}/{} --force", self.pool, self.volume)
            )),
        }
    }

    /// The process of an earlier daemon may have released the volume meanwhile.
    fn is_sending(&self) -> bool {
        let record = self.pools.status(Side::Source, self.volume).ok().and_then(|status| status.record);

        record.is_some_and(|record| record.stage == MoveStage::Sending)
    }

    fn send_and_release(&self) -> PoolResult {
        let volume = self.source_volume()?;
        let prefix = self.record.snapshot_prefix();
        let has_begun = volume.snapshots.iter().any(|snapshot| snapshot.name.starts_with(&prefix));

        let stage = MoveStage::Receiving { listens: self.pools.is_remote() };
        let record = Move { peer: self.pool.to_owned(), stage, ..self.record.clone() };
        self.edit(Side::Destination, MoveEdit::Accept(Box::new((record, volume))))?;

        if !has_begun {
            self.edit(Side::Source, MoveEdit::Snapshot)?;
        }
        self.synchronize()?;

        if self.check_paths()? {
            self.pools.sleep(PATH_DELAY);
        }
        self.catch_up()?;
        self.check_paths()?;

        self.edit(Side::Source, MoveEdit::Seal)?;
        let volume = self.synchronize()?;
        self.pools.check(self.step(MoveEdit::Activate(Box::new(volume))))?;
        self.edit(Side::Source, MoveEdit::Release).map(drop)
    }

    /// Fails unless each host that is logged in to the source has found the destination's LUN. Returns whether there are such hosts.
    fn check_paths(&self) -> PoolResult<bool> {
        let connected = self.pools.status(Side::Source, self.volume)?.connected;
        let attached = self.pools.status(Side::Destination, self.volume)?.attached;

        match connected.difference(&attached).next() {
            Some(host) => Err(ErrorKind::Unavailable.error(format!(
                "host {host} has no path to the volume in pool {} yet; connect it to that pool and rescan, or unmap the volume",
                self.record.peer
            ))),
            None => Ok(!connected.is_empty()),
        }
    }

    /// Sends what hosts have written meanwhile, until the rest is small.
    fn catch_up(&self) -> PoolResult {
        for pass in 1.. {
            let started = self.pools.now();
            self.edit(Side::Source, MoveEdit::Snapshot)?;
            self.synchronize()?;

            let elapsed = self.pools.now().since(started);
            if elapsed <= SHORT_PASS || pass >= PASSES_MAX && elapsed <= LONG_PASS {
                break;
            }
            if pass >= 2 * PASSES_MAX {
                return Err(ErrorKind::Unavailable.error(
                    "hosts write to the volume faster than it is copied; wait for a quieter time, or use `plinth volume limit`",
                ));
            }
        }

        Ok(())
    }

    fn activate(&self) -> PoolResult {
        let is_arriving = match self.pools.status(Side::Destination, self.volume) {
            Err(error) if error.kind == ErrorKind::NotFound => false,
            status => status?.record.is_some_and(|record| record.ticket == self.record.ticket),
        };

        // The source has accepted snapshots and mappings until its release.
        let volume = if is_arriving { self.synchronize()? } else { self.source_volume()? };
        self.edit(Side::Destination, MoveEdit::Activate(Box::new(volume))).map(drop)
    }

    /// Makes the destination match the source's settings and snapshots, and returns those.
    fn synchronize(&self) -> PoolResult<MovedVolume> {
        let volume = self.source_volume()?;
        self.edit(Side::Destination, MoveEdit::Update(Box::new(volume.clone())))?;

        let arrived = self.pools.status(Side::Destination, self.volume)?.volume.snapshots;
        let arrived = BTreeSet::from_iter(arrived.iter().map(|snapshot| &snapshot.name));
        let missing =
            || volume.snapshots.iter().enumerate().filter(|(_, snapshot)| !arrived.contains(&snapshot.name));

        let total = missing().map(|(_, snapshot)| snapshot.size_bytes).sum();
        let mut done = 0;
        for (index, snapshot) in missing() {
            let base = volume.snapshots[..index].iter().rfind(|base| base.size_bytes <= snapshot.size_bytes);

            match self.send(snapshot, base, |position| self.pools.progress(done + position, total)) {
                Err(error) if self.source_volume()?.snapshots != volume.snapshots => {
                    return Err(try_again(&error));
                }
                Err(error) if error.kind == ErrorKind::NoSpace => {
                    return Err(error.kind.error(format!(
                        "pool {} has too little space; a move stops when it is {RECEIVE_PERCENT_MAX}% full",
                        self.record.peer
                    )));
                }
                result => result?,
            }
            done += snapshot.size_bytes;
        }

        Ok(volume)
    }

    fn send(
        &self,
        snapshot: &MovedSnapshot,
        base: Option<&MovedSnapshot>,
        progress: impl FnMut(u64),
    ) -> PoolResult {
        let volume = self.volume.to_owned();
        let since = base.map(|base| base.name.clone());
        let from = &mut *self.pools.open(
            Side::Source,
            TransferScope::Export { volume: volume.clone(), snapshot: snapshot.name.clone(), since },
        )?;
        let to = &mut *self.pools.open(Side::Destination, TransferScope::Move(volume, self.record.ticket))?;

        let TransferReply::Offer { header, .. } =
            from.call(TransferRequest::Offer { copies: Vec::new(), hands_over: false })?
        else {
            return Err(unexpected_reply());
        };
        let end = header.end();
        let TransferReply::Position(position) = to.call(TransferRequest::Begin(header))? else {
            return Err(unexpected_reply());
        };

        copy_batches(from, to, position..end, progress)?;
        to.call(TransferRequest::Commit(Completion::default())).map(drop)
    }
}
