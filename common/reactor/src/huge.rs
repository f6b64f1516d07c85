//! Huge pages for the buffers of direct IO: a transfer is one piece of memory to the disk, instead of one for each page. They are
//! transparent ones, which nobody has to set aside; where the kernel has none, they are small pages like any others.

use std::sync::atomic::{AtomicUsize, Ordering};

use block::Reserve;
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};

const HUGE_BYTES: usize = 2 << 20;
/// What a process takes, as it needs them, and keeps.
const HUGE_PAGES_MAX: usize = 64;

pub(crate) static RESERVE: Reserve = Reserve::new(grow);

fn grow() -> Option<&'static mut [u8]> {
    static TAKEN: AtomicUsize = AtomicUsize::new(0);
    let one_more = |taken| (taken < HUGE_PAGES_MAX).then_some(taken + 1);
    TAKEN.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the mapping is new, zeroed, and never given back. Twice the size has an aligned part; the rest is never touched.
    unsafe {
        let all = mmap_anonymous(std::ptr::null_mut(), 2 * HUGE_BYTES, access, MapFlags::PRIVATE).ok()?;
        let start = all.byte_add(all.addr().next_multiple_of(HUGE_BYTES) - all.addr());
        // A kernel without huge pages says so.
        let _ = madvise(start, HUGE_BYTES, Advice::LinuxHugepage);
        Some(std::slice::from_raw_parts_mut(start.cast(), HUGE_BYTES))
    }
}
