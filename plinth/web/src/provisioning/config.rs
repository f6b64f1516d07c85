//! The API's operations on what `plinth config` manages: the daemon settings, and the export of the whole
//! configuration.

use std::collections::BTreeMap;

use ha_api::state::{ApplyConfig, ApplyRequest, ConfigChange, ConfigFile, ExportConfig, REQUEST_TIMEOUT};
use pool_catalog::{ErrorKind, PoolResult};
use runtime::control::{CallError, Failure, Operation};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::access::Access::Superuser;
use super::endpoint::Method::{Delete, Get, Post, Put};
use super::endpoint::{Call, CallResult, EmptyBody, Endpoint, ParameterKind};
use crate::guard::APPLY_PATH;
use crate::{ChangeSetting, ListSettings, SettingChange, SettingView};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewSetting {
    /// `ADDRESS:PORT`, or a port on loopback.
    address: String,
}

/// The file of `plinth config export`. It contains secrets.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ExportedConfig {
    /// The version of the file's format.
    version: u32,
    /// Each section's entries by name.
    sections: BTreeMap<String, BTreeMap<String, Value>>,
}

/// What applying a file does to an entry.
#[derive(Serialize, JsonSchema)]
struct EntryChange {
    /// `add`, `change` or `delete`.
    kind: String,
    section: String,
    name: String,
}

fn request<O: Operation>(call: &Call, arguments: &O::Request) -> PoolResult<O::Reply> {
    tool::request::<O>(&call.app.cache.options.root, arguments, REQUEST_TIMEOUT).map_err(|error| {
        let kind = match &error {
            CallError::Refused(failure) if failure.kind == Failure::INVALID => ErrorKind::Invalid,
            CallError::Refused(failure) if failure.kind == SettingChange::UNKNOWN => ErrorKind::NotFound,
            CallError::Refused(failure) if failure.kind == SettingChange::CONFLICT => ErrorKind::Refused,
            _ => ErrorKind::Unavailable,
        };
        kind.error(error)
    })
}

fn change(call: &Call, address: Option<&str>) -> CallResult<Vec<SettingView>> {
    let address = address.map(crate::address).transpose().map_err(|error| ErrorKind::Invalid.error(error))?;
    let version = call.optional("version").map(str::to_owned);
    let change = SettingChange { name: call.get("setting"), address, version, caller: call.caller.clone() };

    Ok(request::<ChangeSetting>(call, &change)?)
}

fn export(call: &Call, EmptyBody {}: EmptyBody) -> CallResult<ExportedConfig> {
    match request::<ExportConfig>(call, &())? {
        (ConfigFile { version, sections }, None) => Ok(ExportedConfig { version, sections }),
        (_, Some(cause)) => Err(ErrorKind::Unavailable.error(cause).into()),
    }
}

fn apply(call: &Call, ExportedConfig { version, sections }: ExportedConfig) -> CallResult<Vec<EntryChange>> {
    let mut arguments = ApplyRequest { file: ConfigFile { version, sections }, is_dry_run: true };
    if !call.flag("force") {
        let changes = request::<ApplyConfig>(call, &arguments)?;
        call.client.check_hosts_unused(changes.iter().map(ConfigChange::summary))?;
    }

    arguments.is_dry_run = call.flag("dry_run");
    let changes = request::<ApplyConfig>(call, &arguments)?.into_iter().map(|change| EntryChange {
        kind: change.kind.verb().into(),
        section: change.key.section,
        name: change.key.name,
    });

    Ok(changes.collect())
}

pub fn endpoints() -> Vec<Endpoint> {
    const SETTING: &str = "/settings/{setting}";
    const VERSION: &str = "Fail unless the setting still has this version";

    vec![
        Endpoint::privileged(Superuser, Get, "/settings", "list_settings", |call, ()| {
            Ok(request::<ListSettings>(call, &())?)
        })
        .describe("Lists the daemon settings that all nodes share."),
        Endpoint::privileged(Superuser, Put, SETTING, "set_setting", |call, NewSetting { address }| {
            change(call, Some(&address))
        })
        .describe("Sets a daemon setting on all nodes. A web UI whose address changes restarts, so the reply can be lost.")
        .with("version", ParameterKind::Text, VERSION),
        Endpoint::privileged(Superuser, Delete, SETTING, "unset_setting", |call, ()| change(call, None))
            .describe("Removes a daemon setting from all nodes.")
            .with("version", ParameterKind::Text, VERSION),
        Endpoint::privileged(Superuser, Post, "/config/export", "export_config", export)
            .describe("Returns the configuration that all nodes share, with its secrets."),
        Endpoint::privileged(Superuser, Post, APPLY_PATH, "apply_config", apply)
            .describe("Makes each section of an export the cluster's, in one change. Entries that such a section lacks are deleted.")
            .with("dry_run", ParameterKind::Flag, "Change nothing, and return what would change")
            .with("force", ParameterKind::Flag, "Also delete hosts that have volumes, and change those that are logged in"),
    ]
}
