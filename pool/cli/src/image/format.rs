//! Recognizes what a source holds by its first bytes.

use pool_catalog::{ErrorKind, PoolResult};

/// The format of a disk's own contents.
pub const RAW: &str = "raw";

/// The image formats, under QEMU's names, each with the offset and the bytes of a signature.
const IMAGES: [(&str, usize, &[u8]); 7] = [
    ("qcow2", 0, b"QFI\xfb"),
    ("vmdk", 0, b"KDMV"),
    ("vmdk", 0, b"# Disk DescriptorFile"),
    ("vhdx", 0, b"vhdxfile"),
    ("vpc", 0, b"conectix"),
    ("vdi", 64, b"\x7f\x10\xda\xbe"),
    ("qed", 0, b"QED\0"),
];

/// Files that people take for images, each with what to do instead.
const OTHERS: [(usize, &[u8], &str); 8] = [
    (0, b"\x1f\x8b\x08", "is compressed with gzip; decompress it first"),
    (0, b"\xfd7zXZ\0", "is compressed with xz; decompress it first"),
    (0, b"\x28\xb5\x2f\xfd", "is compressed with zstd; decompress it first"),
    (0, b"BZh", "is compressed with bzip2; decompress it first"),
    (0, b"PK\x03\x04", "is a ZIP archive; extract the disk first"),
    (257, b"ustar", "is a tar archive, such as an OVA; extract the disk first"),
    (0, &pool_api::mirror::STREAM_MAGIC, "is a backup; use `plinth restore`"),
    (0, &pool_crypto::envelope::MAGIC, "is an encrypted backup; use `plinth restore`"),
];

const GPT_SIGNATURE: &[u8] = b"EFI PART";
/// Where a GPT header has the number of the disk's last sector.
const GPT_LAST_SECTOR_OFFSET: usize = 32;

fn has(head: &[u8], offset: usize, signature: &[u8]) -> bool {
    head.get(offset..).is_some_and(|rest| rest.starts_with(signature))
}

/// The format of a source that starts with `head`.
pub fn detect(location: &str, head: &[u8]) -> PoolResult<&'static str> {
    if let Some((.., advice)) = OTHERS.iter().find(|(offset, signature, _)| has(head, *offset, signature)) {
        return Err(
            ErrorKind::Refused.error(format!("{location} {advice}, or use --format raw to copy its bytes"))
        );
    }

    let image = IMAGES.iter().find(|(_, offset, signature)| has(head, *offset, signature));
    Ok(image.map_or(RAW, |(format, ..)| format))
}

/// The sector size that a disk's GUID partition table was made for, and the disk's size then.
pub fn partitioned_geometry(head: &[u8]) -> Option<(u32, u64)> {
    let sector_bytes = [512_u32, 4096].into_iter().find(|bytes| has(head, *bytes as usize, GPT_SIGNATURE))?;
    let last_sector = head.get(sector_bytes as usize + GPT_LAST_SECTOR_OFFSET..)?.first_chunk()?;

    Some((
        sector_bytes,
        u64::from_le_bytes(*last_sector).saturating_add(1).saturating_mul(sector_bytes.into()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_recognized_and_archives_are_refused() {
        assert_eq!(detect("f", b"QFI\xfb\0\0\0\x03"), Ok("qcow2"));
        assert_eq!(detect("f", &[0; 8192]), Ok(RAW));
        assert_eq!(detect("f", b""), Ok(RAW));
        assert!(detect("f", b"\x1f\x8b\x08\0").unwrap_err().message.contains("decompress"));
    }

    #[test]
    fn partition_table_tells_the_sector_size_and_the_disk_size() {
        let mut head = vec![0; 8192];
        assert_eq!(partitioned_geometry(&head), None);

        head[4096..][..8].copy_from_slice(GPT_SIGNATURE);
        head[4096 + GPT_LAST_SECTOR_OFFSET] = 255;
        assert_eq!(partitioned_geometry(&head), Some((4096, 1 << 20)));
    }
}
