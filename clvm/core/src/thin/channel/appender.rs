//! Collects one channel's records into batches, and writes those to the log.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use block::{Bufs, Channel, IoError, Request};
use bytes::Bytes;
use slab::Slab;
use smallvec::SmallVec;

use super::{ChannelState, IoPurpose, RequestPart};
use crate::thin::block_bytes::BLOCK_BYTES;
use crate::thin::log::format::{
    BATCH_PATCH_BYTES_MAX, Record, Slot, batch_bytes, encode_copy, encode_header, needs_copy, records_max,
};
use crate::thin::log::parity::{PATCHES, Parity};
use crate::thin::log::{LogState, Mutation, ReplayCost};
use crate::thin::step::StepResult;

const BATCH_REPLAY_BYTES_MAX: u64 = 8 << 20;

/// The write that waits for an entry.
#[derive(Clone, Copy, Debug)]
pub(super) enum Owner {
    Logged(usize),
    Partial(usize),
}

/// What an entry's records need in their batch.
pub(super) enum Payload {
    None,
    /// The patch of its only record.
    UserData(RequestPart),
    /// The parity of a whole block.
    Parity(Rc<Parity>),
    /// The contents of each record's subblock.
    Subblocks(SmallVec<[Bytes; 1]>),
}

/// The records of one write. They go into the same batch.
pub(super) struct Entry {
    pub owner: Owner,
    pub split: usize,
    pub records: SmallVec<[Record; 1]>,
    pub payload: Payload,
    pub is_fua: bool,
    pub cost: ReplayCost,
    /// It is an overwrite, to which rule 4 applies.
    pub is_overwrite: bool,
}

impl Entry {
    fn parity(&self) -> Option<&Parity> {
        if let Payload::Parity(parity) = &self.payload { Some(parity) } else { None }
    }

    /// The write and the contents of its subblocks, if those are in the parity group.
    fn group_member(&self) -> Option<(usize, &[Bytes])> {
        match (self.owner, &self.payload) {
            (Owner::Partial(key), Payload::Subblocks(contents)) if self.records[0].is_in_group => {
                Some((key, contents))
            }
            _ => None,
        }
    }

    fn patch_bytes(&self) -> usize {
        self.records.iter().map(|record| record.len as usize).sum()
    }
}

/// The first entries of the queue that fit in one batch.
#[derive(Default)]
struct BatchPlan {
    /// For each, whether it is still needed.
    is_needed: Vec<bool>,
    records: usize,
    patch_bytes: usize,
    /// The number of whole blocks with parity.
    parities: usize,
    cost: ReplayCost,
    has_copy: bool,
    has_group: bool,
}

impl BatchPlan {
    fn new(queue: &VecDeque<Entry>, log: &LogState) -> BatchPlan {
        // One record and one block are left for the parity of the patches.
        let bytes_max = BATCH_PATCH_BYTES_MAX.min(log.half_bytes() as usize - batch_bytes(0)) - BLOCK_BYTES;
        let mut plan = BatchPlan::default();

        for entry in queue {
            let parities = plan.parities + usize::from(entry.parity().is_some());
            let has_group = plan.has_group || entry.group_member().is_some();
            let is_full = plan.records + entry.records.len() + parities >= records_max(has_group)
                || plan.cost.bytes >= BATCH_REPLAY_BYTES_MAX
                || plan.patch_bytes + entry.patch_bytes() + parities * BLOCK_BYTES > bytes_max;
            if is_full {
                break;
            }

            let is_needed = !entry.is_overwrite || log.needs_patch(&entry.records[0]);
            plan.is_needed.push(is_needed);

            if is_needed {
                plan.records += entry.records.len();
                plan.patch_bytes += entry.patch_bytes();
                plan.parities = parities;
                plan.has_group = has_group;
                plan.cost += entry.cost;
                plan.has_copy |= needs_copy(&entry.records);
            }
        }

        plan
    }

    fn parity_bytes(&self) -> usize {
        (self.parities + usize::from(self.patch_bytes > 0)) * BLOCK_BYTES
    }

