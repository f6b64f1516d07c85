//! This node's hold on the quorum device.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use ha_quorum::disk::RECORD_PAYLOAD_MAX;

use crate::{PersistedMembership, arbiter};

/// The lease on the quorum device, and the writes that wait for the device.
#[derive(Debug, Default)]
pub(crate) struct QuorumDeviceLease {
    /// The lease's expiry, or `None` if this node does not hold the device.
    pub until: Option<Mono>,
    /// The writes to stable storage that the device must also persist, oldest first, each with a deadline. A device that misses
    /// one counts as lost.
    waiting: VecDeque<(u64, Mono)>,
    /// The last write that is on stable storage, and in `last_reported` the last one that was reported as complete.
    stored: u64,
    last_reported: u64,
    /// The last write that the device has persisted.
    last_persisted: u64,
}

impl QuorumDeviceLease {
    /// Returns the time at which the hold ends: the lease's expiry or the oldest write's deadline.
    pub fn expiry(&self) -> Mono {
        let limit = self.waiting.front().map_or(Mono::NEVER, |first| first.1);
        limit.min(self.until.unwrap_or(Mono::NEVER))
    }

    /// Records that the device must persist this write within `timeout`.
    pub fn wait(&mut self, now: Mono, timeout: Duration, number: u64) {
        self.waiting.push_back((number, now + timeout));
    }

    /// Whether a write has been persisted everywhere that it must be.
    pub fn has(&self, number: u64) -> bool {
        self.stored >= number && (self.until.is_none() || self.last_persisted >= number)
    }

    /// Records that a write is on stable storage. Returns the latest write that may now be reported as complete, together with
    /// all earlier ones.
    pub fn stored(&mut self, number: u64) -> Option<u64> {
        self.stored = self.stored.max(number);
        let last = self.waiting.front().map_or(u64::MAX, |first| first.0 - 1).min(self.stored);
        let has_advanced = last > self.last_reported;
        self.last_reported = self.last_reported.max(last);
        has_advanced.then_some(last)
    }

    /// Records that the device has persisted a write and all earlier ones.
    pub fn mark_persisted(&mut self, number: u64) -> Option<u64> {
        self.last_persisted = self.last_persisted.max(number);
        self.confirm_stored_through(number)
    }

    fn confirm_stored_through(&mut self, number: u64) -> Option<u64> {
        while self.waiting.front().is_some_and(|first| first.0 <= number) {
            self.waiting.pop_front();
        }
        self.stored(0)
    }

    /// Releases the device, so that no write waits for it any more.
    pub fn release(&mut self) -> Option<u64> {
        self.until = None;
        self.confirm_stored_through(u64::MAX)
    }
}

/// Encodes the record for the quorum device. Its space is small, so the oldest views are dropped if many were attempted.
pub(crate) fn memory(mut stored: PersistedMembership) -> Vec<u8> {
    loop {
        let encoded = postcard::to_stdvec(&stored);
        debug_assert!(encoded.is_ok(), "serializing into a vector cannot fail");
        let bytes = encoded.unwrap_or_default();
        let knowledge = (bytes.len() > RECORD_PAYLOAD_MAX).then(|| arbiter::shorter(&stored.quorum_state));
        let Some(knowledge) = knowledge else { return bytes };
        let fewer = stored.drop_oldest_views();
        match knowledge {
            Some(knowledge) => stored.quorum_state = knowledge,
            None if !fewer => return bytes,
            None => {}
        }
    }
}

/// Decodes the device's record. Returns `None` if there is no valid one.
pub(crate) fn decode_device_record(memory: &[u8]) -> Option<PersistedMembership> {
    match postcard::take_from_bytes::<PersistedMembership>(memory) {
        Ok((stored, [])) if stored.is_valid() => Some(stored),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_acknowledged_once_on_local_disk_and_quorum_device() {
        let mut lease = QuorumDeviceLease { until: Some(Mono::NEVER), ..QuorumDeviceLease::default() };
        assert_eq!(lease.stored(1), Some(1));
        lease.wait(Mono::ZERO, Duration::from_secs(1), 2);
        lease.wait(Mono::ZERO, Duration::from_secs(9), 3);
        assert_eq!((lease.stored(3), lease.expiry()), (None, Mono::ZERO + Duration::from_secs(1)));
        assert_eq!(lease.mark_persisted(2), Some(2));
        assert_eq!(lease.stored(3), None);
        assert!(lease.has(2) && !lease.has(3));
        assert_eq!((lease.release(), lease.expiry()), (Some(3), Mono::NEVER));
        assert!(lease.has(3) && !lease.has(4), "only the holder waits for the device");
        assert_eq!(lease.stored(4), Some(4));
    }
}
