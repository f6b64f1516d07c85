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
/// A disk is accepted if more than this share of its sample is unchanged.
const ACCEPTED_PERCENT: usize = 50;
/// A sample is renewed earlier, so that the last writes before a crash do not get the disk refused.
const RENEWAL_PERCENT: usize = 75;

/// A disk is not the sampled one, or may not be.
pub(crate) struct OtherDisk {
    /// The name of a disk that may be.
    pub lookalike: Option<String>,
}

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

    /// Whether more than `percent` of the used blocks are unchanged in `current`.
    fn resembles(&self, current: &ContentSample, percent: usize) -> bool {
        let used = self.used_blocks().max(current.used_blocks());

        used == 0 || 100 * self.common_blocks(current) > percent * used
    }

    /// Whether this sample may be from the disk of `other` instead of that of `current`.
    fn may_be_from(&self, other: &ContentSample, current: &ContentSample) -> bool {
        let likeness = |disk: &ContentSample| (self.common_blocks(disk), disk.size_bytes == self.size_bytes);

        current.blocks != self.blocks
            && self.resembles(other, ACCEPTED_PERCENT)
            && likeness(other) >= likeness(current)
    }

    /// Whether `current` is not from this sample's disk, or fits the sample of another LUN better.
    fn rules_out(&self, current: &ContentSample, other_luns: &[&ContentSample]) -> bool {
        let fits_better = |other: &&ContentSample| other.common_blocks(current) > self.common_blocks(current);

        !self.resembles(current, ACCEPTED_PERCENT) || other_luns.iter().any(fits_better)
    }

    fn lookalike(&self, disk: &Disk, current: &ContentSample) -> Option<String> {
        let is_other =
            |other: &Disk| other.number != disk.number && other.identity.partition == disk.identity.partition;
        let is_alike =
            |other: &Disk| ContentSample::take(other).is_some_and(|other| self.may_be_from(&other, current));

        Disk::all().into_iter().filter(is_other).find(is_alike).map(|other| other.path)
    }

    /// Whether `other` could be this sample's disk just as well as `current`. Blank disks have nothing to lose in a swap.
    fn has_twin(&self, other: &ContentSample, current: &ContentSample) -> bool {
        current.used_blocks() > 0 && other.blocks == current.blocks && other.size_bytes == self.size_bytes
    }

    /// Checks that `disk`, which now has the name of the sampled disk, is that disk. `other_luns` has their paths and samples.
    pub(crate) fn verify(&self, disk: &Disk, other_luns: &[(&str, &ContentSample)]) -> Result<(), OtherDisk> {
        // The administrator may have given the disk a serial number.
        if instance(disk) == self.instance || disk.identity.is_unique() {
            return Ok(());
        }

        let current = ContentSample::take(disk).ok_or(OtherDisk { lookalike: None })?;
        let is_twin = |other: &Disk| {
            other.number != disk.number
                && other.identity.partition == disk.identity.partition
                && ContentSample::take(other).is_some_and(|other| self.has_twin(&other, &current))
        };
        let twin =
            || other_luns.iter().filter_map(|(path, _)| Disk::at(path)).find(is_twin).map(|other| other.path);

        let lookalike = self.lookalike(disk, &current).or_else(twin);
        let other_samples = Vec::from_iter(other_luns.iter().map(|(_, sample)| *sample));

        if lookalike.is_some() || self.rules_out(&current, &other_samples) {
            return Err(OtherDisk { lookalike });
        }
        Ok(())
    }

    /// Returns a new sample if `disk` is certainly the sampled one, and has changed. Unless the sample `is_final`, small changes
    /// are ignored, to save writes.
    pub(crate) fn renewed(&self, disk: &Disk, is_final: bool) -> Option<ContentSample> {
        let current = (instance(disk) == self.instance)
            .then(|| ContentSample::take(disk))?
            .filter(|current| current != self)?;
        let is_due = is_final
            || current.size_bytes != self.size_bytes
            || !self.resembles(&current, RENEWAL_PERCENT)
            || self.lookalike(disk, &current).is_some();

        is_due.then_some(current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is a block, and a dot is a blank one.
    fn sample(text: &str) -> ContentSample {
        ContentSample {
            instance: Default::default(),
            size_bytes: text.len() as u64,
            blocks: text.chars().map(|c| (c != '.').then_some(c.into())).collect(),
        }
    }

    fn is_refused(recorded: &str, current: &str, other_disk: &str) -> bool {
        let recorded = sample(recorded);

        recorded.rules_out(&sample(current), &[])
            || recorded.may_be_from(&sample(other_disk), &sample(current))
    }

    #[test]
    fn swapped_disks_are_refused() {
        assert!(is_refused("abc", "xyz", "abc"));
        assert!(is_refused("abcd", "xbcd", "abcd"), "both have the same kind of file system");
        assert!(is_refused("abc", "...", "add"));
        assert!(is_refused("...", "abc", "..."), "the client of a blank LUN would format the other disk");
        assert!(is_refused("abcd", "xbcd", "ybcd"), "either may be the disk");
    }

    #[test]
    fn no_disk_takes_the_place_of_a_missing_one() {
        assert!(is_refused("abc", "def", "xyz"));
        assert!(sample("abcd").rules_out(&sample("xbcd"), &[&sample("xbcd")]));
    }

    #[test]
    fn disk_that_clients_have_changed_is_accepted() {
        assert!(!is_refused("abc", "abd", "xbz"));
        assert!(!is_refused("abc", "abc", "abc"), "a clone was added");
        assert!(!is_refused("abc", "abd.", "xyz"), "it has also grown");
        assert!(!is_refused("...", "...", "abc"));
    }

    #[test]
    fn luns_on_identical_disks_are_ambiguous() {
        let has_twin = |own: &str, other: &str| sample(own).has_twin(&sample(other), &sample(own));

        assert!(has_twin("abc", "abc"));
        assert!(!has_twin("abc", "abd"));
        assert!(!has_twin("...", "..."));
    }
}
