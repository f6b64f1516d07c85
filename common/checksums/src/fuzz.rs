//! The fuzz entry point for the store.

use std::sync::Arc;

use block::{BlockDevice, Buf, Bufs, ChannelContext, MemoryDevice, Op, Request};

use crate::format::{page_offset, seal};
use crate::{Access, BLOCK_BYTES, ChecksumDevice, Devices, Header, PAGE_DATA_BYTES, store_bytes};

/// Repeats the input to fill a header, a map and a page with valid seals. Whatever they say, a block that was written must be intact.
pub fn fuzz(input: &[u8]) {
    let contents: Vec<u8> = input.iter().copied().cycle().take(BLOCK_BYTES as usize - 4).collect();
    if let Some(header) = Header::decode(0, &seal(0, &contents)) {
        assert_eq!(Header::decode(0, &header.encode(0)), Some(header));
    }
    let label = seal(0, &[b"PLINTH LABEL 1 ", &input[..input.len().min(4000)]].concat());
    if let Some(placement) = crate::decode_label(0, &label).filter(crate::Placement::is_valid) {
        let bytes = placement.covered_bytes(3 * placement.base_bytes);
        assert!(placement.locate(store_bytes(bytes) - BLOCK_BYTES) < bytes);
    }

    let context = ChannelContext::in_memory_only();
    let run = |device: &dyn BlockDevice, request| {
        let channel = device.open(&context).expect("memory can be opened");
        channel.submit(request);
        context.completions.run();
    };
    let [disk, store] =
        [PAGE_DATA_BYTES, store_bytes(PAGE_DATA_BYTES)].map(|bytes| Arc::new(MemoryDevice::new(bytes, 512)));
    run(&*store, Request::write(page_offset(0), Bufs::from_iter([seal(page_offset(0), &contents)]), false));
    let device =
        ChecksumDevice::load(Devices { disk, uncached: None, store }, PAGE_DATA_BYTES, 1, |offset| {
            Ok(seal(offset, &contents))
        });
    run(&device, Request::write(0, Bufs::from_iter([Buf::copy_of(&[1; 4608])]), false));
    for request in [Request::new(Op::Map, 0, 4 * BLOCK_BYTES), Request::flush(), Request::flush()] {
        run(&*device.with_access(Access::Scan), request);
    }
    assert!(device.damaged().first().is_none_or(|range| range.start > 0));
}
