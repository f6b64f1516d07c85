//! The thread that maintains one disk's checksums.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::lock;
use block::{IoError, Op};
use checksums::{Access, BLOCK_BYTES, Counters, MoveStep, PAGE_DATA_BYTES, REGION_DATA_BYTES, is_mismatch};
use reactor::BlockingDevice;
use runtime::task;

use crate::DiskStatus;
use crate::comparison::Comparison;
use crate::on_disk::find_write_log;
use crate::owner::{Allocation, DiskOwner};
use crate::scrubber::{Phase, Scrubber};
use crate::store::ChecksumStore;
use crate::unix_time;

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
/// While the disk has no other I/O, one step of a scrub reads the data of this many pages of checksums concurrently.
const IDLE_STEP_PAGES: u64 = 4;
/// One step of a move copies the checksums of this much data.
const MOVE_STEP_BYTES: u64 = 64 * REGION_DATA_BYTES;

/// Starts the thread, which scans nothing before [`Scrubber::schedule`].
pub fn start(name: String, store: ChecksumStore, owner: Box<dyn DiskOwner>) -> io::Result<Arc<Scrubber>> {
    let handle = Arc::<Scrubber>::default();
    handle.change().status = store.status();

    if owner.replica().is_some() && !store.is_on_disk() {
        let handle = Arc::clone(&handle);
        store.device.watch_changes(Arc::new(move || {
            if !std::mem::replace(&mut lock(&handle.shared).has_changed, true) {
                drop(handle.change());
            }
        }));
    }

    let own = Arc::clone(&handle);
    let (started, result) = std::sync::mpsc::sync_channel(1);
    task::detach("scrub", move || {
        let phase = match Thread::new(name, &own, store, owner) {
            Ok(thread) => {
                drop(started.send(Ok(())));
                thread.run()
            }
            Err(error) => {
                drop(started.send(Err(error)));
                Phase::Stopped
            }
        };
        own.enter(phase);
    })?;
    result.recv().map_err(io::Error::other)?.map(|()| handle)
}

/// A scan handles the pages of its range one after the other.
fn split_by_page(Range { start, end }: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    (start / PAGE_DATA_BYTES..end.div_ceil(PAGE_DATA_BYTES))
        .map(move |page| start.max(page * PAGE_DATA_BYTES)..end.min((page + 1) * PAGE_DATA_BYTES))
}

/// What this process has seen of the current scrub.
struct Pass {
    started: Instant,
    scanned_bytes: u64,
    /// The latest description of the disk, and where it starts.
    allocation: Option<(u64, Allocation)>,
}

impl Pass {
    fn new() -> Pass {
        Pass { started: Instant::now(), scanned_bytes: 0, allocation: None }
    }

    fn seconds_left(&self, remaining_bytes: u64) -> Option<u64> {
        let used = self.allocation.as_ref().map_or(u64::MAX, |(_, allocation)| allocation.total_bytes);
        let rate = self.scanned_bytes.checked_div(self.started.elapsed().as_secs())?;

        remaining_bytes.min(used.saturating_sub(self.scanned_bytes)).checked_div(rate)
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
            is_on_disk: self.is_on_disk(),
            is_recomputed: self.is_recomputed(),
            differing_bytes: header.differing_bytes.get(),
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
    owner: Box<dyn DiskOwner>,
    comparison: Comparison,
    pass: Option<Pass>,
    /// There was foreground I/O during the last step.
    is_busy: bool,
    /// How much of the disk has had its checksums copied from the file.
    moved_bytes: u64,
    last_stamp: Option<Instant>,
    /// A new disk gets its pool's label only after this thread has started.
    has_found_log: bool,
    /// The device's counters when they were last added to the header.
    counted: Counters,
    /// Where the current pass over the unresolved blocks continues.
    retry_offset: Option<u64>,
    error: Option<String>,
}

impl<'a> Thread<'a> {
    fn new(
        name: String,
        handle: &'a Scrubber,
        store: ChecksumStore,
        owner: Box<dyn DiskOwner>,
    ) -> io::Result<Thread<'a>> {
        Ok(Thread {
            scans: BlockingDevice::open(store.device.with_access(Access::Scan))?,
            comparison: Comparison::new(&store.device)?,
            name,
            handle,
            store,
            owner,
            pass: None,
            is_busy: false,
            moved_bytes: 0,
            last_stamp: None,
            has_found_log: false,
            counted: Counters::default(),
            retry_offset: Some(0),
            error: None,
        })
    }

