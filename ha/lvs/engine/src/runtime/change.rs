//! Applies ipvsadm's changes. If a change affects one service, the statistics, the trap and the journal are updated only for that
//! service.

use std::collections::BTreeSet;
use std::io;

use lvs_core::director::{Director, RetainedState, ServiceRecord};
use lvs_core::model::api::{CHANGES_MAX, TableChange, TableChangeError};
use lvs_core::model::{Plane, ServiceKey};
use reactor::clock::now;

use super::{DirectorRuntime, switch_path};
use crate::api::DataPathKind;
use crate::connection_sync::SyncError;
use crate::error::DataPathError;
use crate::{journal, lock};

/// The state before a batch of changes.
enum UndoRecord {
    Services(Vec<ServiceRecord>),
    Table(RetainedState),
}

/// Why accepted changes did not reach the kernel or the state files.
#[derive(Debug, thiserror::Error)]
enum CommitError {
    #[error(transparent)]
    DataPath(#[from] DataPathError),
    #[error(transparent)]
    Save(#[from] io::Error),
    #[error(transparent)]
    Sync(#[from] SyncError),
}

impl DirectorRuntime {
    /// Applies a batch of changes. A rejected change has no effect. Every other change is applied to the kernel and saved for the
    /// next daemon.
    pub fn change(&mut self, changes: &[TableChange]) -> Vec<Option<TableChangeError>> {
        let fail_all = |error: String| vec![Some(TableChangeError::Failed(error)); changes.len()];
        if self.is_stopped || changes.len() > CHANGES_MAX {
            return fail_all(format!(
                "the daemon is shutting down, or the request has more than {CHANGES_MAX} changes"
            ));
        }

        // None if a change concerns the whole table, or if there is no table yet.
        let keys: Option<BTreeSet<ServiceKey>> = changes.iter().map(TableChange::service).collect();
        let keys = keys.filter(|_| self.path.is_some());

        // ip_vs may also hold services that another program created.
        let is_kernel = self.settings.path.kind == DataPathKind::Kernel;
        let refreshed = match &keys {
            Some(keys) if !is_kernel => keys.iter().try_for_each(|key| self.refresh_service_stats(key)),
            _ if is_kernel || self.needs_path() || changes.iter().any(Director::needs_plane) => {
                self.open().and_then(|()| self.refresh_stats())
            }
            _ => Ok(()),
        };

        if let Err(error) = refreshed {
            return fail_all(error.to_string());
        }

        let undo = keys.as_ref().map_or_else(
            || UndoRecord::Table(self.director.retained_state()),
            |keys| UndoRecord::Services(self.records(keys)),
        );

        let plane = self.plane();
        let mut apply_one = |change: &TableChange| {
            switch_path::check_daemon(change)?;
            let mut plane = plane.as_ref().map(|plane| lock(plane));
            self.director.change(change, plane.as_mut().map(|plane| &mut **plane as &mut dyn Plane), now())
        };

        let refusals: Vec<Option<TableChangeError>> =
            changes.iter().map(|change| apply_one(change).err()).collect();
        self.apply_effects();

        let committed = match &keys {
            Some(keys) => self.commit_services(keys),
            None => self.commit_table(changes),
        };

        self.update_readiness();
        let Err(error) = committed else { return refusals };
        let needs_undo = |change: &TableChange| {
            !matches!(
                change,
                TableChange::Clear | TableChange::DeleteService(_) | TableChange::DeleteServer(..)
            )
        };

        let error = if changes.iter().any(needs_undo) {
            self.undo(undo);
            error.to_string()
        } else {
            format!("deleted, but the entry may reappear when the daemon restarts: {error}")
        };

        refusals
            .into_iter()
            .map(|refusal| refusal.or_else(|| Some(TableChangeError::Failed(error.clone()))))
            .collect()
    }

    /// Attempts every step even if one fails, and returns the first error.
    fn commit_services(&mut self, keys: &BTreeSet<ServiceKey>) -> Result<(), CommitError> {
        let captured = self.capture_services(keys);
        let recorded = self.append_to_journal(keys);
        captured?;
        Ok(recorded?)
    }

    /// Like `commit_services`, for the whole table. A connection sync error is returned only if one of the changes starts a sync
    /// daemon.
    fn commit_table(&mut self, changes: &[TableChange]) -> Result<(), CommitError> {
        let starts_daemon = changes.iter().any(|change| matches!(change, TableChange::StartDaemon(..)));
        let synced = self.reconcile_sync();
        let captured = self.update_capture();
        let saved = self.save();

        captured?;
        saved?;

        if starts_daemon { Ok(synced?) } else { Ok(()) }
    }

    fn undo(&mut self, undo: UndoRecord) {
        match undo {
            UndoRecord::Services(records) => self.director.restore_services(records),
            UndoRecord::Table(retained) => self.director.restore(retained),
        }

        // The first round sets the weight of the new servers to 0, and the second removes them.
        self.round();
        self.round();
    }

    pub(super) fn refresh_service_stats(&mut self, key: &ServiceKey) -> Result<(), DataPathError> {
        let stats = self.plane().map_or(Ok(None), |plane| lock(&plane).stats_for_service(key));
        self.director.update_service_stats(key, stats?);
        Ok(())
    }

    fn records(&self, keys: &BTreeSet<ServiceKey>) -> Vec<ServiceRecord> {
        keys.iter().map(|key| self.director.record(key)).collect()
    }

    /// Makes the trap capture these services. Deletions can wait, because the trap keeps the rules of deleted services for a while
    /// anyway.
    fn capture_services(&mut self, keys: &BTreeSet<ServiceKey>) -> Result<(), DataPathError> {
        let services: Vec<_> = keys.iter().filter_map(|key| self.director.listed_service(key)).collect();
        let path = self.path.as_mut().filter(|_| self.initial_sync_since.is_none());
        if path.map_or(Ok(false), |path| path.extend_capture(&services))? {
            Ok(())
        } else {
            self.update_capture()
        }
    }

    /// Journals the state of these services, or saves the whole state if the journal cannot be used.
    fn append_to_journal(&mut self, keys: &BTreeSet<ServiceKey>) -> io::Result<()> {
        let has_base = self.saved_state.is_open
            && self.saved_state.generation != 0
            && !self.problems.contains_key("save");
        if has_base && self.journal_entries < journal::ENTRIES_MAX {
            self.journal_entries += 1;
            // On failure, fall back to `save`. It uses reserved blocks if the disk is full, and reports any other error.
            if journal::append(&self.root, self.saved_state.generation, self.records(keys)).is_ok() {
                return Ok(());
            }
        }

        self.save()
    }
}
