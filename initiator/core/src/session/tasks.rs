//! The commands in flight, indexed by their initiator task tag.
//!
//! A tag consists of a slot index and a generation, so that a response to a completed command matches nothing. Tags with
//! `NON_SCSI_BIT` set belong to tasks other than SCSI commands ([`TagUse`]).

use base::Mono;
use block::{Buf, Bufs};
use iscsi::pdu::Tag;
use iscsi::serial::Serial;
use smallvec::SmallVec;

use crate::scsi::{Command, CommandData, CommandOutcome};
use crate::session::ConnId;

/// The hard limit for a session's commands in flight, regardless of its configuration.
pub(crate) const COMMANDS_MAX: u32 = 4096;
/// The maximum number of out-of-order pieces in one transfer (DataSequenceInOrder=No).
const PIECES_MAX: usize = 1024;

const NON_SCSI_BIT: u32 = 0x8000;

const _: () = assert!(COMMANDS_MAX <= NON_SCSI_BIT);

/// The purpose of a tag that does not belong to a SCSI command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TagUse {
    Login = 0,
    Logout = 1,
    Ping = 2,
    Tmf = 3,
    Text = 4,
}

impl TagUse {
    /// Returns the tag for the `n`-th task of this kind.
    pub fn tag(self, n: u16) -> Tag {
        Tag(u32::from(n) << 16 | NON_SCSI_BIT | self as u32)
    }

    /// Returns a tag's purpose, or `None` if it belongs to a SCSI command.
    pub fn of(tag: Tag) -> Option<TagUse> {
        let purposes = [TagUse::Login, TagUse::Logout, TagUse::Ping, TagUse::Tmf, TagUse::Text];
        purposes.into_iter().find(|&purpose| tag.0 & 0xffff == NON_SCSI_BIT | purpose as u32)
    }
}

/// The direction of a command's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    None,
    In,
    Out,
}

/// The position of one of a command's buffers, and whether it is lent to a send.
#[derive(Clone, Copy, Debug)]
struct BufferSlot {
    /// The buffer's end offset within the transfer.
    end: u32,
    /// 0 if the command holds the buffer. Otherwise, one more than the buffer's index in the send batch.
    lent: u32,
}

/// A command in flight.
#[derive(Debug)]
pub(crate) struct Task {
    pub token: u64,
    pub lun: u64,
    pub cdb: [u8; 16],
    pub direction: Direction,
    /// The size of the command's data in bytes.
    pub total: u32,
    bufs: Bufs,
    buffer_slots: SmallVec<[BufferSlot; 2]>,
    /// The number of buffers that are lent to the engine.
    pub lent: u32,
    pub conn: ConnId,
    pub cmd_sn: Serial,
    pub deadline: Mono,
    /// Whether any part of the command is in a batch that the engine has taken.
    pub sent: bool,
    /// Next DataSN or R2TSN.
    pub data_sn: Serial,
    /// For Data-In, the number of bytes received contiguously from the start. For Data-Out, the lowest offset that the next R2T
    /// may request.
    pub contiguous_end: u32,
    /// The ranges received beyond a gap.
    out_of_order_ranges: Vec<(u32, u32)>,
    /// The number of outstanding R2Ts.
    pub r2ts: u16,
    /// Set once the command has ended and is only waiting for its buffers.
    pub outcome: Option<CommandOutcome>,
}

impl Task {
    /// Creates a task. Returns the command as the error if its data length does not fit in 32 bits.
    pub fn new(
        token: u64,
        command: Command,
        conn: ConnId,
        cmd_sn: Serial,
        deadline: Mono,
    ) -> Result<Task, Command> {
        if u32::try_from(command.data.len()).is_err() {
            return Err(command);
        }

        let (direction, bufs) = match command.data {
            CommandData::None => (Direction::None, Bufs::new()),
            CommandData::In(bufs) => (Direction::In, bufs),
            CommandData::Out(bufs) => (Direction::Out, bufs),
        };

        let mut total = 0;
        let mut buffer_slots = SmallVec::new();

        for buf in &bufs {
            total += buf.len() as u32;
            buffer_slots.push(BufferSlot { end: total, lent: 0 });
        }

        let direction = if total == 0 { Direction::None } else { direction };
        Ok(Task {
            token,
            lun: command.lun,
            cdb: command.cdb,
            direction,
            total,
            bufs,
            buffer_slots,
            lent: 0,
            conn,
            cmd_sn,
            deadline,
            sent: false,
            data_sn: Serial(0),
            contiguous_end: 0,
            out_of_order_ranges: Vec::new(),
            r2ts: 0,
            outcome: None,
        })
    }

    pub fn into_bufs(self) -> Bufs {
        self.bufs
    }

    /// Finds the byte at `at`, which must be within the transfer. Returns its buffer's index, its offset in that buffer, and the
    /// number of bytes from there to the buffer's end.
    #[inline]
    fn locate(&self, at: u32) -> Option<(usize, usize, usize)> {
        let slot = if self.buffer_slots.first()?.end > at {
            0
        } else {
            self.buffer_slots.partition_point(|p| p.end <= at)
        };

        let begin = if slot == 0 { 0 } else { self.buffer_slots[slot - 1].end };
        let end = self.buffer_slots.get(slot)?.end;
        Some((slot, (at - begin) as usize, (end - at) as usize))
    }

