//! Translates a command line into a request to the node.

use replicator_conf::MetaDisk;
use replicator_conf::options::{DiskOptions, NetOptions, ResourceOptions, WrongValue};
use replicator_conf::request::{Action, Changes, Request};
use tool::Terminal;

use super::arguments::{Given, address};

pub(super) fn request(given: &Given, t: &mut Terminal<'_>) -> Result<Request, String> {
    let name = given.command.name;
    let resource = || given.argument(0).to_owned();
    Ok(match name {
        "new-resource" => {
            let mut options = ResourceOptions::default();
            set(given, |name, value| options.set(name, value))?;
            Request::NewResource { resource: resource(), options }
        }
        "resource-options" => Request::ResourceOptions { resource: resource(), changes: changes(given) },
        "del-resource" => Request::DelResource { resource: resource() },
        "down" => Request::Down { resource: resource() },
        "new-minor" => {
            let volume = given.argument(2);
            let volume =
                volume.parse().map_err(|_| format!("{volume}: a volume from 0 to 65535 is right"))?;
            Request::NewMinor { resource: resource(), minor: given.minor(1)?, volume }
        }
        "del-minor" => Request::DelMinor { minor: given.minor(0)? },
        "attach" => attach(given)?,
        "disk-options" => Request::DiskOptions { minor: given.minor(0)?, changes: changes(given) },
        "detach" => Request::Detach { minor: given.minor(0)?, force: given.has("force") },
        "connect" => connect(given)?,
        "net-options" => {
            let (local, peer) = (address(given.argument(0))?, address(given.argument(1))?);
            Request::NetOptions { local, peer, changes: changes(given) }
        }
        "disconnect" => {
            let (local, peer) = (address(given.argument(0))?, address(given.argument(1))?);
            Request::Disconnect { local, peer, force: given.has("force") }
        }
        _ => Request::Device { minor: given.minor(0)?, action: action(given, t)? },
    })
}

fn attach(given: &Given) -> Result<Request, String> {
    let mut options = DiskOptions::default();
    set(given, |name, value| options.set(name, value))?;
    let (disk, meta, index) = (given.argument(1), given.argument(2), given.argument(3));
    let meta_disk = match index {
        "internal" | "flex-internal" if meta == disk => MetaDisk::Internal,
        "internal" | "flex-internal" => {
            return Err(format!("{meta}: internal metadata are on the disk itself: {disk} is right"));
        }
        "flexible" | "flex-external" => MetaDisk::Whole(meta.to_owned()),
        index => {
            let index = index.parse();
            let index = index.map_err(|_| "meta_data_index is internal, flexible, or a number".to_owned())?;
            MetaDisk::Indexed(meta.to_owned(), index)
        }
    };
    Ok(Request::Attach { minor: given.minor(0)?, disk: disk.to_owned(), meta_disk, options })
}

fn connect(given: &Given) -> Result<Request, String> {
    let mut options = NetOptions::default();
    set(given, |name, value| options.set(name, value))?;
    if given.option("alternate-address").or(given.option("alternate-peer-address")).is_some() {
        return Err("a connection has one pair of addresses: --alternate-address is not there".into());
    }
    Ok(Request::Connect {
        resource: given.argument(0).to_owned(),
        local: address(given.argument(1))?,
        peer: address(given.argument(2))?,
        options,
        discard_my_data: given.has("discard-my-data"),
        tentative: given.has("tentative"),
    })
}

fn action(given: &Given, t: &mut Terminal<'_>) -> Result<Action, String> {
    Ok(match given.command.name {
        "primary" => Action::Primary { force: given.has("force") },
        "secondary" => Action::Secondary,
        "invalidate" => Action::Invalidate,
        "invalidate-remote" => Action::InvalidateRemote,
        "outdate" => Action::Outdate,
        "verify" => {
            Action::Verify { start_sector: given.sectors("start"), stop_sector: given.sectors("stop") }
        }
        "pause-sync" => Action::PauseSync,
        "resume-sync" => Action::ResumeSync,
        "suspend-io" => Action::SuspendIo,
        "resume-io" => Action::ResumeIo,
        "resize" => {
            if given.option("al-stripes").or(given.option("al-stripe-size-kB")).is_some() {
                return Err("the activity log gets another layout while nobody uses the disk: drbdmeta \
                            restore-md takes --al-stripes and --al-stripe-size-kB"
                    .into());
            }
            Action::Resize {
                size_sectors: given.sectors("size"),
                assume_peer_has_space: given.has("assume-peer-has-space"),
                assume_clean: given.has("assume-clean"),
            }
        }
        "new-current-uuid" => Action::NewCurrentUuid { clear_bitmap: given.has("clear-bitmap") },
        "state" => {
            t.complain("'drbdsetup ... state' is deprecated, use 'drbdsetup ... role' instead.\n");
            Action::Role
        }
        "role" => Action::Role,
        "cstate" => Action::ConnectionState,
        "dstate" => Action::DiskState,
        "show-gi" => Action::ShowGi,
        "get-gi" => Action::GetGi,
        other => return Err(format!("{other}: this command cannot be carried out")),
    })
}

/// Sets the drbd.conf options. The command's own options are ignored.
fn set(given: &Given, mut set: impl FnMut(&str, &str) -> Result<(), WrongValue>) -> Result<(), String> {
    given
        .options
        .iter()
        .try_for_each(|(name, value)| set(name, value).map_err(|why| format!("--{name} is {why}")))
}

fn changes(given: &Given) -> Changes {
    let is_own = |name: &str| given.command.own.iter().any(|(own, _)| *own == name);
    let settings = given.options.iter().filter(|(name, _)| !is_own(name));
    let settings = settings.map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
    Changes { set_defaults: given.has("set-defaults"), settings }
}
