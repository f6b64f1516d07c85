//! The send path: a queue of PDUs that are serialized only when the engine asks for a batch.
//!
//! ```text
//!   push ──▶ queue ──build───▶ batch (held by the engine) ──done(all)──▶ freed, or retained until acknowledged (level > 0)
//!                                └──done(part)──▶ remainder ──build───▶ the same batch without the bytes already sent
//! ```
//!
//! A read's reply is one queue entry, even if it becomes many Data-In PDUs, and it may span several batches. The entry's buffers move
//! into the batch, and move back if they are needed again. StatSN is assigned when an entry is queued, because the queue is ordered.
//! ExpCmdSN and MaxCmdSN are assigned when the entry's header is written.

use std::collections::VecDeque;

use base::Mono;
use block::{Buf, Bufs, PageLoan};
use iscsi::batch::PutPdu;
use iscsi::digest::Crc32c;
use iscsi::pdu::{Bhs, DataIn, Opcode, Residual, Tag, TargetSequenceNumbers, set_data_len};
use iscsi::serial::Serial;

use crate::session::api::TxBatch;

/// Data of a PDU.
#[derive(Debug, Default)]
pub(crate) enum Payload {
    #[default]
    None,
    Bytes(Vec<u8>),
    Bufs(Bufs),
    /// This many zero bytes. Like `Lent`, it is used only if responses are not retained and there is no data digest.
    Zeroes(u32),
    /// Lent pages and their length. The loan and all of its PDUs go into one batch.
    Lent(Option<PageLoan>, u32),
}

impl Payload {
    pub fn len(&self) -> usize {
        match self {
            Payload::None => 0,
            Payload::Bytes(b) => b.len(),
            Payload::Bufs(b) => b.iter().map(|b| b.len()).sum(),
            Payload::Zeroes(len) | Payload::Lent(_, len) => *len as usize,
        }
    }
}

impl From<Vec<u8>> for Payload {
    fn from(bytes: Vec<u8>) -> Self {
        if bytes.is_empty() { Payload::None } else { Payload::Bytes(bytes) }
    }
}

/// How a reply is split into Data-In PDUs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DataInPlan {
    pub itt: Tag,
    pub total: u32,
    pub max_burst: u32,
    /// The offset at which the next PDU begins.
    pub at: u32,
    /// The offset at which the last PDU ends.
    pub end: u32,
    pub data_sn: u32,
    /// Status in the last PDU.
    pub status: Option<(u8, Residual)>,
}

#[derive(Debug)]
pub(crate) enum TxItemKind {
    /// One PDU with all of the payload.
    Single(Bhs),
    /// Data-In.
    Data(DataInPlan),
}

/// An entry of the queue.
#[derive(Debug)]
pub(crate) struct TxItem {
    pub kind: TxItemKind,
    pub payload: Payload,
    pub stat_sn: Serial,
    /// Retain the entry until its StatSN, or the command's status, is acknowledged.
    pub retain: bool,
    /// Send without digests, whatever was negotiated (Login Responses).
    pub skip_digests: bool,
}

impl TxItem {
    pub fn single(bhs: Bhs, payload: Payload, stat_sn: Serial) -> Self {
        TxItem { kind: TxItemKind::Single(bhs), payload, stat_sn, retain: false, skip_digests: false }
    }

    /// The tag of the command that a Data-In or SCSI Response answers.
    pub fn itt(&self) -> Option<Tag> {
        match &self.kind {
            TxItemKind::Data(plan) => Some(plan.itt),
            TxItemKind::Single(bhs) if Opcode::of(bhs[0]) == Some(Opcode::ScsiResponse) => {
                Some(Tag(u32::from_be_bytes([bhs[16], bhs[17], bhs[18], bhs[19]])))
            }
            TxItemKind::Single(_) => None,
        }
    }

