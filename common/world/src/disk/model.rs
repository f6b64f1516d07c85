//! The disk model: stable storage (the medium), the volatile cache, requests in flight and faults. It knows nothing about threads
//! or the submitters of requests.
//!
//! For each logical block, the cache holds the versions written since the one on the medium, oldest first:
//!
//! ```text
//!   medium ─▶ version 1 ─▶ version 2 ─▶ version 3 = what a read returns
//!             └── after a crash: the medium's version or any of these, as the crash policy allows
//! ```
//!
//! Invariants: `visible` is the medium overlaid with the newest version of each block. A completed flush or FUA write moves a version
//! to the medium and discards the older versions. A block's versions have increasing sequence numbers. An *orphan* is a version that a
//! flush failed to write. If one version of a block is an orphan, all of its versions are.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{Extent, ExtentState, IoError, IoErrorKind, Op, SparseBytes};

use super::config::{
    CrashPolicy, CrashReport, DiscardEffect, Fault, FaultConfig, FaultEffect, FaultId, FaultScope, HeldOp,
    OpId, TearGranularity, Timing,
};

/// The maximum number of cached versions of a block. Beyond it, the oldest is written to the medium.
const VERSIONS_MAX: usize = 16;
/// The maximum number of cached blocks. Beyond it, the whole cache is written to the medium.
const CACHED_BLOCKS_MAX: usize = 256 * 1024;
/// The unit in which redundant writes are skipped.
const REDUNDANT_BYTES: u64 = 32 << 10;
static ZEROES: [u8; REDUNDANT_BYTES as usize] = [0; _];

/// A block's content in the cache.
#[derive(Debug, Clone)]
struct CachedVersion {
    seq: u64,
    op: OpId,
    /// The write's data and the block's offset within it, or `None` for zeroes.
    bytes: Option<(Arc<[u8]>, usize)>,
    /// Whether a flush failed to write this version. No later flush will write it.
    orphan: bool,
}

/// A request's outcome, as decided at submission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlannedOutcome {
    Execute,
    /// Fail. A write is executed up to this offset.
    Fail(IoError, u64),
    /// Execute a FUA write, but fail to persist it.
    FailFua(IoError),
    /// Fail to persist the data, and report the error to any one flush or FUA write.
    FailWriteback(IoError),
    SilentDrop,
    Corrupt(u64, u64),
}

#[derive(Debug)]
struct PendingOp {
    channel: u64,
    op: Op,
    offset: u64,
    len: u64,
    data: Arc<[u8]>,
    plan: PlannedOutcome,
    /// The number of bytes that took effect early, and the sequence number of their versions.
    applied_early: Option<(u64, u64)>,
    /// For a flush: the sequence number of the newest version that it covers.
    covers: u64,
    due: Option<Mono>,
    stalled: Option<FaultId>,
    /// Another request's writeback error, which this request will report.
    deferred_error: Option<IoError>,
}

impl PendingOp {
    fn is_flush_or_fua(&self) -> bool {
        matches!(self.op, Op::Flush | Op::Write { fua: true })
    }
}

/// The result of a request.
#[derive(Debug)]
pub(super) struct OpOutcome {
    pub(super) op: OpId,
    pub(super) result: Result<(), IoError>,
    pub(super) data: Vec<u8>,
    pub(super) extents: Vec<Extent>,
}

#[derive(Debug)]
pub(super) struct DiskModel {
    pub(super) config: FaultConfig,
    random: SeededRandom,
    now: Mono,
    seq: u64,
    next_id: u64,
    medium: SparseBytes,
    visible: SparseBytes,
    cache: BTreeMap<u64, Vec<CachedVersion>>,
    pending: BTreeMap<OpId, PendingOp>,
    due: BTreeSet<(Mono, OpId)>,
    faults: BTreeMap<FaultId, Fault>,
    pub(super) is_unplugged: bool,
    pub(super) has_fast_reads: bool,
    pub(super) skips_redundant_writes: bool,
    pub(super) lie_on_flush: bool,
    pub(super) lie_on_zeroing: bool,
    pub(super) lie_on_fast_reads: bool,
    /// The last failure to persist data, until it is queried.
    pub(super) writeback_error: Option<IoError>,
    /// The open channels, with the results that they have not fetched yet.
    pub(super) outbox: BTreeMap<u64, Vec<OpOutcome>>,
    next_channel: u64,
}

