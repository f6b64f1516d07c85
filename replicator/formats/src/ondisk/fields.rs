//! Big-endian fields of a block. Out-of-bounds reads return 0, and out-of-bounds writes are ignored.

pub(crate) fn get<const N: usize>(block: &[u8], at: usize) -> [u8; N] {
    block.get(at..).and_then(|rest| rest.first_chunk()).copied().unwrap_or([0; N])
}

pub(crate) fn put(block: &mut [u8], at: usize, bytes: &[u8]) {
    if let Some(field) = at.checked_add(bytes.len()).and_then(|end| block.get_mut(at..end)) {
        field.copy_from_slice(bytes);
    }
}

pub(crate) fn u16_at(block: &[u8], at: usize) -> u16 {
    u16::from_be_bytes(get(block, at))
}

pub(crate) fn u32_at(block: &[u8], at: usize) -> u32 {
    u32::from_be_bytes(get(block, at))
}

pub(crate) fn u64_at(block: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(get(block, at))
}
