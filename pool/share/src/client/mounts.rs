//! Waits for the cluster to mount or unmount a share.

use std::time::Duration;

use anyhow::{Result, bail};
use base::Root;
use ha_api::services::{Administer, GetStatus};
use ha_conf::rm::Operation;
use ha_services::manager::api::{AdminRequest, FailureStatus, ManagerStatus};
use serde::{Deserialize, Serialize};

use crate::conf::START_TIMEOUT;
use crate::layout::Resources;

/// Outlasts a start, so that the error has the agent's reason.
const TIMEOUT: Duration = START_TIMEOUT.saturating_add(Duration::from_secs(60));

/// Where a share is to be, and where not.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Placement {
    pub resources: Resources,
    /// The version of cluster.conf that says so.
    pub config_version: u64,
    pub mounted: Vec<String>,
    pub unmounted: Vec<String>,
}

pub fn is_mounted_on(status: &ManagerStatus, resources: &Resources, host: &str) -> bool {
    status.instances.iter().any(|instance| {
        let is_running = instance.role.is_some() && instance.in_flight.is_none() && instance.failed.is_none();
        instance.resource == resources.mount && instance.node == host && is_running
    })
}

pub fn describe_failure(FailureStatus { node, reason, .. }: &FailureStatus) -> String {
    match reason.as_str() {
        "" => format!("{node} cannot mount the share in time; see `pcs status` and the log of plinthd there"),
        _ => format!("{node} cannot mount the share: {}", base::text::escape_unprintable(reason)),
    }
}

impl Placement {
    fn failed_starts<'a>(&'a self, status: &'a ManagerStatus) -> impl Iterator<Item = &'a FailureStatus> {
        status.failures.iter().filter(|failure| {
            failure.operation == Operation::Start
                && self.resources.has_primitive(&failure.resource)
                && self.mounted.contains(&failure.node)
        })
    }

    /// What has not happened yet.
    fn pending(&self, status: &ManagerStatus) -> Option<String> {
        if status.config_version < self.config_version {
            return Some("the cluster has not applied its new configuration".to_owned());
        }
        if let Some(host) = self.mounted.iter().find(|host| !is_mounted_on(status, &self.resources, host)) {
            return Some(format!("{host} has not mounted the share"));
        }

        let mut instances =
            status.instances.iter().filter(|instance| self.resources.has_primitive(&instance.resource));
        let remaining = instances.find(|instance| self.unmounted.contains(&instance.node))?;
        Some(format!("{} has not released the share", remaining.node))
    }
}

pub fn await_placement(root: &Root, placement: &Placement) -> Result<()> {
    // The failures of an earlier attempt would keep the share off those hosts.
    for FailureStatus { resource, node, .. } in placement.failed_starts(&tool::query::<GetStatus>(root)?) {
        let request = AdminRequest::Cleanup { resource: Some(resource.clone()), node: Some(node.clone()) };
        tool::request::<Administer>(root, &request, TIMEOUT)?;
    }

    let mut pending = None;
    tool::wait_until(Some(TIMEOUT), || {
        let status = tool::query::<GetStatus>(root)?;
        if let Some(failure) = placement.failed_starts(&status).next() {
            bail!(describe_failure(failure));
        }

        pending = placement.pending(&status).map(|what| [vec![what], status.notices].concat().join("; "));
        Ok(pending.is_none())
    })?;

    match pending {
        Some(pending) => bail!("{pending}; see `pcs status` there"),
        None => Ok(()),
    }
}
