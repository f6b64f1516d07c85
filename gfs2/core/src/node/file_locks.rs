//! Cluster-wide fcntl(2) and flock(2) locks.
//!
//! Each node stores its own locks and those that other nodes have published. The holder of a file's [`Glock::Ranges`] grants
//! locks without sending any message, and publishes its locks before it releases that glock. The release of a published lock is
//! broadcast immediately, because other nodes may be waiting for it. A node's locks are released when the node leaves or is fenced.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::{Mono, NodeId};
use serde::{Deserialize, Serialize};

use crate::fs::{Glock, GlockMode, OpError};
use crate::node::context::MountContext;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::glocks::Glocks;
use crate::node::host::LogLevel;
use crate::node::operations::{OpContext, Operations};
use crate::node::peer_restart::RestartBarrier;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The first byte of every message.
const VERSION: u8 = 1;
/// The maximum number of locks that one node holds on one file.
const RANGES_MAX: usize = 1 << 16;
/// The maximum number of locks per file in one message. Files are added to a message until it holds at least this many locks in total.
/// A message therefore needs space for twice this number.
const MESSAGE_RANGES_MAX: usize = 1024;

/// The holder of a lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileLockHolder {
    /// The kernel's lock owner. Locks of the same owner do not conflict.
    pub owner: u64,
    /// The open file through which the lock was taken.
    pub handle: u64,
    /// The process ID, or 0 for a process on another node.
    pub pid: u32,
    /// The lock is a flock(2) lock. These never conflict with fcntl(2) locks.
    pub is_flock: bool,
}

/// A byte-range lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeLock {
    /// The holder.
    pub holder: FileLockHolder,
    /// The first byte.
    pub start: u64,
    /// The last byte, inclusive.
    pub end: u64,
    /// The lock is a write lock, which excludes all other holders.
    pub is_exclusive: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum FileLockMessage {
    /// The message number, and all of the sender's locks on each of these files.
    Locks(u64, Vec<(u64, Vec<RangeLock>)>),
    /// The sender no longer holds any locks.
    ReleasedAll,
    /// The sender has unmounted, and has left unmerged statfs or quota changes, or orphans.
    CleanupNeeded,
}

/// The next part of a lock list that is too long for one message. It is appended to an empty [`FileLockMessage::Locks`], so older
/// releases ignore it.
///
/// Every part but the last ends with [`placeholders`] that cover the remaining locks. The next part replaces the placeholders. A node
/// that has received only the first parts may therefore refuse a lock unnecessarily, but never grants a conflicting one.
#[derive(Debug, Serialize, Deserialize)]
struct Continuation {
    file: u64,
    /// How many locks the earlier parts had, without placeholders.
    offset: usize,
    ranges: Vec<RangeLock>,
}

/// Returns at most one fcntl lock and one flock lock. Together they conflict with every lock that `ranges` conflict with.
fn placeholders(ranges: &[RangeLock]) -> impl Iterator<Item = RangeLock> {
    let join = |merged: RangeLock, next: RangeLock| RangeLock {
        start: merged.start.min(next.start),
        end: merged.end.max(next.end),
        is_exclusive: merged.is_exclusive || next.is_exclusive,
        ..merged
    };

    let covering_lock =
        move |is_flock| ranges.iter().filter(|range| range.holder.is_flock == is_flock).copied().reduce(join);
    [false, true].into_iter().filter_map(covering_lock)
}

/// The part of `ranges` that begins at `offset`.
fn ranges_from(ranges: &[RangeLock], offset: usize) -> Vec<RangeLock> {
    let (part, rest) = ranges[offset..].split_at(MESSAGE_RANGES_MAX.min(ranges.len() - offset));
    part.iter().copied().chain(placeholders(rest)).collect()
}

#[derive(Debug, Default)]
struct InodeLocks {
    local: Vec<RangeLock>,
    /// This node's locks as last published.
    published: Vec<RangeLock>,
    remote: BTreeMap<NodeId, Vec<RangeLock>>,
}

