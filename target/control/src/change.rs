//! A change of what is configured: as a whole or not at all.
//!
//! ```text
//!   copy of the state ─▶ requests: state changed, units and portals opened ─▶ kept on the disk ─▶ the engine's logins
//!          ▲                              │ refused                            │ no space         decided by it, then
//!          └───── everything back ◀───────┴────────────────────────────────────┘                 units and sessions end
//! ```
//!
//! What cannot be taken back (units closed, sessions ended) waits until the change is kept. A medium that is needed again
//! before, in another unit, is let go of early, and its unit opened anew where the change fails.

use std::net::SocketAddr;
use std::sync::Arc;

use super::backend::{Backend, LunChange, LunHandle, LunSpec, Portal, Tid};
use super::delta::Delta;
use super::error::{Refusal, TgtError};
use super::{Configured, Control, SavedState, Target};

/// Takes a change to where the next start finds it. What it refuses does not happen.
pub type Keep<'a> = &'a mut dyn FnMut(&Change<'_>) -> Result<(), Refusal>;

/// What is to be kept.
pub struct Change<'a> {
    control: &'a Control,
    before: &'a Configured,
}

impl Change<'_> {
    /// All that the next start needs.
    pub fn state(&self) -> SavedState {
        self.control.saved_for_next_start()
    }

    /// What of it is new.
    pub fn delta(&self) -> Delta {
        Delta::between(self.before, &self.control.conf)
    }
}

/// Done already; how to take it back follows from it.
#[derive(Debug)]
enum Done {
    OpenedUnit(LunHandle),
    /// What makes it as it was, in order.
    UpdatedUnit(LunHandle, Vec<LunChange>, Box<LunSpec>),
    /// Its medium was needed.
    ClosedUnit(LunHandle),
    OpenedPortal(SocketAddr),
    ClosedPortal(Portal),
}

/// To do once the change is kept.
#[derive(Debug)]
enum Later {
    CloseUnit(LunHandle),
    ClosePortal(Portal),
    /// The unit was brought back.
    AcceptLoss(LunHandle),
    /// The target is gone: its sessions end, then its units.
    EndTarget(Tid, Vec<LunHandle>),
}

/// What the change that is being made did so far.
#[derive(Debug, Default)]
pub(super) struct Work {
    done: Vec<Done>,
    later: Vec<Option<Later>>,
    /// The revision that the requests were thought out for, where they say so.
    pub seen: Option<u64>,
}

/// A moment to go back to.
struct Mark {
    conf: Configured,
    done: usize,
    later: usize,
}

impl Work {
    /// Refuses what was decided by an earlier state of the target.
    pub fn check_seen(&self, target: &Target, revision: u64) -> Result<(), Refusal> {
        match self.seen {
            Some(seen) if target.changed > seen && target.changed <= revision => {
                Err(Refusal::invalid(format!("somebody changed target {} meanwhile", target.tid)))
            }
            _ => Ok(()),
        }
    }
}

impl Configured {
    /// Whether it is the same state, not only an equal one.
    fn is(&self, other: &Configured) -> bool {
        let same_targets = self.targets.len() == other.targets.len()
            && self.targets.values().zip(other.targets.values()).all(|(a, b)| Arc::ptr_eq(a, b));
        let same_accounts = self.accounts.len() == other.accounts.len()
            && self.accounts.iter().zip(&other.accounts).all(|(a, b)| Arc::ptr_eq(a, b));
        same_targets
            && same_accounts
            && self.discovery == other.discovery
            && self.portals == other.portals
            && self.stopped_portals == other.stopped_portals
            && self.absent_portals == other.absent_portals
            && self.system == other.system
            && self.hosts == other.hosts
    }
}

impl Control {
    /// Does `work` and has it kept, or leaves everything as it was.
    pub(super) fn change<T>(
        &mut self,
        backend: &mut dyn Backend,
        keep: Keep<'_>,
        work: impl FnOnce(&mut Self, &mut dyn Backend) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let mark = self.mark();
        let done = work(self, backend).and_then(|done| {
            let changed = !self.conf.is(&mark.conf);
            if changed {
                keep(&Change { control: self, before: &mark.conf })?;
            }
            Ok((done, changed))
        });
        match done {
            Ok((done, changed)) => {
                self.settle(changed, backend);
                Ok(done)
            }
            Err(refusal) => {
                let reopened = self.back_to(mark, backend);
                // Nobody goes back further than that.
                self.work.done.clear();
                self.work.later.clear();
                if reopened {
                    self.publish(backend);
                }
                Err(refusal)
            }
        }
    }

