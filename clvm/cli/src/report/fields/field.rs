//! The definition of a report field, and the macro that declares a table of them.

use crate::report::value::FieldValue;
use crate::report_row::ReportRow;

/// The type of object that a field describes. A report has one row for each object of the most specific type among its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectType {
    /// A VG.
    Vg,
    /// An LV.
    Lv,
    /// A segment of an LV.
    Segment,
    /// A PV.
    Pv,
    /// A contiguous range of a PV's extents.
    PvSegment,
}

impl ObjectType {
    /// Returns the heading in the help text.
    pub fn title(self) -> &'static str {
        match self {
            ObjectType::Vg => "Volume Group Fields",
            ObjectType::Lv => "Logical Volume Fields",
            ObjectType::Segment => "Logical Volume Segment Fields",
            ObjectType::Pv => "Physical Volume Fields",
            ObjectType::PvSegment => "Physical Volume Segment Fields",
        }
    }

    /// Returns the name that selects all fields of this type, such as `vg_all`.
    pub fn all(self) -> &'static str {
        match self {
            ObjectType::Vg => "vg_all",
            ObjectType::Lv => "lv_all",
            ObjectType::Segment => "seg_all",
            ObjectType::Pv => "pv_all",
            ObjectType::PvSegment => "pvseg_all",
        }
    }
}

/// A report field.
#[derive(Clone, Copy)]
pub struct ReportField {
    /// The field's name, such as `lv_name`.
    pub name: &'static str,
    /// The column heading.
    pub heading: &'static str,
    /// The minimum column width.
    pub width: usize,
    /// Whether the column is right-aligned, as numbers are.
    pub is_right_aligned: bool,
    /// The type of object that the field describes.
    pub object_type: ObjectType,
    /// The help text.
    pub help: &'static str,
    /// Computes the field's value for a row.
    pub value: fn(&ReportRow<'_>) -> FieldValue,
}

macro_rules! fields {
    ($object_type:expr; $($name:literal $heading:literal $width:literal $right:literal $help:literal $value:expr;)*) => {
        pub const FIELDS: &[crate::report::fields::field::ReportField] = &[$(crate::report::fields::field::ReportField {
            name: $name,
            heading: $heading,
            width: $width,
            is_right_aligned: $right == '>',
            object_type: $object_type,
            help: $help,
            value: $value,
        }),*];
    };
}
pub(super) use fields;
