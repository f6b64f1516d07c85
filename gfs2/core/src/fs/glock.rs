//! Glocks as operations see them. Each block belongs to one glock, and only a holder of that glock may read or change the block.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasherDefault, Hasher};

/// A cluster-wide lock. If a caller needs several glocks, it waits for them in the order of these variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Glock {
    /// Held to assign or replay journals, and to add resource groups or journals.
    Control,
    /// Shared by all nodes that have the file system mounted, so an exclusive request notifies each of them.
    Live,
    /// Shared by every node that changes anything.
    Freeze,
    /// Held in shared mode by nodes whose kernel may cache file ownership for a limited time. A node that holds this glock exclusively
    /// can change a file's owner without waiting for those caches to expire.
    Owners,
    /// Shared by all nodes that have mounted a file system with this UUID. 0 stands for any UUID.
    Mounted(u64),
    /// Protects the journal with this ID, and its node's statfs and quota change files.
    Journal(u32),
    /// Protects the dinode in this block and all blocks that the inode owns.
    Inode(u64),
    /// Protects the header and bitmaps of the resource group that starts at this block.
    Group(u64),
    /// Shared by nodes that have this file open but do not hold its inode glock.
    Open(u64),
    /// The node that holds this glock grants the file's fcntl(2) and flock(2) locks.
    Ranges(u64),
    /// Only processes on the node that holds this glock can lock the directory with flock(2).
    Directory(u64),
    /// Shared by nodes whose kernel may have an outdated size of this open file. An exclusive request makes them update it.
    Size(u64),
}

impl Glock {
    /// The glock's type and number, as the kernel defines them.
    pub fn type_and_number(self) -> (u32, u64) {
        match self {
            Glock::Live => (1, 1),
            Glock::Freeze => (1, 2),
            Glock::Control => (1, 4),
            Glock::Owners => (1, 0x100),
            Glock::Inode(at) => (2, at),
            Glock::Group(at) => (3, at),
            Glock::Open(file) => (5, file),
            Glock::Directory(file) => (6, file),
            Glock::Ranges(file) => (7, file),
            Glock::Journal(jid) => (9, jid.into()),
            Glock::Mounted(uuid) => (0x10, uuid),
            Glock::Size(file) => (0x11, file),
        }
    }

    /// The glock's resource name in the lock manager.
    pub fn name(self) -> String {
        let (kind, number) = self.type_and_number();
        format!("{kind:8x}{number:16x}")
    }
}

impl fmt::Display for Glock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, number) = self.type_and_number();
        write!(f, "{kind}/{number:x}")
    }
}

/// The mode in which a glock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GlockMode {
    /// SH: allows reading, alongside other nodes.
    Shared,
    /// EX: allows changes.
    Exclusive,
}

/// A fast hasher for integers that gives the same result in every run.
#[derive(Clone, Copy, Debug, Default)]
pub struct IntHasher(u64);

impl Hasher for IntHasher {
    fn finish(&self) -> u64 {
        self.0.rotate_left(26)
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes.iter() {
            self.write_u64((*byte).into());
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = self.0.wrapping_add(number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }
}

/// A hash map with integer keys.
pub type IntMap<K, V> = HashMap<K, V, BuildHasherDefault<IntHasher>>;
