//! `plinth volume`.

mod data;

use std::collections::BTreeSet;
use std::ffi::OsString;

use anyhow::Result;
use base::shell_command;
use clap::builder::BoolishValueParser;
use clap::{Args, Subcommand};
use pool_catalog::api::{
    Edit, MapOptions, MappingView, NewVolume, VolumeRename, VolumeUpdate, VolumeView, typed,
};
use pool_catalog::{ErrorKind, Limits, PORTABLE_LUN_MAX, PoolResult};
use tool::Terminal;
use tool::size::{self, Size};

use crate::operands::{ObjectPath, pool_name, volume_size, within};
use crate::session::{self, Session, fields, joined};

/// Create, map, resize, clone and import thin volumes. A volume is named POOL/NAME
#[derive(Debug, Subcommand)]
enum Command {
    /// Create an empty volume
    Create {
        #[command(flatten)]
        new: NewOptions,
        /// The size, such as 100G; it may exceed the pool's
        #[arg(long, value_parser = volume_size)]
        size: u64,
    },
    /// Create an independent volume with the contents of a snapshot or volume in the same pool
    Clone {
        /// POOL/VOLUME@SNAPSHOT or POOL/VOLUME
        source: String,
        #[command(flatten)]
        new: NewOptions,
        /// The size, if it is larger than the source's
        #[arg(long, value_parser = volume_size)]
        size: Option<u64>,
    },
    /// List the volumes
    List {
        /// Only those of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
        /// Only those with this label
        #[arg(long, value_name = "KEY[=VALUE]")]
        label: Option<String>,
    },
    /// Show a volume, and how to connect to it
    Show {
        /// POOL/NAME
        volume: ObjectPath,
        /// The kind of host for which to print the steps
        #[arg(long, default_value = "linux", value_parser = ["linux", "windows", "esxi", "proxmox"], conflicts_with = "json")]
        system: String,
    },
    /// Enlarge a volume while it is in use
    Resize {
        /// POOL/NAME
        volume: ObjectPath,
        /// The new size
        #[arg(long, value_parser = volume_size)]
        size: u64,
    },
    /// Rename a volume. Its hosts notice nothing
    Rename {
        /// POOL/NAME
        volume: ObjectPath,
        /// The new name
        name: String,
    },
    /// Set or remove labels
    Label {
        /// POOL/NAME
        volume: ObjectPath,
        /// The labels to set
        #[arg(value_name = "KEY=VALUE", value_parser = label, required_unless_present = "remove")]
        labels: Vec<(String, String)>,
        /// A label to remove; can be repeated
        #[arg(long, value_name = "KEY")]
        remove: Vec<String>,
    },
    /// Change a setting of a volume that is not mapped
    Set {
        /// POOL/NAME
        volume: ObjectPath,
        /// Whether it reports a write cache, so that hosts send flushes
        #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), action = clap::ArgAction::Set, required = true, hide_possible_values = true)]
        write_cache: bool,
    },
    /// Change a volume's rate limits
    Limit {
        /// POOL/NAME
        volume: ObjectPath,
        #[command(flatten)]
        limits: LimitOptions,
    },
    /// Keep enough free space to write all of a volume, even after a snapshot
    Reserve {
        /// POOL/NAME
        volume: ObjectPath,
        /// End the reservation
        #[arg(long)]
        off: bool,
    },
    /// Let hosts see a volume
    Map {
        #[command(flatten)]
        mapping: Mapping,
        /// Refuse their writes
        #[arg(long)]
        read_only: bool,
        /// Allow their writes, even if they see the volume read-only now
        #[arg(long, conflicts_with = "read_only")]
        read_write: bool,
        /// The LUN, instead of an automatic one
        #[arg(long)]
        lun: Option<u16>,
    },
    /// Take a volume away from hosts, even if they are using it
    Unmap(Mapping),
    #[command(flatten)]
    Data(data::DataCommand),
}

#[derive(Debug, Args)]
struct NewOptions {
    /// POOL/NAME
    volume: ObjectPath,
    /// Map it to this host or group; can be repeated
    #[arg(long)]
    host: Vec<String>,
    /// Keep enough free space to write all of it
    #[arg(long)]
    reserve: bool,
    /// Give it a label; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Whether it reports a write cache. By default, it does if the pool's disks have one
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    write_cache: Option<bool>,
    /// Fail if a volume has this name, even if it has the same settings
    #[arg(long)]
    fail_if_exists: bool,
    #[command(flatten)]
    limits: LimitOptions,
}

#[derive(Debug, Args)]
struct LimitOptions {
    /// The maximum number of reads and writes per second, or 0 for no limit
    #[arg(long, value_name = "N")]
    iops: Option<u64>,
    /// The maximum bytes per second, such as 100M, or 0 for no limit
    #[arg(long, value_name = "SIZE", value_parser = crate::operands::bandwidth)]
    bandwidth: Option<Size>,
}

