//! `--fs checksize`: finds out how much of a volume its contents occupy, so that a reduction cannot cut them off.

use std::io;

use clvm_api::store::inactive_lv::InactiveLv;
use clvm_api::store::{Device, signatures};
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, SECTOR_BYTES, VolumeGroup};

use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::units::Units;

/// The number of bytes to read from the start of a volume. This covers every superblock that [`declared_bytes`] reads.
const HEAD_BYTES: u64 = 68 << 10;

/// Refuses to reduce a volume to `new_bytes` if that would cut off a file system or other recognized contents.
///
/// # Errors
/// The contents are larger, their size is unknown, or the volume cannot be read.
pub fn check_contents_fit(
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    new_bytes: u64,
) -> CommandResult {
    let path = format!("{}/{}", group.name, lv.name);
    let active = super::wipe::active_device(inventory, group, &lv.name)
        .filter(|_| inventory.states.active(lv).is_some());

    // Each in-sync image of a raid1 holds the volume's contents.
    let is_raid1 = lv.segments.first().is_some_and(|segment| segment.type_name() == "raid1");
    let is_usable =
        |image: &&str| is_raid1 && group.lv(image).is_some_and(|image| !image.flags.has(&Flags::REBUILD));
    let image = clvm_formats::volume::convert::images(group, &lv.name).into_iter().find(is_usable);
    let offline = InactiveLv::new(&inventory.scan, group, image.unwrap_or(&lv.name))
        .map_err(|e| CommandError::failed(e.to_string()))?;

    let device: &dyn Device = match &active {
        Some(device) => device,
        None => &offline,
    };

    let refuse = |lines: Vec<String>| {
        let hint = format!(
            "Logical volume {path} NOT reduced. To reduce it regardless of its contents, add --fs ignore."
        );
        CommandError { code: 5, lines: lines.into_iter().chain([hint]).collect() }
    };

    let mut head = vec![0; HEAD_BYTES.min(device.size_bytes()) as usize];
    let found = device.read(0, &mut head).and_then(|()| signatures::find(device));
    let found = found.map_err(|error| {
        let is_unmapped = error.kind() == io::ErrorKind::Unsupported;
        let reason = if is_unmapped {
            "the LV must be active to safely reduce it".to_owned()
        } else {
            error.to_string()
        };

        refuse(vec![format!("Cannot check {path} for a file system: {reason}.")])
    })?;

    for signature in found {
        let name = signature.name;
        let size = |bytes: u64| Units::default_units().long(bytes / SECTOR_BYTES);
        let secondary_bytes = if name == "xfs" { xfs_secondary_bytes(device, &head) } else { None };
        match declared_bytes(name, &head).map(|bytes| bytes.max(secondary_bytes.unwrap_or(0))) {
            Some(bytes) if bytes <= new_bytes => {}
            Some(bytes) => {
                let advice = if name.starts_with("ext") {
                    "see resize2fs or --resizefs."
                } else {
                    "shrink or recreate it first."
                };
                return Err(refuse(vec![
                    format!("File system {name} found on {path}."),
                    format!(
                        "File system size ({}) is larger than the requested size ({}).",
                        size(bytes),
                        size(new_bytes)
                    ),
                    format!("File system reduce is required ({advice})"),
                ]));
            }
            None => {
                return Err(refuse(vec![format!(
                    "Found {name} on {path}, and cannot tell how much of the volume it uses."
                )]));
            }
        }
    }

    Ok(())
}

/// Returns the file system size that the superblock of XFS allocation group 1 declares. After `xfs_growfs`, the primary superblock on
/// disk may be stale, with its update only in the log.
fn xfs_secondary_bytes(device: &dyn Device, head: &[u8]) -> Option<u64> {
    // struct xfs_dsb: sb_blocksize, sb_agblocks.
    let read_u32 =
        |position: usize| Some(u64::from(u32::from_be_bytes(*head.get(position..)?.first_chunk()?)));
    let mut secondary = vec![0; 4096];
    device.read(read_u32(4)? * read_u32(84)?, &mut secondary).ok()?;

    declared_bytes("xfs", &secondary).filter(|_| secondary.starts_with(b"XFSB"))
}

/// Returns the size that the superblock in `head` declares. `signature` selects the superblock format.
fn declared_bytes(signature: &str, head: &[u8]) -> Option<u64> {
    let fold = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
    let read_le =
        |position: usize, len: usize| Some(head.get(position..position + len)?.iter().rev().fold(0, fold));
    let read_be =
        |position: usize, len: usize| Some(head.get(position..position + len)?.iter().fold(0, fold));

    match signature {
        // struct ext4_super_block: s_blocks_count_lo, s_log_block_size, and s_blocks_count_hi with INCOMPAT_64BIT.
        "ext2" | "ext3" | "ext4" => {
            let high = if read_le(1024 + 0x60, 4)? & 0x80 == 0 { 0 } else { read_le(1024 + 0x150, 4)? };
            let shift = read_le(1024 + 0x18, 4).filter(|shift| *shift <= 6)?;
            (high << 32 | read_le(1024 + 4, 4)?).checked_mul(1024 << shift)
        }
        // struct xfs_dsb: sb_blocksize, sb_dblocks.
        "xfs" => read_be(4, 4)?.checked_mul(read_be(8, 8)?),
        // struct btrfs_super_block: dev_item.total_bytes.
        "btrfs" => read_le(65536 + 0xc9 + 8, 8),
        // union swap_header: last_page, with pages of 4 KiB.
        "swap" if head.get(4086..4096)? == b"SWAPSPACE2" => Some((read_le(1028, 4)? + 1) * 4096),
        // The boot sector: bytes per sector, and sector count. NTFS has a backup boot sector after the counted sectors.
        "ntfs" => read_le(11, 2)?.checked_mul(read_le(40, 8)?.checked_add(1)?),
        "vfat" => Some(read_le(11, 2)? * read_le(19, 2)?.max(read_le(32, 4)?)),
        // The four primary partition entries: first sector, and sector count.
        "dos" => (0..4).try_fold(0, |end: u64, entry| {
            let position = 446 + 16 * entry;
            Some(end.max((read_le(position + 8, 4)? + read_le(position + 12, 4)?) * SECTOR_BYTES))
        }),
        _ => None,
    }
}
