//! Writes to the subblocks of a partial block.
//!
//! ```text
//!   claim ─▶ read the rest of unaligned subblocks ─┬─▶ write the data ─┬─▶ make the subblocks valid ─▶ done
//!                                                  └─▶ append records ─┘
//! ```

use block::{Bufs, IoError, Op, Request};
use bytes::Bytes;
use smallvec::SmallVec;

use super::appender::{Entry, Owner, Payload};
use super::{ChannelState, IoPurpose, MetadataJob, RequestPart};
use crate::thin::log::format::{Contents, DataChecksum, Record, Slot};
use crate::thin::log::{Mutation, ReplayCost};
use crate::thin::partial::{Piece, Pieces};
use crate::thin::state::PoolState;
use crate::thin::state::partial_writes::{Logging, PartialPlan, PartialRequest};
use crate::thin::step::StepResult;
use crate::thin::subblocks::SUBBLOCK_BYTES;

/// Replay reads each subblock by itself, which takes about as long as copying this much.
const SUBBLOCK_REPLAY_BYTES: u64 = 8 << 10;

enum Stage {
    /// It is reading the previous contents into this buffer, and is counted in this phase.
    Reading(Vec<u8>, usize),
    /// Its patches are in flight, and its data will follow.
    Patching,
    Writing,
}

pub(crate) struct PartialWrite {
    /// The user's data. It is empty if the write only logs patches for a flush.
    part: RequestPart,
    plan: PartialPlan,
    /// The new contents of the claimed subblocks.
    contents: Bytes,
    /// Their previous contents, if it logs those.
    previous: Bytes,
    is_fua: bool,
    stage: Stage,
    /// The batch in which its records were last appended.
    slot: Option<Slot>,
    pending_ops: usize,
    result: Result<(), IoError>,
}

impl PartialWrite {
    /// The offset of the first claimed subblock in the block.
    fn start(&self) -> u64 {
        self.plan.bytes.start / SUBBLOCK_BYTES * SUBBLOCK_BYTES
    }

    /// The subblock at an offset of the block, within `contents` or `previous`.
    fn subblock(&self, all: &Bytes, offset: u64) -> Bytes {
        let start = (offset - self.start()) as usize;

        all.slice(start..start + SUBBLOCK_BYTES as usize)
    }

    fn entry(&self, key: usize) -> Entry {
        let PartialPlan { claim, base, logging, .. } = self.plan;
        let replaced =
            self.plan.replaced_in_place().offsets().filter(|_| !Mutation::ForgetPreviousContents.is_active());
        let previous = replaced.map(|offset| (offset, self.subblock(&self.previous, offset)));
        let new =
            self.plan.recorded().offsets().map(|offset| (offset, self.subblock(&self.contents, offset)));

        // The casts are safe, because a partial block is at most 1 MiB.
        let record = |(offset, contents): (u64, Bytes)| {
            let record = Record {
                volume: claim.volume,
                block: claim.block,
                data: claim.data,
                contents: Contents::Subblock { base },
                offset: offset as u32,
                len: if matches!(logging, Logging::InPlace | Logging::Grouped) {
                    0
                } else {
                    SUBBLOCK_BYTES as u32
                },
                checksum: DataChecksum::of(&contents),
                is_in_group: logging == Logging::Grouped,
            };
            (record, contents)
        };
        let (records, contents): (SmallVec<_>, _) = previous.chain(new).map(record).unzip();

        Entry {
            owner: Owner::Partial(key),
            split: self.part.split,
            payload: Payload::Subblocks(contents),
            is_fua: self.is_fua || matches!(logging, Logging::PatchesFirst(_)),
            cost: ReplayCost {
                mappings: self.plan.new_block.is_some().into(),
                bytes: records.len() as u64 * SUBBLOCK_REPLAY_BYTES,
            },
            records,
            is_overwrite: false,
        }
    }

    /// Abandons the write of a thread that is exiting. Returns the phase in which it is counted.
    pub fn abandon(&self, state: &mut PoolState) -> Option<usize> {
        if let Some(mapping) = &self.plan.new_block {
            state.abandon_reserved(mapping);
        }
        state.fail_partial_write(&PartialPlan { new_block: None, ..self.plan.clone() });

        if let Stage::Reading(_, phase) = self.stage { Some(phase) } else { None }
    }
}