impl DiskModel {
    pub(super) fn new(config: FaultConfig) -> Self {
        DiskModel {
            random: SeededRandom::new(config.seed ^ 0x6469_736b),
            config,
            now: Mono::ZERO,
            seq: 0,
            next_id: 0,
            medium: SparseBytes::default(),
            visible: SparseBytes::default(),
            cache: BTreeMap::new(),
            pending: BTreeMap::new(),
            due: BTreeSet::new(),
            faults: BTreeMap::new(),
            is_unplugged: false,
            has_fast_reads: false,
            skips_redundant_writes: false,
            lie_on_flush: false,
            lie_on_zeroing: false,
            lie_on_fast_reads: false,
            writeback_error: None,
            outbox: BTreeMap::new(),
            next_channel: 0,
        }
    }

    pub(super) fn now(&self) -> Mono {
        self.now
    }

    fn block_bytes(&self) -> u64 {
        u64::from(self.config.geometry.logical_block_bytes)
    }

    pub(super) fn open(&mut self) -> u64 {
        let id = self.next_channel;
        self.next_channel += 1;
        self.outbox.insert(id, Vec::new());
        id
    }

    /// Starts a validated request. `data` is a write's payload.
    pub(super) fn start(&mut self, channel: u64, op: Op, offset: u64, len: u64, data: Vec<u8>) -> OpId {
        let id = OpId(self.next_id);
        self.next_id += 1;

        let (plan, stalled, extra) = self.plan(op, offset, len);
        let mut p = PendingOp {
            channel,
            op,
            offset,
            len,
            data: data.into(),
            plan,
            applied_early: None,
            covers: self.seq,
            due: None,
            stalled,
            deferred_error: None,
        };

        let timed = match self.config.timing {
            Timing::Immediate => Some(extra),
            Timing::Timed(l) => {
                let spread = u64::try_from(l.max.saturating_sub(l.min).as_nanos()).unwrap_or(u64::MAX);
                let mut d = l.min + Duration::from_nanos(self.random.below(spread.saturating_add(1))) + extra;

                if l.slow_one_in > 0 && self.random.below(u64::from(l.slow_one_in)) == 0 {
                    d += l.slow_extra;
                }
                Some(d)
            }
            Timing::Manual => None,
        };

        if let (Some(d), None) = (timed, stalled) {
            p.due = Some(self.now + d);
            self.due.insert((self.now + d, id));
        }

        self.apply_early(id, &mut p);
        self.pending.insert(id, p);
        id
    }

    /// Applies the faults that affect the request.
    fn plan(&mut self, op: Op, offset: u64, len: u64) -> (PlannedOutcome, Option<FaultId>, Duration) {
        let mut plan = PlannedOutcome::Execute;
        let mut stalled = None;
        let mut extra = Duration::ZERO;
        let mut exhausted = Vec::new();

        for (&id, fault) in &mut self.faults {
            if !fault.affects(op, offset, len) {
                continue;
            }

            if let Some(n) = &mut fault.times {
                if *n == 0 {
                    continue;
                }

                *n -= 1;
                if *n == 0 && fault.effect != FaultEffect::Stall {
                    exhausted.push(id);
                }
            }

            let at = fault.range.start.max(offset);
            match fault.effect {
                FaultEffect::Fail(kind) if fault.on == FaultScope::WriteBack => {
                    plan = PlannedOutcome::FailWriteback(IoError::new(kind));
                }
                FaultEffect::Fail(kind) if fault.on == FaultScope::Flushes && op != Op::Flush => {
                    plan = PlannedOutcome::FailFua(IoError::at(kind, at));
                }
                FaultEffect::Fail(kind) if op == Op::Flush => {
                    plan = PlannedOutcome::Fail(IoError::new(kind), 0);
                }
                FaultEffect::Fail(kind) => plan = PlannedOutcome::Fail(IoError::at(kind, at), at),
                FaultEffect::Stall => stalled = Some(id),
                FaultEffect::Delay(d) => extra += d,
                FaultEffect::SilentDrop => plan = PlannedOutcome::SilentDrop,
                FaultEffect::Corrupt => {
                    plan = PlannedOutcome::Corrupt(at, fault.range.end.min(offset.saturating_add(len)));
                }
            }
        }

        for id in exhausted {
            self.faults.remove(&id);
        }

        (plan, stalled, extra)
    }

