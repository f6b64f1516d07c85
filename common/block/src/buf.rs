//! Owned, page-aligned buffers and their per-thread pool.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::rc::Rc;

use zerocopy::IntoBytes;

use crate::pages::{PAGE_BYTES, PageReserve, Pages, SIZE_CLASSES};

/// An owned, page-aligned buffer. Dropping it returns its memory to its pool.
///
/// A pooled buffer contains its previous user's data, so fill it before passing it on.
pub struct Buf {
    pages: Pages,
    start: usize,
    len: usize,
    owner: Option<Rc<FreePages>>,
}

impl Buf {
    /// A zeroed buffer of `len` bytes that belongs to no pool.
    #[inline]
    pub fn zeroed(len: usize) -> Self {
        Buf {
            pages: if len == 0 { Pages::default() } else { Pages::new(len.div_ceil(PAGE_BYTES)) },
            start: 0,
            len,
            owner: None,
        }
    }

    /// A buffer with a copy of `bytes`.
    pub fn copy_of(bytes: &[u8]) -> Self {
        let mut b = Self::zeroed(bytes.len());
        b.copy_from_slice(bytes);
        b
    }

    /// Keeps the first `len` bytes; a `len` beyond the current length changes nothing.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Removes the first `n` bytes (at most all) from the view.
    pub fn advance(&mut self, n: usize) {
        let n = n.min(self.len);
        self.start += n;
        self.len -= n;
    }

    /// Narrows the view to `range` of the current view.
    ///
    /// # Panics
    /// If the range does not lie within the current view.
    #[inline]
    pub fn narrow(&mut self, range: Range<usize>) {
        assert!(range.start <= range.end && range.end <= self.len, "range outside the buffer");
        self.start += range.start;
        self.len = range.end - range.start;
    }

    /// Returns the view's range within the buffer's memory. After [`Buf::widen`], passing it to [`Buf::narrow`] restores the
    /// view.
    pub fn view(&self) -> Range<usize> {
        self.start..self.start + self.len
    }

    /// Resets the view to all of the buffer's memory.
    #[inline]
    pub fn widen(&mut self) {
        self.start = 0;
        self.len = self.capacity();
    }

    /// Returns the size of the buffer's memory in bytes.
    #[inline]
    pub fn capacity(&self) -> usize {
        self.pages.len() * PAGE_BYTES
    }

    /// Detaches the buffer from its pool, so that it can move to another thread. No data is copied.
    pub fn detach(mut self) -> DetachedBuf {
        if let Some(owner) = self.owner.take() {
            owner.used.set(owner.used.get().saturating_sub(self.pages.len() * PAGE_BYTES));
        }
        DetachedBuf { pages: std::mem::take(&mut self.pages), start: self.start, len: self.len }
    }
}

/// A buffer that belongs to no pool, because it is moving between threads or in use on another thread.
pub struct DetachedBuf {
    pages: Pages,
    start: usize,
    len: usize,
}

impl DetachedBuf {
    /// Assigns the buffer to `pool`, preserving its view.
    pub fn attach(self, pool: &Pool) -> Buf {
        pool.0.used.set(pool.0.used.get() + self.pages.len() * PAGE_BYTES);
        Buf { pages: self.pages, start: self.start, len: self.len, owner: Some(Rc::clone(&pool.0)) }
    }
}

impl Deref for DetachedBuf {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        &self.pages.as_bytes()[self.start..self.start + self.len]
    }
}

impl DerefMut for DetachedBuf {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.pages.as_mut_bytes()[self.start..self.start + self.len]
    }
}

impl fmt::Debug for DetachedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DetachedBuf({} bytes)", self.len)
    }
}

impl Deref for Buf {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        &self.pages.as_bytes()[self.start..self.start + self.len]
    }
}

impl DerefMut for Buf {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.pages.as_mut_bytes()[self.start..self.start + self.len]
    }
}

impl fmt::Debug for Buf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buf({} bytes)", self.len)
    }
}

impl Drop for Buf {
    #[inline]
    fn drop(&mut self) {
        if let Some(owner) = self.owner.take() {
            owner.put(std::mem::take(&mut self.pages));
        }
    }
}

/// The minimum size, in pages, of a buffer that comes from the [`PageReserve`]. Smaller buffers gain nothing from it.
const RESERVED_PAGES_MIN: usize = 16;
/// The maximum free memory that one size class retains. Any excess is returned to the allocator.
const SIZE_CLASS_BYTES_MAX: usize = 8 * 1024 * 1024;

#[derive(Default)]
struct FreePages {
    free: RefCell<[Vec<Pages>; SIZE_CLASSES]>,
    /// How many buffers of each size class have stayed free since [`Pool::release_unused`].
    unused: [Cell<usize>; SIZE_CLASSES],
    /// The total capacity of the buffers in use.
    used: Cell<usize>,
    reserve: Cell<Option<&'static PageReserve>>,
}

impl FreePages {
    #[inline]
    fn take(&self, size_class: usize) -> Option<Pages> {
        let mut free = self.free.borrow_mut();
        let free = free.get_mut(size_class)?;
        let pages = free.pop();

        self.unused[size_class].update(|unused| unused.min(free.len()));
        pages
    }

