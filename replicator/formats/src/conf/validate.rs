//! Consistency checks that detect incompatible options, and minors, disks, metadata slots or addresses that are used twice.

use std::collections::{BTreeMap, BTreeSet};

use crate::conf::diagnostics::{DiagnosticSink, SourceLocation};
use crate::conf::model::{Configuration, HostIdentity, HostSection, MetaDisk, ResourceSection, Setting};
use crate::conf::options::{OptionSection, Protocol};

/// A host's name in messages.
pub(crate) fn host_name(host: &HostSection) -> String {
    match &host.identity {
        HostIdentity::Names(names) => names.join(" "),
        HostIdentity::Address => host.address.ip.clone(),
        HostIdentity::Stacked { lower, .. } => format!("the nodes of {lower}"),
    }
}

pub(crate) fn check(configuration: &Configuration, findings: &mut DiagnosticSink) {
    let mut exclusive_items = ExclusiveItems::default();
    let mut names = BTreeMap::new();

    for resource in &configuration.resources {
        if let Some(first) = names.insert(&resource.name, &resource.location) {
            findings.problem(
                &resource.location,
                format!("duplicate resource {}; first defined at {first}", resource.name),
            );
        }

        exclusive_items.resource(resource, findings);
        check_startup(configuration, resource, findings);
        check_net(configuration, resource, findings);
        check_proxy(resource, findings);
        crate::conf::quorum::check(configuration, resource, findings);
        crate::conf::auto_promote::check(configuration, resource, findings);
    }

    check_resync_after(configuration, findings);
}

/// The minors, disks, metadata slots and addresses in use, each with its owner. The key is the host name and the item.
#[derive(Default)]
struct ExclusiveItems<'c>(BTreeMap<(String, String), ItemOwner<'c>>);

#[derive(Clone, Copy)]
struct ItemOwner<'c> {
    resource: &'c str,
    location: &'c SourceLocation,
    /// The item is a disk with indexed metadata, so other owners may use its other slots.
    is_shared: bool,
}

impl<'c> ExclusiveItems<'c> {
    fn claim(&mut self, host: &str, item: String, owner: ItemOwner<'c>, findings: &mut DiagnosticSink) {
        let key = (host.to_owned(), item);
        let Some(first) = self.0.get(&key) else {
            self.0.insert(key, owner);
            return;
        };

        if first.is_shared && owner.is_shared {
            return;
        }

        let item = &key.1;
        let location = first.location;
        let other = first.resource;
        let on = if host.is_empty() { String::new() } else { format!(" on {host}") };

        let message = match owner.resource {
            resource if resource == other => format!("resource {resource} uses {item}{on} twice"),
            resource => format!(
                "resource {resource} cannot use {item}{on}: it is already used by resource {other} at {location}"
            ),
        };

        findings.problem(owner.location, message);
    }

    fn resource(&mut self, resource: &'c ResourceSection, findings: &mut DiagnosticSink) {
        let mut hosts: BTreeMap<&str, &SourceLocation> = BTreeMap::new();
        for host in &resource.hosts {
            let owner = ItemOwner { resource: &resource.name, location: &host.location, is_shared: false };
            let names: Vec<&str> = match &host.identity {
                HostIdentity::Names(names) | HostIdentity::Stacked { names, .. } => {
                    names.iter().map(String::as_str).collect()
                }
                HostIdentity::Address => vec![&host.address.ip],
            };

            for name in names {
                if let Some(first) = hosts.insert(name, &host.location) {
                    let message = format!(
                        "duplicate host {name} in resource {}; first defined at {first}",
                        resource.name
                    );

                    findings.problem(&host.location, message);
                    continue;
                }
                self.volumes(name, host, owner, findings);
            }

            let address = &host.address;

            // With a proxy, every resource uses the loopback address.
            if !address.ip.starts_with("127.") && address.ip != "::1" {
                self.claim("", format!("the address {address}"), owner, findings);
            }
        }
    }

    fn volumes(
        &mut self,
        name: &str,
        host: &HostSection,
        owner: ItemOwner<'c>,
        findings: &mut DiagnosticSink,
    ) {
        for volume in &host.volumes {
            self.claim(name, format!("minor {}", volume.device.minor), owner, findings);
            self.claim(name, format!("the disk {}", volume.disk), owner, findings);

            match &volume.meta_disk {
                MetaDisk::Internal => {}
                MetaDisk::Dedicated(disk) => self.claim(name, format!("the disk {disk}"), owner, findings),
                MetaDisk::Indexed(disk, index) => {
                    self.claim(
                        name,
                        format!("the disk {disk}"),
                        ItemOwner { is_shared: true, ..owner },
                        findings,
                    );
                    self.claim(name, format!("metadata slot {index} of {disk}"), owner, findings);
                }
            }
        }
    }
}

fn check_startup(configuration: &Configuration, resource: &ResourceSection, findings: &mut DiagnosticSink) {
    let resource_names = &resource.sections.become_primary_on;
    let common = configuration.common.as_ref().map(|common| &common.become_primary_on);
    let names = if resource_names.is_empty() { common.unwrap_or(resource_names) } else { resource_names };
    if names.iter().any(|name| name == "both") {
        let two_primaries = net_setting(configuration, resource, "allow-two-primaries")
            .is_some_and(|setting| setting.value == "yes");
        if !two_primaries {
            let message = format!(
                "resource {} has become-primary-on both, which requires allow-two-primaries in the net section",
                resource.name
            );
            findings.problem(&resource.location, message);
        }

        return;
    }

    for name in
        resource_names.iter().filter(|name| !resource.hosts.iter().any(|host| host.matches_name(name)))
    {
        let hint = findings.hint(name, names_of(resource).into_iter());
        findings.problem(
            &resource.location,
            format!("become-primary-on {name}: resource {} has no such host{hint}", resource.name),
        );
    }
}