#[derive(Debug, Args)]
struct Mapping {
    /// POOL/NAME
    volume: ObjectPath,
    /// A host or group; can be repeated
    #[arg(long, required = true)]
    host: Vec<String>,
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth volume", args, |args, t| session::run(args, t, execute))
}

fn label(text: &str) -> PoolResult<(String, String)> {
    let (key, value) = text.split_once('=').ok_or_else(|| ErrorKind::Invalid.error("expected KEY=VALUE"))?;

    Ok((key.to_owned(), value.to_owned()))
}

fn creation(
    NewOptions { volume, host: hosts, reserve: reserved, label, write_cache, fail_if_exists, limits }: NewOptions,
    size_bytes: Option<u64>,
    source: Option<String>,
) -> (Edit, ObjectPath) {
    let limits = Limits {
        iops: limits.iops.unwrap_or(0),
        bytes_per_second: limits.bandwidth.map_or(0, |size| size.0),
    };
    (
        Edit::CreateVolume(NewVolume {
            name: volume.name.clone(),
            size_bytes,
            source,
            hosts,
            limits,
            reserved,
            labels: label.into_iter().collect(),
            write_cache,
            fail_if_exists,
        }),
        volume,
    )
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    let (edit, volume) = match command {
        Command::Create { new, size } => creation(new, Some(size), None),
        Command::Clone { source, new, size } => {
            let source = within(&new.volume.pool, &source)?;
            creation(new, size, Some(source))
        }
        Command::Resize { volume, size } => (
            Edit::UpdateVolume(
                volume.name.clone(),
                VolumeUpdate { size_bytes: Some(size), ..VolumeUpdate::default() },
            ),
            volume,
        ),
        Command::Limit { limits: LimitOptions { iops: None, bandwidth: None }, .. } => {
            return Err(ErrorKind::Invalid.error("expected --iops or --bandwidth").into());
        }
        Command::Limit { volume, limits: LimitOptions { iops, bandwidth } } => {
            let update = VolumeUpdate {
                iops,
                bytes_per_second: bandwidth.map(|size| size.0),
                ..VolumeUpdate::default()
            };
            (Edit::UpdateVolume(volume.name.clone(), update), volume)
        }
        Command::Rename { volume, name } => {
            let name = within(&volume.pool, &name)?;
            session.client.rename_volume(
                &volume.pool,
                &volume.name,
                VolumeRename { name: name.clone(), wwn: None },
            )?;

            return show(session, ObjectPath { name, ..volume }, None);
        }
        Command::Label { volume, labels, remove } => {
            let removed = remove.into_iter().map(|key| (key, None));
            let labels = removed.chain(labels.into_iter().map(|(key, value)| (key, Some(value)))).collect();
            (
                Edit::UpdateVolume(volume.name.clone(), VolumeUpdate { labels, ..VolumeUpdate::default() }),
                volume,
            )
        }
        Command::Set { volume, write_cache } => {
            let update = VolumeUpdate { write_cache: Some(write_cache), ..VolumeUpdate::default() };
            (Edit::UpdateVolume(volume.name.clone(), update), volume)
        }
        Command::Reserve { volume, off } => (
            Edit::UpdateVolume(
                volume.name.clone(),
                VolumeUpdate { reserved: Some(!off), ..VolumeUpdate::default() },
            ),
            volume,
        ),
        Command::Map { mapping: Mapping { volume, host }, read_only, read_write, lun } => {
            let options = MapOptions {
                read_only: (read_only || read_write).then_some(read_only),
                lun,
                exclusive: false,
            };
            session.client.map_volume(&volume.pool, &volume.name, host, options)?;

            return show(session, volume, Some("linux"));
        }
        Command::Unmap(Mapping { volume, host }) => (Edit::Unmap(volume.name.clone(), host), volume),
        Command::Show { volume, system } => return show(session, volume, Some(&system)),
        Command::List { pool, label } => return list(session, pool.as_deref(), label),
        Command::Data(command) => return data::execute(command, session),
    };

    let is_creation = matches!(edit, Edit::CreateVolume(_));
    if !session.client.edit(&volume.pool, edit)?.changed && is_creation {
        session.warn(&format!("volume {volume} already exists, and keeps its contents"));
    }

    show(session, volume, is_creation.then_some("linux"))
}

fn list(session: &mut Session<'_, '_>, pool: Option<&str>, label: Option<String>) -> Result<()> {
    let mut volumes: Vec<VolumeView> = match label {
        Some(label) => session.fetch(pool, |page| typed::LabeledVolumes(label.clone(), page))?,
        None => session.fetch(pool, typed::Volumes)?,
    };

    // Like the table, the JSON list has the mappings' LUNs only if they differ. Otherwise, a mapping looks as it did in release 0.3.
    for volume in volumes.iter_mut().filter(|volume| luns(volume).len() == 1) {
        for mapping in &mut volume.mappings {
            mapping.lun = None;
        }
    }

    session.list(&volumes, ["VOLUME", "SIZE", "USED", "SNAPSHOTS", "LUN", "HOSTS", "EXCLUSIVE"], |volume| {
        [
            format!("{}/{}", volume.pool, volume.name),
            size::text(volume.size_bytes),
            size::text(volume.used_bytes),
            volume.snapshots.to_string(),
            joined(luns(volume)),
            hosts(volume),
            joined(volume.exclusive_bytes.map(size::text)),
        ]
    })
}

