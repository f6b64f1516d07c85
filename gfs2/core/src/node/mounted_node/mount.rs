//! Mounting, unmounting and withdrawing.

use std::time::Duration;

use crate::fs::{FileSystem, Glock, GlockMode, MountError, UserError};
use crate::node::context::MountState;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::host::{GlockRequest, LogLevel};
use crate::node::mounted_node::Node;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// The number of attempts to take a journal if all are in use. Another node may briefly hold the journal of a failed node.
const JOURNAL_TRIES: u32 = 4;
const JOURNAL_RETRY_DELAY: Duration = Duration::from_millis(250);

impl Node {
    /// The glock that is shared by all nodes that have mounted a file system with this UUID.
    pub fn mounted_glock(uuid: [u8; 16]) -> Glock {
        let uuid = u128::from_be_bytes(uuid);
        Glock::Mounted(((uuid >> 64) ^ uuid) as u64 | 1)
    }

    /// Takes a journal, and replays all unowned journals. On failure, returns only after the node has left the lockspace.
    pub async fn mount(&self) -> Result<(), NodeError> {
        let mounted = self.begin_mount().await;
        if let Err(e) = &mounted {
            self.mount.terminate(MountState::Withdrawn(e.to_string()));
            self.wait_until_left().await;
        }
        mounted
    }

    async fn begin_mount(&self) -> Result<(), NodeError> {
        self.cache.reference_root();

        if self.mount.is_shared() {
            self.check_lockspace_uuid().await?;
        }

        let mut locked_journals = Vec::new();
        let mut tries = 0;

        loop {
            let work = async || {
                let Some(newly_locked) = self.recovery.run_recovery_round(true).await? else {
                    let message = "a journal needs replay, which a spectator mount cannot do; mount the file system read-write first";
                    return Err(NodeError::Other(message.into()));
                };

                locked_journals.extend(newly_locked);
                if self.mount.recovery.borrow().jid.is_none() && !self.mount.settings.is_spectator {
                    self.choose_journal(&mut locked_journals).await?;
                }
                Ok(true)
            };

            self.recovery.with_recovery_quiesced(work).await?;
            if self.mount.recovery.borrow().jid.is_some() || self.mount.settings.is_spectator {
                break;
            }

            tries += 1;
            if tries == JOURNAL_TRIES || !self.mount.is_shared() {
                return Err(self.no_journal_error());
            }

            self.mount.sleep(JOURNAL_RETRY_DELAY).await?;
        }

        let jid = self.mount.recovery.borrow().jid;
        if let Some(jid) = jid {
            let options = self.mount.settings.options(jid);
            let opened = self
                .recovery
                .with_control_glock(
                    self.disk.run_job(move |disk| FileSystem::with_clean_journal(disk, options)),
                )
                .await?;

            *self.mount.fs.borrow_mut() = opened.map_err(|e: MountError| NodeError::Other(e.to_string()))?;
            self.mount.log(LogLevel::Info, format!("jid={jid}, already locked for use"));
            self.mount.start(&self.me, async |node| {
                node.mount.withdraw_on_error(node.journal.run_journal_task().await);
            });
            self.mount.start(&self.me, async |node| {
                node.mount.withdraw_on_error(node.accounting.run_accounting_task().await);
            });
        }

        if self.mount.is_shared() {
            self.mount.start(&self.me, async |node| {
                node.mount.withdraw_on_error(node.file_locks.run_lock_publisher().await);
            });
            self.recovery.with_control_glock(self.recovery.run_recovery_barrier()).await?;
            self.mount.start(&self.me, async |node| {
                node.mount.withdraw_on_error(node.recovery.run_recovery_task().await);
            });
            self.mount.until(WaitTopic::State, || !self.mount.recovery.borrow().blocks_grants()).await?;
        }

        if !self.mount.settings.is_spectator {
            self.recovery.start_cleanup(locked_journals);
        }
        Ok(())
    }

    /// Lets users change a file system that was mounted read-only.
    ///
    /// A read-only mount already owns a journal and takes part in recovery, so other nodes need not be told. It has only skipped the
    /// freeing of unlinked inodes, which now starts in the background. A spectator has no journal, and is refused.
    pub fn make_writable(&self) -> Result<(), NodeError> {
        self.mount.check_mounted()?;
        if self.mount.settings.is_spectator {
            return Err(UserError::ReadOnly.into());
        }

        if self.mount.is_read_only.replace(false) {
            self.recovery.start_cleanup(Vec::new());
        }
        Ok(())
    }

