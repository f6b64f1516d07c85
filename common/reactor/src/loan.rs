//! Pages of the page cache on their way to a socket, without a copy: a pipe holds them, whatever becomes of their file.

use std::cell::{Cell, RefCell};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

use block::{Loan, PAGE_BYTES};
use rustix::io::Errno;
use rustix::pipe::{IoSliceRaw, PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice, vmsplice};
use rustix::process::{Resource, getrlimit};
use smallvec::SmallVec;

/// For fewer bytes the calls of a loan cost more than a copy.
pub(crate) const LOAN_BYTES_MIN: usize = 128 << 10;
/// What a pipe of anybody may hold.
const PIPE_BYTES: usize = 1 << 20;
/// Loans of one thread at a time.
const LOANS_MAX: usize = 32;
/// Empty pipes that it keeps.
const SPARE_PIPES_MAX: usize = 8;

struct Pipe {
    from: OwnedFd,
    to: OwnedFd,
}

/// Those of one thread.
#[derive(Default)]
pub(crate) struct Pipes {
    spare: RefCell<Vec<Pipe>>,
    out: Cell<usize>,
}

/// Who has the pages of a [`Loan`].
pub(crate) struct Lent {
    pipe: Option<Pipe>,
    left: Cell<usize>,
    home: Rc<Pipes>,
}

impl Pipes {
    /// Bytes of `file`, all of which are in memory.
    pub fn lend(self: &Rc<Self>, file: BorrowedFd<'_>, mut offset: u64, len: usize) -> Option<Loan> {
        if offset as usize % PAGE_BYTES + len > PIPE_BYTES {
            return None;
        }
        self.filled(len, |pipe| splice(file, Some(&mut offset), pipe, None, len, SpliceFlags::NONBLOCK))
    }

    pub fn lend_zeroes(self: &Rc<Self>, len: usize) -> Option<Loan> {
        #[repr(align(4096))]
        struct Zeroes([u8; 64 << 10]);
        static ZEROES: Zeroes = Zeroes([0; _]);
        if !(LOAN_BYTES_MIN..=PIPE_BYTES).contains(&len) {
            return None;
        }
        let piece = |at: usize| IoSliceRaw::from_slice(&ZEROES.0[..(len - at).min(ZEROES.0.len())]);
        let pieces: SmallVec<[_; 16]> = (0..len).step_by(ZEROES.0.len()).map(piece).collect();
        // SAFETY: it is the end of a pipe that is written to, so that the memory is only read; and that never changes.
        self.filled(len, |pipe| unsafe { vmsplice(pipe, &pieces, SpliceFlags::NONBLOCK) })
    }

    fn filled(
        self: &Rc<Self>,
        len: usize,
        fill: impl FnOnce(&OwnedFd) -> Result<usize, Errno>,
    ) -> Option<Loan> {
        if self.out.get() >= LOANS_MAX {
            return None;
        }
        let pipe = self.spare.borrow_mut().pop().or_else(|| {
            let (from, to) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
            // Where descriptors are scarce, they are for connections.
            getrlimit(Resource::Nofile)
                .current
                .is_none_or(|most| to.as_raw_fd() as u64 <= most / 2)
                .then_some(())?;
            fcntl_setpipe_size(&to, PIPE_BYTES).ok()?;
            Some(Pipe { from, to })
        })?;
        if fill(&pipe.to) != Ok(len) {
            return None;
        }
        self.out.set(self.out.get() + 1);
        Some(Loan::new(Lent { pipe: Some(pipe), left: Cell::new(len), home: Rc::clone(self) }))
    }
}

impl Lent {
    /// Gives the next `len` bytes to a socket, or a first part of them.
    pub fn send(&self, socket: BorrowedFd<'_>, len: usize, more: bool) -> Result<usize, Errno> {
        let pipe = self.pipe.as_ref().filter(|_| len <= self.left.get()).ok_or(Errno::INVAL)?;
        let flags = SpliceFlags::NONBLOCK | if more { SpliceFlags::MORE } else { SpliceFlags::empty() };
        let sent = splice(&pipe.from, None, socket, None, len, flags)?;
        self.left.set(self.left.get() - sent);
        Ok(sent)
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        self.home.out.set(self.home.out.get() - 1);
        let mut spare = self.home.spare.borrow_mut();
        // What is left in a pipe is nobody else's to see.
        if self.left.get() == 0 && spare.len() < SPARE_PIPES_MAX {
            spare.extend(self.pipe.take());
        }
    }
}
