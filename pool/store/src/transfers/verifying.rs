//! Compares a received copy with its source, and replaces the units that are damaged or differ.

use block::{IoError, IoErrorKind};
use pool_catalog::stream::{Batch, Extent, TransferSession, UNIT_BYTES, UnitDigests, invalid};
use pool_catalog::{ErrorKind, PoolResult};

use super::receiving::{apply, no_space};
use super::{TransferStep, out_of_order};
use crate::disk::{DiskIo, io_error};

/// The number of units that one request reads.
const UNITS_MAX: usize = 16;

/// A unit's place in one side's copy of a stream.
struct Unit {
    device: u32,
    /// The unit's offset in the volume.
    offset: u64,
    size_bytes: u64,
}

impl TransferStep<'_> {
    fn unit(&self, session: &TransferSession, position: u64) -> PoolResult<Unit> {
        let header = match &session.sending {
            Some((header, _)) => header,
            None => &self.reception(session)?.1.header,
        };
        let found = header.locate(position).filter(|_| position.is_multiple_of(UNIT_BYTES));
        let (index, offset) = found.ok_or_else(|| invalid(format!("no unit starts at {position}")))?;

        let device = match &session.sending {
            Some(_) => self.offered_devices(&session.scope, header, index)?.1,
            None => *self.reception(session)?.1.devices.get(index).ok_or_else(out_of_order)?,
        };

        Ok(Unit { device, offset, size_bytes: header.volumes[index].size_bytes })
    }

    /// The inner error is that of a data chunk.
    fn read_unit(&self, device: u32, offset: u64) -> PoolResult<Result<Vec<u8>, IoError>> {
        let chunk_bytes = self.storage.thin().chunk_bytes;
        let end = (offset + UNIT_BYTES) / chunk_bytes;
        let mut next = offset / chunk_bytes;
        let thin = self.storage.thin();
        let mut chunks = Vec::new();

        while next < end {
            let delta = thin.delta(device, None, next)?;
            for chunk in next..delta.end.min(end) {
                chunks.push(thin.chunk(delta.blocks.get(&chunk).and_then(|[data, _]| *data))?);
            }

            next = delta.end;
        }

        let [unit] =
            thin.read_blocks([thin.plan_read(chunks.iter().map(|chunk| (chunk, thin.all_blocks())))]);
        match unit {
            Err(error) if error.kind != IoErrorKind::Medium => Err(io_error(error)),
            unit => Ok(unit),
        }
    }

    pub(super) fn digests(&self, session: &TransferSession, position: u64) -> PoolResult<UnitDigests> {
        let Unit { device, offset: first, size_bytes } = self.unit(session, position)?;
        let chunk_bytes = self.storage.thin().chunk_bytes;
        let mut digests = UnitDigests { units: std::collections::BTreeMap::new(), end: position };
        let mut offset = first;

        for _ in 0..UNITS_MAX {
            if offset == size_bytes {
                break;
            }

            // Skip to the unit that has the next mapping, or in which this leaf ends.
            let delta = self.storage.thin().delta(device, None, offset / chunk_bytes)?;
            let next_chunk = delta.blocks.keys().next().copied().unwrap_or(delta.end);
            offset = size_bytes.min(next_chunk.saturating_mul(chunk_bytes) / UNIT_BYTES * UNIT_BYTES);
            if offset == size_bytes {
                break;
            }

            let unit = self.read_unit(device, offset)?;
            let is_zero = unit.as_deref().is_ok_and(base::bytes::is_zero);
            if !is_zero {
                digests.units.insert(position + offset - first, unit.ok().map(|unit| crc32c::crc32c(&unit)));
            }
            offset += UNIT_BYTES;
        }

        digests.end = position + offset - first;
        Ok(digests)
    }

    pub(super) fn find_damaged_unit(&self, session: &TransferSession, mut position: u64) -> PoolResult<u64> {
        let end = self.reception(session)?.1.header.end();

        while position < end {
            let Unit { device, offset, size_bytes } = self.unit(session, position)?;
            let damaged = self
                .damage
                .first_chunk(self.storage.thin(), device, offset / self.storage.thin().chunk_bytes)?
                .map(|chunk| chunk * self.storage.thin().chunk_bytes);
            if let Some(damaged) = damaged.filter(|damaged| *damaged < size_bytes) {
                return Ok(position + damaged / UNIT_BYTES * UNIT_BYTES - offset);
            }

            position += size_bytes - offset;
        }

        Ok(end)
    }

    /// The batch includes the unit's zeroes, so the receiver replaces whole chunks without reading or dropping the old ones first.
    pub(super) fn resend(&self, session: &TransferSession, position: u64) -> PoolResult<Batch> {
        if session.sending.is_none() {
            return Err(out_of_order());
        }

        let Unit { device, offset, .. } = self.unit(session, position)?;
        let data = self.read_unit(device, offset)?.map_err(|_| {
            ErrorKind::Storage.error(format!(
                "the source is damaged after offset {offset}; see `plinth pool integrity status`"
            ))
        })?;

        Ok(Batch::new(
            position,
            position + UNIT_BYTES,
            vec![Extent { offset, len: UNIT_BYTES, is_zero: false }],
            &data,
        ))
    }

    pub(super) fn patch_unit(&self, session: &TransferSession, batch: &Batch) -> PoolResult {
        if session.sending.is_some() {
            return Err(out_of_order());
        }

        let (_, data) = batch.unpack(&self.reception(session)?.1.header, batch.start)?;
        let Unit { device, offset, size_bytes } = self.unit(session, batch.start)?;
        self.check_space_to_receive()?;

        tracing::warn!(pool = %self.storage.layout().name(), offset, "replacing a damaged part of a received copy");
        let volume =
            self.storage.disks().open(self.storage.thin().device(device, size_bytes)).map_err(io_error)?;
        apply(&*volume, batch, &data)
            .map_err(|error| if error.kind == IoErrorKind::NoSpace { no_space() } else { io_error(error) })
    }
}
