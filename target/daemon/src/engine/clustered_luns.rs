//! Clustered LUNs, whose state the cluster persists ([`crate::ledger_driver`]): how they are configured, and what workers do on behalf
//! of other nodes.

use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use target_cluster::{NAME_BYTES_MAX, is_name};
use target_session::{CloseMode, SessionId};

use super::message::WorkerMessage;
use super::shared::{BackedUnit, EngineShared};
use super::worker::Worker;
use crate::ledger_driver::{CompletionGuard, LunOperation, LunRegistration};
use target_control::backend::{LunHandle, LunSpec, StoreType, TargetSnapshot};
use target_control::error::MgmtError;

/// Parses `cluster=NAME` or `shared=NAME` in bsopts into the LUN's cluster-wide name, and whether several nodes serve it
/// concurrently.
fn wanted(spec: &LunSpec) -> Result<Option<(&str, bool)>, MgmtError> {
    let mut named = spec.lun_bsopts().map(|word| word.split_once('=').unwrap_or((word, "")));
    let mut named = named.by_ref().filter(|(key, _)| ["cluster", "shared"].contains(key));
    match (named.next(), named.next()) {
        (None, _) => Ok(None),
        (Some((key, name)), None) if is_name(name) => Ok(Some((name, key == "shared"))),
        (Some((key, name)), None) => Err(MgmtError::invalid(format!(
            "bsopts {key}={name}: a name of 1 to {NAME_BYTES_MAX} letters, digits, dots, dashes and underscores is right"
        ))),
        (Some(_), Some(_)) => Err(MgmtError::invalid("bsopts: one cluster=NAME or one shared=NAME is right")),
    }
}

impl BackedUnit {
    pub fn tied(&self) -> MutexGuard<'_, Option<LunRegistration>> {
        self.tied.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Releases the LUN to other nodes, once none of its tasks is running.
    pub fn release_binding(&self) {
        let tied = self.tied().take();
        drop(tied);
    }
}

impl EngineShared {
    /// Registers a new LUN with the cluster, if its specification asks for that.
    pub fn tie(self: &Arc<Self>, unit: &BackedUnit, spec: &LunSpec) -> Result<(), MgmtError> {
        let Some((name, is_shared)) = wanted(spec)? else { return Ok(()) };
        let refusal = |why: &str| {
            let key = if is_shared { "shared" } else { "cluster" };
            MgmtError::invalid(format!("bsopts {key}={name}: {why}"))
        };
        let keeper =
            self.config.keeper.as_ref().ok_or_else(|| refusal("tgtd is in no cluster; plinthd can be"))?;
        let engine = (Arc::downgrade(self), unit.handle);
        let engine = Box::new(move |order, underway| give(&engine, &order, &underway));
        let tied = keeper
            .tie((name, is_shared), (&unit.lu, unit.name()), engine)
            .map_err(|error| refusal(&error.to_string()))?;
        *unit.tied() = Some(tied);
        Ok(())
    }

    /// Refuses a backing store for a shared LUN if this host could hold data that another node has overwritten or never received.
    pub fn check_cache(&self, spec: &LunSpec) -> Result<(), MgmtError> {
        let is_file = |path: &str| {
            spec.store != StoreType::Null
                && !remote::is_name(path)
                && self.config.registry.get(path).is_none()
        };
        match (wanted(spec)?, spec.medium()) {
            (Some((name, true)), Some(path)) if remote::is_name(&path) && path.starts_with("nbd") => {
                Err(MgmtError::invalid(format!(
                    "bsopts shared={name}: after a break, this node would write to {path} again what another one has overwritten; cluster={name} is right"
                )))
            }
            (Some((name, true)), Some(path)) if is_file(&path) && !spec.flags.direct => {
                Err(MgmtError::invalid(format!(
                    "bsopts shared={name}: {path} would go through this node's page cache; bsoflags direct is right"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Whether a target has a clustered LUN whose commands this node would not answer.
    pub fn has_unserved_clustered_lun(&self, target: &TargetSnapshot) -> bool {
        let mut units = target.luns.iter().filter_map(|&(_, handle)| self.unit(handle));
        self.config.keeper.as_ref().is_some_and(|keeper| keeper.is_used())
            && units.any(|unit| unit.tied().as_ref().is_some_and(|tied| !tied.accepts_logins()))
    }
}

/// Passes an order from the cluster to the workers. A worker that has exited no longer uses the LUN.
fn give(
    (shared, unit): &(Weak<EngineShared>, LunHandle),
    order: &LunOperation,
    underway: &Arc<CompletionGuard>,
) {
    let Some(shared) = shared.upgrade() else { return };
    // An abort is one worker's job, and that worker involves the others.
    let workers = if matches!(order, LunOperation::Cut) { usize::MAX } else { 1 };
    let _to_all = shared.to_all();
    for post in shared.posts().iter().take(workers) {
        let mut mail =
            WorkerMessage::Order { unit: *unit, order: order.clone(), underway: Arc::clone(underway) };
        while let Some(full) = post.send(mail).err().filter(|_| post.is_open()) {
            mail = full.0;
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Worker {
    pub fn carry_out(&mut self, unit: LunHandle, order: LunOperation, underway: Arc<CompletionGuard>) {
        match order {
            LunOperation::Abort(victims) => self.abort_for_cluster(unit, victims, underway),
            LunOperation::Cut => {
                let have_it =
                    self.sessions.iter().filter(|(_, s)| s.places.iter().any(|p| p.unit.handle == unit));
                for id in have_it.map(|(id, _)| *id).collect::<Vec<SessionId>>() {
                    self.end_session(id, true, CloseMode::Cut);
                }
                // Include background work that outlives its command.
                let tasks: Vec<usize> =
                    self.tasks.iter().filter(|(_, t)| t.is_on(unit)).map(|(key, _)| key).collect();
                self.end_tasks(&tasks);
                self.jobs.cuts.push((unit, underway));
                self.finish_pending_lun_closes();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bsopts_select_clustered_or_shared_lun() {
        let read = |options: &str| {
            let spec = LunSpec { bsopts: Some(options.into()), ..LunSpec::default() };
            wanted(&spec).map(|found| found.map(|(name, is_shared)| (name.to_owned(), is_shared)))
        };
        assert_eq!(read("allow-in-use:clusters=x"), Ok(None));
        assert_eq!(read("cluster=a-1"), Ok(Some(("a-1".into(), false))));
        assert_eq!(read("allow-in-use:shared=b"), Ok(Some(("b".into(), true))));
        for wrong in [
            "cluster",
            "shared=",
            "cluster=a b",
            "cluster=a:shared=a",
            &format!("cluster={}", "x".repeat(65)),
        ] {
            assert!(read(wrong).unwrap_err().detail.ends_with(" is right"), "{wrong}");
        }
    }
}