    /// Makes existing copies of the file recognizable as out of date.
    fn advance_stamp(&mut self) {
        let Some(replica) = self.owner.replica().filter(|_| !self.store.is_on_disk()) else { return };
        if !std::mem::take(&mut lock(&self.handle.shared).has_changed) {
            return;
        }

        self.last_stamp = Some(Instant::now());
        match self.store.advance_stamp() {
            Ok(stamp) => replica.set_stamp(stamp),
            Err(error) => {
                tracing::error!(disk = %self.name, %error, "cannot update the checksum file's stamp");
            }
        }
    }

    fn find_log(&mut self) {
        // Scans report the disk's errors, and the next tick tries again.
        self.has_found_log =
            self.has_found_log || find_write_log(&self.store.device).is_ok_and(|found| found);
    }

    /// Continues the move of the checksums from the file to the disk. Returns whether there is one.
    fn move_step(&mut self) -> Result<bool, crate::StoreError> {
        let Some(placement) = self.store.device.placement().filter(|_| !self.store.is_on_disk()) else {
            return Ok(false);
        };
        if self.moved_bytes == 0 {
            self.store.run_move_step(MoveStep::Begin, [0])?;
        }

        let size = self.store.device.data_bytes();
        let end = size.min(self.moved_bytes + MOVE_STEP_BYTES);
        self.store
            .run_move_step(MoveStep::Copy, (self.moved_bytes..end).step_by(REGION_DATA_BYTES as usize))?;
        self.moved_bytes = end;

        if end == size {
            self.store.finish_move(&placement)?;
            tracing::info!(disk = %self.name, "moved the checksums to the disk");
        }
        Ok(true)
    }

    fn run(mut self) -> Phase {
        let [mut last_tick, mut last_checkpoint, mut last_retry] = [Instant::now(); 3];
        let mut saved = self.store.header;
        let mut requests = 0;
        let mut prefers_scrub = false;

        while !self.handle.is_stopping() {
            let started = Instant::now();
            if last_retry.elapsed() >= RETRY_INTERVAL {
                last_retry = started;
                self.handle.retry();
            }

            if self.last_stamp.is_none_or(|last| last.elapsed() >= TICK_INTERVAL) {
                self.advance_stamp();
            }

            prefers_scrub = !prefers_scrub;
            let step = self.step(prefers_scrub);
            let now_requests = self.store.device.counters().requests;
            self.is_busy = std::mem::replace(&mut requests, now_requests) != now_requests;

            let pause = match &step {
                Ok(true) => (started.elapsed() * YIELD_FACTOR * u32::from(self.is_busy)).min(YIELD_MAX),
                Ok(false) => TICK_INTERVAL,
                Err(_) => ERROR_DELAY,
            };

            self.error = step.err().map(|error| format!("cannot scrub the disk: {error}"));
            if last_tick.elapsed() + pause >= TICK_INTERVAL {
                last_tick = Instant::now();
                self.find_log();
                self.publish();
            }

            let header = self.store.header;
            let is_milestone = header.settings_serial != saved.settings_serial
                || header.data_bytes != saved.data_bytes
                || header.scrub_round != saved.scrub_round
                || header.scrub_finished != saved.scrub_finished;

            if is_milestone || last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL {
                self.checkpoint(header != saved);
                self.store.count_saved_blocks();
                saved = self.store.header;
                last_checkpoint = Instant::now();
            }

            self.handle.sleep(pause);
        }

        self.finish()
    }

