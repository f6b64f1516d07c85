//! Clustered LUNs, whose state the cluster persists ([`crate::ledger_driver`]): how they are configured, and how the cluster's operations
//! reach the workers.

use std::sync::{Arc, Weak};

use target_config::backend::{LunHandle, LunSpec, StoreType, TargetSnapshot};
use target_config::cluster::{NAME_BYTES_MAX, is_name};
use target_config::error::{MgmtError, TgtError};

use super::executor::ExecutorMessage;
use super::mailboxes::send_blocking;
use super::shared::EngineShared;
use super::units::BackedUnit;
use crate::ledger_driver::{CompletionGuard, LunOperation};

fn option_key(is_shared: bool) -> &'static str {
    if is_shared { "shared" } else { "cluster" }
}

/// The LUN's validated cluster-wide name, and whether several nodes serve it concurrently.
fn cluster_name(spec: &LunSpec) -> Result<Option<(&str, bool)>, MgmtError> {
    let mut named = spec.cluster_names();
    match (named.next(), named.next()) {
        (None, _) => Ok(None),
        (Some((name, is_shared)), None) if is_name(name) => Ok(Some((name, is_shared))),
        (Some((name, is_shared)), None) => Err(MgmtError::invalid(format!(
            "invalid bsopts {}={name}: expected a name of 1 to {NAME_BYTES_MAX} letters, digits, dots, dashes and underscores",
            option_key(is_shared)
        ))),
        (Some(_), Some(_)) => {
            Err(MgmtError::invalid("invalid bsopts: expected only one cluster=NAME or shared=NAME"))
        }
    }
}

impl EngineShared {
    /// Registers a new LUN with the cluster, if its specification asks for that.
    pub fn attach_to_cluster(self: &Arc<Self>, unit: &BackedUnit, spec: &LunSpec) -> Result<(), MgmtError> {
        let Some((name, is_shared)) = cluster_name(spec)? else { return Ok(()) };
        let refusal =
            |reason: &str| MgmtError::invalid(format!("bsopts {}={name}: {reason}", option_key(is_shared)));

        let ledger = self
            .config
            .ledger_store
            .as_ref()
            .ok_or_else(|| refusal("tgtd cannot be a cluster member; use plinthd"))?;

        // A service that runs on one node at a time also has a guard, which the next node waits for.
        let needs_fence = (is_shared || !spec.is_service) && spec.store != StoreType::Null;
        if let Some(disk) = spec.medium().filter(|_| needs_fence) {
            // tgtadm prints the reason only with this code.
            let unfenceable = |error| MgmtError::new(TgtError::Unknown, format!("{error}"));
            ledger.cluster.check_fencing(&disk).map_err(unfenceable)?;
        }

        let engine = (Arc::downgrade(self), unit.handle);
        let engine =
            Box::new(move |operation, completion| dispatch_operation(&engine, &operation, &completion));
        let registration = ledger
            .register_lun((name, is_shared), (&unit.lu, unit.name()), engine)
            .map_err(|error| refusal(&error.to_string()))?;

        *unit.registration() = Some(registration);
        Ok(())
    }

    /// Refuses a backing store for a shared LUN if this host's cache could hold stale data, or could hold writes that the other nodes
    /// cannot see.
    pub fn check_cache(&self, spec: &LunSpec) -> Result<(), MgmtError> {
        let is_file = |path: &str| {
            spec.store != StoreType::Null
                && !remote::is_name(path)
                && self.config.registry.get(path).is_none()
        };
        match (cluster_name(spec)?, spec.medium()) {
            (Some((name, true)), Some(path)) if remote::is_name(&path) && path.starts_with("nbd") => {
                Err(MgmtError::invalid(format!(
                    "bsopts shared={name}: a write from one node's broken connection to {path} could still overwrite another \
                     node's newer data; use cluster={name}"
                )))
            }
            (Some((name, true)), Some(path)) if is_file(&path) && !spec.flags.direct => {
                Err(MgmtError::invalid(format!(
                    "bsopts shared={name}: I/O to {path} would go through this node's page cache; use bsoflags direct"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Whether a target has a clustered LUN whose commands this node would not answer.
    pub fn has_unserved_clustered_lun(&self, target: &TargetSnapshot) -> bool {
        let mut units = target.luns.iter().filter_map(|&(_, handle)| self.units.get(handle));
        self.config.ledger_store.as_ref().is_some_and(|ledger| ledger.is_used())
            && units.any(|unit| {
                unit.registration().as_ref().is_some_and(|registration| !registration.accepts_logins())
            })
    }
}

/// Passes an operation from the cluster to the workers. A worker that has exited no longer uses the LUN.
fn dispatch_operation(
    (shared, unit): &(Weak<EngineShared>, LunHandle),
    operation: &LunOperation,
    completion: &Arc<CompletionGuard>,
) {
    let Some(shared) = shared.upgrade() else { return };

    // An abort goes to only one worker, which forwards it to the others.
    let workers = if matches!(operation, LunOperation::DropSessions) { usize::MAX } else { 1 };
    let _broadcast_guard = shared.mailboxes.broadcast_lock();

    for mailbox in shared.mailboxes.all().iter().take(workers) {
        let message = ExecutorMessage::LunOperation {
            unit: *unit,
            operation: operation.clone(),
            completion: Arc::clone(completion),
        }
        .into();
        send_blocking(mailbox, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bsopts_select_clustered_or_shared_lun() {
        let read = |options: &str| {
            let spec = LunSpec { bsopts: Some(options.into()), ..LunSpec::default() };
            cluster_name(&spec).map(|found| found.map(|(name, is_shared)| (name.to_owned(), is_shared)))
        };

        assert_eq!(read("allow-in-use:clusters=x"), Ok(None));
        assert_eq!(read("cluster=a-1"), Ok(Some(("a-1".into(), false))));
        assert_eq!(read("allow-in-use:shared=b"), Ok(Some(("b".into(), true))));

        for invalid in [
            "cluster",
            "shared=",
            "cluster=a b",
            "cluster=a:shared=a",
            &format!("cluster={}", "x".repeat(65)),
        ] {
            let detail = read(invalid).unwrap_err().detail;
            assert!(
                detail.starts_with("invalid bsopts") && detail.contains(": expected "),
                "{invalid}: {detail}"
            );
        }
    }
}
