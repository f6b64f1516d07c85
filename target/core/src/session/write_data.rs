//! Collects the data of one write command: immediate data, unsolicited Data-Out, and the sequences that R2Ts request (RFC 7143
//! 11.7, 11.8). Data always arrives in order (DataPDUInOrder and DataSequenceInOrder are negotiated to Yes), so `received` fully
//! describes what has arrived.
//!
//! ```text
//!   Flowing ──data lost, recovery level > 0────▶ Recovering ──all open sequences ended──▶ Flowing, R2Ts from `received`
//!      └─────data lost at level 0, or invalid──▶ Failed(fault) ──all open sequences ended──▶ CHECK CONDITION
//! ```
//!
//! Memory is allocated chunk by chunk as data arrives, never according to the length in a header.

use block::{Buf, Bufs, Pool};
use iscsi::pdu::{DataOut, Tag};
use iscsi::serial::Serial;
use smallvec::SmallVec;

/// The first chunk is no larger than the maximum unsolicited data, so commands that wait for buffer space hold little memory.
const FIRST_CHUNK_BYTES: u32 = 256 * 1024;
/// The size of every later chunk, which is the largest buffer that a pool retains.
const CHUNK_BYTES: u32 = 1024 * 1024;

/// Why a command's data transfer failed (RFC 7143 11.4.7.2 gives the sense codes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataOutError {
    /// Unsolicited data that was not negotiated.
    UnexpectedUnsolicited,
    /// A different amount of data than agreed.
    LengthMismatch,
    /// Data was lost or corrupted in transit.
    Lost,
    /// More than a command may carry.
    TooLong,
    /// Data in both directions.
    Bidirectional,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DataOutState {
    Flowing,
    Recovering,
    Failed(DataOutError),
}

/// A run of Data-Out PDUs.
#[derive(Clone, Copy, Debug)]
struct DataOutSequence {
    ttt: Tag,
    start: u32,
    end: u32,
    r2t_sn: u32,
    data_sn: Serial,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataOutHandling {
    /// Store the data at this offset.
    Store(u32),
    /// Discard the data, but process the end of the PDU.
    Discard,
    /// The PDU belongs to no open sequence.
    Unexpected,
}

/// The data that an R2T requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct R2tRange {
    pub r2t_sn: u32,
    pub offset: u32,
    pub len: u32,
}

/// The received data and open sequences of one write command.
#[derive(Debug)]
pub(crate) struct WriteData {
    len: u32,
    chunks: Bufs,
    received: u32,
    unsolicited: Option<DataOutSequence>,
    solicited: SmallVec<[DataOutSequence; 2]>,
    next: u32,
    r2t_sn: u32,
    flow: DataOutState,
    /// Bytes that the session's budget has granted.
    pub granted: u32,
}

impl Default for WriteData {
    fn default() -> Self {
        WriteData::new(0, 0, false)
    }
}

impl WriteData {
    /// Expects `len` bytes, of which the first `unsolicited_end` may arrive unsolicited. `open` says whether unsolicited Data-Out PDUs
    /// follow the command.
    pub fn new(len: u32, unsolicited_end: u32, open: bool) -> Self {
        let sequence = DataOutSequence {
            ttt: Tag::RESERVED,
            start: 0,
            end: unsolicited_end.min(len),
            r2t_sn: 0,
            data_sn: Serial(0),
        };
        WriteData {
            len,
            chunks: Bufs::new(),
            received: 0,
            unsolicited: open.then_some(sequence),
            solicited: SmallVec::new(),
            next: 0,
            r2t_sn: 0,
            flow: DataOutState::Flowing,
            granted: 0,
        }
    }

    pub fn len(&self) -> u32 {
        self.len
    }

    /// The bytes allocated.
    pub fn held_bytes(&self) -> usize {
        self.chunks.iter().map(Buf::capacity).sum()
    }

    /// The maximum number of bytes held before any R2T is sent.
    pub fn unsolicited_len(&self) -> u32 {
        self.unsolicited.map_or(self.received, |s| s.end)
    }

    /// The number of R2Ts sent.
    pub fn r2ts(&self) -> u32 {
        self.r2t_sn
    }

    /// Whether any R2T is still unanswered.
    pub fn has_outstanding_r2t(&self) -> bool {
        !self.solicited.is_empty()
    }

    /// Whether the initiator still owes data, either announced as unsolicited or requested by an R2T.
    pub fn expects_data_out(&self) -> bool {
        self.unsolicited.is_some() || !self.solicited.is_empty()
    }

