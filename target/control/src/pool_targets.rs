//! The targets of storage pools. They are [service targets](crate::service_targets) whose initiators and LUNs change while they have
//! sessions.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::acl::Acl;
use super::backend::{AuthSnapshot, Backend, LunChange, LunSpec};
use super::error::MgmtError;
use super::{ControlState, Lun, Target};

pub use super::backend::PoolTarget;

/// Changes to a pool's target.
#[derive(Clone, Debug, Default)]
pub struct PoolExports {
    /// Replaces [`PoolTarget::initiators`].
    pub initiators: Option<BTreeMap<String, AuthSnapshot>>,
    /// The LUNs to set or remove, by a number above 0. A LUN keeps its tasks and state if only its initiators or limits change.
    pub luns: BTreeMap<u64, Option<LunSpec>>,
}

impl ControlState {
    /// Closes the LUNs that an export has removed from `old`. Because the export is already published, their commands end with an error.
    /// Closing them earlier would abort the commands without a reply, and the initiators would reset their sessions.
    pub(super) fn close_unexported(
        &self,
        old: &Target,
        exports: &PoolExports,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        let luns = &self.conf.target(old.tid)?.luns;
        let mut removed = exports
            .luns
            .keys()
            .filter_map(|number| old.luns.get_key_value(number))
            .filter(|(number, lun)| luns.get(number).is_none_or(|new| new.handle != lun.handle));

        removed.try_for_each(|(_, lun)| backend.close_lun(lun.handle))
    }

    pub(super) fn export_pool(
        &mut self,
        old: &Target,
        exports: &PoolExports,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        let mut target = old.clone();
        if let Some(initiators) = &exports.initiators {
            let pool = target.service.as_mut().and_then(|service| Arc::make_mut(service).pool.as_mut());
            let pool =
                pool.ok_or_else(|| MgmtError::invalid(format!("{} does not belong to a pool", old.name)))?;
            pool.initiators = initiators.clone();
            target.acl = Acl::default();
            initiators.keys().try_for_each(|name| target.acl.add_name(name))?;
        }

        for (&number, spec) in exports.luns.range(1..) {
            let (previous, Some(spec)) = (target.luns.remove(&number), spec) else { continue };
            let handle = match previous.filter(|lun| lun.spec.identity == spec.identity) {
                Some(lun) => {
                    // The engine takes both limits from the specification.
                    self.transaction.update_unit(
                        lun.handle,
                        &LunChange::IopsLimit(spec.limits.iops),
                        (&lun.spec, spec),
                        backend,
                    )?;
                    lun.handle
                }
                None => self.transaction.open_logical_unit(old.tid, &old.name, spec, backend)?,
            };

            target.luns.insert(number, Arc::new(Lun::new(LunSpec::clone(spec), handle, false)));
        }

        self.conf.targets.insert(old.tid, Arc::new(target));
        Ok(())
    }
}
