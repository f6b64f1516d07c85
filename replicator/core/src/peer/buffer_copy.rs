//! Copying, zero detection and digests for data that is split across several buffers.

use block::{Bufs, Pool};
use replicator_formats::wire::{Algorithm, Digest};

/// Copies `len` bytes from `from`, starting at `offset`.
pub(crate) fn copy(pool: &Pool, from: &Bufs, offset: u64, len: u64) -> Bufs {
    let mut out = pool.get(len as usize);
    let mut at = 0;
    let mut skip = offset as usize;

    for buf in from {
        let part = buf.get(skip.min(buf.len())..).unwrap_or_default();
        skip = skip.saturating_sub(buf.len());

        let part = &part[..part.len().min(out.len() - at)];
        out[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }

    debug_assert_eq!(at as u64, len, "the source buffers are shorter than the requested range");
    Bufs::from_iter([out])
}

/// Copies `from` into `to` at `offset`.
pub(crate) fn copy_into(to: &mut Bufs, offset: u64, from: &Bufs) {
    let mut skip = offset as usize;
    let mut source = from.iter().flat_map(|buf| buf.iter().copied());

    for buf in to {
        let len = buf.len();
        if skip >= len {
            skip -= len;
            continue;
        }

        for (target, byte) in buf[skip..].iter_mut().zip(&mut source) {
            *target = byte;
        }

        skip = 0;
    }
}

/// Whether all bytes are zeros.
pub(crate) fn is_zero(bufs: &Bufs) -> bool {
    bufs.iter().all(|buf| base::bytes::is_zero(buf))
}

/// The digest of all buffers together.
pub(crate) fn digest(algorithm: Algorithm, bufs: &Bufs) -> Digest {
    let mut hasher = algorithm.hasher();
    for buf in bufs.iter() {
        hasher.update(buf);
    }

    hasher.finish()
}

#[cfg(test)]
mod tests {
    use block::Buf;

    use super::*;

    fn bufs(parts: &[&[u8]]) -> Bufs {
        parts.iter().map(|part| Buf::copy_of(part)).collect()
    }

    #[test]
    fn copy_crosses_buffer_boundaries() {
        let pool = Pool::default();
        let from = bufs(&[b"abc", b"defg", b"h"]);

        for offset in 0..8u64 {
            for len in 1..=8 - offset {
                let copied = copy(&pool, &from, offset, len);
                assert_eq!(&copied[0][..], &b"abcdefgh"[offset as usize..(offset + len) as usize]);
            }
        }

        let mut to = bufs(&[b"...", b"...", b"..."]);
        copy_into(&mut to, 2, &bufs(&[b"12", b"345"]));
        assert_eq!(to.iter().flat_map(|b| b.to_vec()).collect::<Vec<_>>(), b"..12345..");
        assert!(!is_zero(&to) && is_zero(&bufs(&[&[0, 0], &[]])));
    }
}
