//! Assigns controller IDs. Linux refuses a controller whose ID another one of its subsystem has, so each node has its own range.

use std::collections::HashMap;
use std::sync::Arc;

use target_nvme::Controller;

/// The IDs from 0xfff0 on are reserved.
const IDS_PER_NODE: u16 = 0xffe0 / base::NODES_MAX as u16;

#[derive(Default)]
pub(crate) struct ControllerTable {
    all: HashMap<u16, Arc<Controller>>,
    /// Where in its range the search for the next ID starts.
    next: Option<u16>,
}

impl ControllerTable {
    /// A host still knows the IDs from before a restart, so the first one is random.
    pub fn unused_id(&mut self, node_number: u16, random: impl FnOnce() -> u16) -> Option<u16> {
        let first = 1 + node_number % base::NODES_MAX as u16 * IDS_PER_NODE;
        let start = self.next.unwrap_or_else(|| random() % IDS_PER_NODE);
        let mut offsets = (start..start + IDS_PER_NODE).map(|offset| offset % IDS_PER_NODE);

        let offset = offsets.find(|offset| !self.all.contains_key(&(first + offset)))?;
        self.next = Some(offset + 1);
        Some(first + offset)
    }

    pub fn insert(&mut self, controller: &Arc<Controller>) {
        self.all.insert(controller.id, Arc::clone(controller));
    }

    pub fn get(&self, id: u16) -> Option<Arc<Controller>> {
        self.all.get(&id).cloned()
    }

    pub fn remove(&mut self, id: u16) {
        self.all.remove(&id);
    }

    pub fn enabled(&self) -> impl Iterator<Item = &Arc<Controller>> {
        self.all.values().filter(|controller| controller.is_enabled())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn nodes_never_assign_the_same_or_a_reserved_id() {
        let mut seen = BTreeSet::new();
        for node in 0..base::NODES_MAX as u16 {
            let mut table = ControllerTable::default();
            let ids = (0..IDS_PER_NODE).map(|_| table.unused_id(node, || u16::MAX).unwrap());

            assert!(ids.into_iter().all(|id| (1..0xfff0).contains(&id) && seen.insert(id)));
        }
    }
}
