//! Checks a DRBD setup. Plinth reads drbd.conf and 8.4 metadata unchanged, so the import only verifies that they are usable. It
//! never writes to disks.

use base::shell_command;
use replicator_engine::local::{local_host_sections, main_file, read_files, superblock_at};
use replicator_formats::conf::options::{OptionSection, ignored_reason};
use replicator_formats::conf::{
    Configuration, LocalHost, MetaDisk, ParsedConfig, ResourceSection, TransportFamily, VolumeSection, dump,
    dump_resource,
};
use replicator_formats::ondisk::{DiskState, MetadataLocation, Superblock, SuperblockError, SuperblockFlags};
use runtime::control::{Done, GetStatus};

use crate::HostInfo;
use crate::input::{InputFile, InputKind};
use crate::plan::ImportPlan;

const ANONYMOUS_NODE: LocalHost<'_> = LocalHost { name: "", has_address: &|_| false };
/// Handlers that edit Pacemaker's CIB or call Heartbeat.
const FOREIGN_CLUSTER_HANDLERS: [&str; 6] = [
    "crm-fence-peer",
    "crm-unfence-peer",
    "drbd-peer-outdater",
    "outdate-peer",
    "stonith_admin",
    "rhcs_fence",
];

pub fn plan(inputs: &[InputFile], host_info: &HostInfo, plan: &mut ImportPlan) {
    let input_paths = inputs.iter().filter(|input| input.kind == InputKind::Drbd);
    let input_paths: Vec<String> =
        input_paths.map(|input| input.path.to_string_lossy().into_owned()).collect();
    if input_paths.is_empty() {
        return;
    }

    let ParsedConfig { configuration, warnings } = match merged_config(&input_paths, host_info, plan) {
        Ok(parsed) => parsed,
        Err(problems) => return problems.iter().for_each(|problem| plan.error(problem)),
    };
    for warning in warnings.iter() {
        plan.note_changed(warning.to_string());
    }

    if configuration.resources.is_empty() {
        return plan.note_imported(format!("{} defines no resources", input_paths.join(", ")));
    }

    let local_sections = local_host_sections(
        &tool::root(),
        configuration.clone(),
        host_info.variables.get("__DRBD_NODE__").cloned(),
    );

    let local_sections = local_sections.map_err(|error| plan.error(format!("{error:#}"))).unwrap_or_default();
    plan.add_todo("on each DRBD node, starting with the secondary: stop all users of the devices, run `drbdadm down all` with the stock \
             drbdadm, then `systemctl disable drbd`");

    for resource in &configuration.resources {
        let name = &resource.name;
        if let Some(reason) = unsupported_reason(resource) {
            plan.note_not_imported(format!(
                "resource {name} ({}): {reason}; keep it on the kernel's DRBD, in a separate file",
                resource.location
            ));
            continue;
        }

        report_options(&configuration, resource, plan);
        match local_sections.iter().find(|(local_name, _)| local_name == name) {
            Some((_, host)) => {
                for volume in host.volumes.iter() {
                    check_metadata(name, volume, host_info, plan);
                }
            }
            None => plan.note_changed(format!(
                "resource {name} has no section for this host, so its metadata was not checked"
            )),
        }
    }

    plan.add_final_todo("once plinthd is running, run `drbdadm up all` with Plinth's drbdadm; unless a cluster brings the resources up, also run \
             `systemctl enable plinth-drbd`");
}

/// Returns the configuration that the host should have. If the files in `input_paths` define anything that the host's current
/// configuration lacks, also plans to write a new drbd.conf.
fn merged_config(
    input_paths: &[String],
    host_info: &HostInfo,
    plan: &mut ImportPlan,
) -> Result<ParsedConfig, Vec<String>> {
    let root = &host_info.root;
    let main = main_file(root);
    let main_name: Vec<String> = main.iter().map(|path| path.to_string_lossy().into_owned()).collect();
    let imported = read_files(root, input_paths)?;

    let parsed = match main.is_some().then(|| read_files(root, &main_name)).transpose()? {
        None => imported,
        Some(existing) => {
            let new = &imported.configuration;
            let old = &existing.configuration;
            let is_present = |r: &ResourceSection| {
                old.resource(&r.name).is_some_and(|old| {
                    strip_comments(&dump_resource(old, &ANONYMOUS_NODE))
                        == strip_comments(&dump_resource(r, &ANONYMOUS_NODE))
                })
            };

            let common = |c: &Configuration| {
                dump(
                    &Configuration { file: String::new(), resources: Vec::new(), ..c.clone() },
                    &ANONYMOUS_NODE,
                )
            };
            if new.resources.iter().all(is_present) && (new.common.is_none() || common(new) == common(old)) {
                return Ok(existing);
            }

            if old.resources.is_empty() {
                imported
            } else {
                read_files(root, &[&main_name, input_paths].concat())?
            }
        }
    };

    let text = strip_comments(&dump(&parsed.configuration, &ANONYMOUS_NODE));
    let source =
        replicator_formats::conf::SourceFile { name: "the new drbd.conf".into(), text: text.clone() };
    replicator_formats::conf::read(source, &mut |_, _| Ok(Vec::new()))
        .map_err(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>())?;
    plan.note_changed("the new drbd.conf is a single file: includes are inlined, and comments are dropped");
    plan.write(main.unwrap_or_else(|| root.join("/etc/drbd.conf")), text);
    Ok(parsed)
}

/// Strips the comments from a dump. They only say where each part came from and which host it is for.
fn strip_comments(dumped: &str) -> String {
    dumped.lines().filter(|line| !line.starts_with('#')).flat_map(|line| [line, "\n"]).collect()
}

