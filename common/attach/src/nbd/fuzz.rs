//! For tests/fuzz.

use nbd::wire::{Asked, Kind, REQUEST_BYTES, TRANSFER_BYTES_MAX, parse};

/// Reads `input` as requests that follow each other. None of them may panic, or have more data than a buffer takes.
pub fn fuzz_nbd(input: &[u8]) {
    for head in input.as_chunks::<REQUEST_BYTES>().0 {
        let Ok(Asked { kind, len, .. }) = parse(head) else { return };
        assert!(!matches!(kind, Kind::Read | Kind::Write { .. }) || len <= TRANSFER_BYTES_MAX, "{len} bytes");
    }
}
