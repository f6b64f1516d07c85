//! SANITIZE and FORMAT UNIT (SBC-3 5.24, 5.4; 4.11, 4.32). These operations cover the whole LUN, and continue regardless of what
//! happens to the command that started them. Most other commands are refused in the meantime.
//!
//! ```text
//!            command                 all passes, each flushed
//!   idle ────────────▶ running(fraction) ────────────────────▶ idle
//!     ▲                      │ a pass fails, or the daemon stops in the middle
//!     └── EXIT FAILURE MODE ─┴▶ failed ── the same command again ──▶ running
//!         (if AUSE was set)
//! ```
//!
//! OVERWRITE writes its pattern over every block. BLOCK ERASE is supported only on thin LUNs. It writes zeroes over all mapped blocks
//! and then unmaps them, so that the data is also gone from the underlying storage. CRYPTOGRAPHIC ERASE works like BLOCK ERASE,
//! because there is no encryption key to change. This is slower than a key change, but still guarantees that no data can be recovered.

use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use block::{Bufs, ExtentState};

use crate::scsi::cdb::{be16, be32, flag, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandEntry, CommandJob, HandlerOutcome, MediumAccess, Preconditions, WRITES};
use crate::scsi::limits::SANITIZE_BYTES_PER_SECOND_MAX;
use crate::scsi::logical_unit::shared_disk::SharedDiskState;
use crate::scsi::range_lock::{ByteRange, RangeAccess};
use crate::scsi::sanitize_state::{SanitizeKind, SanitizeState};
use crate::scsi::sense::{Asc, CommandError, Sense, SenseKey};
use crate::scsi::{IoOp, LogicalUnit, TaskInput, TaskStep};

const NEEDS: Preconditions = Preconditions { during_sanitize: true, ..WRITES };

const fn sanitize_entry(
    action: u16,
    name: &'static str,
    usage: &'static [u8],
    needs: Preconditions,
) -> CommandEntry {
    CommandEntry {
        service_action: Some(action),
        name,
        usage,
        access: MediumAccess::Write,
        needs,
        timeout_seconds: u16::MAX,
        handler: sanitize,
    }
}

pub(crate) const COMMANDS: &[CommandEntry] = &[
    CommandEntry {
        service_action: None,
        name: "FORMAT UNIT",
        usage: &[0x04, 0x30, 0, 0, 0, 0x04],
        access: MediumAccess::Write,
        needs: NEEDS,
        timeout_seconds: u16::MAX,
        handler: format,
    },
    sanitize_entry(OVERWRITE, "SANITIZE, OVERWRITE", &[0x48, 0xa1, 0, 0, 0, 0, 0, 0xff, 0xff, 0x04], NEEDS),
    sanitize_entry(
        BLOCK_ERASE,
        "SANITIZE, BLOCK ERASE",
        &[0x48, 0xa2, 0, 0, 0, 0, 0, 0xff, 0xff, 0x04],
        Preconditions { thin: true, ..NEEDS },
    ),
    sanitize_entry(
        CRYPTOGRAPHIC_ERASE,
        "SANITIZE, CRYPTOGRAPHIC ERASE",
        &[0x48, 0xa3, 0, 0, 0, 0, 0, 0xff, 0xff, 0x04],
        Preconditions { thin: true, ..NEEDS },
    ),
    sanitize_entry(
        EXIT_FAILURE_MODE,
        "SANITIZE, EXIT FAILURE MODE",
        &[0x48, 0xbf, 0, 0, 0, 0, 0, 0xff, 0xff, 0x04],
        NEEDS,
    ),
];

const OVERWRITE: u16 = 0x01;
const BLOCK_ERASE: u16 = 0x02;
const CRYPTOGRAPHIC_ERASE: u16 = 0x03;
const EXIT_FAILURE_MODE: u16 = 0x1f;

/// SBC-3 5.24.
fn sanitize(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let action = u16::from(u8_at(cdb, 1) & 0x1f);
    let immediate = flag(cdb, 1, 7);
    let may_exit = flag(cdb, 1, 5);
    let declared = usize::from(be16(cdb, 7));
    if action != OVERWRITE && declared != 0 {
        return Err(Sense::field(7).into());
    }

    let passes = match action {
        OVERWRITE => overwrite_passes(call, declared)?,
        BLOCK_ERASE | CRYPTOGRAPHIC_ERASE => vec![unmap_all(call.unit()), SanitizePass::ZeroMapped],
        _ => return exit_failure_mode(call.unit()),
    };

    start_sanitize(call, SanitizeKind::Sanitize, passes, immediate, may_exit)
}

