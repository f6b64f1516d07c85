//! Records the requests of a host's clients and checks their results.
//!
//! The clients live as long as the host, not the target. If the target loses power, it may lose acknowledged but unflushed writes.
//! Reads may then return older data, and the next flush must fail unless no data was actually lost. [`LunModel`] checks both the reads
//! and that flush.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use base::Mono;
use block::{IoErrorKind, Op, Pool, Request};
use world::disk::{FaultDevice, FlushToken, Oracle, ReadToken, Stamp, WriteToken};

use crate::{Failure, fail};

/// The logical block size in bytes.
pub const BLOCK: u64 = 512;

enum RequestKind {
    Read(ReadToken),
    Write(WriteToken),
    Discard(WriteToken),
    Flush(FlushToken),
}

struct InFlightRequest {
    lun: usize,
    submitted_at: Mono,
    kind: RequestKind,
    op: Op,
    range: (u64, u64),
    /// The addresses and lengths of the request's buffers, which must be returned.
    bufs: Vec<(usize, usize)>,
}

/// The possible contents of a LUN.
struct LunModel {
    /// The oracle for reads.
    oracle: Oracle,
    loss: Option<PossibleLoss>,
    /// Flushes issued before this request number may report a medium error.
    may_report_before: u64,
}

/// Acknowledged writes that may have been lost, tracked until a flush settles the question.
struct PossibleLoss {
    /// The oracle that applies if nothing was lost.
    oracle: Oracle,
    /// The first request issued after the possible loss.
    since: u64,
    /// The first flush that fails reports the loss, and sets this to the last request issued so far. Later flushes may succeed.
    reported_until: u64,
}

impl LunModel {
    /// Applies an operation to both oracles.
    fn both<T>(&mut self, mut operation: impl FnMut(&mut Oracle) -> T) -> T {
        if let Some(loss) = &mut self.loss {
            operation(&mut loss.oracle);
        }
        operation(&mut self.oracle)
    }
}

/// The numbers of successful and failed requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompletionCounts {
    /// The number of successful requests.
    pub succeeded: u64,
    /// The number of failed requests.
    pub failed: u64,
}

/// The outstanding requests and the model of each LUN.
pub struct RequestChecker {
    luns: Vec<LunModel>,
    open: BTreeMap<u64, InFlightRequest>,
    next: u64,
    /// The counts of completed requests.
    pub completions: CompletionCounts,
}

impl RequestChecker {
    /// Creates a model of `lun_count` LUNs.
    pub fn new(lun_count: usize) -> Self {
        RequestChecker {
            luns: (0..lun_count)
                .map(|_| LunModel { oracle: Oracle::new(BLOCK as usize), loss: None, may_report_before: 0 })
                .collect(),
            open: BTreeMap::new(),
            next: 0,
            completions: CompletionCounts::default(),
        }
    }

    fn track(&mut self, now: Mono, lun: usize, kind: RequestKind, request: Request) -> (u64, Request) {
        self.next += 1;
        let open = InFlightRequest {
            lun,
            submitted_at: now,
            kind,
            op: request.op,
            range: (request.offset, request.len),
            bufs: buffer_ranges(&request),
        };

        self.open.insert(self.next, open);
        (self.next, request)
    }

    /// A read into `pieces` buffers.
    pub fn read(
        &mut self,
        now: Mono,
        lun: usize,
        blocks: Range<u64>,
        pieces: u64,
        pool: &Pool,
    ) -> (u64, Request) {
        let token = self.luns[lun].both(|o| o.read(blocks.clone()));
        let bufs =
            split_range(&blocks, pieces).map(|r| pool.get_zeroed(((r.end - r.start) * BLOCK) as usize));
        let request = Request::read(blocks.start * BLOCK, bufs.collect());

        self.track(now, lun, RequestKind::Read(token), request)
    }

