//! One channel's logged writes. Each waits for its data and for its record, which are in flight concurrently.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;

use block::{Bufs, Channel, IoError, Op, Request};
use slab::Slab;
use smallvec::SmallVec;

use super::{BlockFill, ChannelState, IoPurpose, MetadataJob, RequestPart};
use crate::thin::block_bytes::BLOCK_BYTES;
use crate::thin::log::Mutation;
use crate::thin::log::format::{
    BATCH_PATCH_BYTES_MAX, Contents, DataChecksum, PATCH_BYTES_MAX, RECORDS_MAX, Record, Slot, batch_bytes,
    encode_copy, encode_header,
};
use crate::thin::log::parity::{PATCHES, Parity};
use crate::thin::pool::Pool;
use crate::thin::state::PendingMapping;
use crate::thin::step::{StepResult, WaitReason};

const BATCH_MAPPED_BYTES_MAX: u64 = 8 << 20;

type WriteKeys = SmallVec<[usize; 16]>;
type Records = SmallVec<[Record; 16]>;

/// Where a logged write's data goes.
#[derive(Clone, Debug)]
enum Destination {
    /// To a block that is mapped afterwards.
    NewBlock(PendingMapping),
    /// To these bytes of the data device, in a block whose mapping is logged.
    InPlace(Range<u64>),
}

struct LoggedWrite {
    part: RequestPart,
    destination: Destination,
    record: Record,
    /// The parity of a whole block with FUA, which no commit follows.
    parity: Option<Box<Parity>>,
    is_fua: bool,
    /// The phase in which its data is counted as in flight.
    phase: usize,
    /// The batch in which its record was last appended.
    slot: Option<Slot>,
    pending_ops: usize,
    result: Result<(), IoError>,
}

impl LoggedWrite {
    /// The bytes that it takes in a batch, apart from the header.
    fn log_bytes(&self) -> usize {
        if self.parity.is_some() { BLOCK_BYTES } else { self.record.len as usize }
    }
}

/// A request that serves several logged writes.
enum Transfer {
    Batch {
        writes: WriteKeys,
        epoch: u64,
    },
    /// Data in adjacent blocks. With `has_user_buffers`, it is all of the user's request.
    Data {
        writes: WriteKeys,
        has_user_buffers: bool,
    },
}

pub(crate) struct LogWriter {
    channel: Rc<dyn Channel>,
    writes: RefCell<Slab<LoggedWrite>>,
    transfers: RefCell<Slab<Transfer>>,
    /// The writes whose records have not been submitted, oldest first.
    unappended: RefCell<VecDeque<usize>>,
    /// A [`MetadataJob::Append`] is queued, or about to be.
    is_append_due: Cell<bool>,
    /// The whole blocks whose data has not been submitted.
    unsent_blocks: RefCell<Vec<usize>>,
}

impl LogWriter {
    pub fn new(channel: Rc<dyn Channel>) -> LogWriter {
        LogWriter {
            channel,
            writes: RefCell::default(),
            transfers: RefCell::default(),
            unappended: RefCell::default(),
            is_append_due: Cell::new(false),
            unsent_blocks: RefCell::default(),
        }
    }

    /// The request that the next batch keeps waiting.
    pub fn oldest_split(&self) -> Option<usize> {
        self.unappended.borrow().front().map(|key| self.writes.borrow()[*key].part.split)
    }

    /// Abandons the writes of a thread that is exiting.
    pub fn abandon(&self, pool: &Pool) {
        let mut state = pool.write();

        for write in self.writes.take().drain() {
            match write.destination {
                Destination::NewBlock(mapping) => state.abandon_reserved(&mapping),
                Destination::InPlace(bytes) => state.log_mut().end_overwrite(&bytes),
            }
        }

        for transfer in self.transfers.take().drain() {
            if let Transfer::Batch { epoch, .. } = transfer {
                state.log_mut().end_batch(epoch);
            }
        }
    }
}

