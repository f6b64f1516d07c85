//! Bringing a new text to the metadata areas of a group, so that the power may go at any moment.
//!
//! ```text
//!   texts, beside those that count ─▶ flush ─▶ headers that name both ─▶ flush ─▶ headers that name the new one ─▶ flush
//! ```
//!
//! A header is one sector, and until its last write it names the text that was there before, which nothing overwrites. So each area
//! has the old text or the new one, whole, whatever of the writes since the last flush is on the medium. The group has the new one as
//! soon as one area does ([`crate::survey`]). The label is not written at all: there is nothing new to say in it, and a PV without its
//! label is lost.
//!
//! **Removing always fits.** lvm2 refuses a text that is larger than half of the area, also where it became smaller: a full group
//! cannot be emptied. Here a text gives up its remarks first ([`text_for`]): who wrote it and why, which other programs always write. So
//! a group without an LV, a PV or a tag is smaller than the one before, and fits where that one did. Texts of lvm2 before 2.02.178 may
//! be larger than half; a smaller one is taken as long as both have room. From [`FILL_WARNING_PERCENT`] on a warning is due.

use std::sync::Arc;

use thiserror::Error;

use crate::area::{AreaHeader, Place, text_bytes_max};
use crate::label::Area;
use crate::text::Form;
use crate::vg::Made;
use crate::{SECTOR_BYTES, VolumeGroup, checksum};

/// Of the room that an area has for a text, that much may be used before somebody is told.
pub const FILL_WARNING_PERCENT: u64 = 80;
/// Areas that one commit writes.
pub const TARGETS_MAX: usize = 4096;

/// A metadata area that gets the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// The caller's number of the device.
    pub device: usize,
    /// Where it is there.
    pub area: Area,
    /// The text that counts until the new one does.
    pub kept: Option<Place>,
}

/// Why a text is not written.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Refused {
    /// It is too large.
    #[error("the metadata need {bytes} bytes, and a metadata area of {area_bytes} bytes has room for {most}")]
    TooLarge {
        /// The text's.
        bytes: u64,
        /// The area's.
        area_bytes: u64,
        /// What would fit.
        most: u64,
    },
    /// No PV of the group that is there has a metadata area in use.
    #[error("no metadata area is there to write to")]
    NoArea,
    /// There are more than anybody has.
    #[error(
        "{0} metadata areas are in use, and {TARGETS_MAX} can be written; use vgchange --vgmetadatacopies"
    )]
    Areas(usize),
}

/// A write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// Where.
    pub device: usize,
    /// From the start of the device; a multiple of 512.
    pub offset: u64,
    /// Whole sectors.
    pub bytes: Arc<[u8]>,
}

/// How far a commit is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The new texts.
    Texts,
    /// Headers that name both.
    Precommit,
    /// Headers that name the new one.
    Commit,
    /// Nothing is left to do.
    Done,
}

/// See the module. Whoever drives it does the writes of a step, in any order or at a time, flushes each device that they went to, and
/// asks for the next step.
#[derive(Clone, Debug)]
pub struct Commit {
    /// With its NUL, and more of them up to the end of a sector.
    text: Arc<[u8]>,
    targets: Vec<(Target, Place)>,
    phase: Phase,
}

/// How full the fullest of the areas gets with a text of so many bytes, in percent of what fits.
pub fn fill_percent(bytes: u64, targets: &[Target]) -> u64 {
    let percent =
        |target: &Target| (bytes * 100).checked_div(text_bytes_max(target.area.bytes)).unwrap_or(u64::MAX);
    targets.iter().map(percent).max().unwrap_or(0)
}

/// The text of a group for these areas: without remarks where it does not fit otherwise.
pub fn text_for(group: &VolumeGroup, made: &Made, targets: &[Target]) -> String {
    let text = group.print(made, Form::Disk);
    // It ends with a NUL.
    if fill_percent(text.len() as u64 + 1, targets) < 100 {
        text
    } else {
        group.print(&made.brief(), Form::Disk)
    }
}