    /// A part of a change that may fail without the rest of it.
    pub(super) fn part<T>(
        &mut self,
        backend: &mut dyn Backend,
        work: impl FnOnce(&mut Self, &mut dyn Backend) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        let mark = self.mark();
        let done = work(self, backend);
        if done.is_err() {
            self.back_to(mark, backend);
        }
        done
    }

    fn mark(&self) -> Mark {
        Mark { conf: self.conf.clone(), done: self.work.done.len(), later: self.work.later.len() }
    }

    /// The change is kept: logins are decided by it from now on, and what it takes away goes.
    fn settle(&mut self, changed: bool, backend: &mut dyn Backend) {
        self.work.done.clear();
        let mut ended = Vec::new();
        for later in std::mem::take(&mut self.work.later).into_iter().flatten() {
            match later {
                Later::CloseUnit(unit) => close_unit(unit, backend),
                Later::ClosePortal(portal) => close_portal(portal.address, backend),
                Later::AcceptLoss(unit) => backend.accept_loss(unit),
                Later::EndTarget(tid, units) => ended.push((tid, units)),
            }
        }
        if !changed {
            return;
        }
        self.revision += 1;
        // A target that came in the place of an ended one must not get the sessions of that.
        let tids: Vec<Tid> = ended.iter().map(|(tid, _)| *tid).collect();
        self.publish_without(&tids, backend);
        for (tid, units) in ended {
            backend.drop_sessions(tid, None);
            units.into_iter().for_each(|unit| close_unit(unit, backend));
        }
        if tids.iter().any(|tid| self.conf.targets.contains_key(tid)) {
            self.publish(backend);
        }
    }

    /// True: units were opened anew, which logins have to learn.
    fn back_to(&mut self, mark: Mark, backend: &mut dyn Backend) -> bool {
        let undo = self.work.done.split_off(mark.done);
        self.work.later.truncate(mark.later);
        self.conf = mark.conf;
        let mut reopened = false;
        for done in undo.into_iter().rev() {
            match done {
                Done::OpenedUnit(unit) => close_unit(unit, backend),
                Done::OpenedPortal(address) => close_portal(address, backend),
                Done::UpdatedUnit(unit, changes, spec) => {
                    for change in changes {
                        if let Err(refusal) = backend.update_lun(unit, &change, &spec) {
                            tracing::error!(
                                "lun {}: {change:?} could not be taken back: {refusal}",
                                spec.lun
                            );
                        }
                    }
                }
                Done::ClosedUnit(unit) => match self.owner(unit) {
                    Some((tid, lun)) => {
                        let again = self.reopen_unit(tid, lun, backend);
                        // A way back beyond this one finds the unit closed too.
                        self.work.done.push(Done::ClosedUnit(unit));
                        self.work.done.extend(again.map(Done::OpenedUnit));
                        reopened = true;
                    }
                    // An earlier part of the change gave it up, and that part stands.
                    None => self.work.done.push(Done::ClosedUnit(unit)),
                },
                Done::ClosedPortal(portal) if self.conf.portals.contains(&portal) => {
                    let host = portal.address.ip().to_string();
                    if let Err(refusal) = backend.open_portal(Some(&host), portal.address.port(), portal.tag)
                    {
                        tracing::error!("portal {} could not be opened again: {refusal}", portal.address);
                    }
                }
                Done::ClosedPortal(portal) => self.work.done.push(Done::ClosedPortal(portal)),
            }
        }
        reopened
    }

    fn owner(&self, unit: LunHandle) -> Option<(Tid, u64)> {
        let of = |t: &Target| t.luns.values().find(|l| l.handle == unit).map(|l| (t.tid, l.spec.lun));
        self.conf.targets.values().find_map(|t| of(t))
    }

    fn reopen_unit(&mut self, tid: Tid, lun: u64, backend: &mut dyn Backend) -> Option<LunHandle> {
        let target = self.conf.targets.get(&tid).cloned()?;
        let unit = target.luns.get(&lun)?;
        let mut warnings = Vec::new();
        let again = self.restore_lun(&target.name, tid, &unit.spec, backend, &mut warnings);
        warnings.into_iter().for_each(|text| tracing::error!("{text}"));
        let again = again.inspect_err(|e| tracing::error!("{e}")).ok()?;
        let handle = again.handle;
        Arc::make_mut(self.conf.targets.get_mut(&tid)?).luns.insert(lun, Arc::new(again));
        Some(handle)
    }

