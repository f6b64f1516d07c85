//! The locks that a command takes before it writes: first local lock files, then cluster locks.
//!
//! The global lock protects orphan PVs and VG names. It is always taken before a VG lock.

use std::time::{Duration, Instant};

use base::shell_command;
use clvm_api::store::lock;
use clvm_engine::api;
use clvm_formats::metadata::assemble::AssembledGroup;
use clvm_formats::metadata::vg::{Flags, SegmentKind};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use ha_engine::cluster::operations::GetClusterStatus;
use ha_engine::locks::api::{
    ExplainContention, HeldLockRef, LeaveLockspace, ListLockspaces, LockParty, LockQuery, PolledLockRequest,
    ResourceContention, TakeLockRequest, Unlock,
};
use ha_engine::locks::waiter::{LivenessPipes, PollResult, Waiter};
use ha_locks::Mode;
use runtime::control::{CallError, Failure};

use crate::activation_options::is_activated_per_node;
use crate::error::{CommandError, CommandResult};
use crate::inaccessible_vgs;
use crate::inventory::Inventory;
use crate::report::confirm_selection;
use crate::session::CommandSession;

/// A node that is suspended for longer than this has lost quorum.
const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a lock before reporting its holder.
const LOCK_REPORT_DELAY: Duration = Duration::from_secs(3);
const LOCKSPACE_JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The locks that this command holds. They are released on drop.
#[derive(Default)]
pub struct CommandLocks {
    /// The lock files, in the order in which they were taken.
    _local: Vec<lock::VgLock>,
    cluster: Vec<(base::Root, HeldLockRef, LivenessPipes)>,
}

impl Drop for CommandLocks {
    fn drop(&mut self) {
        for (root, held_lock, _) in &self.cluster {
            // If this fails, the daemon releases the lock when the process exits.
            let _ = tool::request::<Unlock>(root, held_lock, tool::SHORT_REQUEST_TIMEOUT);
        }
    }
}

/// How long to wait for an active thin pool to process the messages that the previous command queued.
const POOL_MESSAGE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often to check whether a thin pool has processed its messages.
const POOL_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Whether an active thin pool has pending messages, which the daemon is about to remove from the metadata.
fn has_pending_pool_messages(inventory: &Inventory, group: &VolumeGroup) -> bool {
    let has_messages = |lv: &LogicalVolume| {
        lv.segments
            .iter()
            .any(|segment| matches!(&segment.kind, SegmentKind::ThinPool(pool) if !pool.messages.is_empty()))
    };

    let is_active = |pool: &LogicalVolume| {
        let is_in_pool = |lv: &LogicalVolume| {
            lv.segments
                .iter()
                .any(|segment| matches!(&segment.kind, SegmentKind::Thin(thin) if thin.pool == pool.name))
        };
        group
            .lvs
            .iter()
            .any(|lv| (lv.uuid == pool.uuid || is_in_pool(lv)) && inventory.states.active(lv).is_some())
    };

    group.lvs.iter().any(|lv| has_messages(lv) && is_active(lv))
}

struct ClusterLock {
    /// What the lock protects, as shown in messages, for example `VG data`.
    subject: String,
    query: LockQuery,
    /// The mode that a change requires.
    mode: Mode,
}

/// Returns the VG's cluster lock, named as clvmd or lvmlockd would name it.
fn cluster_lock(group: &VolumeGroup) -> Option<ClusterLock> {
    let lock = |lockspace: String, name: String, mode| {
        Some(ClusterLock {
            subject: format!("VG {}", group.name),
            query: LockQuery { lockspace, name },
            mode,
        })
    };

    if group.flags.has(&Flags::CLUSTERED) {
        return lock("clvmd".to_owned(), format!("V_{}", group.name), Mode::Pw);
    }

    lock(lockspace(group)?, "VGLK".to_owned(), Mode::Ex)
}

/// Returns the dedicated lockspace of a shared VG.
pub fn lockspace(group: &VolumeGroup) -> Option<String> {
    (group.lock_type.as_deref() == Some("dlm")).then(|| format!("lvm_{}", group.name))
}

impl CommandSession<'_, '_> {
    /// How long to wait for a lock; `None` if this command takes no locks.
    fn lock_timeout(&self) -> Option<Duration> {
        let is_locking = !self.args.has("nolocking") && self.conf.text("global/locking_type") != "0";
        is_locking.then(|| self.configured_timeout())
    }

