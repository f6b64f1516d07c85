//! The fuzz entry point for tests/fuzz.

use nbd::wire::{Asked, Kind, REQUEST_BYTES, TRANSFER_BYTES_MAX, parse};

/// Parses `input` as consecutive requests. Parsing must not panic, or accept more data than fits in a buffer.
pub fn fuzz_nbd(input: &[u8]) {
    for head in input.as_chunks::<REQUEST_BYTES>().0 {
        let Ok(Asked { kind, len, .. }) = parse(head) else { return };
        assert!(!matches!(kind, Kind::Read | Kind::Write { .. }) || len <= TRANSFER_BYTES_MAX, "{len} bytes");
    }
}