    /// Opens a unit. Where that fails, media that this change gives up are let go of, and it is tried again.
    pub(super) fn open_unit(
        &mut self,
        tid: Tid,
        target: &str,
        spec: &LunSpec,
        backend: &mut dyn Backend,
    ) -> Result<LunHandle, Refusal> {
        let opened = backend.open_lun(tid, target, spec).or_else(|refusal| {
            let room = self.let_go(backend);
            if room { backend.open_lun(tid, target, spec) } else { Err(refusal) }
        });
        let opened = opened.inspect_err(|why| tracing::error!("lun {}: {}", spec.lun, why.detail))?;
        self.work.done.push(Done::OpenedUnit(opened));
        Ok(opened)
    }

    /// Opens a portal, in the place of one that this change closes where need be.
    pub(super) fn listen(
        &mut self,
        host: Option<&str>,
        port: u16,
        tag: u16,
        backend: &mut dyn Backend,
    ) -> Result<Vec<SocketAddr>, Refusal> {
        let opened = backend.open_portal(host, port, tag).or_else(|refusal| {
            let room = self.let_go(backend);
            if room { backend.open_portal(host, port, tag) } else { Err(refusal) }
        })?;
        self.work.done.extend(opened.iter().map(|&address| Done::OpenedPortal(address)));
        Ok(opened)
    }

    /// Changes a unit, and remembers what makes it as it was.
    pub(super) fn update_unit(
        &mut self,
        unit: LunHandle,
        change: &LunChange,
        (before, after): (&LunSpec, &LunSpec),
        backend: &mut dyn Backend,
    ) -> Result<(), Refusal> {
        backend.update_lun(unit, change, after)?;
        let back = change.inverse(before);
        self.work.done.push(Done::UpdatedUnit(unit, back, Box::new(before.clone())));
        Ok(())
    }

    pub(super) fn close_unit_later(&mut self, unit: LunHandle) {
        self.work.later.push(Some(Later::CloseUnit(unit)));
    }

    pub(super) fn accept_loss_later(&mut self, unit: LunHandle) {
        self.work.later.push(Some(Later::AcceptLoss(unit)));
    }

    pub(super) fn close_portal_later(&mut self, portal: Portal) {
        self.work.later.push(Some(Later::ClosePortal(portal)));
    }

    /// The controller goes last.
    pub(super) fn end_target_later(&mut self, target: &Target) {
        let units = target.luns.values().rev().map(|l| l.handle).collect();
        self.work.later.push(Some(Later::EndTarget(target.tid, units)));
    }

    /// Does now what would have been done later, as far as it can be taken back. False: there was nothing.
    fn let_go(&mut self, backend: &mut dyn Backend) -> bool {
        let before = self.work.done.len();
        for slot in &mut self.work.later {
            match slot {
                Some(Later::CloseUnit(unit)) => {
                    close_unit(*unit, backend);
                    self.work.done.push(Done::ClosedUnit(*unit));
                    *slot = None;
                }
                Some(Later::ClosePortal(portal)) => {
                    close_portal(portal.address, backend);
                    self.work.done.push(Done::ClosedPortal(*portal));
                    *slot = None;
                }
                Some(Later::EndTarget(_, units)) => {
                    for unit in std::mem::take(units) {
                        close_unit(unit, backend);
                        self.work.done.push(Done::ClosedUnit(unit));
                    }
                }
                Some(Later::AcceptLoss(_)) | None => {}
            }
        }
        self.work.done.len() > before
    }
}

fn close_unit(unit: LunHandle, backend: &mut dyn Backend) {
    match backend.close_lun(unit) {
        Ok(()) | Err(Refusal { error: TgtError::NoLun, .. }) => {}
        Err(refusal) => tracing::error!("a unit could not be closed: {refusal}"),
    }
}

fn close_portal(address: SocketAddr, backend: &mut dyn Backend) {
    if let Err(refusal) = backend.close_portal(address) {
        tracing::error!("portal {address} could not be closed: {refusal}");
    }
}
