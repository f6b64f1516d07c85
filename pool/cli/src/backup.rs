//! `plinth backup` and `plinth restore` for the volumes of pools. They use the stream of a mirror.

mod encryption;
mod restore;

use std::fs::File;
use std::io::{BufReader, IsTerminal, Read, Write};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use base::Root;
use pool_api::PoolClient;
use pool_api::mirror::{Endpoint, Pipeline, StreamReader, StreamWriter, unexpected_reply};
use pool_catalog::BACKUP_SNAPSHOT_PREFIX;
use pool_catalog::api::{Edit, NewSnapshot, SnapshotName, typed};
use pool_catalog::stream::{StreamHeader, TransferReply, TransferRequest, TransferScope};
use pool_crypto::Key;
use pool_crypto::envelope::{Encryptor, OnDamage};
use reactor::SystemEntropy;
use serde::Serialize;
use tool::Progress;

pub use self::restore::RestoreOptions;
use crate::connection::shell_caller;
use crate::operands::ObjectPath;
use crate::output_file::OutputFile;

/// The result of a backup or restore.
#[derive(Debug, Serialize)]
pub struct StreamSummary {
    /// `POOL/VOLUME`.
    pub volume: String,
    /// The snapshot, which the pool retains as the base of the next incremental backup.
    pub snapshot: String,
    /// The base of an incremental backup.
    pub since: Option<String>,
    /// The volume's size.
    pub bytes: u64,
    /// The amount of changed data, before compression.
    pub data_bytes: u64,
    /// The duration.
    pub seconds: f64,
    /// Whether the backup that was written is encrypted.
    pub encrypted: bool,
    /// The byte ranges that a salvage could not restore.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<std::ops::Range<u64>>,
}

/// The options of a backup.
#[derive(Clone, Copy, Debug)]
pub struct BackupOptions<'a> {
    /// The output, or `None` for standard output.
    pub file: Option<&'a Path>,
    /// The snapshot of an earlier backup.
    pub since: Option<&'a str>,
    /// Read the file back.
    pub verify: bool,
    /// Replace an existing file.
    pub force: bool,
}

/// A volume or snapshot of a pool.
#[derive(Debug)]
pub struct PoolVolume {
    client: PoolClient,
    caller: String,
    path: ObjectPath,
    snapshot: Option<String>,
    is_quiet: bool,
    started: Instant,
}

fn data_bytes(batch: &pool_catalog::stream::Batch) -> u64 {
    batch
        .extents
        .iter()
        .filter(|extent| !extent.is_zero)
        .fold(0, |sum, extent| extent.len.saturating_add(sum))
}

impl PoolVolume {
    /// Returns `None` unless `operand` is `POOL/VOLUME[@SNAPSHOT]` for an existing pool.
    pub fn find(root: &Root, operand: &str, is_quiet: bool) -> Option<PoolVolume> {
        let (volume, snapshot) =
            operand.split_once('@').map_or((operand, None), |(volume, name)| (volume, Some(name.to_owned())));
        let path: ObjectPath = volume.parse().ok()?;
        let caller = shell_caller(|name| std::env::var(name).ok());
        let client = PoolClient::new(root, caller.clone());

        client.definition(&path.pool).ok()??;
        Some(PoolVolume { client, caller: caller.name, path, snapshot, is_quiet, started: Instant::now() })
    }

    fn summary(&self, header: StreamHeader, data_bytes: u64) -> StreamSummary {
        let bytes = header.end();
        let since = header.volumes.into_iter().find_map(|volume| Some(volume.base?.0));
        StreamSummary {
            volume: self.path.to_string(),
            snapshot: header.snapshot,
            since,
            bytes,
            data_bytes,
            seconds: self.started.elapsed().as_secs_f64(),
            encrypted: false,
            lost: Vec::new(),
        }
    }

    fn snapshot_name(&self, name: &str) -> SnapshotName {
        SnapshotName { volume: self.path.name.clone(), name: name.to_owned() }
    }