    /// Whether the node refuses all changes by users.
    pub fn is_read_only(&self) -> bool {
        self.mount.is_read_only.get()
    }

    /// Fails if other nodes have mounted a different file system in this lockspace, because each would mistake the other's
    /// journal locks for its own.
    async fn check_lockspace_uuid(&self) -> Result<(), NodeError> {
        let glocks =
            [Glock::Mounted(0), Node::mounted_glock(self.mount.system(|system| system.superblock.uuid))];
        let is_joined = || self.glocks.peek(glocks[1], |entry| entry.held.is_some());

        // Retry, because a leaving node releases the two glocks one after the other.
        for _ in 0..JOURNAL_TRIES {
            let work = async || {
                let mut is_free = [false; 2];
                for (glock, is_free) in glocks.into_iter().zip(&mut is_free) {
                    self.glocks.release_glock(glock).await?;
                    *is_free =
                        self.glocks.acquire_glock(glock, GlockMode::Exclusive, GlockRequest::Try).await?;
                    self.glocks.release_glock(glock).await?;
                }

                for glock in glocks.into_iter().filter(|_| is_free != [false, true]) {
                    self.glocks.acquire_glock(glock, GlockMode::Shared, GlockRequest::Acquire).await?;
                }
                Ok(true)
            };

            self.recovery.with_recovery_quiesced(work).await?;
            if is_joined() {
                return Ok(());
            }

            self.mount.sleep(JOURNAL_RETRY_DELAY).await?;
        }

        Err(NodeError::Other(
            "another node has mounted a file system with the same lock table but a different UUID; give this one its own lock table \
             with `tunegfs2 -o locktable=`"
                .into(),
        ))
    }

    /// Takes a journal that this node has just replayed, or any unowned one.
    async fn choose_journal(&self, locked_journals: &mut Vec<usize>) -> Result<(), NodeError> {
        let journals = self.mount.fs.borrow().system().journals.len();
        for jid in (0..journals).filter(|jid| self.mount.settings.jid.is_none_or(|wanted| wanted == *jid)) {
            let was_locked = locked_journals.contains(&jid);
            if was_locked || self.recovery.try_lock_journal(jid).await? {
                if !was_locked && self.mount.is_shared() {
                    // The journal's node may have released it since the recovery round.
                    self.recovery.recover(jid).await?;
                }

                locked_journals.retain(|other| *other != jid);
                self.recovery.set_journal_needs_check(jid, true);
                self.mount.recovery.borrow_mut().jid = Some(jid);
                break;
            }
        }

        Ok(())
    }

    fn no_journal_error(&self) -> NodeError {
        let journals = self.mount.fs.borrow().system().journals.len();
        NodeError::Other(match self.mount.settings.jid {
            Some(jid) if jid >= journals => MountError::NoJournal { jid, journals }.to_string(),
            Some(jid) => {
                format!("journal {jid} is in use by another node; omit hostdata=jid= to use a free journal")
            }
            None => format!(
                "all {journals} journals are in use, and each node needs one: run `gfs2_jadd -j1 MOUNTPOINT` on a node that has it mounted"
            ),
        })
    }

    pub(crate) fn handle_glocks_lost(&self) {
        self.mount.recovery.borrow_mut().has_lost_glocks = true;
        self.mount.withdraw("this node has lost its cluster membership and all of its glocks");
        self.mount.tasks.wake_all();
    }

    /// Releases the disk and the glocks, because the mount has ended.
    pub(super) fn leave(&self) {
        let is_clean = self.mount.is_closed();
        self.directory_locks.guard_open_directories();
        self.growth.unwatch_all();
        self.mount.tasks.wake_all();

        if !is_clean {
            self.cache.invalidate_all();
        }

        self.mount.start(&self.me, async move |node| {
            node.disk.await_idle().await;
            if node.mount.is_shared() && !is_clean && is_enforced(SafetyRule::ReplayOnWithdraw) {
                node.hand_over_journals().await;
            } else if node.mount.is_shared() && node.mount.recovery.borrow().skips_peer_cleanup {
                node.drop_journals().await;
                node.file_locks.announce_pending_cleanup();
            }

            if node.mount.is_shared() {
                node.file_locks.announce_leaving();
            }

            node.mount.host.leave();
            node.mount.recovery.borrow_mut().has_left = true;
            node.mount.tasks.wake(WaitTopic::State);
        });
    }

    async fn await_glock_reply(&self, glock: Glock) {
        let is_idle = || self.glocks.peek(glock, |entry| entry.requested.is_none() && entry.drops == 0);
        self.mount
            .wait(WaitTopic::Glock(glock), || self.mount.recovery.borrow().has_lost_glocks || is_idle())
            .await;
    }

