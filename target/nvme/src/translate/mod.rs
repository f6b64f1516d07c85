//! Turns an I/O command (NVM Command Set 1.0, 3.2) into a sequence of SCSI tasks. Most need one.

mod reservations;
mod task;

use std::ops::Range;

use block::Buf;
use target_core::scsi::{self, DataIn, ScsiReply};
use task::{cdb, reading, writing};

use crate::api::Namespace;
use crate::controller::Controller;
use crate::entry::{Entry, Page, le32, le64};
use crate::limits::{DEALLOCATE_BLOCKS_MAX, FUSED_BLOCKS_MAX};
use crate::status::Status;
use crate::tx::Data;

pub(crate) mod opcode {
    pub const FLUSH: u8 = 0x00;
    pub const WRITE: u8 = 0x01;
    pub const READ: u8 = 0x02;
    pub const COMPARE: u8 = 0x05;
    pub const WRITE_ZEROES: u8 = 0x08;
    pub const DATASET_MANAGEMENT: u8 = 0x09;
    pub const REGISTER: u8 = 0x0d;
    pub const REPORT: u8 = 0x0e;
    pub const ACQUIRE: u8 = 0x11;
    pub const RELEASE: u8 = 0x15;

    pub const ALL: [u8; 10] =
        [FLUSH, WRITE, READ, COMPARE, WRITE_ZEROES, DATASET_MANAGEMENT, REGISTER, REPORT, ACQUIRE, RELEASE];
}

const SYNCHRONIZE_CACHE: [u8; 10] = [0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0];
const FUA: u8 = 0x08;
/// WRITE SAME takes one block less than Write Zeroes.
const ZEROED_BLOCKS_MAX: u64 = 1 << 15;

/// What follows a command's current task.
pub(crate) enum Plan {
    /// Nothing.
    Last,
    /// The task's data goes to the host.
    Read,
    /// These blocks are zeroed, and then flushed if the command has FUA.
    Zero(Range<u64>),
    /// These blocks are deallocated.
    Deallocate(Vec<Range<u64>>),
    /// The task reads whether reservations persist, for a Report or for a Register with these keys.
    ReadCapabilities(Option<[u64; 2]>),
    /// The same command then reads the registrations.
    ReadRegistrations { keys: Option<[u64; 2]>, persists: bool },
}

pub(crate) enum Step {
    Run(scsi::Command, Plan),
    /// The command has succeeded.
    Done(Option<Data>),
}

/// The range of a command that transfers its blocks.
#[inline]
fn transferred_blocks(entry: &Entry, namespace: &Namespace) -> Result<(u64, u64), Status> {
    let (lba, blocks) = entry.blocks();
    let is_exact = blocks * u64::from(namespace.logical_bytes) == u64::from(entry.data_len());

    if is_exact { Ok((lba, blocks)) } else { Err(Status::INVALID_DATA_LENGTH) }
}

/// The CDB of a Read or Write.
#[inline]
pub(crate) fn transfer_cdb(entry: &Entry, namespace: &Namespace) -> Result<[u8; 16], Status> {
    let (lba, blocks) = transferred_blocks(entry, namespace)?;
    let code = if entry.opcode() == opcode::READ { 0x88 } else { 0x8a };

    Ok(cdb(code, if entry.has_fua() { FUA } else { 0 }, lba, blocks))
}

fn range(lba: u64, blocks: u64) -> Result<Range<u64>, Status> {
    lba.checked_add(blocks).map(|end| lba..end).ok_or(Status::LBA_OUT_OF_RANGE)
}

/// The first step of a command.
#[inline]
pub(crate) fn start(entry: &Entry, namespace: &Namespace, data: Option<Buf>) -> Result<Step, Status> {
    let bytes = data.as_deref().unwrap_or_default();
    let last = |task| Step::Run(task, Plan::Last);

    Ok(match entry.opcode() {
        opcode::READ => Step::Run(reading(&transfer_cdb(entry, namespace)?, entry.data_len()), Plan::Read),
        opcode::WRITE => last(writing(&transfer_cdb(entry, namespace)?, data)),
        opcode::FLUSH => last(reading(&SYNCHRONIZE_CACHE, 0)),
        opcode::COMPARE => {
            let (lba, blocks) = transferred_blocks(entry, namespace)?;
            last(writing(&cdb(0x8f, 0x02, lba, blocks), data))
        }
        opcode::WRITE_ZEROES => {
            let (lba, blocks) = entry.blocks();
            zero(entry, range(lba, blocks)?)
        }
        opcode::DATASET_MANAGEMENT => deallocate(deallocated_ranges(entry, bytes)?),
        opcode::ACQUIRE => last(reservations::acquire(entry, bytes)?),
        opcode::RELEASE => last(reservations::release(entry, bytes)?),
        opcode::REGISTER => {
            Step::Run(reservations::query(0x02), Plan::ReadCapabilities(Some(reservations::keys(bytes, 16)?)))
        }
        // Host IDs have 128 bits, which only the extended format can hold.
        opcode::REPORT if entry.dword(11) & 1 == 0 => return Err(Status::HOST_ID_FORMAT),
        opcode::REPORT if 4 * (u64::from(entry.dword(10)) + 1) != u64::from(entry.data_len()) => {
            return Err(Status::INVALID_DATA_LENGTH);
        }
        opcode::REPORT => Step::Run(reservations::query(0x02), Plan::ReadCapabilities(None)),
        _ => return Err(Status::INVALID_OPCODE),
    })
}

