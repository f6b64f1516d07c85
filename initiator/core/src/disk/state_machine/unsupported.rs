//! Tracks the features that a LUN turned out not to support, regardless of what it advertises.

use super::command_kind::CommandKind;
use crate::disk::UnitInfo;

/// The features whose commands the LUN has rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct UnsupportedFeatures {
    /// UNMAP, or WRITE SAME with UNMAP if the LUN discards that way.
    discard: bool,
    /// WRITE SAME(16) with UNMAP as a way to write zeroes.
    unmapping_zeroes: bool,
    /// WRITE SAME(16).
    pub(super) write_same: bool,
    /// GET LBA STATUS.
    status: bool,
    /// FUA.
    fua: bool,
    /// SYNCHRONIZE CACHE. A LUN with a volatile cache must support this command (SBC-3 4.15), so a LUN that rejects it has no volatile
    /// cache.
    cache: bool,
}

impl UnsupportedFeatures {
    /// Records that the LUN rejected a command of `command_kind`. Returns false if there is no fallback. Otherwise the job's next
    /// command uses the fallback.
    pub(super) fn record_rejection(&mut self, command_kind: CommandKind, is_discard: bool, asc: u16) -> bool {
        let flag = match command_kind {
            CommandKind::Unmap => &mut self.discard,
            CommandKind::WriteSame { unmap: true } if is_discard => &mut self.discard,
            CommandKind::WriteSame { unmap: true } => &mut self.unmapping_zeroes,
            CommandKind::WriteSame { unmap: false } => &mut self.write_same,
            CommandKind::Status => &mut self.status,
            CommandKind::Write { fua: true } => &mut self.fua,
            CommandKind::Sync if asc == 0x2000 => &mut self.cache,
            _ => return false,
        };

        *flag = true;
        true
    }

    /// Removes the missing features from what the LUN advertises.
    pub(super) fn apply(&self, info: &mut UnitInfo) {
        if self.discard {
            info.features.discard = false;
            info.unmap_bytes_max = 0;
        }

        info.write_same_unmaps &= !self.unmapping_zeroes;
        info.features.maps &= !self.status;
        info.fua &= !self.fua;
        info.features.volatile_cache &= !self.cache;
    }
}
