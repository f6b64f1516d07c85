//! Atomic configuration changes.
//!
//! ```text
//!   copy the state ─▶ requests: change the state, open LUNs and portals ─▶ persist ─▶ apply it to the engine's logins,
//!          ▲                           │ refused                              │       then close LUNs and end sessions
//!          └───── roll back ◀──────────┴──────────────────────────────────────┘ no space
//! ```

use std::sync::Arc;

use super::backend::{Backend, Tid};
use super::delta::StateDelta;
use super::error::MgmtError;
use super::saved_state::{ReadySelector, SavedState};
use super::transaction::close_unit;
use super::{ControlConfig, ControlState};

/// Persists a change for the daemon's next start. If it fails, the change is rolled back.
pub type PersistFn<'a> = &'a mut dyn FnMut(&PendingChange<'_>) -> Result<(), MgmtError>;

/// A change that is about to be persisted.
pub struct PendingChange<'a> {
    after: &'a ControlConfig,
    before: &'a ControlConfig,
}

impl PendingChange<'_> {
    /// The complete state that the next start needs.
    pub fn state(&self) -> SavedState {
        self.after.saved(ReadySelector::NextStart)
    }

    /// The difference from the previous state.
    pub fn delta(&self) -> StateDelta {
        StateDelta::between(self.before, self.after)
    }
}

impl ControlConfig {
    /// Whether nothing was modified between the two states. Targets and accounts are compared by pointer, not by value.
    fn is_same_instance(&self, other: &ControlConfig) -> bool {
        let same_targets = self.targets.len() == other.targets.len()
            && self.targets.values().zip(other.targets.values()).all(|(a, b)| Arc::ptr_eq(a, b));
        let same_accounts = self.accounts.len() == other.accounts.len()
            && self.accounts.iter().zip(&other.accounts).all(|(a, b)| Arc::ptr_eq(a, b));

        same_targets
            && same_accounts
            && self.discovery == other.discovery
            && self.portals == other.portals
            && self.system == other.system
            && self.hosts == other.hosts
    }
}

impl ControlState {
    /// Runs `work` and persists the result, or rolls everything back.
    pub(super) fn change<T>(
        &mut self,
        backend: &mut dyn Backend,
        persist: PersistFn<'_>,
        work: impl FnOnce(&mut Self, &mut dyn Backend) -> Result<T, MgmtError>,
    ) -> Result<T, MgmtError> {
        let savepoint = self.transaction.savepoint(&self.conf);
        let done = work(self, backend).and_then(|done| {
            let changed = !self.conf.is_same_instance(savepoint.conf());
            if changed {
                persist(&PendingChange { after: &self.conf, before: savepoint.conf() })?;
            }

            Ok((done, changed))
        });

        match done {
            Ok((done, changed)) => {
                self.finish_commit(changed, backend);
                Ok(done)
            }
            Err(refusal) => {
                let reopened =
                    self.transaction.roll_back_to(savepoint, &mut self.conf, &self.instance, backend);

                // This was the outermost rollback, so nothing is left to undo.
                self.transaction.forget();

                if reopened {
                    self.publish(backend);
                }
                Err(refusal)
            }
        }
    }

    /// Runs a part of a change that can fail without failing the rest.
    pub(super) fn with_savepoint<T>(
        &mut self,
        backend: &mut dyn Backend,
        work: impl FnOnce(&mut Self, &mut dyn Backend) -> Result<T, MgmtError>,
    ) -> Result<T, MgmtError> {
        let savepoint = self.transaction.savepoint(&self.conf);
        let done = work(self, backend);
        if done.is_err() {
            self.transaction.roll_back_to(savepoint, &mut self.conf, &self.instance, backend);
        }
        done
    }

    /// Commits a persisted change: publishes it for logins, and runs the deferred removals.
    fn finish_commit(&mut self, changed: bool, backend: &mut dyn Backend) {
        let deleted_targets = self.transaction.commit(backend);
        if !changed {
            return;
        }

        self.revision += 1;

        // A target that replaces a deleted one must not inherit its sessions.
        let tids: Vec<Tid> = deleted_targets.iter().map(|(tid, _)| *tid).collect();
        self.publisher.publish(&self.conf, &tids, backend);

        for (tid, units) in deleted_targets {
            backend.drop_sessions(tid, None);
            for unit in units {
                close_unit(unit, backend);
            }
        }

        if tids.iter().any(|tid| self.conf.targets.contains_key(tid)) {
            self.publish(backend);
        }
    }
}