fn exit_failure_mode(unit: &LogicalUnit) -> Result<HandlerOutcome, CommandError> {
    let disk = Arc::clone(&unit.lock().reservations);
    let mut activity = disk.activity_lock();
    match *activity {
        SanitizeState::Failed { kind: SanitizeKind::Sanitize, may_exit: true } => {
            *activity = SanitizeState::Idle;
        }
        SanitizeState::Idle => return Ok(HandlerOutcome::Good),
        SanitizeState::Failed { kind: SanitizeKind::Sanitize, .. } => {
            return Err(Sense::field_bit(1, 4).into());
        }
        other => other.refusal()?,
    }

    drop(activity);
    disk.advance_epoch();
    Ok(HandlerOutcome::Job(Box::new(ClearFailureJob)))
}

/// Clears the failure from the persisted state too.
struct ClearFailureJob;

impl CommandJob for ClearFailureJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        match input {
            TaskInput::Persisted(result) => {
                result.map_err(|_| Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE))?;
                Ok(TaskStep::Done(call.good_reply()))
            }
            _ => Ok(TaskStep::Persist),
        }
    }
}

/// Parses the overwrite parameter list (SBC-3 table 91). Returns the passes in reverse order.
fn overwrite_passes(call: &mut CommandContext<'_>, declared: usize) -> Result<Vec<SanitizePass>, Sense> {
    let block = 1usize << call.unit().shift;
    if declared < 5 || declared > block + 4 {
        return Err(Sense::field(7));
    }

    let list = call.parameter_list(declared, block + 4)?;
    let invert = flag(&list, 0, 7);
    let test = (list[0] >> 5) & 3;
    let count = list[0] & 0x1f;

    if test != 0 {
        return Err(Sense::parameter_bit(0, 6));
    }
    if count == 0 {
        return Err(Sense::parameter_bit(0, 4));
    }

    let len = usize::from(be16(&list, 2));
    let Some(pattern) = list.get(4..4 + len).filter(|p| !p.is_empty() && p.len() <= block) else {
        return Err(Sense::parameter(2));
    };

    let whole: Vec<u8> = pattern.iter().copied().cycle().take(block).collect();
    let inverted: Vec<u8> = whole.iter().map(|b| !b).collect();
    Ok((0..count)
        .rev()
        .map(|n| SanitizePass::Pattern(if invert && n % 2 == 1 { inverted.clone() } else { whole.clone() }))
        .collect())
}

/// FORMAT UNIT (SBC-3 5.4). The medium keeps its format. Afterwards its blocks read as zeroes or, on a thin LUN, like unmapped blocks.
fn format(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let long = flag(cdb, 1, 5);
    let with_data = flag(cdb, 1, 4);
    let mut immediate = false;

    if with_data {
        let header = if long { 8 } else { 4 };
        let list = call.parameter_list(header, 8)?;
        if list[0] != 0 {
            return Err(Sense::parameter(0).into());
        }

        // FOV, DPRY, DCRT and STPF are ignored, because they only control defect handling and the medium has no defects. IP is
        // rejected, because it would supply an initialization pattern.
        if list[1] & 0x0d != 0 {
            return Err(Sense::parameter(1).into());
        }

        immediate = flag(&list, 1, 1);
        let defects = if long { be32(&list, 4) } else { u32::from(be16(&list, 2)) };
        if defects != 0 || (long && list[3] != 0) {
            return Err(Sense::parameter(if long { 4 } else { 2 }).into());
        }
    }

    let thin = call.unit().lock().config.thin;
    let pass = if thin { unmap_all(call.unit()) } else { SanitizePass::Zero { unmap: false } };
    start_sanitize(call, SanitizeKind::Format, vec![pass], immediate, false)
}