    /// A write from `pieces` buffers.
    pub fn write(
        &mut self,
        now: Mono,
        lun: usize,
        blocks: Range<u64>,
        pieces: u64,
        fua: bool,
        pool: &Pool,
    ) -> (u64, Request) {
        let (token, data) = self.luns[lun].both(|o| o.write(blocks.clone(), fua));
        let bufs = split_range(&blocks, pieces).map(|r| {
            let at = |b: u64| ((b - blocks.start) * BLOCK) as usize;
            let mut buf = pool.get(at(r.end) - at(r.start));
            buf.copy_from_slice(&data[at(r.start)..at(r.end)]);
            buf
        });

        let request = Request::write(blocks.start * BLOCK, bufs.collect(), fua);
        self.track(now, lun, RequestKind::Write(token), request)
    }

    /// A discard or a write of zeroes.
    pub fn zero(&mut self, now: Mono, lun: usize, blocks: Range<u64>, op: Op) -> (u64, Request) {
        // The host does not report the loss of unflushed writes that it has since discarded. A discard completes
        // as a failed write in the oracle, and with FUA that puts these writes in doubt.
        let forgets_writes = op == Op::Discard;
        let token = self.luns[lun].both(|o| o.write_stamp(blocks.clone(), forgets_writes, Stamp(0)));
        let kind = if op == Op::Discard { RequestKind::Discard(token) } else { RequestKind::Write(token) };
        let request = Request::new(op, blocks.start * BLOCK, (blocks.end - blocks.start) * BLOCK);

        self.track(now, lun, kind, request)
    }

    /// A flush.
    pub fn flush(&mut self, now: Mono, lun: usize) -> (u64, Request) {
        let token = self.luns[lun].both(Oracle::flush);
        self.track(now, lun, RequestKind::Flush(token), Request::flush())
    }

    /// Checks a completed request. Returns its LUN, and whether it is a flush that had a loss to report.
    pub fn ended(&mut self, token: u64, request: &Request) -> Result<(usize, bool), Failure> {
        let Some(open) = self.open.remove(&token) else { fail!("request {token} completed twice") };
        let InFlightRequest { lun, kind, .. } = open;

        if open.op != request.op
            || open.range != (request.offset, request.len)
            || open.bufs != buffer_ranges(request)
        {
            fail!(
                "{request:?} was returned with a different operation, range or buffers; expected {:?} {:?}",
                open.op,
                open.range
            );
        }

        let ok = request.result.is_ok();
        if ok {
            self.completions.succeeded += 1;
        } else {
            self.completions.failed += 1;
        }

        let model = &mut self.luns[lun];
        let is_medium_error = request.result.is_err_and(|e| e.kind == IoErrorKind::Medium);
        let reports_loss = request.op == Op::Flush && is_medium_error && token < model.may_report_before;

        match kind {
            RequestKind::Read(t) if ok => {
                let data = request.bufs.iter().map(|b| &b[..]).collect::<Vec<_>>().concat();
                if let Some(loss) = &mut model.loss {
                    loss.oracle.read_failed(t);
                }

                model.oracle.read_done(t, &data).map_err(|v| Failure(format!("LUN {lun}: {v}")))?;
            }
            RequestKind::Read(t) => model.both(|o| o.read_failed(t)),
            RequestKind::Write(t) => model.both(|o| o.write_done(t, ok)),
            RequestKind::Discard(t) => model.both(|o| o.discard_done(t)),
            RequestKind::Flush(t) => {
                model.both(|o| o.flush_done(t, ok));
                if ok || is_medium_error {
                    model.may_report_before = model.may_report_before.min(self.next + 1);
                }

                match &mut model.loss {
                    Some(loss) if !ok => loss.reported_until = loss.reported_until.min(self.next),
                    Some(loss) if token > loss.reported_until => model.loss = None,
                    Some(loss) if token >= loss.since => {
                        // The flush succeeded, so nothing was lost.
                        model.oracle = loss.oracle.clone();
                        model.loss = None;
                    }
                    _ => {}
                }
            }
        }

        Ok((lun, reports_loss))
    }

