//! Encodes a controller's PDUs (NVMe/TCP 1.0, 3.6) directly into the batches that the engine sends.

use std::collections::VecDeque;

use block::{Buf, Bufs, PageLoan, TxBatch};

use crate::entry::Page;
use crate::limits::TRANSFER_BYTES_MAX;
use crate::pdu::{
    DATA_DIGEST_FLAG, DIGEST_BYTES, Format, HEADER_DIGEST_FLAG, INITIALIZATION_BYTES, Violation,
};
use crate::status::Status;

/// The segments and bytes after which the next reply starts another batch. One reply adds few segments.
const BATCH_LIMITS: (usize, usize) = (512, 1 << 20);
const HEADER_BYTES: usize = 24;
const LAST_PDU_FLAG: u8 = 4;
const SUCCESS_FLAG: u8 = 8;

/// Data for the host.
pub(crate) enum Data {
    /// These bytes, and then zeros.
    Padded(Vec<u8>),
    Buf(Buf),
    Bufs(Bufs),
    /// Only without data digests.
    Loan(PageLoan),
}

/// The replies of one queue.
#[derive(Default)]
pub(crate) struct Tx {
    pub format: Format,
    /// The queue's number.
    number: u16,
    /// The number of entries, or `None` if the host has turned flow control off or has not connected.
    entries: Option<u16>,
    head: u16,
    /// The batches that have not been started. Replies go to the last one.
    batches: VecDeque<TxBatch>,
    /// The rest of a batch that was sent in part.
    unsent: Option<TxBatch>,
    spare: Option<TxBatch>,
    /// The size of all batches but the last in `batches`, including the one that is being sent.
    earlier_bytes: usize,
    is_sending: bool,
    omits_completions: bool,
}

impl Tx {
    /// Applies a Connect, which was the queue's first command.
    pub fn connect(&mut self, number: u16, entries: u16, has_flow_control: bool) {
        self.number = number;
        self.entries = has_flow_control.then_some(entries);
        self.head = if has_flow_control { 1 } else { u16::MAX };
        self.omits_completions = !has_flow_control;
    }

    /// Counts a command that was taken from the submission queue.
    #[inline]
    pub fn advance_head(&mut self) {
        if let Some(entries) = self.entries {
            self.head = if self.head + 1 >= entries { 0 } else { self.head + 1 };
        }
    }

    /// The bytes that have not been sent.
    #[inline]
    pub fn backlog(&self) -> usize {
        self.earlier_bytes + self.batches.back().map_or(0, |batch| batch.total)
    }

    #[inline]
    pub fn can_send(&self) -> bool {
        !self.is_sending && self.backlog() > 0
    }

    #[inline]
    fn batch(&mut self) -> &mut TxBatch {
        if self.batches.back().is_none_or(|batch| batch.is_full(BATCH_LIMITS)) {
            self.earlier_bytes = self.backlog();
            self.batches.push_back(self.spare.take().unwrap_or_default());
        }

        let last = self.batches.len() - 1;
        &mut self.batches[last]
    }

    pub fn take(&mut self) -> Option<TxBatch> {
        if !self.can_send() {
            return None;
        }

        let backlog = self.backlog();
        let batch = self.unsent.take().or_else(|| self.batches.pop_front())?;
        self.earlier_bytes = backlog - self.batches.back().map_or(0, |last| last.total);
        self.is_sending = true;
        Some(batch)
    }

    /// Takes a batch back after its first `len` bytes were sent.
    pub fn done(&mut self, mut batch: TxBatch, len: usize) {
        self.is_sending = false;
        self.earlier_bytes -= len.min(batch.total);

        if len < batch.total {
            batch.advance(len);
            self.unsent = Some(batch);
        } else {
            batch.reset();
            self.spare = Some(batch);
        }
    }

