//! The memory behind buffers, which comes from the allocator or from a [`PageReserve`].

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard};

use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// The alignment and granularity of buffers. It is enough for O_DIRECT on all current devices.
pub const PAGE_BYTES: usize = 4096;

/// The number of size classes that are kept for reuse: 1, 2, 4 ... 256 pages.
pub(crate) const SIZE_CLASSES: usize = 9;

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(4096))]
pub(crate) struct Page([u8; PAGE_BYTES]);

/// Contiguous pages from the heap or from a reserve.
pub(crate) enum Pages {
    Heap(Box<[Page]>),
    Reserved(ReservedPages),
}

impl Pages {
    /// Allocates `n` zeroed pages on the heap.
    pub fn new(n: usize) -> Pages {
        // There is no way to recover if a few pages cannot be allocated, so use the standard out-of-memory handler.
        let fail = |_| std::alloc::handle_alloc_error(std::alloc::Layout::new::<Page>());
        Pages::Heap(Page::new_vec_zeroed(n).unwrap_or_else(fail).into_boxed_slice())
    }
}

impl Default for Pages {
    #[inline]
    fn default() -> Self {
        Pages::Heap(Box::default())
    }
}

impl Deref for Pages {
    type Target = [Page];

    #[inline]
    fn deref(&self) -> &[Page] {
        match self {
            Pages::Heap(pages) => pages,
            Pages::Reserved(piece) => piece.pages,
        }
    }
}

impl DerefMut for Pages {
    #[inline]
    fn deref_mut(&mut self) -> &mut [Page] {
        match self {
            Pages::Heap(pages) => pages,
            Pages::Reserved(piece) => piece.pages,
        }
    }
}

type FreeLists = [Vec<&'static mut [Page]>; SIZE_CLASSES];

/// Special memory, such as huge pages, that the allocator does not provide. The pools of all threads share it.
pub struct PageReserve {
    grow: fn() -> Option<&'static mut [u8]>,
    free: Mutex<FreeLists>,
}

impl PageReserve {
    /// Creates a reserve that obtains memory from `grow`, which must return at least 256 whole pages, or `None` if it has no
    /// more.
    pub const fn new(grow: fn() -> Option<&'static mut [u8]>) -> PageReserve {
        PageReserve { grow, free: Mutex::new([const { Vec::new() }; SIZE_CLASSES]) }
    }

    /// Takes memory of the given size class.
    pub(crate) fn take(&'static self, size_class: usize) -> Option<Pages> {
        let free = self.lock().get_mut(size_class)?.pop();
        let pages = free.or_else(|| {
            let more = <[Page]>::mut_from_bytes((self.grow)()?).ok()?;
            let mut pieces = more.chunks_exact_mut(1 << size_class);
            let first = pieces.next();
            self.lock()[size_class].extend(pieces);
            first
        })?;

        Some(Pages::Reserved(ReservedPages { pages, owner: self }))
    }

    /// Forgets the memory from each call of `grow` that is completely free, and returns its addresses. `grow` must return `unit_bytes`
    /// at a multiple of that size.
    pub fn remove_free_units(&self, unit_bytes: usize) -> Vec<usize> {
        let unit_of = |piece: &[Page]| piece.as_ptr().addr() / unit_bytes * unit_bytes;
        let mut removed = Vec::new();

        for pieces in self.lock().iter_mut() {
            let mut free_bytes = BTreeMap::<usize, usize>::new();
            for piece in pieces.iter() {
                *free_bytes.entry(unit_of(piece)).or_default() += piece.len() * PAGE_BYTES;
            }

            free_bytes.retain(|_, bytes| *bytes == unit_bytes);
            pieces.retain(|piece| !free_bytes.contains_key(&unit_of(piece)));
            removed.extend(free_bytes.keys());
        }

        removed
    }

    fn lock(&self) -> MutexGuard<'_, FreeLists> {
        base::lock(&self.free)
    }
}

/// Pages that return to their reserve when dropped, on any thread.
pub(crate) struct ReservedPages {
    pages: &'static mut [Page],
    owner: &'static PageReserve,
}

impl Drop for ReservedPages {
    fn drop(&mut self) {
        let pages = std::mem::take(&mut self.pages);
        self.owner.lock()[pages.len().trailing_zeros() as usize].push(pages);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::{Buf, Pool};

    #[test]
    fn large_buffers_use_reserve_and_return_from_any_thread() {
        static IS_EXHAUSTED: AtomicBool = AtomicBool::new(false);

        static RESERVE: PageReserve = PageReserve::new(|| {
            let pages =
                Page::new_vec_zeroed(256).ok().filter(|_| !IS_EXHAUSTED.swap(true, Ordering::Relaxed))?;
            let bytes = pages.leak().as_mut_bytes();
            bytes.fill(7);
            Some(bytes)
        });

        let pool = Pool::default();
        drop(pool.get(256 << 10));
        pool.use_reserve(&RESERVE);
        assert_eq!(pool.get(4096)[0], 0, "a small buffer must not come from the reserve");

        let of_reserve = |bufs: &[Buf]| bufs.iter().filter(|buf| buf.iter().all(|&byte| byte == 7)).count();
        let bufs: Vec<Buf> = (0..6).map(|_| pool.get(256 << 10)).collect();
        assert_eq!((of_reserve(&bufs), pool.used_bytes()), (4, 6 << 18));

        let detached: Vec<_> = bufs.into_iter().map(Buf::detach).collect();
        std::thread::scope(|scope| scope.spawn(move || drop(detached)).join()).unwrap();

        let bufs: Vec<Buf> = (0..6).map(|_| pool.get(256 << 10)).collect();
        assert_eq!(of_reserve(&bufs), 4);
    }
}