    /// Writes a backup. Unless the operand names a snapshot, this takes one, which remains if the backup succeeds.
    pub fn back_up(&self, mut options: BackupOptions<'_>) -> Result<StreamSummary> {
        let pool = &self.path.pool;
        options.since = options.since.map(|since| {
            since.strip_prefix(&format!("{}@", self.path)).unwrap_or(since).trim_start_matches('@')
        });

        options
            .since
            .map(|since| self.client.send(pool, typed::Snapshot(self.snapshot_name(since))))
            .transpose()?;

        if let Some(snapshot) = &self.snapshot {
            return self.back_up_snapshot(snapshot, options);
        }

        let name = format!("{BACKUP_SNAPSHOT_PREFIX}{}", std::time::UNIX_EPOCH.elapsed()?.as_millis());
        let new =
            Edit::CreateSnapshot(NewSnapshot { name: name.clone(), volumes: vec![self.path.name.clone()] });
        ensure!(
            self.client.edit(pool, new)?.changed,
            "snapshot {}@{name} already exists; try again",
            self.path
        );

        self.back_up_snapshot(&name, options).map_err(|error| {
            match self.client.edit(pool, Edit::DeleteSnapshot(self.snapshot_name(&name))) {
                Ok(_) => error,
                Err(_) => {
                    error.context(format!("the backup has failed and left the snapshot {}@{name}", self.path))
                }
            }
        })
    }

    /// The pool learns that the backup is complete only once the output is durable. Until then, it refuses the snapshot as a base.
    fn back_up_snapshot(&self, snapshot: &str, options: BackupOptions<'_>) -> Result<StreamSummary> {
        let scope = TransferScope::Backup {
            volume: self.path.name.clone(),
            snapshot: snapshot.to_owned(),
            since: options.since.map(str::to_owned),
        };
        let session = &mut *self.client.open_transfer(&self.path.pool, scope)?;

        let summary = self.write_output(session, options)?;
        session.call(TransferRequest::Confirm).context(
            "the backup was written, but the pool could not record that; repeat it before you build on it",
        )?;

        Ok(summary)
    }

    fn write_output(
        &self,
        session: &mut dyn Endpoint,
        BackupOptions { file, since, verify, force }: BackupOptions<'_>,
    ) -> Result<StreamSummary> {
        let key = self.backup_key(session, None)?;
        let Some(path) = file else {
            ensure!(!verify, "--verify requires a FILE, because standard output cannot be read back");
            ensure!(!std::io::stdout().is_terminal(), "refusing to write a backup to a terminal");

            let output = tool::private_output()?;
            let summary = self.write_backup(session, &output, key.as_ref())?;
            if output.metadata()?.is_file() {
                output.sync_all().context("cannot write the backup")?;
            }
            return Ok(summary);
        };

        let output = OutputFile::create(path, "plinth-backup-", force)?;
        let old = File::open(path).ok().and_then(|old| Some(self.read_backup(session, old).ok()?.1.snapshot));
        ensure!(
            since.is_none() || old.as_deref() != since,
            "{} is the base of this backup, so it cannot be replaced",
            path.display()
        );

        let summary = self.write_backup(session, output.as_file(), key.as_ref())?;
        if verify {
            let failed = || format!("cannot write {}", path.display());
            let (mut reader, _) =
                self.read_backup(session, output.reopen_uncached().with_context(failed)?)?;
            while reader.read().with_context(failed)?.is_some() {}
        }

        output.persist().map(|()| summary)
    }

    fn read_backup(
        &self,
        session: &mut dyn Endpoint,
        file: File,
    ) -> Result<(StreamReader<Box<dyn Read>>, StreamHeader)> {
        let stream = encryption::decrypted(BufReader::new(file), OnDamage::Fail, |id| {
            self.find_key(session, id, None)
        })?;

        Ok(StreamReader::new(stream)?)
    }

    fn write_backup(
        &self,
        session: &mut dyn Endpoint,
        output: &File,
        key: Option<&Key>,
    ) -> Result<StreamSummary> {
        let Some(key) = key else { return self.write_stream(session, output) };

        let mut output =
            Encryptor::new(output, key, &mut SystemEntropy).context("cannot write the backup")?;
        let summary = self.write_stream(session, &mut output)?;
        output.finish().context("cannot write the backup")?;

        Ok(StreamSummary { encrypted: true, ..summary })
    }

    fn write_stream(&self, session: &mut dyn Endpoint, output: impl Write) -> Result<StreamSummary> {
        let TransferReply::Offer { header, .. } =
            session.call(TransferRequest::Offer { copies: Vec::new(), hands_over: false })?
        else {
            bail!(unexpected_reply());
        };

        let progress = Progress::bytes(Some(header.end()), self.is_quiet);
        let mut total = 0;
        let mut writer = StreamWriter::new(output, &header).context("cannot write the backup")?;
        let mut batches = Pipeline::new(session);
        let mut position = 0;

        while position < header.end() {
            let batch = batches.read()?;
            writer.write(&batch).context("cannot write the backup")?;

            position = batch.end;
            progress.at(position);
            total += data_bytes(&batch);
        }
        batches.finish()?;

        progress.done();
        Ok(self.summary(header, total))
    }
}
