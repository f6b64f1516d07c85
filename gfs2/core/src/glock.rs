//! Locks of the cluster as operations see them: each block belongs to one, and is read and changed only by who has that.

use std::cell::Cell;
use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasherDefault, Hasher};

use crate::mount::FileSystem;
use crate::stop::{Step, Stop};

/// What nodes agree on. Who needs several waits for them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Glock {
    /// Who has it gives out and replays journals, or adds groups and journals.
    Control,
    /// All that have the file system mounted share it: who wants it alone reaches each of them.
    Live,
    /// Shared by who changes anything.
    Freeze,
    /// Shared by who lets its kernel go by the owners of files for a while; who has it alone changes one without a wait.
    Owners,
    /// Shared by all that have a file system with such a UUID mounted; 0: with any.
    Mounted(u64),
    /// A journal by its number, with the files in which its node notes sums.
    Journal(u32),
    /// The dinode in that block, and all blocks that it has.
    Inode(u64),
    /// Header and bitmaps of the resource group that begins there.
    Group(u64),
    /// Shared by who has that file open and not its inode.
    Open(u64),
    /// The right to decide on fcntl(2)'s and flock(2)'s locks of that file.
    Ranges(u64),
}

impl Glock {
    /// Its type and its number, as the kernel has them.
    pub fn numbers(self) -> (u32, u64) {
        match self {
            Glock::Live => (1, 1),
            Glock::Freeze => (1, 2),
            Glock::Control => (1, 4),
            Glock::Owners => (1, 0x100),
            Glock::Inode(at) => (2, at),
            Glock::Group(at) => (3, at),
            Glock::Open(file) => (5, file),
            Glock::Ranges(file) => (7, file),
            Glock::Journal(jid) => (9, jid.into()),
            Glock::Mounted(which) => (0x10, which),
        }
    }

    /// Its name at the lock manager.
    pub fn name(self) -> String {
        let (kind, number) = self.numbers();
        format!("{kind:8x}{number:16x}")
    }
}

impl fmt::Display for Glock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, number) = self.numbers();
        write!(f, "{kind}/{number:x}")
    }
}

/// What a glock allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    /// To read, beside others: SH.
    Shared,
    /// To change: EX.
    Exclusive,
}

/// What operations may do under a glock.
#[derive(Clone, Debug, Default)]
pub(crate) struct Right {
    /// None: it is being given up.
    mode: Option<Mode>,
    era: u64,
    /// The last commit with something of it.
    dirtied: u64,
    uses: Cell<u32>,
}

/// Hashes numbers quickly, and alike in each run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mix(u64);

impl Hasher for Mix {
    fn finish(&self) -> u64 {
        self.0.rotate_left(26)
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = self.0.wrapping_add(number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }
}

/// A table by numbers.
pub type Map<K, V> = HashMap<K, V, BuildHasherDefault<Mix>>;

impl FileSystem {
    /// What operations may do under it. Who has the file system alone may do everything.
    pub fn right(&self, glock: Glock) -> Option<Mode> {
        if !self.options.is_shared {
            return Some(Mode::Exclusive);
        }
        let right = self.rights.get(&glock)?;
        right.uses.set(right.uses.get().wrapping_add(1));
        right.mode
    }

    /// Glocks that the next new inodes will need.
    pub fn take_ahead(&mut self) -> Vec<Glock> {
        self.groups.ahead.drain(..).map(Glock::Inode).collect()
    }

    /// Another number whenever an operation has asked for a glock.
    pub fn uses(&self, glock: Glock) -> u32 {
        self.rights.get(&glock).map_or(0, |right| right.uses.get())
    }

    /// Stops an operation that lacks `needed`, to ask for `wanted`.
    pub(crate) fn require(&self, glock: Glock, needed: Mode, wanted: Mode) -> Step<()> {
        if self.right(glock) >= Some(needed) { Ok(()) } else { Err(Stop::Lock(glock, wanted)) }
    }

    /// Operations may use a glock from now on. `era` is another one where its inode may have been freed since the last time.
    pub fn grant(&mut self, glock: Glock, mode: Mode, era: u64) {
        let right = self.rights.entry(glock).or_default();
        (right.mode, right.era) = (Some(mode), era);
        if let Glock::Group(at) = glock {
            self.groups.granted(at);
        }
    }

    /// What [`FileSystem::grant`] said last.
    pub fn era(&self, glock: Glock) -> u64 {
        self.rights.get(&glock).map_or(0, |right| right.era)
    }

    /// Operations may do no more than that from now on. Others may have the rest once [`FileSystem::settled`] has come to
    /// [`FileSystem::dirtied`]: a block is live in one journal at most.
    pub fn restrict(&mut self, glock: Glock, mode: Option<Mode>) {
        self.rights.entry(glock).and_modify(|right| right.mode = mode);
        if let Glock::Group(at) = glock {
            self.groups.lost(at);
        }
    }

    /// The last commit that has something of a glock.
    pub fn dirtied(&self, glock: Glock) -> u64 {
        self.rights.get(&glock).map_or(0, |right| right.dirtied)
    }

    /// Forgets a glock and its blocks: others may change them.
    pub fn give_up(&mut self, glock: Glock) {
        self.rights.remove(&glock);
        self.store.forget(glock);
    }

    pub(crate) fn dirty(&mut self, glock: Glock, commit: u64) {
        self.rights.entry(glock).and_modify(|right| right.dirtied = commit);
    }
}
