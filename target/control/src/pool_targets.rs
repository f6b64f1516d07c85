//! The targets of storage pools. They are [service targets](crate::service_targets) whose initiators and LUNs change while they have
//! sessions.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::acl::Acl;
use super::backend::{AuthSnapshot, Backend, LunChange, LunSpec};
use super::error::MgmtError;
use super::{ControlState, Lun, Target};

/// What distinguishes a pool's target from other service targets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PoolTarget {
    /// The pool's name.
    pub name: String,
    /// False for a pool on one host, which does not depend on the cluster.
    pub is_clustered: bool,
    /// Initiators may also log in at the node's own addresses, as they did before the pool had a peer.
    pub accepts_node_addresses: bool,
    /// The initiators that may log in, and how each authenticates.
    pub initiators: BTreeMap<String, AuthSnapshot>,
}

/// The desired contents of a pool's target.
#[derive(Clone, Debug, Default)]
pub struct PoolExports {
    /// See [`PoolTarget::initiators`].
    pub initiators: BTreeMap<String, AuthSnapshot>,
    /// The LUNs, by a number above 0. A LUN keeps its tasks and state if only its initiators or limits change.
    pub luns: BTreeMap<u64, Arc<LunSpec>>,
}

impl ControlState {
    /// Closes the LUNs that an export has removed from `old`. Because the export is already published, their commands end with an error.
    /// Closing them earlier would abort the commands without a reply, and the initiators would reset their sessions.
    pub(super) fn close_unexported(&self, old: &Target, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        let luns = &self.target(old.tid)?.luns;
        let mut removed = old
            .luns
            .iter()
            .filter(|(number, lun)| luns.get(number).is_none_or(|new| new.handle != lun.handle));
        removed.try_for_each(|(_, lun)| backend.close_lun(lun.handle))
    }

    pub(super) fn export_pool(
        &mut self,
        old: &Target,
        exports: &PoolExports,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        let mut target = Target { acl: Acl::default(), ..old.clone() };
        let pool = target.service.as_mut().and_then(|service| Arc::make_mut(service).pool.as_mut());
        let pool =
            pool.ok_or_else(|| MgmtError::invalid(format!("{} does not belong to a pool", old.name)))?;
        pool.initiators.clone_from(&exports.initiators);
        exports.initiators.keys().try_for_each(|name| target.acl.add_name(name))?;
        for (number, lun) in old.luns.range(1..) {
            if exports.luns.get(number).is_none_or(|spec| spec.identity != lun.spec.identity) {
                target.luns.remove(number);
            }
        }
        for (&number, spec) in exports.luns.range(1..) {
            let handle = match target.luns.get(&number) {
                Some(lun) if lun.spec == **spec => continue,
                Some(lun) => {
                    // The engine takes both limits from the specification.
                    self.update_unit(
                        lun.handle,
                        &LunChange::IopsLimit(spec.limits.iops),
                        (&lun.spec, spec),
                        backend,
                    )?;
                    lun.handle
                }
                None => self.open_logical_unit(old.tid, &old.name, spec, backend)?,
            };
            target.luns.insert(number, Arc::new(Lun { spec: LunSpec::clone(spec), handle, missing: false }));
        }
        self.conf.targets.insert(old.tid, Arc::new(target));
        Ok(())
    }
}