    pub fn fail(&mut self, fault: DataOutError) {
        if !matches!(self.flow, DataOutState::Failed(_)) {
            self.flow = DataOutState::Failed(fault);
        }
    }

    /// Whether no error has occurred.
    pub fn is_healthy(&self) -> bool {
        self.flow == DataOutState::Flowing
    }

    /// Whether all data has arrived.
    pub fn complete(&self) -> bool {
        self.flow == DataOutState::Flowing && self.unsolicited.is_none() && self.received == self.len
    }

    /// The fault, once the transfer has failed and the initiator has stopped sending.
    pub fn failed(&self) -> Option<DataOutError> {
        match self.flow {
            DataOutState::Failed(fault) if !self.expects_data_out() => Some(fault),
            _ => None,
        }
    }

    /// Records the arrival of the command's immediate data.
    pub fn immediate(&mut self, len: u32) {
        self.received = len;
        self.next = len;
    }

    fn find(&mut self, ttt: Tag) -> Option<&mut DataOutSequence> {
        if ttt.is_reserved() {
            self.unsolicited.as_mut()
        } else {
            self.solicited.iter_mut().find(|s| s.ttt == ttt)
        }
    }

    /// Decides from its header how to handle a Data-Out. `recovers` says whether the recovery level allows requesting lost data
    /// again.
    pub fn begin_data_out(&mut self, pdu: &DataOut, recovers: bool) -> DataOutHandling {
        let received = self.received;
        let flow = self.flow;
        let Some(sequence) = self.find(pdu.ttt) else {
            if pdu.ttt.is_reserved() {
                self.fail(DataOutError::UnexpectedUnsolicited);
            }
            return DataOutHandling::Unexpected;
        };

        if flow != DataOutState::Flowing {
            return DataOutHandling::Discard;
        }

        if pdu.data_sn != sequence.data_sn {
            // RFC 7143 7.9: a number out of order means that an earlier PDU was lost.
            self.record_loss(recovers);
            return DataOutHandling::Discard;
        }

        // Unsolicited data may end early, but an R2T must be answered in full.
        let end = u64::from(pdu.offset) + u64::from(pdu.data_len);
        let sequence_end = u64::from(sequence.end);
        let ends_r2t = !pdu.ttt.is_reserved() && pdu.final_;
        if pdu.offset != received || end > sequence_end || (ends_r2t && end != sequence_end) {
            self.fail(DataOutError::LengthMismatch);
            return DataOutHandling::Discard;
        }

        sequence.data_sn = sequence.data_sn.next();
        DataOutHandling::Store(received)
    }

    /// Records that data was lost or corrupted.
    pub fn record_loss(&mut self, recovers: bool) {
        if self.flow == DataOutState::Flowing {
            self.flow =
                if recovers { DataOutState::Recovering } else { DataOutState::Failed(DataOutError::Lost) };
        }
    }

    /// Handles the end of a Data-Out that [`WriteData::begin_data_out`] classified. `stored` says whether its data was stored.
    pub fn end_data_out(&mut self, pdu: &DataOut, stored: bool) {
        if stored && self.flow == DataOutState::Flowing {
            self.received += pdu.data_len;
        }

        let received = self.received;
        let has_ended = self.find(pdu.ttt).is_some_and(|s| pdu.final_ || received == s.end);
        if has_ended {
            if pdu.ttt.is_reserved() {
                self.unsolicited = None;
                self.next = self.next.max(self.received);
            } else {
                self.solicited.retain(|s| s.ttt != pdu.ttt);
            }
        }

        self.resume_after_recovery();
    }

    /// Stops waiting for announced or requested data, so that the data is requested again or the command fails.
    pub fn stop_waiting(&mut self) {
        self.record_loss(true);
        self.unsolicited = None;
        self.solicited.clear();
        self.resume_after_recovery();
    }

    fn resume_after_recovery(&mut self) {
        if self.flow == DataOutState::Recovering && !self.expects_data_out() {
            self.flow = DataOutState::Flowing;
            self.next = self.received;
        }
    }

    /// The next R2T, if one may be sent now. `tag` derives its target transfer tag from its number.
    pub fn next_r2t(
        &mut self,
        max_burst: u32,
        max_outstanding: u32,
        tag: impl Fn(u32) -> Tag,
    ) -> Option<(Tag, R2tRange)> {
        let end = self.len.min(self.granted);
        let may_request = self.flow == DataOutState::Flowing
            && self.unsolicited.is_none()
            && self.next < end
            && self.solicited.len() < max_outstanding as usize;
        if !may_request {
            return None;
        }

        let range =
            R2tRange { r2t_sn: self.r2t_sn, offset: self.next, len: (end - self.next).min(max_burst) };
        let ttt = tag(range.r2t_sn);
        self.solicited.push(DataOutSequence {
            ttt,
            start: range.offset,
            end: range.offset + range.len,
            r2t_sn: range.r2t_sn,
            data_sn: Serial(0),
        });

        self.next += range.len;
        self.r2t_sn = self.r2t_sn.wrapping_add(1);
        Some((ttt, range))
    }

