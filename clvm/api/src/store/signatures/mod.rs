//! Signatures of file systems, swap space, partition tables and members of arrays and pools, with the names that libblkid uses.
//!
//! A device with a signature may hold data, so commands ask for confirmation before they use it, and then wipe the signature.

mod table;

use std::collections::hash_map::{Entry, HashMap};
use std::io;
use std::ops::Range;

use base::SharedSort;
use clvm_formats::metadata::label::Label;

use self::table::{MAGICS, MD_MEMBER, Magic, MagicPosition};
use crate::store::Device;

/// The unit in which devices are read.
const WINDOW_BYTES: u64 = 32 << 10;
/// The size of a ZFS label, which has a configuration list at 16 KiB, and a ring of uberblocks in its second half.
const ZFS_LABEL_BYTES: u64 = 256 << 10;
const ZFS_UBERBLOCK_MAGIC: u64 = 0x00ba_b10c;
/// The name of the first name-value pair in the configuration list, preceded by the name's length.
const ZFS_FIRST_PAIR: &[u8] = b"\0\0\0\x07version";

/// A signature that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Signature {
    /// The name of the format, such as `ext4`.
    pub name: &'static str,
    /// The offset of the magic bytes.
    pub offset: u64,
    /// The bytes that wiping clears.
    ranges: Vec<Range<u64>>,
}

/// Reads a device in fixed-size windows and caches them, so that each part is read only once.
struct WindowReader<'d> {
    device: &'d dyn Device,
    window_bytes: u64,
    windows: HashMap<u64, Vec<u8>>,
}

impl<'d> WindowReader<'d> {
    fn new(device: &'d dyn Device, window_bytes: u64) -> WindowReader<'d> {
        WindowReader { device, window_bytes, windows: HashMap::new() }
    }

    /// Whether the device has these bytes at `offset`. No magic crosses a sector boundary.
    fn has(&mut self, offset: u64, magic: &[u8]) -> io::Result<bool> {
        let size = self.device.size_bytes();
        if offset >= size {
            return Ok(false);
        }

        let start = offset - offset % self.window_bytes;
        let window = match self.windows.entry(start) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let mut bytes = vec![0; self.window_bytes.min(size - start) as usize];
                self.device.read(start, &mut bytes)?;
                entry.insert(bytes)
            }
        };

        Ok(window[(offset - start) as usize..].starts_with(magic))
    }

    fn find(&mut self, magic: &Magic) -> io::Result<Option<Signature>> {
        let Some(offset) = magic.position.offset(self.device.size_bytes()) else { return Ok(None) };
        if !self.has(offset, magic.bytes)? {
            return Ok(None);
        }

        if let Some((at, bytes)) = magic.confirmation
            && !self.has(offset.saturating_add_signed(at), bytes)?
        {
            return Ok(None);
        }

        let range = offset..offset + magic.bytes.len() as u64;
        Ok(Some(Signature { name: magic.name, offset, ranges: vec![range] }))
    }

    /// ZFS has two labels at each end of a device, and any of them is enough to import the pool.
    fn find_zfs(&mut self) -> io::Result<Option<Signature>> {
        let count = self.device.size_bytes() / ZFS_LABEL_BYTES;
        if count < 4 {
            return Ok(None);
        }

        let mut ranges = Vec::new();
        let labels = [0, 1, count - 2, count - 1].map(|number| number * ZFS_LABEL_BYTES);
        for list in labels.map(|label| label + (16 << 10)) {
            if self.has(list + 20, ZFS_FIRST_PAIR)? {
                ranges.push(list..list + 32);
            }
        }

        for label in labels {
            for offset in (label + ZFS_LABEL_BYTES / 2..label + ZFS_LABEL_BYTES).step_by(1024) {
                if self.has(offset, &ZFS_UBERBLOCK_MAGIC.to_le_bytes())?
                    || self.has(offset, &ZFS_UBERBLOCK_MAGIC.to_be_bytes())?
                {
                    ranges.push(offset..offset + 8);
                }
            }
            // Most devices are not ZFS, so skip the other three uberblock rings if nothing was found so far.
            if ranges.is_empty() {
                return Ok(None);
            }
        }

        Ok(Some(Signature { name: "zfs_member", offset: ranges[0].start, ranges }))
    }
}

/// Returns all signatures on a device, ordered by offset.
///
/// # Errors
/// The device cannot be read.
pub fn find(device: &dyn Device) -> io::Result<Vec<Signature>> {
    let mut reader = WindowReader::new(device, WINDOW_BYTES);
    let mut found: Vec<Signature> = reader.find_zfs()?.into_iter().collect();

    for magic in MAGICS {
        found.extend(reader.find(magic)?);
    }

    // A file system's boot sector and a GPT's protective MBR end with the same magic as a DOS partition table.
    if found.iter().any(|signature| signature.offset < 510 || signature.name == "gpt") {
        found.retain(|signature| signature.name != "dos");
    }

    found.shared_sort_by_key(|signature| signature.offset);
    found.dedup_by_key(|signature| signature.offset);
    Ok(found)
}