impl ChannelState {
    fn writer(&self) -> &LogWriter {
        self.log.as_ref().unwrap_or_else(|| unreachable!("only a channel with a log has logged writes"))
    }

    fn is_loggable_patch(&self, part: RequestPart) -> bool {
        self.log.is_some() && matches!(self.op(part.split), Op::Write { .. }) && part.len <= PATCH_BYTES_MAX
    }

    fn checksum_of(&self, part: RequestPart) -> u32 {
        let mut contiguous = None;
        let mut scattered: Option<DataChecksum> = None;

        // An incremental checksum allocates, and most parts lie in one buffer.
        self.read_part(part, |bytes| match bytes.len() as u64 {
            0 => {}
            len if len == part.len => contiguous = Some(DataChecksum::of(bytes)),
            _ => scattered.get_or_insert_default().append(bytes),
        });

        contiguous.unwrap_or_else(|| scattered.unwrap_or_default().finish())
    }

    fn parity_of(&self, parts: impl IntoIterator<Item = RequestPart>) -> Parity {
        let mut parity = Parity::of(&[]);
        for part in parts {
            self.read_part(part, |bytes| parity.append(bytes));
        }

        parity
    }

    fn begin_logged_write(
        &self,
        part: RequestPart,
        destination: Destination,
        (data, contents): (u64, Contents),
        phase: usize,
    ) -> usize {
        let chunk = self.pool.chunk_bytes;

        // The casts are safe, because a block is at most 1 GiB.
        let record = Record {
            volume: self.volume,
            block: part.at / chunk,
            data,
            contents,
            offset: (part.at % chunk) as u32,
            len: if contents == Contents::Whole { 0 } else { part.len as u32 },
            checksum: self.checksum_of(part),
        };
        let is_fua = self.op(part.split) == Op::Write { fua: true };
        let write = LoggedWrite {
            part,
            destination,
            record,
            parity: (is_fua && contents == Contents::Whole).then(|| Box::new(self.parity_of([part]))),
            is_fua,
            phase,
            slot: None,
            pending_ops: 1,
            result: Ok(()),
        };

        let key = self.writer().writes.borrow_mut().insert(write);
        self.queue_record(key);
        key
    }

    /// Fills a new block, and logs the write if possible.
    pub fn write_new_block(&self, fill: BlockFill) {
        let BlockFill { part, mapping, phase, .. } = fill;
        let destination = Destination::NewBlock(mapping);
        let is_whole_block = self.log.is_some()
            && matches!(self.op(part.split), Op::Write { .. })
            && part.len == self.pool.chunk_bytes;

        if !mapping.may_be_logged && !Mutation::LogWithoutSpace.is_active() {
            self.fill(fill);
        } else if is_whole_block {
            let key = self.begin_logged_write(part, destination, (mapping.data, Contents::Whole), phase);
            self.writer().unsent_blocks.borrow_mut().push(key);
        } else if self.is_loggable_patch(part) {
            let contents = Contents::Patched { base: mapping.old_block };
            let key = self.begin_logged_write(part, destination, (mapping.data, contents), phase);
            self.fill(BlockFill { logged_write: Some(key), ..fill });
        } else {
            self.fill(fill);
        }
    }

