//! Completes a Read or Write without a task, straight from the received bytes. NVMe does not order outstanding commands, so it may
//! overtake any of them.

use block::FastRead;

use super::{Attachment, Queue};
use crate::api::FastPathUnits;
use crate::entry::{DataLocation, Entry, Fusion};
use crate::limits::TRANSFER_BYTES_MAX;
use crate::pdu::Header;
use crate::rx::DIRECT_BYTES_MIN;
use crate::status::Status;
use crate::translate::{self, opcode};
use crate::tx::Data;

/// A smaller read is cheaper to copy than to lend.
const LENT_BYTES_MIN: u32 = 64 * 1024;

pub(super) enum Outcome {
    Completed,
    /// The command's data has not arrived yet.
    Incomplete,
    /// It needs a task.
    Declined,
}

impl Queue {
    #[inline]
    pub(super) fn try_fast_path(
        &mut self,
        units: &mut dyn FastPathUnits,
        entry: &Entry,
        header: &Header,
    ) -> Outcome {
        let is_plain = matches!(entry.opcode(), opcode::READ | opcode::WRITE)
            && entry.fusion() == Fusion::None
            && self.attachment == Attachment::Attached
            && !self.commands.awaits_second();
        let access = self.binding.as_ref().and_then(|binding| binding.access.as_ref()).filter(|_| is_plain);
        let namespace = access.and_then(|access| access.namespace(entry.namespace()));
        let Some(Ok(cdb)) = namespace.map(|namespace| translate::transfer_cdb(entry, namespace)) else {
            return Outcome::Declined;
        };

        let len = entry.data_len();
        let has_digest = self.tx.format.has_data_digest;

        match (entry.opcode(), entry.data_location()) {
            (opcode::READ, DataLocation::Transport) if header.data_len == 0 && len <= TRANSFER_BYTES_MAX => {
                let data = match units.read(
                    self.id,
                    entry.namespace(),
                    &cdb,
                    len,
                    !has_digest && len >= LENT_BYTES_MIN,
                ) {
                    Some(FastRead::Bytes(buf)) => Data::Buf(buf),
                    Some(FastRead::Zeroes) => Data::Padded(Vec::new()),
                    Some(FastRead::ZeroCopy(loan)) => Data::Loan(loan),
                    None => return Outcome::Declined,
                };

                self.tx.advance_head();
                self.tx.complete_with(entry.id(), data, len as usize);
            }
            (opcode::WRITE, DataLocation::Capsule(0))
                if header.data_len == len && len as usize <= DIRECT_BYTES_MIN && !has_digest =>
            {
                let Some(data) = self.rx.staging.bytes().get(header.len..header.len + len as usize) else {
                    return Outcome::Incomplete;
                };
                if !units.write(self.id, entry.namespace(), &cdb, data) {
                    return Outcome::Declined;
                }

                self.tx.advance_head();
                self.tx.complete(entry.id(), Status::SUCCESS, 0);
            }
            _ => return Outcome::Declined,
        }

        self.rx.staging.consume(header.len + header.data_len as usize);
        Outcome::Completed
    }
}