fn unsupported_reason(resource: &ResourceSection) -> Option<String> {
    let family = resource
        .hosts
        .iter()
        .map(|host| host.address.family)
        .find(|f| matches!(f, TransportFamily::Sdp | TransportFamily::Ssocks));
    match resource.hosts.len() {
        _ if resource.is_stacked() => {
            Some("it is stacked on another resource for a third node, but Plinth replicates between only two nodes".into())
        }
        _ if resource.hosts.iter().any(|host| host.proxy.is_some()) => Some("DRBD Proxy is not supported".into()),
        nodes @ 3.. => Some(format!("it has {nodes} nodes, but Plinth replicates between only two")),
        _ => family.map(|family| format!("the {} transport is not supported, only TCP", family.name())),
    }
}

fn report_options(configuration: &Configuration, resource: &ResourceSection, plan: &mut ImportPlan) {
    let name = &resource.name;
    let addresses: Vec<String> = resource.hosts.iter().map(|host| host.address.to_string()).collect();
    plan.note_imported(format!("resource {name}, between {}", addresses.join(" and ")));

    let settings = [OptionSection::Net, OptionSection::Disk, OptionSection::Options]
        .map(|section| configuration.settings(resource, section));
    let unused = settings.iter().flatten().filter(|setting| ignored_reason(setting.option).is_some());
    plan.note_no_effect(
        &format!("resource {name}: ignored options"),
        unused.map(|setting| setting.option.name),
    );

    for handler in configuration.settings(resource, OptionSection::Handlers) {
        if let Some(program) =
            FOREIGN_CLUSTER_HANDLERS.iter().find(|program| handler.value.contains(**program))
        {
            plan.note_changed(format!(
                "{}: {program} works only with its own cluster manager. Once the nodes form a Plinth cluster, the cluster decides which \
                 node continues",
                handler.location
            ));
        }
    }
}

/// Whether `file`, in the format of /proc/drbd, lists the minor with a disk or a connection.
fn is_listed(host_info: &HostInfo, file: &str, minor: u32) -> bool {
    let text = std::fs::read_to_string(host_info.root.join(file)).unwrap_or_default();
    text.lines()
        .any(|line| line.trim_start().starts_with(&format!("{minor}: cs:")) && !line.contains("Unconfigured"))
}

fn check_metadata(resource: &str, volume: &VolumeSection, host_info: &HostInfo, plan: &mut ImportPlan) {
    let (disk, location) = match &volume.meta_disk {
        MetaDisk::Internal => (&volume.disk, MetadataLocation::Internal),
        MetaDisk::Dedicated(disk) => (disk, MetadataLocation::Flexible),
        MetaDisk::Indexed(disk, index) => (disk, MetadataLocation::Indexed(*index)),
    };

    let minor = volume.device.minor;
    let label = format!("{resource}/{} on {disk}", volume.number);
    if is_listed(host_info, "/run/plinth/proc/drbd", minor)
        && tool::query::<GetStatus<Done>>(&host_info.root).is_ok()
    {
        return plan.note_imported(format!("{label}: already served by Plinth"));
    }

    // The DRBD 9 module lists no devices in /proc/drbd, so also check sysfs.
    let in_kernel = is_listed(host_info, "/proc/drbd", minor)
        || host_info.root.join(format!("/sys/block/drbd{minor}")).exists();
    let (block, bytes) = match superblock_at(disk, location) {
        Ok(found) => found,
        Err(reason) => {
            return plan.note_not_imported(format!(
                "{resource}/{}: cannot read the metadata: {reason}",
                volume.number
            ));
        }
    };

    match Superblock::decode(&block, location, bytes) {
        Err(SuperblockError::Version09) => plan.note_not_imported(format!(
            "{label}: the metadata is in DRBD 9 format (v09), but Plinth reads v08. With the resource down, back it up with dump-md first, \
             using the stock drbdadm. Then run `{}`", shell_command!("plinth drbdadm convert-md {}", resource))),
        Err(SuperblockError::Magic(_)) => plan.note_not_imported(format!(
            "{label}: no metadata found. If the disk has grown, run `{}` to locate it; if the disk is new, \
             run `{}`", shell_command!("drbdadm check-resize {}", resource), shell_command!("drbdadm create-md {}", resource))),
        Err(e) => plan.note_not_imported(format!("{label}: {e}")),
        Ok((superblock, _)) if in_kernel => {
            plan.note_imported(format!("{label}: metadata v08, generation {:016X}", superblock.current));
            plan.add_todo(format!("{label} is IN USE by the kernel's DRBD: take it down there before you bring it up in Plinth"));
        }
        Ok((superblock, _)) => report_disk_state(&label, &superblock, plan),
    }
}

fn report_disk_state(label: &str, superblock: &Superblock, plan: &mut ImportPlan) {
    let state = superblock.disk_state();
    plan.note_imported(format!("{label}: metadata v08, {state}, generation {:016X}", superblock.current));

    let has = |flag| superblock.flags.has(flag);
    if superblock.is_attached || has(SuperblockFlags::PRIMARY) || has(SuperblockFlags::CRASHED_PRIMARY) {
        plan.note_changed(format!(
            "{label} is unclean: it was not shut down properly. `drbdadm up` applies its activity log, and the most recently written \
             extents are resynced"
        ));
    }

    if matches!(state, DiskState::Inconsistent | DiskState::Outdated) {
        plan.note_changed(format!("{label} is {state}: it needs its peer before it can become primary"));
    }
}