    /// Changes a block whose mapping is logged.
    pub fn overwrite_logged_block(&self, part: RequestPart) -> StepResult<()> {
        let chunk = self.pool.chunk_bytes;
        let mut state = self.pool.write();
        let Some(mapping) = state.log_mut().find(self.volume, part.at / chunk) else {
            // A commit has finished since the lookup.
            self.jobs.borrow_mut().push_back(MetadataJob::Part(part));
            return Ok(());
        };

        let start = mapping.data * chunk + part.at % chunk;
        let is_patched = mapping.contents != Contents::Whole;
        let skips_log =
            if is_patched { Mutation::SkipOverwriteRecord } else { Mutation::OverwriteWholeBlock };
        if !skips_log.is_active() {
            if !is_patched || !self.is_loggable_patch(part) {
                return Err(WaitReason::Commit);
            }
            state.log_mut().begin_overwrite(start..start + part.len)?;
        }

        let phase = state.phase;
        self.in_flight_counts.begin(phase);
        drop(state);

        if skips_log.is_active() {
            self.submit_part(part, phase, self.op(part.split), start);
            return Ok(());
        }

        let destination = Destination::InPlace(start..start + part.len);
        let key = self.begin_logged_write(part, destination, (mapping.data, mapping.contents), phase);
        self.send_data(WriteKeys::from_elem(key, 1), start);
        Ok(())
    }

    /// Submits the whole blocks that have been reserved. Adjacent ones share a request.
    pub fn send_whole_blocks(&self) {
        let Some(writer) = &self.log else { return };
        let keys = writer.unsent_blocks.take();
        let locate = |key: usize| {
            let write = &writer.writes.borrow()[key];
            (write.part.split, write.record.block, write.record.data)
        };
        let is_adjacent = |one: &usize, next: &usize| {
            let (split, block, data) = locate(*one);
            locate(*next) == (split, block + 1, data + 1)
        };

        for run in keys.chunk_by(is_adjacent) {
            let (_, _, data) = locate(run[0]);
            self.send_data(run.into(), data * self.pool.chunk_bytes);
        }
    }

    /// Writes the data of consecutive parts of one request to `offset` on the data device.
    fn send_data(&self, keys: WriteKeys, offset: u64) {
        let writer = self.writer();
        let writes = writer.writes.borrow();
        let first = &writes[keys[0]];
        let run = RequestPart { len: keys.iter().map(|key| writes[*key].part.len).sum(), ..first.part };
        let is_fua = first.is_fua && !Mutation::SkipDataFua.is_active();

        // A patch needs the user's buffers for its record.
        let has_user_buffers = first.record.contents == Contents::Whole
            && self.splits.borrow()[run.split].request.len == run.len;
        drop(writes);

        let bufs = if has_user_buffers {
            std::mem::take(&mut self.splits.borrow_mut()[run.split].request.bufs)
        } else {
            let mut buf = self.buffers.get(run.len as usize);
            self.copy_part(run, &mut buf);
            Bufs::from_iter([buf])
        };

        let transfer =
            writer.transfers.borrow_mut().insert(Transfer::Data { writes: keys, has_user_buffers });
        self.send(&self.data, IoPurpose::LogTransfer(transfer), Request::write(offset, bufs, is_fua));
    }

    /// Queues a write's record. The batch is submitted after the requests that the thread has already received.
    fn queue_record(&self, key: usize) {
        let writer = self.writer();
        writer.writes.borrow_mut()[key].pending_ops += 1;
        writer.unappended.borrow_mut().push_back(key);

        if !writer.is_append_due.replace(true) {
            self.complete_later(IoPurpose::AppendDue);
        }
    }

    /// Submits batches until no record is left.
    pub fn append_records(&self) -> StepResult<()> {
        while !self.writer().unappended.borrow().is_empty() {
            self.append_batch()?;
        }

        self.writer().is_append_due.set(false);
        Ok(())
    }

