//! The memory in which a journal is stored.

use std::rc::Rc;
use std::sync::atomic::AtomicU64;

/// Memory that outlives its journal. New memory is zeroed.
pub trait JournalMemory {
    /// Returns the memory, which has at least 16 words.
    fn words(&self) -> &[AtomicU64];
    /// Adds at least 8 words. Returns false if that is impossible.
    fn grow(&mut self) -> bool;
    /// Gives up the content, because the next process needs none of it.
    fn remove(&mut self);
}

/// Memory of a fixed size that ends with its process, unless that is simulated. Its clones share the content.
#[derive(Clone, Debug)]
pub struct HeapMemory(Rc<[AtomicU64]>);

impl HeapMemory {
    /// Allocates `words` words.
    pub fn new(words: usize) -> HeapMemory {
        HeapMemory((0..words).map(|_| AtomicU64::new(0)).collect())
    }
}

impl JournalMemory for HeapMemory {
    fn words(&self) -> &[AtomicU64] {
        &self.0
    }

    fn grow(&mut self) -> bool {
        false
    }

    fn remove(&mut self) {}
}
