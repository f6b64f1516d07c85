//! What a device has: its label, and every copy of a text in its metadata areas.
//!
//! [`Scan`] says which bytes it wants, until it has seen all: the first sectors, then the header of each area, then the texts that it
//! names. What cannot be read or is damaged is noted, and does not keep the rest from being found.

use std::ops::Range;
use std::sync::Arc;

use crate::area::{AreaError, AreaHeader, Place};
use crate::label::{Area, LABEL_SECTORS_MAX, Label, LabelError};
use crate::{SECTOR_BYTES, Sector};

/// A device with a label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundPv {
    /// Its label.
    pub label: Label,
    /// Its metadata areas, in the label's order.
    pub areas: Vec<FoundArea>,
}

/// A metadata area, and what is in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundArea {
    /// Where it is.
    pub area: Area,
    /// What it says of itself.
    pub header: Result<AreaHeader, Damage>,
    /// The text that counts.
    pub committed: Option<Result<Copy, Damage>>,
    /// One of a commit that goes on, or did not end.
    pub precommitted: Option<Result<Copy, Damage>>,
}

/// A text that was found whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Copy {
    /// Where it is.
    pub place: Place,
    /// Without its NUL.
    pub text: Arc<str>,
}

/// Why something cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The device gave no bytes.
    #[error("cannot be read")]
    Unreadable,
    /// They are not what they should be.
    #[error(transparent)]
    Wrong(#[from] AreaError),
}

impl FoundArea {
    /// The text that this area has to keep until another one is there: the committed one. Where that is damaged, a precommitted one
    /// stands in for it.
    pub fn kept(&self) -> Option<&Copy> {
        let whole = |copy: &'_ Option<Result<Copy, Damage>>| copy.as_ref().is_some_and(Result::is_ok);
        let copy = match &self.committed {
            Some(Ok(copy)) => return Some(copy),
            Some(Err(_)) if whole(&self.precommitted) => &self.precommitted,
            _ => return None,
        };
        copy.as_ref().and_then(|copy| copy.as_ref().ok())
    }
}

/// Only a command line or the name of a device can have bytes that are no UTF-8. To look for them is much faster than to replace them.
fn letters(text: &[u8]) -> Arc<str> {
    str::from_utf8(text).map_or_else(|_| String::from_utf8_lossy(text).into(), Arc::from)
}

/// What is read next.
#[derive(Clone, Debug)]
enum Want {
    Label,
    Header(usize),
    /// Of an area, the committed text or the other one, with what was read of it.
    Text(usize, bool, Place, Vec<u8>),
    Nothing,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Scan {
    want: Want,
    found: Result<FoundPv, LabelError>,
}

impl Default for Scan {
    fn default() -> Scan {
        Scan { want: Want::Label, found: Err(LabelError::None) }
    }
}

impl Scan {
    /// The bytes that are wanted; after the last ones, `None`.
    pub fn wanted(&self) -> Option<Range<u64>> {
        let areas = self.found.as_ref().map_or(&[][..], |found| &found.areas);
        match &self.want {
            Want::Label => Some(0..LABEL_SECTORS_MAX * SECTOR_BYTES),
            Want::Header(at) => {
                areas.get(*at).map(|found| found.area.offset..found.area.offset + SECTOR_BYTES)
            }
            Want::Text(at, _, place, read) => {
                let [first, second] = place.parts(&areas.get(*at)?.area).ok()?;
                Some(if read.is_empty() { first } else { second })
            }
            Want::Nothing => None,
        }
    }

    /// Takes the bytes that were wanted, or `None` where the device did not give them.
    pub fn read(&mut self, bytes: Option<&[u8]>) {
        match (std::mem::replace(&mut self.want, Want::Nothing), &mut self.found) {
            (Want::Label, _) => {
                self.found = Label::find(bytes.unwrap_or_default()).map(|label| {
                    let area = |&area| FoundArea {
                        area,
                        header: Err(Damage::Unreadable),
                        committed: None,
                        precommitted: None,
                    };
                    FoundPv { areas: label.metadata.iter().map(area).collect(), label }
                });
                self.want = Want::Header(0);
            }
            (Want::Header(at), Ok(found)) => {
                let Some(area) = found.areas.get_mut(at) else { return };
                let sector =
                    bytes.and_then(|bytes| <&Sector>::try_from(bytes).ok()).ok_or(Damage::Unreadable);
                area.header = sector.and_then(|sector| Ok(AreaHeader::decode(sector, &area.area)?));
                self.want_text(at, true);
            }
            (Want::Text(at, is_committed, place, mut before), Ok(found)) => {
                let Some(area) = found.areas.get_mut(at) else { return };
                let mut text = bytes.unwrap_or_default();
                if !before.is_empty() || (text.len() as u64) < place.bytes {
                    before.extend_from_slice(text);
                    text = &before;
                }
                let is_whole = text.len() as u64 == place.bytes;
                if bytes.is_some_and(|bytes| !bytes.is_empty()) && !is_whole {
                    self.want = Want::Text(at, is_committed, place, before);
                    return;
                }
                let checked =
                    if is_whole { place.check(text).map_err(Damage::from) } else { Err(Damage::Unreadable) };
                let copy = checked.map(|text| Copy { place, text: letters(text) });
                let slot = if is_committed { &mut area.committed } else { &mut area.precommitted };
                *slot = Some(copy);
                self.want_next(at, is_committed);
            }
            (_, Err(_)) | (Want::Nothing, _) => {}
        }
    }

    /// Goes on with a text of an area, or with what follows where there is none or nothing can be there.
    fn want_text(&mut self, at: usize, is_committed: bool) {
        let Ok(found) = &mut self.found else { return };
        let Some(area) = found.areas.get_mut(at) else { return };
        let header = area.header.as_ref().ok().copied().unwrap_or_default();
        let place = if is_committed { header.committed } else { header.precommitted };
        let Some(place) = place else { return self.want_next(at, is_committed) };
        match place.parts(&area.area) {
            Ok(_) => self.want = Want::Text(at, is_committed, place, Vec::new()),
            Err(error) => {
                let slot = if is_committed { &mut area.committed } else { &mut area.precommitted };
                *slot = Some(Err(error.into()));
                self.want_next(at, is_committed);
            }
        }
    }

    fn want_next(&mut self, at: usize, was_committed: bool) {
        if was_committed { self.want_text(at, false) } else { self.want = Want::Header(at + 1) }
    }

    /// What was found.
    ///
    /// # Errors
    /// The device is no PV.
    pub fn finish(self) -> Result<FoundPv, LabelError> {
        self.found
    }
}
