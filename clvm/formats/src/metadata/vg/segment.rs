//! The segments of an LV.

use super::UnknownEntry;
use super::segment_types::{LvRole, SegmentArea, SegmentKind, SegmentType};

/// A range of an LV's extents with one mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The first extent, within the LV.
    pub start_extent: u32,
    /// The number of extents.
    pub extent_count: u32,
    /// How many of the extents are reserved for a reshape.
    pub reshape_count: Option<u32>,
    /// The tags, in order.
    pub tags: Vec<String>,
    /// The type and its mapping.
    pub kind: SegmentKind,
    /// The part of the type name after a `+`.
    pub type_flags: Option<String>,
    /// The unrecognized entries.
    pub unknown: Vec<UnknownEntry>,
}

impl Segment {
    /// Creates a segment without tags or flags.
    pub fn new(start_extent: u32, extent_count: u32, kind: SegmentKind) -> Segment {
        Segment {
            start_extent,
            extent_count,
            reshape_count: None,
            tags: Vec::new(),
            kind,
            type_flags: None,
            unknown: Vec::new(),
        }
    }

    /// Returns the segment's stripes or mirror images. Other types have none.
    pub fn areas(&self) -> &[SegmentArea] {
        self.kind.fields().areas()
    }

    /// Returns the segment's stripes or mirror images, mutably.
    pub fn areas_mut(&mut self) -> &mut [SegmentArea] {
        self.kind.fields_mut().areas_mut()
    }

    /// Returns the number of extents in each of the [`Segment::areas`].
    pub fn area_extents(&self) -> u32 {
        match &self.kind {
            SegmentKind::Striped(striped) => {
                self.extent_count / u32::try_from(striped.stripes.len().max(1)).unwrap_or(u32::MAX)
            }
            _ => self.extent_count,
        }
    }

    /// Returns the type name as written in the text, without flags.
    pub fn type_name(&self) -> &str {
        self.kind.fields().type_name()
    }

    /// Returns the properties of the segment's type.
    pub fn descriptor(&self) -> &'static SegmentType {
        SegmentType::by_name(self.type_name())
    }

    /// Calls `visit` with every known reference to another LV, and that LV's role. Underlying LVs come first.
    pub fn for_each_reference<'s>(&'s self, mut visit: impl FnMut(&'s str, LvRole)) {
        self.kind.fields().references(&mut visit);
    }

    /// Calls `visit` with the name of each LV that the segment is stacked on.
    pub fn for_each_underlying_lv<'s>(&'s self, mut visit: impl FnMut(&'s str)) {
        self.for_each_reference(|name, role| {
            if role.is_underlying() {
                visit(name);
            }
        });
    }

    /// Calls `visit` with every known reference to another LV.
    pub fn for_each_lv<'s>(&'s self, mut visit: impl FnMut(&'s str)) {
        self.for_each_reference(|name, _| visit(name));
    }

    /// Calls `visit` with every known reference to another LV, mutably.
    pub fn for_each_lv_mut(&mut self, mut visit: impl FnMut(&mut String)) {
        for area in self.areas_mut() {
            if let SegmentArea::Lv { name, .. } = area {
                visit(name);
            }
        }
        self.kind.fields_mut().names_mut(&mut visit);
    }
}
