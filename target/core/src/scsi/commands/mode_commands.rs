//! MODE SENSE and MODE SELECT (SPC-4 6.9 to 6.12).

use crate::scsi::cdb::{ParameterDataBuilder, be16, be24, be32, be64, flag, u8_at};
use crate::scsi::config::LuChange;
use crate::scsi::config::mode_pages::{self, ModePageError, PageControl, PageId};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{
    CommandEntry, CommandJob, HandlerOutcome, MediumAccess, Preconditions, UNIT, UNIT_ANY_TIME,
};
use crate::scsi::limits::PARAMETER_BYTES_MAX;
use crate::scsi::logical_unit::LogicalUnitState;
use crate::scsi::range_lock::{ByteRange, RangeAccess};
use crate::scsi::sense::{Asc, CommandError, Sense, SenseKey};
use crate::scsi::{IoOp, LogicalUnit, LuKind, TaskInput, TaskStep};

/// SBC-3 4.11.2 allows MODE SENSE during a sanitize operation.
const SENSE_NEEDS: Preconditions = UNIT_ANY_TIME;

pub(crate) const COMMANDS: &[CommandEntry] = &[
    CommandEntry {
        service_action: None,
        name: "MODE SELECT(6)",
        usage: &[0x15, 0x11, 0, 0, 0xff, 0x04],
        access: MediumAccess::Write,
        needs: UNIT,
        timeout_seconds: 30,
        handler: select,
    },
    CommandEntry {
        service_action: None,
        name: "MODE SENSE(6)",
        usage: &[0x1a, 0x08, 0xff, 0xff, 0xff, 0x04],
        access: MediumAccess::Read,
        needs: SENSE_NEEDS,
        timeout_seconds: 10,
        handler: sense,
    },
    CommandEntry {
        service_action: None,
        name: "MODE SELECT(10)",
        usage: &[0x55, 0x11, 0, 0, 0, 0, 0, 0xff, 0xff, 0x04],
        access: MediumAccess::Write,
        needs: UNIT,
        timeout_seconds: 30,
        handler: select,
    },
    CommandEntry {
        service_action: None,
        name: "MODE SENSE(10)",
        usage: &[0x5a, 0x18, 0xff, 0xff, 0, 0, 0, 0xff, 0xff, 0x04],
        access: MediumAccess::Read,
        needs: SENSE_NEEDS,
        timeout_seconds: 10,
        handler: sense,
    },
];

fn requested_pages(state: &LogicalUnitState, page: u8, subpage: u8) -> Result<Vec<PageId>, Sense> {
    let all = mode_pages::list(state.mode_values());
    let ids: Vec<PageId> = match (page, subpage) {
        (0x3f, 0x00) => all.into_iter().filter(|id| id.1 == 0).collect(),
        (0x3f, 0xff) => all,
        (0x3f, _) => return Err(Sense::field(3)),
        (_, 0xff) => all.into_iter().filter(|id| id.0 == page).collect(),
        _ => all.into_iter().filter(|id| *id == (page, subpage)).collect(),
    };

    if !ids.is_empty() {
        return Ok(ids);
    }

    let known = mode_pages::list(state.mode_values()).iter().any(|id| id.0 == page);
    Err(if known { Sense::field(3) } else { Sense::field_bit(2, 5) })
}

