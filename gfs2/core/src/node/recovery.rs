//! Recovers the journals of departed nodes.
//!
//! Each node holds the glock of its own journal. Whenever a node may have gone, every other node stops using new grants and runs a
//! recovery *round*. In a round, the node holds [`Glock::Control`], tries to lock each journal, and replays the journals that it could
//! lock. The glocks that the node already held stay in use, because no other journal contains their blocks. Control's value block
//! records which journals have been taken since they were last found clean.
//!
//! The cluster reports when a node departs. A node runs a *recovery barrier* instead when it mounts, adds resource groups, or
//! withdraws without leaving the cluster. To run the barrier, it takes [`Glock::Live`] exclusively. Every other node releases that
//! glock only after it has stopped using new grants, as it does after a departure.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use base::NodeId;
use gfs2_formats::journal::{
    FileReader, FsReadError, JournalLocation, ReplayStats, SystemFiles, replay_without_statfs,
};
use gfs2_formats::ondisk::{Dinode, Disk, StatfsChange, log};

use crate::fs::{Glock, GlockMode, quota};
use crate::node::context::MountContext;
use crate::node::demote::Demotion;
use crate::node::disk::DiskIo;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_locks::FileLocks;
use crate::node::glocks::Glocks;
use crate::node::growth::Growth;
use crate::node::host::{GlockRequest, GlockValue, LogLevel};
use crate::node::journal::Journal;
use crate::node::operations::{OpContext, Operations};
use crate::node::orphans::Orphans;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The first byte of Control's value. The remaining bytes hold one bit per journal, for as many journals as fit.
const VERSION: u8 = 1;

/// The work that this node does in recovery.
#[derive(Debug, Default)]
struct RoundState {
    /// The number of events that have reported unfenced nodes.
    unfenced_report_count: u64,
    /// The number of this node's tasks that need Control.
    control_lock_users: u32,
    /// A task is running a round.
    is_round_running: bool,
    /// A journal was examined. Even if it was clean, its node may have had files open.
    has_examined_journal: bool,
    /// The number of tasks that clean up after other nodes.
    cleanup_task_count: u32,
}

/// The result of examining a journal: the replay statistics, and whether its node left unmerged statfs or quota changes.
type JournalOutcome = (Option<ReplayStats>, bool);

fn examine_journal(
    disk: &mut dyn Disk,
    system: &SystemFiles,
    jid: usize,
    now: (i64, u32),
) -> Result<JournalOutcome, FsReadError> {
    let journal = JournalLocation::open(disk, system.geometry, system.journals[jid].addr)?;
    let replayed = replay_without_statfs(disk, system, &journal, now)?;

    // Flush even if the journal is clean, because other nodes are about to see the data that the journal's node overwrote in place.
    disk.flush()?;

    // The per-node files may be unknown until all journals are replayed.
    let Some(node) = system.nodes.get(jid) else { return Ok((replayed, true)) };
    let mut files = FileReader { disk, geometry: system.geometry };
    let totals = StatfsChange::read(&files.dinode(node.statfs_change.addr)?.1[Dinode::BYTES..]);
    let changes = files.read_all(node.quota_change.addr)?;
    let mut records =
        changes.chunks_exact(system.geometry.block_bytes).flat_map(quota::recorded_quota_changes);

    Ok((replayed, totals != StatfsChange::default() || records.next().is_some()))
}

fn is_clean(disk: &mut dyn Disk, system: &SystemFiles, jid: usize) -> Result<bool, FsReadError> {
    let journal = JournalLocation::open(disk, system.geometry, system.journals[jid].addr)?;
    Ok(journal.head(disk, system.geometry)?.flags & log::CLEAN != 0)
}

fn journal_bit(jid: usize) -> (usize, u8) {
    (1 + jid / 8, 1 << (jid % 8))
}

/// Replays the journals of departed nodes, and cleans up after them.
pub(crate) struct Recovery {
    me: Weak<Recovery>,
    mount: Rc<MountContext>,
    disk: Rc<DiskIo>,
    journal: Rc<Journal>,
    glocks: Rc<Glocks>,
    operations: Rc<Operations>,
    growth: Rc<Growth>,
    orphans: Rc<Orphans>,
    file_locks: Rc<FileLocks>,
    demotion: Rc<Demotion>,
    rounds: RefCell<RoundState>,
}