    /// How long to wait for a cluster lock, or `None` if this command takes no cluster locks. A member with quorum takes them even
    /// with `--nolocking`, because other nodes rely on them. If there is no quorum or no cluster, `--nolocking` skips them, so that an
    /// operator can recover a shared VG.
    fn cluster_lock_timeout(&self) -> Option<Duration> {
        let is_quorate = || {
            let cluster = tool::request::<GetClusterStatus>(&self.t.root, &(), tool::SHORT_REQUEST_TIMEOUT);
            cluster.is_ok_and(|cluster| cluster.quorum.quorate)
        };
        self.lock_timeout().or_else(|| is_quorate().then(|| self.configured_timeout()))
    }

    fn configured_timeout(&self) -> Duration {
        if self.conf.is_on("global/wait_for_locks") { lock::LOCK_TIMEOUT } else { Duration::ZERO }
    }

    /// Takes the global lock. On a cluster member, also takes lvmlockd's `GLLK`.
    ///
    /// # Errors
    /// Another command holds the lock, lvm.conf allows no changes, or the command needs the cluster and there is no quorum.
    pub fn lock_global(&mut self) -> CommandResult<CommandLocks> {
        if let Some(reason) = self.read_only_setting().filter(|_| !self.is_test()) {
            return Err(CommandError::failed(format!("Cannot change PVs or volume groups: {reason}.")));
        }

        let mut locks = CommandLocks::default();
        if let Some(timeout) = self.lock_timeout() {
            locks._local.push(lock::acquire(
                &lock::global_path(&self.conf),
                lock::VgLockMode::Write,
                timeout,
            )?);
        }

        let Some(timeout) = self.cluster_lock_timeout().filter(|_| !self.is_test()) else { return Ok(locks) };
        let quorum = match tool::request::<GetClusterStatus>(&self.t.root, &(), tool::SHORT_REQUEST_TIMEOUT) {
            Ok(cluster) => cluster.quorum,
            Err(e @ (CallError::TimedOut { .. } | CallError::Broken { .. })) => {
                return Err(CommandError::failed(format!("Cannot take the global lock: {e}")));
            }
            // No daemon is running, or the node is not in a cluster.
            Err(_) => return Ok(locks),
        };

        if !quorum.quorate && !self.needs_cluster() {
            self.warn("WARNING: Skipping the cluster's global lock, because there is no quorum.");
            return Ok(locks);
        }

        let query = LockQuery { lockspace: "lvm_global".to_owned(), name: "GLLK".to_owned() };
        let global = ClusterLock { subject: "LVM's global lock".to_owned(), query, mode: Mode::Ex };
        let (held_lock, liveness) = self.lock_in_cluster(&global, timeout)?;
        locks.cluster.push((self.t.root.clone(), held_lock, liveness));
        Ok(locks)
    }

    /// Whether the settings, options or operands show that other nodes use the disks of this command.
    fn needs_cluster(&self) -> bool {
        let args = &self.args;
        let has_imported_disk = || {
            let devices = tool::query::<api::ListDevices>(&self.t.root);
            let is_imported = |name: &String| {
                name.starts_with("/dev/disk/by-id/")
                    && devices
                        .as_ref()
                        .map_or(true, |devices| devices.iter().any(|device| device.name == *name))
            };

            args.operands.iter().any(|name| remote::is_name(name) || is_imported(name))
        };

        let creates_shared = || {
            args.has("shared")
                || args.yes_no_value("clustered") == Some(true)
                || args.value("locktype").is_some_and(|kind| kind != "none")
        };

        self.conf.is_on("global/use_lvmlockd")
            || self.conf.text("global/locking_type") == "3"
            || self.command.name == "vgcreate" && creates_shared()
            || has_imported_disk()
    }

    /// Leaves the lockspaces of the shared VGs that this command removed or renamed.
    pub fn leave_stale_lockspaces(&mut self) {
        for lockspace in std::mem::take(&mut self.stale_lockspaces) {
            let joined = tool::request::<ListLockspaces>(&self.t.root, &(), tool::SHORT_REQUEST_TIMEOUT);
            if !joined.is_ok_and(|joined| joined.iter().any(|space| space.name == lockspace)) {
                continue;
            }

            let query = LockQuery { lockspace: lockspace.clone(), name: String::new() };
            if let Err(e) = tool::request::<LeaveLockspace>(&self.t.root, &query, tool::LONG_REQUEST_TIMEOUT)
            {
                self.warn(&format!(
                    "WARNING: Cannot leave the lockspace: {e}. Run `{}`.",
                    shell_command!("dlm_tool leave {}", lockspace)
                ));
            }
        }
    }

