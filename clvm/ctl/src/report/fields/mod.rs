//! The tables of all report fields.

mod lv;
mod pv;
mod relations;
mod segment;
mod vg;

use super::row::ReportRow;
use super::value::FieldValue;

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
    pub is_right: bool,
    /// The type of object that the field describes.
    pub about: ObjectType,
    /// The help text.
    pub words: &'static str,
    /// Computes the field's value for a row.
    pub value: fn(&ReportRow<'_>) -> FieldValue,
}

macro_rules! fields {
    ($about:expr; $($name:literal $heading:literal $width:literal $right:literal $words:literal $value:expr;)*) => {
        pub const FIELDS: &[crate::report::fields::ReportField] = &[$(crate::report::fields::ReportField {
            name: $name,
            heading: $heading,
            width: $width,
            is_right: $right == '>',
            about: $about,
            words: $words,
            value: $value,
        }),*];
    };
}
use fields;

/// Returns all fields.
pub fn all() -> impl Iterator<Item = &'static ReportField> {
    [lv::FIELDS, pv::FIELDS, vg::FIELDS, segment::FIELDS, segment::OF_PVS].into_iter().flatten()
}

/// Looks up a field by name. Underscores are optional, and so is the report's default prefix `usual`.
pub fn find(name: &str, usual: &str) -> Option<&'static ReportField> {
    let plain = |name: &str| name.replace('_', "").to_ascii_lowercase();
    let wanted = plain(name);
    let with_prefix = plain(&format!("{usual}{name}"));
    all()
        .find(|field| plain(field.name) == wanted)
        .or_else(|| all().find(|field| plain(field.name) == with_prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_resolve_by_full_or_abbreviated_name() {
        assert_eq!(find("lv_name", "lv_").unwrap().name, "lv_name");
        assert_eq!(find("name", "vg_").unwrap().name, "vg_name");
        assert_eq!(find("size", "lv_").unwrap().name, "lv_size");
        assert_eq!(find("lvname", "pv_").unwrap().name, "lv_name");
        assert!(find("zork", "vg_").is_none());
        let mut names: Vec<&str> = all().map(|field| field.name).collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|two| two[0] != two[1]));
    }
}