    fn bytes(&self) -> usize {
        if self.has_copy { batch_bytes(self.parity_bytes() + self.patch_bytes) } else { BLOCK_BYTES }
    }
}

/// A batch in flight.
struct Batch {
    slot: Slot,
    owners: Vec<Owner>,
    /// Its own write, and those of its group's data.
    pending_ops: usize,
    result: Result<(), IoError>,
    /// The data of a member has failed, so the parity protects no other member.
    is_group_broken: bool,
}

pub(crate) struct Appender {
    channel: Rc<dyn Channel>,
    /// The entries that have not been submitted, oldest first.
    queue: RefCell<VecDeque<Entry>>,
    batches: RefCell<Slab<Batch>>,
    /// A [`super::MetadataJob::Append`] is queued, or about to be.
    is_append_due: Cell<bool>,
}

impl Appender {
    pub fn new(channel: Rc<dyn Channel>) -> Appender {
        Appender {
            channel,
            queue: RefCell::default(),
            batches: RefCell::default(),
            is_append_due: Cell::new(false),
        }
    }

    /// The request that the next batch keeps waiting.
    pub fn oldest_split(&self) -> Option<usize> {
        self.queue.borrow().front().map(|entry| entry.split)
    }

    /// Abandons the batches of a thread that is exiting.
    pub fn abandon(&self, log: &mut LogState) {
        for batch in self.batches.take().drain() {
            log.end_batch(batch.slot.epoch);
        }
    }
}

impl ChannelState {
    fn appender(&self) -> &Appender {
        self.log.as_ref().unwrap_or_else(|| unreachable!("only a channel with a log has records"))
    }

    /// Queues a write's records. The batch is submitted after the requests that the thread has already received.
    pub(super) fn append(&self, entry: Entry) {
        let appender = self.appender();
        appender.queue.borrow_mut().push_back(entry);

        if !appender.is_append_due.replace(true) {
            self.complete_later(IoPurpose::AppendDue);
        }
    }

    /// Submits batches until no record is left.
    pub fn append_records(&self) -> StepResult<()> {
        while !self.appender().queue.borrow().is_empty() {
            self.append_batch()?;
        }

        self.appender().is_append_due.set(false);
        Ok(())
    }

    fn append_batch(&self) -> StepResult<()> {
        let mut queue = self.appender().queue.borrow_mut();
        let mut state = self.pool.write();
        let log = state.log_mut();

        let plan = BatchPlan::new(&queue, log);
        let writes = plan.is_needed.iter().filter(|is_needed| **is_needed).count();
        let slot =
            (writes > 0).then(|| log.begin_batch(writes, plan.bytes() as u64, plan.cost)).transpose()?;
        let durable_bytes = log.durable_bytes();
        drop(state);

        let mut batch = Vec::with_capacity(writes);
        let mut unneeded = Vec::new();
        for (entry, is_needed) in queue.drain(..plan.is_needed.len()).zip(&plan.is_needed) {
            if *is_needed { &mut batch } else { &mut unneeded }.push(entry);
        }
        drop(queue);

        if let Some(slot) = slot {
            self.send_batch(&batch, &plan, slot, durable_bytes);
        }
        for entry in unneeded {
            self.on_appended(entry.owner, Ok(None));
        }

        Ok(())
    }

    /// Copies the patches to the start of `out`, and zeroes the rest.
    fn encode_patches(&self, entries: &[Entry], mut out: &mut [u8]) {
        for entry in entries {
            for (index, record) in entry.records.iter().enumerate().filter(|(_, record)| record.len > 0) {
                let patch;
                (patch, out) = out.split_at_mut(record.len as usize);

                match &entry.payload {
                    Payload::UserData(part) => self.copy_part(*part, patch),
                    Payload::Subblocks(contents) => patch.copy_from_slice(&contents[index]),
                    Payload::None | Payload::Parity(_) => unreachable!("a record with a patch has its data"),
                }
            }
        }

        out.fill(0);
    }