    fn finish(mut self) -> Phase {
        if lock(&self.handle.shared).phase == Phase::Discarding {
            let erased = self.store.erase_headers().inspect_err(
                |error| tracing::error!(disk = %self.name, %error, "cannot delete the checksums"),
            );
            return erased.map_or(Phase::Stopped, |()| Phase::Discarded);
        }

        self.advance_stamp();
        self.publish();
        // The second checkpoint finds every region idle.
        self.checkpoint(false);
        self.checkpoint(true);
        Phase::Stopped
    }

    fn checkpoint(&mut self, saves_header: bool) {
        let result = self.scans.flush().map_err(io::Error::other);
        if let Err(error) = result.and_then(|()| {
            if saves_header { self.store.save_headers().map_err(io::Error::other) } else { Ok(()) }
        }) {
            tracing::error!(disk = %self.name, %error, "cannot store the checksums");
        }
    }

    /// Adds new events to the header and the log.
    fn count(&mut self) {
        let new = self.store.device.counters();
        let header = &mut self.store.header;
        let old = std::mem::replace(&mut self.counted, new);
        let detected = new.detected - old.detected;
        let repaired = new.repaired - old.repaired;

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
            tracing::error!(disk = %self.name, pages = new.lost_pages - old.lost_pages, "parts of the checksums are corrupt, or could not be read or written; rebuilding them");
        }