    /// Lets a part of a write take effect before it completes.
    fn apply_early(&mut self, id: OpId, p: &mut PendingOp) {
        if !matches!(p.op, Op::Write { .. })
            || p.plan != PlannedOutcome::Execute
            || self.is_unplugged
            || p.due.is_none()
            || self.random.below(100) >= u64::from(self.config.early_visibility_percent)
        {
            return;
        }

        let unit = u64::from(self.config.geometry.physical_block_bytes);
        let units = (p.offset + p.len).div_ceil(unit) - p.offset / unit;
        let cut = ((p.offset / unit + self.random.below(units + 1)) * unit).clamp(p.offset, p.offset + p.len);
        if cut > p.offset {
            let seq = self.write_to_cache(id, p.offset, cut - p.offset, Some((&p.data, 0)));
            p.applied_early = Some((cut - p.offset, seq));
        }
    }

    pub(super) fn next_due(&self) -> Option<Mono> {
        self.due.first().map(|&(at, _)| at)
    }

    /// Completes the requests that are due by `now`, and returns their number.
    pub(super) fn advance(&mut self, now: Mono) -> usize {
        let mut n = 0;
        while let Some(&(at, id)) = self.due.first() {
            if at > now {
                break;
            }

            self.now = self.now.max(at);
            self.finish(id, None);
            n += 1;
        }

        self.now = self.now.max(now);
        n
    }

    /// Completes a request. If `forced` is set, the request fails with that error. Returns false if there is no such request.
    pub(super) fn finish(&mut self, id: OpId, forced: Option<IoError>) -> bool {
        let Some(mut p) = self.pending.remove(&id) else { return false };
        if let Some(due) = p.due {
            self.due.remove(&(due, id));
        }

        if let Some(error) = forced {
            p.plan = PlannedOutcome::Fail(error, p.offset);
        }

        let mut out = OpOutcome { op: id, result: Ok(()), data: Vec::new(), extents: Vec::new() };
        if self.is_unplugged {
            out.result = Err(IoError::new(IoErrorKind::Gone));
        } else {
            match p.op {
                Op::Read => self.finish_read(&p, &mut out),
                Op::Map => match p.plan {
                    PlannedOutcome::Fail(e, _) => out.result = Err(e),
                    _ => out.extents = self.visible.map(p.offset, p.len),
                },
                Op::Flush => out.result = self.finish_flush(&p),
                Op::Share { .. } => unreachable!("`check` refuses it"),
                Op::Write { .. } | Op::Discard | Op::WriteZeroes { .. } => {
                    out.result = self.finish_write(id, &p);
                }
            }
        }

        if let (Ok(()), Some(error)) = (out.result, p.deferred_error) {
            out.result = Err(error);
        }

        if let Some(outbox) = self.outbox.get_mut(&p.channel) {
            outbox.push(out);
        }
        true
    }

    fn finish_read(&mut self, p: &PendingOp, out: &mut OpOutcome) {
        match p.plan {
            PlannedOutcome::Fail(e, _) | PlannedOutcome::FailFua(e) | PlannedOutcome::FailWriteback(e) => {
                out.result = Err(e);
                return;
            }
            PlannedOutcome::SilentDrop => {
                out.data = vec![0; p.len as usize];
                return;
            }
            PlannedOutcome::Execute | PlannedOutcome::Corrupt(..) => {}
        }

        out.data = vec![0; p.len as usize];
        self.visible.read(p.offset, &mut out.data);

        if let PlannedOutcome::Corrupt(from, to) = p.plan {
            self.flip_bits(&mut out.data, p.offset, from, to);
        }
    }

