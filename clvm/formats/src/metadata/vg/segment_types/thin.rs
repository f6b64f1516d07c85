//! Thin volume segments.

use super::fields::{ReadContext, SegmentFields};
use super::role::LvRole;
use crate::metadata::text::{Item, TextPrinter};
use crate::metadata::vg::section_fields::{ReadResult, SectionFields, optional};

/// The fields of a thin segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Thin {
    /// The name of the pool.
    pub pool: String,
    /// The pool's transaction ID when the volume was created.
    pub transaction_id: u64,
    /// The volume's device ID in the pool.
    pub device_id: u32,
    /// An LV outside the pool that supplies the data of unwritten chunks.
    pub external_origin: Option<String>,
    /// The LV from which this snapshot was taken.
    pub origin: Option<String>,
    /// The LV into which this snapshot is being merged.
    pub merge: Option<String>,
}

impl SegmentFields for Thin {
    fn type_name(&self) -> &str {
        "thin"
    }

    fn read_field<'t>(
        &mut self,
        fields: &SectionFields<'_, 't>,
        key: &str,
        item: Item<'t>,
        _: &mut ReadContext<'_>,
    ) -> ReadResult<Option<Item<'t>>> {
        match key {
            "thin_pool" => self.pool = fields.text(key, item)?,
            "transaction_id" => self.transaction_id = fields.number(key, &item)?,
            "device_id" => self.device_id = fields.number(key, &item)?,
            "external_origin" => self.external_origin = Some(fields.text(key, item)?),
            "origin" => self.origin = Some(fields.text(key, item)?),
            "merge" => self.merge = Some(fields.text(key, item)?),
            _ => return Ok(Some(item)),
        }
        Ok(None)
    }

    fn missing_field(&self) -> Option<&'static str> {
        self.pool.is_empty().then_some("thin_pool")
    }

    fn write(&self, out: &mut TextPrinter<'_>, _: u32) {
        out.text("thin_pool", &self.pool);
        out.number("transaction_id", self.transaction_id);
        out.number("device_id", self.device_id);
        optional(out, "external_origin", &self.external_origin);
        optional(out, "origin", &self.origin);
        optional(out, "merge", &self.merge);
    }

    fn references<'s>(&'s self, visit: &mut dyn FnMut(&'s str, LvRole)) {
        for name in self.external_origin.iter() {
            visit(name, LvRole::ExternalOrigin);
        }

        visit(&self.pool, LvRole::ThinPool);
        for name in self.origin.iter() {
            visit(name, LvRole::SnapshotSource);
        }

        for name in self.merge.iter() {
            visit(name, LvRole::MergeTarget);
        }
    }

    fn names_mut(&mut self, visit: &mut dyn FnMut(&mut String)) {
        visit(&mut self.pool);
        [&mut self.external_origin, &mut self.origin, &mut self.merge].into_iter().flatten().for_each(visit);
    }
}
