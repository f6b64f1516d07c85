//! The steps that the current [change](crate::change) has performed on the engine, and those that it has deferred.
//!
//! Irreversible steps (closing LUNs, ending sessions) are deferred until the change is persisted. If another LUN needs a backing
//! store before then, the old LUN is closed early, and is reopened if the change fails.

use std::net::SocketAddr;
use std::sync::Arc;

use super::backend::{Backend, LunChange, LunHandle, LunSpec, Portal, Tid};
use super::error::{MgmtError, TgtError};
use super::{ControlConfig, Lun, Target};

/// A step that has been performed, with the data needed to undo it.
#[derive(Debug)]
enum UndoStep {
    OpenedLun(LunHandle),
    /// Holds the changes that restore the LUN, in order.
    UpdatedLun(LunHandle, Vec<LunChange>, Box<LunSpec>),
    /// Closed early because its backing store was needed.
    ClosedLun(LunHandle),
    OpenedPortal(SocketAddr),
    ClosedPortal(Portal),
}

/// A step that is deferred until the change is persisted.
#[derive(Debug)]
enum DeferredStep {
    CloseLun(LunHandle),
    ClosePortal(Portal),
    /// The LUN was brought back online.
    AcceptLoss(LunHandle),
    /// The target was deleted: end its sessions, and then close its LUNs.
    TearDownTarget(Tid, Vec<LunHandle>),
}

/// The progress of the current change.
#[derive(Debug, Default)]
pub(super) struct ConfigTransaction {
    undo_log: Vec<UndoStep>,
    deferred: Vec<Option<DeferredStep>>,
    /// The revision that the requests were planned against, if they name one.
    pub base_revision: Option<u64>,
}

pub(super) struct Savepoint {
    conf: ControlConfig,
    undo_len: usize,
    deferred_len: usize,
}

impl Savepoint {
    /// The configuration at the savepoint.
    pub fn conf(&self) -> &ControlConfig {
        &self.conf
    }
}

impl ConfigTransaction {
    /// Refuses a request that was planned against an earlier state of the target.
    pub fn check_revision(&self, target: &Target, revision: u64) -> Result<(), MgmtError> {
        match self.base_revision {
            Some(base_revision) if target.changed > base_revision && target.changed <= revision => {
                Err(MgmtError::invalid(format!(
                    "target {} was changed by another request in the meantime",
                    target.tid
                )))
            }
            _ => Ok(()),
        }
    }

    pub fn savepoint(&self, conf: &ControlConfig) -> Savepoint {
        Savepoint { conf: conf.clone(), undo_len: self.undo_log.len(), deferred_len: self.deferred.len() }
    }

    /// Runs the deferred steps of a persisted change. Returns the deleted targets with their LUNs, which the caller tears down once no
    /// login can reach them.
    pub fn commit(&mut self, backend: &mut dyn Backend) -> Vec<(Tid, Vec<LunHandle>)> {
        self.undo_log.clear();
        let mut deleted_targets = Vec::new();

        for step in std::mem::take(&mut self.deferred).into_iter().flatten() {
            match step {
                DeferredStep::CloseLun(unit) => close_unit(unit, backend),
                DeferredStep::ClosePortal(portal) => close_portal(portal.address, backend),
                DeferredStep::AcceptLoss(unit) => backend.accept_loss(unit),
                DeferredStep::TearDownTarget(tid, units) => deleted_targets.push((tid, units)),
            }
        }

        deleted_targets
    }

    /// Discards all steps without running or undoing them.
    pub fn forget(&mut self) {
        self.undo_log.clear();
        self.deferred.clear();
    }

    /// Rolls back to `savepoint`. Returns true if LUNs were reopened, which requires a new snapshot.
    pub fn roll_back_to(
        &mut self,
        savepoint: Savepoint,
        conf: &mut ControlConfig,
        instance: &[u8; 16],
        backend: &mut dyn Backend,
    ) -> bool {
        let undo = self.undo_log.split_off(savepoint.undo_len);
        self.deferred.truncate(savepoint.deferred_len);
        *conf = savepoint.conf;

        let mut reopened = false;
        for step in undo.into_iter().rev() {
            match step {
                UndoStep::OpenedLun(unit) => close_unit(unit, backend),
                UndoStep::OpenedPortal(address) => close_portal(address, backend),
                UndoStep::UpdatedLun(unit, changes, spec) => {
                    for change in changes {
                        if let Err(refusal) = backend.update_lun(unit, &change, &spec) {
                            tracing::error!(lun = spec.lun, ?change, error = %refusal, "could not roll back a LUN change");
                        }
                    }
                }
                UndoStep::ClosedLun(unit) => match conf.owner(unit) {
                    Some((tid, lun)) => {
                        let restored = conf.reopen_unit(tid, lun, instance, backend);

                        // A rollback to an earlier savepoint must also see that the LUN was closed.
                        self.undo_log.push(UndoStep::ClosedLun(unit));
                        self.undo_log.extend(restored.map(UndoStep::OpenedLun));
                        reopened = true;
                    }
                    // An earlier, successful part of the change deleted the LUN.
                    None => self.undo_log.push(UndoStep::ClosedLun(unit)),
                },
                UndoStep::ClosedPortal(portal) if conf.portals.open().contains(&portal) => {
                    let host = portal.address.ip().to_string();
                    if let Err(refusal) = backend.open_portal(Some(&host), portal.address.port(), portal.tag)
                    {
                        tracing::error!(portal = %portal.address, error = %refusal, "could not reopen the portal");
                    }
                }
                UndoStep::ClosedPortal(portal) => {
                    self.undo_log.push(UndoStep::ClosedPortal(portal));
                }
            }
        }

        reopened
    }