    fn finish_flush(&mut self, p: &PendingOp) -> Result<(), IoError> {
        match p.plan {
            PlannedOutcome::Fail(e, _) | PlannedOutcome::FailFua(e) | PlannedOutcome::FailWriteback(e) => {
                let all = self.cache.keys().copied().collect::<Vec<_>>();
                self.simulate_failed_flush(&all, e);
                self.report_writeback_error(p.plan, e)
            }
            PlannedOutcome::SilentDrop => Ok(()),
            PlannedOutcome::Execute | PlannedOutcome::Corrupt(..) => {
                if !self.lie_on_flush {
                    self.destage_all(p.covers);
                }
                Ok(())
            }
        }
    }

    fn finish_write(&mut self, id: OpId, p: &PendingOp) -> Result<(), IoError> {
        let fua = matches!(p.op, Op::Write { fua: true });
        let (early, early_seq) = p.applied_early.unwrap_or((0, 0));
        let mut to = p.offset + p.len;
        let mut result = Ok(());
        let mut corrupted = None;

        match p.plan {
            PlannedOutcome::Execute | PlannedOutcome::FailFua(_) | PlannedOutcome::FailWriteback(_) => {}
            PlannedOutcome::SilentDrop => return Ok(()),
            PlannedOutcome::Fail(e, at) => {
                let unit = self.block_bytes();
                to = at.clamp(p.offset, to) / unit * unit;
                result = Err(e);
            }
            PlannedOutcome::Corrupt(from, to) => {
                let mut data = p.data.to_vec();
                self.flip_bits(&mut data, p.offset, from, to);
                corrupted = Some(Arc::from(data));
            }
        }

        let from = p.offset + early;
        let mut seq = early_seq;

        if to > from {
            match p.op {
                Op::Discard => self.discard(id, p.offset, to - p.offset),
                Op::Write { .. } => {
                    let data = corrupted.as_ref().unwrap_or(&p.data);
                    seq = self.write_to_cache(id, from, to - from, Some((data, early as usize)));
                }
                _ if self.lie_on_zeroing => {}
                _ => seq = self.write_to_cache(id, from, to - from, None),
            }
        }

        if result.is_ok() && (fua || !self.config.volatile_cache) && !self.lie_on_flush {
            let blocks: Vec<u64> = (p.offset / self.block_bytes()..to.div_ceil(self.block_bytes())).collect();
            if let PlannedOutcome::FailFua(e) | PlannedOutcome::FailWriteback(e) = p.plan {
                self.simulate_failed_flush(&blocks, e);
                return self.report_writeback_error(p.plan, e);
            }

            let early_end = (p.offset + early) / self.block_bytes();
            for b in blocks {
                self.destage_block(b, if b < early_end { early_seq } else { seq.max(early_seq) });
            }
        }

        result
    }

    fn discard(&mut self, id: OpId, offset: u64, len: u64) {
        let unit = u64::from(self.config.geometry.physical_block_bytes);
        let mut at = offset;
        while at < offset + len {
            let n = ((at / unit + 1) * unit).min(offset + len) - at;
            let zero = match self.config.discard {
                DiscardEffect::Zeroes => true,
                DiscardEffect::Unchanged => false,
                DiscardEffect::Either => self.random.below(2) == 0,
            };

            if zero {
                self.write_to_cache(id, at, n, None);
            }

            at += n;
        }
    }

