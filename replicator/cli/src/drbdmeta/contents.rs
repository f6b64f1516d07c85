//! Detects what a device contains before metadata is written to it.

/// How much of the start of the device is examined. This covers the file system signatures.
pub const PROBE_BYTES: u64 = 68 << 10;

/// The detected contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceContents {
    /// Only zeroes.
    Empty,
    /// Unrecognized data.
    Data,
    /// A recognized format, with its size in bytes if the format records one.
    Recognized(&'static str, Option<u64>),
}

fn read_le<const N: usize>(head: &[u8], at: usize) -> u64 {
    let bytes: [u8; N] = head.get(at..).and_then(|rest| rest.first_chunk()).copied().unwrap_or([0; N]);
    bytes.iter().rev().fold(0, |value, &byte| value << 8 | u64::from(byte))
}

fn read_be<const N: usize>(head: &[u8], at: usize) -> u64 {
    let bytes: [u8; N] = head.get(at..).and_then(|rest| rest.first_chunk()).copied().unwrap_or([0; N]);
    bytes.iter().fold(0, |value, &byte| value << 8 | u64::from(byte))
}

/// Examines the first bytes of a device.
pub fn detect_contents(head: &[u8]) -> DeviceContents {
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let lvm = (0..4).map(|sector| sector * 512).find(|&at| has(at, b"LABELONE"));

    if has(1080, &[0x53, 0xef]) {
        ext_contents(head)
    } else if has(0, b"XFSB") {
        DeviceContents::Recognized("xfs filesystem", read_be::<8>(head, 8).checked_mul(read_be::<4>(head, 4)))
    } else if let Some(at) = [8192, 65536].into_iter().find(|at| has(at + 52, b"ReIsEr")) {
        DeviceContents::Recognized(
            "reiser filesystem",
            Some(read_le::<4>(head, at) * read_le::<2>(head, at + 44)),
        )
    } else if has(32768, b"JFS1") {
        let size = read_le::<8>(head, 32768 + 8).checked_mul(read_le::<4>(head, 32768 + 24));
        DeviceContents::Recognized("JFS filesystem", size)
    } else if has(4086, b"SWAPSPACE2") || has(4086, b"SWAP-SPACE") {
        DeviceContents::Recognized("swap space signature", None)
    } else if let Some(at) = lvm {
        // The PV header follows the label. The size follows its 32-byte UUID.
        let header = at + read_le::<4>(head, at + 20) as usize;
        DeviceContents::Recognized("LVM2 physical volume signature", Some(read_le::<8>(head, header + 32)))
    } else if head.iter().any(|&byte| byte != 0) {
        DeviceContents::Data
    } else {
        DeviceContents::Empty
    }
}

fn ext_contents(head: &[u8]) -> DeviceContents {
    const HAS_JOURNAL: u64 = 4;
    const BLOCKS_OF_64_BITS: u64 = 0x80;

    let has_journal = read_le::<4>(head, 1024 + 92) & HAS_JOURNAL != 0;
    let is_large = read_le::<4>(head, 1024 + 96) & BLOCKS_OF_64_BITS != 0;
    let high = if is_large { read_le::<4>(head, 1024 + 0x150) << 32 } else { 0 };
    let block = 1024u64.checked_shl(read_le::<4>(head, 1024 + 24) as u32);
    let size = block.and_then(|block| (high | read_le::<4>(head, 1024 + 4)).checked_mul(block));

    DeviceContents::Recognized(if has_journal { "ext3 filesystem" } else { "ext2 filesystem" }, size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detect_with(parts: &[(usize, &[u8])]) -> DeviceContents {
        let mut head = vec![0; PROBE_BYTES as usize];
        for (at, bytes) in parts.iter() {
            head[*at..at + bytes.len()].copy_from_slice(bytes);
        }

        detect_contents(&head)
    }

    #[test]
    fn file_system_type_and_size_are_detected() {
        let ext: [(usize, &[u8]); 3] = [(1080, &[0x53, 0xef]), (1028, &[0, 0x40]), (1116, &[4])];
        assert_eq!(detect_with(&ext), DeviceContents::Recognized("ext3 filesystem", Some(16 << 20)));
        assert_eq!(detect_with(&ext[..2]), DeviceContents::Recognized("ext2 filesystem", Some(16 << 20)));

        let xfs: [(usize, &[u8]); 3] = [(0, b"XFSB"), (6, &[0x10, 0]), (14, &[1, 0])];
        assert_eq!(detect_with(&xfs), DeviceContents::Recognized("xfs filesystem", Some(1 << 20)));
        assert_eq!(
            detect_with(&[(4086, b"SWAPSPACE2")]),
            DeviceContents::Recognized("swap space signature", None)
        );

        let lvm: [(usize, &[u8]); 3] = [(512, b"LABELONE"), (532, &[32]), (512 + 32 + 32, &[0, 0, 0x40])];
        assert_eq!(
            detect_with(&lvm),
            DeviceContents::Recognized("LVM2 physical volume signature", Some(4 << 20))
        );
        assert_eq!(detect_with(&[(65592, b"_BHRfS_M")]), DeviceContents::Data);
        assert_eq!(detect_with(&[]), DeviceContents::Empty);
        assert_eq!(detect_contents(&[]), DeviceContents::Empty);
    }
}