/// SPC-4 6.11, 6.12.
fn sense(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let is_ten_byte = u8_at(cdb, 0) == 0x5a;
    let values = match u8_at(cdb, 2) >> 6 {
        0 => PageControl::Current,
        1 => PageControl::Changeable,
        2 => PageControl::Default,
        _ => return Err(Sense::illegal(Asc::SAVING_NOT_SUPPORTED).into()),
    };

    let page = u8_at(cdb, 2) & 0x3f;
    let subpage = u8_at(cdb, 3);
    let disable_descriptor = flag(cdb, 1, 3);
    let long = is_ten_byte && flag(cdb, 1, 4);
    let allocation_len = if is_ten_byte { u32::from(be16(cdb, 7)) } else { u32::from(u8_at(cdb, 4)) };
    let unit = call.unit();
    let state = unit.lock();
    let ids = requested_pages(&state, page, subpage)?;

    let descriptor = if disable_descriptor || unit.kind == LuKind::Controller {
        Vec::new()
    } else {
        block_descriptor(unit, long)
    };

    let mut b = ParameterDataBuilder::default();
    let device = device_specific(unit, &state, call.attached.nexus.id);

    if is_ten_byte {
        b.u16(0);
        b.bytes(&[0, device, u8::from(long && !descriptor.is_empty()), 0]);
        b.u16(descriptor.len() as u16);
    } else {
        b.bytes(&[0, 0, device, descriptor.len() as u8]);
    }

    b.bytes(&descriptor);
    for id in ids {
        b.bytes(&mode_pages::page(state.mode_values(), id, values).unwrap_or_default());
    }

    if is_ten_byte {
        b.patch_len16(0);
    } else {
        b.0[0] = u8::try_from(b.0.len() - 1).unwrap_or(u8::MAX);
    }

    Ok(HandlerOutcome::Data { bytes: b.0, allocation_len })
}

/// WP and DPOFUA (SBC-3 6.5.1).
fn device_specific(unit: &LogicalUnit, state: &LogicalUnitState, nexus: crate::scsi::NexusId) -> u8 {
    match unit.kind {
        LuKind::Controller => 0,
        LuKind::Disk => 0x10 | if state.writable(nexus).is_err() { 0x80 } else { 0 },
    }
}

/// SBC-3 6.5.2.
fn block_descriptor(unit: &LogicalUnit, long: bool) -> Vec<u8> {
    let mut b = ParameterDataBuilder::default();
    if long {
        b.u64(unit.blocks());
        b.u32(0);
        b.u32(1 << unit.shift);
    } else {
        b.u32(u32::try_from(unit.blocks()).unwrap_or(u32::MAX));
        b.u32(1 << unit.shift);
    }

    b.0
}

/// SPC-4 6.9, 6.10.
fn select(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let is_ten_byte = u8_at(cdb, 0) == 0x55;
    let page_format = flag(cdb, 1, 4);
    let save = flag(cdb, 1, 0);

    if !page_format {
        return Err(Sense::field_bit(1, 4).into());
    }
    if save {
        return Err(Sense::field_bit(1, 0).into());
    }

    let declared = if is_ten_byte { usize::from(be16(cdb, 7)) } else { usize::from(u8_at(cdb, 4)) };
    if declared == 0 {
        return Ok(HandlerOutcome::Good);
    }

    let mut list = call.parameter_list(declared, PARAMETER_BYTES_MAX)?;
    list.truncate(declared);

    let change = {
        let state = call.unit().lock();
        parse_list(call.unit(), &state, &list, is_ten_byte)?
    };

    Ok(HandlerOutcome::Job(Box::new(ModeSelectJob { change, stage: ModeSelectStage::Lock })))
}

/// Parses the header, block descriptors and pages into one combined change.
fn parse_list(
    unit: &LogicalUnit,
    state: &LogicalUnitState,
    list: &[u8],
    is_ten_byte: bool,
) -> Result<LuChange, Sense> {
    let header = if is_ten_byte { 8 } else { 4 };
    if list.len() < header {
        return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH));
    }

    let (descriptors, long) = if is_ten_byte {
        (usize::from(be16(list, 6)), flag(list, 4, 0))
    } else {
        (usize::from(list[3]), false)
    };

    let mut at = header + descriptors;
    if at > list.len() {
        return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH));
    }

    check_descriptor(unit, &list[header..at], long, header, if is_ten_byte { 6 } else { 3 })?;
    let mut change = LuChange::default();

    while at < list.len() {
        at = parse_page(state, list, at, &mut change)?;
    }
    Ok(change)
}

