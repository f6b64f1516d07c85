//! Serializes outgoing PDUs with their digests and padding, for both target and initiator.

use block::TxBatch;

use crate::digest::{self, Crc32c};
use crate::pdu::{Bhs, padding};

/// Appends the parts of PDUs to the next send.
pub trait PutPdu {
    /// Appends a header, and its digest if enabled.
    fn put_header(&mut self, bhs: &Bhs, digest: bool);
    /// Appends a copy of a whole data segment, with its padding and, if enabled, its digest. Does nothing if `bytes` is empty.
    fn put_data(&mut self, bytes: &[u8], digest: bool);
    /// Ends a data segment of `len` bytes with its padding, and its digest if given.
    fn end_data(&mut self, len: usize, digest: Option<Crc32c>);
}

impl PutPdu for TxBatch {
    #[inline]
    fn put_header(&mut self, bhs: &Bhs, digest: bool) {
        self.put(bhs);
        if digest {
            self.put(&digest::header(bhs, &[]));
        }
    }

    #[inline]
    fn put_data(&mut self, bytes: &[u8], digest: bool) {
        if bytes.is_empty() {
            return;
        }

        self.put(bytes);
        let mut crc = Crc32c::new();

        if digest {
            crc.update(bytes);
        }

        self.end_data(bytes.len(), digest.then_some(crc));
    }

    #[inline]
    fn end_data(&mut self, len: usize, digest: Option<Crc32c>) {
        self.put(&[0u8; 3][..padding(len as u32)]);
        if let Some(mut crc) = digest {
            crc.pad(len as u32);
            self.put(&crc.finish());
        }
    }
}

#[cfg(test)]
mod tests {
    use block::Buf;

    use super::*;

    #[test]
    fn pdu_includes_padding_and_digests() {
        let mut batch = TxBatch::default();
        batch.put_header(&[1; 48], true);
        batch.put_data(b"hello", true);
        batch.put_header(&[2; 48], false);
        batch.bufs.push(Buf::copy_of(&[3; 100]));
        batch.append_buf_range(0, 10, 61);
        batch.end_data(61, None);

        let sent: Vec<u8> = batch.segments.iter().flat_map(|&s| batch.bytes(s).to_vec()).collect();
        let mut crc = Crc32c::new();
        crc.update(b"hello\0\0\0");

        let header = digest::header(&[1; 48], &[]);
        let data = crc.finish();
        let payload = [&[3; 61][..], &[0; 3]].concat();
        let whole = [&[1; 48][..], &header, b"hello\0\0\0", &data, &[2; 48], &payload].concat();

        assert_eq!((sent, batch.total), (whole, 48 + 4 + 8 + 4 + 48 + 64));
    }
}
