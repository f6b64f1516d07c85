//! Helpers for lists of data buffers.

use block::Bufs;

/// The total size of the buffers.
pub(crate) fn total(bufs: &Bufs) -> u64 {
    bufs.iter().map(|b| b.len() as u64).sum()
}

/// Keeps the first `len` bytes.
pub(crate) fn truncate_bufs(bufs: &mut Bufs, len: u64) {
    let mut left = len;
    bufs.retain(|b| {
        let keep = left.min(b.len() as u64);
        b.truncate(keep as usize);
        left -= keep;
        keep > 0
    });
}
