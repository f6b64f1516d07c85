//! The receive path, which parses bytes into PDUs (RFC 7143 11.2).
//!
//! ```text
//!   Header ──BHS, AHS, digest──▶ Data ──whole segment──▶ Trailer ──padding, digest──▶ on_pdu, Header
//!     └──────────no data segment────────────────────────────────────────────────────────▲
//! ```
//!
//! The data segment of a large write is received directly into the command's memory. The staging buffer then receives only the bytes
//! after that segment.

use block::{Buf, Pool};
use iscsi::digest::Crc32c;
use iscsi::pdu::{BHS_LEN, Bhs, DIGEST_LEN, RequestPdu, SegmentLengths};
use iscsi::staging::StagingBuffer;

use crate::session::api::{RxBatch, TaskId};
use crate::session::task::Tasks;

/// The minimum remaining size of a data segment for it to be received in place.
pub(crate) const DIRECT_MIN: u32 = 16 * 1024;

/// Where a data segment goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SegmentSink {
    /// Into `gathered`.
    Gather,
    /// Into a command's write data.
    Task { task: TaskId, at: u32 },
    /// The data is discarded.
    #[default]
    Discard,
}

/// Why no header was read.
pub(crate) enum HeaderError {
    Incomplete,
    Digest,
    SegmentTooLong,
}

/// The part of a PDU that is expected next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RxStage {
    #[default]
    Header,
    Data,
    Trailer,
}

/// The receive state of one connection.
#[derive(Default)]
pub(crate) struct Rx {
    pub staging: StagingBuffer,
    pub receive_in_flight: bool,
    /// The command whose memory is lent to a receive, and the offset at which it starts.
    direct: Option<(TaskId, u32)>,
    stage: RxStage,
    bhs: Bhs48,
    ahs: Vec<u8>,
    pub request: Option<RequestPdu>,
    pub sink: SegmentSink,
    /// The command whose PDU is being received.
    pub arriving: Option<TaskId>,
    remaining: u32,
    crc: Crc32c,
    gathered: Vec<u8>,
    /// The LUN field and block range of each write in this receive that the fast path has deferred to the slow path.
    pub deferred_write_ranges: Vec<(u64, std::ops::Range<u64>)>,
    /// The engine was told to stop reading until a resume.
    pub awaits_resume: bool,
    /// Input must not be processed, because a login or logout is waiting to complete.
    pub is_input_suspended: bool,
}

/// Wraps a BHS to implement `Default`, which a 48-byte array lacks.
struct Bhs48(Bhs);

impl Default for Bhs48 {
    fn default() -> Self {
        Bhs48([0; BHS_LEN])
    }
}

impl Rx {
    /// The header of the current PDU.
    pub fn bhs(&self) -> &Bhs {
        &self.bhs.0
    }

    /// Whether the next byte is the first of a PDU.
    pub fn is_between_pdus(&self) -> bool {
        self.stage == RxStage::Header
    }

    pub fn ahs(&self) -> &[u8] {
        &self.ahs
    }

    pub fn held_bytes(&self) -> usize {
        self.staging.held_bytes() + self.gathered.capacity() + self.ahs.capacity()
    }

    /// All received bytes that have not been processed.
    pub fn unread(&self) -> Vec<u8> {
        self.staging.bytes().to_vec()
    }

    /// The command, offset and length for receiving the current data segment in place, if that is worthwhile.
    fn direct_receive_span(&self) -> Option<(TaskId, u32, u32)> {
        match (self.stage, self.sink) {
            (RxStage::Data, SegmentSink::Task { task, at }) if self.remaining >= DIRECT_MIN => {
                Some((task, at, self.remaining))
            }
            _ => None,
        }
    }

    fn trailer_len(&self, data_digest: bool) -> usize {
        SegmentLengths::of(&self.bhs.0).padding() + if data_digest { DIGEST_LEN } else { 0 }
    }

    /// Provides the buffers for a receive. `lend` lends a command's memory, given an offset and a length.
    #[inline]
    pub fn begin_receive(
        &mut self,
        pool: &Pool,
        lend: impl FnOnce(TaskId, u32, u32) -> Option<Buf>,
    ) -> RxBatch {
        let direct = self.direct_receive_span().and_then(|(task, at, left)| {
            let buf = lend(task, at, left)?;
            self.direct = Some((task, at));
            Some(buf)
        });

        self.receive_in_flight = true;
        self.awaits_resume = false;

        let staging = self.staging.lend_free_space(pool, direct.is_some());
        RxBatch { direct, staging }
    }