    /// Opens a LUN. If that fails, closes the backing stores that this change would release anyway, and tries again.
    pub fn open_logical_unit(
        &mut self,
        tid: Tid,
        target: &str,
        spec: &LunSpec,
        backend: &mut dyn Backend,
    ) -> Result<LunHandle, MgmtError> {
        let opened = backend.open_lun(tid, target, spec).or_else(|refusal| {
            let released = self.release_deferred_early(backend);
            if released { backend.open_lun(tid, target, spec) } else { Err(refusal) }
        });

        let opened = opened.inspect_err(
            |failure| tracing::error!(lun = spec.lun, error = %failure.detail, "cannot open the LUN"),
        )?;
        self.undo_log.push(UndoStep::OpenedLun(opened));
        Ok(opened)
    }

    /// Opens a portal. If necessary, first closes the portals that this change removes.
    pub fn listen(
        &mut self,
        host: Option<&str>,
        port: u16,
        tag: u16,
        backend: &mut dyn Backend,
    ) -> Result<Vec<SocketAddr>, MgmtError> {
        let opened = backend.open_portal(host, port, tag).or_else(|refusal| {
            let released = self.release_deferred_early(backend);
            if released { backend.open_portal(host, port, tag) } else { Err(refusal) }
        })?;

        self.undo_log.extend(opened.iter().map(|&address| UndoStep::OpenedPortal(address)));
        Ok(opened)
    }

    /// Changes a LUN, and records how to undo the change.
    pub fn update_unit(
        &mut self,
        unit: LunHandle,
        change: &LunChange,
        (before, after): (&LunSpec, &LunSpec),
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        backend.update_lun(unit, change, after)?;
        let inverse = change.inverse(before);
        self.undo_log.push(UndoStep::UpdatedLun(unit, inverse, Box::new(before.clone())));
        Ok(())
    }

    pub fn defer_close_unit(&mut self, unit: LunHandle) {
        self.deferred.push(Some(DeferredStep::CloseLun(unit)));
    }

    pub fn defer_accept_loss(&mut self, unit: LunHandle) {
        self.deferred.push(Some(DeferredStep::AcceptLoss(unit)));
    }

    pub fn defer_close_portal(&mut self, portal: Portal) {
        self.deferred.push(Some(DeferredStep::ClosePortal(portal)));
    }

    /// Schedules the teardown of a target. The controller is closed last.
    pub fn defer_target_teardown(&mut self, target: &Target) {
        let units = target.luns.values().rev().map(|l| l.handle).collect();
        self.deferred.push(Some(DeferredStep::TearDownTarget(target.tid, units)));
    }

    /// Closes the LUNs and portals that this change removes, without waiting for the commit. A rollback can reopen them. Returns false
    /// if there were none.
    fn release_deferred_early(&mut self, backend: &mut dyn Backend) -> bool {
        let before = self.undo_log.len();
        for slot in &mut self.deferred {
            match slot {
                Some(DeferredStep::CloseLun(unit)) => {
                    close_unit(*unit, backend);
                    self.undo_log.push(UndoStep::ClosedLun(*unit));
                    *slot = None;
                }
                Some(DeferredStep::ClosePortal(portal)) => {
                    close_portal(portal.address, backend);
                    self.undo_log.push(UndoStep::ClosedPortal(*portal));
                    *slot = None;
                }
                Some(DeferredStep::TearDownTarget(_, units)) => {
                    for unit in std::mem::take(units) {
                        close_unit(unit, backend);
                        self.undo_log.push(UndoStep::ClosedLun(unit));
                    }
                }
                Some(DeferredStep::AcceptLoss(_)) | None => {}
            }
        }

        self.undo_log.len() > before
    }
}

impl ControlConfig {
    fn owner(&self, unit: LunHandle) -> Option<(Tid, u64)> {
        let of = |t: &Target| t.luns.values().find(|l| l.handle == unit).map(|l| (t.tid, l.spec.lun));
        self.targets.values().find_map(|t| of(t))
    }

    fn reopen_unit(
        &mut self,
        tid: Tid,
        lun: u64,
        instance: &[u8; 16],
        backend: &mut dyn Backend,
    ) -> Option<LunHandle> {
        let target = self.targets.get(&tid).cloned()?;
        let unit = target.luns.get(&lun)?;
        let mut warnings = Vec::new();
        let restored = Lun::restore(instance, &target.name, tid, &unit.spec, backend, &mut warnings);

        for text in warnings {
            tracing::error!("{text}");
        }

        let restored =
            restored.inspect_err(|e| tracing::error!(tid, lun, error = %e, "cannot reopen the LUN")).ok()?;
        let handle = restored.handle;
        Arc::make_mut(self.targets.get_mut(&tid)?).luns.insert(lun, Arc::new(restored));
        Some(handle)
    }
}

pub(super) fn close_unit(unit: LunHandle, backend: &mut dyn Backend) {
    match backend.close_lun(unit) {
        Ok(()) | Err(MgmtError { error: TgtError::NoLun, .. }) => {}
        Err(refusal) => tracing::error!(error = %refusal, "could not close a LUN"),
    }
}

fn close_portal(address: SocketAddr, backend: &mut dyn Backend) {
    if let Err(refusal) = backend.close_portal(address) {
        tracing::error!(portal = %address, error = %refusal, "could not close the portal");
    }
}
