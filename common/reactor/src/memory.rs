//! Returns the memory of a past load to the kernel. Each ring drops the buffers that it no longer needs, and another thread frees their pages.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base::Mono;
use block::Pool;

use crate::huge_pages;

/// A buffer is dropped after one to two of these intervals without use.
pub const RELEASE_INTERVAL: Duration = Duration::from_secs(2);
/// An idle thread does not wake up to drop less than this.
const IDLE_BYTES_MAX: usize = 256 << 10;
/// The allocator is searched for free pages once this much was dropped.
const TRIM_BYTES_MIN: usize = 4 << 20;

static DROPPED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The time at which a ring next drops its unused buffers.
pub(crate) struct BufferSweep(Cell<Mono>);

impl BufferSweep {
    pub fn new() -> BufferSweep {
        BufferSweep(Cell::new(Mono::ZERO))
    }

    /// Drops the unused buffers if that is due.
    pub fn poll(&self, pool: &Pool, now: Mono) {
        if now >= self.0.get() {
            DROPPED_BYTES.fetch_add(pool.release_unused(), Ordering::Relaxed);
            self.0.set(now + RELEASE_INTERVAL);
        }
    }

    /// Ends a sleep early if the next sweep may have work.
    pub fn limit_sleep(&self, pool: &Pool, until: Mono) -> Mono {
        if pool.free_bytes() > IDLE_BYTES_MAX { until.min(self.0.get()) } else { until }
    }
}

/// Frees the pages of dropped buffers. That can take milliseconds, so no thread that serves I/O may call it.
pub fn release_dropped_buffers() {
    huge_pages::release_free();

    if DROPPED_BYTES.load(Ordering::Relaxed) >= TRIM_BYTES_MIN {
        DROPPED_BYTES.store(0, Ordering::Relaxed);
        trim_heap();
    }
}

/// Returns the allocator's free pages to the kernel. glibc otherwise keeps all that lie below a live allocation.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: the call is thread-safe, and touches only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_thread_wakes_up_until_its_buffers_are_dropped() {
        let pool = Pool::default();
        let sweep = BufferSweep::new();
        let never = Mono::ZERO + Duration::from_secs(3600);
        sweep.poll(&pool, Mono::ZERO);
        drop(pool.get(1 << 20));

        let wakeups = [(); 3].map(|()| {
            let now = sweep.limit_sleep(&pool, never);
            sweep.poll(&pool, now);
            (now.since(Mono::ZERO).as_secs(), pool.free_bytes())
        });
        assert_eq!(wakeups, [(2, 1 << 20), (4, 0), (3600, 0)]);
    }
}