type LowerParts<'a> = (
    &'a Rc<MountContext>,
    &'a Rc<DiskIo>,
    &'a Rc<Journal>,
    &'a Rc<Glocks>,
    &'a Rc<Operations>,
    &'a Rc<Growth>,
);

impl Recovery {
    pub(crate) fn new(
        (mount, disk, journal, glocks, operations, growth): LowerParts<'_>,
        orphans: &Rc<Orphans>,
        file_locks: &Rc<FileLocks>,
        demotion: &Rc<Demotion>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Recovery {
            me: me.clone(),
            mount: Rc::clone(mount),
            disk: Rc::clone(disk),
            journal: Rc::clone(journal),
            glocks: Rc::clone(glocks),
            operations: Rc::clone(operations),
            growth: Rc::clone(growth),
            orphans: Rc::clone(orphans),
            file_locks: Rc::clone(file_locks),
            demotion: Rc::clone(demotion),
            rounds: RefCell::default(),
        })
    }

    pub(crate) fn handle_awaiting_fence(&self, nodes: Vec<NodeId>) {
        let recovery = &mut *self.mount.recovery.borrow_mut();
        let since = |node| {
            recovery
                .awaiting_fence
                .iter()
                .find(|(old, _)| *old == node)
                .map_or(self.mount.host.now(), |old| old.1)
        };

        recovery.awaiting_fence = nodes.into_iter().map(|node| (node, since(node))).collect();
        self.rounds.borrow_mut().unfenced_report_count += u64::from(!recovery.awaiting_fence.is_empty());
        self.mount.tasks.wake(WaitTopic::State);
    }

    /// Blocks new grants and schedules a round, because a journal may have lost its node.
    pub(crate) fn schedule_recovery(&self) {
        let recovery = &mut *self.mount.recovery.borrow_mut();
        if !recovery.blocks_grants() {
            recovery.since = self.mount.host.now();
        }

        recovery.requested_rounds += 1;
        self.mount.fs.borrow_mut().forget_zeroed_ranges();
        self.mount.tasks.wake(WaitTopic::State);
    }

    /// Runs `work` while this node holds Control exclusively.
    pub(crate) async fn with_control_glock<T>(
        &self,
        work: impl Future<Output = Result<T, NodeError>>,
    ) -> Result<T, NodeError> {
        if !self.mount.is_shared() {
            return work.await;
        }

        self.rounds.borrow_mut().control_lock_users += 1;
        self.glocks.acquire_glock(Glock::Control, GlockMode::Exclusive, GlockRequest::Acquire).await?;

        let value = work.await;
        self.rounds.borrow_mut().control_lock_users -= 1;

        if self.rounds.borrow().control_lock_users == 0 && self.mount.check_mounted().is_ok() {
            self.glocks.demote_glock(Glock::Control, None);
        }
        value
    }

    fn journal_may_need_check(&self, jid: usize) -> bool {
        let (byte, bit) = journal_bit(jid);
        let value = self.glocks.peek(Glock::Control, |entry| entry.value).filter(|value| value[0] == VERSION);
        value.and_then(|value| value.get(byte).copied()).is_none_or(|bits| bits & bit != 0)
    }

    /// Records in Control's value whether a journal must be examined once it is unowned.
    pub(crate) fn set_journal_needs_check(&self, jid: usize, needs_check: bool) {
        let mut all_marked: GlockValue = [u8::MAX; 32];
        all_marked[0] = VERSION;

        let (byte, bit) = journal_bit(jid);
        self.glocks.entry(Glock::Control, |entry| {
            let value =
                entry.value.insert(entry.value.filter(|value| value[0] == VERSION).unwrap_or(all_marked));
            if let Some(bits) = value.get_mut(byte) {
                *bits = *bits & !bit | if needs_check { bit } else { 0 };
            }
        });
    }

    pub(crate) async fn try_lock_journal(&self, jid: usize) -> Result<bool, NodeError> {
        let glock = Glock::Journal(jid as u32);
        let is_held = self.glocks.peek(glock, |entry| entry.held.is_some());
        Ok(!self.mount.is_shared()
            || !is_held && self.glocks.acquire_glock(glock, GlockMode::Exclusive, GlockRequest::Try).await?)
    }

    /// Picks up groups and journals that other nodes have added.
    async fn reload_system_files(&self) -> Result<(), NodeError> {
        if !self.mount.recovery.borrow().is_changing_layout {
            let system = self.disk.run_job(SystemFiles::find).await??;
            self.mount.fs.borrow_mut().adopt(&system);
        }
        Ok(())
    }

    /// Replays a journal whose glock this node holds. Returns whether its node left any cleanup work.
    pub(crate) async fn recover(&self, jid: usize) -> Result<bool, NodeError> {
        let mut system = self.mount.fs.borrow().system().clone();
        let now = self.mount.host.time();
        let started_at = self.mount.host.now();
        self.mount.log(LogLevel::Info, format!("jid={jid}: Looking at journal..."));
        self.mount.recovery.borrow_mut().recovering_journal = Some(jid);

        let is_spectator = self.mount.settings.is_spectator;
        let outcome = self.disk.run_job(move |disk| {
            // The journal's node may have been adding groups.
            system.blocks = system.blocks.max(disk.size_bytes() / system.geometry.bytes());
            match is_spectator {
                true => is_clean(disk, &system, jid).map(|is_clean| (None, !is_clean)),
                false => examine_journal(disk, &system, jid, (now.0, now.1)),
            }
        });

        let outcome = outcome.await;
        self.mount.recovery.borrow_mut().recovering_journal = None;

        let (replayed, has_unmerged_changes) =
            outcome?.inspect_err(|e| self.mount.log(LogLevel::Error, format!("jid={jid}: Failed: {e}")))?;
        if let Some(ReplayStats { blocks, logged_blocks, revokes }) = replayed {
            let ms = self.mount.host.now().since(started_at).as_millis();
            self.mount.log(LogLevel::Info, format!("jid={jid}: Replayed {blocks} of {logged_blocks} blocks"));
            self.mount.log(LogLevel::Info, format!("jid={jid}: Found {revokes} revoke tags"));
            self.mount.log(LogLevel::Info, format!("jid={jid}: Journal replayed in {ms}ms"));
            self.mount.counts.borrow_mut().replays += 1;
        }

        self.mount.log(LogLevel::Info, format!("jid={jid}: Done"));
        Ok(replayed.is_some() || has_unmerged_changes)
    }

    /// Runs a round over all journals, or over those that Control's value marks. Returns the journals that this node keeps locked
    /// to use them, or to clean up after their nodes. Returns `None` if a spectator found a journal that needs replay, which only other
    /// nodes can do.
    pub(crate) async fn run_recovery_round(&self, checks_all: bool) -> Result<Option<Vec<usize>>, NodeError> {
        // The reload can fail if a node crashed while adding groups and left the rindex partly written. The round can still replay
        // that node's journal, because the journal is already known.
        let reloaded = self.reload_system_files().await;
        let mut locked_journals = Vec::new();
        let mut is_complete = true;
        let journals = self.mount.fs.borrow().system().journals.len();
        let own_jid = self.mount.recovery.borrow().jid;

        for jid in (0..journals)
            .filter(|jid| Some(*jid) != own_jid && (checks_all || self.journal_may_need_check(*jid)))
        {
            self.mount.log(LogLevel::Info, format!("jid={jid}: Trying to acquire journal lock..."));
            if !self.try_lock_journal(jid).await? {
                self.mount.log(LogLevel::Info, format!("jid={jid}: Busy"));
                continue;
            }

            let needs_cleanup = self.recover(jid).await?;

            // A spectator never marks a journal as clean, because nothing proves that the spectator uses the same device as the
            // nodes that mounted later.
            if needs_cleanup || !self.mount.settings.is_spectator {
                self.set_journal_needs_check(jid, needs_cleanup);
            }

            self.rounds.borrow_mut().has_examined_journal |= !checks_all && !self.mount.settings.is_spectator;
            is_complete &= !(needs_cleanup && self.mount.settings.is_spectator);

            // A mounting node keeps the journal that it will take, because it would have to read all of it again after a release.
            let is_candidate = own_jid.is_none()
                && locked_journals.is_empty()
                && self.mount.settings.jid.is_none_or(|wanted| wanted == jid);

            if (needs_cleanup || is_candidate) && !self.mount.settings.is_spectator {
                locked_journals.push(jid);
            } else {
                self.release_journal(jid).await?;
            }
        }

        if reloaded.is_err() || !locked_journals.is_empty() {
            self.reload_system_files().await?;
        }

        Ok(is_complete.then_some(locked_journals))
    }

    pub(crate) async fn release_journal(&self, jid: usize) -> Result<(), NodeError> {
        if self.mount.is_shared() {
            self.glocks.release_glock(Glock::Journal(jid as u32)).await
        } else {
            self.mount.check_mounted()
        }
    }

    pub(crate) fn start_cleanup(&self, journals: Vec<usize>) {
        self.rounds.borrow_mut().cleanup_task_count += 1;
        self.mount.start(&self.me, async |this| {
            this.mount.withdraw_on_error(this.clean_up_departed_nodes(journals).await);
            this.rounds.borrow_mut().cleanup_task_count -= 1;
        });
    }

    /// Schedules the cleanup work that an unmounted node has left. The cleanup first waits for pending fences, because starting it
    /// earlier would block new grants until those fences complete. It can afford to wait because that node's journal is clean.
    pub(crate) fn schedule_node_cleanup(&self) {
        self.mount.start(&self.me, async |this| {
            if this
                .mount
                .until(WaitTopic::State, || this.mount.recovery.borrow().awaiting_fence.is_empty())
                .await
                .is_ok()
            {
                this.schedule_recovery();
            }
        });
    }

    /// Merges the statfs and quota changes of departed nodes, and frees the unlinked files that they had open.
    async fn clean_up_departed_nodes(&self, journals: Vec<usize>) -> Result<(), NodeError> {
        for jid in journals {
            // The journal's node changed these files without their glocks. A cached copy, which this node has if it added the journal,
            // is outdated.
            self.release_per_node_files(jid).await?;
            if is_enforced(SafetyRule::MergeDepartedChanges) {
                match self
                    .operations
                    .until_done(OpContext::INTERNAL, |change| quota::merge_departed_node(change, jid))
                    .await
                {
                    Err(NodeError::Refused(e)) => {
                        self.mount.log(LogLevel::Warning, format!("jid={jid}: cannot merge the statfs and quota changes; they remain in the journal's per-node files: {e}"));
                    }
                    result => result?,
                }
            }

            // Checkpoint and release these files, because the journal's next owner reads them without their glocks.
            self.journal.checkpoint_all().await?;
            self.release_per_node_files(jid).await?;
            self.release_journal(jid).await?;
        }
        self.orphans.sweep_unlinked_inodes().await
    }

    async fn release_per_node_files(&self, jid: usize) -> Result<(), NodeError> {
        let Some(files) = self.mount.fs.borrow().system().nodes.get(jid).copied() else { return Ok(()) };
        self.demotion.force_demote(Glock::Inode(files.statfs_change.addr)).await?;
        self.demotion.force_demote(Glock::Inode(files.quota_change.addr)).await
    }

    /// Runs `work` with Control held, while no other round is running and no node awaits fencing. If `work` is then refused a glock, a
    /// live node holds that glock. In contrast, while a node awaits fencing, a glock may be refused merely because that node might
    /// have held it.
    pub(crate) async fn with_recovery_quiesced(
        &self,
        mut work: impl AsyncFnMut() -> Result<bool, NodeError>,
    ) -> Result<(), NodeError> {
        loop {
            let is_fenced = || {
                self.mount.recovery.borrow().awaiting_fence.is_empty() || !is_enforced(SafetyRule::AwaitFence)
            };
            self.mount
                .until(WaitTopic::State, || !self.rounds.borrow().is_round_running && is_fenced())
                .await?;
            self.rounds.borrow_mut().is_round_running = true;

            let unfenced_report_count = self.rounds.borrow().unfenced_report_count;
            let is_done = self.with_control_glock(work()).await;
            self.rounds.borrow_mut().is_round_running = false;
            self.mount.tasks.wake(WaitTopic::State);

            if !is_done? {
                self.mount.sleep(std::time::Duration::from_secs(1)).await?;
            } else if self.rounds.borrow().unfenced_report_count == unfenced_report_count
                || !is_enforced(SafetyRule::AwaitFence)
            {
                return Ok(());
            }
        }
    }

    /// The background task that runs a round whenever one is due.
    pub(crate) async fn run_recovery_task(&self) -> Result<(), NodeError> {
        loop {
            self.mount.until(WaitTopic::State, || self.mount.recovery.borrow().blocks_grants()).await?;
            let requested_rounds = self.mount.recovery.borrow().requested_rounds;

            // Wait until Live is shared again. The node that ran the barrier has released its journal by then, and holding Live
            // ensures that this node sees the next barrier.
            let holds_live =
                || self.glocks.peek(Glock::Live, |entry| entry.held.is_some() && !entry.has_task);
            self.mount.until(WaitTopic::Glock(Glock::Live), holds_live).await?;

            let round = async || {
                let Some(locked_journals) = self.run_recovery_round(false).await? else { return Ok(false) };
                if std::mem::take(&mut self.rounds.borrow_mut().has_examined_journal) {
                    self.start_cleanup(locked_journals);
                }
                Ok(true)
            };

            self.with_recovery_quiesced(round).await?;
            self.mount.recovery.borrow_mut().completed_rounds = requested_rounds;

            if !self.mount.recovery.borrow().blocks_grants() {
                for glock in self.glocks.matching(|_, entry| !entry.is_usable && !entry.is_hold_expired) {
                    self.glocks.mark_usable(glock);
                }

                self.mount.tasks.wake(WaitTopic::State);
            }
        }
    }

    /// Returns when every other node has published its byte-range locks and stopped using new grants. Each node resumes using new
    /// grants after its next round. The caller must hold Control.
    pub(crate) async fn run_recovery_barrier(&self) -> Result<(), NodeError> {
        if !self.mount.is_shared() {
            return Ok(());
        }

        let is_idle = || self.glocks.peek(Glock::Live, |entry| !entry.has_task && entry.requested.is_none());
        self.mount.until(WaitTopic::Glock(Glock::Live), is_idle).await?;

        // Another node's barrier may be granted before this one.
        self.schedule_recovery();
        self.glocks.drop_glock(Glock::Live);
        self.glocks.acquire_glock(Glock::Live, GlockMode::Exclusive, GlockRequest::Acquire).await?;

        if self.glocks.peek(Glock::Live, |entry| entry.held == Some(GlockMode::Exclusive)) {
            self.glocks.demote_glock(Glock::Live, Some(GlockMode::Shared));
        }
        Ok(())
    }

    /// Acknowledges another node's recovery barrier in the background.
    pub(crate) fn handle_barrier_request(&self, mode: GlockMode) {
        if self.glocks.record_demote_request(Glock::Live, mode) {
            self.mount.start(&self.me, async |this| {
                // This fails only if the mount has ended, which releases all glocks.
                let _ = this.ack_recovery_barrier().await;
                this.glocks.end_demotion_task(Glock::Live);
            });
        }
    }

    async fn ack_recovery_barrier(&self) -> Result<(), NodeError> {
        while self.glocks.peek(Glock::Live, |entry| entry.demote_request.is_some()) {
            self.schedule_recovery();
            self.file_locks.republish_locks().await?;
            self.growth.republish_watches().await?;
            self.glocks.drop_glock(Glock::Live);
            self.glocks.acquire_glock(Glock::Live, GlockMode::Shared, GlockRequest::Acquire).await?;
        }
        Ok(())
    }

    pub(crate) fn has_pending_cleanup(&self) -> bool {
        let rounds = self.rounds.borrow();
        rounds.is_round_running || rounds.cleanup_task_count > 0
    }
}