    /// Takes the buffers back with `n` received bytes.
    #[inline]
    pub fn end_receive(&mut self, batch: RxBatch, n: usize, digest: bool, tasks: &mut Tasks) {
        let mut staged = n;

        self.receive_in_flight = false;
        self.deferred_write_ranges.clear();

        let is_staging_only = batch.direct.is_none();
        if let (Some(buf), Some((task, at))) = (batch.direct, self.direct.take()) {
            let direct_len = n.min(buf.len());
            if digest {
                self.crc.update(&buf[..direct_len]);
            }

            if let Some(task) = tasks.get_mut(task) {
                task.write.return_buffer(at, buf);
            }

            self.remaining = self.remaining.saturating_sub(direct_len as u32);
            self.sink = SegmentSink::Task { task, at: at + direct_len as u32 };
            staged -= direct_len;
        }

        self.staging.return_buffer(batch.staging, staged, is_staging_only);
    }

    /// Reads the next header. Returns the length of its data segment.
    #[inline]
    pub fn read_header(&mut self, has_digest: bool, max_segment: u32) -> Result<u32, HeaderError> {
        let bytes = self.staging.bytes();
        let Some(bhs) = bytes.first_chunk::<BHS_LEN>() else { return Err(HeaderError::Incomplete) };
        let frame = SegmentLengths::of(bhs);
        let digest = if has_digest { DIGEST_LEN } else { 0 };
        let header = bytes.get(..frame.header_len() + digest).ok_or(HeaderError::Incomplete)?;
        let ahs = &header[BHS_LEN..frame.header_len()];
        let intact = digest == 0 || iscsi::digest::header(bhs, ahs) == header[frame.header_len()..];

        self.bhs.0 = *bhs;
        self.ahs.clear();
        self.ahs.extend_from_slice(ahs);
        self.staging.consume(frame.header_len() + digest);

        if !intact {
            return Err(HeaderError::Digest);
        }

        self.request = None;
        self.sink = SegmentSink::Discard;
        self.arriving = None;
        self.remaining = frame.data_len;
        self.crc = Crc32c::new();
        self.gathered = Vec::new();

        if frame.data_len > max_segment {
            return Err(HeaderError::SegmentTooLong);
        }
        Ok(frame.data_len)
    }

    /// Continues with the data segment, once its sink is chosen.
    #[inline]
    pub fn begin_data(&mut self) {
        self.stage = RxStage::Data;
    }

    /// Passes the received part of the data segment to its sink. Returns whether the segment is complete.
    #[inline]
    pub fn read_data(&mut self, digest: bool, pool: &Pool, tasks: &mut Tasks) -> bool {
        let bytes = self.staging.bytes();
        let n = bytes.len().min(self.remaining as usize);

        if n > 0 {
            let bytes = &bytes[..n];
            if digest {
                self.crc.update(bytes);
            }

            match &mut self.sink {
                SegmentSink::Gather => self.gathered.extend_from_slice(bytes),
                SegmentSink::Task { task, at } => {
                    if let Some(task) = tasks.get_mut(*task) {
                        task.write.store(pool, *at, bytes);
                    }
                    *at += n as u32;
                }
                SegmentSink::Discard => {}
            }

            self.staging.consume(n);
            self.remaining -= n as u32;
        }

        if self.remaining == 0 {
            self.stage = RxStage::Trailer;
        }

        self.remaining == 0
    }

    /// Reads the padding and the data digest, if they have arrived. Returns whether the digest is correct.
    #[inline]
    pub fn read_trailer(&mut self, digest: bool) -> Option<bool> {
        let len = self.trailer_len(digest);
        let pad = SegmentLengths::of(&self.bhs.0).padding();
        let mut intact = true;

        if len > 0 {
            let trailer = self.staging.bytes().get(..len)?;
            if digest {
                self.crc.update(&trailer[..pad]);
                intact = self.crc.finish() == trailer[pad..];
            }

            self.staging.consume(len);
        }

        self.stage = RxStage::Header;
        Some(intact)
    }

    /// Takes the data segment that went to [`SegmentSink::Gather`].
    #[inline]
    pub fn take_gathered(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.gathered)
    }

    #[inline]
    pub fn stage(&self) -> RxStage {
        self.stage
    }
}
