//! `plinth volume import`, `imports` and `cancel-import`.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base::{Entropy, shell_command};
use clap::Args;
use pool_api::PoolClient;
use pool_api::procedures::{IMPORT_FORMATS, NewImport};
use pool_catalog::api::{Edit, ImportState, ImportView, Outcome, typed};
use pool_catalog::imports::{Import, ImportSource};
use pool_catalog::{ErrorKind, Secret};
use reactor::SystemEntropy;
use tool::size;

use super::format::partitioned_geometry;
use super::source::{Source, describe, is_path};
use crate::operands::ObjectPath;
use crate::session::{PROBLEM_EXIT_CODE, Session, joined};

/// The command stops waiting for an import that has been interrupted for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools, reason = "they are options")]
pub struct ImportArguments {
    /// POOL/NAME of the new volume
    volume: ObjectPath,
    /// A file, a block device, iscsi://[USER@]HOST/IQN/LUN or nbd://HOST/EXPORT. It is only read, and nothing may write to it
    #[arg(long, value_name = "SOURCE")]
    from: String,
    /// The format of a file or block device, instead of the one that is detected
    #[arg(long, value_parser = IMPORT_FORMATS)]
    format: Option<String>,
    /// Keep the WWN and serial number of an iSCSI LUN, so that hosts see the same disk
    #[arg(long)]
    keep_identity: bool,
    /// Create the volume at once. It reads what it lacks from the source, which must stay available until the import ends
    #[arg(long)]
    live: bool,
    /// Make the volume's live import continue from this source, which must have the same contents as the old one
    #[arg(long, conflicts_with_all = ["keep_identity", "sector_size"])]
    replace_source: bool,
    /// With --replace-source: accept a source that starts with other data
    #[arg(long, requires = "replace_source")]
    force: bool,
    /// The logical sector size, instead of that of the source or of its partition table
    #[arg(long, value_name = "512|4096")]
    sector_size: Option<u32>,
    /// The name with which to log in to an iSCSI source, instead of this host's
    #[arg(long, value_name = "IQN")]
    initiator: Option<String>,
    /// The file with the CHAP secret of an iSCSI source
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Return once the import has started
    #[arg(long, conflicts_with_all = ["live", "replace_source"])]
    no_wait: bool,
}

fn read_password(path: &PathBuf) -> Result<Secret> {
    let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;

    Ok(Secret(base::text::file_text(&bytes).lines().next().unwrap_or_default().to_owned()))
}

/// A path means nothing on another node.
fn check_node(client: &PoolClient, pool: &str, source: &ImportSource, node: &str) -> Result<()> {
    let serving = client.send(pool, typed::Pool)?.node;

    ensure!(
        !is_path(&source.location) || serving == node,
        "{serving} serves pool {pool}, and reads the source; run the import there, or move the pool to {node}"
    );
    Ok(())
}

/// Examines the source, and makes the pool import it.
pub fn start(client: &PoolClient, pool: &str, new: &NewImport) -> Result<Outcome> {
    new.check()?;
    if client.is_remote() {
        return Ok(client.import_remotely(pool, new)?);
    }

    let node = crate::diagnostics::host_name();
    let source = describe(&new.source, new.format.as_deref(), new.initiator.clone(), new.password.clone())?;
    let is_live = new.live || new.replace_source;
    if is_live && is_path(&source.location) {
        ensure!(
            !client.definition(pool)?.is_some_and(|definition| definition.kind.is_clustered()),
            "a live import into pool {pool} needs an iSCSI or NBD URL, because the volume must be able to read its source after a failover"
        );
    }
    check_node(client, pool, &source, &node)?;

    // If the command is repeated, the import's worker has the source open.
    let is_repeated = client.list(Some(pool), typed::Imports)?.iter().any(|import| import.volume == new.name);
    let mut opened = Source::open(&source, !is_repeated)?;
    let identity = new.keep_identity.then(|| opened.scsi_identity(&source)).transpose()?;

    let geometry = opened.device.geometry();
    let partitioned = partitioned_geometry(&opened.head).filter(|_| opened.is_file);
    if let Some((_, bytes)) = partitioned.filter(|_| new.format.is_none()) {
        ensure!(
            bytes <= geometry.size_bytes,
            "{} is truncated: it has {} bytes, but its partition table is for {bytes}; to import it anyway, add --format {}",
            source.location,
            geometry.size_bytes,
            source.format
        );
    }

    let import = Import {
        sector_bytes: new
            .sector_bytes
            .or(partitioned.map(|(bytes, _)| bytes))
            .unwrap_or(geometry.logical_block_bytes),
        source_bytes: geometry.size_bytes,
        fingerprint: opened.fingerprint.clone(),
        is_live,
        digest: 0,
        ticket: SystemEntropy.next_u64(),
        error: None,
        source,
        node,
        identity,
    };

    // A server may allow only one client.
    drop(opened);

    if new.replace_source {
        return Ok(
            client.edit(pool, Edit::ReplaceImportSource(new.name.clone(), Box::new(import), new.force))?
        );
    }

    let wwn = import.identity.as_ref().map(|identity| identity.wwn.clone());
    let outcome = client.edit(pool, Edit::StartImport(new.name.clone(), Box::new(import)))?;

    // Another import may have passed the first check at the same time. No host has this volume yet.
    if let Some(wwn) = wwn.filter(|_| outcome.changed)
        && let Err(error) = client.check_unique_wwn(pool, &wwn)
    {
        client.edit(pool, Edit::delete_volume(new.name.clone(), false, Some(wwn), true))?;
        client.edit(pool, Edit::CancelImport(new.name.clone()))?;
        bail!(error);
    }
    Ok(outcome)
}

