//! The fuzz target (tests/fuzz) for stores with arbitrary contents.

use std::sync::Arc;

use block::{Buf, IoError, IoErrorKind, MemoryDevice};

use crate::snapshot::{CowStore, SECTOR_BYTES, StoreRequest, StoreValidity};

/// The size of both the store's device and the volume.
const SIZE: u64 = 4 << 20;

/// Opens `input` as a store, and checks that it maps every byte of the volume consistently.
///
/// # Panics
/// The mapping is inconsistent.
pub fn fuzz(input: &[u8]) {
    // The disk is the input followed by zeroes, because most of a store is empty.
    let mut io = |request: StoreRequest<'_>| match request {
        StoreRequest::Read(at, _) if at >= SIZE => Err(IoError::at(IoErrorKind::OutOfRange, at)),
        StoreRequest::Read(at, len) => {
            let mut bytes = Buf::zeroed(len);
            let on_disk = input.get((at as usize).min(input.len())..).unwrap_or_default();
            for (out, byte) in bytes.iter_mut().zip(on_disk) {
                *out = *byte;
            }
            Ok(bytes)
        }
        StoreRequest::Write(..) => Ok(Buf::zeroed(0)),
    };

    let device = Arc::new(MemoryDevice::new(SIZE, SECTOR_BYTES as u32));
    let Ok(store) = CowStore::open(device, SIZE, 8, &mut io) else { return };
    let usage = store.usage();
    assert!(usage.metadata_bytes <= usage.used_bytes, "{usage:?}");

    let pieces = store.pieces(0, SIZE);
    assert_eq!(pieces.is_ok(), usage.health == StoreValidity::Valid, "{usage:?}");

    let mut next = 0;
    for piece in pieces.unwrap_or_default() {
        assert!(piece.at == next && piece.len > 0, "{piece:?} after {next}");
        assert!(piece.store_offset.is_none_or(|offset| offset + piece.len <= SIZE), "{piece:?}");
        next += piece.len;
    }

    // Remove all exceptions, as a merge does.
    while store.with_table(|table| table.last_area().is_none() && !table.last_exceptions(1).is_empty()) {
        store.with_table(|table| table.remove_last(64));
    }
}
