//! Refuses changes to the cluster resources and replicas that pools own. Placement, monitoring and repairs remain possible.

use base::SharedSort;
use ha_conf::draft::{Draft, Element, is_clone};
use ha_conf::rm;
use pool_api::operations::PoolDefinition;
use pool_catalog::{ErrorKind, PoolResult};
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};

use crate::config::{config, pool_resources};
use crate::ha_target::agents::value_in;
use crate::manager::{PoolManager, check_distinct};

/// See [`is_own_volume`].
type VolumeCheck<'a> = dyn Fn(&str, &str) -> bool + 'a;

/// Whether a pool's replica has this device.
pub fn is_own_volume(host: &dyn crate::host::PoolHost, pool: &str, device: &str) -> bool {
    let resources = host.replicas().view().into_iter().flatten();

    resources
        .filter(|resource| resource.name == pool)
        .flat_map(|own| own.volumes)
        .any(|volume| volume.device == device)
}

/// The settings that a pool depends on. The list is empty once the pool is deleted.
fn owned_settings(text: &str, pool: &str, is_own_volume: &VolumeCheck<'_>) -> Vec<String> {
    let Ok(draft) = Draft::open(text) else { return Vec::new() };
    let [service, replica, clone] = ["pool", "disk", "disk-clone"].map(|suffix| format!("{pool}-{suffix}"));
    let attributes = |element: &Element, names: &[&str]| {
        names.iter().map(|name| element.text(name)).collect::<Vec<_>>().join(" ")
    };
    let mut settings = Vec::new();

    for element in [pool, &service, &replica, &clone].into_iter().filter_map(|id| draft.resource(id)) {
        settings.push(attributes(
            element,
            &["id", "agent", "promotable", "promoted-max", "master-max", "clone-max"],
        ));

        settings.extend(draft.parent(element.id()).map(|parent| parent.id().to_owned()));
        for parameters in element.children_named("params") {
            let names = ["pool", "uuid", "iqn", "drbd_resource", "attach_devices", "adjust_master_score"];
            settings.push(attributes(parameters, &names));

            // A pool finds all of its disks from any one, and needs another when its first is removed.
            let device = parameters.text("device");
            settings.push(if is_own_volume(pool, device) { "any volume" } else { device }.to_owned());
        }
    }

    for (_, constraint) in draft.constraints() {
        if [["rsc", "with-rsc"], ["then", "first"]]
            .iter()
            .any(|[own, other]| constraint.text(own) == pool && constraint.text(other) == clone)
        {
            settings.push(attributes(constraint, &["with-rsc-role", "score", "first-action", "kind"]));
        }
    }

    settings.shared_sort();
    settings
}

/// Checks a change to cluster.conf.
pub fn check_conf_change(old: &str, new: &str, is_own_volume: &VolumeCheck<'_>) -> PoolResult {
    // The service manager reports an invalid file.
    let (Ok(before), Ok(after)) = (rm::read(old), rm::read(new)) else { return Ok(()) };
    for pool in pool_resources(&before.rm).filter_map(|resource| value_in(&resource.parameters, "pool")) {
        let settings = owned_settings(new, pool, is_own_volume);
        if !settings.is_empty() && settings != owned_settings(old, pool, is_own_volume) {
            return Err(ErrorKind::Refused.error(format!(
                "this would change a resource or constraint that pool {pool} owns; use `plinth pool`"
            )));
        }
    }

    let mut pools: Vec<PoolDefinition> = Vec::new();
    let draft = Draft::open(new).map_err(|e| ErrorKind::Invalid.error(e))?;

    for resource in pool_resources(&after.rm) {
        let pool = config(&resource.parameters)?;
        let mut ancestors =
            std::iter::successors(draft.parent(&resource.name), |parent| draft.parent(parent.id()));
        if ancestors.any(is_clone) {
            return Err(ErrorKind::Refused.error(format!(
                "pool {} cannot be cloned, because only one node may serve it",
                pool.definition.name
            )));
        }

        if pool.uuid.is_some() {
            crate::shared_pools::check_fencing(new, &pool.definition.device)?;
        }

        let siblings = after.rm.resources.iter().filter(|other| other.service == resource.service);
        let addresses: Vec<std::net::IpAddr> =
            siblings.filter_map(|other| value_in(&other.parameters, "ip")?.parse().ok()).collect();
        if let Some(ip) =
            pool.portals.iter().map(|portal| portal.address.ip()).find(|ip| !addresses.contains(ip))
        {
            let name = pool.definition.name;
            return Err(ErrorKind::Refused
                .error(format!("pool {name} owns the portal {ip}, so its group needs that address")));
        }

        for other in &pools {
            check_distinct(other, &pool.definition)?;
        }
        pools.push(pool.definition);
    }

    Ok(())
}

impl PoolManager {
    /// Checks a request from drbdadm or drbdsetup. `primary --force` is allowed, because it recovers a pool that has lost its newer copy.
    pub fn check_replica_command(&self, request: &ReplicatorRequest) -> PoolResult {
        let (device, resource) = match request {
            ReplicatorRequest::Device {
                minor,
                action: DeviceAction::Primary { force: false } | DeviceAction::NewCurrentUuid { .. },
            }
            | ReplicatorRequest::DelMinor { minor, .. } => (Some(format!("/dev/drbd{minor}")), None),
            ReplicatorRequest::Down { resource } | ReplicatorRequest::DelResource { resource } => {
                (None, Some(resource))
            }
            _ => return Ok(()),
        };
        match self
            .clustered_pools()
            .iter()
            .find(|pool| Some(&pool.device) == device.as_ref() || Some(&pool.name) == resource)
        {
            Some(pool) => Err(ErrorKind::Refused.error(format!(
                "{} belongs to pool {}; use `plinth pool move`, `plinth pool delete` or `pcs node standby`",
                pool.device, pool.name
            ))),
            None => Ok(()),
        }
    }
}
