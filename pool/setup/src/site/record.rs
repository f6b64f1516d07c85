//! The progress of an upgrade. Only the node that runs the upgrade stores it, and holds a lock while it does.

use std::collections::BTreeSet;
use std::fs::File;

use anyhow::{Result, bail};
use base::Root;
use pool_api::procedures::{UpgradeState, UpgradeStatus};
use runtime::service::lock::{self, LockError};
use runtime::state;
use serde::{Deserialize, Serialize};

const RECORD_PATH: &str = "/var/lib/plinth/upgrade/progress";
const LOCK_PATH: &str = "/var/lib/plinth/upgrade/progress.lock";
/// A request for the status holds the lock for a moment.
const LOCK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// What comes next on the first remaining host. Each stage can be repeated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    #[default]
    BeginMaintenance,
    RunCommand,
    AwaitReturn,
    EndMaintenance,
    AwaitHealth,
}

/// An upgrade.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UpgradeRecord {
    /// The start time, in Unix seconds.
    pub(super) started: u64,
    pub(super) command: Vec<String>,
    pub(super) timeout_seconds: u64,
    pub(super) witness: Option<String>,
    pub(super) remaining: Vec<String>,
    pub(super) stage: Stage,
    /// Identifies the current run of the command. A failed run gets a new one.
    pub(super) run_id: String,
    pub(super) done: Vec<String>,
    /// The hosts on which the administrator has to run the command.
    pub(super) skipped: Vec<String>,
    pub(super) expected_pools: BTreeSet<String>,
    pub(super) accepted_problems: Vec<String>,
    /// Why it has stopped.
    pub(super) error: Option<String>,
    pub(super) is_canceled: bool,
}

impl state::Stored for UpgradeRecord {
    const VERSION: u32 = 1;
}

/// The right to change this node's record.
pub struct RecordLock {
    root: Root,
    _file: File,
}

impl RecordLock {
    pub fn acquire(root: &Root) -> Result<RecordLock> {
        match tool::retry(Some(LOCK_TIMEOUT), || lock::acquire(&root.join(LOCK_PATH))) {
            Err(LockError::Busy { .. }) => {
                bail!("an upgrade is running; see `plinth cluster upgrade --status`")
            }
            file => Ok(RecordLock { root: root.clone(), _file: file? }),
        }
    }

    pub fn write(&self, record: &UpgradeRecord) -> Result<()> {
        Ok(state::write(&self.root.join(RECORD_PATH), record, 0o600)?)
    }

    /// Keeps the record, so that the status does not show an earlier upgrade instead.
    pub fn cancel(&self) -> Result<()> {
        match UpgradeRecord::read(&self.root)?.filter(|record| !record.is_finished()) {
            Some(record) => self.write(&UpgradeRecord { is_canceled: true, ..record }),
            None => Ok(()),
        }
    }

    pub fn discard(&self) -> Result<()> {
        match std::fs::remove_file(self.root.join(RECORD_PATH)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// A node's record, and whether a process is working on it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredUpgrade {
    pub record: UpgradeRecord,
    pub is_running: bool,
}

impl StoredUpgrade {
    pub fn read(root: &Root) -> Result<Option<StoredUpgrade>> {
        let Some(record) = UpgradeRecord::read(root)? else { return Ok(None) };
        let is_running = matches!(lock::acquire(&root.join(LOCK_PATH)), Err(LockError::Busy { .. }));

        Ok(Some(StoredUpgrade { record, is_running }))
    }

    pub fn status(&self, node: &str) -> UpgradeStatus {
        let record = self.record.clone();
        let state = match self.is_running {
            _ if record.is_canceled => UpgradeState::Canceled,
            _ if record.is_finished() => UpgradeState::Done,
            true => UpgradeState::Running,
            false => UpgradeState::Stopped,
        };

        UpgradeStatus {
            state,
            node: node.to_owned(),
            started: record.started,
            done: record.done,
            remaining: record.remaining,
            skipped: record.skipped,
            error: record.error,
        }
    }
}

impl UpgradeRecord {
    /// Reads this node's record.
    pub fn read(root: &Root) -> Result<Option<UpgradeRecord>> {
        Ok(state::read(&root.join(RECORD_PATH))?)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.remaining.is_empty() || self.is_canceled
    }

    /// Whether it has neither finished nor met a problem.
    pub fn is_in_progress(&self) -> bool {
        !self.is_finished() && self.error.is_none()
    }

    /// What the node's status says about an upgrade that a problem has stopped.
    pub fn problem(&self) -> Option<String> {
        let host = self.remaining.first().filter(|_| self.error.is_some() && !self.is_canceled)?;
        Some(format!("the upgrade has stopped at {host}; see `plinth cluster upgrade --status`"))
    }

    /// Records that the current stage is complete.
    pub(super) fn advance(&mut self) {
        self.stage = match self.stage {
            Stage::BeginMaintenance => Stage::RunCommand,
            Stage::RunCommand => Stage::AwaitReturn,
            Stage::AwaitReturn => Stage::EndMaintenance,
            Stage::EndMaintenance => Stage::AwaitHealth,
            Stage::AwaitHealth => {
                self.done.push(self.remaining.remove(0));
                Stage::BeginMaintenance
            }
        };
    }

    /// Moves `local` to the end, unless its turn has begun.
    pub(super) fn postpone(&mut self, local: &str) {
        let begun = usize::from(self.stage != Stage::BeginMaintenance);
        if let Some(index) =
            self.remaining.iter().position(|host| host == local).filter(|index| *index >= begun)
        {
            self.remaining[index..].rotate_left(1);
        }
    }

    /// Whether the node `local` may have ended the upgrade's process by its own restart.
    pub(super) fn has_restarted(&self, local: &str) -> bool {
        self.error.is_none()
            && self.stage != Stage::BeginMaintenance
            && self.remaining.first().is_some_and(|host| host == local)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> UpgradeRecord {
        UpgradeRecord { remaining: ["a", "b", "c"].map(str::to_owned).into(), ..UpgradeRecord::default() }
    }

    #[test]
    fn resuming_node_goes_last_unless_its_turn_has_begun() {
        let mut waiting = record();
        waiting.postpone("a");
        assert_eq!(waiting.remaining, ["b", "c", "a"]);

        let mut begun = record();
        begun.advance();
        begun.postpone("a");
        begun.postpone("b");
        assert_eq!(begun.remaining, ["a", "c", "b"]);
    }

    #[test]
    fn boot_continues_only_the_nodes_own_turn_and_never_after_a_problem() {
        let mut record = record();
        assert!(!record.has_restarted("a"));

        record.advance();
        assert!(record.has_restarted("a") && !record.has_restarted("b"));

        record.error = Some("failed".to_owned());
        assert!(!record.has_restarted("a"));
    }

    #[test]
    fn second_process_cannot_take_a_running_upgrade() {
        let dir = world::TestDir::new();
        let lock = RecordLock::acquire(dir.root()).unwrap();
        lock.write(&record()).unwrap();

        assert!(RecordLock::acquire(dir.root()).is_err());
        assert!(StoredUpgrade::read(dir.root()).unwrap().unwrap().is_running);
    }
}