/// The only step of a fused Compare and Write.
pub(crate) fn start_fused(
    [compare, write]: [&Entry; 2],
    namespace: &Namespace,
    data: [Option<Buf>; 2],
) -> Result<Step, Status> {
    let is_pair = (compare.opcode(), write.opcode()) == (opcode::COMPARE, opcode::WRITE)
        && (compare.namespace(), compare.blocks()) == (write.namespace(), write.blocks());
    if !is_pair {
        return Err(Status::INVALID_FIELD);
    }

    let (lba, blocks) = transferred_blocks(compare, namespace).and(transferred_blocks(write, namespace))?;
    if blocks > FUSED_BLOCKS_MAX {
        return Err(Status::ATOMIC_UNIT_EXCEEDED);
    }

    let cdb = cdb(0x89, if write.has_fua() { FUA } else { 0 }, lba, blocks);
    Ok(Step::Run(writing(&cdb, data.into_iter().flatten()), Plan::Last))
}

/// The step after a task has ended with `reply`.
#[inline]
pub(crate) fn resume(
    entry: &Entry,
    plan: Plan,
    reply: ScsiReply,
    controller: &Controller,
) -> Result<Step, Status> {
    task::check(&reply)?;

    Ok(match (plan, reply.data_in) {
        (Plan::Last, _) => Step::Done(None),
        (Plan::Read, DataIn::Bufs(bufs))
            if bufs.iter().map(|buf| buf.len()).sum::<usize>() == entry.data_len() as usize =>
        {
            Step::Done(Some(Data::Bufs(bufs)))
        }
        (Plan::Zero(blocks), _) => zero(entry, blocks),
        (Plan::Deallocate(ranges), _) => deallocate(ranges),
        (Plan::ReadCapabilities(keys), DataIn::Bytes(bytes)) => {
            let persists = bytes.get(3).is_some_and(|flags| flags & 1 != 0);
            Step::Run(reservations::query(0x03), Plan::ReadRegistrations { keys, persists })
        }
        (Plan::ReadRegistrations { keys, persists }, DataIn::Bytes(bytes)) => {
            let state = reservations::State::parse(persists, &bytes);
            match keys {
                Some(keys) => Step::Run(state.register(entry, keys, controller)?, Plan::Last),
                None => Step::Done(Some(Data::Padded(state.report(controller)))),
            }
        }
        (Plan::Read | Plan::ReadCapabilities(_) | Plan::ReadRegistrations { .. }, _) => {
            tracing::error!(opcode = entry.opcode(), "a task has succeeded without its data");
            return Err(Status::INTERNAL_ERROR);
        }
    })
}

/// Zeroes the end of the range first, so that a command that exceeds the namespace changes nothing.
fn zero(entry: &Entry, Range { start, end }: Range<u64>) -> Step {
    if start == end {
        return if entry.has_fua() {
            Step::Run(reading(&SYNCHRONIZE_CACHE, 0), Plan::Last)
        } else {
            Step::Done(None)
        };
    }

    const NO_DATA: u8 = 0x01;
    const UNMAP: u8 = 0x08;
    let may_deallocate = entry.dword(12) & 1 << 25 != 0;
    let first = end.saturating_sub(ZEROED_BLOCKS_MAX).max(start);

    let cdb = cdb(0x93, NO_DATA | if may_deallocate { UNMAP } else { 0 }, first, end - first);
    Step::Run(reading(&cdb, 0), Plan::Zero(start..first))
}

/// The ranges of Dataset Management. Without the deallocate attribute, they are only hints about future accesses.
fn deallocated_ranges(entry: &Entry, data: &[u8]) -> Result<Vec<Range<u64>>, Status> {
    let count = usize::from(entry.dword(10) as u8) + 1;
    let descriptors = data.get(..16 * count).ok_or(Status::INVALID_DATA_LENGTH)?.chunks_exact(16);
    let deallocates = entry.dword(11) & 0b100 != 0;

    descriptors
        .filter(|descriptor| deallocates && le32(descriptor, 4) > 0)
        .map(|descriptor| range(le64(descriptor, 8), le32(descriptor, 4).into()))
        .collect()
}

/// An UNMAP of as many of the blocks as it can take.
fn deallocate(mut ranges: Vec<Range<u64>>) -> Step {
    let mut list = Page::new(8);
    let mut budget = DEALLOCATE_BLOCKS_MAX;

    while let Some(range) = ranges.last_mut().filter(|_| budget > 0) {
        let blocks = (range.end - range.start).min(budget);
        budget -= blocks;
        range.end -= blocks;

        list.0.extend(range.end.to_be_bytes().into_iter().chain((blocks as u32).to_be_bytes()).chain([0; 4]));
        ranges.pop_if(|range| range.is_empty());
    }
    if budget == DEALLOCATE_BLOCKS_MAX {
        return Step::Done(None);
    }

    let len = list.0.len() as u16;
    list.set(0, [len - 2, len - 8].map(u16::to_be_bytes).as_flattened());

    let [high, low] = len.to_be_bytes();
    Step::Run(
        writing(&[0x42, 0, 0, 0, 0, 0, 0, high, low, 0], [Buf::copy_of(&list.0)]),
        Plan::Deallocate(ranges),
    )
}