impl Commit {
    /// Brings `text` to all of `targets`.
    ///
    /// # Errors
    /// It does not fit into one of them, or there is none.
    pub fn new(text: &str, targets: Vec<Target>) -> Result<Commit, Refused> {
        if targets.is_empty() {
            return Err(Refused::NoArea);
        }
        if targets.len() > TARGETS_MAX {
            return Err(Refused::Areas(targets.len()));
        }
        let bytes = text.len() + 1;
        let mut sectors: Arc<[u8]> =
            std::iter::repeat_n(0, bytes.next_multiple_of(SECTOR_BYTES as usize)).collect();
        Arc::make_mut(&mut sectors)[..text.len()].copy_from_slice(text.as_bytes());
        let sum = checksum(&sectors[..bytes]);
        let placed = |target: Target| {
            let place = Place::after(target.kept, &target.area, (bytes as u64, sum));
            let most = text_bytes_max(target.area.bytes);
            let is_smaller = target.kept.is_some_and(|kept| place.bytes < kept.bytes);
            let has_room = place.parts(&target.area).is_ok()
                && !target.kept.is_some_and(|kept| kept.meets(&place, &target.area));
            if (place.bytes <= most || is_smaller) && has_room {
                return Ok((target, place));
            }
            Err(Refused::TooLarge { bytes: place.bytes, area_bytes: target.area.bytes, most })
        };
        let targets = targets.into_iter().map(placed).collect::<Result<_, _>>()?;
        Ok(Commit { text: sectors, targets, phase: Phase::Texts })
    }

    /// How far it is: what the next step begins.
    pub fn phase(&self) -> Phase {
        self.phase
    }

    /// The next writes; all of those before are on their media. Empty when all is done.
    pub fn next_step(&mut self) -> Vec<Write> {
        let phase = self.phase;
        self.phase = match phase {
            Phase::Texts => Phase::Precommit,
            Phase::Precommit => Phase::Commit,
            Phase::Commit | Phase::Done => Phase::Done,
        };
        match phase {
            Phase::Texts => self.texts(),
            Phase::Precommit => self.headers(|kept, new| (kept, Some(new))),
            Phase::Commit => self.headers(|_, new| (Some(new), None)),
            Phase::Done => Vec::new(),
        }
    }

    /// A device did not take a write, or did not flush. Its areas are left as they are, and the commit goes on without them.
    ///
    /// # Errors
    /// No other area is left.
    pub fn lose(&mut self, device: usize) -> Result<(), Refused> {
        self.targets.retain(|(target, _)| target.device != device);
        if self.targets.is_empty() { Err(Refused::NoArea) } else { Ok(()) }
    }

    /// Gives up: the writes after which no header names the new text. `None` where it is too late for that, since some area may have
    /// committed it.
    pub fn revert(mut self) -> Option<Vec<Write>> {
        let phase = std::mem::replace(&mut self.phase, Phase::Done);
        match phase {
            Phase::Texts | Phase::Precommit => Some(Vec::new()),
            Phase::Commit => Some(self.headers(|kept, _| (kept, None))),
            Phase::Done => None,
        }
    }

    fn texts(&self) -> Vec<Write> {
        // Most areas have the text at the same place, and share its bytes.
        let mut shared: Vec<(usize, [Arc<[u8]>; 2])> = Vec::new();
        let mut writes = Vec::new();
        for (target, place) in &self.targets {
            let first = (target.area.bytes - place.offset).min(self.text.len() as u64) as usize;
            let at = shared.iter().position(|(len, _)| *len == first).unwrap_or_else(|| {
                let (start, rest) = self.text.split_at(first);
                shared.push((
                    first,
                    [if rest.is_empty() { self.text.clone() } else { start.into() }, rest.into()],
                ));
                shared.len() - 1
            });
            let offsets = [target.area.offset + place.offset, target.area.offset + SECTOR_BYTES];
            for (offset, bytes) in offsets.into_iter().zip(&shared[at].1) {
                if !bytes.is_empty() {
                    writes.push(Write { device: target.device, offset, bytes: bytes.clone() });
                }
            }
        }
        writes
    }

    fn headers(&self, name: impl Fn(Option<Place>, Place) -> (Option<Place>, Option<Place>)) -> Vec<Write> {
        let write = |&(target, place): &(Target, Place)| {
            let (committed, precommitted) = name(target.kept, place);
            header(&target, AreaHeader { committed, precommitted, is_ignored: false })
        };
        self.targets.iter().map(write).collect()
    }
}

fn header(target: &Target, header: AreaHeader) -> Write {
    let bytes = Arc::new(header.encode(&target.area));
    Write { device: target.device, offset: target.area.offset, bytes }
}

/// Empties metadata areas: of a PV that is new or has left its group, or of all PVs of a group that goes.
///
/// The group is there until the last of its areas is empty.
pub fn wipe(targets: &[Target]) -> Vec<Write> {
    targets.iter().map(|target| header(target, AreaHeader::default())).collect()
}
