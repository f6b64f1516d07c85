//! The fast path: a READ or WRITE that runs without a task, because its status is simply GOOD and its device completes it
//! synchronously.
//!
//! Anything unusual is left to a task, which diagnoses it. The fast path refuses nothing, and consumes no unit attention.

use std::sync::LazyLock;

use base::Mono;
use block::{Channel, FastRead};

use crate::scsi::handler::check_cdb;
use crate::scsi::nexus::ItNexusLun;
use crate::scsi::range_lock::ByteRange;
use crate::scsi::transfer::{LbaRange, check_no_protection, has_fua_bit};

/// Maximum transfer size on the fast path. Longer transfers would delay the thread's other sessions.
pub const FAST_PATH_BYTES_MAX: u32 = 1 << 20;

/// The operation codes of reads (index 0) and writes (index 1). Each has a mask of the CDB bits that would make a task reject the
/// command.
static FAST_PATH_OPCODES: LazyLock<[[(u8, u128); 3]; 2]> = LazyLock::new(|| {
    let refused = |opcode: u8| {
        let is_refused = |bit: &u128| {
            let cdb = (bit | u128::from(opcode)).to_le_bytes();
            crate::scsi::commands::find(&cdb)
                .is_none_or(|entry| check_cdb(entry, &cdb).and(check_no_protection(&cdb)).is_err())
        };
        (opcode, (8..128).map(|at| 1 << at).filter(is_refused).sum())
    };
    [[0x28, 0x88, 0xa8].map(refused), [0x2a, 0x8a, 0xaa].map(refused)]
});

/// The blocks that the CDB of a READ or WRITE names.
pub fn blocks_of(cdb: &[u8; 16]) -> std::ops::Range<u64> {
    let span = LbaRange::of(cdb);
    span.lba..span.lba.saturating_add(span.blocks)
}

impl ItNexusLun {
    /// The byte range of a command, if it passes all checks and transfers exactly `len` bytes.
    #[inline]
    fn fast_path_range(&self, write: bool, cdb: &[u8; 16], len: u32) -> Option<ByteRange> {
        let attached = &*self.attached;
        let unit = &*self.attached.unit;
        let &(_, refused) =
            FAST_PATH_OPCODES[usize::from(write)].iter().find(|(opcode, _)| *opcode == cdb[0])?;

        // A clustered LUN must check with the cluster before each step, so it never takes the fast path.
        if u128::from_le_bytes(*cdb) & refused != 0
            || !attached.checks_passed_at(write, unit.epoch())
            || unit.cluster_link.get().is_some()
        {
            return None;
        }

        let span = LbaRange::of(cdb);
        span.check(unit).ok()?;

        let len_matches = span.blocks << unit.shift == u64::from(len);
        (len_matches && (1..=FAST_PATH_BYTES_MAX).contains(&len)).then(|| span.bytes(unit))
    }

    /// Tries a READ of `len` bytes from the LUN's `device` on the fast path. `lend` allows a zero-copy loan of pages.
    pub fn try_fast_read(
        &self,
        now: Mono,
        device: &dyn Channel,
        cdb: &[u8; 16],
        len: u32,
        lend: bool,
    ) -> Option<FastRead> {
        let range = self.fast_path_range(false, cdb, len)?;
        let unit = &*self.attached.unit;
        let host = self.attached.host;

        if self.attached.delays_read(range) {
            return None;
        }

        let atomic_writes_ended = unit.atomic_ended();
        let read = device.read_now(range.start, len, lend && unit.lending().can_lend_to(host))?;
        let may_send = !matches!(read, FastRead::ZeroCopy(_)) || unit.lending().lend(host, now);
        (may_send && unit.atomic_begun() == atomic_writes_ended).then_some(read)
    }

    /// Tries a WRITE of `data` on the fast path. Returns whether it completed. After locking the range, it calls `is_alive` to confirm
    /// that the initiator is still running, unless this is the disk's [only nexus](ItNexusLun::is_sole_nexus).
    pub fn try_fast_write(
        &self,
        device: &dyn Channel,
        cdb: &[u8; 16],
        data: &[u8],
        is_alive: impl FnOnce() -> bool,
    ) -> bool {
        let unit = &*self.attached.unit;
        let range = u32::try_from(data.len()).ok().and_then(|len| self.fast_path_range(true, cdb, len));
        let Some(range) = range.filter(|_| !has_fua_bit(cdb)) else { return false };
        let Some(ticket) = unit.ranges.try_write(range, self.attached.nexus.id) else { return false };
        let is_written = !unit.write_through()
            && (self.is_sole_nexus() || is_alive())
            && device.write_now(range.start, data);

        unit.ranges.release(ticket);
        is_written
    }
}