        if (new.detected, new.read_errors, new.lost_pages) != (old.detected, old.read_errors, old.lost_pages)
        {
            self.handle.retry();
        }
    }

    fn publish(&mut self) {
        self.count();
        self.handle.list_damage(&self.store.device);
        self.store.share_cache();

        let differing = self.comparison.confirmed();
        // After a restart, the stored amount holds until the scrub has found the ranges again.
        if !differing.is_empty() || self.store.header.scrub_remaining == 0 {
            self.store.header.differing_bytes =
                differing.iter().map(|range| range.end - range.start).sum::<u64>().into();
        }

        let store_error =
            self.counted.store_error.map(|error| format!("cannot write the checksums: {error}"));
        let mut shared = lock(&self.handle.shared);
        self.adopt_round(shared.status.scrub_round);
        shared.differing = differing;
        shared.status = DiskStatus {
            moved_bytes: self.moved_bytes,
            scrub_seconds_left: self
                .pass
                .as_ref()
                .and_then(|pass| pass.seconds_left(self.store.header.scrub_remaining.get())),
            damaged_bytes: shared.status.damaged_bytes,
            error: store_error.or_else(|| self.error.clone()),
            ..self.store.status()
        };
    }

    fn adopt_round(&mut self, round: u64) {
        let header = &mut self.store.header;
        if header.scrub_round < round {
            header.scrub_round = round.into();
            header.scrub_remaining = header.data_bytes;
            header.detected_before_scrub = header.detected;
            self.pass = None;

            // The scrub skips free space, which may have blocks in doubt too.
            self.retry_offset = Some(0);
            tracing::info!(disk = %self.name, "starting a scrub");
        }
    }

    /// Returns whether there was any work.
    fn step(&mut self, prefers_scrub: bool) -> io::Result<bool> {
        let mut shared = lock(&self.handle.shared);
        let Some(settings) = shared.settings else { return Ok(false) };
        self.store.header.settings_serial = settings.serial.into();
        self.store.header.scrub_every = settings.scrub_every_seconds.into();

        if self.retry_offset.is_none() && std::mem::take(&mut shared.wants_retry) {
            self.retry_offset = Some(0);
        }
        let header = self.store.header;
        let is_due = header.scrub_remaining == 0
            && header.scrub_finished != 0
            && (1..=unix_time().abs_diff(header.scrub_finished.get()))
                .contains(&settings.scrub_every_seconds);
        self.adopt_round(
            shared.status.scrub_round.max(header.scrub_round.get().saturating_add(is_due.into())),
        );
        let wants_accept = std::mem::take(&mut shared.wants_accept);
        drop(shared);
        self.store.schedule_new_space();
        if wants_accept {
            self.accept()?;
        }
        let is_outranked = |replica: &dyn crate::Replica| {
            wants_accept && replica.yields_to_peer()
                || self.store.is_recomputed() && replica.has_trusted_peer()
        };
        let yields = self.comparison.has_differences() && self.owner.replica().is_some_and(is_outranked);
        self.comparison.review(&*self.owner, yields, &|| self.handle.is_stopping())?;
        if self.move_step().map_err(io::Error::other)? {
            return Ok(true);
        }

        self.retry_offset = self.retry_offset.and_then(|offset| self.store.device.next_unresolved(offset));
        let is_scrubbing = self.store.header.scrub_remaining > 0;
        match self.retry_offset.filter(|_| !(is_scrubbing && prefers_scrub)) {
            Some(offset) => {
                self.scan(std::slice::from_ref(&(offset..offset + PAGE_DATA_BYTES)))?;
                self.retry_offset = Some(offset + PAGE_DATA_BYTES);
            }
            None if is_scrubbing => return self.scrub_step(),
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Scrubs the used ranges of a few pages of checksums, or skips a free range. Returns where that ends.
    fn scrub_from(&mut self, offset: u64, size: u64) -> io::Result<u64> {
        let pass = self.pass.get_or_insert_with(Pass::new);
        if pass.allocation.as_ref().is_none_or(|(from, known)| !(*from..known.end).contains(&offset)) {
            pass.allocation = self.owner.allocation(offset).map(|allocation| (offset, allocation));
        }

        let is_known = pass.allocation.is_some();
        let whole_disk = offset..size;
        let (used, known_end) = match &pass.allocation {
            Some((_, known)) => {
                (&known.used[known.used.partition_point(|used| used.end <= offset)..], known.end)
            }
            None => (std::slice::from_ref(&whole_disk), size),
        };
        let first_used = used.first().map_or(known_end, |used| used.start);
        if first_used > offset {
            return Ok(first_used.min(size));
        }

        let pages = if self.is_busy { 1 } else { IDLE_STEP_PAGES };
        let end = ((offset / PAGE_DATA_BYTES + pages) * PAGE_DATA_BYTES).min(known_end).min(size);
        let ranges = used.iter().map(|used| used.start.max(offset)..used.end.min(end));
        let ranges = Vec::from_iter(ranges.take_while(|range| !range.is_empty()).flat_map(split_by_page));
        pass.scanned_bytes += ranges.iter().map(|range| range.end - range.start).sum::<u64>();

        self.scan(&ranges)?;
        match self.owner.replica() {
            Some(replica) if is_known => self.comparison.compare(replica, &ranges),
            Some(_) => self.comparison.has_gaps = true,
            None => {}
        }
        Ok(end)
    }

    /// Returns false while the scrub only waits for its comparison.
    fn scrub_step(&mut self) -> io::Result<bool> {
        if self.pass.is_none() && self.owner.replica().is_some_and(crate::Replica::defers_scrub) {
            self.store.header.scrub_remaining = 0.into();
            return Ok(false);
        }

        if self.comparison.is_backlogged() {
            return Ok(false);
        }
        if self.pass.is_none() {
            self.comparison.has_gaps = self.store.header.scrub_remaining < self.store.header.data_bytes;
        }

        let size = self.store.header.data_bytes.get().max(1);
        let offset = self.store.header.scrub_offset.get() % size;
        let len = self.scrub_from(offset, size)? - offset;
        let remaining = self.store.header.scrub_remaining.get().min(size).saturating_sub(len);
        if remaining == 0 && !self.comparison.is_settled() {
            return Ok(false);
        }

        self.store.header.scrub_offset = (offset + len).into();
        self.store.header.scrub_remaining = remaining.into();
        if remaining == 0 {
            self.count();
            let header = &mut self.store.header;
            let bad_blocks = header.detected.get().saturating_sub(header.detected_before_scrub.get());
            header.scrub_finished = unix_time().into();

            if !self.comparison.has_gaps {
                header.is_recomputed = 0.into();
            }

            if bad_blocks == 0 {
                header.detected_when_clean = header.detected;
            }

            tracing::info!(disk = %self.name, bad_blocks, "the scrub has finished");
            self.pass = None;
            self.publish();

            // A command on the other node may be waiting for this.
            if let Some(replica) = self.owner.replica() {
                replica.report_status();
            }
        }
        Ok(true)
    }

    fn scan(&self, ranges: &[Range<u64>]) -> io::Result<()> {
        let suspects = self.scans.apply_all(Op::Map, ranges).map_err(io::Error::other)?;
        let ranges = Vec::from_iter(suspects.iter().map(|extent| extent.offset..extent.offset + extent.len));

        match self.owner.replica() {
            _ if ranges.is_empty() => {}
            Some(replica) => replica.repair(ranges, &|| self.handle.is_stopping()),
            None => self.each_block(Access::Resolve, ranges)?,
        }
        Ok(())
    }

    fn accept(&self) -> io::Result<()> {
        let listed = self.store.device.damaged();
        if let Some(replica) = self.owner.replica() {
            replica.repair(listed.clone(), &|| self.handle.is_stopping());
            // Any copy that the peer can read is preferred, so that the disks end up identical.
            self.each_block(Access::Forget, listed.clone())?;
            replica.repair(listed.clone(), &|| self.handle.is_stopping());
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use block::MemoryDevice;
    use checksums::WindowSums;

    use super::*;
    use crate::{CheckedDisk, ChecksumFiles, Replica, Settings};

    /// A replica without a peer, which passes on its reports.
    struct LoneReplica(Sender<()>);

    impl DiskOwner for LoneReplica {
        fn allocation(&self, from: u64) -> Option<Allocation> {
            Some(Allocation::full(from))
        }

        fn replica(&self) -> Option<&dyn Replica> {
            Some(self)
        }
    }

    impl Replica for LoneReplica {
        fn repair(&self, _: Vec<Range<u64>>, _: &dyn Fn() -> bool) {}

        fn peer_sums(&self, _: u64) -> Option<WindowSums> {
            None
        }

        fn size_bytes(&self) -> u64 {
            u64::MAX
        }

        fn has_trusted_peer(&self) -> bool {
            false
        }

        fn defers_scrub(&self) -> bool {
            false
        }

        fn yields_to_peer(&self) -> bool {
            false
        }

        fn report_status(&self) {
            self.0.send(()).unwrap();
        }

        fn set_stamp(&self, _: u64) {}
    }

    #[test]
    fn finished_scrub_is_reported_to_the_peer() {
        let directory = tempfile::tempdir().unwrap();
        let bytes = 8 << 20;
        let disk = CheckedDisk { device: Arc::new(MemoryDevice::new(bytes, 512)), uncached: None, bytes };
        let store = ChecksumFiles::of_replica(directory.path(), "r0", 0).open(&disk, 0).unwrap();

        let (sender, reports) = channel();
        let scrubber = start("r0".into(), store, Box::new(LoneReplica(sender))).unwrap();
        scrubber.schedule(Settings::default());

        reports.recv_timeout(Duration::from_secs(60)).unwrap();
        let status = scrubber.status();
        assert!(status.scrub_remaining_bytes == 0 && status.last_scrub.is_some(), "{status:?}");

        scrubber.stop();
        assert!(scrubber.wait(Duration::from_secs(60)));
    }
}
