//! Counts of requests in flight.

use super::{Volume, Work};
use crate::api::Pending;

impl Volume {
    /// Whether an application request is waiting for the peer.
    pub fn waits_for_peer(&self) -> bool {
        self.works.iter().any(|(_, work)| match work {
            Work::Write(write) => write.waits_for_peer(),
            Work::Read(read) => read.waits_for_peer(),
            _ => false,
        })
    }

    /// Counts the incomplete requests.
    pub fn pending(&self) -> Pending {
        let mut pending = Pending { users: self.frozen.len() as u64, ..Pending::default() };
        for (_, work) in &self.works {
            match work {
                Work::Write(write) => {
                    pending.users += u64::from(!write.is_part());
                    pending.peer += u64::from(write.waits_for_peer());
                }
                Work::Whole(_) | Work::Read(_) | Work::Flush(_) => pending.users += 1,
                Work::PeerWrite(_) | Work::PeerRead(_) | Work::Serve(_) => pending.for_peer += 1,
                Work::Fetch(_) => pending.peer += 1,
                _ => {}
            }
        }
        pending
    }
}