fn names_of(resource: &ResourceSection) -> Vec<&str> {
    let names = resource.hosts.iter().flat_map(|host| match &host.identity {
        HostIdentity::Names(names) | HostIdentity::Stacked { names, .. } => names.as_slice(),
        HostIdentity::Address => std::slice::from_ref(&host.address.ip),
    });
    names.map(String::as_str).collect()
}

/// The effective value of a `net` option.
fn net_setting(configuration: &Configuration, resource: &ResourceSection, name: &str) -> Option<Setting> {
    configuration
        .settings(resource, OptionSection::Net)
        .into_iter()
        .rfind(|setting| setting.option.name == name)
}

fn check_net(configuration: &Configuration, resource: &ResourceSection, findings: &mut DiagnosticSink) {
    let net_setting = |name| net_setting(configuration, resource, name);
    let protocol =
        net_setting("protocol").filter(|protocol| !protocol.value.eq_ignore_ascii_case(Protocol::C.word()));
    if let (Some(two_primaries), Some(protocol)) =
        (net_setting("allow-two-primaries").filter(|two_primaries| two_primaries.value == "yes"), protocol)
    {
        let message = format!(
            "resource {} sets allow-two-primaries, which requires protocol C, but {} sets protocol {}",
            resource.name, protocol.location, protocol.value
        );
        findings.problem(&two_primaries.location, message);
    }

    if let Some(secret) = net_setting("shared-secret")
        && net_setting("cram-hmac-alg").is_none()
    {
        findings.warn(&secret.location, "shared-secret has no effect without cram-hmac-alg");
    }

    if let Some(after) = net_setting("after-sb-0pri")
        && let Some(name) = after.value.strip_prefix("discard-node-")
        && !resource.hosts.iter().any(|host| host.matches_name(name))
    {
        let hint = findings.hint(name, names_of(resource).into_iter());
        findings.problem(
            &after.location,
            format!("{}: resource {} has no host {name}{hint}", after.value, resource.name),
        );
    }
}

/// Checks that `resync-after` names existing volumes and forms no cycle.
fn check_resync_after(configuration: &Configuration, findings: &mut DiagnosticSink) {
    let resources = configuration.resources.iter().map(|resource| (resource.name.as_str(), resource));
    let resources: BTreeMap<&str, &ResourceSection> = resources.collect();
    let mut waits: BTreeMap<&str, (&str, &Setting)> = BTreeMap::new();

    for resource in &configuration.resources {
        let volumes =
            resource.hosts.iter().flat_map(|host| &host.volumes).flat_map(|volume| &volume.disk_options);
        for setting in volumes.chain(&resource.sections.disk).filter(|s| s.option.name == "resync-after") {
            let after = setting.value.as_str();
            let (name, number) = match after.rsplit_once('/') {
                Some((name, number)) if !resources.contains_key(after) => (name, Some(number)),
                _ => (after, None),
            };

            let volumes =
                resources.get(name).and_then(|other| other.hosts.first()).map(|host| host.volumes.as_slice());
            let volumes = volumes.unwrap_or_default();

            match number {
                None if volumes.len() > 1 => {
                    let first = volumes.first().map_or(0, |volume| volume.number);
                    let message = format!(
                        "resync-after {after}: {after} has several volumes; specify one, such as {after}/{first}"
                    );

                    findings.problem(&setting.location, message);
                }
                _ if !volumes
                    .iter()
                    .any(|volume| number.is_none_or(|number| number == volume.number.to_string())) =>
                {
                    let message = format!("resync-after {after} has no effect: no such volume");
                    findings.warn(&setting.location, message);
                }
                // A volume may wait for another volume of the same resource.
                Some(_) if name == resource.name => {}
                _ => {
                    waits.insert(&resource.name, (name, setting));
                }
            }
        }
    }

    // Resources whose dependency chains have been checked.
    let mut done: BTreeSet<&str> = BTreeSet::new();
    for start in waits.keys() {
        let mut chain: BTreeSet<&str> = BTreeSet::new();
        let mut at = *start;
        while let Some((next, setting)) = waits.get(at).filter(|_| !done.contains(at)) {
            if !chain.insert(at) {
                findings.problem(
                    &setting.location,
                    format!(
                        "resync-after {}: circular dependency; {at} would wait for itself",
                        setting.value
                    ),
                );
                break;
            }
            at = next;
        }

        done.append(&mut chain);
    }
}

fn check_proxy(resource: &ResourceSection, findings: &mut DiagnosticSink) {
    let proxy_count = resource.hosts.iter().filter(|host| host.proxy.is_some()).count();
    if proxy_count == 0 {
        return;
    }

    if proxy_count < resource.hosts.len() {
        let message = format!(
            "resource {} has a proxy on only one side; configure it on both sides or on neither",
            resource.name
        );
        findings.problem(&resource.location, message);
    }

    let message = format!(
        "resource {} uses DRBD Proxy, which is a separate product and must be running",
        resource.name
    );

    findings.warn(&resource.location, message);
}
