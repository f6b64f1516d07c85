//! Lets hosts inherit volumes from their resource, and checks that the result is complete.

use base::SharedSort;

use super::host::{HostDraft, VolumeDraft};
use super::resource::ResourceDraft;
use crate::conf::diagnostics::{DiagnosticSink, SourceLocation};
use crate::conf::model::{
    DeviceSetting, HostIdentity, HostSection, MetaDisk, ResourceSection, VolumeSection,
};
use crate::conf::resolve::inherit;
use crate::conf::validate::host_name;

pub(super) fn resources(drafts: Vec<ResourceDraft>, findings: &mut DiagnosticSink) -> Vec<ResourceSection> {
    drafts.into_iter().map(|draft| resource(draft, findings)).collect()
}

fn resource(mut draft: ResourceDraft, findings: &mut DiagnosticSink) -> ResourceSection {
    let diskless_hosts = super::topology::reduce(&mut draft, findings);
    let ResourceDraft { name, location, sections, hosts, volumes, .. } = draft;
    let hosts: Vec<HostSection> =
        hosts.into_iter().filter_map(|h| host(h, &name, &volumes, findings)).collect();

    check_same_volumes(&name, &hosts, findings);
    ResourceSection { name, location, sections, hosts, diskless_hosts }
}

fn host(
    draft: HostDraft,
    resource: &str,
    inherited: &[VolumeDraft],
    findings: &mut DiagnosticSink,
) -> Option<HostSection> {
    let HostDraft { identity, location, address, alternate_link_address, proxy, mut volumes, .. } = draft;
    for volume in inherited {
        match volumes.iter_mut().find(|host_volume| host_volume.number == volume.number) {
            Some(host_volume) => inherit_missing(host_volume, volume),
            None => volumes.push(volume.clone()),
        }
    }

    volumes.shared_sort_by_key(|volume| volume.number);
    let explicit = volumes.iter().any(|volume| volume.explicit);
    if explicit && volumes.iter().any(|volume| !volume.explicit) {
        let message = format!(
            "resource {resource} mixes numbered volumes with an unnumbered one; put each volume in a volume N {{ ... }} section"
        );
        findings.problem(&location, message);
    }

    let Some(address) = address else {
        findings.problem(&location, format!("{} has no address in resource {resource}", name_of(&identity)));
        return None;
    };

    let is_stacked = matches!(identity, HostIdentity::Stacked { .. });
    let volumes = volumes
        .into_iter()
        .filter_map(|volume| {
            complete_volume(volume, is_stacked, resource, &name_of(&identity), &location, findings)
        })
        .collect();

    Some(HostSection { identity, location, address, alternate_link_address, proxy, explicit, volumes })
}

fn name_of(identity: &HostIdentity) -> String {
    match identity {
        HostIdentity::Names(names) => names.join(" "),
        HostIdentity::Address => "floating".into(),
        HostIdentity::Stacked { lower, .. } => format!("stacked-on-top-of {lower}"),
    }
}

/// Copies the settings that `host_volume` does not specify from the volume `from`.
fn inherit_missing(host_volume: &mut VolumeDraft, from: &VolumeDraft) {
    host_volume.device = host_volume.device.take().or_else(|| from.device.clone());
    host_volume.disk = host_volume.disk.take().or_else(|| from.disk.clone());
    host_volume.meta_disk = host_volume.meta_disk.take().or_else(|| from.meta_disk.clone());
    inherit(&mut host_volume.disk_options, &from.disk_options);
}

fn complete_volume(
    draft: VolumeDraft,
    is_stacked: bool,
    resource: &str,
    host: &str,
    location: &SourceLocation,
    findings: &mut DiagnosticSink,
) -> Option<VolumeSection> {
    let VolumeDraft { number, device, disk, meta_disk, disk_options, .. } = draft;
    let mut report_if_missing = |missing: bool, keyword: &str| {
        if missing {
            findings.problem(
                location,
                format!("{host} has no {keyword} for volume {number} of resource {resource}"),
            );
        }
    };

    report_if_missing(device.is_none(), "device");
    if is_stacked {
        // The backing disk is the lower device, which is resolved later.
        let disk = String::new();
        let meta_disk = MetaDisk::Internal;
        return Some(VolumeSection { number, disk_options, device: device?, disk, meta_disk });
    }

    report_if_missing(disk.is_none(), "disk");
    report_if_missing(meta_disk.is_none(), "meta-disk");

    let device: DeviceSetting = device?;
    Some(VolumeSection { number, disk_options, device, disk: disk?, meta_disk: meta_disk? })
}

/// Checks that all hosts have the same volumes.
fn check_same_volumes(resource: &str, hosts: &[HostSection], findings: &mut DiagnosticSink) {
    let Some((first, others)) = hosts.split_first() else { return };
    let numbers = |host: &HostSection| host.volumes.iter().map(|volume| volume.number).collect::<Vec<_>>();
    let first_numbers = numbers(first);

    for other in others {
        let other_numbers = numbers(other);
        let one = host_name(first);
        let two = host_name(other);
        let candidates = first_numbers
            .iter()
            .map(|n| (n, &other_numbers, &one, &two))
            .chain(other_numbers.iter().map(|n| (n, &first_numbers, &two, &one)));

        for (number, _, has, lacks) in candidates.filter(|(number, all, ..)| !all.contains(number)) {
            findings.problem(
                &other.location,
                format!("volume {number} of resource {resource} is defined on {has}, but not on {lacks}"),
            );
        }

        if first.explicit != other.explicit && first_numbers == other_numbers && !first_numbers.is_empty() {
            let message =
                format!("the volume of resource {resource} is numbered on only one of {one} and {two}");
            findings.problem(&other.location, message);
        }
    }
}