    /// The setting that forbids all changes, if there is one.
    fn read_only_setting(&self) -> Option<String> {
        match self.conf.text("global/locking_type").as_str() {
            _ if self.conf.is_on("global/metadata_read_only") => {
                Some("global/metadata_read_only is set".to_owned())
            }
            kind @ ("4" | "5") => Some(format!("global/locking_type {kind} is read-only")),
            _ => None,
        }
    }

    /// Takes only this host's locks of VGs, and scans the devices.
    ///
    /// # Errors
    /// Another command holds one of the locks.
    pub fn lock_local_and_scan(&mut self, groups: &[&str]) -> CommandResult<(CommandLocks, Inventory)> {
        self.print_deferred_warnings();
        let (takes_locks, timeout) =
            self.lock_timeout().map_or((false, Duration::ZERO), |timeout| (true, timeout));
        let mut paths: Vec<_> = groups.iter().map(|group| lock::path(&self.conf, group)).collect();

        // Lock in a fixed order to avoid deadlocks between commands.
        paths.sort_unstable();
        paths.dedup();

        // Only lvremove and lvconvert must wait for a pool's pending messages, because an origin must not be removed before its
        // snapshots have been created.
        let waits_for_pool = ["lvremove", "lvconvert"].contains(&self.command.name);
        let deadline = Instant::now() + POOL_MESSAGE_TIMEOUT;

        loop {
            let mut locks = CommandLocks::default();
            for path in paths.iter().filter(|_| takes_locks) {
                locks._local.push(lock::acquire(path, lock::VgLockMode::Write, timeout)?);
            }

            let inventory = self.scan_inventory()?;
            let is_busy = groups
                .iter()
                .flat_map(|name| inventory.scan.groups_named(name))
                .any(|found| has_pending_pool_messages(&inventory, &found.group));
            if !is_busy || !waits_for_pool || Instant::now() > deadline {
                return Ok((locks, inventory));
            }

            // The daemon needs the lock to remove the messages.
            drop(locks);
            std::thread::sleep(POOL_POLL_INTERVAL);
        }
    }

    /// Locks the VGs that the command will change, and scans the devices.
    ///
    /// # Errors
    /// Another command holds one of the locks.
    pub fn lock_and_scan(&mut self, groups: &[&str]) -> CommandResult<(CommandLocks, Inventory)> {
        let (mut locks, mut inventory) = self.lock_local_and_scan(groups)?;
        let cluster_locks: Vec<_> = groups
            .iter()
            .flat_map(|name| inventory.scan.groups_named(name))
            .filter_map(|found| cluster_lock(&found.group))
            .collect();

        // A local deactivation affects no other node, and a node must be able to stop without quorum.
        let is_local = |found: &AssembledGroup| {
            self.args.value("activate") == Some("ln") || is_activated_per_node(&found.group)
        };
        let is_local_deactivation = inaccessible_vgs::is_deactivation_only(self)
            && groups.iter().flat_map(|name| inventory.scan.groups_named(name)).all(is_local);

        if !cluster_locks.is_empty()
            && !is_local_deactivation
            && let Some(timeout) = self.cluster_lock_timeout()
        {
            for lock in cluster_locks {
                let (held_lock, liveness) = self.lock_in_cluster(&lock, timeout)?;
                locks.cluster.push((self.t.root.clone(), held_lock, liveness));
            }
            // Another node may have changed the VG before the lock was granted.
            inventory = self.scan_inventory()?;
        }

        if let Some(selected) = self.selected.take() {
            confirm_selection(&selected, self, &inventory)?;
        }

        Ok((locks, inventory))
    }