    async fn drop_glock_and_wait(&self, glock: Glock) {
        self.await_glock_reply(glock).await;
        self.glocks.drop_glock(glock);
        self.await_glock_reply(glock).await;
    }

    /// Releases all journal glocks. Returns whether there were any.
    async fn drop_journals(&self) -> bool {
        let mut journals = self.glocks.matching(|glock, _| matches!(glock, Glock::Journal(_)));
        journals.sort_unstable();

        for glock in &journals {
            self.drop_glock_and_wait(*glock).await;
        }

        !journals.is_empty()
    }

    /// Releases the journal glocks and runs a recovery barrier. When this returns, no other node will use one of this node's glocks
    /// before this node's journal is replayed.
    async fn hand_over_journals(&self) {
        let had_any = self.drop_journals().await;
        self.drop_glock_and_wait(Glock::Live).await;

        if had_any {
            self.glocks.request_uncached(Glock::Live, GlockMode::Exclusive);
            self.await_glock_reply(Glock::Live).await;
        }
    }

    /// Returns when the node has finished with the disk and the lock manager.
    pub async fn wait_until_left(&self) {
        self.mount.wait(WaitTopic::State, || self.mount.recovery.borrow().has_left).await;
    }

    /// Unmounts after the last user has gone, and leaves the journal clean. The node leaves the lockspace even if this fails.
    pub async fn close(&self) -> Result<(), NodeError> {
        let closed = self.flush_for_unmount().await;
        match &closed {
            Ok(()) => self.mount.terminate(MountState::Closed),
            Err(e) => self.mount.withdraw(&e.to_string()),
        }

        self.wait_until_left().await;
        closed
    }

    async fn flush_for_unmount(&self) -> Result<(), NodeError> {
        self.admin.thaw();
        for (file, inode) in self.cache.take_references() {
            self.orphans.release_open_glock(file);
            if inode.is_orphan && !inode.is_freed {
                self.orphans.queue_orphan(file, inode.is_private);
            }
        }

        self.flush_for_leaving().await
    }

    /// Leaves the journal clean, and decides whether other nodes must clean up after this one.
    pub(super) async fn flush_for_leaving(&self) -> Result<(), NodeError> {
        let Some(jid) = self.mount.recovery.borrow().jid else { return self.mount.check_mounted() };
        self.journal.commit().await?;

        // If the cleanup might have to wait for a fence or a thaw, leave it to other nodes. They find the remaining work in the
        // bitmaps and in this node's per-node files.
        let could_block = || {
            let is_frozen =
                self.glocks.peek(Glock::Freeze, |entry| entry.held.is_none() && entry.migrations.0 > 0);
            !self.mount.recovery.borrow().awaiting_fence.is_empty()
                || is_frozen && self.mount.fs.borrow().is_clean()
        };
        if !could_block() {
            self.mount.until(WaitTopic::Orphans, || !self.operations.is_freeing()).await?;
            match self.accounting.merge_quota_and_statfs().await {
                Err(NodeError::Refused(e)) => {
                    self.mount.log(LogLevel::Warning, format!("cannot merge this node's statfs and quota changes; they remain in its per-node files: {e}"));
                }
                merged => merged?,
            }
        }

        self.mount.is_frozen.set(true);
        self.mount.fs.borrow_mut().freeze(true);
        self.journal.clean_journal().await?;

        let is_control_idle = self.mount.is_shared()
            && self.glocks.peek(Glock::Control, |entry| entry.held.is_none() && entry.requested.is_none());
        let is_done = || {
            let has_unmerged_changes = self.mount.fs.borrow().has_unmerged_changes() != (false, false);
            !has_unmerged_changes
                && self.orphans.are_all_freed()
                && self.cache.files_where(|state| state.is_orphan && !state.is_freed).is_empty()
                && !self.recovery.has_pending_cleanup()
        };

        if is_control_idle
            && is_done()
            && self.glocks.acquire_glock(Glock::Control, GlockMode::Exclusive, GlockRequest::Try).await?
        {
            // Record that the journal is clean, so that other nodes need not read it.
            let mark_clean = async {
                self.recovery.set_journal_needs_check(jid, !is_done());
                Ok(())
            };
            self.recovery.with_control_glock(mark_clean).await?;
        }

        let skips_peer_cleanup = !is_done();
        self.mount.recovery.borrow_mut().skips_peer_cleanup = skips_peer_cleanup;
        Ok(())
    }
}
