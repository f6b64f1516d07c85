//! Where the kernel has directories that another node may move.
//!
//! It keeps one name for each, and cannot move that to another parent while any rename is under way: a lookup of the new name ends with
//! ESTALE then, each time where it is that rename's own. So the old name is taken from it before it hears of the new one.
//!
//! That needs the old parent's lock. A rename that has it fails once, and the kernel tries again: on its way there it asks about that
//! parent, without the lock, and has its answer when the name is gone.

use std::collections::BTreeMap;

use gfs2_node::FileId;

/// A directory, and a name in it.
pub type Place = (FileId, Vec<u8>);

#[derive(Debug, Default)]
pub struct Places {
    of: BTreeMap<FileId, Place>,
    at: BTreeMap<Place, FileId>,
    /// Directories whose old name is being taken, with the number of that call and their old parent.
    leaving: BTreeMap<FileId, (u64, FileId)>,
}

impl Places {
    /// The kernel has a directory there from now on.
    pub fn put(&mut self, file: FileId, place: Place) {
        self.remove(file);
        if let Some(other) = self.at.insert(place.clone(), file) {
            self.of.remove(&other);
        }
        self.of.insert(file, place);
    }

    pub fn remove(&mut self, file: FileId) -> Option<Place> {
        self.of.remove(&file).inspect(|place| _ = self.at.remove(place))
    }

    /// The kernel has renamed something itself.
    pub fn renamed(&mut self, from: Place, to: Place, is_exchange: bool) {
        let [moved, other] = [&from, &to].map(|place| self.at.get(place).copied());
        for (file, place) in [(other, is_exchange.then_some(from)), (moved, Some(to))] {
            match (file, place) {
                (Some(file), Some(place)) => self.put(file, place),
                (Some(file), None) => _ = self.remove(file),
                _ => {}
            }
        }
    }

    /// Whether the kernel may have it below another parent.
    pub fn is_elsewhere(&self, file: FileId, parent: FileId) -> bool {
        self.of.get(&file).is_some_and(|place| place.0 != parent) || self.leaves(file).is_some()
    }

    /// The name that is to be taken by the call of that number; none where that is under way.
    pub fn leave(&mut self, file: FileId, number: u64) -> Option<Place> {
        self.remove(file).inspect(|place| _ = self.leaving.insert(file, (number, place.0)))
    }

    /// The parent that a directory's name is being taken from.
    pub fn leaves(&self, file: FileId) -> Option<FileId> {
        self.leaving.get(&file).map(|(_, parent)| *parent)
    }

    /// Whether a name is being taken from that directory.
    pub fn loses_a_name(&self, parent: FileId) -> bool {
        self.leaving.values().any(|(_, own)| *own == parent)
    }

    pub fn left(&mut self, number: u64) {
        self.leaving.retain(|_, (own, _)| *own != number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_that_still_is_the_directory_s_is_taken() {
        let [a, b, x, y] = [1, 2, 3, 4].map(FileId);
        let (mut places, name) = (Places::default(), |parent| (parent, b"name".to_vec()));
        places.put(x, name(a));
        places.put(y, name(b));
        places.renamed(name(a), name(b), true);
        assert!(places.is_elsewhere(x, a) && !places.is_elsewhere(x, b) && !places.is_elsewhere(y, a));
        places.put(y, name(b));
        assert_eq!(places.leave(x, 7), None);
        assert_eq!(places.leave(y, 8), Some(name(b)));
        assert!(places.is_elsewhere(y, a));
        places.left(8);
        assert!(!places.is_elsewhere(y, a));
    }
}