    /// Takes a cluster lock. Waits out the brief suspension that each membership change causes.
    fn lock_in_cluster(
        &mut self,
        lock: &ClusterLock,
        timeout: Duration,
    ) -> CommandResult<(HeldLockRef, LivenessPipes)> {
        let ClusterLock { subject, query, mode } = lock;
        let failed =
            |reason: &dyn std::fmt::Display| CommandError::failed(format!("Cannot lock {subject}: {reason}"));

        if let Some(reason) = self.quorum_loss_reason() {
            return Err(failed(&reason));
        }

        let liveness = LivenessPipes::new().map_err(|e| failed(&e))?;
        let started = Instant::now();
        let mut waiter = Waiter::default();
        let mut is_reported = false;

        loop {
            let LockQuery { lockspace, name } = query.clone();
            let timeout_ms = timeout.saturating_sub(started.elapsed()).as_millis() as u64;
            let take_request =
                TakeLockRequest { lockspace, name, mode: *mode, timeout_ms, pid: std::process::id() };

            let request = PolledLockRequest {
                request: take_request,
                pipes: liveness.pipes(),
                enclosing_pid: None,
                writes: false,
            };

            let (reason, grace_period) = match waiter.poll(&self.t.root, &request) {
                Ok(PollResult::Granted(held)) => {
                    let held_lock =
                        HeldLockRef { lockspace: query.lockspace.clone(), lock: held.lock, value: None };
                    return Ok((held_lock, liveness));
                }
                Ok(PollResult::Pending) => {
                    if !is_reported && started.elapsed() >= LOCK_REPORT_DELAY {
                        is_reported = true;
                        let holder = self.describe_lock_holder(query, Duration::ZERO);
                        self.warn(&format!("{subject} is {holder}: waiting for it."));
                    }
                    continue;
                }
                // The other nodes cannot report their locks until there is quorum.
                Ok(PollResult::Joining(reason)) => match self.no_quorum_reason() {
                    Some(reason) => (reason, SUSPENSION_TIMEOUT),
                    None => (reason, LOCKSPACE_JOIN_TIMEOUT),
                },
                Ok(PollResult::Suspended(reason)) => (reason, SUSPENSION_TIMEOUT),
                Err(CallError::Refused(failure)) if failure.kind == Failure::BUSY => {
                    return Err(failed(&self.describe_lock_holder(query, timeout)));
                }
                Err(e) => return Err(failed(&e)),
            };

            if started.elapsed() >= grace_period {
                return Err(failed(&reason));
            }
        }
    }

    /// Returns the reason for the loss of quorum if the node has been suspended for longer than a membership change takes.
    /// Commands then fail immediately instead of waiting for a lock.
    pub fn quorum_loss_reason(&self) -> Option<String> {
        let suspended =
            tool::request::<api::SuspendedMillis>(&self.t.root, &(), tool::SHORT_REQUEST_TIMEOUT).ok()?;
        suspended
            .filter(|ms| Duration::from_millis(*ms) >= SUSPENSION_TIMEOUT)
            .and_then(|_| self.no_quorum_reason())
    }

    /// Checks that `global/locking_type` allows the VG to be changed.
    pub fn check_locking(&mut self, group: &VolumeGroup) -> CommandResult {
        let refused =
            |reason: &str| Err(CommandError::failed(format!("Cannot change VG {}: {reason}.", group.name)));
        if let Some(reason) = self.read_only_setting() {
            return refused(&reason);
        }

        match self.conf.text("global/locking_type").as_str() {
            "3" if !group.is_shared()
                && tool::request::<GetClusterStatus>(&self.t.root, &(), tool::SHORT_REQUEST_TIMEOUT)
                    .is_err() =>
            {
                if !self.conf.is_on("global/fallback_to_local_locking") {
                    return refused(
                        "this node is not in a cluster, global/locking_type is 3, and fallback_to_local_locking is off",
                    );
                }

                self.defer_warning(
                    "WARNING: Falling back to local file-based locking: this node is not in a cluster.",
                );
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Returns why this partition has no quorum, or `None` if it has quorum.
    fn no_quorum_reason(&self) -> Option<String> {
        let cluster =
            tool::request::<GetClusterStatus>(&self.t.root, &(), tool::SHORT_REQUEST_TIMEOUT).ok()?;
        (!cluster.quorum.quorate).then(|| format!("no quorum: {}", cluster.quorum.reason))
    }

    /// Describes the holder of a lock that could not be acquired.
    fn describe_lock_holder(&self, query: &LockQuery, timeout: Duration) -> String {
        let contention: Result<ResourceContention, CallError> =
            tool::request::<ExplainContention>(&self.t.root, query, tool::SHORT_REQUEST_TIMEOUT);
        let waited =
            if timeout.is_zero() { String::new() } else { format!("; waited {} s", timeout.as_secs()) };

        // The holder may have released the lock in the meantime.
        format!(
            "in use on {}{waited}",
            LockParty::describe_first_holder(
                &contention.map(|contention| contention.holders).unwrap_or_default()
            )
        )
    }
}
