//! Tells disks without serial numbers apart by their contents, for LUNs, which have no label of their own.
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::inventory::{Disk, attribute};

/// Labels and superblocks are at the start of a disk, and at the usual start of its first partition.
const AREA_OFFSETS: [u64; 2] = [0, 1 << 20];
const AREA_BYTES: u64 = 128 << 10;
const BLOCK_BYTES: usize = 4096;

/// What a disk looked like at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSample {
    /// Changes at a reboot, and when the disk is plugged in again.
    instance: [Option<String>; 3],
    size_bytes: u64,
    /// The CRC-32C of each block that is not blank.
    blocks: Vec<Option<u32>>,
}

fn instance(disk: &Disk) -> [Option<String>; 3] {
    let sysfs = Path::new("/sys/dev/block").join(&disk.number);
    let sequence = attribute(&sysfs, "diskseq").or_else(|| attribute(&sysfs, "../diskseq"));

    [attribute(Path::new("/proc/sys/kernel/random"), "boot_id"), Some(disk.number.clone()), sequence]
}

impl ContentSample {
    /// `None` if the disk has a serial number, or is unreadable.
    pub(crate) fn take(disk: &Disk) -> Option<ContentSample> {
        if disk.identity.is_unique() {
            return None;
        }

        let file = File::open(&disk.path).ok()?;
        let mut blocks = Vec::new();
        for offset in AREA_OFFSETS {
            let mut area = vec![0; disk.size_bytes.saturating_sub(offset).min(AREA_BYTES) as usize];
            file.read_exact_at(&mut area, offset).ok()?;
            blocks.extend(
                area.chunks(BLOCK_BYTES)
                    .map(|block| (block != [0; BLOCK_BYTES]).then(|| crc32c::crc32c(block))),
            );
        }

        Some(ContentSample { instance: instance(disk), size_bytes: disk.size_bytes, blocks })
    }

    fn common_blocks(&self, other: &ContentSample) -> usize {
        self.blocks.iter().zip(&other.blocks).filter(|(own, other)| own.is_some() && own == other).count()
    }

    fn used_blocks(&self) -> usize {
        self.blocks.iter().flatten().count()
    }

    /// Whether this sample may be from the disk of `other` instead of that of `current`.
    fn may_be_from(&self, other: &ContentSample, current: &ContentSample) -> bool {
        let likeness = |disk: &ContentSample| (self.common_blocks(disk), disk.size_bytes == self.size_bytes);
        let is_tie = likeness(other) == likeness(current) && other.size_bytes == current.size_bytes;

        // A blank disk is not evidence, because a client may have formatted the LUN just before a crash.
        other.used_blocks() > 0
            && (likeness(other) > likeness(current) || is_tie && current.blocks != self.blocks)
    }

    fn lookalike(&self, disk: &Disk, current: &ContentSample) -> Option<String> {
        let is_other =
            |other: &Disk| other.number != disk.number && other.identity.partition == disk.identity.partition;
        let is_alike =
            |other: &Disk| ContentSample::take(other).is_some_and(|other| self.may_be_from(&other, current));

        Disk::all().into_iter().filter(is_other).find(is_alike).map(|other| other.path)
    }

    /// Returns the name of another disk that may be the sampled one, now that `disk` has its name.
    pub(crate) fn swapped_with(&self, disk: &Disk) -> Option<String> {
        if instance(disk) == self.instance {
            return None;
        }

        let blank =
            || ContentSample { instance: instance(disk), size_bytes: disk.size_bytes, blocks: Vec::new() };
        match ContentSample::take(disk) {
            // The administrator has given the disk a serial number.
            None if disk.identity.is_unique() => None,
            current => self.lookalike(disk, &current.unwrap_or_else(blank)),
        }
    }

    /// Returns a new sample if `disk` is certainly the sampled one, and clients have made this sample too weak.
    pub(crate) fn renewed(&self, disk: &Disk) -> Option<ContentSample> {
        let current = (instance(disk) == self.instance)
            .then(|| ContentSample::take(disk))?
            .filter(|current| current != self)?;
        let is_weak = current.size_bytes != self.size_bytes
            || 2 * self.common_blocks(&current) <= current.used_blocks()
            || self.lookalike(disk, &current).is_some();

        is_weak.then_some(current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is a block, and a dot is a blank one.
    fn is_refused(recorded: &str, current: &str, other: &str) -> bool {
        let sample = |text: &str| ContentSample {
            instance: Default::default(),
            size_bytes: text.len() as u64,
            blocks: text.chars().map(|c| (c != '.').then_some(c.into())).collect(),
        };

        sample(recorded).may_be_from(&sample(other), &sample(current))
    }

    #[test]
    fn swapped_disks_are_refused() {
        assert!(is_refused("abc", "xyz", "abc"));
        assert!(is_refused("abc", "xbz", "abd"), "both have the same kind of file system");
        assert!(is_refused("abc", "...", "add"));
        assert!(is_refused("abc", "def", "xyz"), "either may be the disk");
    }

    #[test]
    fn disk_that_clients_have_changed_is_accepted() {
        assert!(!is_refused("abc", "abd", "xbz"));
        assert!(!is_refused("abc", "abc", "abc"), "a clone was added");
        assert!(!is_refused("...", "abc", "..."));
        assert!(!is_refused("abc", "def.", "system"), "it has also grown");
    }
}