/// The pass that frees all of a thin LUN's space.
fn unmap_all(unit: &LogicalUnit) -> SanitizePass {
    let needs_discard = unit.features.discard && !unit.features.unmapped_reads_zeroes();

    if needs_discard { SanitizePass::Discard } else { SanitizePass::Zero { unmap: true } }
}

fn start_sanitize(
    call: &mut CommandContext<'_>,
    kind: SanitizeKind,
    passes: Vec<SanitizePass>,
    immediate: bool,
    may_exit: bool,
) -> Result<HandlerOutcome, CommandError> {
    let unit = call.unit();
    let disk = Arc::clone(&unit.lock().reservations);
    let mut activity = disk.activity_lock();
    match *activity {
        SanitizeState::Idle => {}
        SanitizeState::Failed { kind: failed, .. } if failed == kind => {}
        other => other.refusal()?,
    }

    // Start refusing other commands now, before confirming that the initiator is running. Otherwise another initiator could take over
    // between the confirmation and the start of the operation.
    *activity = SanitizeState::Starting { kind, before: activity.interrupted() };
    drop(activity);
    disk.advance_epoch();

    let size = unit.blocks() << unit.shift;
    let total = passes.len() as u64;
    let work = SanitizeJob {
        guard: SanitizeGuard {
            unit: Arc::clone(unit),
            disk,
            kind,
            may_exit,
            is_started: false,
            ended: false,
        },
        passes,
        total,
        size,
        at: 0,
        extents: Vec::new(),
        block: Vec::new(),
        immediate,
        next_write_at: Mono::ZERO,
        stage: SanitizeStage::Confirm,
    };

    Ok(HandlerOutcome::Job(Box::new(work)))
}

/// One pass over the whole LUN.
enum SanitizePass {
    /// Write this block everywhere.
    Pattern(Vec<u8>),
    /// Write zeroes as data over the mapped blocks.
    ZeroMapped,
    /// Zero the blocks by whatever means the device has.
    Zero { unmap: bool },
    /// Discard the blocks, whose content no longer matters.
    Discard,
}

enum SanitizeStage {
    /// Waiting to confirm that the initiator is running. It may have been fenced while the command was queued.
    Confirm,
    /// Persisting the start of the operation.
    PersistStart,
    /// Waiting for the range lock.
    Lock,
    Map,
    Write,
    /// The next write is not due yet.
    Pause,
    Flush,
    /// Persisting the end of the operation.
    Clear,
}

/// A drop guard. If the operation is abandoned after it has started, the guard marks the LUN as failed. If the operation has not
/// started, the guard restores the previous state.
struct SanitizeGuard {
    unit: Arc<LogicalUnit>,
    /// The LUN's disk state when the operation began. The LUN's identity may have changed since.
    disk: Arc<SharedDiskState>,
    kind: SanitizeKind,
    may_exit: bool,
    is_started: bool,
    ended: bool,
}

impl SanitizeGuard {
    fn set(&self, activity: SanitizeState) {
        self.publish(activity);
        self.disk.advance_epoch();
        self.unit.advance_epoch();
    }

    /// Sets the activity without advancing the epoch, for updates that do not change which commands are allowed.
    fn publish(&self, activity: SanitizeState) {
        *self.disk.activity_lock() = activity;
        let current = Arc::clone(&self.unit.lock().reservations);
        if !Arc::ptr_eq(&current, &self.disk) {
            *current.activity_lock() = activity;
        }
    }
}

impl Drop for SanitizeGuard {
    fn drop(&mut self) {
        if !self.is_started {
            let current = Arc::clone(&self.unit.lock().reservations);
            for disk in [&self.disk, &current] {
                let mut activity = disk.activity_lock();
                if let SanitizeState::Starting { before, .. } = *activity {
                    *activity = before.map_or(SanitizeState::Idle, SanitizeState::from);
                }

                drop(activity);
                disk.advance_epoch();
            }
        } else if !self.ended {
            self.set(SanitizeState::Failed { kind: self.kind, may_exit: self.may_exit });
        }
    }
}

/// The number of bytes per write operation.
const WRITE_CHUNK_BYTES: u64 = 1 << 20;
/// The number of bytes per map query.
const MAP_CHUNK_BYTES: u64 = 64 << 20;
/// The number of bytes per write-zeroes or discard operation.
const ZERO_CHUNK_BYTES: u64 = 1 << 30;