    fn append_batch(&self) -> StepResult<()> {
        let writer = self.writer();
        let mut state = self.pool.write();
        let log = state.log_mut();
        let writes = writer.writes.borrow();
        let patch_bytes_max = BATCH_PATCH_BYTES_MAX.min(log.half_bytes() as usize - batch_bytes(0));

        let mut batch = WriteKeys::new();
        let mut unneeded = WriteKeys::new();
        let mut mapped_bytes = 0;

        // These start with the parity of the patches.
        let mut records = 1;
        let mut patch_bytes = BLOCK_BYTES;

        for &key in writer.unappended.borrow().iter() {
            let write = &writes[key];
            let is_overwrite = matches!(write.destination, Destination::InPlace(_));
            let own_records = 1 + usize::from(write.parity.is_some());
            let is_full = records + own_records > RECORDS_MAX
                || mapped_bytes >= BATCH_MAPPED_BYTES_MAX
                || patch_bytes + write.log_bytes() > patch_bytes_max;

            if is_full {
                break;
            } else if is_overwrite && !log.needs_patch(&write.record) {
                unneeded.push(key);
            } else {
                batch.push(key);
                records += own_records;
                patch_bytes += write.log_bytes();
                mapped_bytes += if is_overwrite { 0 } else { self.pool.chunk_bytes };
            }
        }

        if batch.iter().all(|key| writes[*key].record.len == 0) {
            patch_bytes -= BLOCK_BYTES;
        }

        let slot = (!batch.is_empty())
            .then(|| log.begin_batch(batch.len(), batch_bytes(patch_bytes) as u64, mapped_bytes))
            .transpose()?;
        let durable_bytes = log.durable_bytes();
        drop((state, writes));
        writer.unappended.borrow_mut().drain(..batch.len() + unneeded.len());

        if let Some(slot) = slot {
            self.send_batch(batch, slot, durable_bytes, patch_bytes);
        }
        for key in unneeded {
            self.skip_record(key);
        }

        Ok(())
    }

    /// Does without the patch of an overwrite whose block has been committed or discarded meanwhile.
    fn skip_record(&self, key: usize) {
        let LoggedWrite { part, record, .. } = self.writer().writes.borrow()[key];

        // Until the discard is committed, replay would rebuild the block from its earlier patches alone.
        let is_discard_volatile = self.pool.read().is_freed(record.data);
        if is_discard_volatile && !Mutation::TrustVolatileDiscard.is_active() {
            self.await_commit(part.split);
        }

        self.end_logged_op(key, Ok(()));
    }

    /// Writes a batch's parity blocks to the start of `out`, and returns their records.
    fn encode_parity(&self, keys: &[usize], out: &mut [u8]) -> Records {
        let writes = self.writer().writes.borrow();
        let writes = || keys.iter().map(|key| &writes[*key]);
        let patches = || writes().filter(|write| write.record.len > 0).map(|write| write.part);

        let of_patches = patches().next().map(|_| self.parity_of(patches()));
        let of_blocks = writes().filter_map(|write| Some((write.record.data, write.parity.as_deref()?)));
        let mut records = Records::new();

        let all = of_patches.iter().map(|parity| (PATCHES, parity)).chain(of_blocks);
        for ((protected, parity), block) in all.zip(out.chunks_exact_mut(BLOCK_BYTES)) {
            block.copy_from_slice(parity.bytes());
            records.push(parity.record(protected));
        }

        records
    }

    fn send_batch(&self, keys: WriteKeys, slot: Slot, durable_bytes: u32, patch_bytes: usize) {
        let writer = self.writer();
        let mut buf = self.buffers.get(batch_bytes(patch_bytes));
        let copy_offset = buf.len() - BLOCK_BYTES;
        let (before_copy, copy) = buf.split_at_mut(copy_offset);
        let (header, payload) = before_copy.split_at_mut(BLOCK_BYTES);
        let mut records = self.encode_parity(&keys, payload);
        let mut rest = &mut payload[records.len() * BLOCK_BYTES..];
        let mut is_fua = false;

        for &key in &keys {
            let write = &mut writer.writes.borrow_mut()[key];
            let patch;
            (patch, rest) = rest.split_at_mut(write.record.len as usize);
            self.copy_part(RequestPart { len: patch.len() as u64, ..write.part }, patch);

            write.slot = Some(slot);
            records.push(write.record);
            is_fua |= write.is_fua && !Mutation::SkipRecordFua.is_active();
        }

        rest.fill(0);
        encode_header(header, slot, durable_bytes, &records);
        encode_copy(copy, header, copy_offset as u32);

        let transfer =
            writer.transfers.borrow_mut().insert(Transfer::Batch { writes: keys, epoch: slot.epoch });
        let request = Request::write(slot.offset, Bufs::from_iter([buf]), is_fua);
        self.send(&writer.channel, IoPurpose::LogTransfer(transfer), request);
    }

