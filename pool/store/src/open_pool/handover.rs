//! Keeps a pool's reservations and fences on its disk, for its next node.
//!
//! The fences and each volume's reservations are separate records, so that a change rewrites only its own.

use std::collections::BTreeSet;

use pool_catalog::{Change, Extension, Handover, PoolResult};

use super::OpenPool;
use crate::frontend::Frontend;

fn reservations_record(wwn: String, text: String) -> Handover {
    Handover { reservations: [(wwn, text)].into(), fences: Vec::new() }
}

fn fences_record(fences: Vec<String>) -> Handover {
    Handover { fences, ..Handover::default() }
}

impl OpenPool {
    fn handover_records(&self) -> impl Iterator<Item = &Handover> {
        self.catalog().extensions.iter().filter_map(|extension| match extension {
            Extension::Handover(record) => Some(record),
            _ => None,
        })
    }

    /// Makes `new` the only records that match `is_replaced`. Writes nothing if they are.
    fn replace_records(
        &mut self,
        is_replaced: impl Fn(&Handover) -> bool,
        new: impl IntoIterator<Item = Handover>,
    ) -> PoolResult {
        let old = BTreeSet::from_iter(self.handover_records().filter(|record| is_replaced(record)).cloned());
        let new = BTreeSet::from_iter(new);
        let change =
            |record: &Handover| Change::Extension(Extension::Handover(record.clone()), new.contains(record));

        let changes = Vec::from_iter(old.symmetric_difference(&new).map(change));
        if changes.is_empty() {
            return Ok(());
        }

        self.check()?;
        self.storage.commit(&changes).map(drop)
    }

    /// All that is stored, if there is any record.
    pub fn handover(&self) -> Option<Handover> {
        self.handover_records().cloned().reduce(|mut all, record| {
            all.reservations.extend(record.reservations);
            all.fences.extend(record.fences);
            all
        })
    }

    /// Replaces all that is stored. If `is_final`, an empty state is stored too, so that it replaces what the next node may have.
    pub fn store_handover(
        &mut self,
        Handover { reservations, fences }: Handover,
        is_final: bool,
    ) -> PoolResult {
        let fences = (is_final || !fences.is_empty()).then(|| fences_record(fences));
        let reservations = reservations.into_iter().map(|(wwn, text)| reservations_record(wwn, text));

        self.replace_records(|_| true, reservations.chain(fences))
    }

    /// Replaces the stored fences.
    pub fn store_fences(&mut self, fences: Vec<String>) -> PoolResult {
        let record = (!fences.is_empty()).then(|| fences_record(fences));

        self.replace_records(|record| !record.fences.is_empty(), record)
    }

    /// Replaces or removes the stored reservations of a volume.
    pub fn store_reservations(&mut self, wwn: &str, text: Option<String>) -> PoolResult {
        let record = text.map(|text| reservations_record(wwn.to_owned(), text));

        self.replace_records(|record| record.reservations.contains_key(wwn), record)
    }

    /// Removes the stored reservations of deleted volumes.
    pub fn drop_orphaned_reservations(&mut self) -> PoolResult {
        if self.handover_records().all(|record| record.reservations.is_empty()) {
            return Ok(());
        }

        let existing = BTreeSet::from_iter(self.catalog().units().map(|(_, volume)| self.wwn(volume)));
        self.replace_records(|record| record.reservations.keys().any(|wwn| !existing.contains(wwn)), [])
    }

    /// Passes the stored state to the node, before any volume is exported.
    pub(super) fn offer_handover(&self, frontend: &mut dyn Frontend) -> PoolResult {
        self.handover().map_or(Ok(()), |handover| frontend.take_over(self.wwn_prefix(), &handover))
    }
}
