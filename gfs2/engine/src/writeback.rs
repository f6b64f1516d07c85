//! Watches the writeback of shared mappings for two ways in which data could be lost without an error.
//!
//! - Writeback fails after the program has closed the file, so no system call reports the error. The mount reports it in the log and
//!   in the health status instead.
//! - A program reads a file into a shared mapping. An uncached read pins the destination page. If the kernel writes back and
//!   evicts that page meanwhile, the data lands in a page that no longer belongs to the file. After any writeback, the mount
//!   therefore inspects the next read of each thread. If the read's buffer is in a mapping, the mount also stores the data through
//!   the thread's page tables. The buffer of an io_uring or AIO read cannot be found, so such a read fails if its process maps a
//!   file whose modified pages were just evicted.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use base::{Mono, lock, shell_command};
use gfs2_api::DeviceNumber;
use gfs2_core::node::{FileId, NodeError};
use linux::fuse;
use runtime::health::{self, FailureScope, Probe, ProbeSubject};

/// How long a thread may take from pinning its buffer to sending the request.
const PIN_TIME_MAX: Duration = Duration::from_secs(10);
/// Like `PIN_TIME_MAX`, for asynchronous reads. If the buffer of such a read may have been evicted, the read fails, because its data
/// cannot be stored again.
const ASYNC_PIN_TIME_MAX: Duration = Duration::from_secs(1);
/// A READ or WRITE that takes this long counts as a stall if the kernel's queue is full. A stall can delay asynchronous reads whose
/// buffers are already pinned.
const STALL_MIN: Duration = Duration::from_millis(500);
/// The number of requests in flight at which the kernel's queue counts as full. It is below the real limit, because the mount may
/// not have read all queued requests yet.
const QUEUE_FULL: usize = fuse::IN_FLIGHT_MAX as usize / 2;
/// How long writebacks and evictions are remembered for reads that waited behind a stall.
const HISTORY_RETENTION: Duration = Duration::from_secs(600);
/// The maximum number of threads whose last read is remembered.
const READERS_MAX: usize = 4096;
/// How long the health status reports a failed writeback.
const FAILURE_REPORT_TIME: Duration = Duration::from_secs(600);
/// The minimum time between two log lines of the same kind.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Shared by all mounts, because a read's buffer can be a mapping of a file on another mount.
static MAPPINGS: Mutex<Mappings> =
    Mutex::new(Mappings { devices: Vec::new(), last_writeback: None, pages: RecentPages::new() });

struct Mappings {
    devices: Vec<DeviceNumber>,
    last_writeback: Option<Mono>,
    pages: RecentPages,
}

/// Lists a mount in [`devices`] until it is dropped.
pub struct Registration(DeviceNumber);

impl Registration {
    pub fn new(device: DeviceNumber) -> Registration {
        lock(&MAPPINGS).devices.push(device);
        Registration(device)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let devices = &mut lock(&MAPPINGS).devices;
        if let Some(index) = devices.iter().position(|device| *device == self.0) {
            devices.swap_remove(index);
        }
    }
}

/// The device numbers of all mounts.
pub fn devices() -> Vec<DeviceNumber> {
    lock(&MAPPINGS).devices.clone()
}

/// Records that a modified page of `file` is written back.
pub fn record_writeback(file: FileId, now: Mono) {
    let mut mappings = lock(&MAPPINGS);
    mappings.last_writeback = Some(now);
    mappings.pages.record_writeback(file.block(), now);
}

/// Records that the kernel drops the pages of `file`.
pub fn record_eviction(file: FileId) {
    lock(&MAPPINGS).pages.record_eviction(file.block());
}

/// Returns the inodes whose evicted pages may include the pinned buffer of an asynchronous read that was queued at `queued`.
pub fn evicted_inodes(queued: Mono) -> Vec<u64> {
    lock(&MAPPINGS).pages.evicted_inodes(queued)
}

