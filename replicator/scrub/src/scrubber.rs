//! The thread that maintains one disk's checksums.

use std::io;
use std::ops::Range;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::lock;
use block::{IoError, Op};
use checksums::{Access, BLOCK_BYTES, ChecksumDevice, Counters, PAGE_DATA_BYTES, is_mismatch};
use reactor::BlockingDevice;

use crate::DiskStatus;
use crate::files::{ChecksumStore, unix_time};

/// A region becomes clean one to two of these intervals after its last write.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// The interval of status updates and log lines.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// How often unresolved blocks are tried again if nothing has changed.
const RETRY_INTERVAL: Duration = Duration::from_secs(3600);
const ERROR_DELAY: Duration = Duration::from_secs(5);
/// During foreground I/O, each step is followed by a pause that is this many times as long.
const YIELD_FACTOR: u32 = 9;
const YIELD_MAX: Duration = Duration::from_secs(2);
const LISTED_RANGES_MAX: usize = 1000;

/// Tries to repair byte ranges from another copy, and waits for that.
pub type RepairFn = Box<dyn Fn(&Scrubber, Vec<Range<u64>>) + Send>;

#[derive(Debug, Default)]
struct Shared {
    status: DiskStatus,
    damaged: Vec<Range<u64>>,
    scrub_every_seconds: u64,
    wants_retry: bool,
    wants_accept: bool,
    is_paused: bool,
    is_stopping: bool,
    has_stopped: bool,
}

/// A handle to the thread. It does not keep the disk open, and only [`Scrubber::wait`] blocks.
#[derive(Debug, Default)]
pub struct Scrubber {
    shared: Mutex<Shared>,
    changed: Condvar,
}

impl Scrubber {
    /// Starts the thread, which scans nothing before [`Scrubber::schedule`]. Without `repair`, the disk is the only copy.
    pub fn start(name: String, store: ChecksumStore, repair: Option<RepairFn>) -> io::Result<Arc<Scrubber>> {
        let shared = Mutex::new(Shared { status: store.status(), is_paused: true, ..Shared::default() });
        let handle = Arc::new(Scrubber { shared, changed: Condvar::new() });
        let (own, (started, result)) = (Arc::clone(&handle), std::sync::mpsc::sync_channel(1));
        task::detach("scrub", move || {
            let open = |access| BlockingDevice::open(store.device.with_access(access));
            match open(Access::Scan) {
                Ok(scans) => {
                    drop(started.send(Ok(())));
                    let (counted, retry_offset, error) = (Counters::default(), Some(0), None);
                    Thread { name, handle: &own, store, scans, repair, counted, retry_offset, error }.run();
                }
                Err(error) => drop(started.send(Err(error))),
            }
            own.change().has_stopped = true;
        })?;
        result.recv().map_err(io::Error::other)?.map(|()| handle)
    }

    fn change(&self) -> MutexGuard<'_, Shared> {
        let shared = lock(&self.shared);
        self.changed.notify_all();
        shared
    }

    /// The disk's recent state.
    pub fn status(&self) -> DiskStatus {
        lock(&self.shared).status.clone()
    }

    /// The first damaged byte ranges.
    pub fn damaged(&self) -> Vec<Range<u64>> {
        lock(&self.shared).damaged.clone()
    }

    /// Updates the damage in the status immediately.
    pub fn list_damage(&self, device: &ChecksumDevice) {
        let mut damaged = device.damaged();
        let bytes = damaged.iter().map(|range| range.end - range.start).sum();
        damaged.truncate(LISTED_RANGES_MAX);
        let shared = &mut *lock(&self.shared);
        (shared.damaged, shared.status.damaged_bytes) = (damaged, bytes);
    }

    /// Allows scans, and sets the seconds between scrubs. 0 means that they start only on request.
    pub fn schedule(&self, scrub_every_seconds: u64) {
        let mut shared = self.change();
        (shared.scrub_every_seconds, shared.is_paused) = (scrub_every_seconds, false);
    }

    /// Starts the scrub with this number, unless that has happened. A running scrub continues until it has read everything once more.
    pub fn scrub(&self, round: u64) {
        if round > self.status().scrub_round {
            let status = &mut self.change().status;
            (status.scrub_round, status.scrub_remaining_bytes) =
                (round.max(status.scrub_round), status.size_bytes);
        }
    }

    /// Tries the unresolved blocks again, because another copy may have become available.
    pub fn retry(&self) {
        self.change().wants_retry = true;
    }

    /// Makes the blocks that cannot be repaired readable as they are.
    pub fn accept(&self) {
        self.change().wants_accept = true;
    }

    /// Makes the thread store all checksums and end.
    pub fn stop(&self) {
        self.change().is_stopping = true;
    }

    /// Whether [`Scrubber::stop`] was called.
    pub fn is_stopping(&self) -> bool {
        lock(&self.shared).is_stopping
    }

    /// Waits until the thread has released the disk, and returns whether it has.
    pub fn wait(&self, timeout: Duration) -> bool {
        let shared =
            self.changed.wait_timeout_while(lock(&self.shared), timeout, |shared| !shared.has_stopped);
        shared.unwrap_or_else(PoisonError::into_inner).0.has_stopped
    }

    fn sleep(&self, time: Duration) {
        let shared = lock(&self.shared);
        if !shared.is_stopping && !time.is_zero() {
            drop(self.changed.wait_timeout(shared, time));
        }
    }
}

