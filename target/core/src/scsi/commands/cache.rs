//! SYNCHRONIZE CACHE and PRE-FETCH (SBC-3 5.8, 5.9, 5.26, 5.27).

use block::IoError;

use crate::scsi::cdb::flag;
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandEntry, CommandHandler, CommandJob, HandlerOutcome, MediumAccess, READS};
use crate::scsi::range_lock::ByteRange;
use crate::scsi::sense::{CommandError, Sense};
use crate::scsi::transfer::LbaRange;
use crate::scsi::{IoOp, ScsiReply, Status, TaskInput, TaskStep};

const fn entry(
    name: &'static str,
    usage: &'static [u8],
    access: MediumAccess,
    handler: CommandHandler,
) -> CommandEntry {
    CommandEntry { service_action: None, name, usage, access, needs: READS, timeout_seconds: 60, handler }
}

/// This module's commands. The obsolete SYNC_NV bit is accepted and ignored.
pub(crate) const COMMANDS: &[CommandEntry] = &[
    entry(
        "PRE-FETCH(10)",
        &[0x34, 0x02, 255, 255, 255, 255, 0x1f, 255, 255, 0x04],
        MediumAccess::Read,
        prefetch,
    ),
    entry(
        "SYNCHRONIZE CACHE(10)",
        &[0x35, 0x06, 255, 255, 255, 255, 0x1f, 255, 255, 0x04],
        MediumAccess::Write,
        synchronize,
    ),
    entry(
        "PRE-FETCH(16)",
        &[0x90, 0x02, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0x3f, 0x04],
        MediumAccess::Read,
        prefetch,
    ),
    entry(
        "SYNCHRONIZE CACHE(16)",
        &[0x91, 0x06, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255, 0x3f, 0x04],
        MediumAccess::Write,
        synchronize,
    ),
];

/// The whole cache is synchronized whatever the range (SBC-3 5.26 allows more than was asked for).
fn synchronize(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    LbaRange::of(call.cdb()).check(call.unit())?;
    let immediate = flag(call.cdb(), 1, 1);
    Ok(HandlerOutcome::Job(Box::new(SyncCacheJob { immediate })))
}

/// With IMMED the status goes out first; an error is then reported as deferred (SPC-4 4.5.7).
struct SyncCacheJob {
    immediate: bool,
}

impl CommandJob for SyncCacheJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        match input {
            TaskInput::Start if self.immediate => Ok(TaskStep::Reply(call.good_reply())),
            TaskInput::Io { result: Err(e), .. } => Err(self.failed(call, e)),
            TaskInput::Io { .. } if self.immediate => Ok(TaskStep::Finished),
            TaskInput::Io { .. } => Ok(TaskStep::Done(call.good_reply())),
            _ => Ok(TaskStep::Io { on: None, op: IoOp::Flush }),
        }
    }
}

impl SyncCacheJob {
    fn failed(&self, call: &CommandContext<'_>, error: IoError) -> CommandError {
        let sense = Sense::from_io(&error, true, call.unit().shift);
        if self.immediate {
            call.unit().defer(call.attached.nexus.id, sense);
        }
        sense.into()
    }
}

/// Maximum number of bytes that one PRE-FETCH loads into the cache.
const PREFETCH_MAX: u64 = 16 << 20;
const CHUNK_BYTES: u64 = 1 << 20;

/// Returns CONDITION MET if all blocks are fetched, and GOOD if only some are.
fn prefetch(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let mut span = LbaRange::of(call.cdb());
    span.check(call.unit())?;

    if span.blocks == 0 {
        span.blocks = call.unit().blocks() - span.lba;
    }

    let all = span.bytes(call.unit());
    let end = all.end.min(all.start + PREFETCH_MAX);
    let status = if end == all.end { Status::ConditionMet } else { Status::Good };
    let immediate = flag(call.cdb(), 1, 1);

    Ok(HandlerOutcome::Job(Box::new(PrefetchJob {
        remaining: ByteRange { start: all.start, end },
        status,
        immediate,
    })))
}

/// Reads the range so that the device caches it, and discards the data.
struct PrefetchJob {
    remaining: ByteRange,
    status: Status,
    immediate: bool,
}

impl CommandJob for PrefetchJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        match input {
            TaskInput::Start if self.immediate => return Ok(TaskStep::Reply(self.reply(call))),
            TaskInput::Io { result, .. } => {
                result.map_err(|e| Sense::from_io(&e, false, call.unit().shift))?;
            }
            _ => {}
        }

        if self.remaining.start >= self.remaining.end {
            let done = if self.immediate { TaskStep::Finished } else { TaskStep::Done(self.reply(call)) };
            return Ok(done);
        }

        let offset = self.remaining.start;
        let len = (self.remaining.end - self.remaining.start).min(CHUNK_BYTES);
        self.remaining.start += len;

        Ok(TaskStep::Io { on: None, op: IoOp::Read { offset, len: len as u32 } })
    }
}

impl PrefetchJob {
    fn reply(&self, call: &CommandContext<'_>) -> ScsiReply {
        ScsiReply { status: self.status, ..call.good_reply() }
    }
}
