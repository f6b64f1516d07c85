//! Reduces a resource in DRBD 9 syntax to the model of 8.4, which has two hosts with one address each and one set of options.
//!
//! | DRBD 9 | becomes |
//! |---|---|
//! | a host with `disk none` | an entry of `ResourceSection::diskless_hosts` |
//! | the first path between the two hosts with disks | the addresses of these hosts |
//! | the options of that connection | options of the resource or its volumes |

use std::collections::BTreeMap;

use base::SharedSort;

use super::connection::{ConnectionDraft, Endpoint, EndpointAddress};
use super::host::{HostDraft, VolumeDraft};
use super::resource::ResourceDraft;
use crate::conf::diagnostics::DiagnosticSink;
use crate::conf::model::{HostAddress, HostIdentity, MetaDisk};
use crate::conf::resolve::overwrite;

/// The value of `disk` for a host without a disk.
const NO_DISK: &str = "none";

/// Applies the DRBD 9 sections of `draft`, and returns the names of the diskless hosts, which it removes from the draft.
pub(super) fn reduce(draft: &mut ResourceDraft, findings: &mut DiagnosticSink) -> Vec<String> {
    check_node_ids(draft, findings);
    let diskless = remove_diskless_hosts(draft, findings);
    let connections = std::mem::take(&mut draft.connections);
    let name = &draft.name;
    let count = draft.hosts.len();
    if count > 2 && !(connections.is_empty() && diskless.is_empty()) {
        let message = format!(
            "resource {name} has {count} replicas, but Plinth replicates between exactly two hosts; keep two hosts with disks, \
             and remove the others or give them `disk none;`"
        );

        findings.problem(&draft.location, message);
        draft.hosts.clear();
        return diskless;
    }

    if count < 2 && !diskless.is_empty() {
        let message = format!(
            "resource {name} needs two hosts with disks, but has {count}: a host with `disk none` can only be a tiebreaker, \
             because diskless clients are not supported"
        );

        findings.problem(&draft.location, message);
        draft.hosts.clear();
        return diskless;
    }

    if draft.hosts.iter().any(|host| host.node_id.is_some()) {
        default_to_internal_metadata(draft);
    }

    apply_connections(draft, &connections, &diskless, findings);
    diskless
}

fn names(host: &HostDraft) -> Vec<String> {
    match &host.identity {
        HostIdentity::Names(names) => names.clone(),
        HostIdentity::Stacked { lower, .. } => vec![lower.clone()],
        HostIdentity::Address => host.address.iter().map(|address| address.ip.clone()).collect(),
    }
}

fn check_node_ids(draft: &ResourceDraft, findings: &mut DiagnosticSink) {
    let mut seen = BTreeMap::new();
    for host in &draft.hosts {
        if let Some(id) = host.node_id
            && let Some(first) = seen.insert(id, &host.location)
        {
            let message = format!("duplicate node-id {id} in resource {}; first used at {first}", draft.name);
            findings.problem(&host.location, message);
        }
    }
}

fn remove_diskless_hosts(draft: &mut ResourceDraft, findings: &mut DiagnosticSink) -> Vec<String> {
    let ResourceDraft { name, hosts, volumes: inherited, .. } = draft;
    let mut diskless = Vec::new();
    hosts.retain(|host| {
        // The host's own `disk` lines override those of the resource.
        let disks: BTreeMap<u16, bool> = (inherited.iter().chain(&host.volumes))
            .filter_map(|volume| Some((volume.number, volume.disk.as_deref()? == NO_DISK)))
            .collect();
        if !disks.values().any(|is_none| *is_none) {
            return true;
        }

        if disks.values().any(|is_none| !is_none) {
            let message =
                format!("a host of resource {name} has `disk none` for only some volumes: expected all or none of them");
            findings.problem(&host.location, message);
        }

        diskless.extend(names(host));
        false
    });
    diskless
}