struct SanitizeJob {
    guard: SanitizeGuard,
    /// The remaining passes, with the next one last.
    passes: Vec<SanitizePass>,
    total: u64,
    size: u64,
    at: u64,
    /// The mapped ranges of the current window that are not zeroed yet, in reverse order.
    extents: Vec<ByteRange>,
    /// The data that the current pass writes to each block.
    block: Vec<u8>,
    immediate: bool,
    /// When the next write is due.
    next_write_at: Mono,
    stage: SanitizeStage,
}

impl CommandJob for SanitizeJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        let failed = Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE);
        match (&self.stage, input) {
            (SanitizeStage::Confirm, TaskInput::Start) => Ok(TaskStep::Confirm),
            (SanitizeStage::Confirm, TaskInput::Io { result: Err(e), .. }) => {
                Err(Sense::from_io(&e, true, call.unit().shift).into())
            }
            (SanitizeStage::Confirm, _) => {
                let kind = self.guard.kind;
                let may_exit = self.guard.may_exit;
                self.guard.is_started = true;
                self.guard.set(SanitizeState::Running { kind, fraction: 0, may_exit });
                self.stage = SanitizeStage::PersistStart;

                Ok(TaskStep::Persist)
            }
            (SanitizeStage::PersistStart, TaskInput::Persisted(Ok(()))) => {
                self.stage = SanitizeStage::Lock;
                if self.immediate {
                    Ok(TaskStep::Reply(call.good_reply()))
                } else {
                    Ok(self.lock_medium(call))
                }
            }
            (SanitizeStage::PersistStart, TaskInput::Persisted(Err(_))) => Err(failed.into()),
            (SanitizeStage::Lock, TaskInput::Replied) => Ok(self.lock_medium(call)),
            (SanitizeStage::Lock, _) if !call.is_range_locked() => Ok(TaskStep::Wait),
            (SanitizeStage::Lock, _) => Ok(self.next(call, Bufs::new())),
            (SanitizeStage::Clear, TaskInput::Persisted(result)) => {
                // The operation is complete even if that cannot be persisted. At worst, a restart reports it as failed.
                if result.is_err() {
                    tracing::error!(
                        "could not write the completion of a sanitize operation to stable storage"
                    );
                }
                Ok(if self.immediate { TaskStep::Finished } else { TaskStep::Done(call.good_reply()) })
            }
            (_, TaskInput::Io { result: Err(e), .. }) => {
                let write = !matches!(self.stage, SanitizeStage::Map);
                tracing::error!(error = %e, "sanitize or format operation failed");
                Err(Sense::from_io(&e, write, call.unit().shift).into())
            }
            (SanitizeStage::Map, TaskInput::Io { extents, .. }) => {
                let end = (self.at + MAP_CHUNK_BYTES).min(self.size);
                self.extents = extents
                    .iter()
                    .filter(|e| e.state == ExtentState::Mapped)
                    .map(|e| ByteRange {
                        start: e.offset.max(self.at),
                        end: e.offset.saturating_add(e.len).min(end),
                    })
                    .filter(|r| r.start < r.end)
                    .collect();

                self.extents.reverse();
                self.at = end;
                Ok(self.next(call, Bufs::new()))
            }
            (SanitizeStage::Flush, _) => {
                self.passes.pop();
                self.at = 0;
                self.block = Vec::new();
                Ok(self.next(call, Bufs::new()))
            }
            (_, TaskInput::Io { bufs, .. }) => {
                let writes =
                    matches!(self.passes.last(), Some(SanitizePass::Pattern(_) | SanitizePass::ZeroMapped));
                if writes && call.cx.now < self.next_write_at {
                    self.stage = SanitizeStage::Pause;
                    return Ok(TaskStep::Pause(self.next_write_at));
                }

                Ok(self.next(call, bufs))
            }
            (SanitizeStage::Pause, _) => Ok(self.next(call, Bufs::new())),
            _ => Ok(TaskStep::Wait),
        }
    }

    fn outlives_abort(&self) -> bool {
        !matches!(self.stage, SanitizeStage::Confirm)
    }
}

