//! The areas of striped and mirrored segments.

use crate::metadata::text::{Item, TextPrinter, Value};
use crate::metadata::vg::section_fields::{ReadResult, SectionFields};

/// The start of a stripe or image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SegmentArea {
    /// On a PV, identified by its index in [`crate::metadata::VolumeGroup::pvs`].
    Pv {
        /// The PV's index.
        pv: usize,
        /// The first extent on the PV.
        extent: u32,
    },
    /// On an LV.
    Lv {
        /// The LV's name.
        name: String,
        /// The first extent on that LV.
        extent: u32,
    },
}

/// Returns the names of the areas that are on LVs.
pub(super) fn lv_names(areas: &[SegmentArea]) -> impl Iterator<Item = &str> {
    areas.iter().filter_map(|area| match area {
        SegmentArea::Lv { name, .. } => Some(name.as_str()),
        SegmentArea::Pv { .. } => None,
    })
}

/// Parses a list such as `["pv0", 0, "other", 5]`. Each name refers to a PV, or else to an LV.
pub(super) fn read_areas(
    fields: &SectionFields<'_, '_>,
    key: &str,
    item: Item<'_>,
    pvs: &[String],
) -> ReadResult<Vec<SegmentArea>> {
    let Item::List { values, .. } = item else {
        return Err(fields.error(format_args!("{key} is not a list")));
    };

    let mut areas = Vec::with_capacity(values.len() / 2);
    let (pairs, rest) = values.as_chunks::<2>();
    for pair in pairs {
        let [Value::Text(name), Value::Int(extent)] = pair else {
            return Err(fields.error(format_args!("{key} must consist of alternating names and extents")));
        };

        let extent = u32::try_from(*extent)
            .map_err(|_| fields.error(format_args!("{key} has an invalid extent {extent} for {name}")))?;

        // A PV's name usually contains its index, as in `pv0`, so try that index before searching.
        let guess = name.strip_prefix("pv").and_then(|number| number.parse().ok());
        let guess = guess.filter(|&at| pvs.get(at).is_some_and(|pv| pv == name));
        areas.push(match guess.or_else(|| pvs.iter().position(|pv| pv == name)) {
            Some(pv) => SegmentArea::Pv { pv, extent },
            None => SegmentArea::Lv { name: name.clone().into_owned(), extent },
        });
    }

    if !rest.is_empty() {
        return Err(fields.error(format_args!("{key} ends with a name that has no extent")));
    }

    Ok(areas)
}

pub(super) fn write_area(out: &mut TextPrinter<'_>, area: &SegmentArea) {
    let extent = match area {
        SegmentArea::Pv { pv, extent } => {
            out.push("\"pv");
            out.push_number(*pv as i128);
            out.push("\"");
            extent
        }
        SegmentArea::Lv { name, extent } => {
            out.push_text(name);
            extent
        }
    };

    out.push(", ");
    out.push_number((*extent).into());
}
