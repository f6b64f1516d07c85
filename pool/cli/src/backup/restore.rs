//! Restores a volume from a backup, or from what is intact of one.

use std::fs::File;
use std::io::{BufReader, IsTerminal, Read};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use pool_api::mirror::{Endpoint, Pipeline, SalvageReader, StreamReader, unexpected_reply};
use pool_catalog::api::typed;
use pool_catalog::stream::{Batch, Completion, StreamHeader, TransferReply, TransferRequest, TransferScope};
use pool_catalog::{ErrorKind, PoolResult};
use pool_crypto::envelope::OnDamage;
use tool::Progress;

use super::encryption::decrypted;
use super::{PoolVolume, StreamSummary, data_bytes};

/// The options of a restore.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent options")]
pub struct RestoreOptions<'a> {
    /// The input, or `None` for standard input.
    pub file: Option<&'a Path>,
    /// Create the volume.
    pub is_new: bool,
    /// Do not ask before replacing a volume.
    pub is_confirmed: bool,
    /// Read the whole result back, including what comes from earlier backups.
    pub verify: bool,
    /// Leave out the damaged parts instead of failing.
    pub salvage: bool,
    /// The recovery key of the pool that has encrypted the backup.
    pub recovery_key_file: Option<&'a Path>,
}

/// Keeps a salvaged snapshot from passing for the intact one, which later backups build on.
fn mark_salvaged(name: &mut String, id: &mut u64) {
    *name = format!("{name:.50}-salvaged");
    *id = !*id;
}

impl PoolVolume {
    fn confirm_restore(
        &self,
        RestoreOptions { file, is_new, is_confirmed, .. }: RestoreOptions<'_>,
    ) -> Result<()> {
        if !is_new {
            self.client.send(&self.path.pool, typed::Volume(self.path.name.clone())).map_err(|error| {
                match error.kind {
                    ErrorKind::NotFound => {
                        error.kind.error(format!("volume {} does not exist; use --create", self.path))
                    }
                    _ => error,
                }
            })?;
        }

        if !is_new && !is_confirmed {
            ensure!(
                file.is_some() && std::io::stdin().is_terminal(),
                "this replaces the contents of {}; confirm that with --yes",
                self.path
            );

            tool::output::print_stderr(format_args!(
                "No host may have {} mounted. Replace its contents? [y/N] ",
                self.path
            ));

            let answer = std::io::stdin().lines().next().transpose()?.unwrap_or_default();
            ensure!(
                ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()),
                "not confirmed, so nothing was changed"
            );
        }

        Ok(())
    }

    /// The changes of a salvage apply to the intact base snapshot, or else to a salvaged one.
    fn begin_salvage(&self, session: &mut dyn Endpoint, header: &mut StreamHeader) -> PoolResult {
        for volume in header.volumes.iter_mut().take(1) {
            mark_salvaged(&mut header.snapshot, &mut volume.id);

            if let Some((name, id)) = &mut volume.base
                && self
                    .client
                    .send(&self.path.pool, typed::Snapshot(self.snapshot_name(name)))
                    .is_err_and(|error| error.kind == ErrorKind::NotFound)
            {
                mark_salvaged(name, id);
            }
        }

        session.call(TransferRequest::Begin(header.clone())).map(drop)
    }

    fn read_back(session: &mut dyn Endpoint, end: u64, progress: &Progress) -> Result<()> {
        let mut position = 0;

        while position < end {
            let TransferReply::Digests(digests) = session.call(TransferRequest::Digests(position))? else {
                bail!(unexpected_reply());
            };
            if let Some((offset, _)) = digests.units.iter().find(|(_, digest)| digest.is_none()) {
                bail!(
                    "the restored volume is corrupt after offset {offset}, so nothing was changed; restore the full backup and the earlier incremental ones first"
                );
            }

            position = digests.end;
            progress.at(position);
        }

        Ok(())
    }

    /// Returns the amount of data.
    fn receive(
        &self,
        session: &mut dyn Endpoint,
        end: u64,
        verify: bool,
        mut read: impl FnMut() -> Result<Option<Batch>>,
    ) -> Result<u64> {
        let progress = Progress::bytes(Some(end), self.is_quiet);
        let mut total = 0_u64;
        let mut copy = || {
            let mut batches = Pipeline::new(session);
            let mut write_all = || {
                while let Some(batch) = read()? {
                    progress.at(batch.end);
                    total = total.saturating_add(data_bytes(&batch));
                    batches.write(batch)?;
                }
                anyhow::Ok(batches.finish()?)
            };
            write_all().inspect_err(|_| batches.abandon())?;

            if verify {
                Self::read_back(session, end, &progress)?;
            }

            anyhow::Ok(session.call(TransferRequest::Commit(Completion::default()))?)
        };

        // If the abort fails too, the pool frees the space later.
        copy().inspect_err(|_| drop(session.call(TransferRequest::Abort)))?;
        progress.done();
        Ok(total)
    }

    /// Restores a backup. The volume changes only once all of it has been received.
    pub fn restore(&self, options: RestoreOptions<'_>) -> Result<StreamSummary> {
        self.confirm_restore(options)?;
        if options.is_new {
            return self.restore_stream(options);
        }

        let view = || self.client.send(&self.path.pool, typed::Volume(self.path.name.clone()));
        let before = view()?;
        let summary = self.restore_stream(options)?;

        for notice in crate::shut_out::notices(&before, &view()?) {
            tool::output::print_stderr(format_args!("Warning: {notice}\n"));
        }
        Ok(summary)
    }

    fn restore_stream(&self, options: RestoreOptions<'_>) -> Result<StreamSummary> {
        let name = options.file.map_or("standard input".to_owned(), |path| path.display().to_string());
        let input: Box<dyn Read> = match options.file {
            Some(path) => Box::new(BufReader::new(File::open(path).context(name.clone())?)),
            None => Box::new(std::io::stdin().lock()),
        };
        let scope = TransferScope::Restore {
            volume: self.path.name.clone(),
            is_new: options.is_new,
            caller: self.caller.clone(),
        };
        let session = &mut *self.client.open_transfer(&self.path.pool, scope)?;

        let recovery_key = options.recovery_key_file.map(crate::recovery_key::read).transpose()?;
        let on_damage = if options.salvage { OnDamage::ReadZeroes } else { OnDamage::Fail };
        let input = decrypted(input, on_damage, |id| self.find_key(session, id, recovery_key.as_ref()))
            .context(name.clone())?;

        if options.salvage {
            let (mut reader, mut header) = SalvageReader::new(input).context(name.clone())?;
            self.begin_salvage(session, &mut header)?;

            let total = self.receive(session, header.end(), options.verify, || {
                reader.read().with_context(|| name.clone())
            })?;
            return Ok(StreamSummary { lost: reader.lost, ..self.summary(header, total) });
        }

        let (mut reader, header) = StreamReader::new(input).context(name.clone())?;
        session.call(TransferRequest::Begin(header.clone()))?;

        let read = || {
            reader.read().map_err(|error| {
                error
                    .kind
                    .error(format!("{name}: {error}; to restore its intact parts, add --salvage"))
                    .into()
            })
        };
        let total = self.receive(session, header.end(), options.verify, read)?;
        Ok(self.summary(header, total))
    }
}
