//! A hash table of resources by name. It uses open addressing with four bytes per slot, because the names are stored in the
//! resources.

use super::{NONE, Resource};

#[derive(Debug, Default)]
pub(super) struct ResourceIndex {
    /// The slots. Their number is a power of two, and at most three quarters are in use.
    slots: Vec<u32>,
    count: usize,
}

impl ResourceIndex {
    fn mask(&self) -> usize {
        self.slots.len().wrapping_sub(1)
    }

    pub fn find(&self, hash: u32, is_match: impl Fn(u32) -> bool) -> Option<u32> {
        if self.slots.is_empty() {
            return None;
        }

        let mut at = hash as usize & self.mask();
        loop {
            match self.slots[at] {
                NONE => return None,
                r if is_match(r) => return Some(r),
                _ => at = (at + 1) & self.mask(),
            }
        }
    }

    pub fn insert(&mut self, hash: u32, r: u32, resources: &[Resource]) {
        if (self.count + 1) * 4 > self.slots.len() * 3 {
            let slots = vec![NONE; (self.slots.len() * 2).max(64)];
            let old = std::mem::replace(&mut self.slots, slots);
            for r in old.into_iter().filter(|r| *r != NONE) {
                self.insert_slot(resources[r as usize].hash, r);
            }
        }

        self.insert_slot(hash, r);
        self.count += 1;
    }

    fn insert_slot(&mut self, hash: u32, r: u32) {
        let mut at = hash as usize & self.mask();
        while self.slots[at] != NONE {
            at = (at + 1) & self.mask();
        }

        self.slots[at] = r;
    }

    /// Removes an entry, and shifts back the later entries whose probe sequences pass through its slot.
    pub fn remove(&mut self, hash: u32, r: u32, resources: &[Resource]) {
        let mask = self.mask();
        let mut hole = hash as usize & mask;
        while self.slots[hole] != r {
            hole = (hole + 1) & mask;
        }

        let mut at = hole;
        loop {
            at = (at + 1) & mask;
            let other = self.slots[at];
            if other == NONE {
                break;
            }

            let ideal_slot = resources[other as usize].hash as usize & mask;
            if at.wrapping_sub(ideal_slot) & mask >= at.wrapping_sub(hole) & mask {
                self.slots[hole] = other;
                hole = at;
            }
        }

        self.slots[hole] = NONE;
        self.count -= 1;
    }
}
