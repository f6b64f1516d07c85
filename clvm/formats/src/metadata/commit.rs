//! Writes new metadata to all metadata areas of a VG, safely against a power failure at any point.
//!
//! ```text
//!   new texts, after the committed ones ─▶ flush ─▶ headers point to both ─▶ flush ─▶ headers point to the new text ─▶ flush
//! ```
//!
//! A header is one sector. Until the last step, it points to the old text, which is never overwritten. Each area therefore holds a
//! complete old or new text, no matter which of the unflushed writes reached stable storage. The change takes effect as soon as one
//! area has the new text ([`crate::metadata::assemble`]). A commit never writes the label, because nothing in the label changes and a PV without
//! its label is lost.
//!
//! **A removal always fits.** lvm2 refuses a text that is larger than half of the area even if the text has shrunk, so lvm2 cannot
//! empty a full VG. Other programs always write the creator information (who wrote the text and why), but [`text_for`] omits it if
//! space is short. After the removal of an LV, PV or tag, the new text is therefore smaller than the old text, and fits wherever the
//! old text did.
//!
//! A text written by lvm2 before 2.02.178 may be larger than half of the area. A smaller text may replace such a text as long as both
//! fit in the area. Callers warn the user once an area is [`FILL_WARNING_PERCENT`] percent full.

use std::sync::Arc;

use thiserror::Error;

use crate::metadata::area::{AreaHeader, TextLocation, text_bytes_max};
use crate::metadata::label::Area;
use crate::metadata::text::TextFormat;
use crate::metadata::vg::CreationInfo;
use crate::metadata::{SECTOR_BYTES, VolumeGroup, checksum};

/// The percentage of an area's text capacity at which the user is warned.
pub const FILL_WARNING_PERCENT: u64 = 80;
/// The maximum number of areas that one commit writes.
pub const TARGETS_MAX: usize = 4096;

/// A metadata area to write to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitTarget {
    /// The caller's index of the device.
    pub device: usize,
    /// The area's location on the device.
    pub area: Area,
    /// The old text, which must stay intact until the new one is committed.
    pub protected_text: Option<TextLocation>,
}

/// Why a text cannot be committed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum CommitPlanError {
    /// The text is too large.
    #[error(
        "metadata too large: it needs {bytes} bytes, but a metadata area of {area_bytes} bytes holds at most {max_bytes}"
    )]
    TooLarge {
        /// The size of the text.
        bytes: u64,
        /// The size of the area.
        area_bytes: u64,
        /// The largest text that would fit.
        max_bytes: u64,
    },
    /// None of the VG's present PVs has a metadata area in use.
    #[error("no metadata area to write to")]
    NoArea,
    /// There are more areas than are supported.
    #[error(
        "too many metadata areas: {0} are in use, but at most {TARGETS_MAX} can be written; use vgchange --vgmetadatacopies"
    )]
    Areas(usize),
}

/// A write for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetadataWrite {
    /// The index of the device.
    pub device: usize,
    /// The offset on the device, a multiple of 512.
    pub offset: u64,
    /// The data, in whole sectors.
    pub bytes: Arc<[u8]>,
}

/// The phases of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommitPhase {
    /// Write the new texts.
    Texts,
    /// Write headers that point to both texts.
    Precommit,
    /// Write headers that point only to the new text.
    Commit,
    /// Nothing is left to do.
    Done,
}

/// The state machine of a commit. The caller performs the writes of a step in any order or concurrently, flushes each device that
/// it wrote to, and then requests the next step.
#[derive(Clone, Debug)]
pub struct MetadataCommit {
    /// The new text, with its NUL and padded with NULs to a sector boundary.
    text: Arc<[u8]>,
    targets: Vec<(CommitTarget, TextLocation)>,
    phase: CommitPhase,
}

/// Returns how full a text of `bytes` would make the smallest area, as a percentage of its capacity.
pub fn fill_percent(bytes: u64, targets: &[CommitTarget]) -> u64 {
    let percent = |target: &CommitTarget| {
        (bytes * 100).checked_div(text_bytes_max(target.area.bytes)).unwrap_or(u64::MAX)
    };
    targets.iter().map(percent).max().unwrap_or(0)
}

/// Formats a VG's metadata for these areas. If the text would not fit, all creator information except the time is omitted.
pub fn text_for(group: &VolumeGroup, creation_info: &CreationInfo, targets: &[CommitTarget]) -> String {
    let text = group.print(creation_info, TextFormat::Disk);
    // Add one for the trailing NUL.
    if fill_percent(text.len() as u64 + 1, targets) < 100 {
        text
    } else {
        group.print(&creation_info.time_only(), TextFormat::Disk)
    }
}