    /// Fails the writes whose records have not been submitted.
    pub fn fail_records(&self, error: IoError) {
        self.writer().is_append_due.set(false);

        for key in self.writer().unappended.take() {
            self.end_logged_op(key, Err(error));
        }
    }

    pub fn on_transfer_completion(&self, key: usize, request: Request) {
        let writer = self.writer();
        let transfer = writer.transfers.borrow_mut().remove(key);

        match transfer {
            Transfer::Batch { writes, epoch } => {
                let was_retired = self.pool.write().log_mut().end_batch(epoch);
                if was_retired {
                    self.pool.notify_all_waiters();
                }

                for key in writes {
                    self.end_logged_op(key, request.result);
                }
            }
            Transfer::Data { writes, has_user_buffers } => {
                if has_user_buffers {
                    let split = writer.writes.borrow()[writes[0]].part.split;
                    self.splits.borrow_mut()[split].request.bufs = request.bufs;
                }

                for key in writes {
                    self.pool.complete_in_flight(&self.in_flight_counts, writer.writes.borrow()[key].phase);
                    self.end_logged_op(key, request.result);
                }
            }
        }
    }

    /// Records that a logged write's data or record has completed.
    pub fn end_logged_op(&self, key: usize, result: Result<(), IoError>) {
        let mut writes = self.writer().writes.borrow_mut();
        let write = &mut writes[key];
        write.pending_ops -= 1;
        write.result = write.result.and(result);

        match (write.pending_ops, write.result, &write.destination) {
            (1.., ..) => {}
            (0, Ok(()), Destination::NewBlock(_)) => {
                self.jobs.borrow_mut().push_back(MetadataJob::MapLogged { split: write.part.split, key });
            }
            (0, result, _) => {
                drop(writes);
                self.finish_logged_write(key, result);
            }
        }
    }

    /// Maps a new block whose data and record have been written.
    pub fn map_logged_block(&self, key: usize) -> StepResult<()> {
        let writes = self.writer().writes.borrow();
        let LoggedWrite {
            destination: Destination::NewBlock(mapping), record, slot: Some(slot), is_fua, ..
        } = &writes[key]
        else {
            unreachable!("only a new block with a record is mapped")
        };

        let mut state = self.pool.write();
        let is_retired = !state.log_mut().is_open(slot.epoch);
        if !is_retired {
            state.map_logged(mapping)?;
            state.log_mut().insert(record);
            state.log_mut().settle(*slot, *is_fua);
        }
        drop((state, writes));

        if is_retired {
            self.queue_record(key);
        } else {
            self.finish_logged_write(key, Ok(()));
        }
        Ok(())
    }

    pub fn finish_logged_write(&self, key: usize, result: Result<(), IoError>) {
        let LoggedWrite { part, destination, slot, is_fua, .. } =
            self.writer().writes.borrow_mut().remove(key);

        match destination {
            Destination::InPlace(bytes) => {
                let mut state = self.pool.write();
                state.log_mut().end_overwrite(&bytes);

                if let Some(slot) = slot.filter(|_| result.is_ok()) {
                    state.log_mut().settle(slot, is_fua);
                }
            }
            Destination::NewBlock(mapping) if result.is_err() => self.pool.write().release_logged(&mapping),
            Destination::NewBlock(_) => {}
        }

        self.pool.notify_all_waiters();
        self.part_done(part.split, result.map_err(|error| IoError { offset: Some(part.at), ..error }));
    }
}
