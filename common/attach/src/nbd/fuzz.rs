//! The fuzz entry point for tests/fuzz.

use remote::nbd::wire::{NbdCommand, REQUEST_BYTES, RequestHeader, TRANSFER_BYTES_MAX, parse};

/// Parses `input` as consecutive requests. Parsing must not panic, or accept more data than fits in a buffer.
pub fn fuzz_nbd(input: &[u8]) {
    for head in input.as_chunks::<REQUEST_BYTES>().0 {
        let Ok(RequestHeader { kind, len, .. }) = parse(head) else { return };
        assert!(
            !matches!(kind, NbdCommand::Read | NbdCommand::Write { .. }) || len <= TRANSFER_BYTES_MAX,
            "{len} bytes"
        );
    }
}