/// Starts an import. Returns its volume once that exists, unless the command does not wait.
pub fn run(session: &mut Session<'_, '_>, arguments: ImportArguments) -> Result<Option<ObjectPath>> {
    let ImportArguments {
        volume,
        from,
        format,
        keep_identity,
        live,
        replace_source,
        force,
        sector_size,
        initiator,
        password_file,
        no_wait,
    } = arguments;
    let password = password_file.as_ref().map(read_password).transpose()?;
    let name = volume.name.clone();
    let new = NewImport {
        name,
        source: from,
        format,
        keep_identity,
        live,
        replace_source,
        force,
        sector_bytes: sector_size,
        initiator,
        password,
    };

    let outcome = start(&session.client, &volume.pool, &new)?;
    if keep_identity {
        session.warn("a host must never see both the source and the volume, or it takes them for two paths to one disk; remove the source from each host before you map the volume");
    }

    if live {
        warn_of_space(session, &volume)?;
    }
    if live || replace_source {
        session
            .warn("the volume needs its source, unchanged, until `plinth volume imports` no longer lists it");
        return Ok(Some(volume));
    }

    if no_wait {
        session
            .show(&outcome, |_| format!("Importing {volume}. `plinth volume imports` shows the progress."))?;
        return Ok(None);
    }

    wait(session, &volume)?;
    Ok(Some(volume))
}

/// How much of the source is data is not known yet.
fn warn_of_space(session: &mut Session<'_, '_>, volume: &ObjectPath) -> Result<()> {
    let view = session.client.send(&volume.pool, typed::Volume(volume.name.clone()))?;
    let usage = session.client.pool(&volume.pool)?.usage;
    let free_bytes = usage.map(|usage| usage.receivable_bytes() + view.used_bytes);

    if let Some(free_bytes) = free_bytes.filter(|free_bytes| *free_bytes < view.size_bytes) {
        session.warn(&format!(
            "the source has {}, but the pool has space for {}; unless the rest is zeros, the import fills the pool and cannot finish, so add a disk before hosts use the volume",
            size::text(view.size_bytes),
            size::text(free_bytes)
        ));
    }
    Ok(())
}

fn wait(session: &mut Session<'_, '_>, volume: &ObjectPath) -> Result<()> {
    let client = session.client.clone().across_restarts();
    let find = || -> Result<Option<ImportView>> {
        let all = client
            .list(Some(&volume.pool), typed::Imports)
            .context("the import continues once the pool is online")?;
        Ok(all.into_iter().find(|import| import.volume == volume.name))
    };

    let progress = session.progress("import the volume");
    let started = Instant::now();
    let mut last_activity = started;

    while let Some(ImportView { state, position, size_bytes, error, live, .. }) = find()? {
        let error = error.unwrap_or_default();
        progress.set(position, size_bytes);

        match state {
            ImportState::Copying | ImportState::Verifying => last_activity = Instant::now(),
            ImportState::Waiting => ensure!(
                last_activity.elapsed() < STALL_TIMEOUT,
                "{error}; the import keeps trying until you run `{}`",
                shell_command!("plinth volume cancel-import {}", volume.to_string())
            ),
            ImportState::Failed => {
                ensure!(!live, "{error}");
                client.edit(&volume.pool, Edit::CancelImport(volume.name.clone()))?;
                bail!("{error}; no volume was created");
            }
        }

        std::thread::sleep((started.elapsed() / 32).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
    progress.done();

    match client.send(&volume.pool, typed::Volume(volume.name.clone())) {
        Err(error) if error.kind == ErrorKind::NotFound => {
            bail!("the import was cancelled, so no volume was created")
        }
        result => Ok(result.map(drop)?),
    }
}

pub fn list(session: &mut Session<'_, '_>, pool: Option<&str>) -> Result<()> {
    let all: Vec<ImportView> = session.fetch(pool, typed::Imports)?;

    session.list(&all, ["VOLUME", "STATE", "POSITION", "SOURCE"], |import| {
        let state = match import.state {
            ImportState::Copying => "copying",
            ImportState::Verifying => "verifying",
            ImportState::Waiting => "waiting",
            ImportState::Failed => "failed",
        };
        let position = format!("{} of {}", size::text(import.position), size::text(import.size_bytes));

        [
            format!("{}/{}", import.pool, import.volume),
            state.to_owned(),
            joined((import.state != ImportState::Failed).then_some(position)),
            base::text::escape_unprintable(&import.source).into_owned(),
        ]
    })?;

    for ImportView { pool, volume, error, .. } in all.iter().filter(|import| import.error.is_some()) {
        session.warn(&format!("{pool}/{volume}: {}", base::text::escape_unprintable(&joined(error))));
        session.exit_code = PROBLEM_EXIT_CODE;
    }
    Ok(())
}

pub fn cancel(session: &mut Session<'_, '_>, volume: &ObjectPath) -> Result<()> {
    let outcome = session.client.edit(&volume.pool, Edit::CancelImport(volume.name.clone()))?;

    session.deleted(&outcome, &format!("import of {volume}"))
}
