//! Tells disks without serial numbers, or with equal ones, apart by their contents, for LUNs, which have no label of their own.
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::disks::bounded_read::read_within;
use crate::disks::contents::{DataSearch, RawDisk};
use crate::disks::inventory::{Disk, attribute};

/// Labels and superblocks are at the start of a disk, and at the usual start of its first partition.
const AREA_OFFSETS: [u64; 2] = [0, 1 << 20];
const AREA_BYTES: u64 = 128 << 10;
const BLOCK_BYTES: usize = 4096;
/// How long a disk that is blank in those areas is searched for data elsewhere.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for a hard disk to spin up.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// A disk is accepted if more than this share of its sample is unchanged.
const ACCEPTED_PERCENT: usize = 50;
/// A sample is renewed earlier, so that the last writes before a crash do not get the disk refused.
const RENEWAL_PERCENT: usize = 75;

/// A disk is not the sampled one, or may not be.
pub(crate) struct OtherDisk {
    /// The name of a disk that may be.
    pub lookalike: Option<String>,
}

/// The LUNs whose disks could be taken for a sampled one.
pub(crate) struct OtherLuns<'a> {
    pub disks: Vec<&'a Disk>,
    pub samples: Vec<&'a ContentSample>,
}

/// What a disk holds after its start, if that is blank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Remainder {
    /// The sample includes the area at this offset.
    DataAt(u64),
    /// A search has found nothing. It is worth repeating once the kernel's count of written sectors has changed.
    NothingFound { is_complete: bool, written_sectors: Option<u64> },
}

/// What a disk looked like at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSample {
    /// Changes at a reboot, and when the disk is plugged in again.
    instance: [Option<String>; 3],
    size_bytes: u64,
    /// The CRC-32C of each block that is not blank.
    blocks: Vec<Option<u32>>,
    /// Release 0.4 omits it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    remainder: Option<Remainder>,
}

fn written_sectors(disk: &Disk) -> Option<u64> {
    attribute(&Path::new("/sys/dev/block").join(&disk.number), "stat")?.split(' ').nth(6)?.parse().ok()
}

fn read_area(file: &File, size_bytes: u64, offset: u64) -> Option<Vec<Option<u32>>> {
    let mut area = vec![0; size_bytes.saturating_sub(offset).min(AREA_BYTES) as usize];
    file.read_exact_at(&mut area, offset).ok()?;

    Some(
        area.chunks(BLOCK_BYTES)
            .map(|block| (!base::bytes::is_zero(block)).then(|| crc32c::crc32c(block)))
            .collect(),
    )
}

fn instance(disk: &Disk) -> [Option<String>; 3] {
    let sysfs = Path::new("/sys/dev/block").join(&disk.number);
    let sequence = attribute(&sysfs, "diskseq").or_else(|| attribute(&sysfs, "../diskseq"));

    [attribute(Path::new("/proc/sys/kernel/random"), "boot_id"), Some(disk.number.clone()), sequence]
}

impl ContentSample {
    /// Reads the start of a disk, and the area at `offset`. `None` if the disk is unreadable or hangs.
    fn read(disk: &Disk, offset: Option<u64>) -> Option<ContentSample> {
        let (path, size_bytes) = (disk.path.clone(), disk.size_bytes);
        let blocks = read_within(&disk.path, READ_TIMEOUT, move || {
            let file = File::open(path).ok()?;
            let areas =
                AREA_OFFSETS.into_iter().chain(offset).map(|offset| read_area(&file, size_bytes, offset));

            areas.collect::<Option<Vec<_>>>().map(|areas| areas.concat())
        })?;

        Some(ContentSample {
            instance: instance(disk),
            size_bytes: disk.size_bytes,
            blocks,
            remainder: offset.map(Remainder::DataAt),
        })
    }

    /// Samples a disk where it has data.
    pub(crate) fn take(disk: &Disk) -> Option<ContentSample> {
        let start = ContentSample::read(disk, None)?;
        if start.used_blocks() > 0 {
            return Some(start);
        }

        let written_sectors = written_sectors(disk);
        let path = disk.path.clone();
        let search = move || RawDisk::inspect(&path).ok()?.find_data(SEARCH_TIMEOUT).ok();

        match read_within(&disk.path, READ_TIMEOUT, search)? {
            DataSearch::Found(offset) => ContentSample::read(disk, Some(offset)),
            search => {
                let is_complete = search == DataSearch::Blank;
                Some(ContentSample {
                    remainder: Some(Remainder::NothingFound { is_complete, written_sectors }),
                    ..start
                })
            }
        }
    }

    /// Samples a disk so that the result can be compared with this sample.
    fn take_alike(&self, disk: &Disk) -> Option<ContentSample> {
        match self.remainder {
            None => ContentSample::read(disk, None),
            Some(Remainder::DataAt(offset)) => ContentSample::read(disk, Some(offset)),
            Some(Remainder::NothingFound { .. }) => ContentSample::take(disk),
        }
    }

