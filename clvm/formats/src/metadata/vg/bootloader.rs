//! The bootloader area of a PV, as the VG's text records it for `pvcreate --restorefile`. The label is authoritative.

use super::PhysicalVolume;
use crate::metadata::SECTOR_BYTES;
use crate::metadata::label::Area;
use crate::metadata::text::{Entry, Item, LinePosition, UnknownEntry, Value};

impl PhysicalVolume {
    /// Returns the first sector of the bootloader area, if the text records one.
    pub fn bootloader_start(&self) -> Option<u64> {
        match self.unknown.iter().find(|unknown| unknown.entry.key == "ba_start")?.entry.item {
            Item::Value(Value::Int(sector)) => u64::try_from(sector).ok().filter(|sector| *sector > 0),
            _ => None,
        }
    }

    /// Records the bootloader area of a PV that is new in its VG.
    pub fn add_bootloader_area(&mut self, area: Area) {
        for (key, bytes) in [("ba_start", area.offset), ("ba_size", area.bytes)] {
            let item = Item::Value(Value::Int((bytes / SECTOR_BYTES).cast_signed()));
            let entry =
                Entry { key: key.into(), item, position: LinePosition::Next, is_compact_syntax: false };
            self.unknown.push(UnknownEntry { at: usize::MAX, entry });
        }
    }
}
