//! This node's lease on the quorum device.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;

use crate::codec;
use crate::node::{PersistedMembership, arbiter};
use crate::quorum::disk::RECORD_PAYLOAD_MAX;

/// The lease on the quorum device, and the writes that wait for the device.
#[derive(Debug, Default)]
pub(crate) struct QuorumDeviceLease {
    /// The lease's expiry, or `None` if this node does not hold the device.
    pub until: Option<Mono>,
    /// The writes to stable storage that the device must also persist, oldest first, each with a deadline. If the device misses a
    /// deadline, this node releases the device.
    waiting: VecDeque<(u64, Mono)>,
    /// The last write that is on local stable storage.
    last_stored_locally: u64,
    /// The last write that was reported as complete.
    last_reported: u64,
    /// The last write that the device has persisted.
    last_persisted: u64,
}

impl QuorumDeviceLease {
    /// Returns the time at which this node loses the device: the lease's expiry or the oldest write's deadline, whichever is
    /// earlier.
    pub fn expiry(&self) -> Mono {
        let limit = self.waiting.front().map_or(Mono::NEVER, |first| first.1);
        limit.min(self.until.unwrap_or(Mono::NEVER))
    }

    /// Records that the device must persist this write within `timeout`.
    pub fn await_device_write(&mut self, now: Mono, timeout: Duration, number: u64) {
        self.waiting.push_back((number, now + timeout));
    }

    /// Whether a write is on local stable storage and, if this node holds the quorum device, on the device too.
    pub fn is_durable(&self, number: u64) -> bool {
        self.last_stored_locally >= number && (self.until.is_none() || self.last_persisted >= number)
    }

    /// Records that a write is on local stable storage. Returns the number up to which all writes may now be reported as complete, if
    /// that number has advanced.
    pub fn mark_stored_locally(&mut self, number: u64) -> Option<u64> {
        self.last_stored_locally = self.last_stored_locally.max(number);
        let last = self.waiting.front().map_or(u64::MAX, |first| first.0 - 1).min(self.last_stored_locally);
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
        self.mark_stored_locally(0)
    }

    /// Releases the device, so that no write waits for it any more.
    pub fn release(&mut self) -> Option<u64> {
        self.until = None;
        self.confirm_stored_through(u64::MAX)
    }
}

/// Encodes the record for the quorum device. The device has little space, so the oldest views are dropped if many were attempted.
pub(crate) fn encode_device_record(mut stored: PersistedMembership) -> Vec<u8> {
    loop {
        let bytes = codec::encode(&stored);
        let trimmed =
            (bytes.len() > RECORD_PAYLOAD_MAX).then(|| arbiter::drop_oldest_attempts(&stored.quorum_state));
        let Some(trimmed) = trimmed else { return bytes };
        let has_dropped_views = stored.drop_oldest_views();

        match trimmed {
            Some(trimmed) => stored.quorum_state = trimmed,
            None if !has_dropped_views => return bytes,
            None => {}
        }
    }
}

/// Decodes the device's record. Returns `None` if there is no valid one.
pub(crate) fn decode_device_record(record: &[u8]) -> Option<PersistedMembership> {
    codec::decode(record).filter(PersistedMembership::is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_acknowledged_once_on_local_disk_and_quorum_device() {
        let mut lease = QuorumDeviceLease { until: Some(Mono::NEVER), ..QuorumDeviceLease::default() };
        assert_eq!(lease.mark_stored_locally(1), Some(1));

        lease.await_device_write(Mono::ZERO, Duration::from_secs(1), 2);
        lease.await_device_write(Mono::ZERO, Duration::from_secs(9), 3);
        assert_eq!(
            (lease.mark_stored_locally(3), lease.expiry()),
            (None, Mono::ZERO + Duration::from_secs(1))
        );
        assert_eq!(lease.mark_persisted(2), Some(2));
        assert_eq!(lease.mark_stored_locally(3), None);
        assert!(lease.is_durable(2) && !lease.is_durable(3));
        assert_eq!((lease.release(), lease.expiry()), (Some(3), Mono::NEVER));
        assert!(lease.is_durable(3) && !lease.is_durable(4), "only the holder waits for the device");
        assert_eq!(lease.mark_stored_locally(4), Some(4));
    }
}
