//! Produces a stream. The metadata names the blocks that were written, and only those are read and compared with the base.

use block::{IoError, IoErrorKind};
use clvm_core::thin::Subblocks;
use pool_catalog::api::Edit;
use pool_catalog::mirrors::{MirrorRole, TransferEdit};
use pool_catalog::stream::{
    BATCH_BYTES_MAX, BATCH_EXTENTS_MAX, Batch, Completion, EXTENT_ALIGNMENT, Extent, StreamHeader,
    StreamVolume, TransferReply, TransferScope, TransferSession,
};
use pool_catalog::{ErrorKind, PoolResult};

use super::{TransferStep, out_of_order};
use crate::disk::io_error;
use crate::thin_devices::Chunk;

/// The number of metadata comparisons for one batch.
const DELTA_STEPS_MAX: usize = 256;

/// A chunk of a volume that the snapshot and the base map differently.
struct ChangedChunk {
    offset: u64,
    /// Its contents in the snapshot and in the base, unless it is a hole there.
    new: Option<Chunk>,
    old: Option<Chunk>,
    /// The blocks that may differ.
    blocks: Subblocks,
}

struct Changes {
    extents: Vec<Extent>,
    data: Vec<u8>,
}

impl Changes {
    fn push(&mut self, offset: u64, len: u64, data: Option<&[u8]>) {
        self.data.extend_from_slice(data.unwrap_or_default());
        match self.extents.last_mut() {
            Some(last) if last.offset + last.len == offset && last.is_zero == data.is_none() => {
                last.len += len;
            }
            _ => self.extents.push(Extent { offset, len, is_zero: data.is_none() }),
        }
    }
}