    /// Writes to the cache, and returns the sequence number of the new versions.
    fn write_to_cache(&mut self, op: OpId, offset: u64, len: u64, data: Option<(&Arc<[u8]>, usize)>) -> u64 {
        self.seq += 1;
        if !self.skips_redundant_writes || len < REDUNDANT_BYTES {
            self.add_versions(op, offset, len, data);
            return self.seq;
        }

        let block = self.block_bytes();
        for start in (offset..offset + len).step_by(REDUNDANT_BYTES as usize) {
            let len = REDUNDANT_BYTES.min(offset + len - start);
            let data = data.map(|(bytes, at)| (bytes, at + (start - offset) as usize));
            let is_redundant = data
                .is_none_or(|(bytes, at)| ZEROES.starts_with(&bytes[at..at + len as usize]))
                && self.cache.range(start / block..(start + len) / block).next().is_none()
                && self.medium.map(start, len).iter().all(|extent| extent.state != ExtentState::Mapped);

            if !is_redundant {
                self.add_versions(op, start, len, data);
            }
        }

        self.seq
    }

    fn add_versions(&mut self, op: OpId, offset: u64, len: u64, data: Option<(&Arc<[u8]>, usize)>) {
        let seq = self.seq;
        let block = self.block_bytes();

        match data {
            Some((bytes, at)) => self.visible.write(offset, &bytes[at..at + len as usize]),
            None => self.visible.zero(offset, len),
        }

        if self.cache.len() >= CACHED_BLOCKS_MAX {
            self.destage_all(u64::MAX);
            let orphans: Vec<u64> = std::mem::take(&mut self.cache).into_keys().collect();
            for b in orphans.into_iter().filter(|b| !(offset..offset + len).contains(&(b * block))) {
                self.revert_to_medium(b);
            }
        }

        for (i, b) in (offset / block..(offset + len) / block).enumerate() {
            let bytes = data.map(|(d, at)| (Arc::clone(d), at + i * block as usize));
            let versions = self.cache.entry(b).or_default();

            // An orphan that a newer version replaces is never read or persisted.
            versions.retain(|v| !v.orphan);
            versions.push(CachedVersion { seq, op, bytes, orphan: false });

            if versions.len() > VERSIONS_MAX {
                let oldest = versions[0].seq;
                self.destage_block(b, oldest);
            }
        }
    }

    /// Finds the block's newest version with a sequence number of at most `seq`, writes it to the medium, and discards the older
    /// versions.
    fn destage_block(&mut self, block: u64, seq: u64) {
        let size = self.block_bytes();
        let Some(versions) = self.cache.get_mut(&block) else { return };
        let n = versions.partition_point(|v| v.seq <= seq);
        let destaged: Vec<CachedVersion> = versions.drain(..n).collect();

        if versions.is_empty() {
            self.cache.remove(&block);
        }

        match destaged.last() {
            Some(last) if !last.orphan => write_block(&mut self.medium, block, size, last),
            // Reads keep returning orphans until a crash, like clean pages in a page cache.
            Some(_) => self.cache.entry(block).or_default().extend(destaged),
            None => {}
        }
    }

    fn destage_all(&mut self, seq: u64) {
        let blocks: Vec<u64> = self.cache.keys().copied().collect();
        for b in blocks {
            self.destage_block(b, seq);
        }
    }

    /// Simulates a failed flush: each block either reaches the medium now or never will. Blocks with a write in flight are skipped.
    /// Such a write completes after this failure, so the next flush covers it.
    fn simulate_failed_flush(&mut self, blocks: &[u64], error: IoError) {
        self.writeback_error = Some(error);
        for &b in blocks {
            let busy = |v: &CachedVersion| self.pending.contains_key(&v.op);
            if self.cache.get(&b).is_some_and(|versions| versions.iter().any(busy)) {
                continue;
            }

            let newest = self.cache.get(&b).and_then(|v| v.last()).map_or(0, |v| v.seq);
            if self.random.below(2) == 0 {
                self.destage_block(b, newest);
            } else if self.config.evict_after_flush_error {
                self.cache.remove(&b);
                self.revert_to_medium(b);
            } else if let Some(versions) = self.cache.get_mut(&b) {
                for v in versions.iter_mut() {
                    v.orphan = true;
                }
            }
        }
    }

