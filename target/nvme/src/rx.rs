//! A connection's received bytes. The rest of a large payload is received directly into its command's buffer.

use std::ops::Range;

use block::{Buf, Pool, RxBatch};
use iscsi::staging::StagingBuffer;

use crate::entry::le32;
use crate::pdu::DIGEST_BYTES;

/// From this size on, the rest of a payload does not go through the staging buffer.
pub(crate) const DIRECT_BYTES_MIN: usize = 16 * 1024;

/// The data of the PDU that is being received.
struct Payload {
    /// The slot of its command.
    command: usize,
    /// The command's buffer, unless a receive has it.
    buf: Option<Buf>,
    view: Range<usize>,
    /// The part of the buffer that is still to come.
    missing: Range<usize>,
    /// `None` without data digests.
    digest: Option<u32>,
}

/// A payload that has arrived.
pub(crate) struct Received {
    pub command: usize,
    pub buf: Buf,
    /// Where it ends in the buffer.
    pub end: usize,
    pub is_intact: bool,
}

#[derive(Default)]
pub(crate) struct Rx {
    pub staging: StagingBuffer,
    payload: Option<Payload>,
    is_receiving: bool,
}

impl Payload {
    fn advance(&mut self, bytes: &[u8]) {
        self.digest = self.digest.map(|digest| crc32c::crc32c_append(digest, bytes));
        self.missing.start += bytes.len();
    }
}

impl Rx {
    #[inline]
    pub fn is_receiving(&self) -> bool {
        self.is_receiving
    }

    #[inline]
    pub fn has_payload(&self) -> bool {
        self.payload.is_some()
    }

    /// Makes the next bytes go to `range` of a command's buffer.
    pub fn begin_payload(&mut self, command: usize, buf: Buf, range: Range<usize>, has_digest: bool) {
        let digest = has_digest.then_some(0);

        self.payload = Some(Payload { command, view: buf.view(), buf: Some(buf), missing: range, digest });
    }

    /// Moves staged bytes to the payload. Returns it once it has arrived with its digest.
    pub fn read_payload(&mut self) -> Option<Received> {
        let payload = self.payload.as_mut()?;
        let staged = self.staging.bytes();
        let bytes = &staged[..staged.len().min(payload.missing.len())];

        payload.buf.as_mut()?[payload.missing.start..][..bytes.len()].copy_from_slice(bytes);
        payload.advance(bytes);
        self.staging.consume(bytes.len());

        let trailer = if payload.digest.is_some() { DIGEST_BYTES } else { 0 };
        if !payload.missing.is_empty() || self.staging.bytes().len() < trailer {
            return None;
        }

        let Payload { command, buf, missing, digest, .. } = self.payload.take()?;
        let is_intact = digest.is_none_or(|digest| digest == le32(self.staging.bytes(), 0));
        self.staging.consume(trailer);

        Some(Received { command, buf: buf?, end: missing.end, is_intact })
    }

    /// Provides the buffers for a receive.
    #[inline]
    pub fn begin_receive(&mut self, pool: &Pool) -> RxBatch {
        let is_direct = |payload: &&mut Payload| payload.missing.len() >= DIRECT_BYTES_MIN;
        let direct = self.payload.as_mut().filter(is_direct).and_then(|payload| {
            let mut buf = payload.buf.take()?;
            buf.narrow(payload.missing.clone());
            Some(buf)
        });

        self.is_receiving = true;
        RxBatch { staging: self.staging.lend_free_space(pool, direct.is_some()), direct }
    }

    /// Takes the buffers back with `len` received bytes.
    #[inline]
    pub fn end_receive(&mut self, RxBatch { direct, staging }: RxBatch, len: usize) {
        let direct_len = direct.as_ref().map(|buf| buf.len().min(len));

        if let (Some(mut buf), Some(payload)) = (direct, &mut self.payload) {
            payload.advance(&buf[..buf.len().min(len)]);
            buf.widen();
            buf.narrow(payload.view.clone());
            payload.buf = Some(buf);
        }

        self.is_receiving = false;
        self.staging.return_buffer(staging, len - direct_len.unwrap_or(0), direct_len.is_none());
    }
}
