//! Linear and striped segments.

use super::area::{SegmentArea, lv_names, read_areas, write_area};
use super::fields::{ReadContext, SegmentFields};
use super::role::LvRole;
use crate::metadata::text::{Item, TextPrinter};
use crate::metadata::vg::section_fields::{ReadResult, SectionFields};

/// A striped segment. A linear segment has one stripe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Striped {
    /// The stripe size in sectors, or 0 for a single stripe.
    pub stripe_size: u32,
    /// The stripes, which hold equal shares of the extents.
    pub stripes: Vec<SegmentArea>,
}

impl SegmentFields for Striped {
    fn type_name(&self) -> &str {
        "striped"
    }

    fn read_field<'t>(
        &mut self,
        fields: &SectionFields<'_, 't>,
        key: &str,
        item: Item<'t>,
        context: &mut ReadContext<'_>,
    ) -> ReadResult<Option<Item<'t>>> {
        match key {
            "stripe_count" => context.declared_areas = Some(fields.number(key, &item)?),
            "stripe_size" => self.stripe_size = fields.number(key, &item)?,
            "stripes" => {
                self.stripes = read_areas(fields, key, item, context.pvs)?;
                context.found_areas = self.stripes.len();
            }
            _ => return Ok(Some(item)),
        }
        Ok(None)
    }

    fn missing_field(&self) -> Option<&'static str> {
        [
            ("stripes", self.stripes.is_empty()),
            ("stripe_size", self.stripes.len() > 1 && self.stripe_size == 0),
        ]
        .into_iter()
        .find_map(|(key, is_missing)| is_missing.then_some(key))
    }

    fn write(&self, out: &mut TextPrinter<'_>, _: u32) {
        out.number("stripe_count", self.stripes.len() as u64);
        if self.stripes.len() == 1 {
            out.trailing_comment(|_| "linear".to_owned());
        } else {
            out.number("stripe_size", self.stripe_size);
            out.push_size_comment(self.stripe_size.into());
        }

        out.lines("stripes", &self.stripes, write_area);
    }

    fn areas(&self) -> &[SegmentArea] {
        &self.stripes
    }

    fn areas_mut(&mut self) -> &mut [SegmentArea] {
        &mut self.stripes
    }

    fn references<'s>(&'s self, visit: &mut dyn FnMut(&'s str, LvRole)) {
        for name in lv_names(&self.stripes) {
            visit(name, LvRole::Stripe);
        }
    }
}