/// Checks a block descriptor. The capacity and block size cannot be changed.
fn check_descriptor(unit: &LogicalUnit, d: &[u8], long: bool, at: usize, len_at: usize) -> Result<(), Sense> {
    let (blocks, all_ones, block) = match (d.len(), long) {
        (0, _) => return Ok(()),
        (8, false) => (u64::from(be32(d, 0)), u64::from(u32::MAX), be24(d, 5)),
        (16, true) => (be64(d, 0), u64::MAX, be32(d, 12)),
        _ => return Err(Sense::parameter(len_at)),
    };
    if blocks != 0 && blocks != all_ones && blocks != unit.blocks() {
        return Err(Sense::parameter(at));
    }
    if block != 1 << unit.shift {
        return Err(Sense::parameter(at + if long { 12 } else { 5 }));
    }

    Ok(())
}

/// Parses the page at `at`, and returns the offset of the next one.
fn parse_page(
    state: &LogicalUnitState,
    list: &[u8],
    at: usize,
    change: &mut LuChange,
) -> Result<usize, Sense> {
    let short = || Sense::illegal(Asc::PARAMETER_LIST_LENGTH);
    let first = u8_at(list, at);

    // PS is reserved here (SPC-4 7.5.7).
    if first & 0x80 != 0 {
        return Err(Sense::parameter_bit(at, 7));
    }

    let (id, header, len) = if first & 0x40 != 0 {
        ((first & 0x3f, u8_at(list, at + 1)), 4, usize::from(be16(list, at + 2)))
    } else {
        ((first & 0x3f, 0), 2, usize::from(u8_at(list, at + 1)))
    };
    if !mode_pages::list(state.mode_values()).contains(&id) {
        return Err(Sense::parameter_bit(at, 5));
    }

    let data = list.get(at + header..at + header + len).ok_or_else(short)?;
    match mode_pages::change(state.mode_values(), id, data, change) {
        Ok(()) => Ok(at + header + len),
        Err(ModePageError::Length) => Err(Sense::parameter(at + header - if header == 4 { 2 } else { 1 })),
        Err(ModePageError::Bit(byte, bit)) => Err(Sense::parameter_bit(at + header + byte, bit)),
    }
}

/// Applies a MODE SELECT. Before it turns the write cache off, the job waits for writes in flight, blocks new writes, and flushes the
/// cache.
struct ModeSelectJob {
    change: LuChange,
    stage: ModeSelectStage,
}

enum ModeSelectStage {
    Lock,
    Flush,
}

impl CommandJob for ModeSelectJob {
    fn step(&mut self, call: &mut CommandContext<'_>, input: TaskInput) -> Result<TaskStep, CommandError> {
        let disables_cache = self.change.write_cache == Some(false) && !call.unit().write_through();
        match (&self.stage, input) {
            (ModeSelectStage::Lock, TaskInput::Start) if disables_cache => {
                if !call.lock_range(ByteRange { start: 0, end: u64::MAX }, RangeAccess::Exclusive) {
                    return Ok(TaskStep::Wait);
                }
                self.flush()
            }
            (ModeSelectStage::Lock, TaskInput::Woken) => {
                if !call.is_range_locked() {
                    return Ok(TaskStep::Wait);
                }
                self.flush()
            }
            (ModeSelectStage::Flush, TaskInput::Io { result: Err(e), .. }) => {
                Err(Sense::from_io(&e, true, call.unit().shift).into())
            }
            (_, TaskInput::Persisted(result)) => {
                result.map_err(|_| Sense::new(SenseKey::HardwareError, Asc::INTERNAL_TARGET_FAILURE))?;
                Ok(TaskStep::Done(call.good_reply()))
            }
            _ => {
                call.unit().select(&self.change, call.attached.nexus.id);
                call.release_range();

                // A clustered LUN persists the change, because initiators do not see a failover as a power loss.
                Ok(if call.unit().cluster_link.get().is_some() {
                    TaskStep::Persist
                } else {
                    TaskStep::Done(call.good_reply())
                })
            }
        }
    }
}

impl ModeSelectJob {
    fn flush(&mut self) -> Result<TaskStep, CommandError> {
        self.stage = ModeSelectStage::Flush;
        Ok(TaskStep::Io { on: None, op: IoOp::Flush })
    }
}
