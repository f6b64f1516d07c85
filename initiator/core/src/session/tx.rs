//! A connection's send path: a queue of items that are encoded as PDUs only when the engine asks for a batch.
//!
//! ```text
//!   push ──▶ queue ──next_batch──▶ batch (held by the engine) ──all sent──▶ buffers return to their commands
//!                                    └──part sent──▶ remainder ──next_batch──▶ the same batch without the bytes already sent
//! ```
//!
//! Write data is not copied: a command's buffer moves into the batch and back. A command's header is encoded directly into the
//! batch's header area.
//!
//! Solicited data (R2T) has its own queue, which alternates with the main queue PDU by PDU. A small command thus does not wait
//! behind megabytes of earlier data, and large transfers do not starve.

use std::collections::VecDeque;

use block::TxBatch;
use iscsi::batch::PutPdu;
use iscsi::digest::Crc32c;
use iscsi::params::{ConnectionParams, DigestKind, SessionParams};
use iscsi::pdu::{Bhs, DataOut, Opcode, ScsiCommand, Tag, TaskAttribute, set_data_len};
use iscsi::serial::Serial;

use crate::session::tasks::{Direction, Task, TaskTable};

/// A sequence of Data-Out PDUs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Burst {
    pub itt: Tag,
    /// The target transfer tag, which has the reserved value for unsolicited data.
    pub ttt: Tag,
    pub lun: u64,
    pub at: u32,
    pub end: u32,
    pub data_sn: u32,
}

#[derive(Debug)]
pub(crate) enum TxItem {
    /// A SCSI command with its immediate data.
    Command(Tag),
    /// The unsolicited data that follows a command. It must be sent in command order (RFC 7143 4.2.5.2).
    Unsolicited(Burst),
    /// Any other PDU. ExpStatSN is filled in when it is sent.
    Pdu { bhs: Bhs, data: Vec<u8> },
}

/// The maximum data segment length, even if the target accepts more. The limit lets other PDUs be interleaved with a large transfer.
pub(crate) const SEGMENT_MAX: u32 = base::limits::RECV_DATA_SEGMENT_MAX;

/// A connection's PDU format, and its limits for unsolicited data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PduFormat {
    pub header_digest: bool,
    pub data_digest: bool,
    /// The maximum length of a data segment that is sent.
    pub max_segment: u32,
    pub immediate_data: bool,
    pub initial_r2t: bool,
    pub first_burst: u32,
}

impl PduFormat {
    pub fn of(conn: &ConnectionParams, session: &SessionParams) -> PduFormat {
        PduFormat {
            header_digest: conn.header_digest == DigestKind::Crc32c,
            data_digest: conn.data_digest == DigestKind::Crc32c,
            max_segment: conn.max_send_len.min(SEGMENT_MAX),
            immediate_data: session.immediate_data,
            initial_r2t: session.initial_r2t,
            first_burst: session.first_burst_len,
        }
    }

    /// For a write of `total` bytes, returns the length of the immediate data and the end of the unsolicited data.
    pub fn unsolicited(&self, total: u32) -> (u32, u32) {
        let first = total.min(self.first_burst);
        let immediate = if self.immediate_data { first.min(self.max_segment) } else { 0 };
        (immediate, if self.initial_r2t { immediate } else { first })
    }
}

/// A buffer that a batch holds for a command.
#[derive(Clone, Copy, Debug)]
struct LentBuffer {
    itt: Tag,
    slot: usize,
}

/// A connection's send queues and its batch in flight.
#[derive(Debug, Default)]
pub(crate) struct Tx {
    queue: VecDeque<TxItem>,
    solicited: VecDeque<Burst>,
    unsent_remainder: Option<TxBatch>,
    /// Whether the engine holds a send batch.
    pub is_batch_lent: bool,
    /// The owner of each of the batch's buffers, in the same order.
    lent: Vec<LentBuffer>,
    /// The number of queued replies to pings.
    pub ping_replies: u32,
    /// Whether the batch contains this side's own ping.
    pub has_ping: bool,
    /// The number of SCSI commands encoded since the statistics were last updated.
    pub commands: u64,
    /// The number of Data-Out PDUs encoded since the statistics were last updated.
    pub data_outs: u64,
}