    pub fn outstanding(&self) -> impl Iterator<Item = (Tag, R2tRange)> + '_ {
        self.solicited
            .iter()
            .map(|s| (s.ttt, R2tRange { r2t_sn: s.r2t_sn, offset: s.start, len: s.end - s.start }))
    }

    /// Which chunk holds byte `at`, and where that chunk begins and ends.
    fn chunk_of(&self, at: u32) -> (usize, u32, u32) {
        if at < FIRST_CHUNK_BYTES {
            return (0, 0, FIRST_CHUNK_BYTES.min(self.len));
        }

        let n = (at - FIRST_CHUNK_BYTES) / CHUNK_BYTES;
        let start = FIRST_CHUNK_BYTES + n * CHUNK_BYTES;
        (n as usize + 1, start, self.len.min(start.saturating_add(CHUNK_BYTES)))
    }

    fn chunk(&mut self, pool: &Pool, at: u32) -> (&mut Buf, u32) {
        let (index, start, end) = self.chunk_of(at);
        while self.chunks.len() < index {
            let at = match self.chunks.len() as u32 {
                0 => 0,
                n => FIRST_CHUNK_BYTES + (n - 1) * CHUNK_BYTES,
            };
            let (_, skipped_start, skipped_end) = self.chunk_of(at);
            self.chunks.push(pool.get((skipped_end - skipped_start) as usize));
        }

        if self.chunks.len() == index {
            self.chunks.push(pool.get((end - start) as usize));
        }

        (&mut self.chunks[index], start)
    }

    /// Stores `bytes` at offset `at`. Bytes past the end are dropped; the headers have already been checked.
    pub fn store(&mut self, pool: &Pool, mut at: u32, mut bytes: &[u8]) {
        while !bytes.is_empty() && at < self.len {
            let (chunk, start) = self.chunk(pool, at);
            let from = (at - start) as usize;
            let n = bytes.len().min(chunk.len().saturating_sub(from));
            if n == 0 {
                return;
            }

            chunk[from..from + n].copy_from_slice(&bytes[..n]);
            bytes = &bytes[n..];
            at += n as u32;
        }
    }

    /// Lends up to `len` bytes of one chunk, starting at `at`, as a receive buffer.
    pub fn lend(&mut self, pool: &Pool, at: u32, len: u32) -> Option<Buf> {
        if at >= self.len {
            return None;
        }

        let (chunk, start) = self.chunk(pool, at);
        let from = (at - start) as usize;
        let n = (len as usize).min(chunk.len().checked_sub(from)?);
        if n == 0 {
            return None;
        }

        let mut buf = std::mem::replace(chunk, Buf::zeroed(0));
        buf.narrow(from..from + n);
        Some(buf)
    }

    /// Takes back the buffer that was lent for `at`.
    pub fn return_buffer(&mut self, at: u32, mut buf: Buf) {
        let (index, start, end) = self.chunk_of(at);
        if let Some(slot) = self.chunks.get_mut(index) {
            buf.widen();
            buf.truncate((end - start) as usize);
            *slot = buf;
        }
    }

    /// The data, once it is complete.
    pub fn take(&mut self) -> Bufs {
        std::mem::take(&mut self.chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pdu(ttt: Tag, sn: u32, offset: u32, len: u32, final_: bool) -> DataOut {
        DataOut {
            final_,
            lun: 0,
            itt: Tag(1),
            ttt,
            exp_stat_sn: Serial(0),
            data_sn: Serial(sn),
            offset,
            data_len: len,
        }
    }

    fn feed(w: &mut WriteData, p: DataOut) -> DataOutHandling {
        let handling = w.begin_data_out(&p, false);
        w.end_data_out(&p, matches!(handling, DataOutHandling::Store(_)));
        handling
    }

    #[test]
    fn write_collects_immediate_unsolicited_and_r2t_data_in_order() {
        let mut w = WriteData::new(10_000, 3000, true);
        w.immediate(1000);
        w.granted = 10_000;
        assert_eq!(w.next_r2t(4000, 2, Tag), None, "unsolicited data is still coming");
        assert_eq!(feed(&mut w, pdu(Tag::RESERVED, 0, 1000, 1000, false)), DataOutHandling::Store(1000));
        assert_eq!(feed(&mut w, pdu(Tag::RESERVED, 1, 2000, 500, true)), DataOutHandling::Store(2000));
        assert_eq!(w.next_r2t(4000, 2, Tag), Some((Tag(0), R2tRange { r2t_sn: 0, offset: 2500, len: 4000 })));
        assert_eq!(w.next_r2t(4000, 2, Tag), Some((Tag(1), R2tRange { r2t_sn: 1, offset: 6500, len: 3500 })));
        assert_eq!(w.next_r2t(4000, 2, Tag), None);
        assert_eq!(feed(&mut w, pdu(Tag(0), 0, 2500, 4000, true)), DataOutHandling::Store(2500));
        assert!(!w.complete());
        assert_eq!(feed(&mut w, pdu(Tag(1), 0, 6500, 3500, true)), DataOutHandling::Store(6500));
        assert!(w.complete());
    }

    #[test]
    fn invalid_data_out_fails_command_at_end_of_sequence() {
        for (bad, fault) in [
            (pdu(Tag(0), 1, 0, 500, false), DataOutError::Lost),
            (pdu(Tag(0), 0xffff_ffff, 0, 500, false), DataOutError::Lost),
            (pdu(Tag(0), 0, 1, 500, false), DataOutError::LengthMismatch),
            (pdu(Tag(0), 0, 0, 1001, false), DataOutError::LengthMismatch),
            (pdu(Tag(0), 0, 0, 999, true), DataOutError::LengthMismatch),
            (pdu(Tag(0), 0, u32::MAX, u32::MAX >> 8, false), DataOutError::LengthMismatch),
            (pdu(Tag::RESERVED, 0, 0, 10, false), DataOutError::UnexpectedUnsolicited),
        ] {
            let mut w = WriteData::new(1000, 0, false);
            w.granted = 1000;
            assert!(w.next_r2t(1000, 1, Tag).is_some());
            assert!(!matches!(feed(&mut w, bad), DataOutHandling::Store(_)));

            if !bad.final_ {
                assert_eq!(w.failed(), None, "the sequence has not ended");
                assert_eq!(feed(&mut w, pdu(Tag(0), 0, 0, 1000, true)), DataOutHandling::Discard);
            }

            assert_eq!(w.failed(), Some(fault), "{bad:?}");
            assert!(!w.complete());
        }
    }

    #[test]
    fn lost_data_is_requested_again_with_r2t() {
        let mut w = WriteData::new(3000, 0, false);
        w.granted = 3000;
        assert!(w.next_r2t(1000, 2, Tag).is_some() && w.next_r2t(1000, 2, Tag).is_some());

        let p = pdu(Tag(0), 0, 0, 400, false);
        assert_eq!(w.begin_data_out(&p, true), DataOutHandling::Store(0));

        w.end_data_out(&p, true);
        let p = pdu(Tag(0), 1, 400, 600, true);
        assert_eq!(w.begin_data_out(&p, true), DataOutHandling::Store(400));

        w.record_loss(true);
        w.end_data_out(&p, false);
        assert_eq!(w.next_r2t(1000, 2, Tag), None, "the second sequence is still in flight");
        assert_eq!(feed(&mut w, pdu(Tag(1), 0, 1000, 1000, true)), DataOutHandling::Discard);
        assert_eq!(w.next_r2t(1000, 2, Tag), Some((Tag(2), R2tRange { r2t_sn: 2, offset: 400, len: 1000 })));
    }

    #[test]
    fn buffers_are_allocated_as_data_arrives() {
        let pool = Pool::default();
        let len = FIRST_CHUNK_BYTES + CHUNK_BYTES + 4096;
        let mut w = WriteData::new(len, 0, false);
        let bytes: Vec<u8> = (0..len).map(|i| (i / 7) as u8).collect();

        w.store(&pool, 0, &bytes[..100]);
        assert_eq!(w.chunks.len(), 1);

        let lent = w.lend(&pool, 100, len).unwrap();
        assert_eq!(lent.len(), FIRST_CHUNK_BYTES as usize - 100);

        w.return_buffer(100, lent);
        for (i, part) in bytes.chunks(300_000).enumerate() {
            w.store(&pool, i as u32 * 300_000, part);
        }

        assert_eq!(w.lend(&pool, len, 1).map(|b| b.len()), None);
        let bufs = w.take();
        let all: Vec<u8> = bufs.iter().flat_map(|b| b.iter().copied()).collect();
        assert!(all == bytes);
    }
}