impl SanitizeJob {
    fn lock_medium(&mut self, call: &mut CommandContext<'_>) -> TaskStep {
        if call.lock_range(ByteRange { start: 0, end: u64::MAX }, RangeAccess::Exclusive) {
            self.next(call, Bufs::new())
        } else {
            TaskStep::Wait
        }
    }

    /// The next step: an operation of the current pass, the pass's flush, or the end of the work.
    fn next(&mut self, call: &CommandContext<'_>, bufs: Bufs) -> TaskStep {
        self.publish_progress();
        let at = self.at;
        let size = self.size;

        let op = match self.passes.last() {
            None => return self.complete(),
            Some(SanitizePass::Zero { unmap }) if at < size => {
                self.stage = SanitizeStage::Write;
                let len = (size - at).min(ZERO_CHUNK_BYTES);
                self.at += len;
                IoOp::WriteZeroes { offset: at, len, unmap: *unmap }
            }
            Some(SanitizePass::Discard) if at < size => {
                self.stage = SanitizeStage::Write;
                let len = (size - at).min(ZERO_CHUNK_BYTES);
                self.at += len;
                IoOp::Discard { offset: at, len }
            }
            Some(SanitizePass::Pattern(block)) if at < size => {
                if self.block.is_empty() {
                    self.block = block.clone();
                }

                let end = (at + WRITE_CHUNK_BYTES).min(size);
                self.at = end;
                self.write(call, ByteRange { start: at, end }, bufs)
            }
            Some(SanitizePass::ZeroMapped) if !self.extents.is_empty() => {
                if self.block.is_empty() {
                    self.block = vec![0; 1 << call.unit().shift];
                }
                self.zero_extent(call, bufs)
            }
            Some(SanitizePass::ZeroMapped) if at < size => {
                self.stage = SanitizeStage::Map;
                IoOp::Map { offset: at, len: (size - at).min(MAP_CHUNK_BYTES) }
            }
            Some(_) => {
                self.stage = SanitizeStage::Flush;
                IoOp::Flush
            }
        };

        TaskStep::Io { on: None, op }
    }

    fn zero_extent(&mut self, call: &CommandContext<'_>, bufs: Bufs) -> IoOp {
        let Some(r) = self.extents.last_mut() else {
            self.stage = SanitizeStage::Flush;
            return IoOp::Flush;
        };

        // Write whole blocks. Window boundaries are aligned, and a device maps in units of at least a block.
        let block = 1u64 << call.unit().shift;
        let start = r.start - r.start % block;
        let end = r.end.next_multiple_of(block).min(start + WRITE_CHUNK_BYTES);
        r.start = end;

        if r.start >= r.end {
            self.extents.pop();
        }

        self.write(call, ByteRange { start, end }, bufs)
    }

    fn write(&mut self, call: &CommandContext<'_>, range: ByteRange, mut bufs: Bufs) -> IoOp {
        self.stage = SanitizeStage::Write;
        let len = range.end - range.start;
        let duration = Duration::from_nanos(len * 1_000_000_000 / SANITIZE_BYTES_PER_SECOND_MAX);
        self.next_write_at = self.next_write_at.max(call.cx.now) + duration;

        if crate::scsi::buffers::total(&bufs) < len {
            bufs.clear();
            let mut b = call.cx.pool.get(len as usize);
            for c in b.chunks_mut(self.block.len()) {
                c.copy_from_slice(&self.block[..c.len()]);
            }

            bufs.push(b);
        }

        crate::scsi::buffers::truncate_bufs(&mut bufs, len);
        IoOp::Write { offset: range.start, bufs, fua: false }
    }

    fn publish_progress(&self) {
        let done = (self.total - self.passes.len() as u64) * self.size + self.at;
        let all = (self.total * self.size).max(1);
        let fraction = (u128::from(done) * 65536 / u128::from(all)).min(65535) as u16;
        let kind = self.guard.kind;
        let may_exit = self.guard.may_exit;

        self.guard.publish(SanitizeState::Running { kind, fraction, may_exit });
    }

    fn complete(&mut self) -> TaskStep {
        self.guard.ended = true;
        self.guard.set(SanitizeState::Idle);
        self.stage = SanitizeStage::Clear;
        TaskStep::Persist
    }
}
