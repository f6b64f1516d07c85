//! What a command handler can see and do.

use std::sync::Arc;

use crate::scsi::api::{Command, DataIn, NexusId, ScsiReply, Status, StepContext};
use crate::scsi::copy_parameters::CopyParameterList;
use crate::scsi::logical_unit::LogicalUnit;
use crate::scsi::nexus::AttachedNexus;
use crate::scsi::range_lock::{ByteRange, RangeAccess, RangeLockTicket};
use crate::scsi::sense::{Asc, Sense};

pub(crate) struct CommandContext<'a> {
    pub(crate) attached: &'a Arc<AttachedNexus>,
    pub(crate) command: &'a mut Command,
    /// The target's inventory data, collected when the command arrived.
    pub(crate) prepared: &'a mut InventoryResults,
    pub(crate) cx: &'a StepContext<'a>,
    /// The range lock that the task holds or waits for. It is released when the task ends.
    pub(crate) range_lock: &'a mut Option<RangeLockTicket>,
    /// The command's transfer length, once known. Used for the residual if the command fails.
    pub(crate) transfer_len: Option<u64>,
}

impl CommandContext<'_> {
    pub(crate) fn unit(&self) -> &Arc<LogicalUnit> {
        &self.attached.unit
    }

    pub(crate) fn nexus_id(&self) -> NexusId {
        self.attached.nexus.id
    }

    pub(crate) fn cdb(&self) -> &[u8] {
        &self.command.cdb
    }

    /// Returns a contiguous parameter list of `len` bytes, which must not exceed `max`. An initiator that sends less than it
    /// declares is refused (SPC-4 4.3.1, FCP-4 9.4.2).
    pub(crate) fn parameter_list(&mut self, len: usize, max: usize) -> Result<Vec<u8>, Sense> {
        self.transfer_len = Some(len as u64);
        if len > max {
            return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH));
        }

        let mut out = Vec::with_capacity(len);
        for b in &self.command.data_out {
            out.extend_from_slice(&b[..b.len().min(len - out.len())]);
        }

        if out.len() < len { Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH)) } else { Ok(out) }
    }

    /// Requests a lock on the byte `range`. Returns true if it is granted immediately. Otherwise the caller must return
    /// [`TaskStep::Wait`](crate::scsi::TaskStep::Wait).
    pub(crate) fn lock_range(&mut self, range: ByteRange, access: RangeAccess) -> bool {
        self.release_range();
        let (ticket, held) = self.attached.unit.ranges.acquire(range, access, self.cx.waker);
        *self.range_lock = Some(ticket);
        held
    }

    /// Whether the lock requested with [`CommandContext::lock_range`] has been granted.
    pub(crate) fn is_range_locked(&self) -> bool {
        self.range_lock.is_some_and(|t| self.attached.unit.ranges.granted(t))
    }

    /// GOOD with parameter data, truncated to the allocation length (SPC-4 4.2.5.6) and to what the initiator accepts.
    pub(crate) fn data(&self, mut bytes: Vec<u8>, allocation_len: u32) -> ScsiReply {
        bytes.truncate(allocation_len as usize);
        let transfer_len = bytes.len() as u64;
        bytes.truncate(self.command.expected_in as usize);
        ScsiReply { status: Status::Good, sense: None, data_in: DataIn::Bytes(bytes), transfer_len }
    }

    /// GOOD without data. The data that the command consumes counts as transferred.
    pub(crate) fn good_reply(&self) -> ScsiReply {
        let transfer_len = self.transfer_len.unwrap_or(0);
        ScsiReply { status: Status::Good, sense: None, data_in: DataIn::None, transfer_len }
    }

    pub(crate) fn release_range(&mut self) {
        if let Some(ticket) = self.range_lock.take() {
            self.attached.unit.ranges.release(ticket);
        }
    }
}

/// The results of the inventory queries made when the task was created.
#[derive(Debug, Default)]
pub(crate) enum InventoryResults {
    /// The command needed no query.
    #[default]
    None,
    /// The LUNs that the nexus may use.
    Luns(Vec<u64>),
    /// The parameter list of an EXTENDED COPY with its LUNs resolved, or why it is refused. `None` if the list is empty.
    Copy(Box<Result<Option<CopyParameterList>, Sense>>),
}

impl InventoryResults {
    /// The LUNs that a copy names.
    pub(crate) fn units(&self) -> impl Iterator<Item = &Arc<LogicalUnit>> {
        let list = match self {
            InventoryResults::Copy(list) => list.as_ref().as_ref().ok().and_then(Option::as_ref),
            _ => None,
        };
        list.into_iter().flat_map(CopyParameterList::units)
    }
}
