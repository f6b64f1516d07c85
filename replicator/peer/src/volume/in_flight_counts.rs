//! Counts of requests in flight.

use super::{ReplicatedVolume, VolumeOperation};
use crate::api::InFlightCounts;

impl ReplicatedVolume {
    /// Whether an application request is waiting for the peer.
    pub fn waits_for_peer(&self) -> bool {
        self.operations.iter().any(|(_, operation)| match operation {
            VolumeOperation::Write(write) => write.waits_for_peer(),
            VolumeOperation::Read(read) => read.waits_for_peer(),
            VolumeOperation::Repair(repair) => repair.waits_for_peer(),
            _ => false,
        })
    }

    /// Counts the incomplete requests.
    pub fn pending(&self) -> InFlightCounts {
        let mut pending =
            InFlightCounts { users: self.waiters.held_count() as u64, ..InFlightCounts::default() };
        for (_, operation) in &self.operations {
            match operation {
                VolumeOperation::Write(write) => {
                    pending.users += u64::from(!write.is_part());
                    pending.peer += u64::from(write.waits_for_peer());
                }
                VolumeOperation::Split(_) | VolumeOperation::Read(_) | VolumeOperation::Flush(_) => {
                    pending.users += 1;
                }
                VolumeOperation::PeerWrite(_) | VolumeOperation::PeerRead(_) | VolumeOperation::Serve(_) => {
                    pending.unacked_peer_requests += 1;
                }
                VolumeOperation::Fetch(_) => pending.peer += 1,
                _ => {}
            }
        }
        pending
    }
}