#[derive(Debug, Default)]
struct FileLockTable {
    files: BTreeMap<FileId, InodeLocks>,
    /// Files whose locks have yet to be published.
    unpublished: BTreeSet<FileId>,
    /// The number of the last message that this node sent.
    last_sent: u64,
    /// The number of this node's last message that was delivered back to it.
    last_delivered: u64,
    /// Waiting requests, each with whether it was interrupted.
    waiting: BTreeMap<u64, (FileId, bool)>,
}

impl RangeLock {
    fn is_held_by(&self, holder: &FileLockHolder) -> bool {
        (self.holder.owner, self.holder.is_flock) == (holder.owner, holder.is_flock)
    }

    fn conflicts_with(&self, other: &RangeLock) -> bool {
        let overlaps = self.start <= other.end && other.start <= self.end;
        overlaps && self.holder.is_flock == other.holder.is_flock && (self.is_exclusive || other.is_exclusive)
    }
}

impl InodeLocks {
    fn conflict(&self, wanted: &RangeLock) -> Option<RangeLock> {
        let local = self
            .local
            .iter()
            .find(|lock| !lock.is_held_by(&wanted.holder) && lock.conflicts_with(wanted))
            .copied();

        let other = || self.remote.values().flatten().find(|other| other.conflicts_with(wanted));
        local.or_else(|| {
            other().map(|other| RangeLock { holder: FileLockHolder { pid: 0, ..other.holder }, ..*other })
        })
    }

    /// This node's locks after the holder has unlocked `range` or, if `is_lock` is set, has locked it.
    fn updated(&self, range: &RangeLock, is_lock: bool) -> Vec<RangeLock> {
        let mut locks = Vec::new();
        let mut new = *range;

        for old in &self.local {
            let touches =
                old.start <= range.end.saturating_add(1) && range.start <= old.end.saturating_add(1);
            if !old.is_held_by(&range.holder) || !touches {
                locks.push(*old);
            } else if is_lock && old.is_exclusive == range.is_exclusive {
                (new.start, new.end) = (new.start.min(old.start), new.end.max(old.end));
            } else {
                locks.extend(
                    (old.start < range.start)
                        .then(|| RangeLock { end: old.end.min(range.start - 1), ..*old }),
                );
                locks.extend(
                    (old.end > range.end).then(|| RangeLock { start: old.start.max(range.end + 1), ..*old }),
                );
            }
        }

        locks.extend(is_lock.then_some(new));
        locks
    }
}

impl FileLockTable {
    /// Builds the messages for some of the unpublished files, and returns them with their numbers. Advances `last_sent` past all of
    /// these messages before they are sent.
    fn next_messages(&mut self) -> Vec<(u64, Vec<u8>)> {
        let mut files = Vec::new();
        let mut continuations = Vec::new();
        let mut count = 0;
        while let Some(file) = (count < MESSAGE_RANGES_MAX).then(|| self.unpublished.pop_first()).flatten() {
            let locks = self.files.entry(file).or_default();
            locks.published.clone_from(&locks.local);
            count += locks.local.len() + 1;
            files.push((file.0, ranges_from(&locks.local, 0)));

            let offsets = (0..locks.local.len()).step_by(MESSAGE_RANGES_MAX).skip(1);
            continuations.extend(offsets.map(|offset| Continuation {
                file: file.0,
                offset,
                ranges: ranges_from(&locks.local, offset),
            }));

            self.remove_if_empty(file);
        }

        self.last_sent += 1;
        let mut messages = vec![(self.last_sent, encode(&FileLockMessage::Locks(self.last_sent, files)))];

        for continuation in continuations {
            self.last_sent += 1;
            messages.push((
                self.last_sent,
                [encode(&FileLockMessage::Locks(self.last_sent, Vec::new())), encode(&continuation)].concat(),
            ));
        }

        messages
    }

