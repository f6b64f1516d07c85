//! Serves the GFS2 operations of the control socket.

use std::fmt::Display;

use gfs2_api::{Administer, ClaimDevice, GFS2_FAILED, ListMounts, Mount, MountProgress};
use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde_json::Value;

use super::MountManager;
use crate::mount_error::MountSetupError;
use crate::mount_host::MountHost;

fn failed(error: impl Display) -> Failure {
    Failure::new(GFS2_FAILED, error)
}

impl MountManager {
    /// The operations that [`MountManager::handle_request`] serves.
    pub const OPERATIONS: &[&str] = &[Mount::NAME, ListMounts::NAME, Administer::NAME, ClaimDevice::NAME];
    /// The operations that read-only clients may send.
    pub const READ_ONLY_OPERATIONS: &[&str] = &[ListMounts::NAME];

    /// Serves one request.
    pub fn handle_request(
        &self,
        host: &dyn MountHost,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        match request.op {
            Mount::NAME => request.serve::<Mount>(|options, request| {
                let mounted = self.mount(host, options, &mut |step| request.report_progress(step));
                if let Err(MountSetupError::Device(error)) = &mounted {
                    request.report_progress(MountProgress::CannotOpen(error.path().to_owned()));
                }

                mounted.map(|()| Done {}).map_err(failed)
            }),
            ClaimDevice::NAME => request.serve::<ClaimDevice>(|claim, request| {
                self.claim(host, &claim.device, &mut |step| request.report_progress(step)).map_err(failed)
            }),
            ListMounts::NAME => request.serve::<ListMounts>(|(), _| Ok(self.list())),
            Administer::NAME => request.serve::<Administer>(|command, request| {
                self.administer(command, &mut |bytes| request.report_progress(bytes)).map_err(failed)
            }),
            _ => Err(request.unknown()),
        }
    }
}