fn luns(volume: &VolumeView) -> BTreeSet<u16> {
    volume.mappings.iter().filter_map(|mapping| mapping.lun).chain([volume.lun]).collect()
}

fn hosts(volume: &VolumeView) -> String {
    let has_several_luns = luns(volume).len() > 1;
    let describe = |MappingView { host, read_only, lun, .. }: &MappingView| {
        let lun = lun.filter(|_| has_several_luns).map(|lun| format!("LUN {lun}"));
        let details = joined(lun.into_iter().chain(read_only.then(|| "read-only".to_owned())));

        if details.is_empty() { host.clone() } else { format!("{host} ({details})") }
    };

    joined(volume.mappings.iter().map(describe))
}

/// Prints a volume, with the connection steps for `system`.
fn show(session: &mut Session<'_, '_>, path: ObjectPath, system: Option<&str>) -> Result<()> {
    let name = path.to_string();
    let volume: VolumeView = session.client.send(&path.pool, typed::Volume(path.name))?;
    let Limits { iops, bytes_per_second } = volume.limits;
    let limits = [
        (iops > 0).then(|| format!("{iops} IOPS")),
        (bytes_per_second > 0).then(|| format!("{}/s", size::text(bytes_per_second))),
    ];

    let mut text = fields([
        ("Volume", name.clone()),
        (
            "Size",
            format!(
                "{}, of which {} allocated",
                size::text(volume.size_bytes),
                size::text(volume.used_bytes)
            ),
        ),
        (
            "Exclusive",
            joined(
                volume
                    .exclusive_bytes
                    .map(|bytes| format!("{}; deleting it frees at least that", size::text(bytes))),
            ),
        ),
        ("Reserved", joined(volume.reserved.then_some("all of its size"))),
        ("Created", tool::time::iso(volume.created)),
        ("Cloned from", joined(&volume.source)),
        ("Snapshots", volume.snapshots.to_string()),
        ("Limits", joined(limits.into_iter().flatten())),
        ("Labels", joined(volume.labels.iter().map(|(key, value)| format!("{key}={value}")))),
        (
            "Sectors",
            joined(volume.sectors.map(|sizes| {
                format!("{} bytes logical, {} physical", sizes.logical_bytes, sizes.physical_bytes)
            })),
        ),
        ("Write cache", joined((!volume.write_cache).then_some("off"))),
        volume
            .nvme
            .as_ref()
            .map_or(("Target", volume.target.clone()), |nvme| ("NVMe subsystem", nvme.subsystem.clone())),
        ("Portals", joined(volume.nvme.as_ref().map_or(&volume.portals, |nvme| &nvme.portals))),
        (if volume.nvme.is_some() { "Namespace" } else { "LUN" }, joined(luns(&volume))),
        ("Hosts", hosts(&volume)),
        ("Logged in", joined(&volume.connected)),
    ]);

    let all_steps = pool_api::connection_steps(volume.clone(), None)?;
    let steps_for = |system| all_steps.iter().find(|steps| Some(steps.system.as_str()) == system);

    if volume.mappings.is_empty() {
        text += &format!(
            "\nNo host sees this volume. Map it with `{}`.",
            shell_command!("plinth volume map {} --host HOST", name)
        );
    } else if let Some(steps) = steps_for(system) {
        if volume
            .mappings
            .iter()
            .filter(|mapping| !mapping.read_only)
            .map(|mapping| 1 + usize::from(mapping.group))
            .sum::<usize>()
            > 1
        {
            text += "\nThis volume is writable for a group or for several hosts. Mount it on only one host at a time, unless it has a cluster file system.\n";
        }

        if volume.nvme.is_none() && luns(&volume).last() > Some(&PORTABLE_LUN_MAX) {
            text += "\nWindows cannot use a LUN above 254, nor ESXi one above 1023. For a lower one, see `plinth host stale-luns`, and map the volume again with --lun.\n";
        }

        if volume.mappings.iter().any(|mapping| mapping.chap) && steps.commands.contains("SECRET") {
            text += "\nReplace SECRET with the host's secret, which was printed when you created the host.\n";
        }

        text += "\nTo connect, run on the host:\n";
        if let Some(plinth) = steps_for(Some("plinth")).filter(|_| system == Some("linux")) {
            text.extend(plinth.commands.lines().take(1).map(|line| format!("    {line}\n")));
            text += "\nOr, if the host does not have Plinth:\n";
        }
        text.extend(steps.commands.lines().map(|line| format!("    {line}\n")));
    }

    session.show(&volume, |_| text)
}