    /// Checks that all data covered by flushes is on stable storage, whatever else the disk holds.
    pub fn check_medium(&self, lun: usize, blocks: u64, disk: &FaultDevice) -> Result<(), Failure> {
        let mut bytes = vec![0; BLOCK as usize];
        for b in 0..blocks {
            disk.medium(b * BLOCK, &mut bytes);
            if let Err(v) = self.luns[lun].oracle.check_after_crash(b, &bytes) {
                fail!("LUN {lun}, stable storage: {v}");
            }
        }

        Ok(())
    }

    /// A disk lost its power.
    pub fn record_power_loss(&mut self, lun: usize, blocks: u64, disk: &FaultDevice) -> Result<(), Failure> {
        self.check_medium(lun, blocks, disk)?;
        self.mark_possibly_lost(lun);
        Ok(())
    }

    /// Marks acknowledged but unflushed writes as possibly lost. If they are lost, the next flush must report it.
    fn mark_possibly_lost(&mut self, lun: usize) {
        let model = &mut self.luns[lun];
        let next = self.next + 1;

        match &mut model.loss {
            Some(loss) => (loss.since, loss.reported_until) = (next, u64::MAX),
            None => {
                model.loss = Some(PossibleLoss {
                    oracle: model.oracle.clone(),
                    since: next,
                    reported_until: u64::MAX,
                });
            }
        }

        model.may_report_before = u64::MAX;
        model.oracle.mark_all_in_doubt();
    }

    /// Records the host's death. Outstanding requests may or may not have taken effect, and unflushed writes are forgotten.
    pub fn record_host_crash(&mut self) {
        for (_, open) in std::mem::take(&mut self.open) {
            let oracle = &mut self.luns[open.lun].oracle;
            match open.kind {
                RequestKind::Read(t) => oracle.read_failed(t),
                RequestKind::Write(t) | RequestKind::Discard(t) => oracle.write_done(t, false),
                RequestKind::Flush(t) => oracle.flush_lost(t),
            }
        }
        for model in &mut self.luns {
            model.loss = None;
            model.may_report_before = 0;
            model.oracle.mark_all_in_doubt();
        }
    }

    /// Returns the number of outstanding requests.
    pub fn outstanding_count(&self) -> usize {
        self.open.len()
    }

    /// Returns the number of outstanding requests on one LUN.
    pub fn outstanding_on(&self, lun: usize) -> usize {
        self.open.values().filter(|o| o.lun == lun).count()
    }

    /// Whether `blocks` overlap an outstanding write on the LUN.
    pub fn overlaps_pending_write(&self, lun: usize, blocks: &Range<u64>) -> bool {
        let from = blocks.start * BLOCK;
        let to = blocks.end * BLOCK;
        let overlaps = |o: &InFlightRequest| o.range.0 < to && from < o.range.0 + o.range.1;
        self.open.values().any(|o| o.lun == lun && !matches!(o.kind, RequestKind::Read(_)) && overlaps(o))
    }

    /// Returns the LUN's oldest outstanding request and its age.
    pub fn oldest(&self, lun: usize, now: Mono) -> Option<(u64, Duration)> {
        let outstanding = self.open.iter().filter(|(_, o)| o.lun == lun);
        outstanding.map(|(&t, o)| (t, now.since(o.submitted_at))).max_by_key(|o| o.1)
    }
}

/// Whether an error kind correctly reports that no path to the LUN was available in time.
pub fn is_path_error(kind: IoErrorKind) -> bool {
    matches!(kind, IoErrorKind::Gone | IoErrorKind::TimedOut | IoErrorKind::Other)
}

fn buffer_ranges(request: &Request) -> Vec<(usize, usize)> {
    request.bufs.iter().map(|b| (b.as_ptr() as usize, b.len())).collect()
}

/// Splits `blocks` into about `pieces` parts.
fn split_range(blocks: &Range<u64>, pieces: u64) -> impl Iterator<Item = Range<u64>> + use<> {
    let step = (blocks.end - blocks.start).div_ceil(pieces).max(1);
    let end = blocks.end;
    (blocks.start..end).step_by(step as usize).map(move |b| b..(b + step).min(end))
}