impl MetadataCommit {
    /// Plans the commit of `text` to all `targets`.
    ///
    /// # Errors
    /// The text does not fit in one of the areas, or there are no areas.
    pub fn new(text: &str, targets: Vec<CommitTarget>) -> Result<MetadataCommit, CommitPlanError> {
        if targets.is_empty() {
            return Err(CommitPlanError::NoArea);
        }
        if targets.len() > TARGETS_MAX {
            return Err(CommitPlanError::Areas(targets.len()));
        }

        let bytes = text.len() + 1;
        let mut sectors: Arc<[u8]> =
            std::iter::repeat_n(0, bytes.next_multiple_of(SECTOR_BYTES as usize)).collect();
        Arc::make_mut(&mut sectors)[..text.len()].copy_from_slice(text.as_bytes());

        let sum = checksum(&sectors[..bytes]);
        let placed = |target: CommitTarget| {
            let location = TextLocation::after(target.protected_text, &target.area, (bytes as u64, sum));
            let max_bytes = text_bytes_max(target.area.bytes);
            let is_smaller = target.protected_text.is_some_and(|previous| location.bytes < previous.bytes);

            let fits = location.byte_ranges(&target.area).is_ok()
                && !target
                    .protected_text
                    .is_some_and(|previous| previous.shares_sector_with(&location, &target.area));
            if (location.bytes <= max_bytes || is_smaller) && fits {
                return Ok((target, location));
            }

            Err(CommitPlanError::TooLarge { bytes: location.bytes, area_bytes: target.area.bytes, max_bytes })
        };

        let targets = targets.into_iter().map(placed).collect::<Result<_, _>>()?;
        Ok(MetadataCommit { text: sectors, targets, phase: CommitPhase::Texts })
    }

    /// Returns the phase that the next step will start.
    pub fn phase(&self) -> CommitPhase {
        self.phase
    }

    /// Returns the next writes, or none if the commit is complete. All earlier writes must be on stable storage.
    pub fn next_step(&mut self) -> Vec<MetadataWrite> {
        let phase = self.phase;
        self.phase = match phase {
            CommitPhase::Texts => CommitPhase::Precommit,
            CommitPhase::Precommit => CommitPhase::Commit,
            CommitPhase::Commit | CommitPhase::Done => CommitPhase::Done,
        };

        match phase {
            CommitPhase::Texts => self.texts(),
            CommitPhase::Precommit => self.headers(|previous, new| (previous, Some(new))),
            CommitPhase::Commit => self.headers(|_, new| (Some(new), None)),
            CommitPhase::Done => Vec::new(),
        }
    }

    /// Drops a device whose write or flush failed. The commit continues without its areas, which are left as they are.
    ///
    /// # Errors
    /// No other area remains.
    pub fn drop_device(&mut self, device: usize) -> Result<(), CommitPlanError> {
        self.targets.retain(|(target, _)| target.device != device);
        if self.targets.is_empty() { Err(CommitPlanError::NoArea) } else { Ok(()) }
    }

    fn texts(&self) -> Vec<MetadataWrite> {
        // Most areas have the text at the same offset, so their writes share one buffer.
        let mut shared: Vec<(usize, [Arc<[u8]>; 2])> = Vec::new();
        let mut writes = Vec::new();

        for (target, location) in &self.targets {
            let first = (target.area.bytes - location.offset).min(self.text.len() as u64) as usize;
            let at = shared.iter().position(|(len, _)| *len == first).unwrap_or_else(|| {
                let (start, rest) = self.text.split_at(first);
                shared.push((
                    first,
                    [if rest.is_empty() { self.text.clone() } else { start.into() }, rest.into()],
                ));

                shared.len() - 1
            });

            let offsets = [target.area.offset + location.offset, target.area.offset + SECTOR_BYTES];
            for (offset, bytes) in offsets.into_iter().zip(&shared[at].1) {
                if !bytes.is_empty() {
                    writes.push(MetadataWrite { device: target.device, offset, bytes: bytes.clone() });
                }
            }
        }

        writes
    }

    fn headers(
        &self,
        select_slots: impl Fn(Option<TextLocation>, TextLocation) -> (Option<TextLocation>, Option<TextLocation>),
    ) -> Vec<MetadataWrite> {
        let write = |&(target, location): &(CommitTarget, TextLocation)| {
            let (committed, precommitted) = select_slots(target.protected_text, location);
            header(&target, AreaHeader { committed, precommitted, is_ignored: false })
        };
        self.targets.iter().map(write).collect()
    }
}

fn header(target: &CommitTarget, header: AreaHeader) -> MetadataWrite {
    let bytes = Arc::new(header.encode(&target.area));
    MetadataWrite { device: target.device, offset: target.area.offset, bytes }
}

/// Returns the writes that wipe these metadata areas. Use it for a new PV, for a PV that has left its VG, and for all PVs of a
/// removed VG.
///
/// The VG exists until the last of its areas is empty.
pub fn wipe(targets: &[CommitTarget]) -> Vec<MetadataWrite> {
    targets.iter().map(|target| header(target, AreaHeader::default())).collect()
}