    /// Records what another node has published.
    fn receive(
        &mut self,
        from: NodeId,
        files: Vec<(u64, Vec<RangeLock>)>,
        continuation: Option<Continuation>,
    ) {
        for (file, locks) in files {
            let remote = &mut self.files.entry(FileId(file)).or_default().remote;
            if locks.is_empty() {
                remote.remove(&from)
            } else {
                remote.insert(from, locks)
            };

            self.remove_if_empty(FileId(file));
        }
        // A node that missed the first part gets the whole list again when it runs its recovery barrier.
        if let Some(Continuation { file, offset, ranges }) = continuation
            && let Some(remote_locks) =
                self.files.get_mut(&FileId(file)).and_then(|locks| locks.remote.get_mut(&from))
            && offset <= remote_locks.len().min(RANGES_MAX)
        {
            remote_locks.truncate(offset);
            remote_locks.extend(ranges);
        }
    }

    fn remove_if_empty(&mut self, file: FileId) {
        if self
            .files
            .get(&file)
            .is_some_and(|l| l.local.is_empty() && l.published.is_empty() && l.remote.is_empty())
        {
            self.files.remove(&file);
        }
    }

    fn conflict(&self, file: FileId, wanted: &RangeLock) -> Option<RangeLock> {
        self.files.get(&file)?.conflict(wanted)
    }
}

fn decode(bytes: &[u8]) -> Option<(FileLockMessage, Option<Continuation>)> {
    let (message, rest) = postcard::take_from_bytes(bytes.strip_prefix(&[VERSION])?).ok()?;
    Some((message, rest.strip_prefix(&[VERSION]).and_then(|rest| postcard::from_bytes(rest).ok())))
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    let encoded = postcard::to_extend(value, vec![VERSION]);
    debug_assert!(encoded.is_ok(), "{encoded:?}");
    encoded.unwrap_or_default()
}

/// A fuzz target that decodes another node's message.
#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(bytes: &[u8]) {
    if let Some((FileLockMessage::Locks(_, files), _)) = decode(&[&[VERSION], bytes].concat()) {
        for (_, local) in files {
            let locks = InodeLocks { local, ..InodeLocks::default() };
            for range in locks.local.iter().take(8) {
                _ = (locks.conflict(range), locks.updated(range, true));
            }
        }
    }
}

/// The fcntl(2) and flock(2) locks on files, of this node and of the others.
pub struct FileLocks {
    mount: Rc<MountContext>,
    glocks: Rc<Glocks>,
    operations: Rc<Operations>,
    ranges: RefCell<FileLockTable>,
    restarts: RestartBarrier,
}

impl FileLocks {
    pub(crate) fn new(
        mount: &Rc<MountContext>,
        glocks: &Rc<Glocks>,
        operations: &Rc<Operations>,
    ) -> Rc<Self> {
        Rc::new(FileLocks {
            mount: Rc::clone(mount),
            glocks: Rc::clone(glocks),
            operations: Rc::clone(operations),
            ranges: RefCell::default(),
            restarts: RestartBarrier::default(),
        })
    }

    /// Waits until this node holds the file's [`Glock::Ranges`] exclusively, which allows it to grant locks on the file.
    async fn acquire_ranges_glock(&self, file: FileId) -> Result<(), NodeError> {
        let glock = Glock::Ranges(file.0);
        let missing_glock = || OpError::Lock(glock, GlockMode::Exclusive);
        self.operations
            .attempt(OpContext::default(), |fs| {
                fs.granted_mode(glock).filter(|mode| *mode == GlockMode::Exclusive).ok_or_else(missing_glock)
            })
            .await
            .map(drop)
    }

    /// Like `acquire_ranges_glock`, but also waits until this node knows the locks of a node that is restarting.
    async fn acquire_ranges_glock_to_grant(
        &self,
        file: FileId,
        is_interrupted: impl Fn() -> bool,
    ) -> Result<(), NodeError> {
        loop {
            let is_cancelled = || is_interrupted() || self.mount.is_killed();
            self.restarts.wait(&self.mount, is_cancelled, async || self.publish(&[file]).await).await?;

            self.acquire_ranges_glock(file).await?;
            if !self.restarts.must_wait(&self.mount) {
                return Ok(());
            }
        }
    }

