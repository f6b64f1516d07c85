//! Translates a command line into a request to the node.

use anyhow::{anyhow, bail};
use replicator_conf::MetaDisk;
use replicator_conf::options::{DiskOptions, InvalidOptionValue, NetOptions, ResourceOptions};
use replicator_conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use tool::Terminal;

use super::arguments::{DrbdsetupArguments, address};

pub(super) fn request(given: &DrbdsetupArguments, t: &mut Terminal<'_>) -> anyhow::Result<ReplicatorRequest> {
    let name = given.command.name;
    let resource = || given.argument(0).to_owned();
    Ok(match name {
        "new-resource" => {
            let mut options = ResourceOptions::default();
            set(given, |name, value| options.set(name, value))?;
            ReplicatorRequest::NewResource { resource: resource(), options }
        }
        "resource-options" => {
            ReplicatorRequest::ResourceOptions { resource: resource(), changes: changes(given) }
        }
        "del-resource" => ReplicatorRequest::DelResource { resource: resource() },
        "down" => ReplicatorRequest::Down { resource: resource() },
        "new-minor" => {
            let volume = given.argument(2);
            let volume = volume
                .parse()
                .map_err(|_| anyhow!("invalid volume {volume}: expected a number from 0 to 65535"))?;
            ReplicatorRequest::NewMinor { resource: resource(), minor: given.minor(1)?, volume }
        }
        "del-minor" => ReplicatorRequest::DelMinor { minor: given.minor(0)? },
        "attach" => attach(given)?,
        "disk-options" => ReplicatorRequest::DiskOptions { minor: given.minor(0)?, changes: changes(given) },
        "detach" => ReplicatorRequest::Detach { minor: given.minor(0)?, force: given.has("force") },
        "connect" => connect(given)?,
        "net-options" => {
            let (local, peer) = (address(given.argument(0))?, address(given.argument(1))?);
            ReplicatorRequest::NetOptions { local, peer, changes: changes(given) }
        }
        "disconnect" => {
            let (local, peer) = (address(given.argument(0))?, address(given.argument(1))?);
            ReplicatorRequest::Disconnect { local, peer, force: given.has("force") }
        }
        _ => ReplicatorRequest::Device { minor: given.minor(0)?, action: action(given, t)? },
    })
}

fn attach(given: &DrbdsetupArguments) -> anyhow::Result<ReplicatorRequest> {
    let mut options = DiskOptions::default();
    set(given, |name, value| options.set(name, value))?;
    let (disk, meta, index) = (given.argument(1), given.argument(2), given.argument(3));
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
    Ok(ReplicatorRequest::Attach { minor: given.minor(0)?, disk: disk.to_owned(), meta_disk, options })
}

fn connect(given: &DrbdsetupArguments) -> anyhow::Result<ReplicatorRequest> {
    let mut options = NetOptions::default();
    set(given, |name, value| options.set(name, value))?;
    if given.option("alternate-address").or(given.option("alternate-peer-address")).is_some() {
        bail!("--alternate-address is not supported: a connection has only one pair of addresses");
    }
    Ok(ReplicatorRequest::Connect {
        resource: given.argument(0).to_owned(),
        local: address(given.argument(1))?,
        peer: address(given.argument(2))?,
        options,
        discard_my_data: given.has("discard-my-data"),
        tentative: given.has("tentative"),
    })
}

fn action(given: &DrbdsetupArguments, t: &mut Terminal<'_>) -> anyhow::Result<DeviceAction> {
    Ok(match given.command.name {
        "primary" => DeviceAction::Primary { force: given.has("force") },
        "secondary" => DeviceAction::Secondary,
        "invalidate" => DeviceAction::Invalidate,
        "invalidate-remote" => DeviceAction::InvalidateRemote,
        "outdate" => DeviceAction::Outdate,
        "verify" => {
            DeviceAction::Verify { start_sector: given.sectors("start"), stop_sector: given.sectors("stop") }
        }
        "pause-sync" => DeviceAction::PauseSync,
        "resume-sync" => DeviceAction::ResumeSync,
        "suspend-io" => DeviceAction::SuspendIo,
        "resume-io" => DeviceAction::ResumeIo,
        "resize" => {
            if given.option("al-stripes").or(given.option("al-stripe-size-kB")).is_some() {
                bail!(
                    "the activity log layout cannot be changed while the disk is in use; use drbdmeta restore-md with --al-stripes and \
                     --al-stripe-size-kB"
                );
            }
            DeviceAction::Resize {
                size_sectors: given.sectors("size"),
                assume_peer_has_space: given.has("assume-peer-has-space"),
                assume_clean: given.has("assume-clean"),
            }
        }
        "new-current-uuid" => DeviceAction::NewCurrentUuid { clear_bitmap: given.has("clear-bitmap") },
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

/// Sets the drbd.conf options. The command's own options are ignored.
fn set(
    given: &DrbdsetupArguments,
    mut set: impl FnMut(&str, &str) -> Result<(), InvalidOptionValue>,
) -> anyhow::Result<()> {
    given.options.iter().try_for_each(|(name, value)| {
        set(name, value).map_err(|e| anyhow!("invalid value for --{name}: {e}"))
    })
}

fn changes(given: &DrbdsetupArguments) -> OptionChanges {
    let is_own = |name: &str| given.command.specific_options.iter().any(|(own, _)| *own == name);
    let settings = given.options.iter().filter(|(name, _)| !is_own(name));
    let settings = settings.map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    OptionChanges { set_defaults: given.has("set-defaults"), settings }
}