    /// Returns the result of a request that failed to persist data. A page cache may report the error to another request in
    /// flight instead.
    fn report_writeback_error(&mut self, plan: PlannedOutcome, error: IoError) -> Result<(), IoError> {
        let mut others: Vec<&mut PendingOp> =
            self.pending.values_mut().filter(|p| p.is_flush_or_fua()).collect();
        if others.is_empty() || !matches!(plan, PlannedOutcome::FailWriteback(_)) {
            return Err(error);
        }

        let n = others.len() as u64;
        match others.get_mut(self.random.below(n + 1) as usize) {
            Some(other) => other.deferred_error = Some(error),
            None => return Err(error),
        }
        Ok(())
    }

    /// Makes a block read as its content on the medium.
    fn revert_to_medium(&mut self, block: u64) {
        let size = self.block_bytes();
        let mut bytes = vec![0; size as usize];
        self.medium.read(block * size, &mut bytes);
        self.visible.write(block * size, &bytes);
    }

    fn flip_bits(&mut self, data: &mut [u8], offset: u64, from: u64, to: u64) {
        let block = self.block_bytes() as usize;
        let at = |b: u64| (b.saturating_sub(offset) as usize).min(data.len());
        let from = at(from);
        let to = at(to);
        for chunk in data[from..to].chunks_mut(block) {
            let bit = self.random.below(chunk.len() as u64 * 8) as usize;
            chunk[bit / 8] ^= 1 << (bit % 8);
        }
    }

    /// Flips one bit in each logical block of the range on the medium. Cached versions stay intact.
    pub(super) fn inject_bit_rot(&mut self, offset: u64, len: u64) {
        let mut data = vec![0; len as usize];
        self.medium.read(offset, &mut data);
        self.flip_bits(&mut data, offset, offset, offset + len);
        self.medium.write(offset, &data);

        let block = self.block_bytes();
        for b in offset / block..(offset + len) / block {
            if !self.cache.contains_key(&b) {
                self.revert_to_medium(b);
            }
        }
    }

    pub(super) fn inject(&mut self, fault: Fault) -> FaultId {
        let id = FaultId(self.next_id);
        self.next_id += 1;
        self.faults.insert(id, fault);
        id
    }

    /// Removes a fault, and resumes the requests that it stalled.
    pub(super) fn clear(&mut self, id: FaultId) {
        self.faults.remove(&id);
        let now = self.now;

        for (&op, p) in self.pending.iter_mut().filter(|(_, p)| p.stalled == Some(id)) {
            p.stalled = None;
            if !matches!(self.config.timing, Timing::Manual) {
                p.due = Some(now);
                self.due.insert((now, op));
            }
        }
    }

    pub(super) fn clear_all(&mut self) {
        let stalled: BTreeSet<FaultId> = self.pending.values().filter_map(|p| p.stalled).collect();
        let all: Vec<FaultId> = self.faults.keys().copied().chain(stalled).collect();
        for id in all {
            self.clear(id);
        }
    }

    pub(super) fn in_flight(&self) -> Vec<HeldOp> {
        let held = |(&id, p): (&OpId, &PendingOp)| HeldOp {
            id,
            op: p.op,
            offset: p.offset,
            len: p.len,
            channel: p.channel,
        };
        self.pending.iter().map(held).collect()
    }

    /// Fails all requests in flight with `error`.
    pub(super) fn fail_all(&mut self, error: IoError) {
        let all: Vec<OpId> = self.pending.keys().copied().collect();
        for id in all {
            if let Some(p) = self.pending.remove(&id)
                && let Some(outbox) = self.outbox.get_mut(&p.channel)
            {
                outbox.push(OpOutcome { op: id, result: Err(error), data: Vec::new(), extents: Vec::new() });
            }
        }

        self.due.clear();
    }

