//! The interface through which a segment's type-specific fields are parsed, written and searched.

use super::area::SegmentArea;
use super::role::LvRole;
use crate::metadata::text::{Item, TextPrinter, TextReader};
use crate::metadata::vg::section_fields::{ReadResult, SectionFields};

/// The parser's state for one segment.
pub(in crate::metadata::vg) struct ReadContext<'p> {
    /// The names of the VG's PVs.
    pub pvs: &'p [String],
    /// The number of stripes, mirrors or devices that the segment declares.
    pub declared_areas: Option<usize>,
    /// The number of stripes, mirrors or devices that the segment actually lists.
    pub found_areas: usize,
}

/// The type-specific fields of a segment.
pub(in crate::metadata::vg) trait SegmentFields {
    /// The type name as written in the text, without flags.
    fn type_name(&self) -> &str;

    /// Consumes the field if it belongs to this type. Otherwise returns its value.
    fn read_field<'t>(
        &mut self,
        fields: &SectionFields<'_, 't>,
        key: &str,
        item: Item<'t>,
        context: &mut ReadContext<'_>,
    ) -> ReadResult<Option<Item<'t>>>;

    /// Consumes the section whose `key` has just been read, if it belongs to this type. Returns whether it did.
    fn read_section(&mut self, _reader: &mut TextReader<'_>, _key: &str) -> ReadResult<bool> {
        Ok(false)
    }

    /// The key of the first required field that has not been read.
    fn missing_field(&self) -> Option<&'static str>;

    /// Writes the fields in lvm2's order.
    fn write(&self, out: &mut TextPrinter<'_>, extent_size: u32);

    /// The stripes or mirror images.
    fn areas(&self) -> &[SegmentArea] {
        &[]
    }

    fn areas_mut(&mut self) -> &mut [SegmentArea] {
        &mut []
    }

    /// Calls `visit` with each LV that the segment refers to, underlying LVs first.
    fn references<'s>(&'s self, visit: &mut dyn FnMut(&'s str, LvRole));

    /// Calls `visit` with each reference to an LV that is not in [`SegmentFields::areas`].
    fn names_mut(&mut self, _visit: &mut dyn FnMut(&mut String)) {}
}

/// A type that has no fields, or whose fields are kept unparsed. The string is its name.
impl SegmentFields for String {
    fn type_name(&self) -> &str {
        self
    }

    fn read_field<'t>(
        &mut self,
        _: &SectionFields<'_, 't>,
        _: &str,
        item: Item<'t>,
        _: &mut ReadContext<'_>,
    ) -> ReadResult<Option<Item<'t>>> {
        Ok(Some(item))
    }

    fn missing_field(&self) -> Option<&'static str> {
        None
    }

    fn write(&self, _: &mut TextPrinter<'_>, _: u32) {}

    fn references<'s>(&'s self, _: &mut dyn FnMut(&'s str, LvRole)) {}
}
