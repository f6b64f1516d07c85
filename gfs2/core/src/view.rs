//! Blocks as an operation sees them.

use std::sync::Arc;

use gfs2_ondisk::{Dinode, Fault, Geometry, Kind};

use crate::glock::{Glock, Mode};
use crate::mount::FileSystem;
use crate::stop::{Step, Stop};

/// Seconds and nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub i64, pub u32);

/// Who has blocks.
pub trait View {
    /// The file system that they are of.
    fn file_system(&self) -> &FileSystem;

    /// A block of a glock, if it is in memory. Where this node lacks the glock, it is asked for in that mode.
    fn owned(&self, owner: Glock, at: u64, wanted: Mode) -> Step<&Arc<[u8]>>;

    /// The mode that glocks are asked for in.
    fn wants(&self) -> Mode {
        Mode::Shared
    }

    /// A block of the inode in block `inode`.
    fn block(&self, inode: u64, at: u64) -> Step<&Arc<[u8]>> {
        self.owned(Glock::Inode(inode), at, self.wants())
    }

    /// Sizes of the file system.
    fn geometry(&self) -> Geometry {
        self.file_system().system.geometry
    }

    /// A block that has to be of this kind, of the inode or the group in block `of`.
    fn metadata(&self, of: u64, at: u64, kind: Kind) -> Step<&[u8]> {
        let block = self.owned(owner(of, kind), at, self.wants())?;
        if kind.is(block) { Ok(block) } else { Err(wrong_kind(at, kind, block)) }
    }

    /// An inode.
    fn inode(&self, at: u64) -> Step<Dinode> {
        let block = self.block(at, at)?;
        let dinode = Dinode::read(block);
        dinode.check_shape(at, block, self.geometry()).first()?;
        Ok(dinode)
    }
}

pub(crate) fn owner(of: u64, kind: Kind) -> Glock {
    if matches!(kind, Kind::Group | Kind::Bitmap) { Glock::Group(of) } else { Glock::Inode(of) }
}

fn wrong_kind(at: u64, kind: Kind, block: &[u8]) -> Stop {
    match kind.check(at, block).first() {
        Err(fault) => fault.into(),
        Ok(()) => damaged(at, "mh_type", 0, "has to be of another kind"),
    }
}

pub(crate) fn damaged(block: u64, field: &'static str, found: u64, right: &str) -> Stop {
    Stop::Damaged(Fault { block, field, found, right: right.into() })
}

/// Has all of these blocks read at once, where any is missing: an operation that misses one after the other begins as often.
pub(crate) fn gather(view: &dyn View, inode: u64, blocks: &[u64]) -> Step<()> {
    let mut missing = Vec::new();
    for at in blocks {
        match view.block(inode, *at) {
            Err(Stop::Missing(more)) => missing.extend(more),
            found => drop(found?),
        }
    }
    if missing.is_empty() { Ok(()) } else { Err(Stop::Missing(missing)) }
}

/// The file system as it is.
#[derive(Clone, Copy, Debug)]
pub struct Look<'a>(pub(crate) &'a FileSystem);

impl View for Look<'_> {
    fn file_system(&self) -> &FileSystem {
        self.0
    }

    fn owned(&self, owner: Glock, at: u64, wanted: Mode) -> Step<&Arc<[u8]>> {
        self.0.require(owner, Mode::Shared, wanted)?;
        self.0.store.block(owner, at)
    }
}

/// Another view, for what is only read: other nodes keep their right to read it, too.
#[derive(Clone, Copy)]
pub struct Reading<'a>(pub &'a dyn View);

impl View for Reading<'_> {
    fn file_system(&self) -> &FileSystem {
        self.0.file_system()
    }

    fn owned(&self, owner: Glock, at: u64, wanted: Mode) -> Step<&Arc<[u8]>> {
        self.0.owned(owner, at, wanted)
    }
}