impl ChannelState {
    /// Starts a write or a zeroing that needs a [`PartialPlan`].
    pub fn begin_partial_write(&self, part: RequestPart) -> StepResult<()> {
        let chunk = self.pool.chunk_bytes;
        let is_fua = self.log.is_some() && self.op(part.split) == Op::Write { fua: true };
        let request = PartialRequest {
            volume: self.volume,
            block: part.at / chunk,
            bytes: part.at % chunk..part.at % chunk + part.len,
            has_log: self.log.is_some(),
            is_fua,
        };

        let begun = self.pool.allocate(|state| {
            Ok(state
                .begin_partial_write(&request)?
                .map(|begun| (begun, self.in_flight_counts.begin(state.phase))))
        })?;
        let Some(((plan, reads), phase)) = begun else {
            self.jobs.borrow_mut().push_back(MetadataJob::Part(part));
            return Ok(());
        };

        let stage = Stage::Reading(vec![0; plan.claim.subblocks.bytes() as usize], phase);
        let key = self.partial_writes.borrow_mut().insert(PartialWrite {
            part,
            plan,
            contents: Bytes::new(),
            previous: Bytes::new(),
            is_fua,
            stage,
            slot: None,
            pending_ops: 1 + reads.len(),
            result: Ok(()),
        });

        self.read_previous_contents(key, reads);
        self.end_partial_op(key, Ok(()));
        Ok(())
    }

    fn read_previous_contents(&self, key: usize, reads: Pieces) {
        for Piece { bytes, data } in reads {
            let Some(data) = data else { unreachable!("zeroes need no read") };
            let buf = self.buffers.get((bytes.end - bytes.start) as usize);
            let read = Request::read(data * self.pool.chunk_bytes + bytes.start, Bufs::from_iter([buf]));

            self.send(&self.data, IoPurpose::PartialRead { key, offset: bytes.start }, read);
        }
    }

    pub fn on_partial_read_completion(&self, key: usize, offset: u64, request: &Request) {
        let mut writes = self.partial_writes.borrow_mut();
        let start = writes[key].start();

        if let (Stage::Reading(contents, _), Some(read)) = (&mut writes[key].stage, request.bufs.first()) {
            contents[(offset - start) as usize..][..read.len()].copy_from_slice(read);
        }
        drop(writes);

        self.end_partial_op(key, request.result);
    }

    /// Logs the patches of the volume's subblocks that have only in-place records. The flush `split` waits for them.
    pub fn log_retained_patches(&self, split: usize) -> StepResult<()> {
        if !self.pool.read().needs_patches(self.volume) || Mutation::FlushWithoutPatches.is_active() {
            return Ok(());
        }

        let plans = self.pool.write().begin_patches(self.volume)?;
        for (plan, contents) in plans {
            let part = RequestPart {
                split,
                at: plan.claim.block * self.pool.chunk_bytes + plan.bytes.start,
                len: 0,
            };
            let key = self.partial_writes.borrow_mut().insert(PartialWrite {
                part,
                plan,
                contents,
                previous: Bytes::new(),
                is_fua: true,
                stage: Stage::Writing,
                slot: None,
                pending_ops: 0,
                result: Ok(()),
            });

            self.add_pending_op(split);
            self.append_subblocks(key);
        }

        Ok(())
    }

    fn append_subblocks(&self, key: usize) {
        let mut writes = self.partial_writes.borrow_mut();
        writes[key].pending_ops += 1;
        let entry = writes[key].entry(key);
        drop(writes);

        self.append(entry);
    }

    pub(super) fn on_subblocks_appended(&self, key: usize, result: Result<Option<Slot>, IoError>) {
        self.partial_writes.borrow_mut()[key].slot = result.ok().flatten();
        self.end_partial_op(key, result.map(drop));
    }

    /// Combines the user's data with what has been read, and submits the records and the data.
    fn write_subblocks(&self, key: usize, mut contents: Vec<u8>) {
        let mut writes = self.partial_writes.borrow_mut();
        let write = &mut writes[key];
        let (part, logging) = (write.part, write.plan.logging);
        if let Logging::PatchesFirst(_) = logging {
            write.previous = Bytes::copy_from_slice(&contents);
            write.stage = Stage::Patching;
        }

        let own =
            &mut contents[(part.at % self.pool.chunk_bytes - write.start()) as usize..][..part.len as usize];
        match self.op(part.split) {
            Op::Write { .. } => self.copy_part(part, own),
            _ => own.fill(0),
        }
        write.contents = contents.into();
        drop(writes);

        if logging != Logging::None {
            self.append_subblocks(key);
        }

        // A group's data is submitted with its batch.
        if matches!(logging, Logging::None | Logging::InPlace | Logging::Patches) {
            self.send_own_subblocks(key);
        }
    }