    fn is_entirely_blank(&self) -> bool {
        matches!(self.remainder, Some(Remainder::NothingFound { is_complete: true, .. }))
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
        if current.blocks == self.blocks {
            return None;
        }

        let is_alike = |other: &Disk| {
            let has_same_serial = other.identity.matches(&disk.identity);
            let is_candidate = other.number != disk.number
                && other.identity.partition == disk.identity.partition
                && (has_same_serial || !other.identity.is_unique() && !disk.identity.is_unique());
            // The same serial number and the same contents are those of a second path to the disk.
            let fits = |other: ContentSample| {
                self.may_be_from(&other, current) && !(has_same_serial && other.blocks == current.blocks)
            };

            is_candidate && self.take_alike(other).is_some_and(fits)
        };

        Disk::all().into_iter().find(is_alike).map(|other| other.path)
    }

    /// Whether `other` could be this sample's disk just as well as `current`. Entirely blank disks have nothing to lose in a swap.
    fn has_twin(&self, other: &ContentSample, current: &ContentSample) -> bool {
        other.blocks == current.blocks
            && other.size_bytes == self.size_bytes
            && !(other.is_entirely_blank() && current.is_entirely_blank())
    }

    /// Checks that `disk`, which now has the name of the sampled disk, is that disk.
    pub(crate) fn verify(
        &self,
        disk: &Disk,
        is_in_same_slot: bool,
        other_luns: &OtherLuns<'_>,
    ) -> Result<(), OtherDisk> {
        if instance(disk) == self.instance {
            return Ok(());
        }

        let current = self.take_alike(disk).ok_or(OtherDisk { lookalike: None })?;
        let is_blank = current.used_blocks() == 0;
        let is_twin = |other: &&&Disk| {
            let Some(theirs) =
                self.take_alike(other).filter(|_| other.identity.partition == disk.identity.partition)
            else {
                return false;
            };
            // Release 0.4 has not searched for data, so any data makes the two disks ambiguous.
            let are_both_blank = || {
                [disk, **other]
                    .iter()
                    .all(|disk| ContentSample::take(disk).is_some_and(|all| all.is_entirely_blank()))
            };

            self.has_twin(&theirs, &current) && !(is_blank && self.remainder.is_none() && are_both_blank())
        };
        // If the contents say nothing, the slot decides.
        let twin = || {
            other_luns
                .disks
                .iter()
                .filter(|_| !(is_blank && is_in_same_slot))
                .find(is_twin)
                .map(|other| other.path.clone())
        };

        let lookalike = self.lookalike(disk, &current).or_else(twin);
        if lookalike.is_some() || self.rules_out(&current, &other_luns.samples) {
            return Err(OtherDisk { lookalike });
        }
        Ok(())
    }

    /// Returns a new sample if `disk` is certainly the sampled one, and has changed. Unless the sample `is_final`, small changes
    /// are ignored, to save writes.
    pub(crate) fn renewed(&self, disk: &Disk, is_final: bool) -> Option<ContentSample> {
        let is_unwritten = matches!(self.remainder, Some(Remainder::NothingFound { written_sectors: known @ Some(_), .. }) if known == written_sectors(disk));
        if instance(disk) != self.instance || is_unwritten && !is_final {
            return None;
        }

        // Clients may have zeroed the sampled areas.
        let current = self.take_alike(disk).filter(|current| current != self)?;
        if current.used_blocks() == 0 && !matches!(current.remainder, Some(Remainder::NothingFound { .. })) {
            return ContentSample::take(disk);
        }

        let is_due = is_final
            || current.size_bytes != self.size_bytes
            || current.remainder != self.remainder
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
            remainder: None,
        }
    }

    #[test]
    fn disks_with_blank_starts_are_told_apart_by_their_data() {
        let files = [0, 1, 2, 3].map(|_| tempfile::NamedTempFile::new().unwrap());
        let [ann, bob, blank, other_blank] = [0, 1, 2, 3].map(|index: usize| {
            let file = &files[index];
            file.as_file().set_len(16 << 20).unwrap();
            if index < 2 {
                file.as_file().write_all_at(&[1 + index as u8], (5 << 20) + 12345).unwrap();
            }

            let path = file.path().to_str().unwrap().to_owned();
            Disk { path, number: index.to_string(), size_bytes: 16 << 20, ..Disk::default() }
        });
        let is_accepted = |recorded: &Disk, current: &Disk, other: &Disk| {
            let before_reboot =
                ContentSample { instance: Default::default(), ..ContentSample::take(recorded).unwrap() };
            before_reboot
                .verify(current, false, &OtherLuns { disks: vec![other], samples: Vec::new() })
                .is_ok()
        };

        assert!(is_accepted(&ann, &ann, &bob) && is_accepted(&blank, &other_blank, &blank));
        assert!(
            !is_accepted(&ann, &bob, &ann)
                && !is_accepted(&ann, &blank, &ann)
                && !is_accepted(&blank, &bob, &blank)
        );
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
        assert!(has_twin("...", "..."), "they may have data elsewhere");
    }
}
