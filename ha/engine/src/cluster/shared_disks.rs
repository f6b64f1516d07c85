//! Finds the kernel disks that cluster.conf names by their identities.
use base::Root;
use ha_cluster::node::FenceRun;
use ha_conf::{SCSI_AGENT, agent_name};
use linux::disks::{self, DiskUser, ResolveError};

use crate::cluster::FenceAgentError;

/// The current name of the disk that has `path` in cluster.conf.
pub fn resolve(root: &Root, path: &str) -> Result<String, ResolveError> {
    disks::resolve(root, &DiskUser::Cluster(path.to_owned()), path, None)
}

/// Records that `current` has worked as the disk `path`.
pub fn bind(root: &Root, path: &str, current: &str) {
    if let Err(error) = disks::bind(root, &DiskUser::Cluster(path.to_owned()), path, current, false) {
        tracing::error!(%path, %error, "cannot record the disk's identity; use its name in /dev/disk/by-id");
    }
}

/// Calls `agent` with the current names of the disks of `fence_scsi`. A reservation on another disk would fence nothing.
pub(crate) fn with_current_names(
    root: &Root,
    run: &FenceRun,
    agent: impl FnOnce(&FenceRun) -> Result<(), FenceAgentError>,
) -> Result<(), FenceAgentError> {
    let paths = run.devices();
    if agent_name(&run.parameters) != SCSI_AGENT || !paths.iter().any(|path| disks::is_kernel_name(path)) {
        return agent(run);
    }

    let names: Vec<String> = paths
        .iter()
        .map(|path| resolve(root, path))
        .collect::<Result<_, _>>()
        .map_err(FenceAgentError::failed)?;
    let mut resolved = run.clone();
    resolved.parameters.insert("devices".to_owned(), names.join(","));

    agent(&resolved)?;
    for (path, current) in paths.iter().zip(&names) {
        bind(root, path, current);
    }
    Ok(())
}
