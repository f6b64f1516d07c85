//! Translates a command line into a request to the node.

use anyhow::{anyhow, bail};
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::options::{DiskOptions, InvalidOptionValue, NetOptions, ResourceOptions};
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use tool::Terminal;

use super::arguments::{DrbdsetupArguments, address};

pub(super) fn request(
    parsed: &DrbdsetupArguments,
    t: &mut Terminal<'_>,
) -> anyhow::Result<ReplicatorRequest> {
    let name = parsed.command.name;
    let resource = || parsed.argument(0).to_owned();
    Ok(match name {
        "new-resource" => {
            let mut options = ResourceOptions::default();
            set(parsed, |name, value| options.set(name, value))?;
            ReplicatorRequest::NewResource { resource: resource(), options }
        }
        "resource-options" => {
            ReplicatorRequest::ResourceOptions { resource: resource(), changes: changes(parsed) }
        }
        "del-resource" => ReplicatorRequest::DelResource { resource: resource() },
        "down" => ReplicatorRequest::Down { resource: resource() },
        "new-minor" => {
            let volume = parsed.argument(2);
            let volume = volume
                .parse()
                .map_err(|_| anyhow!("invalid volume {volume}: expected a number from 0 to 65535"))?;

            ReplicatorRequest::NewMinor { resource: resource(), minor: parsed.minor(1)?, volume }
        }
        "del-minor" => ReplicatorRequest::DelMinor { minor: parsed.minor(0)?, is_final: false },
        "attach" => attach(parsed)?,
        "disk-options" => {
            ReplicatorRequest::DiskOptions { minor: parsed.minor(0)?, changes: changes(parsed) }
        }
        "detach" => ReplicatorRequest::Detach { minor: parsed.minor(0)?, force: parsed.has("force") },
        "connect" => connect(parsed)?,
        "net-options" => {
            let local = address(parsed.argument(0))?;
            let peer = address(parsed.argument(1))?;
            ReplicatorRequest::NetOptions { local, peer, changes: changes(parsed) }
        }
        "disconnect" => {
            let local = address(parsed.argument(0))?;
            let peer = address(parsed.argument(1))?;
            ReplicatorRequest::Disconnect { local, peer, force: parsed.has("force") }
        }
        _ => ReplicatorRequest::Device { minor: parsed.minor(0)?, action: action(parsed, t)? },
    })
}

fn attach(parsed: &DrbdsetupArguments) -> anyhow::Result<ReplicatorRequest> {
    let mut options = DiskOptions::default();
    set(parsed, |name, value| options.set(name, value))?;

    let disk = parsed.argument(1);
    let meta = parsed.argument(2);
    let index = parsed.argument(3);
    let meta_disk = match index {
        "internal" | "flex-internal" if meta == disk => MetaDisk::Internal,
        "internal" | "flex-internal" => {
            bail!(
                "invalid metadata device {meta}: internal metadata is on the backing disk, so specify {disk}"
            );
        }
        "flexible" | "flex-external" => MetaDisk::Dedicated(meta.to_owned()),
        index => {
            let index = index.parse();
            let index = index
                .map_err(|_| anyhow!("invalid meta_data_index: expected internal, flexible or a number"))?;
            MetaDisk::Indexed(meta.to_owned(), index)
        }
    };

    Ok(ReplicatorRequest::Attach { minor: parsed.minor(0)?, disk: disk.to_owned(), meta_disk, options })
}

fn connect(parsed: &DrbdsetupArguments) -> anyhow::Result<ReplicatorRequest> {
    let mut options = NetOptions::default();
    set(parsed, |name, value| options.set(name, value))?;

    if parsed.option("alternate-address").or(parsed.option("alternate-peer-address")).is_some() {
        bail!("--alternate-address is not supported: a connection has only one pair of addresses");
    }

    Ok(ReplicatorRequest::Connect {
        resource: parsed.argument(0).to_owned(),
        local: address(parsed.argument(1))?,
        peer: address(parsed.argument(2))?,
        options,
        discard_my_data: parsed.has("discard-my-data"),
        tentative: parsed.has("tentative"),
    })
}

fn action(parsed: &DrbdsetupArguments, t: &mut Terminal<'_>) -> anyhow::Result<DeviceAction> {
    Ok(match parsed.command.name {
        "primary" => DeviceAction::Primary { force: parsed.has("force") },
        "secondary" => DeviceAction::Secondary,
        "invalidate" => DeviceAction::Invalidate,
        "invalidate-remote" => DeviceAction::InvalidateRemote,
        "outdate" => DeviceAction::Outdate,
        "verify" => DeviceAction::Verify {
            start_sector: parsed.sectors("start"),
            stop_sector: parsed.sectors("stop"),
        },
        "pause-sync" => DeviceAction::PauseSync,
        "resume-sync" => DeviceAction::ResumeSync,
        "suspend-io" => DeviceAction::SuspendIo,
        "resume-io" => DeviceAction::ResumeIo,
        "resize" => {
            if parsed.option("al-stripes").or(parsed.option("al-stripe-size-kB")).is_some() {
                bail!(
                    "the activity log layout cannot be changed while the disk is in use; use drbdmeta restore-md with --al-stripes and \
                     --al-stripe-size-kB"
                );
            }
            DeviceAction::Resize {
                size_sectors: parsed.sectors("size"),
                assume_peer_has_space: parsed.has("assume-peer-has-space"),
                assume_clean: parsed.has("assume-clean"),
            }
        }
        "new-current-uuid" => DeviceAction::NewCurrentUuid { clear_bitmap: parsed.has("clear-bitmap") },
        "state" => {
            t.print_stderr("'drbdsetup ... state' is deprecated, use 'drbdsetup ... role' instead.\n");
            DeviceAction::Role
        }
        "role" => DeviceAction::Role,
        "cstate" => DeviceAction::ConnectionState,
        "dstate" => DeviceAction::DiskState,
        "show-gi" => DeviceAction::ShowGi,
        "get-gi" => DeviceAction::GetGi,
        other => bail!("unsupported command {other}"),
    })
}

/// Passes the command-line options to `set`, which applies the drbd.conf options and ignores the command-specific ones.
fn set(
    parsed: &DrbdsetupArguments,
    mut set: impl FnMut(&str, &str) -> Result<(), InvalidOptionValue>,
) -> anyhow::Result<()> {
    parsed.options.iter().try_for_each(|(name, value)| {
        set(name, value).map_err(|e| anyhow!("invalid value for --{name}: {e}"))
    })
}

fn changes(parsed: &DrbdsetupArguments) -> OptionChanges {
    let is_command_specific =
        |name: &str| parsed.command.specific_options.iter().any(|(option_name, _)| *option_name == name);
    let settings = parsed.options.iter().filter(|(name, _)| !is_command_specific(name));
    let settings = settings.map(|(name, value)| ((*name).to_owned(), value.clone())).collect();

    OptionChanges { set_defaults: parsed.has("set-defaults"), settings }
}
