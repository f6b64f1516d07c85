//! Resources that are stacked on the devices of other resources.

use std::collections::BTreeMap;

use crate::conf::diagnostics::DiagnosticSink;
use crate::conf::model::{
    Configuration, HostIdentity, HostSection, MetaDisk, ResourceSection, VolumeSection,
};
use crate::conf::validate::host_name;

/// The values that a stacked resource inherits from its lower resource: host names, volume numbering and device paths.
struct LowerResource {
    names: Vec<String>,
    explicit: bool,
    devices: BTreeMap<u16, String>,
}

/// Sets each stacked volume's disk to the lower device on `node`, or to an empty path if `node` is not a host of the lower
/// resource. If `node` is empty, uses the first host's device.
pub(crate) fn resolve_lower_devices(
    configuration: &mut Configuration,
    node: &str,
    mut findings: Option<&mut DiagnosticSink>,
) {
    let mut lowers = BTreeMap::new();
    for host in configuration.resources.iter().flat_map(|resource| &resource.hosts) {
        if let HostIdentity::Stacked { lower, .. } = &host.identity
            && !lowers.contains_key(lower)
        {
            let found = configuration.resource(lower).filter(|resource| !resource.is_stacked());
            lowers.insert(lower.clone(), found.and_then(|resource| lower_resource(resource, node)));
        }
    }

    for resource in &mut configuration.resources {
        for host in &mut resource.hosts {
            let HostIdentity::Stacked { lower, names } = &mut host.identity else { continue };
            let mut problem = |message: String| {
                if let Some(findings) = findings.as_deref_mut() {
                    findings.problem(&host.location, message);
                }
            };

            let Some(Some(below)) = lowers.get(lower) else {
                problem(format!(
                    "cannot stack {} on {lower}: it does not exist, has no hosts, or is itself stacked",
                    resource.name
                ));
                continue;
            };

            names.clone_from(&below.names);
            if host.explicit != below.explicit && !host.volumes.is_empty() && !below.devices.is_empty() {
                problem(format!("volumes are numbered in only one of {} and {lower}", resource.name));
            }

            for volume in &mut host.volumes {
                match below.devices.get(&volume.number) {
                    Some(device) => volume.disk.clone_from(device),
                    None => problem(format!(
                        "cannot stack on volume {} of {lower}: no such volume",
                        volume.number
                    )),
                }
                volume.meta_disk = MetaDisk::Internal;
            }
        }
    }
}

fn lower_resource(resource: &ResourceSection, node: &str) -> Option<LowerResource> {
    let local = resource.hosts.iter().find(|host| host.matches_name(node));
    let host: &HostSection = local.or(resource.hosts.first())?;
    let names = resource.hosts.iter().flat_map(|host| match &host.identity {
        HostIdentity::Names(names) => names.clone(),
        _ => vec![host_name(host)],
    });

    let is_local = node.is_empty() || local.is_some();
    let path = |volume: &VolumeSection| if is_local { volume.device.path() } else { String::new() };
    let devices = host.volumes.iter().map(|volume| (volume.number, path(volume)));
    Some(LowerResource { names: names.collect(), explicit: host.explicit, devices: devices.collect() })
}
