//! The kinds of reports, and the type of object that each row describes.

use super::fields::{ObjectType, ReportField};
use crate::error::{CommandError, CommandResult};

/// A kind of report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportKind {
    /// `vgs`
    Vgs,
    /// `lvs`
    Lvs,
    /// `lvs --segments`
    Segs,
    /// `pvs`
    Pvs,
    /// `pvs --segments`
    Pvsegs,
}

impl ReportKind {
    /// Returns the report's name in lvm.conf settings.
    pub fn name(self) -> &'static str {
        match self {
            ReportKind::Vgs => "vgs",
            ReportKind::Lvs => "lvs",
            ReportKind::Segs => "segs",
            ReportKind::Pvs => "pvs",
            ReportKind::Pvsegs => "pvsegs",
        }
    }

    /// Returns the report's key in JSON output.
    pub fn key(self) -> &'static str {
        match self {
            ReportKind::Vgs => "vg",
            ReportKind::Lvs => "lv",
            ReportKind::Segs => "seg",
            ReportKind::Pvs => "pv",
            ReportKind::Pvsegs => "pvseg",
        }
    }

    /// Returns the prefix that may be omitted from field names.
    pub fn field_prefix(self) -> &'static str {
        match self {
            ReportKind::Vgs => "vg_",
            ReportKind::Lvs | ReportKind::Segs => "lv_",
            ReportKind::Pvs | ReportKind::Pvsegs => "pv_",
        }
    }

    pub fn object_type(self) -> ObjectType {
        match self {
            ReportKind::Vgs => ObjectType::Vg,
            ReportKind::Lvs => ObjectType::Lv,
            ReportKind::Segs => ObjectType::Segment,
            ReportKind::Pvs => ObjectType::Pv,
            ReportKind::Pvsegs => ObjectType::PvSegment,
        }
    }
}

/// Returns the object type of each row: the most specific type that any field needs.
pub fn row_object_type(
    kind: ReportKind,
    fields: impl Iterator<Item = &'static ReportField>,
) -> CommandResult<ObjectType> {
    let name = kind.key();
    let mut object_types = fields.map(|field| field.object_type).collect::<Vec<ObjectType>>();
    object_types.push(kind.object_type());

    let has = |object_type: ObjectType| object_types.contains(&object_type);
    let is_pv = has(ObjectType::Pv) || has(ObjectType::PvSegment);
    let is_lv = has(ObjectType::Lv) || has(ObjectType::Segment);

    match kind {
        _ if !is_pv && has(ObjectType::Segment) => Ok(ObjectType::Segment),
        _ if !is_pv && is_lv => Ok(ObjectType::Lv),
        ReportKind::Pvs | ReportKind::Pvsegs if is_lv || has(ObjectType::PvSegment) => {
            Ok(ObjectType::PvSegment)
        }
        _ if is_pv && is_lv => {
            let message =
                format!("Can't report LV and PV fields at the same time in report type \"{name}\".");
            Err(CommandError::failed(message))
        }
        _ if has(ObjectType::PvSegment) => Ok(ObjectType::PvSegment),
        _ if is_pv => Ok(ObjectType::Pv),
        _ => Ok(ObjectType::Vg),
    }
}