    fn update_local_locks(
        &self,
        file: FileId,
        change: impl FnOnce(&InodeLocks) -> Vec<RangeLock>,
    ) -> Result<(), NodeError> {
        let ranges = &mut *self.ranges.borrow_mut();
        let locks = ranges.files.entry(file).or_default();
        let updated = change(locks);
        let fits = updated.len() <= RANGES_MAX;

        // Locks keep their order, so this finds every published lock that was released or changed.
        let mut remaining = updated.iter();
        let has_released =
            fits && !locks.published.iter().all(|published| remaining.any(|lock| lock == published));

        if fits {
            locks.local = updated;
        }

        if has_released {
            ranges.unpublished.insert(file);
            self.mount.tasks.wake(WaitTopic::LockMessages);
        }

        ranges.remove_if_empty(file);
        self.mount.tasks.wake(WaitTopic::Ranges(file.0));

        if fits { Ok(()) } else { Err(NodeError::TooManyLocks) }
    }

    /// Returns a lock that conflicts with `wanted`, if any.
    pub async fn test_lock(&self, file: FileId, wanted: &RangeLock) -> Result<Option<RangeLock>, NodeError> {
        self.acquire_ranges_glock_to_grant(file, || false).await?;
        Ok(self.ranges.borrow().conflict(file, wanted))
    }

    /// Takes a lock. If `wait_id` is set, waits until the lock is granted or [`FileLocks::interrupt`] is called with that ID.
    pub async fn lock(
        &self,
        file: FileId,
        wanted: &RangeLock,
        wait_id: Option<u64>,
    ) -> Result<(), NodeError> {
        self.with_interrupts(file, wait_id, self.acquire_file_lock(file, wanted, wait_id)).await
    }

    /// Runs `work`, which calls [`FileLocks::lock`] with this ID. An interrupt counts even if it arrives before that call.
    pub async fn with_interrupts<T>(
        &self,
        file: FileId,
        wait_id: Option<u64>,
        work: impl Future<Output = T>,
    ) -> T {
        let Some(number) = wait_id else { return work.await };

        self.ranges.borrow_mut().waiting.entry(number).or_insert((file, false));
        let result = work.await;
        self.ranges.borrow_mut().waiting.remove(&number);
        result
    }

    async fn acquire_file_lock(
        &self,
        file: FileId,
        wanted: &RangeLock,
        wait_id: Option<u64>,
    ) -> Result<(), NodeError> {
        let is_free = || self.ranges.borrow().conflict(file, wanted).is_none();
        let is_interrupted = || {
            let waiting = &self.ranges.borrow().waiting;
            wait_id
                .is_some_and(|number| waiting.get(&number).is_none_or(|(_, is_interrupted)| *is_interrupted))
        };

        loop {
            self.acquire_ranges_glock_to_grant(file, is_interrupted).await?;
            if is_free() {
                return self.update_local_locks(file, |locks| locks.updated(wanted, true));
            }

            if wanted.holder.is_flock {
                // Release the old lock first, as the kernel does. Otherwise two holders that both upgrade would deadlock.
                self.update_local_locks(file, |locks| locks.updated(wanted, false))?;
            }

            wait_id.ok_or(NodeError::Busy)?;

            // Cancel the hold time, because the conflicting holder needs the glock to release its lock.
            self.glocks.entry(Glock::Ranges(file.0), |entry| entry.since = Mono::ZERO);

            self.mount.until(WaitTopic::Ranges(file.0), || is_interrupted() || is_free()).await?;
            if is_interrupted() {
                return Err(NodeError::Interrupted);
            }
        }
    }

    /// Cancels the wait of the lock request with this number.
    pub fn interrupt(&self, number: u64) {
        if let Some((file, is_interrupted)) = self.ranges.borrow_mut().waiting.get_mut(&number) {
            *is_interrupted = true;
            self.mount.tasks.wake(WaitTopic::Ranges(file.0));
        }
    }

