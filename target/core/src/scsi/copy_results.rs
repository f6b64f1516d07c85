//! The running copies of a LUN, and the results of finished ones (SPC-4 5.16.7).

use crate::scsi::api::NexusId;
use crate::scsi::sense::{Asc, Sense};

/// Maximum number of concurrent copies per LUN.
pub(crate) const RUNNING_MAX: usize = 16;

/// Maximum number of finished copies per LUN whose results are retained.
const RETAINED_RESULTS_MAX: usize = 64;

const OPERATION_IN_PROGRESS: Asc = Asc(0x0016);

const INSUFFICIENT_RESOURCES: Asc = Asc(0x5503);

/// Identifies a copy job's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CopyRecordId(u64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CopyStatus {
    Running,
    Finished,
    /// With sense data in the fixed format.
    Failed(Vec<u8>),
}

#[derive(Debug)]
pub(crate) struct CopyRecord {
    id: CopyRecordId,
    nexus: NexusId,
    list_id: Option<u8>,
    pub(crate) discards: bool,
    pub(crate) segments: u16,
    pub(crate) bytes: u64,
    pub(crate) status: CopyStatus,
}

/// A LUN's running copies, and the results of finished ones. A result is retained until its list identifier is reused, the nexus
/// is lost, the LUN is reset, or too many later copies displace it.
#[derive(Debug, Default)]
pub(crate) struct CopyResults {
    records: Vec<CopyRecord>,
    ids: u64,
}

impl CopyResults {
    /// Registers a new copy. A nexus cannot reuse a list identifier while the copy with that identifier is running (SPC-4 5.16.7.2).
    pub(crate) fn begin(
        &mut self,
        nexus: NexusId,
        list_id: Option<u8>,
        discards: bool,
    ) -> Result<CopyRecordId, Sense> {
        let has_same_id = |r: &CopyRecord| list_id.is_some() && r.nexus == nexus && r.list_id == list_id;
        if self.records.iter().any(|r| has_same_id(r) && r.status == CopyStatus::Running) {
            return Err(Sense::illegal(OPERATION_IN_PROGRESS));
        }
        if self.records.iter().filter(|r| r.status == CopyStatus::Running).count() >= RUNNING_MAX {
            return Err(Sense::illegal(INSUFFICIENT_RESOURCES));
        }

        self.records.retain(|r| !has_same_id(r));
        if self.records.len() >= RETAINED_RESULTS_MAX
            && let Some(oldest) = self.records.iter().position(|r| r.status != CopyStatus::Running)
        {
            self.records.remove(oldest);
        }

        self.ids += 1;
        let id = CopyRecordId(self.ids);
        self.records.push(CopyRecord {
            id,
            nexus,
            list_id,
            discards,
            segments: 0,
            bytes: 0,
            status: CopyStatus::Running,
        });
        Ok(id)
    }

    /// Records a copy's progress.
    pub(crate) fn progress(&mut self, id: CopyRecordId, segments: usize, bytes: u64) {
        if let Some(r) = self.records.iter_mut().find(|r| r.id == id) {
            r.segments = u16::try_from(segments).unwrap_or(u16::MAX);
            r.bytes = bytes;
        }
    }

    /// Records the end of a copy, with its sense data if it failed.
    pub(crate) fn end(&mut self, id: CopyRecordId, failed: Option<Sense>) {
        let end = failed.map_or(CopyStatus::Finished, |s| CopyStatus::Failed(s.to_bytes(false)));
        if let Some(r) = self.records.iter_mut().find(|r| r.id == id) {
            r.status = end;
        }

        self.records.retain(|r| r.id != id || r.list_id.is_some());
    }

    /// Removes the record of an aborted copy.
    pub(crate) fn remove(&mut self, id: CopyRecordId) {
        self.records.retain(|r| r.id != id);
    }

    /// Drops the results of a lost nexus.
    pub(crate) fn detach(&mut self, nexus: NexusId) {
        self.records.retain(|r| r.nexus != nexus || r.status == CopyStatus::Running);
    }

    /// Drops all results after a LUN reset.
    pub(crate) fn reset(&mut self) {
        self.records.retain(|r| r.status == CopyStatus::Running);
    }

    pub(crate) fn find(&self, nexus: NexusId, list_id: u8) -> Result<&CopyRecord, Sense> {
        self.records.iter().find(|r| r.nexus == nexus && r.list_id == Some(list_id)).ok_or(Sense::field(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn active_list_identifiers_are_unique_and_records_are_bounded() {
        let mut c = CopyResults::default();
        let a = c.begin(NexusId(1), Some(7), false).unwrap();
        assert_eq!(c.begin(NexusId(1), Some(7), false).unwrap_err().asc, OPERATION_IN_PROGRESS);

        let b = c.begin(NexusId(2), Some(7), false).unwrap();
        c.end(a, None);

        let again = c.begin(NexusId(1), Some(7), false).unwrap();
        assert_eq!(c.records.len(), 2, "the new copy replaces the old result");

        c.end(again, Some(Sense::illegal(Asc::NONE)));
        c.remove(b);

        for n in 0..300u64 {
            let id = c.begin(NexusId(100 + n), Some(1), false).unwrap();
            c.end(id, None);
        }

        assert_eq!(c.records.len(), RETAINED_RESULTS_MAX);
        let anonymous = c.begin(NexusId(1), None, true).unwrap();
        c.begin(NexusId(1), None, true).unwrap();
        c.end(anonymous, None);
        assert_eq!(c.records.iter().filter(|r| r.list_id.is_none()).count(), 1);

        for _ in 1..RUNNING_MAX {
            c.begin(NexusId(1), None, true).unwrap();
        }

        assert_eq!(c.begin(NexusId(1), None, true).unwrap_err().asc, INSUFFICIENT_RESOURCES);
        c.reset();
        assert_eq!(c.records.len(), RUNNING_MAX);
    }
}
