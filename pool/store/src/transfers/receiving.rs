//! Writes a stream to hidden devices, reads it back, and records how much of it is durable.

use std::collections::BTreeMap;

use base::invariant::require;
use block::{IoError, IoErrorKind};
use pool_catalog::api::Edit;
use pool_catalog::mirrors::{MirrorRole, PartialStream, Receiver, TransferEdit};
use pool_catalog::stream::{
    Batch, Completion, EXTENT_ALIGNMENT, RECEIVE_PERCENT_MAX, StreamHeader, StreamVolume, TransferScope,
    TransferSession, invalid,
};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use super::{Reception, TransferStep};
use crate::disk::{DiskIo, io_error};

/// A failover repeats at most this much of a transfer.
const CHECKPOINT_SECONDS: u64 = 5;

pub(super) fn no_space() -> PoolError {
    ErrorKind::NoSpace.error(format!(
        "the receiving pool is at least {RECEIVE_PERCENT_MAX}% full; free space or run `plinth pool grow` there; if the volumes have shrunk since, use `plinth mirror sync --restart`"
    ))
}

pub(super) fn apply(device: &dyn DiskIo, batch: &Batch, mut data: &[u8]) -> Result<(), IoError> {
    let mut writes = Vec::new();
    for extent in &batch.extents {
        if extent.is_zero {
            device.zero(extent.offset, extent.len)?;
            continue;
        }

        let (part, rest) = data.split_at(extent.len as usize);
        data = rest;
        writes.push((extent.offset, part));
    }

    // The extents do not overlap, so their order does not matter.
    device.write_all(&writes)?;

    let ranges = Vec::from_iter(writes.iter().map(|(offset, part)| (*offset, part.len())));
    for ((offset, part), read) in writes.into_iter().zip(device.read_all(&ranges)) {
        if *read? != *part {
            return Err(IoError::at(IoErrorKind::Medium, offset));
        }
    }

    Ok(())
}