/// The kinds of array members that a scan recognizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArrayChecks {
    /// md superblocks at the start of a device (1.1 and 1.2).
    pub md_start: bool,
    /// md superblocks at the end of a device (0.90 and 1.0).
    pub md_end: bool,
    /// The metadata of firmware RAID.
    pub firmware: bool,
}

/// Returns the name of the RAID signature if the device is an array member. In that case, `label` belongs to a PV on the array,
/// not on this device.
///
/// # Errors
/// The device cannot be read.
pub fn array_member(
    device: &dyn Device,
    label: &Label,
    checks: ArrayChecks,
) -> io::Result<Option<&'static str>> {
    let mut reader = WindowReader::new(device, 4096);
    let size = device.size_bytes();

    for magic in MAGICS.iter().filter(|magic| magic.name.ends_with("_raid_member")) {
        let is_at_start = matches!(magic.position, MagicPosition::Start(_));
        let is_checked = match magic.name {
            MD_MEMBER if is_at_start => checks.md_start,
            MD_MEMBER => checks.md_end,
            _ => checks.firmware,
        };

        // Ignore a trailing superblock that lies within the PV's size, because it is data of the PV's last volume.
        let is_inside_pv =
            |offset: u64| !is_at_start && offset < label.device_bytes && label.device_bytes <= size;
        if is_checked
            && !magic.position.offset(size).is_none_or(is_inside_pv)
            && reader.find(magic)?.is_some()
        {
            return Ok(Some(magic.name));
        }
    }

    Ok(None)
}

/// Clears the magic bytes of these signatures, and nothing else.
///
/// # Errors
/// A read or write failed.
pub fn wipe(device: &dyn Device, signatures: &[Signature]) -> io::Result<()> {
    for range in signatures.iter().flat_map(|signature| &signature.ranges) {
        // Devices accept only whole sectors.
        let start = range.start - range.start % 512;
        let mut sectors = vec![0; (range.end.next_multiple_of(512) - start) as usize];
        device.read(start, &mut sectors)?;
        sectors[(range.start - start) as usize..(range.end - start) as usize].fill(0);
        device.write(start, &sectors)?;
    }
    device.flush()
}

#[cfg(test)]
mod tests {
    use super::table::MD_MAGIC;
    use super::*;
    use crate::store::tests::{Disks, MIB};

    fn blank() -> (Disks, std::sync::Arc<dyn Device>) {
        let disks = Disks::new(&[16]);
        let device = disks.devices().remove(0);
        device.write(0, &[0; 8192]).unwrap();
        (disks, device)
    }

    fn names(device: &dyn Device) -> Vec<(&'static str, u64)> {
        find(device).unwrap().iter().map(|signature| (signature.name, signature.offset)).collect()
    }

    #[test]
    fn every_magic_is_found_and_wiped() {
        let (disks, device) = blank();
        for magic in MAGICS {
            let offset = magic.position.offset(16 * MIB).unwrap();
            device.write(offset, magic.bytes).unwrap();

            if let Some((at, bytes)) = magic.confirmation {
                device.write(offset.saturating_add_signed(at), bytes).unwrap();
            }

            let found = find(&*device).unwrap();
            assert!(found.iter().any(|signature| signature.offset == offset), "{}: {found:?}", magic.name);

            for range in found.iter().flat_map(|signature| signature.ranges.clone()) {
                assert_eq!(range.start / 512, (range.end - 1) / 512, "{} crosses a sector", magic.name);
            }

            wipe(&*device, &found).unwrap();
            assert_eq!(names(&*device), [], "{}", magic.name);
        }

        assert_eq!(names(&*crate::store::open(&disks.test_dir.write_file("small", "x")).unwrap()), []);
    }

    #[test]
    fn trailing_signatures_are_found_at_format_specific_offsets() {
        let (_disks, device) = blank();
        let end = 16 * MIB;
        device.write(end - 4096 + 60, b"\x83\x74\x02\x6b").unwrap();
        device.write(end - 8192, MD_MAGIC).unwrap();
        device.write(end - 65536, MD_MAGIC).unwrap();
        assert_eq!(
            names(&*device),
            [(MD_MEMBER, end - 65536), (MD_MEMBER, end - 8192), ("drbd", end - 4036)]
        );
    }

    #[test]
    fn zfs_labels_count_as_one_signature() {
        let (_disks, device) = blank();
        let uberblocks = [132 << 10, 388 << 10, 16 * MIB - 4096];
        for offset in uberblocks {
            device.write(offset, &ZFS_UBERBLOCK_MAGIC.to_le_bytes()).unwrap();
        }

        assert_eq!(names(&*device), [("zfs_member", 132 << 10)]);
        wipe(&*device, &find(&*device).unwrap()).unwrap();

        let mut last = [1; 8];
        device.read(uberblocks[2], &mut last).unwrap();
        assert_eq!(last, [0; 8]);
    }
}