    fn send_batch(&self, entries: &[Entry], plan: &BatchPlan, slot: Slot, durable_bytes: u32) {
        let mut buf = self.buffers.get(plan.bytes());
        let copy_offset = if plan.has_copy { buf.len() - BLOCK_BYTES } else { buf.len() };
        let (before_copy, copy) = buf.split_at_mut(copy_offset);
        let (header, payload) = before_copy.split_at_mut(BLOCK_BYTES);
        let (parity_blocks, patches) = payload.split_at_mut(plan.parity_bytes());
        self.encode_patches(entries, patches);

        let of_patches = (!patches.is_empty()).then(|| Box::new(Parity::of(patches)));
        let of_blocks = entries.iter().filter_map(|entry| Some((entry.records[0].data, entry.parity()?)));
        let parities = of_patches.iter().map(|parity| (PATCHES, &**parity)).chain(of_blocks);
        let mut records = Vec::with_capacity(plan.records + plan.parities + 1);

        for ((protected, parity), block) in parities.zip(parity_blocks.chunks_exact_mut(BLOCK_BYTES)) {
            block.copy_from_slice(parity.bytes());
            records.push(parity.record(protected));
        }
        records.extend(entries.iter().flat_map(|entry| &entry.records));

        let members = || entries.iter().filter_map(Entry::group_member);
        let mut of_group = plan.has_group.then(|| Parity::of(&[]));
        if let Some(parity) = &mut of_group {
            members().flat_map(|(_, contents)| contents).for_each(|subblock| parity.append(subblock));
        }

        let of_group = of_group.as_ref().map(Parity::bytes);
        encode_header(header, slot, durable_bytes, &records, of_group);
        if plan.has_copy {
            encode_copy(copy, header, copy_offset as u32, of_group);
        }

        let is_fua = entries.iter().any(|entry| entry.is_fua);
        let is_waiting = !Mutation::CompleteBeforeGroup.is_active();
        let batch = self.appender().batches.borrow_mut().insert(Batch {
            slot,
            owners: entries.iter().map(|entry| entry.owner).collect(),
            pending_ops: 1 + members().filter(|_| is_waiting).count(),
            result: Ok(()),
            is_group_broken: false,
        });

        let request = Request::write(
            slot.offset,
            Bufs::from_iter([buf]),
            is_fua && !Mutation::SkipRecordFua.is_active(),
        );
        self.send(&self.appender().channel, IoPurpose::Batch(batch), request);

        // A member that a power failure loses would leave the others without parity.
        for (key, _) in members() {
            self.send_subblocks(key, is_fua, is_waiting.then_some(batch));
        }
    }

    /// Fails the writes whose records have not been submitted.
    pub fn fail_records(&self, error: IoError) {
        self.appender().is_append_due.set(false);

        for entry in self.appender().queue.take() {
            self.on_appended(entry.owner, Err(error));
        }
    }

    pub fn on_batch_completion(&self, key: usize, result: Result<(), IoError>) {
        self.appender().batches.borrow_mut()[key].result = result;
        self.end_batch_op(key);
    }

    pub fn on_group_data_completion(&self, key: usize, result: Result<(), IoError>) {
        self.appender().batches.borrow_mut()[key].is_group_broken |= result.is_err();
        self.end_batch_op(key);
    }

    fn end_batch_op(&self, key: usize) {
        let mut batches = self.appender().batches.borrow_mut();
        batches[key].pending_ops -= 1;
        if batches[key].pending_ops > 0 {
            return;
        }

        let Batch { slot, owners, result, is_group_broken, .. } = batches.remove(key);
        drop(batches);

        let was_retired = self.pool.write().log_mut().end_batch(slot.epoch);
        if was_retired {
            self.pool.notify_all_waiters();
        }

        for owner in owners {
            if let (Owner::Partial(key), Ok(()), true) = (owner, result, is_group_broken) {
                self.leave_group(key);
            }
            self.on_appended(owner, result.map(|()| Some(slot)));
        }
    }

    /// The result is the entry's batch, unless it needed none.
    fn on_appended(&self, owner: Owner, result: Result<Option<Slot>, IoError>) {
        match owner {
            Owner::Logged(key) => self.on_record_appended(key, result),
            Owner::Partial(key) => self.on_subblocks_appended(key, result),
        }
    }
}
