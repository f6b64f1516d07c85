//! The objects that a report row describes.

use clvm_formats::metadata::scan::FoundPv;
use clvm_formats::metadata::vg::{PhysicalVolume, Segment};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};

use crate::inventory::{Inventory, VgView};

/// A report row: references to the objects from which its fields are computed.
#[derive(Clone, Copy)]
pub struct ReportRow<'v> {
    /// The state of the system.
    pub inventory: &'v Inventory,
    /// The VG.
    pub view: Option<&'v VgView<'v>>,
    /// The index of the LV in the VG.
    pub lv: Option<usize>,
    /// The index of the segment in the LV.
    pub segment: Option<usize>,
    /// The index of the PV in the VG.
    pub pv: Option<usize>,
    /// The index of the device.
    pub device: Option<usize>,
    /// A contiguous range of the PV's extents: the first extent and the count.
    pub extents: Option<(u32, u32)>,
}

impl<'v> ReportRow<'v> {
    /// Creates a row for a VG, or a row without one. The row refers to no LV, PV or device.
    pub fn of(inventory: &'v Inventory, view: Option<&'v VgView<'v>>) -> ReportRow<'v> {
        ReportRow { inventory, view, lv: None, segment: None, pv: None, device: None, extents: None }
    }

    pub fn group(&self) -> Option<&'v VolumeGroup> {
        self.view.map(|view| view.group)
    }

    pub fn lv(&self) -> Option<&'v LogicalVolume> {
        self.group()?.lvs.get(self.lv?)
    }

    /// Returns the row's segment, or the LV's first segment if the row has none.
    pub fn segment(&self) -> Option<&'v Segment> {
        self.lv()?.segments.get(self.segment.unwrap_or(0))
    }

    pub fn pv(&self) -> Option<&'v PhysicalVolume> {
        self.group()?.pvs.get(self.pv?)
    }

    /// Returns the scanned label and metadata areas of the row's device.
    pub fn scanned_pv(&self) -> Option<&'v FoundPv> {
        self.inventory.scan.pvs.get(self.device?)?.as_ref()
    }
}

/// Whether the row's device is ignored because another device has the same PV.
pub fn is_duplicate(row: &ReportRow<'_>) -> bool {
    row.scanned_pv().is_none() && row.device.is_some_and(|index| row.inventory.scan.label(index).is_some())
}
