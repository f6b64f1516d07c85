//! Admission: how this target fences a node of a cluster, so that nothing of it reaches a medium any more.
//!
//! ```text
//!   close ─▶ logins are refused ─┬─▶ the refusal is durable ──────────────┐
//!                                └─▶ sessions are cut on every thread ─▶ their commands have ended ─▶ Ok
//! ```
//!
//! A node says in its logins which [`Life`] it is; each is refused for ever once it was fenced, and a later one of the same
//! node is not. Initiators that know nothing of lives are shut out by their names, until the node is in the cluster again.
//!
//! Invariants: nobody is told that a node is fenced while a command of it may still change a medium, in this daemon or in one
//! before it that was killed; what was confirmed holds over a restart and a loss of power. A file that cannot be read is an
//! error at the start and opens nothing. If a unit of this target can move to another node, a fence is confirmed only after all
//! members of the target's cluster enforce it too.

mod book;

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base::Life;
use target_cluster::{FenceChange, FenceEntry};
use target_control::admission::Closed;

pub(crate) use book::Book;
pub(crate) use target_control::admission::Closing;

use crate::engine::Shared;
use crate::engine::mail::Mail;
use crate::keeper::Keeper;

/// Between two looks at what is still under way: first, and at most.
const PAUSES: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(10));
/// Nobody knows what it had under way.
const ENDED: &str = "the target has ended";
/// How long one attempt to enforce the cluster's fences waits for commands and for the disk.
const ENFORCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unfence waits for the other members, which apply it later if they miss it.
const UNFENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Units that an error names.
const NAMED_MAX: usize = 8;

/// What one thread did for a fence, and what it still has.
#[derive(Debug, Default)]
pub(crate) struct Swept {
    /// Sessions that were there.
    pub sessions: usize,
    /// Commands of theirs.
    pub commands: usize,
    /// Nothing is left.
    pub over: bool,
    /// Units that commands still work on.
    pub units: Vec<String>,
}

/// See the module. A handle, to be cloned; all calls wait on the calling thread. It may outlive the daemon, and keeps nothing of
/// it open.
#[derive(Clone)]
pub struct Admission {
    book: Arc<Book>,
    shared: Weak<Shared>,
}

impl Admission {
    pub(crate) fn new(shared: &Arc<Shared>) -> Self {
        Admission { book: Arc::clone(&shared.admission), shared: Arc::downgrade(shared) }
    }

    /// Fences a node: all of its lives up to `last`, and the initiators of these names as far as they name no life.
    ///
    /// From now on their logins are refused, those under way included, and their sessions are ended. Ok comes when this is
    /// durable and every command of theirs has ended that might still touch a medium: also what the kernel works on, copies
    /// between units, and work that goes on behind a command. A sanitize or format operation of theirs is given up, and the
    /// unit says so to everybody.
    ///
    /// An error after `limit` says which unit does not let go of a command. The logins stay refused; asked again it goes on
    /// waiting. Any number may be closed at a time, and closing again does no harm.
    ///
    /// Persistent reservations and registrations of the node stay as they are: they belong to the nexus, and to preempt them
    /// is for those who use them (fence_scsi).
    pub fn close(&self, last: &Life, initiators: &[String], limit: Duration) -> Result<(), String> {
        let began = Instant::now();
        let mut closing = Closing::new(last, initiators)?;
        let kept = self.book.close(&mut closing)?;
        let keeper = self.keeper();
        let shared = keeper.as_ref().map(|keeper| keeper.share_fence(FenceChange::Close(closing.entry())));
        let closing = Arc::new(closing);
        let swept = self.drain(&closing, began + limit)?;
        kept.wait(began + limit)?;
        self.book.wait_for_predecessor(began + limit)?;
        if let Some((keeper, confirmation)) = keeper.zip(shared.transpose()?.flatten()) {
            keeper.await_fence(&confirmation, began + limit)?;
        }
        tracing::info!(
            "fence: node {} of {}: {} sessions closed, {} commands drained in {} ms",
            last.node,
            last.cluster,
            swept.sessions,
            swept.commands,
            began.elapsed().as_millis()
        );
        Ok(())
    }

    /// The node is in the cluster again, as `back`: initiators that were shut out by their names are let in. Its fenced lives
    /// stay refused.
    pub fn open(&self, back: &Life) -> Result<(), String> {
        self.book.open_for(back)?;
        if let Some(keeper) = self.keeper()
            && let Some(confirmation) = keeper.share_fence(FenceChange::Open(back.clone()))?
            && keeper.await_fence(&confirmation, Instant::now() + UNFENCE_TIMEOUT).is_err()
        {
            tracing::warn!("unfence of {back}: not all nodes of this target's cluster have confirmed it yet");
        }
        Ok(())
    }

