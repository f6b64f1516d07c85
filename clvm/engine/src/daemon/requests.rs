//! The handlers of the control socket's volume operations.

use std::collections::BTreeMap;
use std::sync::Arc;

use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;

use crate::daemon::volume_service::VolumeService;
use crate::daemon::{ActivatedVolumes, BlockDeviceHost};
use crate::{VolumeEngine, VolumeError, api};

/// All operations of the volume service.
pub const OPERATIONS: &[&str] = &[
    api::ListDevices::NAME,
    api::ReadDevice::NAME,
    api::WriteDevice::NAME,
    api::Commit::NAME,
    api::CommitZeroing::NAME,
    api::ListOpenPvs::NAME,
    api::Activate::NAME,
    api::Deactivate::NAME,
    api::StartScrub::NAME,
    api::AnnounceDevices::NAME,
    api::ListVolumes::NAME,
    api::SuspendedMillis::NAME,
    api::AwaitCluster::NAME,
    api::ListUnderlyingDevices::NAME,
];

/// The operations that read-only clients may use. Reporting commands must find the PVs and VGs, so these clients may read LVM
/// metadata from a device, but not volume data.
pub const READ_ONLY_OPERATIONS: &[&str] = &[
    api::ListDevices::NAME,
    api::ListVolumes::NAME,
    api::ReadDevice::NAME,
    api::ListUnderlyingDevices::NAME,
    api::ListOpenPvs::NAME,
];

fn failure(VolumeError { is_busy, message, .. }: VolumeError) -> Failure {
    Failure::new(if is_busy { Failure::BUSY } else { api::REFUSED }, message)
}

impl VolumeService {
    fn running_engine(&self) -> Result<Arc<VolumeEngine>, Failure> {
        self.engine().ok_or_else(|| Failure::new(api::REFUSED, "the node daemon is shutting down"))
    }

    /// Even a failed change may have activated or deactivated volumes.
    fn finish_change(
        &self,
        engine: &Arc<VolumeEngine>,
        devices: &dyn BlockDeviceHost,
        result: Result<Vec<String>, VolumeError>,
    ) -> Result<Vec<String>, Failure> {
        self.maintenance.update(engine);
        devices.finish_change(None);
        result.map_err(failure)
    }

    /// Runs a job of another subsystem that may change volumes. The job returns its warnings.
    ///
    /// # Errors
    /// The job has failed, or the service has stopped.
    pub fn change(
        &self,
        devices: &dyn BlockDeviceHost,
        job: impl FnOnce(&Arc<VolumeEngine>) -> Result<Vec<String>, VolumeError>,
    ) -> Result<Vec<String>, Failure> {
        let engine = self.running_engine()?;
        self.finish_change(&engine, devices, job(&engine))
    }

    /// Handles one of [`OPERATIONS`].
    ///
    /// # Errors
    /// The request is invalid or was refused, or the service has stopped.
    pub fn handle(
        &self,
        devices: &dyn BlockDeviceHost,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        let engine = self.running_engine()?;
        let after_change = |result| self.finish_change(&engine, devices, result);

        match request.op {
            api::ListDevices::NAME => request.serve::<api::ListDevices>(|(), _| Ok(engine.devices())),
            api::ListVolumes::NAME => request.serve::<api::ListVolumes>(|(), _| Ok(engine.list())),
            api::ListOpenPvs::NAME => request.serve::<api::ListOpenPvs>(|(), _| {
                Ok(engine.open_pvs().into_iter().map(|(pv, name)| (pv.to_string(), name)).collect())
            }),
            api::SuspendedMillis::NAME => request.serve::<api::SuspendedMillis>(|(), _| {
                Ok(self.suspended().map(|time| time.as_millis() as u64))
            }),
            api::AwaitCluster::NAME => {
                request.serve::<api::AwaitCluster>(|(), _| engine.await_cluster_membership().map_err(failure))
            }
            api::ListUnderlyingDevices::NAME => {
                request.serve::<api::ListUnderlyingDevices>(|(group, volume), _| {
                    Ok(engine.underlying_devices(&group, &volume))
                })
            }
            api::ReadDevice::NAME => request.serve::<api::ReadDevice>(|range, request| {
                let read = if request.is_read_only_client {
                    engine.read_metadata(&range)
                } else {
                    engine.read(&range)
                };
                read.map_err(failure)
            }),
            api::WriteDevice::NAME => request.serve::<api::WriteDevice>(|range, _| {
                engine.write(&range).map(|()| Done {}).map_err(failure)
            }),
            api::Commit::NAME => {
                request.serve::<api::Commit>(|commit, _| after_change(engine.commit(&commit)))
            }
            api::CommitZeroing::NAME => request.serve::<api::CommitZeroing>(|change, _| {
                after_change(engine.commit_zeroing(&change.commit, &change.zero))
            }),
            api::Activate::NAME => request.serve::<api::Activate>(|volumes, _| {
                let result = engine.activate_cluster_wide(&volumes);
                self.maintenance.update(&engine);
                devices.finish_change(Some(ActivatedVolumes {
                    group: &volumes.group,
                    volumes: &volumes.volumes,
                }));

                result.map(|()| Done {}).map_err(failure)
            }),
            api::StartScrub::NAME => request.serve::<api::StartScrub>(|scrub, _| {
                engine.start_scrub(&scrub).map(|()| Done {}).map_err(failure)
            }),
            api::AnnounceDevices::NAME => request.serve::<api::AnnounceDevices>(|(), _| {
                engine.reannounce_devices();
                let mut by_group: BTreeMap<String, Vec<String>> = BTreeMap::new();

                for lv in engine.list() {
                    by_group.entry(lv.group).or_default().push(lv.name);
                }

                for (group, volumes) in &by_group {
                    devices.finish_change(Some(ActivatedVolumes { group, volumes }));
                }
                Ok(Done {})
            }),
            api::Deactivate::NAME => request.serve::<api::Deactivate>(|volumes, _| {
                after_change(engine.deactivate_cluster_wide(&volumes))
            }),
            _ => Err(request.unknown()),
        }
    }
}