impl TransferStep<'_> {
    fn reject_base(&mut self, receiver: &Receiver) -> PoolError {
        if let Some(reception) = self.receptions.get_mut(receiver) {
            reception.has_damaged_base = true;
        }

        let advice = match receiver {
            Receiver::Mirror(name)
                if self
                    .storage
                    .catalog()
                    .mirror(name)
                    .is_ok_and(|mirror| mirror.role == MirrorRole::Destination) =>
            {
                "the next transfer sends all data again"
            }
            Receiver::Mirror(_) => "fail back to another pool, or see `plinth pool integrity status`",
            Receiver::Move(_) => "see `plinth pool integrity status`",
            Receiver::Restore(_) | Receiver::Import(_) => {
                "restore the full backup and the earlier incremental ones first"
            }
        };
        ErrorKind::Storage.error(format!(
            "the changes apply to a snapshot that has corrupt blocks in the receiving pool; {advice}"
        ))
    }

    /// Whether the sender must not build on the receiver's copies.
    pub(super) fn needs_full_stream(&self, receiver: &Receiver) -> bool {
        self.storage.catalog().streams.get(receiver).is_some_and(|stream| {
            stream.header.is_full()
                || self.receptions.get(receiver).is_some_and(|reception| reception.has_damaged_base)
        })
    }

    /// The stream that a session has claimed, and its position.
    pub(super) fn reception(&self, session: &TransferSession) -> PoolResult<(Receiver, &PartialStream, u64)> {
        let receiver = session.scope.receiver()?;
        match (self.storage.catalog().streams.get(&receiver), self.receptions.get(&receiver)) {
            (Some(stream), Some(reception)) if session.token == Some(reception.token) => {
                Ok((receiver, stream, reception.position))
            }
            _ => Err(ErrorKind::Unavailable
                .error("the pool has restarted, or the transfer was cancelled or replaced")),
        }
    }

    pub(super) fn begin(&mut self, session: &mut TransferSession, header: StreamHeader) -> PoolResult<u64> {
        let receiver = session.scope.receiver()?;
        header.check()?;
        if !self.storage.allows_sectors(header.block_bytes, self.frontend)? {
            return Err(ErrorKind::Refused.error(format!(
                "a node is down or runs an older release, which would not serve the volumes with their sectors of {} bytes; upgrade and start Plinth on all nodes of the cluster",
                header.block_bytes
            )));
        }

        let is_other_copy = self
            .storage
            .catalog()
            .streams
            .get(&receiver)
            .is_some_and(|stream| stream.header.snapshot != header.snapshot);
        let has_hidden_copies = self
            .scoped_mirror(&session.scope)?
            .is_some_and(|mirror| mirror.role == MirrorRole::Destination && mirror.base.is_some())
            && self.needs_full_stream(&receiver);
        if is_other_copy && has_hidden_copies {
            self.edit_transfer(TransferEdit::Abort(receiver))?;
            return Err(ErrorKind::Unavailable
                .error("the sender has abandoned the copy that repairs this one; try again"));
        }

        let is_new = self.edit_transfer(TransferEdit::Begin(session.scope.clone(), header))?;
        let previous = self.receptions.remove(&receiver).filter(|_| !is_new);
        let catalog = self.storage.catalog();
        let stream = require(catalog.streams.get(&receiver), "a stream that has begun has a record")?;
        let import = stream.header.volumes.first().and_then(|volume| catalog.live_import(&volume.name));

        let position = previous.as_ref().map_or(stream.position, |previous| previous.position);
        let digest =
            previous.map(|previous| previous.digest).or(import.map(|import| import.digest)).unwrap_or(0);

        let token = *session.token.insert(self.frontend.entropy().next_u64());
        self.receptions.insert(
            receiver,
            Reception {
                token,
                position,
                digest,
                verified: None,
                last_checkpoint: self.frontend.now(),
                handle: None,
                has_damaged_base: false,
            },
        );

        // A restore must not fail only after hours because its volume is in use.
        if matches!(session.scope, TransferScope::Restore { .. }) {
            let commit = Edit::Transfer(TransferEdit::Commit(session.scope.clone(), Completion::default()));
            if let Err(error) = self.editor().plan(&commit) {
                self.edit_transfer(TransferEdit::Abort(session.scope.receiver()?))?;
                return Err(error);
            }
        }

        Ok(position)
    }

    pub(super) fn check_space_to_receive(&self) -> PoolResult {
        let status = self.storage.thin().status();
        let is_nearly_full = [status.data, status.metadata]
            .iter()
            .any(|(used, total)| used * 100 >= total * RECEIVE_PERCENT_MAX);

        if !is_nearly_full {
            Ok(())
        } else if self.storage.thin().garbage().is_empty() {
            Err(no_space())
        } else {
            Err(ErrorKind::Unavailable.error("the receiving pool is freeing space; try again"))
        }
    }

    pub(super) fn write_batch(&mut self, session: &TransferSession, batch: &Batch) -> PoolResult {
        let (receiver, stream, position) = self.reception(session)?;
        let (index, data) = batch.unpack(&stream.header, position)?;
        if !data.is_empty() {
            self.check_space_to_receive()?;
        }

        let volume = stream.header.volumes[index].clone();
        match stream.devices.get(index) {
            Some(device) => self.write_hidden(&receiver, *device, &volume, batch, &data)?,
            None => self.fill_volume(&volume.name, batch, &data)?,
        }

        let reception = require(self.receptions.get_mut(&receiver), "a claimed stream has a reception")?;
        let digest = batch.extend_digest(reception.digest);
        reception.position = batch.end;
        reception.digest = digest;

        let is_checkpoint_due = self.frontend.now().abs_diff(reception.last_checkpoint) >= CHECKPOINT_SECONDS;
        if is_checkpoint_due {
            reception.last_checkpoint = self.frontend.now();
            // The data must be durable first, because a transfer resumes at the recorded position after a failover.
            self.flush_stream()?;
            self.edit_transfer(TransferEdit::Checkpoint(receiver, batch.end, digest))?;
        }

        Ok(())
    }

    /// Stores a batch of a live import in the chunks that no host has written. The batch must have all data of the chunks that it touches.
    fn fill_volume(&self, name: &str, batch: &Batch, mut data: &[u8]) -> PoolResult {
        let thin = self.storage.thin();
        let device = self.storage.catalog().volume(name)?.device;
        let mut chunks = BTreeMap::<u64, Vec<u8>>::new();

        for extent in batch.extents.iter().filter(|extent| !extent.is_zero) {
            for offset in (extent.offset..extent.offset + extent.len).step_by(EXTENT_ALIGNMENT as usize) {
                let chunk = chunks
                    .entry(offset / thin.chunk_bytes)
                    .or_insert_with(|| vec![0; thin.chunk_bytes as usize]);
                let block;
                (block, data) = data.split_at(EXTENT_ALIGNMENT as usize);

                chunk[(offset % thin.chunk_bytes) as usize..][..block.len()].copy_from_slice(block);
            }
        }

        let chunks = Vec::from_iter(chunks.iter().map(|(chunk, contents)| (*chunk, &contents[..])));
        thin.run(|pool, io| pool.fill_unmapped(device, &chunks, &thin.data_io(), io))
    }

    fn write_hidden(
        &mut self,
        receiver: &Receiver,
        device: u32,
        volume: &StreamVolume,
        batch: &Batch,
        data: &[u8],
    ) -> PoolResult {
        let reception = require(self.receptions.get_mut(receiver), "a claimed stream has a reception")?;
        let handle = match reception.handle.take() {
            Some((open, handle)) if open == device => handle,
            _ => self
                .storage
                .disks()
                .open(self.storage.thin().device(device, volume.size_bytes))
                .map_err(io_error)?,
        };

        match apply(&*handle, batch, data) {
            Ok(()) => {
                reception.handle = Some((device, handle));
                Ok(())
            }
            Err(error) if error.kind == IoErrorKind::NoSpace => Err(no_space()),
            Err(error) if error.kind == IoErrorKind::Medium && volume.base.is_some() => {
                Err(self.reject_base(receiver))
            }
            Err(error) => Err(io_error(error)),
        }
    }

    /// If this fails, the positions in memory may be ahead of the data.
    fn flush_stream(&mut self) -> PoolResult {
        self.storage.flush().inspect_err(|_| self.receptions.clear())
    }

    /// The volume stays even if its source has changed, because it has the writes of its hosts.
    pub(super) fn commit_live_import(&mut self, session: &TransferSession, source_digest: u32) -> PoolResult {
        let TransferScope::Import(volume) = &session.scope else { return Err(super::out_of_order()) };
        let (receiver, _, _) = self.reception(session)?;

        let commit = if self.receptions[&receiver].digest == source_digest {
            TransferEdit::Commit(session.scope.clone(), Completion::default())
        } else {
            TransferEdit::CommitChangedImport(volume.clone())
        };
        self.commit_stream(session, commit)
    }

    pub(super) fn commit_stream(&mut self, session: &TransferSession, commit: TransferEdit) -> PoolResult {
        let (receiver, stream, position) = self.reception(session)?;
        if position != stream.header.end() {
            return Err(invalid(format!("it ends at {position} of {} bytes", stream.header.end())));
        }

        for (device, volume) in stream.devices.iter().zip(&stream.header.volumes) {
            let is_incremental = volume.base.is_some();
            if is_incremental && self.damage.first_chunk(self.storage.thin(), *device, 0)?.is_some() {
                return Err(self.reject_base(&receiver));
            }
        }

        // The commit makes the hidden devices current, so their data must be durable first.
        self.flush_stream()?;

        let caller = match &session.scope {
            TransferScope::Restore { caller, .. } => Some(caller.as_str()),
            TransferScope::Import(_) => Some("plinthd"),
            _ => None,
        };
        self.editor().perform(&Edit::Transfer(commit), caller)?;

        self.receptions.remove(&receiver);
        Ok(())
    }
}
