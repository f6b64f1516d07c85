//! Fuzzes the header of a divergence snapshot, which may stay on disk for months. It must be rejected or yield a consistent
//! layout.

use replicator_core::snapshot::{MAP_PAGE_BYTES, StoreHeader};

use crate::FuzzTarget;

/// The input is the header's text.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "divergence-snapshot",
    description: "the header of a divergence snapshot",
    input_bytes_max: 4096,
    run,
};

fn run(input: &[u8]) {
    let Ok(header) = StoreHeader::decode(input) else { return };
    let layout = header.layout();
    assert!(layout.invalidation_marker < layout.map, "{layout:?}");
    assert!(layout.map + u64::from(layout.map_pages) * MAP_PAGE_BYTES <= layout.data, "{layout:?}");
    assert!(header.size_bytes <= layout.bytes - layout.data, "{header:?}: {layout:?}");

    // Encoding may fail, because escaped text can be longer than the input.
    if let Ok(bytes) = header.encode() {
        assert_eq!(StoreHeader::decode(&bytes), Ok(header));
    }
}
