//! An LRU list of slots, linked within an array.

const NO_SLOT: u16 = u16::MAX;

/// An ordered subset of the slots. Each appears at most once.
#[derive(Debug)]
pub(super) struct Lru {
    /// Each slot's predecessor and successor. A slot that is not in the list links to itself.
    links: Vec<(u16, u16)>,
    oldest: u16,
    newest: u16,
    len: usize,
}

impl Lru {
    /// Creates a list of all `slots` slots, with the highest as the oldest.
    pub fn full(slots: u16) -> Lru {
        let links = (0..slots).map(|s| (s, s)).collect();
        let mut lru = Lru { links, oldest: NO_SLOT, newest: NO_SLOT, len: 0 };

        for slot in (0..slots).rev() {
            lru.push(slot);
        }
        lru
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn contains(&self, slot: u16) -> bool {
        self.links[usize::from(slot)] != (slot, slot)
    }

    /// Makes a slot the most recently used.
    pub fn push(&mut self, slot: u16) {
        self.remove(slot);
        self.links[usize::from(slot)] = (self.newest, NO_SLOT);

        match self.newest {
            NO_SLOT => self.oldest = slot,
            newest => self.links[usize::from(newest)].1 = slot,
        }

        self.newest = slot;
        self.len += 1;
    }

    pub fn remove(&mut self, slot: u16) {
        if !self.contains(slot) {
            return;
        }

        let (before, after) = std::mem::replace(&mut self.links[usize::from(slot)], (slot, slot));
        match before {
            NO_SLOT => self.oldest = after,
            before => self.links[usize::from(before)].1 = after,
        }

        match after {
            NO_SLOT => self.newest = before,
            after => self.links[usize::from(after)].0 = before,
        }

        self.len -= 1;
    }

    pub fn pop(&mut self) -> Option<u16> {
        let slot = Some(self.oldest).filter(|&s| s != NO_SLOT)?;
        self.remove(slot);
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_used_entry_is_evicted_first() {
        let mut lru = Lru::full(4);
        lru.push(3);
        lru.remove(1);
        lru.remove(1);
        assert_eq!((lru.len(), lru.contains(1), lru.contains(0)), (3, false, true));

        let order: Vec<u16> = std::iter::from_fn(|| lru.pop()).collect();
        assert_eq!((order, lru.len()), (vec![2, 0, 3], 0));

        lru.push(1);
        assert_eq!((lru.pop(), lru.pop()), (Some(1), None));
    }
}