    /// Refuses the nodes that were fenced at any target of this cluster, and waits until their commands have ended. A target that
    /// has ended has nothing to do.
    pub(crate) fn enforce(&self, entries: &[FenceEntry]) -> Result<(), String> {
        let until = Instant::now() + ENFORCE_TIMEOUT;
        let Some(stored) = self.book.add(entries) else { return Ok(()) };
        for closing in entries.iter().flat_map(|entry| entry.closed.closings()) {
            self.drain(&Arc::new(closing), until)?;
        }
        stored.wait(until)?;
        self.book.wait_for_predecessor(until)
    }

    fn keeper(&self) -> Option<Arc<Keeper>> {
        self.shared.upgrade()?.config.keeper.clone()
    }

    /// Why a login of this life is refused; none where it is not.
    pub fn is_closed(&self, life: &Life) -> Option<String> {
        let last = self.book.refuses(life)?;
        let until = if last.incarnation.0 == u64::MAX {
            String::new()
        } else {
            format!("incarnation {} and ", last.incarnation.0)
        };
        Some(format!("node {} of {} is fenced up to {until}epoch {}", last.node, last.cluster, last.epoch))
    }

    /// Every node that is fenced, or was.
    pub fn closed(&self) -> Vec<Closed> {
        self.book.closed()
    }

    /// Logins that were refused since the start.
    pub fn refused(&self) -> u64 {
        self.book.refused()
    }

    /// Ends all that is theirs on every thread; what there was of it.
    fn drain(&self, closing: &Arc<Closing>, until: Instant) -> Result<Swept, String> {
        let mut first = None;
        let mut pause = PAUSES.0;
        loop {
            let swept = self.sweep(closing, until)?;
            if swept.over {
                return Ok(first.unwrap_or(swept));
            }
            if Instant::now() >= until {
                return Err(unfinished(closing, swept.units));
            }
            first.get_or_insert(swept);
            std::thread::sleep(pause.min(until.saturating_duration_since(Instant::now())));
            pause = (pause * 2).min(PAUSES.1);
        }
    }

    /// Asks every thread once.
    fn sweep(&self, closing: &Arc<Closing>, until: Instant) -> Result<Swept, String> {
        let shared = self.shared.upgrade().ok_or(ENDED)?;
        let posts = shared.posts();
        let (answer, answers): (SyncSender<(usize, Swept)>, Receiver<_>) = sync_channel(posts.len().max(1));
        let to_all = shared.to_all();
        for (index, post) in posts.iter().enumerate() {
            let mut mail = Mail::Fence { closing: Arc::clone(closing), index, answer: answer.clone() };
            while let Err(full) = post.send(mail) {
                if !post.is_open() {
                    return Err(ENDED.into());
                }
                if Instant::now() >= until {
                    return Err(unfinished(closing, shared.held_by(&[index])));
                }
                mail = full.0;
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        drop((answer, to_all));
        let mut silent: Vec<usize> = (0..posts.len()).collect();
        let mut all = Swept { over: true, ..Swept::default() };
        while !silent.is_empty() {
            // A thread answers within its turn, unless a medium holds it: it has a moment also where the time is over.
            let left = until.saturating_duration_since(Instant::now()).max(PAUSES.1);
            match answers.recv_timeout(left) {
                Ok((index, part)) => {
                    silent.retain(|&i| i != index);
                    all.sessions += part.sessions;
                    all.commands += part.commands;
                    all.over &= part.over;
                    all.units.extend(part.units);
                }
                Err(RecvTimeoutError::Timeout) => {
                    all.units.extend(shared.held_by(&silent));
                    return Err(unfinished(closing, all.units));
                }
                Err(RecvTimeoutError::Disconnected) => return Err("a thread of the target has ended".into()),
            }
        }
        Ok(all)
    }
}

fn unfinished(closing: &Closing, mut units: Vec<String>) -> String {
    units.sort();
    units.dedup();
    let more = units.len().saturating_sub(NAMED_MAX);
    units.truncate(NAMED_MAX);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    let what = if units.is_empty() { "sessions".to_owned() } else { units.join(", ") + &more };
    let last = &closing.last;
    format!(
        "node {} of {} is not fenced yet: its commands have not ended on {what}; its logins are refused",
        last.node, last.cluster
    )
}
