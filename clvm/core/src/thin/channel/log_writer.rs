//! Logged writes of whole blocks, and of patches to blocks that are copied. Each waits for its data and for its record, which are in flight
//! concurrently.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use block::{Bufs, IoError, Op, Request};
use slab::Slab;
use smallvec::SmallVec;

use super::appender::{Entry, Owner, Payload};
use super::{BlockFill, ChannelState, IoPurpose, MetadataJob, RequestPart};
use crate::thin::log::format::{Contents, DataChecksum, PATCH_BYTES_MAX, Record, Slot};
use crate::thin::log::parity::Parity;
use crate::thin::log::{Mutation, ReplayCost};
use crate::thin::state::{PendingMapping, PoolState};
use crate::thin::step::{StepResult, WaitReason};

type WriteKeys = SmallVec<[usize; 16]>;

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
    parity: Option<Rc<Parity>>,
    is_fua: bool,
    /// The phase in which its data is counted as in flight.
    phase: usize,
    /// The batch in which its record was last appended.
    slot: Option<Slot>,
    pending_ops: usize,
    result: Result<(), IoError>,
}

/// A request with the data of several logged writes to adjacent blocks.
struct Transfer {
    writes: WriteKeys,
    /// It has all of the user's request, and its buffers.
    has_user_buffers: bool,
}

#[derive(Default)]
pub(crate) struct LogWriter {
    writes: RefCell<Slab<LoggedWrite>>,
    transfers: RefCell<Slab<Transfer>>,
    /// The whole blocks whose data has not been submitted.
    unsent_blocks: RefCell<Vec<usize>>,
}

impl LogWriter {
    /// Abandons the writes of a thread that is exiting.
    pub fn abandon(&self, state: &mut PoolState) {
        for write in self.writes.take().drain() {
            match write.destination {
                Destination::NewBlock(mapping) => state.abandon_reserved(&mapping),
                Destination::InPlace(bytes) => state.log_mut().end_overwrite(&bytes),
            }
        }
    }
}

impl ChannelState {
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

    fn parity_of(&self, part: RequestPart) -> Parity {
        let mut parity = Parity::of(&[]);
        self.read_part(part, |bytes| parity.append(bytes));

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
            is_in_group: false,
        };
        let is_fua = self.op(part.split) == Op::Write { fua: true };
        let write = LoggedWrite {
            part,
            destination,
            record,
            parity: (is_fua && contents == Contents::Whole).then(|| Rc::new(self.parity_of(part))),
            is_fua,
            phase,
            slot: None,
            pending_ops: 1,
            result: Ok(()),
        };

        let key = self.writer.writes.borrow_mut().insert(write);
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
            self.writer.unsent_blocks.borrow_mut().push(key);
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
        let writer = &self.writer;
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
        let writer = &self.writer;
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

        let transfer = writer.transfers.borrow_mut().insert(Transfer { writes: keys, has_user_buffers });
        self.send(&self.data, IoPurpose::LogTransfer(transfer), Request::write(offset, bufs, is_fua));
    }

    fn queue_record(&self, key: usize) {
        let mut writes = self.writer.writes.borrow_mut();
        let write = &mut writes[key];
        write.pending_ops += 1;

        let is_overwrite = matches!(write.destination, Destination::InPlace(_));
        let mappings = u64::from(!is_overwrite);
        let entry = Entry {
            owner: Owner::Logged(key),
            split: write.part.split,
            records: SmallVec::from_buf([write.record]),
            payload: match &write.parity {
                Some(parity) => Payload::Parity(Rc::clone(parity)),
                None if write.record.contents == Contents::Whole => Payload::None,
                None => Payload::UserData(write.part),
            },
            is_fua: write.is_fua,
            cost: ReplayCost { mappings, bytes: mappings * self.pool.chunk_bytes },
            is_overwrite,
        };
        drop(writes);

        self.append(entry);
    }

    /// An overwrite has no batch if its block has been committed or discarded meanwhile.
    pub(super) fn on_record_appended(&self, key: usize, result: Result<Option<Slot>, IoError>) {
        let mut writes = self.writer.writes.borrow_mut();
        writes[key].slot = result.ok().flatten();
        let LoggedWrite { part, record, .. } = writes[key];
        drop(writes);

        // Until the discard is committed, replay would rebuild the block from its earlier patches alone.
        let is_discard_volatile = result == Ok(None) && self.pool.read().is_freed(record.data);
        if is_discard_volatile && !Mutation::TrustVolatileDiscard.is_active() {
            self.await_commit(part.split);
        }

        self.end_logged_op(key, result.map(drop));
    }

    pub fn on_transfer_completion(&self, key: usize, request: Request) {
        let Transfer { writes, has_user_buffers } = self.writer.transfers.borrow_mut().remove(key);

        if has_user_buffers {
            let split = self.writer.writes.borrow()[writes[0]].part.split;
            self.splits.borrow_mut()[split].request.bufs = request.bufs;
        }

        for key in writes {
            self.pool.complete_in_flight(&self.in_flight_counts, self.writer.writes.borrow()[key].phase);
            self.end_logged_op(key, request.result);
        }
    }

    /// Records that a logged write's data or record has completed.
    pub fn end_logged_op(&self, key: usize, result: Result<(), IoError>) {
        let mut writes = self.writer.writes.borrow_mut();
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
        let writes = self.writer.writes.borrow();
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
        let LoggedWrite { part, destination, slot, is_fua, .. } = self.writer.writes.borrow_mut().remove(key);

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