    /// Releases a holder's locks in a range.
    pub async fn unlock(&self, file: FileId, range: &RangeLock) -> Result<(), NodeError> {
        self.release_range_locks(
            file,
            |lock| lock.is_held_by(&range.holder),
            |locks| locks.updated(range, false),
        )
        .await
    }

    /// Releases all locks that were taken through an open file.
    pub async fn unlock_handle(&self, file: FileId, handle: u64) -> Result<(), NodeError> {
        let uses_handle = |lock: &RangeLock| lock.holder.handle == handle;
        self.release_range_locks(file, uses_handle, |locks| {
            locks.local.iter().filter(|lock| !uses_handle(lock)).copied().collect()
        })
        .await
    }

    async fn release_range_locks(
        &self,
        file: FileId,
        is_affected: impl Fn(&RangeLock) -> bool,
        change: impl FnOnce(&InodeLocks) -> Vec<RangeLock>,
    ) -> Result<(), NodeError> {
        if !self.ranges.borrow().files.get(&file).is_some_and(|locks| locks.local.iter().any(is_affected)) {
            return Ok(());
        }

        // Take the glock, so that any later requester learns of the release first.
        self.acquire_ranges_glock(file).await?;
        self.update_local_locks(file, change)
    }

    /// Publishes the locks on these files. Returns when all nodes are certain to receive them before any later grant.
    async fn publish(&self, files: &[FileId]) -> Result<(), NodeError> {
        self.ranges.borrow_mut().unpublished.extend(files);
        self.mount.tasks.wake(WaitTopic::LockMessages);
        self.mount
            .until(WaitTopic::LockMessages, || {
                !files.iter().any(|file| self.ranges.borrow().unpublished.contains(file))
            })
            .await?;

        let last_sent = self.ranges.borrow().last_sent;
        self.mount.until(WaitTopic::LockMessages, || self.ranges.borrow().last_delivered >= last_sent).await
    }

    pub(crate) fn local_file_locks(&self) -> Vec<(u64, Vec<RangeLock>)> {
        let table = self.ranges.borrow();
        let locked = table.files.iter().filter(|(_, locks)| !locks.local.is_empty());
        locked.map(|(file, locks)| (file.0, locks.local.clone())).collect()
    }

    /// Takes over the locks of the node before a restart, and publishes them. No other node may be granting locks.
    pub(crate) async fn restore_file_locks(&self, saved: &[(u64, Vec<RangeLock>)]) -> Result<(), NodeError> {
        for (file, locks) in saved {
            self.ranges.borrow_mut().files.entry(FileId(*file)).or_default().local.clone_from(locks);
        }

        self.publish(&Vec::from_iter(saved.iter().map(|(file, _)| FileId(*file)))).await
    }

    pub(crate) async fn publish_before_demote(&self, file: FileId) -> Result<(), NodeError> {
        let differs =
            self.ranges.borrow().files.get(&file).is_some_and(|locks| locks.local != locks.published);
        self.publish(differs.then_some(file).filter(|_| is_enforced(SafetyRule::Publish)).as_slice()).await
    }

    /// Publishes all locks again, for a node that has just joined.
    pub(crate) async fn republish_locks(&self) -> Result<(), NodeError> {
        let published =
            |(file, locks): (&FileId, &InodeLocks)| (!locks.published.is_empty()).then_some(*file);
        let files: Vec<FileId> = self.ranges.borrow().files.iter().filter_map(published).collect();
        self.publish(&files).await
    }

    /// The background task that publishes locks, one message at a time.
    pub(crate) async fn run_lock_publisher(&self) -> Result<(), NodeError> {
        loop {
            self.mount
                .until(WaitTopic::LockMessages, || !self.ranges.borrow().unpublished.is_empty())
                .await?;
            let messages = self.ranges.borrow_mut().next_messages();
            self.mount.tasks.wake(WaitTopic::LockMessages);

            for (number, bytes) in messages {
                self.mount.host.broadcast(bytes);
                self.mount
                    .until(WaitTopic::LockMessages, || self.ranges.borrow().last_delivered >= number)
                    .await?;
            }
        }
    }