    fn cost(&self) -> usize {
        match &self.kind {
            TxItemKind::Single(_) => 48 + self.payload.len(),
            TxItemKind::Data(p) => 48 + (p.end - p.at) as usize,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PduFormat {
    pub header_digest: bool,
    pub data_digest: bool,
    /// The largest data segment that the initiator accepts.
    pub max_segment: u32,
    pub max_burst: u32,
}

/// A buffer that has moved into a batch, and must be returned to its queue entry after the send.
#[derive(Clone, Copy, Debug)]
struct LentBuffer {
    batch: u32,
    /// The owner's index in `retained`, or `None` for the front of the queue.
    owner: Option<u32>,
    slot: u32,
}

/// The send queue of one connection.
#[derive(Debug, Default)]
pub(crate) struct Tx {
    queue: VecDeque<TxItem>,
    queued_bytes: usize,
    unsent_batch: Option<TxBatch>,
    send_in_flight: bool,
    /// When the pending send began or last made progress. `None` if no send is pending.
    pub since: Option<Mono>,
    lent: Vec<LentBuffer>,
    retained: Vec<TxItem>,
    /// The number of PDUs serialized.
    pub pdus: u64,
    /// The bytes of Data-In serialized.
    pub data_bytes: u64,
}

impl Tx {
    #[inline]
    pub fn push(&mut self, item: TxItem) {
        self.queued_bytes += item.cost();
        self.queue.push_back(item);
    }

    /// Discards everything that is not in a batch yet, for a connection that is being dropped. A PDU is never truncated.
    pub fn clear_unsent(&mut self) {
        self.queue.clear();
        self.queued_bytes = 0;
        self.lent.retain(|l| l.owner.is_some());
    }

    /// Takes everything that is not in a batch yet. An entry whose data is partly in a batch is lost.
    pub fn take_queue(&mut self) -> Vec<TxItem> {
        let partly = self.lent.iter().any(|l| l.owner.is_none());
        let queue = std::mem::take(&mut self.queue);
        self.clear_unsent();
        queue.into_iter().skip(usize::from(partly)).collect()
    }

    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    pub fn ends_with_loan(&self) -> bool {
        self.queue.back().is_some_and(|last| matches!(last.payload, Payload::Lent(..)))
    }

    /// Whether everything has been sent.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.unsent_batch.is_none() && !self.send_in_flight
    }

    /// Whether a batch can be built now.
    pub fn ready(&self) -> bool {
        !self.send_in_flight && (self.unsent_batch.is_some() || !self.queue.is_empty())
    }

    /// Builds the next batch in `spare`.
    pub fn build_batch(
        &mut self,
        spare: impl FnOnce() -> TxBatch,
        numbers: TargetSequenceNumbers,
        format: PduFormat,
        limits: (usize, usize),
    ) -> Option<TxBatch> {
        if self.send_in_flight {
            return None;
        }

        if let Some(rest) = self.unsent_batch.take() {
            self.send_in_flight = true;
            return Some(rest);
        }

        if self.queue.is_empty() {
            return None;
        }

        let mut batch = spare();

        // Entries are large, so serialize them in place.
        let mut queue = std::mem::take(&mut self.queue);
        while let Some(entry) = queue.front_mut().filter(|_| !batch.is_full(limits)) {
            let before = entry.cost();
            if !self.write_entry(&mut batch, entry, numbers, format, limits) {
                self.queued_bytes -= (before - entry.cost()).min(self.queued_bytes);
                break;
            }

            self.queued_bytes -= before;
            if entry.retain {
                self.retained.extend(queue.pop_front());
            } else {
                queue.pop_front();
            }
        }

        self.queue = queue;
        self.send_in_flight = true;
        Some(batch)
    }

    /// Serializes as much of an entry as fits. Returns true if that was all of it.
    fn write_entry(
        &mut self,
        batch: &mut TxBatch,
        entry: &mut TxItem,
        numbers: TargetSequenceNumbers,
        format: PduFormat,
        limits: (usize, usize),
    ) -> bool {
        let stat_sn = entry.stat_sn;
        let plan = match &mut entry.kind {
            TxItemKind::Single(bhs) => {
                TargetSequenceNumbers { stat_sn, ..numbers }.stamp(bhs);
                set_data_len(bhs, entry.payload.len() as u32);
                batch.put_header(bhs, format.header_digest && !entry.skip_digests);

                if let Payload::Bytes(bytes) = &entry.payload {
                    batch.put_data(bytes, format.data_digest && !entry.skip_digests);
                }

                self.pdus += 1;
                return true;
            }
            TxItemKind::Data(plan) => plan,
        };

        let mut cursor = ReplyCursor::at(&entry.payload, plan.at as usize);
        let first_lent = self.lent.len();
        let is_complete = loop {
            let len = segment_len(plan.at, plan.end, format);
            put_data_in(batch, plan, len, TargetSequenceNumbers { stat_sn, ..numbers }, format.header_digest);

            match &mut entry.payload {
                Payload::Bufs(bufs) => {
                    cursor.append_to_batch(batch, bufs, len as usize, format.data_digest, &mut self.lent);
                }
                Payload::Bytes(bytes) => {
                    let at = plan.at as usize;
                    batch.put_data(&bytes[at..at + len as usize], format.data_digest);
                }
                Payload::Zeroes(_) => {
                    batch.put_zeroes(len as usize);
                    batch.end_data(len as usize, None);
                }
                Payload::Lent(loan, _) => {
                    batch.loans.extend(loan.take());
                    batch.append_borrowed(len as usize);
                    batch.end_data(len as usize, None);
                }
                Payload::None => {}
            }

            self.pdus += 1;
            self.data_bytes += u64::from(len);
            plan.at += len;
            plan.data_sn = plan.data_sn.wrapping_add(1);

            if plan.at >= plan.end {
                break true;
            }
            if batch.is_full(limits) && !matches!(entry.payload, Payload::Lent(..)) {
                break false;
            }
        };

        if is_complete && !entry.retain {
            self.lent.truncate(first_lent);
        } else if is_complete {
            let owner = Some(self.retained.len() as u32);
            for l in self.lent[first_lent..].iter_mut() {
                l.owner = owner;
            }
        }

        is_complete
    }

    /// Takes a batch back after its first `n` bytes were sent. If all of it was sent, returns the empty batch for reuse, and calls
    /// `keep` for each entry that must be retained until it is acknowledged.
    pub fn done(&mut self, mut batch: TxBatch, n: usize, keep: impl FnMut(TxItem)) -> Option<TxBatch> {
        self.send_in_flight = false;
        if n < batch.total {
            batch.advance(n);
            self.unsent_batch = Some(batch);
            return None;
        }

        for l in self.lent.drain(..) {
            let owner = match l.owner {
                None => self.queue.front_mut(),
                Some(k) => self.retained.get_mut(k as usize),
            };

            let Some(TxItem { payload: Payload::Bufs(bufs), .. }) = owner else { continue };
            if let (Some(slot), Some(buf)) =
                (bufs.get_mut(l.slot as usize), batch.bufs.get_mut(l.batch as usize))
            {
                *slot = std::mem::replace(buf, Buf::zeroed(0));
            }
        }

        self.retained.drain(..).for_each(keep);
        batch.reset();
        Some(batch)
    }
}

/// The length of the Data-In that begins at `at`. It neither exceeds the initiator's MaxRecvDataSegmentLength nor crosses a burst
/// boundary.
pub(crate) fn segment_len(at: u32, end: u32, format: PduFormat) -> u32 {
    (end - at).min(format.max_segment).min(format.max_burst - at % format.max_burst)
}

/// The number of Data-In PDUs in a whole transfer.
pub(crate) fn segments_of(total: u32, format: PduFormat) -> u32 {
    let per_burst = format.max_burst.div_ceil(format.max_segment);
    total / format.max_burst * per_burst + (total % format.max_burst).div_ceil(format.max_segment)
}

/// The offset at which the Data-In with number `data_sn` begins.
pub(crate) fn segment_start(data_sn: u32, format: PduFormat) -> u64 {
    let per_burst = format.max_burst.div_ceil(format.max_segment);
    u64::from(data_sn / per_burst) * u64::from(format.max_burst)
        + u64::from(data_sn % per_burst) * u64::from(format.max_segment)
}

fn put_data_in(
    batch: &mut TxBatch,
    plan: &DataInPlan,
    len: u32,
    numbers: TargetSequenceNumbers,
    digest: bool,
) {
    let ends = plan.at + len == plan.total;
    let status = plan.status.filter(|_| ends);
    let pdu = DataIn {
        final_: ends || (plan.at + len).is_multiple_of(plan.max_burst),
        acknowledge: false,
        status: status.map(|(s, _)| s),
        residual: status.map_or(Residual::None, |(_, r)| r),
        lun: 0,
        itt: plan.itt,
        ttt: Tag::RESERVED,
        sn: TargetSequenceNumbers {
            stat_sn: if status.is_some() { numbers.stat_sn } else { Serial(0) },
            ..numbers
        },
        data_sn: Serial(plan.data_sn),
        offset: plan.at,
        data_len: len,
    };

    let mut bhs = [0; 48];
    pdu.encode(&mut bhs);
    batch.put_header(&bhs, digest);
}

/// A position in a reply's buffers.
struct ReplyCursor {
    slot: usize,
    offset: usize,
    /// The index in the batch of the current buffer (`slot`), once that buffer has moved into the batch.
    batch: Option<usize>,
}

impl ReplyCursor {
    fn at(payload: &Payload, mut offset: usize) -> Self {
        let mut slot = 0;
        if let Payload::Bufs(bufs) = payload {
            while let Some(b) = bufs.get(slot).filter(|b| b.len() <= offset) {
                offset -= b.len();
                slot += 1;
            }
        }

        ReplyCursor { slot, offset, batch: None }
    }

    /// Appends the next `len` bytes to the batch, moving their buffers into it.
    fn append_to_batch(
        &mut self,
        batch: &mut TxBatch,
        bufs: &mut Bufs,
        len: usize,
        digest: bool,
        lent: &mut Vec<LentBuffer>,
    ) {
        let mut left = len;
        let mut crc = Crc32c::new();

        while left > 0 && self.slot < bufs.len() {
            let index = *self.batch.get_or_insert_with(|| {
                let index = batch.bufs.len();
                batch.bufs.push(std::mem::replace(&mut bufs[self.slot], Buf::zeroed(0)));
                lent.push(LentBuffer { batch: index as u32, owner: None, slot: self.slot as u32 });
                index
            });

            let n = left.min(batch.bufs[index].len() - self.offset);
            if n > 0 {
                if digest {
                    crc.update(&batch.bufs[index][self.offset..self.offset + n]);
                }
                batch.append_buf_range(index as u32, self.offset, n);
            }

            self.offset += n;
            left -= n;

            if self.offset == batch.bufs[index].len() {
                *self = ReplyCursor { slot: self.slot + 1, offset: 0, batch: None };
            }
        }

        batch.end_data(len, digest.then_some(crc));
    }
}
