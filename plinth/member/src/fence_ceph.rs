//! The `fence_ceph` agent, which lets pools on Ceph fail over without a power switch.
//!
//! The agent records the fence in Ceph, which decides a race between two nodes. The pools do the rest: a fenced incarnation cannot take
//! an image's lock, and the next holder blocklists the previous one before it reads anything. The agent protects no other disk.

use ha_cluster::node::{DeviceAction, FenceRun};
use ha_engine::cluster::FenceAgentError;

/// Performs a request.
pub fn run(run: &FenceRun) -> Result<(), FenceAgentError> {
    let parameter = |name| {
        run.parameters
            .get(name)
            .ok_or_else(|| FenceAgentError::failed(format!("fence_ceph requires the parameter {name}")))
    };
    let log =
        remote::fence_log(parameter("image")?, parameter("object")?).map_err(FenceAgentError::failed)?;

    let is_accepted = match run.verb {
        DeviceAction::Off | DeviceAction::Reboot => log.fence(run.by.clone(), run.last(), run.limit),
        DeviceAction::On | DeviceAction::Status => {
            log.is_fenced(&run.by, run.limit).map(|is_fenced| !is_fenced)
        }
    };
    let refusal = || format!("Ceph has a fence of {}", run.by);

    match is_accepted.map_err(FenceAgentError::failed)? {
        true => Ok(()),
        false if run.verb == DeviceAction::Status => Err(FenceAgentError::Failed(refusal())),
        false => Err(FenceAgentError::Refused(refusal())),
    }
}