    fn broadcast(&self, message: &FileLockMessage) {
        self.mount.host.broadcast(encode(message));
    }

    /// Announces that this node has released all of its file locks.
    pub(crate) fn announce_leaving(&self) {
        if self.ranges.borrow().last_sent > 0 {
            self.broadcast(&FileLockMessage::ReleasedAll);
        }
    }

    pub(crate) fn announce_pending_cleanup(&self) {
        self.broadcast(&FileLockMessage::CleanupNeeded);
    }

    /// Handles a broadcast. Returns whether its sender has unmounted and left cleanup work.
    pub(crate) fn handle_lock_message(&self, from: NodeId, bytes: &[u8]) -> bool {
        match decode(bytes) {
            // Other kinds of messages, also from sessions that are not mounts, start with a lock list that has message number 0.
            Some((FileLockMessage::Locks(0, _), _)) => {}
            Some((FileLockMessage::Locks(number, _), _)) if Some(from) == self.mount.settings.node => {
                self.ranges.borrow_mut().last_delivered = number;
                self.mount.tasks.wake(WaitTopic::LockMessages);
            }
            Some((FileLockMessage::Locks(_, files), continuation)) => {
                let changed =
                    files.iter().map(|(file, _)| *file).chain(continuation.as_ref().map(|more| more.file));
                for file in changed {
                    self.mount.tasks.wake(WaitTopic::Ranges(file));
                }

                self.ranges.borrow_mut().receive(from, files, continuation);
            }
            Some((FileLockMessage::ReleasedAll, _)) => self.drop_node_range_locks(from),
            Some((FileLockMessage::CleanupNeeded, _)) => return true,
            None => {
                self.mount.log(
                    LogLevel::Error,
                    format!("cannot decode a file lock message from node {from}: unknown format"),
                );
            }
        }

        false
    }

    pub(crate) fn drop_node_range_locks(&self, node: NodeId) {
        let ranges = &mut *self.ranges.borrow_mut();
        let remove_locks =
            |(file, locks): (&FileId, &mut InodeLocks)| locks.remote.remove(&node).map(|_| *file);
        for file in ranges.files.iter_mut().filter_map(remove_locks).collect::<Vec<_>>() {
            ranges.remove_if_empty(file);
            self.mount.tasks.wake(WaitTopic::Ranges(file.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileId = FileId(7);

    fn record(number: u64) -> RangeLock {
        let holder = FileLockHolder { owner: u64::MAX, handle: u64::MAX, pid: u32::MAX, is_flock: false };
        RangeLock {
            holder,
            start: (1 << 62) + number * 128,
            end: (1 << 62) + number * 128 + 63,
            is_exclusive: true,
        }
    }

    #[test]
    fn long_list_is_published_in_parts_that_never_hide_a_lock() {
        let mut sender = FileLockTable::default();
        let mut receiver = FileLockTable::default();
        let locks: Vec<RangeLock> = (0..5000).map(record).collect();
        sender.files.entry(FILE).or_default().local.clone_from(&locks);
        sender.unpublished.insert(FILE);

        for (_, bytes) in sender.next_messages() {
            assert!(bytes.len() < 64 << 10);
            assert!(
                matches!(postcard::from_bytes(&bytes[1..]), Ok(FileLockMessage::Locks(..))),
                "older releases cannot read it"
            );

            let Some((FileLockMessage::Locks(_, files), continuation)) = decode(&bytes) else {
                panic!("not a list of locks")
            };

            receiver.receive(NodeId(1), files, continuation);
            assert!(
                [0, 1023, 1024, 3000, 4999].iter().all(|n| receiver.conflict(FILE, &record(*n)).is_some())
            );
        }

        assert!(receiver.files[&FILE].remote[&NodeId(1)] == locks);
    }
}