impl ChecksumStore {
    fn status(&self) -> DiskStatus {
        let header = &self.header;
        DiskStatus {
            size_bytes: header.data_bytes.get(),
            scrub_round: header.scrub_round.get(),
            scrub_remaining_bytes: header.scrub_remaining.get(),
            last_scrub: Some(header.scrub_finished.get()).filter(|time| *time != 0),
            bad_blocks: header.detected.get(),
            recent_bad_blocks: header.detected.get().saturating_sub(header.detected_when_clean.get()),
            repaired_blocks: header.repaired.get(),
            saved_blocks: self.saved_blocks,
            has_unresolved_blocks: self.device.next_unresolved(0).is_some(),
            ..DiskStatus::default()
        }
    }
}

struct Thread<'a> {
    name: String,
    handle: &'a Scrubber,
    store: ChecksumStore,
    scans: BlockingDevice,
    repair: Option<RepairFn>,
    /// The device's counters when they were last added to the header.
    counted: Counters,
    /// Where the current pass over the unresolved blocks continues.
    retry_offset: Option<u64>,
    error: Option<String>,
}

impl Thread<'_> {
    fn run(mut self) {
        let [mut last_tick, mut last_checkpoint, mut last_retry] = [Instant::now(); 3];
        let (mut saved, mut requests, mut prefers_scrub) = (self.store.header, 0, false);
        while !self.handle.is_stopping() {
            let started = Instant::now();
            if last_retry.elapsed() >= RETRY_INTERVAL {
                last_retry = started;
                self.handle.retry();
            }
            prefers_scrub = !prefers_scrub;
            let step = self.step(prefers_scrub);
            let now_requests = self.store.device.counters().requests;
            let is_busy = std::mem::replace(&mut requests, now_requests) != now_requests;
            let pause = match &step {
                Ok(true) => (started.elapsed() * YIELD_FACTOR * u32::from(is_busy)).min(YIELD_MAX),
                Ok(false) => TICK_INTERVAL,
                Err(_) => ERROR_DELAY,
            };
            self.error = step.err().map(|error| format!("cannot scrub the disk: {error}"));
            if last_tick.elapsed() + pause >= TICK_INTERVAL {
                last_tick = Instant::now();
                self.publish();
            }
            let header = self.store.header;
            let is_milestone =
                header.scrub_round != saved.scrub_round || header.scrub_finished != saved.scrub_finished;
            if is_milestone || last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL {
                self.checkpoint(header != saved);
                self.store.count_saved_blocks();
                (saved, last_checkpoint) = (self.store.header, Instant::now());
            }
            self.handle.sleep(pause);
        }
        self.publish();
        // The second checkpoint finds every region idle.
        self.checkpoint(false);
        self.checkpoint(true);
    }

    fn checkpoint(&mut self, saves_header: bool) {
        let result = self.scans.flush().map_err(io::Error::other);
        if let Err(error) = result.and_then(|()| {
            if saves_header { self.store.save_header().map_err(io::Error::other) } else { Ok(()) }
        }) {
            tracing::error!(disk = %self.name, %error, "cannot store the checksums");
        }
    }

    /// Adds new events to the header and the log.
    fn count(&mut self) {
        let (new, header) = (self.store.device.counters(), &mut self.store.header);
        let old = std::mem::replace(&mut self.counted, new);
        let (detected, repaired) = (new.detected - old.detected, new.repaired - old.repaired);
        header.detected = header.detected.get().saturating_add(detected).into();
        header.repaired = header.repaired.get().saturating_add(repaired).into();
        if detected > 0 {
            tracing::error!(disk = %self.name, blocks = detected, last_offset = new.last_detected, "found corrupt or unreadable blocks");
        }
        if repaired > 0 {
            tracing::warn!(disk = %self.name, blocks = repaired, "repaired blocks with the peer's copy");
        }
        if new.resolved > old.resolved {
            tracing::info!(disk = %self.name, blocks = new.resolved - old.resolved, "renewed checksums that a crash or an error had left in doubt");
        }
        if new.lost_pages > old.lost_pages {
            tracing::error!(disk = %self.name, pages = new.lost_pages - old.lost_pages, "parts of the checksum file are corrupt; rebuilding them");
        }
        if (new.detected, new.read_errors, new.lost_pages) != (old.detected, old.read_errors, old.lost_pages)
        {
            self.handle.retry();
        }
    }

    fn publish(&mut self) {
        self.count();
        self.handle.list_damage(&self.store.device);
        let store_error =
            self.counted.store_error.map(|error| format!("cannot write the checksum file: {error}"));
        let mut shared = lock(&self.handle.shared);
        self.adopt_round(shared.status.scrub_round);
        shared.status = DiskStatus {
            damaged_bytes: shared.status.damaged_bytes,
            error: store_error.or_else(|| self.error.clone()),
            ..self.store.status()
        };
    }

    fn adopt_round(&mut self, round: u64) {
        let header = &mut self.store.header;
        if header.scrub_round < round {
            (header.scrub_round, header.scrub_remaining) = (round.into(), header.data_bytes);
            header.detected_before_scrub = header.detected;
            tracing::info!(disk = %self.name, "starting a scrub");
        }
    }

    /// Returns whether there was any work.
    fn step(&mut self, prefers_scrub: bool) -> io::Result<bool> {
        let mut shared = lock(&self.handle.shared);
        if shared.is_paused {
            return Ok(false);
        }
        if self.retry_offset.is_none() && std::mem::take(&mut shared.wants_retry) {
            self.retry_offset = Some(0);
        }
        let header = self.store.header;
        let is_due = header.scrub_remaining == 0
            && (1..=unix_time().abs_diff(header.scrub_finished.get())).contains(&shared.scrub_every_seconds);
        self.adopt_round(
            shared.status.scrub_round.max(header.scrub_round.get().saturating_add(is_due.into())),
        );
        let wants_accept = std::mem::take(&mut shared.wants_accept);
        drop(shared);
        self.store.schedule_new_space();
        if wants_accept {
            self.accept()?;
        }
        self.retry_offset = self.retry_offset.and_then(|offset| self.store.device.next_unresolved(offset));
        let is_scrubbing = self.store.header.scrub_remaining > 0;
        match self.retry_offset.filter(|_| !(is_scrubbing && prefers_scrub)) {
            Some(offset) => {
                self.scan(offset, PAGE_DATA_BYTES)?;
                self.retry_offset = Some(offset + PAGE_DATA_BYTES);
            }
            None if is_scrubbing => self.scrub_step()?,
            None => return Ok(false),
        }
        Ok(true)
    }

    fn scrub_step(&mut self) -> io::Result<()> {
        let size = self.store.header.data_bytes.get().max(1);
        let offset = self.store.header.scrub_offset.get() % size;
        let len = (PAGE_DATA_BYTES - offset % PAGE_DATA_BYTES).min(size - offset);
        self.scan(offset, len)?;
        let remaining = self.store.header.scrub_remaining.get().min(size).saturating_sub(len);
        (self.store.header.scrub_offset, self.store.header.scrub_remaining) =
            ((offset + len).into(), remaining.into());
        if remaining == 0 {
            self.count();
            let header = &mut self.store.header;
            let bad_blocks = header.detected.get().saturating_sub(header.detected_before_scrub.get());
            header.scrub_finished = unix_time().into();
            if bad_blocks == 0 {
                header.detected_when_clean = header.detected;
            }
            tracing::info!(disk = %self.name, bad_blocks, "the scrub has finished");
            self.publish();
        }
        Ok(())
    }

    fn scan(&self, offset: u64, len: u64) -> io::Result<()> {
        let suspects = self.scans.apply(Op::Map, offset, len).map_err(io::Error::other)?;
        let ranges = Vec::from_iter(suspects.iter().map(|extent| extent.offset..extent.offset + extent.len));
        match &self.repair {
            _ if ranges.is_empty() => {}
            Some(repair) => repair(self.handle, ranges),
            None => self.each_block(Access::Resolve, ranges)?,
        }
        Ok(())
    }

    fn accept(&self) -> io::Result<()> {
        let listed = self.store.device.damaged();
        if let Some(repair) = &self.repair {
            repair(self.handle, listed.clone());
            // Any copy that the peer can read is preferred, so that the disks end up identical.
            self.each_block(Access::Forget, listed.clone())?;
            repair(self.handle, listed.clone());
        }
        let bytes: u64 = listed.iter().map(|range| range.end - range.start).sum();
        tracing::warn!(disk = %self.name, bytes, "accepting corrupt blocks as they are");
        self.each_block(Access::Accept, listed)
    }

    fn each_block(&self, access: Access, ranges: Vec<Range<u64>>) -> io::Result<()> {
        let device = BlockingDevice::open(self.store.device.with_access(access))?;
        let offsets = ranges
            .into_iter()
            .flat_map(|range| range.step_by(BLOCK_BYTES as usize))
            .take_while(|_| !self.handle.is_stopping());
        let mut errors = offsets.filter_map(|offset| device.apply(Op::Map, offset, BLOCK_BYTES).err());
        errors
            .find(|error: &IoError| !is_mismatch(error))
            .map_or(Ok(()), |error| Err(io::Error::other(error)))
    }
}
