//! The receive path, which parses bytes into PDUs (RFC 7143 11.2).
//!
//! ```text
//!   Header ──BHS, digest──▶ Data ──whole segment──▶ Trailer ──padding, digest──▶ on_pdu, Header
//!     └────────no data segment─────────────────────────────────────────────────────▲
//! ```
//!
//! Read data goes into the command's buffers. Small amounts are copied from the staging buffer, and the rest of a large segment
//! is received directly into the command's buffer.

use block::{Buf, Pool, RxBatch};
use iscsi::digest::Crc32c;
use iscsi::pdu::{BHS_LEN, DIGEST_LEN, ResponsePdu, SegmentLengths, Tag};
use iscsi::staging::StagingBuffer;

use crate::session::api::SessionStats;
use crate::session::tasks::{LentBufferId, TaskTable};

/// If at least this many bytes of a data segment remain, they are received directly into the command's buffer.
const DIRECT_MIN: u32 = 16 * 1024;

/// The reason for dropping a connection, for the log.
pub(crate) type DropReason = std::borrow::Cow<'static, str>;

/// Where a data segment goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SegmentSink {
    /// Into `gathered`.
    #[default]
    Gather,
    /// Into a command's buffers.
    Task { itt: Tag, at: u32 },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RxStage {
    #[default]
    Header,
    Data,
    Trailer,
}

/// A connection's receive state.
#[derive(Default)]
pub(crate) struct Rx {
    staging: StagingBuffer,
    /// Whether the engine holds a receive batch.
    pub is_batch_lent: bool,
    /// The command buffer that is lent to the pending receive.
    direct: Option<(Tag, LentBufferId)>,
    stage: RxStage,
    frame: Option<(SegmentLengths, ResponsePdu)>,
    sink: SegmentSink,
    remaining: u32,
    crc: Crc32c,
    gathered: Vec<u8>,
}

impl Rx {
    #[inline]
    pub fn stage(&self) -> RxStage {
        self.stage
    }

    /// Provides the buffers for a receive.
    #[inline]
    pub fn begin_receive(&mut self, pool: &Pool, tasks: &mut TaskTable) -> RxBatch {
        let mut direct = None;

        if let (RxStage::Data, SegmentSink::Task { itt, at }) = (self.stage, self.sink)
            && self.remaining >= DIRECT_MIN
            && let Some(task) = tasks.live(itt)
            && let Some((buf, lent_id)) = task.lend_rx_buffer(at, self.remaining, DIRECT_MIN)
        {
            self.direct = Some((itt, lent_id));
            direct = Some(buf);
        }

        self.is_batch_lent = true;
        let staging = self.staging.lend_free_space(pool, direct.is_some());
        RxBatch { direct, staging }
    }

    /// Gives a buffer back to its command after a receive of `n` bytes. Returns how many of those bytes went into the buffer, and the
    /// command if it only waited for this buffer to complete.
    #[inline]
    pub fn return_direct_buffer(
        &mut self,
        buf: Buf,
        n: usize,
        digest: bool,
        tasks: &mut TaskTable,
    ) -> (usize, Option<Tag>) {
        let Some((itt, lent_id)) = self.direct.take() else { return (0, None) };
        let got = n.min(buf.len());

        if digest {
            self.crc.update(&buf[..got]);
        }

        self.remaining = self.remaining.saturating_sub(got as u32);
        if let SegmentSink::Task { at, .. } = &mut self.sink {
            *at += got as u32;
        }

        let Some(task) = tasks.get_mut(itt) else { return (got, None) };
        task.return_rx_buffer(buf, lent_id);
        (got, (task.lent == 0 && task.outcome.is_some()).then_some(itt))
    }

    /// Takes the staging buffer back with `n` received bytes.
    #[inline]
    pub fn return_staging_buffer(&mut self, buf: Buf, n: usize, is_staging_only: bool) {
        self.staging.return_buffer(buf, n, is_staging_only);
    }