/// Returns the recent evictions for the next daemon: each inode, with the time of its writeback in nanoseconds since the boot.
pub fn save_evictions() -> Vec<(u64, u64)> {
    lock(&MAPPINGS).pages.evictions.iter().map(|(inode, at)| (*inode, at.as_nanos())).collect()
}

/// Records the evictions of the previous daemon, which may concern the reads that it has left.
pub fn restore_evictions(saved: &[(u64, u64)]) {
    let mut mappings = lock(&MAPPINGS);
    for (inode, at) in saved {
        mappings.last_writeback = Some(reactor::clock::now());
        mappings.pages.record_writeback(*inode, Mono::from_nanos(*at));
        mappings.pages.record_eviction(*inode);
    }
}

/// Recent writebacks and evictions, by inode. Pinning a buffer dirties its pages, so a page is lost only if it is written back and
/// then evicted.
struct RecentPages {
    /// When each inode was last written back.
    writebacks: BTreeMap<u64, Mono>,
    /// For each inode whose pages were evicted after a writeback: the time of that writeback.
    evictions: BTreeMap<u64, Mono>,
    /// The latest time in `evictions`.
    last_eviction: Mono,
    last_pruned_at: Mono,
}

impl RecentPages {
    const fn new() -> RecentPages {
        RecentPages {
            writebacks: BTreeMap::new(),
            evictions: BTreeMap::new(),
            last_eviction: Mono::ZERO,
            last_pruned_at: Mono::ZERO,
        }
    }

    fn record_writeback(&mut self, inode: u64, now: Mono) {
        if now.since(self.last_pruned_at) >= PIN_TIME_MAX {
            for times in [&mut self.writebacks, &mut self.evictions] {
                times.retain(|_, at| *at + HISTORY_RETENTION >= now);
            }
            self.last_pruned_at = now;
        }
        self.writebacks.insert(inode, now);
    }

    fn record_eviction(&mut self, inode: u64) {
        if let Some(written) = self.writebacks.remove(&inode) {
            self.evictions.insert(inode, written);
            self.last_eviction = self.last_eviction.max(written);
        }
    }

    fn evicted_inodes(&self, queued: Mono) -> Vec<u64> {
        let is_recent = |at: Mono| at + ASYNC_PIN_TIME_MAX >= queued;
        if !is_recent(self.last_eviction) {
            return Vec::new();
        }

        self.evictions.iter().filter(|(_, at)| is_recent(**at)).map(|(inode, _)| *inode).collect()
    }
}

/// Tracks the reads, stalls and writeback failures of one mount.
#[derive(Default)]
pub struct WritebackMonitor {
    /// When the previous read of each thread was answered.
    readers: HashMap<u32, Mono>,
    /// The probe that reports a failure, and the time when a failure was last logged.
    failure: Option<(Probe, Mono)>,
    /// When a refused read was last logged.
    refusal_logged_at: Option<Mono>,
    /// When the kernel's queue was last seen full.
    last_full: Option<Mono>,
    /// The latest period in which slow requests filled the kernel's queue.
    stall: Option<Range<Mono>>,
}

impl WritebackMonitor {
    /// Records how long a READ or WRITE has taken, and how many requests are `in_flight` as it completes.
    pub fn record_request(&mut self, arrival: Mono, now: Mono, in_flight: usize) {
        if in_flight >= QUEUE_FULL {
            self.last_full = Some(now);
        }
        if now.since(arrival) >= STALL_MIN && self.last_full >= Some(arrival) {
            self.record_stall(arrival..now);
        }
    }

    /// Records a period in which requests were not served.
    pub fn record_stall(&mut self, period: Range<Mono>) {
        self.stall = Some(self.queued_since(period.start)..period.end);
    }