impl Tx {
    #[inline]
    pub fn push(&mut self, item: TxItem) {
        self.queue.push_back(item);
    }

    /// Queues a NOP-Out at the front, because its order relative to commands does not matter.
    pub fn push_nop(&mut self, bhs: Bhs) {
        self.queue.push_front(TxItem::Pdu { bhs, data: Vec::new() });
    }

    /// Queues the data that an R2T requested.
    pub fn push_burst(&mut self, burst: Burst) {
        self.solicited.push_back(burst);
    }

    fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.solicited.is_empty()
    }

    /// Whether a batch can be built now.
    #[inline]
    pub fn ready(&self) -> bool {
        !self.is_batch_lent && (self.unsent_remainder.is_some() || !self.is_empty())
    }

    /// Discards everything that the engine has not taken. Returns any partly sent batch.
    pub fn abandon(&mut self) -> Option<TxBatch> {
        self.queue.clear();
        self.solicited.clear();
        self.unsent_remainder.take()
    }

    /// Returns the next batch. If a new batch is needed, `spare` provides an empty one.
    pub fn next_batch(
        &mut self,
        tasks: &mut TaskTable,
        spare: impl FnOnce() -> TxBatch,
        exp_stat_sn: Serial,
        format: PduFormat,
        limits: (usize, usize),
    ) -> Option<TxBatch> {
        if self.is_batch_lent {
            return None;
        }

        if let Some(rest) = self.unsent_remainder.take() {
            self.is_batch_lent = true;
            return Some(rest);
        }

        if self.is_empty() {
            return None;
        }

        let mut batch = spare();
        while !batch.is_full(limits) && !self.is_empty() {
            if let Some(next) = self.queue.pop_front() {
                self.encode_item(&mut batch, tasks, next, exp_stat_sn, format);
            }
            if !batch.is_full(limits)
                && let Some(burst) = self.solicited.pop_front()
                && let Some(rest) = self.encode_data_out(&mut batch, tasks, burst, exp_stat_sn, format)
            {
                self.solicited.push_front(rest);
            }
        }

        if batch.total == 0 {
            return None;
        }

        self.is_batch_lent = true;
        Some(batch)
    }

    #[inline]
    fn encode_item(
        &mut self,
        batch: &mut TxBatch,
        tasks: &mut TaskTable,
        next: TxItem,
        exp_stat_sn: Serial,
        format: PduFormat,
    ) {
        let more = match next {
            TxItem::Command(itt) => {
                tasks.live(itt).and_then(|task| self.encode_command(batch, itt, task, exp_stat_sn, format))
            }
            TxItem::Unsolicited(burst) => self.encode_data_out(batch, tasks, burst, exp_stat_sn, format),
            TxItem::Pdu { mut bhs, data } => {
                if bhs[0] & 0x3f == Opcode::NopOut as u8 {
                    let is_ping_reply = bhs[16..20] == [0xff; 4];
                    self.has_ping |= !is_ping_reply;
                    self.ping_replies = self.ping_replies.saturating_sub(u32::from(is_ping_reply));
                }

                bhs[28..32].copy_from_slice(&exp_stat_sn.0.to_be_bytes());
                set_data_len(&mut bhs, data.len() as u32);
                batch.put_header(&bhs, format.header_digest);
                batch.put_data(&data, format.data_digest);
                None
            }
        };
        if let Some(burst) = more {
            self.queue.push_front(TxItem::Unsolicited(burst));
        }
    }

    /// Encodes a SCSI Command PDU (RFC 7143 11.3). Returns the unsolicited data that must follow it.
    #[inline]
    fn encode_command(
        &mut self,
        batch: &mut TxBatch,
        itt: Tag,
        task: &mut Task,
        exp_stat_sn: Serial,
        format: PduFormat,
    ) -> Option<Burst> {
        let write = task.direction == Direction::Out;
        let (immediate, unsolicited) = if write { format.unsolicited(task.total) } else { (0, 0) };
        let pdu = ScsiCommand {
            immediate: false,
            final_: unsolicited == immediate,
            read: task.direction == Direction::In,
            write,
            attribute: TaskAttribute::Simple,
            priority: 0,
            lun: task.lun,
            itt,
            expected_len: task.total,
            cmd_sn: task.cmd_sn,
            exp_stat_sn,
            cdb: task.cdb,
            ahs_len: 0,
            data_len: immediate,
        };

        let mut bhs = [0; 48];
        pdu.encode(&mut bhs);
        batch.put_header(&bhs, format.header_digest);
        task.sent = true;
        self.commands += 1;

        if write {
            self.append_task_data(batch, itt, task, 0, immediate, format.data_digest);
            task.contiguous_end = unsolicited;
        }

        let more = unsolicited > immediate;
        more.then_some(Burst { itt, ttt: Tag::RESERVED, lun: 0, at: immediate, end: unsolicited, data_sn: 0 })
    }

    /// Encodes the next Data-Out PDU of a sequence (RFC 7143 11.7). Returns the rest of the sequence.
    fn encode_data_out(
        &mut self,
        batch: &mut TxBatch,
        tasks: &mut TaskTable,
        burst: Burst,
        exp_stat_sn: Serial,
        format: PduFormat,
    ) -> Option<Burst> {
        // If the command was answered before all of its data was sent, the rest is not needed.
        let task = tasks.live(burst.itt)?;
        let len = (burst.end - burst.at).min(format.max_segment);
        let is_final = burst.at + len == burst.end;

        let pdu = DataOut {
            final_: is_final,
            lun: burst.lun,
            itt: burst.itt,
            ttt: burst.ttt,
            exp_stat_sn,
            data_sn: Serial(burst.data_sn),
            offset: burst.at,
            data_len: len,
        };

        let mut bhs = [0; 48];
        pdu.encode(&mut bhs);
        batch.put_header(&bhs, format.header_digest);
        self.append_task_data(batch, burst.itt, task, burst.at, len, format.data_digest);
        self.data_outs += 1;

        if is_final && !burst.ttt.is_reserved() {
            task.r2ts = task.r2ts.saturating_sub(1);
        }

        (!is_final).then_some(Burst { at: burst.at + len, data_sn: burst.data_sn.wrapping_add(1), ..burst })
    }

    /// Appends a data segment from the command's own buffers.
    #[inline]
    fn append_task_data(
        &mut self,
        batch: &mut TxBatch,
        itt: Tag,
        task: &mut Task,
        mut at: u32,
        len: u32,
        digest: bool,
    ) {
        if len == 0 {
            return;
        }

        let end = at + len;
        let mut crc = Crc32c::new();

        while at < end {
            let bufs = &mut batch.bufs;
            let lent = &mut self.lent;
            let location = task.lend_data(at, |buf, slot| {
                bufs.push(buf);
                lent.push(LentBuffer { itt, slot });
                bufs.len() as u32 - 1
            });

            let Some((index, offset, left)) = location else { break };
            let n = left.min((end - at) as usize);

            if digest {
                crc.update(&batch.bufs[index as usize][offset..offset + n]);
            }

            batch.append_buf_range(index, offset, n);
            at += n as u32;
        }

        batch.end_data(len as usize, digest.then_some(crc));
    }

    /// Takes back a batch whose first `n` bytes were sent. If the whole batch was sent, returns it for [`Tx::return_tx_buffers`].
    pub fn on_batch_sent(&mut self, mut batch: TxBatch, n: usize) -> Option<TxBatch> {
        self.is_batch_lent = false;
        if n >= batch.total {
            return Some(batch);
        }

        batch.advance(n);
        self.unsent_remainder = Some(batch);
        None
    }

    /// Returns a batch's buffers to their commands. `on_finished` is called for each ended command that now has all of its buffers.
    #[inline]
    pub fn return_tx_buffers(
        &mut self,
        tasks: &mut TaskTable,
        batch: &mut TxBatch,
        mut on_finished: impl FnMut(Tag),
    ) {
        for (lent, buf) in self.lent.drain(..).zip(batch.bufs.drain(..)) {
            let Some(task) = tasks.get_mut(lent.itt) else { continue };
            task.return_data(lent.slot, buf);

            if task.lent == 0 && task.outcome.is_some() {
                on_finished(lent.itt);
            }
        }
    }
}

impl Drop for Tx {
    fn drop(&mut self) {
        debug_assert!(
            self.lent.is_empty()
                || self.is_batch_lent
                || self.unsent_remainder.is_some()
                || std::thread::panicking()
        );
    }
}