    /// Reads the next header, if it has arrived. Returns it with the length of its data segment, which must not exceed `max`.
    #[inline]
    pub fn read_header(
        &mut self,
        has_digest: bool,
        max: u32,
        stats: &mut SessionStats,
    ) -> Result<Option<(ResponsePdu, u32)>, DropReason> {
        let bytes = self.staging.bytes();
        let Some(bhs) = bytes.first_chunk::<BHS_LEN>() else { return Ok(None) };
        let frame = SegmentLengths::of(bhs);

        let digest = if has_digest { DIGEST_LEN } else { 0 };
        let Some(header) = bytes.get(..BHS_LEN + digest) else { return Ok(None) };

        // No target sends additional header segments, so they are not read.
        if digest > 0 && iscsi::digest::header(bhs, &[]) != header[BHS_LEN..] {
            // The length cannot be trusted either, so the next PDU cannot be located (RFC 7143 7.8).
            stats.digest_errors += 1;
            return Err("header digest error".into());
        }

        let pdu = ResponsePdu::parse(bhs).map_err(|error| error.to_string())?;

        if frame.data_len > max {
            let len = frame.data_len;
            return Err(format!(
                "a data segment of {len} bytes exceeds the MaxRecvDataSegmentLength of {max}"
            )
            .into());
        }

        self.staging.consume(BHS_LEN + digest);
        self.remaining = frame.data_len;
        self.crc = Crc32c::new();
        self.gathered.clear();
        self.sink = SegmentSink::Gather;
        self.frame = Some((frame, pdu));
        Ok(Some((pdu, frame.data_len)))
    }

    /// Continues with the data segment, which goes to `sink`.
    #[inline]
    pub fn begin_data(&mut self, sink: SegmentSink) {
        self.sink = sink;
        self.stage = RxStage::Data;
    }

    /// Passes the received part of the data segment to its sink. Returns whether the segment is complete.
    #[inline]
    pub fn read_data(&mut self, digest: bool, tasks: &mut TaskTable) -> bool {
        let bytes = self.staging.bytes();
        let n = bytes.len().min(self.remaining as usize);
        if n > 0 {
            let bytes = &bytes[..n];
            if digest {
                self.crc.update(bytes);
            }

            match &mut self.sink {
                SegmentSink::Gather => self.gathered.extend_from_slice(bytes),
                SegmentSink::Task { itt, at } => {
                    if let Some(task) = tasks.live(*itt) {
                        task.store(*at, bytes);
                    }
                    *at += n as u32;
                }
            }

            self.staging.consume(n);
            self.remaining -= n as u32;
        }

        if self.remaining == 0 {
            self.stage = RxStage::Trailer;
        }

        self.remaining == 0
    }

    /// Reads the padding and the data digest. Returns whether they have arrived.
    #[inline]
    pub fn read_trailer(&mut self, digest: bool, stats: &mut SessionStats) -> Result<bool, DropReason> {
        let pad = self.frame.as_ref().map_or(0, |(frame, _)| frame.padding());
        let len = pad + if digest { DIGEST_LEN } else { 0 };

        if len > 0 {
            let Some(trailer) = self.staging.bytes().get(..len) else { return Ok(false) };
            if digest {
                self.crc.update(&trailer[..pad]);
                if self.crc.finish() != trailer[pad..] {
                    // At error recovery level 0, this requires session recovery (RFC 7143 7.8).
                    stats.digest_errors += 1;
                    return Err("data digest error".into());
                }
            }

            self.staging.consume(len);
        }

        Ok(true)
    }

    /// Takes the PDU that is complete, and continues with the next header.
    #[inline]
    pub fn take_pdu(&mut self) -> Option<ResponsePdu> {
        self.stage = RxStage::Header;
        self.frame.take().map(|(_, pdu)| pdu)
    }

    /// Takes the data segment that went to [`SegmentSink::Gather`].
    pub fn take_gathered(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.gathered)
    }

    /// Reuses the memory of a data segment, unless a long text has made it large.
    pub fn return_gathered(&mut self, data: Vec<u8>) {
        if data.capacity() <= DIRECT_MIN as usize {
            self.gathered = data;
        }
    }
}