    /// The earliest time at which the kernel can have queued a request that arrived at `arrival`.
    pub fn queued_since(&self, arrival: Mono) -> Mono {
        let stall = self.stall.as_ref().filter(|stall| arrival <= stall.end + STALL_MIN);
        stall.map_or(arrival, |stall| stall.start.min(arrival))
    }

    /// Whether pages may have been written back since `thread` pinned the buffer of a read that arrived at `arrival`.
    pub fn may_have_lost_buffer(&mut self, thread: u32, arrival: Mono, now: Mono) -> bool {
        let last = lock(&MAPPINGS).last_writeback.filter(|last| *last + PIN_TIME_MAX >= arrival);
        let Some(last) = last else { return false };

        if self.readers.len() >= READERS_MAX {
            self.readers.clear();
        }

        self.readers.insert(thread, now).is_none_or(|previous| last >= previous)
    }

    /// Explains in the log why an asynchronous read has failed.
    pub fn log_refusal(&mut self, mount: &str, thread: u32, inode: u64, now: Mono) {
        if self.refusal_logged_at.is_none_or(|logged| now.since(logged) >= LOG_INTERVAL) {
            self.refusal_logged_at = Some(now);
            tracing::warn!(
                thread,
                inode,
                "{mount}: an io_uring or AIO read failed with ESTALE because its buffer could be in a shared mapping of this inode, \
                 whose modified pages were just evicted; repeat the read, or use pread"
            );
        }
    }

    /// Reports that pages of a mapping could not be written.
    pub fn report_failure(&mut self, mount: &str, device: &str, file: FileId, error: &NodeError, now: Mono) {
        if self.failure.as_ref().is_some_and(|(_, logged)| now.since(*logged) < LOG_INTERVAL) {
            return;
        }

        let inode = file.block();
        let text = format!(
            "changes to inode {inode} through a shared mapping were lost: {error}; find the file with \
             `{}`, check `df` and `gfs2_quota list`, and write it again",
            shell_command!("find MOUNTPOINT -xdev -inum {}", inode)
        );

        tracing::error!("{mount}: {text}");
        let subject = ProbeSubject {
            name: mount.into(),
            scope: FailureScope::Report,
            stall_timeout: Duration::MAX,
            remedy: String::new(),
        };

        let probe = Probe::new(subject).about(health::StorageId::Device(device.to_owned()));
        probe.set_failure(Some(text));
        self.failure = Some((probe, now));
    }

    /// When the health status stops reporting the failure.
    pub fn deadline(&self) -> Mono {
        self.failure.as_ref().map_or(Mono::NEVER, |(_, at)| *at + FAILURE_REPORT_TIME)
    }

    pub fn expire(&mut self, now: Mono) {
        if now >= self.deadline() {
            self.failure = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_is_at_risk_only_if_an_eviction_follows_a_recent_writeback() {
        let at = |seconds| Mono::ZERO + Duration::from_secs(seconds);
        let mut pages = RecentPages::new();
        pages.record_writeback(1, at(95));
        pages.record_eviction(2);

        for inode in [2, 3, 4] {
            pages.record_writeback(inode, at(100));
        }

        for inode in [1, 4, 5] {
            pages.record_eviction(inode);
        }

        assert_eq!(pages.evicted_inodes(at(100)), [4]);
        assert!(pages.evicted_inodes(at(102)).is_empty());
    }

    #[test]
    fn read_that_follows_a_stall_may_have_been_queued_since_its_start() {
        let at = |millis| Mono::ZERO + Duration::from_millis(millis);
        let mut mount = WritebackMonitor::default();
        mount.record_request(at(0), at(1000), 1);
        mount.record_request(at(1000), at(1100), 256);
        assert_eq!(mount.queued_since(at(1200)), at(1200));

        mount.record_request(at(2000), at(9000), 256);
        mount.record_request(at(9100), at(12_000), 256);
        assert_eq!(mount.queued_since(at(12_100)), at(2000));
        assert_eq!(mount.queued_since(at(13_000)), at(13_000));
    }
}
