//! The segment that links a snapshot's COW store to its origin.

use super::fields::{ReadContext, SegmentFields};
use super::role::LvRole;
use crate::metadata::text::{Item, TextPrinter};
use crate::metadata::vg::section_fields::{ReadResult, SectionFields};

/// The fields of a snapshot segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The chunk size in sectors.
    pub chunk_size: u32,
    /// The name of the origin.
    pub origin: String,
    /// The name of the COW store, which users see as the snapshot.
    pub store: String,
    /// The snapshot is being merged into its origin.
    pub is_merging: bool,
}

impl SegmentFields for Snapshot {
    fn type_name(&self) -> &str {
        "snapshot"
    }

    fn read_field<'t>(
        &mut self,
        fields: &SectionFields<'_, 't>,
        key: &str,
        item: Item<'t>,
        _: &mut ReadContext<'_>,
    ) -> ReadResult<Option<Item<'t>>> {
        match key {
            "chunk_size" => self.chunk_size = fields.number(key, &item)?,
            "origin" => self.origin = fields.text(key, item)?,
            "cow_store" => self.store = fields.text(key, item)?,
            "merging_store" => {
                self.store = fields.text(key, item)?;
                self.is_merging = true;
            }
            _ => return Ok(Some(item)),
        }
        Ok(None)
    }

    fn missing_field(&self) -> Option<&'static str> {
        [
            ("origin", self.origin.is_empty()),
            ("cow_store", self.store.is_empty()),
            ("chunk_size", self.chunk_size == 0),
        ]
        .into_iter()
        .find_map(|(key, is_missing)| is_missing.then_some(key))
    }

    fn write(&self, out: &mut TextPrinter<'_>, _: u32) {
        out.number("chunk_size", self.chunk_size);
        out.text("origin", &self.origin);
        out.text(if self.is_merging { "merging_store" } else { "cow_store" }, &self.store);
    }

    fn references<'s>(&'s self, visit: &mut dyn FnMut(&'s str, LvRole)) {
        visit(&self.origin, LvRole::Origin { is_merging: self.is_merging });
        visit(&self.store, LvRole::Store { is_merging: self.is_merging });
    }

    fn names_mut(&mut self, visit: &mut dyn FnMut(&mut String)) {
        visit(&mut self.origin);
        visit(&mut self.store);
    }
}