    /// Appends a header of 24 bytes with its digest, and the padding before `data_len` bytes of data.
    #[inline]
    fn header(&mut self, kind: u8, flags: u8, fields: [u32; 4], data_len: usize) -> &mut TxBatch {
        let Format { has_header_digest, has_data_digest, alignment } = self.format;
        let len = HEADER_BYTES + if has_header_digest { DIGEST_BYTES } else { 0 };
        let mut flags = flags | if has_header_digest { HEADER_DIGEST_FLAG } else { 0 };
        let (mut offset, mut total) = (0, len);

        if data_len > 0 {
            offset =
                if alignment == 0 { len } else { len.next_multiple_of(4 * (usize::from(alignment) + 1)) };
            total = offset + data_len + if has_data_digest { DIGEST_BYTES } else { 0 };
            flags |= if has_data_digest { DATA_DIGEST_FLAG } else { 0 };
        }

        let mut header = [0; HEADER_BYTES];
        header[..4].copy_from_slice(&[kind, flags, HEADER_BYTES as u8, offset as u8]);
        header[4..8].copy_from_slice(&(total as u32).to_le_bytes());
        for (bytes, value) in header[8..].chunks_exact_mut(4).zip(fields) {
            bytes.copy_from_slice(&value.to_le_bytes());
        }

        let batch = self.batch();
        batch.put(&header);
        if has_header_digest {
            batch.put(&crc32c::crc32c(&header).to_le_bytes());
        }
        batch.put_zeroes(offset.saturating_sub(len));
        batch
    }

    /// CapsuleResp.
    #[inline]
    pub fn complete(&mut self, command: u16, status: Status, result: u64) {
        let queue = u32::from(self.head) | u32::from(self.number) << 16;
        let outcome = u32::from(command) | u32::from(status.0) << 17;

        self.header(5, 0, [result as u32, (result >> 32) as u32, queue, outcome], 0);
    }

    /// Completes a command successfully with `len` bytes, in one C2HData.
    #[inline]
    pub fn complete_with(&mut self, command: u16, data: Data, len: usize) {
        if len == 0 {
            return self.complete(command, Status::SUCCESS, 0);
        }

        let has_digest = self.format.has_data_digest;
        let flags = LAST_PDU_FLAG | if self.omits_completions { SUCCESS_FLAG } else { 0 };
        let batch = self.header(7, flags, [command.into(), 0, len as u32, 0], len);
        let (segments, start) = (batch.segments.len(), batch.total);
        let mut digest = 0;

        let append = |batch: &mut TxBatch, buf: Buf| {
            batch.append_buf_range(batch.bufs.len() as u32, 0, buf.len());
            batch.bufs.push(buf);
        };
        match data {
            Data::Padded(bytes) => {
                let bytes = &bytes[..bytes.len().min(len)];
                if !bytes.is_empty() {
                    append(batch, Buf::copy_of(bytes));
                }
                batch.put_zeroes(len - bytes.len());
            }
            Data::Buf(buf) => append(batch, buf),
            Data::Bufs(bufs) => bufs.into_iter().for_each(|buf| append(batch, buf)),
            Data::Loan(loan) => {
                batch.loans.push(loan);
                batch.append_borrowed(len);
            }
        }
        debug_assert_eq!(batch.total - start, len, "the data has the announced length");

        if has_digest {
            for &segment in &batch.segments[segments..] {
                digest = crc32c::crc32c_append(digest, batch.bytes(segment));
            }
            batch.put(&digest.to_le_bytes());
        }

        if !self.omits_completions {
            self.complete(command, Status::SUCCESS, 0);
        }
    }

    /// R2T, for all of a command's data.
    pub fn request_data(&mut self, command: u16, tag: u16, len: u32) {
        self.header(9, 0, [u32::from(command) | u32::from(tag) << 16, 0, len, 0], 0);
    }

    /// ICResp, which grants the digests that the host has asked for.
    pub fn initialize(&mut self, format: Format) {
        let digests = u8::from(format.has_header_digest) | u8::from(format.has_data_digest) << 1;
        let mut pdu = Page::new(INITIALIZATION_BYTES);
        pdu.set(0, [1, 0, INITIALIZATION_BYTES as u8, 0, INITIALIZATION_BYTES as u8])
            .set(11, [digests])
            .set(12, TRANSFER_BYTES_MAX.to_le_bytes());

        self.format = format;
        self.batch().put(&pdu.0);
    }

    /// C2HTermReq. `input` starts with the offending header.
    pub fn terminate(&mut self, violation: Violation, input: &[u8]) {
        let header_len = input.get(2).map_or(0, |len| usize::from(*len)).clamp(8, INITIALIZATION_BYTES);
        let header = &input[..input.len().min(header_len)];
        let (status, information) = violation.code();

        let mut pdu = Page::new(HEADER_BYTES + header.len());
        pdu.set(0, [3, 0, HEADER_BYTES as u8, 0, (HEADER_BYTES + header.len()) as u8])
            .set(8, status.to_le_bytes())
            .set(10, information.to_le_bytes())
            .set(HEADER_BYTES, header);

        self.batch().put(&pdu.0);
    }
}
