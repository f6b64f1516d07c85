//! Commands that need only the configuration file.

use std::fmt::Write;

use replicator_engine::local::BackingDisk;
use replicator_formats::conf::{
    HostIdentity, MetaDisk, VolumeSection, dump, dump_resource, dump_resource_xml, dump_xml, quoted,
};
use tool::{ExitError, Terminal};

use super::selection::SelectedResource;
use super::{DrbdadmContext, EXIT_INVALID_CONFIG};

/// The minimum of the kernel module's `minor_count`.
const MINORS_MIN: usize = 32;
/// How far `minor_count` exceeds the number of configured devices.
const MINORS_MARGIN: usize = 11;

/// The command's output, or `None` if the command needs more than the configuration.
pub(super) fn text(context: &DrbdadmContext<'_>, t: &mut Terminal<'_>) -> Result<Option<String>, ExitError> {
    let mut out = String::new();
    match context.command.name {
        "sh-nop" => {}
        "sh-mod-parms" => {
            let minors = context.all().iter().map(|selected| selected.volumes.len()).sum::<usize>();
            let default_count = MINORS_MIN.max(minors + MINORS_MARGIN);
            let _ = writeln!(
                out,
                "minor_count={}",
                context.configuration.global.minor_count.map_or(default_count, usize::from)
            );
        }
        "sh-resources" => {
            let names: Vec<_> =
                context.all().iter().map(|selected| quoted(&selected.resource.name)).collect();
            if !names.is_empty() {
                let _ = writeln!(out, "{}", names.join(" "));
            }
        }
        "dump" | "dump-xml" => return dump_text(context, t).map(Some),
        "sh-lr-of" if !context.arguments.stacked => {
            return Err("sh-lr-of applies only to stacked resources; use -S sh-lr-of".into());
        }
        "sh-resource" | "sh-lr-of" => {
            for selected in context.selected_resources()? {
                let name = match &selected.local_host.identity {
                    HostIdentity::Stacked { lower, .. } if context.command.name == "sh-lr-of" => lower,
                    _ => &selected.resource.name,
                };
                let _ = writeln!(out, "{}", quoted(name));
            }
        }
        "sh-dev" | "sh-minor" | "sh-ll-dev" | "sh-md-dev" | "sh-md-idx" | "sh-ip" | "sh-udev" => {
            for selected in context.selected_resources()? {
                for volume in &selected.volumes {
                    out.push_str(&format_volume_query(context, &selected, volume)?);
                    out.push('\n');
                }
            }
        }
        _ => return Ok(None),
    }

    Ok(Some(out))
}

fn format_volume_query(
    context: &DrbdadmContext<'_>,
    selected: &SelectedResource<'_>,
    volume: &VolumeSection,
) -> Result<String, ExitError> {
    let disks = BackingDisk::of(&selected.resource.name, volume);
    let current_name =
        |disk: &BackingDisk| disk.verified_name(context.root).map_err(|error| error.to_string());

    Ok(match context.command.name {
        "sh-dev" => volume.device.path(),
        "sh-minor" => volume.device.minor.to_string(),
        "sh-ll-dev" => current_name(&disks[0])?,
        "sh-md-dev" => current_name(&disks[disks.len() - 1])?,
        "sh-md-idx" => match &volume.meta_disk {
            MetaDisk::Internal => "internal".into(),
            MetaDisk::Dedicated(_) => "flexible".into(),
            MetaDisk::Indexed(_, index) => index.to_string(),
        },
        "sh-ip" => selected.local_host.address.ip.clone(),
        _ => udev(context, selected, volume),
    })
}

/// The variables from which udev creates the links below /dev/drbd.
fn udev(context: &DrbdadmContext<'_>, selected: &SelectedResource<'_>, volume: &VolumeSection) -> String {
    let numbered = selected.local_host.explicit || context.configuration.global.udev_always_use_vnr;
    let number = if numbered { format!("/{}", volume.number) } else { String::new() };
    let path = volume.device.path();
    let device = path.strip_prefix("/dev/").unwrap_or(&path);
    let disk = volume.disk.strip_prefix("/dev/").unwrap_or(&volume.disk);

    format!("RESOURCE={}{number}\nDEVICE={device}\nDISK={disk}", selected.resource.name)
}

fn dump_text(context: &DrbdadmContext<'_>, t: &mut Terminal<'_>) -> Result<String, ExitError> {
    let names = &context.arguments.names;
    let is_xml = context.command.name == "dump-xml";
    if names.is_empty() || names.iter().any(|name| name == "all") {
        context.verify_addresses(&context.all(), t)?;
        return Ok(if is_xml {
            dump_xml(context.configuration)
        } else {
            dump(context.configuration, &context.node)
        });
    }

    let selected = context.selected_resources()?;
    context.verify_addresses(&selected, t)?;

    let one = |selected: &SelectedResource<'_>| match is_xml {
        true => dump_resource_xml(selected.resource),
        false => dump_resource(selected.resource, &context.node),
    };

    Ok(selected.iter().map(one).collect())
}

impl DrbdadmContext<'_> {
    /// Checks that each resource listens on an address of this host. A stacked resource only gets a warning, because its address
    /// moves between hosts.
    pub fn verify_addresses(
        &self,
        all: &[SelectedResource<'_>],
        t: &mut Terminal<'_>,
    ) -> Result<(), ExitError> {
        if self.configuration.global.disable_ip_verification || self.arguments.dry_run {
            return Ok(());
        }

        let mut errors = Vec::new();
        for selected in
            all.iter().filter(|selected| !(self.node.has_address)(&selected.local_host.address.ip))
        {
            let message = format!(
                "{}: {} is not an address of this host",
                selected.local_host.location, selected.local_host.address.ip
            );
            match self.node.is_stacked(selected.resource) {
                true => t.print_stderr(&format!("drbdadm: {message}\n")),
                false => errors.push(message),
            }
        }

        if errors.is_empty() {
            return Ok(());
        }

        errors.push("to skip this check, set disable-ip-verification in the global section".to_owned());
        Err(ExitError::new(EXIT_INVALID_CONFIG, errors.join("\ndrbdadm: ")))
    }
}
