//! Reads a device's label and every copy of a text in its metadata areas.
//!
//! [`DeviceScan`] requests byte ranges until it has seen everything: the first sectors, then each area's header, then the texts that
//! the header points to. Unreadable or corrupt parts are recorded, and do not stop the scan.

use std::ops::Range;
use std::sync::Arc;

use crate::metadata::area::{AreaError, AreaHeader, TextLocation};
use crate::metadata::label::{Area, LABEL_SECTORS_MAX, Label, LabelError};
use crate::metadata::{SECTOR_BYTES, Sector};

/// The result of scanning a device that has a label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundPv {
    /// Its label.
    pub label: Label,
    /// Its metadata areas, in the label's order.
    pub areas: Vec<FoundArea>,
}

/// A scanned metadata area.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundArea {
    /// The area's location.
    pub area: Area,
    /// The area's header.
    pub header: Result<AreaHeader, AreaCorruption>,
    /// The committed text.
    pub committed: Option<Result<TextCopy, AreaCorruption>>,
    /// The text of a commit that is in progress or was interrupted.
    pub precommitted: Option<Result<TextCopy, AreaCorruption>>,
}

/// An intact copy of a text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextCopy {
    /// The text's location.
    pub location: TextLocation,
    /// The text, without its NUL.
    pub text: Arc<str>,
}

/// Why a header or text cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AreaCorruption {
    /// The read failed.
    #[error("the metadata cannot be read")]
    Unreadable,
    /// The data is corrupt.
    #[error(transparent)]
    Corrupt(#[from] AreaError),
}

impl FoundArea {
    /// Returns the text that must stay intact until a new one is committed. That is the committed text or, if it is corrupt, an
    /// intact precommitted one.
    pub fn protected_text(&self) -> Option<&TextCopy> {
        let is_intact =
            |copy: &'_ Option<Result<TextCopy, AreaCorruption>>| copy.as_ref().is_some_and(Result::is_ok);
        let copy = match &self.committed {
            Some(Ok(copy)) => return Some(copy),
            Some(Err(_)) if is_intact(&self.precommitted) => &self.precommitted,
            _ => return None,
        };

        copy.as_ref().and_then(|copy| copy.as_ref().ok())
    }
}

/// Converts a text to UTF-8. It tries plain validation first, which is much faster than lossy conversion. Invalid bytes are rare,
/// because only a command line or a device name can contain them.
fn to_utf8_lossy(text: &[u8]) -> Arc<str> {
    str::from_utf8(text).map_or_else(|_| String::from_utf8_lossy(text).into(), Arc::from)
}

/// What is read next.
#[derive(Clone, Debug)]
enum NextRead {
    Label,
    Header(usize),
    /// A text: the area's index, whether the text is the committed one, its location, and the bytes read so far.
    Text(usize, bool, TextLocation, Vec<u8>),
    Done,
}

/// The state machine that scans one device.
#[derive(Clone, Debug)]
pub struct DeviceScan {
    next_read: NextRead,
    result: Result<FoundPv, LabelError>,
}

impl Default for DeviceScan {
    fn default() -> DeviceScan {
        DeviceScan { next_read: NextRead::Label, result: Err(LabelError::NotFound) }
    }
}

impl DeviceScan {
    /// Returns the next byte range to read, or `None` when the scan is complete.
    pub fn next_range(&self) -> Option<Range<u64>> {
        let areas = self.result.as_ref().map_or(&[][..], |found| &found.areas);
        match &self.next_read {
            NextRead::Label => Some(0..LABEL_SECTORS_MAX * SECTOR_BYTES),
            NextRead::Header(area_index) => {
                areas.get(*area_index).map(|found| found.area.offset..found.area.offset + SECTOR_BYTES)
            }
            NextRead::Text(area_index, _, location, read) => {
                let [first, second] = location.byte_ranges(&areas.get(*area_index)?.area).ok()?;
                Some(if read.is_empty() { first } else { second })
            }
            NextRead::Done => None,
        }
    }

    /// Supplies the requested bytes, or `None` if the read failed.
    pub fn read(&mut self, bytes: Option<&[u8]>) {
        match (std::mem::replace(&mut self.next_read, NextRead::Done), &mut self.result) {
            (NextRead::Label, _) => {
                self.result = Label::find(bytes.unwrap_or_default()).map(|label| {
                    let area = |&area| FoundArea {
                        area,
                        header: Err(AreaCorruption::Unreadable),
                        committed: None,
                        precommitted: None,
                    };
                    FoundPv { areas: label.metadata.iter().map(area).collect(), label }
                });
                self.next_read = NextRead::Header(0);
            }
            (NextRead::Header(area_index), Ok(found)) => {
                let Some(area) = found.areas.get_mut(area_index) else { return };
                let sector =
                    bytes.and_then(|bytes| <&Sector>::try_from(bytes).ok()).ok_or(AreaCorruption::Unreadable);
                area.header = sector.and_then(|sector| Ok(AreaHeader::decode(sector, &area.area)?));
                self.request_metadata_text(area_index, true);
            }
            (NextRead::Text(area_index, is_committed, location, mut partial_text), Ok(found)) => {
                let Some(area) = found.areas.get_mut(area_index) else { return };
                let mut text = bytes.unwrap_or_default();
                if !partial_text.is_empty() || (text.len() as u64) < location.bytes {
                    partial_text.extend_from_slice(text);
                    text = &partial_text;
                }

                let is_complete = text.len() as u64 == location.bytes;
                if bytes.is_some_and(|bytes| !bytes.is_empty()) && !is_complete {
                    self.next_read = NextRead::Text(area_index, is_committed, location, partial_text);
                    return;
                }

                let checked = if is_complete {
                    location.check(text).map_err(AreaCorruption::from)
                } else {
                    Err(AreaCorruption::Unreadable)
                };

                let copy = checked.map(|text| TextCopy { location, text: to_utf8_lossy(text) });
                let slot = if is_committed { &mut area.committed } else { &mut area.precommitted };
                *slot = Some(copy);
                self.request_next_read(area_index, is_committed);
            }
            (_, Err(_)) | (NextRead::Done, _) => {}
        }
    }

    /// Requests a text of an area, or moves on if there is none or its location is invalid.
    fn request_metadata_text(&mut self, area_index: usize, is_committed: bool) {
        let Ok(found) = &mut self.result else { return };
        let Some(area) = found.areas.get_mut(area_index) else { return };
        let header = area.header.as_ref().ok().copied().unwrap_or_default();
        let location = if is_committed { header.committed } else { header.precommitted };
        let Some(location) = location else { return self.request_next_read(area_index, is_committed) };

        match location.byte_ranges(&area.area) {
            Ok(_) => self.next_read = NextRead::Text(area_index, is_committed, location, Vec::new()),
            Err(error) => {
                let slot = if is_committed { &mut area.committed } else { &mut area.precommitted };
                *slot = Some(Err(error.into()));
                self.request_next_read(area_index, is_committed);
            }
        }
    }

    fn request_next_read(&mut self, area_index: usize, was_committed: bool) {
        if was_committed {
            self.request_metadata_text(area_index, false);
        } else {
            self.next_read = NextRead::Header(area_index + 1);
        }
    }

    /// Returns the result of the scan.
    ///
    /// # Errors
    /// The device is not a PV.
    pub fn finish(self) -> Result<FoundPv, LabelError> {
        self.result
    }
}
