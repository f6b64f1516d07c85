//! `plinth config`: the settings that all nodes share, and the export of the replicated state.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use base::text::escape_unprintable;
use clap::{Parser, Subcommand, ValueEnum};
use ha_api::state::{
    self, AcceptState, ApplyConfig, ApplyRequest, AuditRecord, ConfigChange, ConfigFile, ExportConfig,
    NotCurrent, REQUEST_TIMEOUT, Transaction,
};
use pool_api::PoolClient;
use pool_catalog::Role;
use pool_catalog::api::{Caller, Credential};
use serde_json::json;
use tool::output::{print, print_stderr};

use super::common::{CommonArgs, command, print_json};
use super::unique_keys::UniqueKeys;
use crate::node::{SETTINGS_SECTION, Setting};

/// Exceeds the largest state, even with indentation.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Manage the configuration that all nodes of a cluster share: hosts, tokens, users, client clusters' keys, alert destinations and
/// daemon settings. A host without a cluster has its own.
#[derive(Debug, Parser)]
#[command(name = "plinth config", version)]
struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the daemon settings
    Show {
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Set a daemon setting on all nodes. The same option in a node's PLINTHD_OPTIONS takes precedence there.
    Set {
        setting: Setting,
        /// A PORT without an address listens on loopback
        #[arg(value_name = "[ADDRESS:]PORT", value_parser = ::web::address)]
        address: SocketAddr,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Remove a daemon setting from all nodes
    Unset {
        setting: Setting,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Save the configuration as a JSON file with mode 0600. It contains secrets.
    Export {
        /// The file to create or replace, or - for standard output
        file: PathBuf,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Make each section in an exported file the cluster's, in one change. Entries that such a section lacks are deleted.
    Apply {
        /// The file, or - for standard input
        file: PathBuf,
        /// Only show what would change
        #[arg(long)]
        dry_run: bool,
        /// Continue even if that deletes a host that has volumes, or changes one that is logged in
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Continue without the nodes that may have a newer configuration. Use it only if they are lost for good: their latest changes
    /// are discarded, so revoked secrets and tokens may become valid again.
    Accept {
        #[command(flatten)]
        common: CommonArgs,
    },
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    command("config", arguments, |Arguments { action }| match action {
        Action::Show { common } => show(&common),
        Action::Set { setting, address, common } => set(&common, setting, Some(address)),
        Action::Unset { setting, common } => set(&common, setting, None),
        Action::Export { file, common } => export(&common, &file),
        Action::Apply { file, dry_run, force, common } => apply(&common, &file, dry_run, force),
        Action::Accept { common } => accept(&common),
    })
}

fn warn_if_outdated(cause: Option<&NotCurrent>) {
    if let Some(cause) = cause {
        print_stderr(format_args!("plinth config: this may be outdated: {cause}\n"));
    }
}

fn show(common: &CommonArgs) -> Result<()> {
    let view = state::read(&common.root(), &[SETTINGS_SECTION])?;
    let settings =
        Setting::value_variants().iter().map(|setting| (setting.name(), setting.shared(&view.state)));
    warn_if_outdated(view.not_current.as_ref());

    if common.json {
        let is_current = view.not_current.is_none();
        return print_json(
            &json!({ "settings": settings.collect::<BTreeMap<_, _>>(), "current": is_current }),
        );
    }

    for (name, address) in settings {
        print(format_args!(
            "{name:<11}{}\n",
            address.map_or_else(|| "not set".into(), |address| address.to_string())
        ));
    }
    Ok(())
}

fn set(common: &CommonArgs, setting: Setting, address: Option<SocketAddr>) -> Result<()> {
    let (transaction, action) = match address {
        Some(address) => (
            Transaction::default().put(setting.key(), setting.encode(address)?),
            format!("set {} {address}", setting.name()),
        ),
        None => (Transaction::default().delete(setting.key()), format!("unset {}", setting.name())),
    };

    let action = format!("plinth config {action}");
    let record =
        AuditRecord { time: tool::time::now(), actor: "root".into(), action, ..AuditRecord::default() };
    state::commit(&common.root(), &transaction.audit(record))?;
    show(common)
}

fn export(common: &CommonArgs, path: &Path) -> Result<()> {
    let (file, not_current) = common.request::<ExportConfig>(&(), REQUEST_TIMEOUT)?;
    warn_if_outdated(not_current.as_ref());
    if path == Path::new("-") {
        return print_json(&file);
    }

    // Replacing a device or a link, such as /dev/stdout, would destroy it.
    let shown = path.display();
    let is_special = path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file());
    ensure!(!is_special, "{shown} is not a regular file; use - for standard output");

    let text = serde_json::to_string_pretty(&file)? + "\n";
    runtime::state::write_durably(path, text.as_bytes(), 0o600)
        .with_context(|| format!("cannot write {shown}"))?;

    let entries: usize = file.sections.values().map(BTreeMap::len).sum();
    if common.json {
        return print_json(&json!({ "entries": entries, "current": not_current.is_none() }));
    }
    print(format_args!("Exported {entries} entries to {shown}. The file contains secrets.\n"));
    Ok(())
}

fn read_export(path: &Path) -> Result<ConfigFile> {
    let shown = path.display();
    let mut bytes = Vec::new();
    let read = match path.to_str() {
        Some("-") => std::io::stdin().take(FILE_BYTES_MAX).read_to_end(&mut bytes),
        _ => std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)),
    };
    read.with_context(|| format!("cannot read {shown}"))?;

    let text = base::text::decode(&bytes);
    ensure!(!text.is_lossy, "{shown} is not valid UTF-8");

    let parsed = serde_json::from_str::<UniqueKeys>(&text.text)
        .and_then(|UniqueKeys| serde_json::from_str(&text.text));
    let file = parsed.map_err(|error| anyhow!("{shown}: {}", base::json_error(&error)))?;

    let limit = runtime::control::LINE_BYTES_MAX - 1024;
    ensure!(
        (serde_json::to_vec(&file)?.len() as u64) < limit,
        "{shown} exceeds the limit of the configuration's size"
    );
    Ok(file)
}

fn apply(common: &CommonArgs, path: &Path, is_dry_run: bool, force: bool) -> Result<()> {
    let mut request = ApplyRequest { file: read_export(path)?, is_dry_run: true };
    let mut changes = common.request::<ApplyConfig>(&request, REQUEST_TIMEOUT)?;

    if !force {
        let caller = Caller { name: "root".into(), credential: Credential::Role(Role::Admin) };
        PoolClient::new(&common.root(), caller)
            .check_hosts_unused(changes.iter().map(ConfigChange::summary))?;
    }
    if !is_dry_run {
        request.is_dry_run = false;
        changes = common.request::<ApplyConfig>(&request, REQUEST_TIMEOUT)?;
    }

    if common.json {
        return print_json(&json!({ "changes": changes, "applied": !is_dry_run }));
    }

    for change in &changes {
        let verb = change.kind.verb();
        print(format_args!("{verb:<8}{}\n", escape_unprintable(&change.key.to_string())));
    }

    let summary = match (changes.is_empty(), is_dry_run) {
        (true, _) => "The configuration already matches the file.",
        (false, true) => "Nothing was changed.",
        (false, false) => "The changes are in effect.",
    };
    print(format_args!("{summary}\n"));
    Ok(())
}

fn accept(common: &CommonArgs) -> Result<()> {
    let accepted = common.request::<AcceptState>(&(), REQUEST_TIMEOUT)?;
    if common.json {
        return print_json(&json!({ "accepted": accepted }));
    }

    let message = match accepted {
        true => {
            "The cluster continues with its members' configuration. Repeat any recent change of secrets, tokens or users."
        }
        false => "This node's configuration is current, so nothing was changed.",
    };
    print(format_args!("{message}\n"));
    Ok(())
}