    /// Writes the data of a write that is in no group.
    fn send_own_subblocks(&self, key: usize) {
        let PartialWrite { is_fua, plan: PartialPlan { added, claim, .. }, .. } =
            self.partial_writes.borrow()[key];

        // Replay rebuilds the subblocks that the write adds. Any other may be committed by then.
        self.send_subblocks(key, is_fua && added != claim.subblocks, None);
    }

    /// Writes the data. `batch` waits for it.
    pub(super) fn send_subblocks(&self, key: usize, is_fua: bool, batch: Option<usize>) {
        let mut writes = self.partial_writes.borrow_mut();
        let write = &mut writes[key];
        let PartialPlan { claim, ref bytes, .. } = write.plan;

        let len = (bytes.end - bytes.start) as usize;
        let mut buf = self.buffers.get(len);
        buf.copy_from_slice(&write.contents[(bytes.start - write.start()) as usize..][..len]);

        let offset = claim.data * self.pool.chunk_bytes + bytes.start;
        let request =
            Request::write(offset, Bufs::from_iter([buf]), is_fua && !Mutation::SkipDataFua.is_active());
        write.pending_ops += 1;
        drop(writes);

        self.send(&self.data, IoPurpose::PartialData { key, batch }, request);
    }

    /// Logs patches for a write whose parity group has lost a member.
    pub(super) fn leave_group(&self, key: usize) {
        let mut writes = self.partial_writes.borrow_mut();
        let write = &mut writes[key];

        if write.plan.logging == Logging::Grouped && write.result.is_ok() {
            write.plan.logging = Logging::Patches;
            drop(writes);
            self.append_subblocks(key);
        }
    }

    /// Records that one of a write's requests has completed. After the last one, starts the next stage.
    pub fn end_partial_op(&self, key: usize, result: Result<(), IoError>) {
        let mut writes = self.partial_writes.borrow_mut();
        let write = &mut writes[key];
        write.pending_ops -= 1;
        write.result = write.result.and(result);
        if write.pending_ops > 0 {
            return;
        }

        let (stage, result, split) =
            (std::mem::replace(&mut write.stage, Stage::Writing), write.result, write.part.split);
        drop(writes);

        if let Stage::Reading(_, phase) = stage {
            self.pool.complete_in_flight(&self.in_flight_counts, phase);
        }

        match (result, stage) {
            (Err(error), _) => self.fail_partial_write(key, error),
            (Ok(()), Stage::Reading(contents, _)) => self.write_subblocks(key, contents),
            (Ok(()), Stage::Patching) => self.send_own_subblocks(key),
            (Ok(()), Stage::Writing) => {
                self.jobs.borrow_mut().push_back(MetadataJob::MapPartial { split, key });
            }
        }
    }

    /// Makes the subblocks valid whose data and records have been written.
    pub fn finish_partial_write(&self, key: usize) -> StepResult<()> {
        let mut writes = self.partial_writes.borrow_mut();
        let write = &writes[key];
        let mut state = self.pool.write();

        let is_retired = write.slot.is_some_and(|slot| !state.log_mut().is_open(slot.epoch));
        if is_retired && !write.plan.added.is_empty() {
            drop((state, writes));
            self.append_subblocks(key);
            return Ok(());
        }

        state.finish_partial_write(&write.plan, |offset| write.subblock(&write.contents, offset))?;
        if let Some(slot) = write.slot {
            state.log_mut().settle(slot, write.is_fua);
        }

        let split = writes.remove(key).part.split;
        drop((state, writes));

        self.pool.notify_all_waiters();
        self.part_done(split, Ok(()));
        Ok(())
    }

    pub fn fail_partial_write(&self, key: usize, error: IoError) {
        let PartialWrite { part, plan, .. } = self.partial_writes.borrow_mut().remove(key);

        self.pool.write().fail_partial_write(&plan);
        self.pool.notify_all_waiters();
        self.part_done(part.split, Err(IoError { offset: Some(part.at), ..error }));
    }
}
