//! Huge pages for direct I/O buffers, so that a transfer is one memory segment instead of one per page. They are transparent huge
//! pages, which need no reservation. If the kernel has none, ordinary pages are used.

use std::ffi::c_void;
use std::ptr;
use std::sync::atomic::{AtomicUsize, Ordering};

use block::PageReserve;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

const HUGE_PAGE_BYTES: usize = 2 << 20;
/// The maximum number of huge pages per process. They are allocated on demand.
const HUGE_PAGES_MAX: usize = 64;

pub(crate) static RESERVE: PageReserve = PageReserve::new(grow);
static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

fn grow() -> Option<&'static mut [u8]> {
    let one_more = |taken| (taken < HUGE_PAGES_MAX).then_some(taken + 1);
    ALLOCATED.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;

    let access = ProtFlags::READ | ProtFlags::WRITE;

    // SAFETY: the mapping is new and zeroed. At twice the size, it contains an aligned huge page, and nothing refers to the rest. The page
    // stays mapped until the reserve has given up all references to it.
    unsafe {
        let all = mmap_anonymous(ptr::null_mut(), 2 * HUGE_PAGE_BYTES, access, MapFlags::PRIVATE).ok()?;
        let head_bytes = all.addr().next_multiple_of(HUGE_PAGE_BYTES) - all.addr();
        let start = all.byte_add(head_bytes);

        unmap(all, head_bytes);
        unmap(start.byte_add(HUGE_PAGE_BYTES), HUGE_PAGE_BYTES - head_bytes);

        // This fails harmlessly on a kernel without huge pages.
        let _ = madvise(start, HUGE_PAGE_BYTES, Advice::LinuxHugepage);
        Some(std::slice::from_raw_parts_mut(start.cast(), HUGE_PAGE_BYTES))
    }
}

/// # Safety
/// Nothing may refer to the range.
unsafe fn unmap(start: *mut c_void, bytes: usize) {
    if bytes == 0 {
        return;
    }

    // SAFETY: the caller guarantees that nothing refers to the range.
    let result = unsafe { munmap(start, bytes) };
    if let Err(error) = result {
        tracing::warn!(%error, bytes, "cannot release the memory of buffers");
    }
}

/// Returns the huge pages without a buffer to the kernel. Unlike advice, unmapping also frees locked memory.
pub(crate) fn release_free() {
    for address in RESERVE.remove_free_units(HUGE_PAGE_BYTES) {
        // SAFETY: `grow` has mapped this page, and the reserve has dropped the only references to it.
        unsafe { unmap(ptr::without_provenance_mut(address), HUGE_PAGE_BYTES) };
        ALLOCATED.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_is_given_up_only_when_all_its_buffers_are_free() {
        static OWN_RESERVE: PageReserve = PageReserve::new(grow);
        let pool = block::Pool::default();
        pool.use_reserve(&OWN_RESERVE);

        let [first, second, third, mut kept] = [(); 4].map(|()| pool.get(HUGE_PAGE_BYTES / 2));
        let free_page = first.as_ptr().addr();
        drop((first, second, third));
        pool.trim();
        assert_eq!(OWN_RESERVE.remove_free_units(HUGE_PAGE_BYTES), [free_page]);

        kept.fill(1);
        assert_eq!(pool.get(HUGE_PAGE_BYTES / 2).as_ptr().addr(), kept.as_ptr().addr() - kept.len());
    }
}