    fn put(&self, pages: Pages) {
        let n = pages.len();
        self.used.set(self.used.get().saturating_sub(n * PAGE_BYTES));

        if !n.is_power_of_two() {
            return;
        }

        let size_class = n.trailing_zeros() as usize;
        if size_class >= SIZE_CLASSES {
            return;
        }

        let free = &mut self.free.borrow_mut()[size_class];
        if (free.len() + 1) * n * PAGE_BYTES <= SIZE_CLASS_BYTES_MAX {
            free.push(pages);
        }
    }
}

/// A thread's free buffers, by size class. Clones are handles to the same pool.
#[derive(Clone, Default)]
pub struct Pool(Rc<FreePages>);

impl Pool {
    /// Returns a buffer of `len` bytes with unspecified content.
    #[inline]
    pub fn get(&self, len: usize) -> Buf {
        let pages = len.div_ceil(PAGE_BYTES).max(1).next_power_of_two();
        let size_class = pages.trailing_zeros() as usize;
        self.0.used.set(self.0.used.get() + pages * PAGE_BYTES);

        let pages = self.0.take(size_class).unwrap_or_else(|| self.allocate_pages(pages));
        Buf { pages, start: 0, len, owner: Some(Rc::clone(&self.0)) }
    }

    #[cold]
    fn allocate_pages(&self, pages: usize) -> Pages {
        let reserve = self.0.reserve.get().filter(|_| pages >= RESERVED_PAGES_MIN);
        let reserved = reserve.and_then(|reserve| reserve.take(pages.trailing_zeros() as usize));
        reserved.unwrap_or_else(|| Pages::new(pages))
    }

    /// Makes the pool take large buffers from `reserve`, as long as the reserve has any.
    pub fn use_reserve(&self, reserve: &'static PageReserve) {
        if self.0.reserve.replace(Some(reserve)).is_none() {
            self.trim();
        }
    }

    /// Returns a zeroed buffer of `len` bytes.
    pub fn get_zeroed(&self, len: usize) -> Buf {
        let mut b = self.get(len);
        b.fill(0);
        b
    }

    /// Returns all free memory to the allocator.
    pub fn trim(&self) {
        for size_class in self.0.free.borrow_mut().iter_mut() {
            *size_class = Vec::new();
        }
    }

    /// Releases the free buffers that were not needed since the last call, and returns their total size.
    pub fn release_unused(&self) -> usize {
        let before = self.free_bytes();

        for (free, unused) in self.0.free.borrow_mut().iter_mut().zip(&self.0.unused) {
            free.drain(..unused.get().min(free.len()));
            unused.set(free.len());
        }

        before - self.free_bytes()
    }

    /// Returns the total capacity of the buffers in use. Memory limits are checked against this value.
    #[inline]
    pub fn used_bytes(&self) -> usize {
        self.0.used.get()
    }

    /// Returns the amount of free memory in the pool.
    pub fn free_bytes(&self) -> usize {
        self.0.free.borrow().iter().enumerate().map(|(i, s)| (s.len() << i) * PAGE_BYTES).sum()
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Pool({} bytes free)", self.free_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_page_aligned_and_reused() {
        let pool = Pool::default();
        let a = pool.get(5000);
        let at = a.as_ptr();
        assert_eq!(at as usize % PAGE_BYTES, 0);
        assert_eq!(pool.used_bytes(), 8192);

        drop(a);
        assert_eq!(pool.used_bytes(), 0);
        assert_eq!(pool.free_bytes(), 8192);

        let b = pool.get(6000);
        assert_eq!(b.as_ptr(), at);
        assert_eq!(b.len(), 6000);

        drop(b);
        pool.trim();
        assert_eq!(pool.free_bytes(), 0);
    }

    #[test]
    fn only_buffers_that_stayed_free_are_released() {
        let pool = Pool::default();
        drop([(); 4].map(|()| pool.get(PAGE_BYTES)));
        assert_eq!(pool.release_unused(), 0);

        drop(pool.get(PAGE_BYTES));
        assert_eq!(pool.release_unused(), 3 * PAGE_BYTES);
        assert_eq!((pool.release_unused(), pool.free_bytes()), (PAGE_BYTES, 0));
    }

    #[test]
    fn views_narrow_and_widen() {
        let mut b = Buf::copy_of(b"hello world");
        b.narrow(6..11);
        assert_eq!(&*b, b"world");

        b.advance(2);
        b.truncate(2);
        assert_eq!(&*b, b"rl");

        let view = b.view();
        b.widen();
        b.narrow(view);
        assert_eq!(&*b, b"rl");

        b.widen();
        assert_eq!(&b[..11], b"hello world");
        assert_eq!(b.len(), PAGE_BYTES);
    }

    #[test]
    fn buffer_can_move_between_threads() {
        let pool = Pool::default();
        let mut b = pool.get(5000);
        b.fill(7);
        b.narrow(100..300);

        let detached = b.detach();
        assert_eq!(pool.used_bytes(), 0);

        let detached = std::thread::scope(|s| s.spawn(move || detached).join()).unwrap();
        let b = detached.attach(&pool);
        assert_eq!((b.len(), b[0], pool.used_bytes()), (200, 7, 8192));
    }

    #[test]
    fn huge_buffers_are_not_pooled() {
        let pool = Pool::default();
        drop(pool.get(2 * 1024 * 1024));
        assert_eq!(pool.free_bytes(), 0);
    }
}
