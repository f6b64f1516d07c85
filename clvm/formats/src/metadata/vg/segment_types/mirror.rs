//! Mirror segments, which pvmove also uses.

use super::area::{SegmentArea, lv_names, read_areas, write_area};
use super::fields::{ReadContext, SegmentFields};
use super::role::LvRole;
use crate::metadata::text::{Item, TextPrinter};
use crate::metadata::vg::section_fields::{ReadResult, SectionFields, optional, optional_number};

/// The fields of a mirror segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mirror {
    /// For a move, the number of extents that had been copied when the metadata was written. In practice this is zero.
    pub extents_moved: Option<u32>,
    /// The LV that holds the mirror log.
    pub log: Option<String>,
    /// The region size in sectors.
    pub region_size: Option<u32>,
    /// The images, each of which holds all extents.
    pub images: Vec<SegmentArea>,
}

impl SegmentFields for Mirror {
    fn type_name(&self) -> &str {
        "mirror"
    }

    fn read_field<'t>(
        &mut self,
        fields: &SectionFields<'_, 't>,
        key: &str,
        item: Item<'t>,
        context: &mut ReadContext<'_>,
    ) -> ReadResult<Option<Item<'t>>> {
        match key {
            "mirror_count" => context.declared_areas = Some(fields.number(key, &item)?),
            "extents_moved" => self.extents_moved = Some(fields.number(key, &item)?),
            "mirror_log" => self.log = Some(fields.text(key, item)?),
            "region_size" => self.region_size = Some(fields.number(key, &item)?),
            "mirrors" => {
                self.images = read_areas(fields, key, item, context.pvs)?;
                context.found_areas = self.images.len();
            }
            _ => return Ok(Some(item)),
        }
        Ok(None)
    }

    fn missing_field(&self) -> Option<&'static str> {
        self.images.is_empty().then_some("mirrors")
    }

    fn write(&self, out: &mut TextPrinter<'_>, extent_size: u32) {
        out.number("mirror_count", self.images.len() as u64);
        if let Some(count) = self.extents_moved {
            out.number("extents_moved", count);
            out.push_size_comment(u64::from(count) * u64::from(extent_size));
        }

        optional(out, "mirror_log", &self.log);
        optional_number(out, "region_size", self.region_size);
        out.lines("mirrors", &self.images, write_area);
    }

    fn areas(&self) -> &[SegmentArea] {
        &self.images
    }

    fn areas_mut(&mut self) -> &mut [SegmentArea] {
        &mut self.images
    }

    fn references<'s>(&'s self, visit: &mut dyn FnMut(&'s str, LvRole)) {
        for name in lv_names(&self.images) {
            visit(name, LvRole::MirrorImage);
        }
        for name in self.log.iter() {
            visit(name, LvRole::MirrorLog);
        }
    }

    fn names_mut(&mut self, visit: &mut dyn FnMut(&mut String)) {
        self.log.iter_mut().for_each(visit);
    }
}