    /// Copies received bytes into the command's buffers at offset `at`.
    #[inline]
    pub fn store(&mut self, mut at: u32, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let Some((slot, offset, available)) = self.locate(at) else { return };
            let n = available.min(bytes.len());
            if let Some(to) = self.bufs[slot].get_mut(offset..offset + n) {
                to.copy_from_slice(&bytes[..n]);
            }

            at += n as u32;
            bytes = &bytes[n..];
        }
    }

    /// Lends part of one buffer to a receive operation. The part starts at offset `at`, and ends after `left` bytes or at the end of
    /// that buffer. Returns `None` if it would be shorter than `min_len` bytes. The returned ID records the buffer's slot and original
    /// view.
    pub fn lend_rx_buffer(&mut self, at: u32, left: u32, min_len: u32) -> Option<(Buf, LentBufferId)> {
        let (slot, offset, available) = self.locate(at)?;
        let n = available.min(left as usize);
        if n < min_len as usize {
            return None;
        }

        let mut buf = std::mem::replace(&mut self.bufs[slot], Buf::zeroed(0));
        let lent_id = LentBufferId { slot, view: (buf.view().start, buf.view().end) };
        buf.narrow(offset..offset + n);
        self.lent += 1;

        Some((buf, lent_id))
    }

    /// Takes back a buffer that [`Task::lend_rx_buffer`] lent.
    pub fn return_rx_buffer(&mut self, mut buf: Buf, lent_id: LentBufferId) {
        buf.widen();
        buf.narrow(lent_id.view.0..lent_id.view.1);
        self.bufs[lent_id.slot] = buf;
        self.lent -= 1;
    }

    /// Lends the buffer that contains offset `at` to a send batch. Returns the buffer's index in the batch, the offset within the
    /// buffer, and the number of bytes from there to its end. If the buffer is not in the batch yet, `move_to_batch` receives the
    /// buffer and its slot, and returns the index.
    #[inline]
    pub fn lend_data(
        &mut self,
        at: u32,
        move_to_batch: impl FnOnce(Buf, usize) -> u32,
    ) -> Option<(u32, usize, usize)> {
        let (slot, offset, left) = self.locate(at)?;
        let buffer_slot = &mut self.buffer_slots[slot];
        if buffer_slot.lent == 0 {
            buffer_slot.lent =
                1 + move_to_batch(std::mem::replace(&mut self.bufs[slot], Buf::zeroed(0)), slot);
            self.lent += 1;
        }

        Some((buffer_slot.lent - 1, offset, left))
    }

    /// Takes back a buffer that [`Task::lend_data`] moved.
    #[inline]
    pub fn return_data(&mut self, slot: usize, buf: Buf) {
        self.buffer_slots[slot].lent = 0;
        self.bufs[slot] = buf;
        self.lent -= 1;
    }

    /// Records that the Data-In for `from..to` is complete. Returns false if it overlaps earlier data, or if too many pieces are
    /// out of order.
    pub fn record_data_in_range(&mut self, from: u32, to: u32) -> bool {
        if from == self.contiguous_end {
            self.contiguous_end = to;
            while let Some(i) = self.out_of_order_ranges.iter().position(|p| p.0 == self.contiguous_end) {
                self.contiguous_end = self.out_of_order_ranges.swap_remove(i).1;
            }

            return self.out_of_order_ranges.is_empty()
                || self.out_of_order_ranges.iter().all(|p| p.0 > self.contiguous_end);
        }

        let is_disjoint =
            from > self.contiguous_end && self.out_of_order_ranges.iter().all(|p| to <= p.0 || p.1 <= from);

        if from < to {
            self.out_of_order_ranges.push((from, to));
        }

        is_disjoint && self.out_of_order_ranges.len() <= PIECES_MAX
    }
}

/// Identifies a buffer that is lent to a receive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LentBufferId {
    slot: usize,
    view: (usize, usize),
}

#[derive(Default)]
struct TaskSlot {
    generation: u16,
    task: Option<Task>,
}

/// The table of commands in flight.
#[derive(Default)]
pub(crate) struct TaskTable {
    slots: Vec<TaskSlot>,
    free: Vec<u16>,
}

impl TaskTable {
    /// Returns the number of commands that have not completed.
    #[inline]
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds a task and returns its tag. The caller must stay below [`COMMANDS_MAX`].
    pub fn insert(&mut self, task: Task) -> Tag {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(TaskSlot::default());
            (self.slots.len() - 1) as u16
        });

        let slot = &mut self.slots[usize::from(index)];
        slot.task = Some(task);
        Tag(u32::from(slot.generation) << 16 | u32::from(index))
    }

    #[inline]
    pub fn get_mut(&mut self, tag: Tag) -> Option<&mut Task> {
        let slot = self.slots.get_mut((tag.0 & 0xffff) as usize)?;
        if u32::from(slot.generation) == tag.0 >> 16 { slot.task.as_mut() } else { None }
    }

    /// Returns the task with this tag, unless it already has an outcome.
    #[inline]
    pub fn live(&mut self, tag: Tag) -> Option<&mut Task> {
        self.get_mut(tag).filter(|t| t.outcome.is_none())
    }

    #[inline]
    pub fn remove(&mut self, tag: Tag) -> Option<Task> {
        self.get_mut(tag)?;
        let index = (tag.0 & 0xffff) as u16;
        let slot = &mut self.slots[usize::from(index)];
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(index);

        slot.task.take()
    }

    /// Returns all tasks with their tags, including those that only wait for their buffers.
    pub fn iter(&self) -> impl Iterator<Item = (Tag, &Task)> {
        self.slots.iter().enumerate().filter_map(|(index, slot)| {
            let tag = Tag(u32::from(slot.generation) << 16 | index as u32);
            slot.task.as_ref().map(|task| (tag, task))
        })
    }
}
