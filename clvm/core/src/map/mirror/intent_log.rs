//! The log of a mirrored device, in whichever format its segment type has.

use super::dirty_log::DirtyLog;
use super::log::{LogUpdate, RaidLog};
use super::state::{ImageMask, MirrorState};

/// The in-memory log of a mirrored device, in either format.
#[derive(Debug)]
pub(crate) enum IntentLog {
    Raid(Box<RaidLog>),
    Mirror(DirtyLog),
}

impl IntentLog {
    pub fn unmark(&mut self, regions: &[u32]) {
        match self {
            IntentLog::Raid(log) => log.unmark(regions),
            IntentLog::Mirror(log) => log.unmark(regions),
        }
    }

    pub fn next_update(&mut self, state: &mut MirrorState) -> Option<LogUpdate> {
        match self {
            IntentLog::Raid(log) => log.next_update(state),
            IntentLog::Mirror(log) => log.next_update(state),
        }
    }

    pub fn record_written(&mut self, state: &mut MirrorState, update: &LogUpdate, failed: ImageMask) {
        match self {
            IntentLog::Raid(log) => log.record_written(state, update, failed),
            IntentLog::Mirror(_) => DirtyLog::record_written(state, update, failed != 0),
        }
    }
}