    /// Simulates a power failure. Requests in flight are not completed here.
    pub(super) fn crash(&mut self, policy: CrashPolicy) -> CrashReport {
        let mut report = CrashReport::default();
        let all = std::mem::take(&mut self.pending);
        self.due.clear();

        for (id, mut p) in all {
            if matches!(p.op, Op::Write { .. } | Op::Discard | Op::WriteZeroes { .. }) {
                report.in_flight += 1;
                if let Op::Write { fua } = &mut p.op {
                    *fua = false;
                }

                let volatile = std::mem::replace(&mut self.config.volatile_cache, true);
                if p.plan == PlannedOutcome::Execute && !self.is_unplugged {
                    let _ = self.finish_write(id, &p);
                }

                self.config.volatile_cache = volatile;
            }
        }

        self.apply_crash_policy(policy, &mut report);
        self.visible = self.medium.clone();
        report
    }

    /// Decides which cached versions reach the medium in a crash.
    fn apply_crash_policy(&mut self, policy: CrashPolicy, report: &mut CrashReport) {
        let policy = match policy {
            CrashPolicy::Any(tear) => match self.random.below(6) {
                0 => CrashPolicy::LoseAll,
                1 => CrashPolicy::KeepAll,
                2 | 3 => CrashPolicy::InOrder(tear),
                _ => CrashPolicy::AnyOrder(tear),
            },
            p => p,
        };

        let size = self.block_bytes();
        let geometry = self.config.geometry;
        let cache = std::mem::take(&mut self.cache);
        let oldest = cache.values().flatten().map(|v| v.seq).min().unwrap_or(0);
        let cut = oldest + self.random.below(self.seq.saturating_sub(oldest) + 2);
        let survival_percent = 1 + self.random.below(99);

        let mut survivors: BTreeMap<(u64, u64), bool> = BTreeMap::new();
        for (block, versions) in cache {
            let mut last_survivor = None;
            let non_orphans: Vec<&CachedVersion> = versions.iter().filter(|v| !v.orphan).collect();
            for (i, v) in non_orphans.iter().enumerate() {
                let unit = |tear| match tear {
                    TearGranularity::Never => 0,
                    TearGranularity::Physical => block * size / u64::from(geometry.physical_block_bytes),
                    TearGranularity::Logical => block,
                };

                let random = &mut self.random;
                let keep = match policy {
                    CrashPolicy::LoseAll => false,
                    CrashPolicy::KeepAll => true,
                    CrashPolicy::InOrder(tear) if v.seq == cut => {
                        *survivors.entry((v.op.0, unit(tear))).or_insert_with(|| random.below(2) == 0)
                    }
                    CrashPolicy::InOrder(_) => v.seq < cut,
                    CrashPolicy::AnyOrder(tear) | CrashPolicy::Any(tear) => *survivors
                        .entry((v.op.0, unit(tear)))
                        .or_insert_with(|| random.below(100) < survival_percent),
                };

                if keep {
                    last_survivor = Some(i);
                }
            }

            report.unflushed += 1;
            if let Some(i) = last_survivor {
                write_block(&mut self.medium, block, size, non_orphans[i]);
                if i + 1 == versions.len() {
                    report.persisted += 1;
                } else {
                    report.older += 1;
                }
            }
        }
    }

    pub(super) fn resize(&mut self, size_bytes: u64) {
        let old = self.config.geometry.size_bytes;
        if size_bytes < old {
            self.medium.zero(size_bytes, old - size_bytes);
            self.visible.zero(size_bytes, old - size_bytes);
            self.cache.split_off(&size_bytes.div_ceil(self.block_bytes()));
        }

        self.config.geometry.size_bytes = size_bytes;
    }

    pub(super) fn medium(&self, offset: u64, out: &mut [u8]) {
        self.medium.read(offset, out);
    }

    pub(super) fn visible(&self, offset: u64, out: &mut [u8]) {
        self.visible.read(offset, out);
    }

    /// Returns the number of blocks whose newest version is unflushed.
    pub(super) fn unflushed(&self) -> usize {
        self.cache.len()
    }
}

fn write_block(to: &mut SparseBytes, block: u64, size: u64, version: &CachedVersion) {
    match &version.bytes {
        Some((bytes, at)) => to.write(block * size, &bytes[*at..*at + size as usize]),
        None => to.zero(block * size, size),
    }
}