/// DRBD 9 does not require `meta-disk`.
fn default_to_internal_metadata(draft: &mut ResourceDraft) {
    let ResourceDraft { hosts, volumes: inherited, .. } = draft;
    for volume in inherited.iter_mut() {
        volume.meta_disk.get_or_insert(MetaDisk::Internal);
    }

    let own = hosts.iter_mut().flat_map(|host| &mut host.volumes);
    for volume in own.filter(|volume| inherited.iter().all(|other| other.number != volume.number)) {
        volume.meta_disk.get_or_insert(MetaDisk::Internal);
    }
}

fn apply_connections(
    draft: &mut ResourceDraft,
    connections: &[ConnectionDraft],
    diskless: &[String],
    findings: &mut DiagnosticSink,
) {
    let mut replication: Option<&ConnectionDraft> = None;
    for connection in connections {
        let paths: Vec<_> =
            connection.paths.iter().map(|path| resolve_path(draft, path, diskless, findings)).collect();
        let Some(&[(0, one), (1, other)]) = paths.first().map(Vec::as_slice) else {
            // A connection to a tiebreaker carries no data.
            continue;
        };

        if let Some(first) = replication.replace(connection) {
            let message = format!(
                "duplicate connection in resource {}; first defined at {}",
                draft.name, first.location
            );

            findings.problem(&connection.location, message);
            continue;
        }

        if paths.len() > 1 {
            findings.warn(
                &connection.location,
                "only the first path of this connection is used; for a redundant link, use a bonded interface",
            );
        }

        for (host, endpoint) in draft.hosts.iter_mut().zip([one, other]) {
            host.address = match &endpoint.address {
                EndpointAddress::OfHost => host.address.take(),
                EndpointAddress::Port(port) => {
                    host.address.take().map(|address| HostAddress { port: *port, ..address })
                }
                EndpointAddress::Explicit(address) => Some(address.clone()),
            };
        }

        apply_options(draft, connection, findings);
    }

    if let (Some(first), None, 2) = (connections.first(), replication, draft.hosts.len()) {
        let message = format!("resource {} has no connection between its two hosts with disks", draft.name);
        findings.problem(&first.location, message);
    }
}

/// Returns the endpoints on hosts with disks, each with its host's index, sorted by that index.
fn resolve_path<'p>(
    draft: &ResourceDraft,
    path: &'p [Endpoint],
    diskless: &[String],
    findings: &mut DiagnosticSink,
) -> Vec<(usize, &'p Endpoint)> {
    let mut ends = Vec::new();
    for endpoint in path.iter().filter(|endpoint| !diskless.contains(&endpoint.host)) {
        let has_address =
            |host: &HostDraft| host.address.as_ref().is_some_and(|address| address.ip == endpoint.host);
        match draft.hosts.iter().position(|host| names(host).contains(&endpoint.host) || has_address(host)) {
            Some(index) => ends.push((index, endpoint)),
            None => {
                let host = crate::conf::diagnostics::quote_for_display(&endpoint.host);
                findings.problem(&endpoint.location, format!("resource {} has no host {host}", draft.name));
            }
        }
    }

    ends.shared_sort_by_key(|(index, _)| *index);
    ends
}

/// The options of a connection override those of its resource and volumes.
fn apply_options(draft: &mut ResourceDraft, connection: &ConnectionDraft, findings: &mut DiagnosticSink) {
    overwrite(&mut draft.sections.net, &connection.sections.net);
    overwrite(&mut draft.sections.disk, &connection.sections.disk);

    let own = draft.hosts.iter_mut().flat_map(|host| &mut host.volumes);
    let mut volumes: Vec<&mut VolumeDraft> = draft.volumes.iter_mut().chain(own).collect();
    for volume in &mut volumes {
        volume.disk_options.retain(|old| connection.sections.disk.iter().all(|new| new.option != old.option));
    }

    for (number, settings) in &connection.volumes {
        if volumes.iter().all(|volume| volume.number != *number) {
            findings.problem(&connection.location, format!("resource {} has no volume {number}", draft.name));
        }
        for volume in volumes.iter_mut().filter(|volume| volume.number == *number) {
            overwrite(&mut volume.disk_options, settings);
        }
    }
}
