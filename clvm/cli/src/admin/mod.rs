//! Typed administration of volume groups, with the same locks, settings and commits as the commands.
//!
//! Commands call [`perform`]. The daemon sends the same requests to a helper process; see [`clvm_helper`].

mod backup_volumes;
mod queries;
mod session;
mod single_volume;

use std::ffi::OsString;

use base::Root;
use clvm_api::helper::{
    Activate, ActivationMode, COMMAND, ChangeTags, HelperError, Reply, Request, TakeOver, VersionedRequest,
    VolumeRequest, Volumes,
};
use serde_json::{Value, json};
use tool::Terminal;

use self::session::Rules;
use crate::error::{CommandError, CommandResult};

/// Performs a request in this process.
///
/// # Errors
/// The request was refused, or its outcome is unknown.
pub fn perform<R: Request>(root: &Root, request: R) -> Result<R::Reply, HelperError> {
    clvm_api::helper::reply::<R>(&json!(reply(root, request.into())).to_string())
}

/// Runs `plinth volume-helper`.
pub fn helper_main(args: &[OsString]) -> i32 {
    Terminal::run(COMMAND, args, |args, t| {
        let reply = match serde_json::from_str(args.get(1).map_or("", String::as_str)) {
            Ok(VersionedRequest::V1(request)) => reply(&t.root, request),
            Err(error) => Err(format!("invalid request: {error}")),
        };

        t.print(&format!("{}\n", json!(reply)));
        i32::from(reply.is_err())
    })
}

fn reply(root: &Root, request: VolumeRequest) -> Reply<Value> {
    let replies_with_notices = matches!(request, VolumeRequest::Activate(_));
    let mut result = Ok(Value::Null);

    let (_, notices, errors) = Terminal::capture(root, "", |t| {
        t.variables = tool::variables();
        result = dispatch(t, request);
        0
    });

    match result {
        Ok(_) if replies_with_notices => Ok(json!(one_line(notices.lines().chain(errors.lines())))),
        Ok(value) => Ok(value),
        Err(error) => Err(one_line(errors.lines().chain(error.lines.iter().map(String::as_str)))),
    }
}

fn one_line<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(lines.flat_map(str::split_whitespace)).join(" ")
}

fn dispatch(t: &mut Terminal<'_>, request: VolumeRequest) -> CommandResult<Value> {
    let rules = match request {
        VolumeRequest::ListGroups(_) => return Ok(json!(queries::list_groups(t)?)),
        VolumeRequest::InspectGroup(request) => return Ok(json!(queries::inspect_group(t, &request.group)?)),
        VolumeRequest::IsActive(request) => return Ok(json!(queries::is_active(&t.root, &request.volumes)?)),
        VolumeRequest::IsIdleExclusive(request) => {
            return Ok(json!(queries::is_idle_exclusive(&t.root, &request.volumes)?));
        }
        VolumeRequest::GetSystemId(_) => return Ok(json!(queries::system_id(t)?)),
        VolumeRequest::ChangeVolume(request) => {
            return backup_volumes::change(t, &request).map(|()| Value::Null);
        }
        VolumeRequest::ChangeSingleVolume(request) => {
            return single_volume::change(t, &request.layout, &request.change).map(|()| Value::Null);
        }
        VolumeRequest::Activate(request) => activation(&request)?,
        VolumeRequest::Deactivate(request) => change_of(&request.volumes).with("activate", "ln"),
        VolumeRequest::SetClusteredActive(request) => Rules::of("vgchange")
            .with("activate", if request.is_active { "ay" } else { "ln" })
            .with("select", "vg_clustered=1"),
        VolumeRequest::StartLockspace(request) => {
            Rules::of("vgchange").flag("lockstart", true).on(&request.group)
        }
        VolumeRequest::ChangeTags(request) => tag_change(request),
        VolumeRequest::TakeOver(request) => takeover(t, &request)?,
    };

    rules.apply(t).map(|()| Value::Null)
}

fn change_of(target: &Volumes) -> Rules {
    Rules::of(if target.volume.is_some() { "lvchange" } else { "vgchange" }).on(target)
}

fn activation(request: &Activate) -> CommandResult<Rules> {
    let rules = Rules::of("lvchange").flag("partial", request.allows_partial).on(&request.volumes);

    Ok(match &request.mode {
        ActivationMode::Default => rules.with("activate", "y"),
        ActivationMode::Automatic => rules.with("activate", "ay"),
        ActivationMode::Local => rules.with("activate", "ly"),
        ActivationMode::Shared => rules.with("activate", "sy"),
        ActivationMode::Exclusive => rules.with("activate", "ey"),
        ActivationMode::Tagged(tag) => rules
            .with("activate", "y")
            .with("config", list_setting("activation/volume_list", &format!("@{tag}"))?),
    })
}

fn tag_change(ChangeTags { target, add, remove }: ChangeTags) -> Rules {
    let rules = add.into_iter().fold(change_of(&target), |rules, tag| rules.with("addtag", tag));

    remove.into_iter().fold(rules, |rules, tag| rules.with("deltag", tag))
}

fn takeover(t: &mut Terminal<'_>, request: &TakeOver) -> CommandResult<Rules> {
    let local_id =
        queries::system_id(t)?.ok_or_else(|| CommandError::failed("No local system ID is set."))?;

    Ok(Rules::of("vgchange")
        .flag("yes", true)
        .flag("majoritypvs", request.allows_partial)
        .with("config", list_setting("local/extra_system_ids", &request.owner)?)
        .with("systemid", local_id)
        .on(&request.group))
}

/// Overrides a list in lvm.conf with one item.
fn list_setting(name: &str, item: &str) -> CommandResult<String> {
    if item.contains(['"', '\\']) {
        return Err(CommandError::failed(format!("Invalid value {item:?} for {name}.")));
    }

    Ok(format!("{name}=[\"{item}\"]"))
}
