//! Deletes elements of hash maps while packet programs may hold pointers to them.
//!
//! The kernel reuses a deleted element for the next insertion, without an RCU grace period. A program that had looked up the old key
//! would then read or change another connection's entry. Three rules prevent that:
//!
//! - A packet program never deletes an element that another program can have found. It passes the packet to the daemon instead.
//! - A packet program registers its run in its processor's [`Readers`](crate::bpf::layout::Readers) row while it holds pointers. It inserts
//!   nothing while [`GlobalState::is_reclaiming`](crate::bpf::layout::GlobalState::is_reclaiming) is set.
//! - The daemon deletes only inside [`Maps::reclaim`]. That function waits for all runs that overlapped a deletion to end, and then
//!   allows insertions again.

use std::io;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use crate::bpf::maps::{GLOBAL_STATE, Maps, READERS};

/// How long to wait for a run of a packet program to end. A run takes about a microsecond, unless a hypervisor has paused its
/// processor.
const READER_TIMEOUT: Duration = Duration::from_secs(10);

impl Maps {
    /// Runs `delete`, which may delete elements but must not insert any. Established connections are forwarded meanwhile.
    pub fn reclaim<T>(&self, delete: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        self.global_state.store(0, GLOBAL_STATE.is_reclaiming(), 1);
        self.wait_for_readers()?;
        let deleted = delete();
        self.finish_reclaim().and(deleted)
    }

    /// Allows insertions again. A new daemon calls it too, in case the previous one was killed inside [`Self::reclaim`].
    pub fn finish_reclaim(&self) -> io::Result<()> {
        self.wait_for_readers()?;
        self.global_state.store(0, GLOBAL_STATE.is_reclaiming(), 0);
        Ok(())
    }

    /// Returns when every run of a packet program that began before the call has ended.
    fn wait_for_readers(&self) -> io::Result<()> {
        fence(Ordering::SeqCst);
        let began = Instant::now();

        for processor in 0..self.readers.map.definition().entries as usize {
            let runs = || self.readers.load(processor, READERS.runs());
            let seen = runs();
            while seen as u32 != 0 && runs() == seen {
                if began.elapsed() > READER_TIMEOUT {
                    let text =
                        format!("timed out after 10 s waiting for the packet program on CPU {processor}");
                    return Err(io::Error::new(io::ErrorKind::TimedOut, text));
                }
                std::thread::yield_now();
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inserts_stay_blocked_until_run_overlapping_deletion_ends_needs_root() {
        let maps = Maps::new(16).unwrap();
        let [global_state, readers] =
            [&maps.global_state.map, &maps.readers.map].map(|map| map.mmap(0, 4096, true).unwrap());
        let is_reclaiming =
            || global_state.words()[GLOBAL_STATE.is_reclaiming().offset() / 8].load(Ordering::Acquire) != 0;
        let runs = &readers.words()[0];

        let daemon = std::thread::spawn(move || {
            // A program starts running during the deletion.
            let delete = || Ok(maps.readers.word(0, READERS.runs()).fetch_add(1, Ordering::SeqCst));
            maps.reclaim(delete)
        });

        testkit::wait::wait_for("the deletion", || runs.load(Ordering::Acquire) == 1);
        for _ in 0..20 {
            std::thread::yield_now();
            assert!(is_reclaiming());
        }

        runs.store(1 << 32, Ordering::Release);
        daemon.join().unwrap().unwrap();
        assert!(!is_reclaiming());
    }
}
