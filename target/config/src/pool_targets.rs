//! The targets of storage pools. They are [service targets](crate::service_targets) whose initiators and LUNs change while they have
//! sessions.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::acl::Acl;
pub use super::backend::PoolTarget;
use super::backend::{AuthSnapshot, Backend, DeviceType, LunChange, LunLimits, LunSpec, ModePage};
use super::error::MgmtError;
use super::initiator_access::{self, LunMapping};
use super::{ControlState, Lun, Target, identity, luns};

/// A volume as its pool exports it.
#[derive(Clone, Debug)]
pub struct VolumeExport {
    /// The name of the volume's device.
    pub path: String,
    /// The NAA designator in hexadecimal. It is also the serial number and the LUN's name in the cluster.
    pub wwn: String,
    /// The NAA designator and the serial number that initiators see instead. The LUN's state still belongs to `wwn`.
    pub presented: Option<(String, String)>,
    /// Whether the cluster stores the LUN's state.
    pub is_clustered: bool,
    /// The logical sector size in bytes.
    pub logical_bytes: u32,
    /// The physical sector size in bytes.
    pub physical_bytes: u32,
    /// Whether the LUN reports no write cache.
    pub is_write_through: bool,
    /// Whether another pool serves its data.
    pub is_standby: bool,
    /// The rate limits.
    pub limits: LunLimits,
    /// The initiators that see the volume, and how they see it.
    pub mapping: LunMapping,
}

/// The validated LUN of a [`VolumeExport`].
#[derive(Clone, Debug)]
pub struct PoolLun {
    spec: LunSpec,
    mapping: Arc<LunMapping>,
}

impl PoolLun {
    /// Builds the LUN that the target called `target` stores under `number`.
    pub fn new(target: &str, number: u64, volume: VolumeExport) -> Result<PoolLun, MgmtError> {
        luns::check_service_number(number)?;

        let sectors_per_physical = volume.physical_bytes.checked_div(volume.logical_bytes);
        let spec = LunSpec {
            path: Some(volume.path),
            block_size: volume.logical_bytes,
            lbppbe: sectors_per_physical.and_then(u32::checked_ilog2).map(|exponent| exponent as u8),
            scsi_sn: volume.wwn.clone(),
            scsi_sn_given: true,
            cluster_name: volume.is_clustered.then(|| volume.wwn.clone()),
            naa: Some(volume.wwn),
            mode_pages: Vec::from_iter(
                volume.is_write_through.then(|| ModePage::with_write_cache(false, &[])),
            ),
            thin_provisioning: true,
            is_pool_volume: true,
            is_standby: volume.is_standby,
            limits: volume.limits,
            ..LunSpec::new(number, DeviceType::Disk)
        };
        luns::check_spec(&spec)?;

        // Only tgtadm shows this text, so the length limit of a request does not apply.
        let spec = LunSpec { initiators: Some(volume.mapping.to_string()), ..spec };
        let mut spec = identity::with_service_identity(spec, target);

        let own = spec.naa.as_deref().and_then(initiator_access::naa);
        spec.identity = own.ok_or_else(|| MgmtError::invalid("the volume's WWN is invalid"))?;
        if let Some((naa, serial)) = volume.presented {
            spec.naa = Some(naa);
            if !serial.is_empty() {
                spec.scsi_sn = serial;
            }
        }

        Ok(PoolLun { spec, mapping: Arc::new(volume.mapping) })
    }
}

/// Changes to a pool's target.
#[derive(Clone, Debug, Default)]
pub struct PoolExports {
    /// Replaces [`PoolTarget::initiators`].
    pub initiators: Option<BTreeMap<String, AuthSnapshot>>,
    /// The LUNs to set or remove, by a number above 0. A LUN keeps its tasks and state if only its initiators, limits or standby state change.
    pub luns: BTreeMap<u64, Option<PoolLun>>,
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

        for (&number, exported) in exports.luns.range(1..) {
            let previous = target.luns.remove(&number);
            let Some(PoolLun { spec, mapping }) = exported else { continue };

            let handle = match previous.filter(|lun| lun.spec.identity == spec.identity) {
                Some(lun) => {
                    // The engine takes both limits and the standby state from the specification.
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

            let lun = Lun { spec: spec.clone(), handle, missing: false, mapping: Some(Arc::clone(mapping)) };
            target.luns.insert(number, Arc::new(lun));
        }

        self.conf.targets.insert(old.tid, Arc::new(target));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::initiator_access::MappedLun;
    use crate::service_targets::service_lun_spec;

    const TARGET: &str = "iqn.2026-01.com.example:pool";
    const WWN: &str = "6123456789abcdef0000000000000007";

    fn volume() -> VolumeExport {
        let access = |name: &str, lun, read_only| (name.to_owned(), MappedLun { lun, read_only });
        VolumeExport {
            path: "pool:p/v".into(),
            wwn: WWN.into(),
            presented: None,
            is_clustered: true,
            logical_bytes: 4096,
            physical_bytes: 16384,
            is_write_through: true,
            is_standby: false,
            limits: LunLimits::default(),
            mapping: [access("iqn.a:1", 3, false), access("iqn.a:2", 0, true)].into_iter().collect(),
        }
    }

    /// Initiators and the cluster's stored reservations know a volume by these values.
    #[test]
    fn exported_volume_equals_the_lun_with_the_same_tgtadm_options() {
        let options = format!("path=pool:p/v,blocksize=4096,bsopts=cluster={WWN}");
        let parameters = [
            format!("scsi_sn={WWN}"),
            format!("naa={WWN}"),
            "write-cache=off".into(),
            "lbppbe=2".into(),
            "thin_provisioning=1".into(),
            "initiators=iqn.a:1/3 iqn.a:2/0/ro".into(),
        ];
        let parsed = service_lun_spec(TARGET, 3, &options, &parameters).unwrap();

        let PoolLun { spec, mapping } = PoolLun::new(TARGET, 3, volume()).unwrap();
        assert!(spec.cluster_names().eq(parsed.cluster_names()));
        assert_eq!(Some(&*mapping), parsed.mapping().as_ref());
        assert_eq!(
            LunSpec { cluster_name: None, ..spec },
            LunSpec {
                bsopts: None,
                is_pool_volume: true,
                identity: initiator_access::naa(WWN).unwrap(),
                ..parsed
            }
        );
    }

    #[test]
    fn export_with_invalid_number_or_sector_size_is_refused() {
        assert!(PoolLun::new(TARGET, u64::MAX, volume()).is_err());
        assert!(PoolLun::new(TARGET, 1, VolumeExport { logical_bytes: 1000, ..volume() }).is_err());
    }
}