impl TransferStep<'_> {
    /// Records that the receiver has `copies`.
    pub(super) fn confirm(&mut self, scope: &TransferScope, copies: &[String]) -> PoolResult {
        let TransferScope::Mirror(name, _) = scope else { return Ok(()) };

        let pending = self.storage.catalog().mirror(name)?.pending.as_ref();
        let is_received = pending.is_some_and(|pending| copies.contains(&pending.name));
        if is_received {
            self.edit_transfer(TransferEdit::Confirm(name.clone()))?;
        }

        Ok(())
    }

    /// Records that the backup of a stream has begun or finished, unless its snapshot has been deleted since.
    pub(super) fn record_backup(
        &mut self,
        scope: &TransferScope,
        header: &StreamHeader,
        is_complete: bool,
    ) -> PoolResult {
        if let (TransferScope::Backup { .. }, [volume]) = (scope, &header.volumes[..])
            && self.storage.catalog().identified_snapshot(&volume.name, &header.snapshot, volume.id).is_some()
        {
            let (volume, snapshot) = (volume.name.clone(), header.snapshot.clone());
            self.edit_transfer(TransferEdit::RecordBackup { volume, snapshot, is_complete })?;
        }

        Ok(())
    }

    /// Deletes the offered copy, so that the next attempt takes a new one. The receiver must have answered `Begin`, which proves that
    /// no earlier attempt can commit it.
    pub(super) fn drop_pending(&mut self, session: &mut TransferSession) -> PoolResult {
        let (header, _) = session.sending.take().ok_or_else(out_of_order)?;
        if let (TransferScope::Mirror(name, _), Some(mirror)) =
            (&session.scope, self.scoped_mirror(&session.scope)?)
            && !mirror.role.is_receiving()
            && mirror.pending.as_ref().is_some_and(|pending| pending.name == header.snapshot)
        {
            self.edit_transfer(TransferEdit::DropPending(name.clone()))?;
        }

        Ok(())
    }

    /// Keeps the data of an encrypted pool from being stored unencrypted elsewhere.
    fn check_peer_is_encrypted(&self, session: &TransferSession, copies: &[String]) -> PoolResult {
        if self.storage.key_slots().is_none() || session.has_encrypted_peer {
            return Ok(());
        }

        let pool = self.storage.layout().name();
        match (&session.scope, self.scoped_mirror(&session.scope)?) {
            (TransferScope::Export { .. }, _) => Ok(()),
            // A failback returns the changes to the pool from which the volumes came.
            (_, Some(mirror))
                if mirror.role != MirrorRole::Source
                    && mirror.copies().any(|copy| copies.contains(&copy.name)) =>
            {
                Ok(())
            }
            (TransferScope::Backup { .. }, _) => Err(ErrorKind::Refused.error(format!(
                "the backups of an encrypted pool need its recovery key; create one with `{}`",
                base::shell_command!("plinth pool key new-recovery-key {}", pool)
            ))),
            _ => Err(ErrorKind::Refused.error(format!(
                "pool {pool} is encrypted, but the receiving pool is not; create that one with --encrypt"
            ))),
        }
    }

    pub(super) fn offer(
        &mut self,
        session: &mut TransferSession,
        copies: &[String],
        hands_over: bool,
    ) -> PoolResult<TransferReply> {
        self.check_peer_is_encrypted(session, copies)?;
        self.confirm(&session.scope, copies)?;

        let (header, is_current, completion) = match &session.scope {
            TransferScope::Mirror(name, _) => {
                let edit = Edit::Transfer(TransferEdit::TakeCopy(name.clone(), hands_over));
                let is_new = self.editor().perform(&edit, hands_over.then_some("the other site"))?;

                let mirror = self.storage.catalog().mirror(name)?;
                let copy = mirror.copies().last();
                let copy = copy.ok_or_else(|| ErrorKind::Refused.error("the mirror has no copy to send"))?;
                let base = mirror.base.as_ref().map(|base| &base.name).filter(|base| copies.contains(base));

                // A volume that has joined the mirror later lacks the snapshots of the earlier copies.
                let includes =
                    |copy: &String, local: &str| self.storage.catalog().snapshot(local, copy).is_ok();
                let volumes = mirror.volumes.iter().filter_map(|volume| {
                    let local = mirror.local_name(volume);
                    let base = base.filter(|base| includes(base, &local));

                    includes(&copy.name, &local).then(|| (volume.clone(), local, base))
                });
                let completion = Completion {
                    is_final: mirror.role == MirrorRole::HandingBack,
                    max_age_seconds: mirror.max_age_seconds,
                };

                let header = StreamHeader { taken: copy.taken, ..self.header(volumes, &copy.name)? };
                (header, is_new || completion.is_final, completion)
            }
            TransferScope::Backup { volume, snapshot, since } => {
                let header = self.header([(volume.clone(), volume.clone(), since.as_ref())], snapshot)?;
                if let Some(base) = since {
                    self.storage.catalog().check_backup_base(volume, base)?;
                }

                self.record_backup(&session.scope, &header, false)?;
                (header, false, Completion::default())
            }
            TransferScope::Export { volume, snapshot, since } => (
                self.header([(volume.clone(), volume.clone(), since.as_ref())], snapshot)?,
                false,
                Completion::default(),
            ),
            TransferScope::Restore { .. } | TransferScope::Import(_) | TransferScope::Move(..) => {
                return Err(out_of_order());
            }
        };

        session.sending = Some((header.clone(), 0));
        Ok(TransferReply::Offer { header, is_current, completion })
    }

    /// `volumes` has each volume's name in the stream and in this pool, and its base.
    fn header<'a>(
        &self,
        volumes: impl IntoIterator<Item = (String, String, Option<&'a String>)>,
        snapshot: &str,
    ) -> PoolResult<StreamHeader> {
        let mut header = StreamHeader {
            snapshot: snapshot.to_owned(),
            taken: 0,
            block_bytes: self.storage.layout().block_bytes()?,
            volumes: Vec::new(),
        };

        for (name, local, base) in volumes {
            let record = self.storage.catalog().snapshot(&local, snapshot)?;
            let id = self.storage.catalog().snapshot_id(&local, snapshot)?;
            if let Some(base) = base
                && self.storage.catalog().snapshot(&local, base)?.size_bytes > record.size_bytes
            {
                return Err(ErrorKind::Refused
                    .error(format!("snapshot {base} is larger than {snapshot}, so it cannot be its base")));
            }

            let base = match base {
                Some(base) => Some((base.clone(), self.storage.catalog().snapshot_id(&local, base)?)),
                None => None,
            };
            header.taken = record.created;
            header.block_bytes = self.storage.sector_sizes(&local)?.logical_bytes;
            header.volumes.push(StreamVolume { name, size_bytes: record.size_bytes, id, base });
        }

        Ok(header)
    }

    /// The name of a stream's volume in this pool, and the devices of its snapshot and of its base.
    pub(super) fn offered_devices(
        &self,
        scope: &TransferScope,
        header: &StreamHeader,
        index: usize,
    ) -> PoolResult<(String, u32, Option<u32>)> {
        let volume = &header.volumes[index];
        let name = match self.scoped_mirror(scope)? {
            Some(mirror) => mirror.local_name(&volume.name),
            None => volume.name.clone(),
        };

        let device = |snapshot: &str, id| {
            let found =
                self.storage.catalog().identified_snapshot(&name, snapshot, id).map(|found| found.device);
            found.ok_or_else(|| {
                ErrorKind::NotFound
                    .error(format!("snapshot {name}@{snapshot} was deleted during the transfer"))
            })
        };
        let base = volume.base.as_ref().map(|(base, id)| device(base, *id)).transpose()?;
        let snapshot = device(&header.snapshot, volume.id)?;

        Ok((name, snapshot, base))
    }

    pub(super) fn read_batch(&mut self, session: &mut TransferSession) -> PoolResult<TransferReply> {
        let (header, position) = session.sending.as_mut().ok_or_else(out_of_order)?;
        let Some((index, offset)) = header.locate(*position) else { return Ok(TransferReply::Done) };
        let (name, device, base) = self.offered_devices(&session.scope, header, index)?;

        let (chunks, end) = self.changed_chunks(device, base, offset, header.volumes[index].size_bytes)?;
        let Changes { extents, data } = match self.read_chunks(&chunks) {
            Err(error) if error.kind == IoErrorKind::Medium => {
                // The next copy may lack the damage, if a host has overwritten it.
                self.drop_pending(session)?;
                return Err(ErrorKind::Storage.error(format!(
                    "volume {name} is damaged after offset {offset}; see `plinth pool integrity status`"
                )));
            }
            result => result.map_err(io_error)?,
        };

        let start = *position;
        *position = start + end - offset;
        Ok(TransferReply::Batch(Batch::new(start, *position, extents, &data)))
    }

    /// Finds the chunks for one batch, and the offset at which the batch ends.
    fn changed_chunks(
        &self,
        device: u32,
        base: Option<u32>,
        offset: u64,
        size_bytes: u64,
    ) -> PoolResult<(Vec<ChangedChunk>, u64)> {
        let thin = self.storage.thin();
        let chunk_bytes = thin.chunk_bytes;
        let mut chunks = Vec::new();
        let mut data_bytes = 0;
        let mut next = offset / chunk_bytes;
        let end = size_bytes / chunk_bytes;

        for _ in 0..DELTA_STEPS_MAX {
            let delta = thin.delta(device, base, next)?;
            for (chunk, mappings) in delta.blocks.into_iter().take_while(|(chunk, _)| *chunk < end) {
                let is_batch_full = data_bytes + chunk_bytes > BATCH_BYTES_MAX as u64
                    || chunks.len() >= BATCH_EXTENTS_MAX / 2;
                if is_batch_full {
                    return Ok((chunks, chunk * chunk_bytes));
                }

                let [new, old] = [thin.chunk(mappings[0])?, thin.chunk(mappings[1])?];
                let blocks = new.differences(&old);
                if mappings[0].is_some() {
                    data_bytes += blocks.bytes();
                }

                let [new, old] = [mappings[0].map(|_| new), mappings[1].map(|_| old)];
                chunks.push(ChangedChunk { offset: chunk * chunk_bytes, new, old, blocks });
            }

            next = delta.end.min(end);
            if next == end {
                break;
            }
        }

        Ok((chunks, next * chunk_bytes))
    }

    fn read_chunks(&self, chunks: &[ChangedChunk]) -> Result<Changes, IoError> {
        let thin = self.storage.thin();
        let mapped = || chunks.iter().filter(|chunk| chunk.new.is_some());
        let [new, old] = thin.read_blocks([
            thin.plan_read(mapped().filter_map(|chunk| Some((chunk.new.as_ref()?, chunk.blocks)))),
            thin.plan_read(mapped().filter_map(|chunk| Some((chunk.old.as_ref()?, chunk.blocks)))),
        ]);

        // If the base is unreadable, all blocks that may differ are sent.
        let mut old = old.iter().flat_map(|old| old.chunks(EXTENT_ALIGNMENT as usize));
        let mut new = &new?[..];
        let mut changes = Changes { extents: Vec::new(), data: Vec::with_capacity(new.len()) };

        for chunk in chunks {
            if chunk.new.is_none() {
                changes.push(chunk.offset, thin.chunk_bytes, None);
                continue;
            }

            for run in chunk.blocks.runs() {
                let data;
                (data, new) = new.split_at((run.end - run.start) as usize);
                let step = if chunk.old.is_some() { EXTENT_ALIGNMENT as usize } else { data.len() };

                for (at, part) in run.step_by(step).zip(data.chunks(step)) {
                    let is_unchanged = if chunk.old.is_some() {
                        old.next() == Some(part)
                    } else {
                        base::bytes::is_zero(part)
                    };
                    if !is_unchanged {
                        changes.push(chunk.offset + at, step as u64, Some(part));
                    }
                }
            }
        }

        Ok(changes)
    }
}
