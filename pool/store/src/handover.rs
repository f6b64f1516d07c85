//! Carries an exported pool's reservations and fences on its disk.

use pool_catalog::{Change, Extension, Handover, PoolResult};

use crate::open_pool::{Frontend, OpenPool};

impl OpenPool {
    /// Stores the state for the pool's next node. The target must be closed, and stay so.
    pub fn store_handover(&mut self, handover: Handover) -> PoolResult {
        self.check()?;
        self.commit(&[Change::Extension(Extension::Handover(handover), true)]).map(drop)
    }

    /// Passes a stored handover to the node, before any volume is exported. It is then removed, because it is about to be outdated.
    pub(crate) fn consume_handover(&mut self, frontend: &mut dyn Frontend) -> PoolResult {
        let mut removals = Vec::new();

        for extension in &self.catalog.extensions {
            if let Extension::Handover(handover) = extension {
                frontend.take_over(&self.wwn_prefix, handover)?;
                removals.push(Change::Extension(extension.clone(), false));
            }
        }

        if removals.is_empty() { Ok(()) } else { self.commit(&removals).map(drop) }
    }
}
