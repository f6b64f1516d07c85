//! The witness's side of the lease on a cluster's vote. This module is sans-IO.
//!
//! At most one node relies on the vote at any time:
//!
//! * The holder starts its lease timer before it sends the request. The witness starts its timer when it receives the request, and
//!   adds 2% to allow for clocks that drift by 1%. The holder's lease therefore expires first. A holder that wants a shorter lease
//!   shortens its own timer before it sends the request.
//! * The holder's requests are numbered. A delayed request from another connection has no effect if a newer request has already
//!   arrived.
//! * The members of the holder's view rely on its vote until they notice that the vote is gone. The witness also waits for this
//!   handover time (`handover_ms`) before it grants the vote to another node.
//! * A witness that has just started does not know who holds the vote, so it waits until no node can still rely on an earlier grant.
//!   The wait is based on the longest duration ever granted, which the witness persists before it grants a lease of that length. Only
//!   the current holder gets the vote immediately. A node claims to be the holder only after its handshake with the new witness
//!   instance. By then, the previous instance can no longer grant the vote to other nodes.
//! * If the holder requests the vote again in a new incarnation or after a release, it need not wait for its old lease to expire. It
//!   waits only for the handover time, during which its former partition may continue.

use std::time::Duration;

use base::{Mono, NodeId};
use serde::{Deserialize, Serialize};

use crate::witness::{IncarnationId, VoteRequest};

/// The state that must survive a restart of the witness.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersistedLease {
    /// The longest duration ever granted to a node, including the handover, in milliseconds.
    pub longest_ms: u64,
    /// The record that the last holder stored.
    pub memory: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaseGrant {
    by: IncarnationId,
    /// The sequence number of the holder's last request.
    number: u64,
    /// The time from which no node relies on the vote.
    until: Mono,
    /// The handover time, which runs from the end of the holder's own lease to `until`.
    handover: Duration,
}

/// The lease on one cluster's vote.
#[derive(Debug)]
pub struct VoteLease {
    persisted: PersistedLease,
    /// The value of [`PersistedLease::longest_ms`] that is on disk.
    stored_ms: u64,
    grant: Option<LeaseGrant>,
    /// The time until which a grant by a previous witness instance may still be valid.
    unknown_until: Mono,
}

/// Why a node cannot get the vote now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoteUnavailable {
    /// The holder, if it is known.
    pub by: Option<NodeId>,
    /// The maximum time until the vote becomes available, unless the holder renews it.
    pub remaining: Duration,
}

/// Returns the time at which `time` has elapsed on every clock, given a drift of 1%.
fn deadline_with_drift(now: Mono, time: Duration) -> Mono {
    now + time + time / 50
}

impl VoteLease {
    /// Creates the lease for a witness that has just started, from its persisted state.
    pub fn new(now: Mono, persisted: PersistedLease) -> VoteLease {
        let unknown_until = deadline_with_drift(now, Duration::from_millis(persisted.longest_ms));
        VoteLease { stored_ms: persisted.longest_ms, persisted, grant: None, unknown_until }
    }

    /// Returns the state to persist.
    pub fn persisted(&self) -> &PersistedLease {
        &self.persisted
    }

    /// Records that `persisted` is on disk.
    pub fn stored(&mut self, persisted: &PersistedLease) {
        self.stored_ms = self.stored_ms.max(persisted.longest_ms);
    }

    fn check_availability(&mut self, now: Mono, request: &VoteRequest) -> Option<VoteUnavailable> {
        let busy = |by, until: Mono| (until > now).then(|| VoteUnavailable { by, remaining: until - now });
        match &mut self.grant {
            Some(grant)
                if grant.by.node == request.by.node && grant.by.incarnation <= request.by.incarnation =>
            {
                if grant.by.incarnation == request.by.incarnation {
                    if request.number <= grant.number {
                        return busy(Some(grant.by.node), grant.until);
                    }

                    grant.number = request.number;
                    if request.holds_vote {
                        return None;
                    }
                }

                grant.until = grant.until.min(deadline_with_drift(now, grant.handover));
                busy(Some(grant.by.node), grant.until)
            }
            Some(grant) => busy(Some(grant.by.node), grant.until),
            None if request.holds_vote => None,
            None => busy(None, self.unknown_until),
        }
    }

    /// Grants or renews the vote for a node, unless the vote is taken. `Ok(true)` means that the reply must wait until
    /// [`VoteLease::persisted`] is on disk.
    pub fn claim(&mut self, now: Mono, request: &VoteRequest) -> Result<bool, VoteUnavailable> {
        if let Some(unavailable) = self.check_availability(now, request) {
            return Err(unavailable);
        }

        let handover = Duration::from_millis(request.handover_ms.into());
        let duration = Duration::from_millis(request.lease_ms.into()) + handover;
        self.grant = Some(LeaseGrant {
            by: request.by,
            number: request.number,
            until: deadline_with_drift(now, duration),
            handover,
        });

        let duration_ms = u64::from(request.lease_ms) + u64::from(request.handover_ms);
        self.persisted.longest_ms = self.persisted.longest_ms.max(duration_ms);
        Ok(duration_ms > self.stored_ms)
    }

    /// Releases the vote, because the holder no longer relies on it. The other members of the holder's partition may rely on it until
    /// the handover ends.
    pub fn release(&mut self, now: Mono, by: IncarnationId, number: u64) {
        if self.is_newer_request(by, number)
            && let Some(grant) = &mut self.grant
        {
            grant.until = grant.until.min(deadline_with_drift(now, grant.handover));
        }
    }

    /// Whether a request comes from the holder's incarnation and is newer than all its earlier requests.
    fn is_newer_request(&mut self, by: IncarnationId, number: u64) -> bool {
        let is_holder = |g: &&mut LeaseGrant| (g.by.node, g.by.incarnation) == (by.node, by.incarnation);
        let grant = self.grant.as_mut().filter(is_holder);
        let Some(grant) = grant.filter(|g| g.number < number) else { return false };
        grant.number = number;
        true
    }

    /// Stores the holder's record. Returns false if the sender no longer holds the vote.
    pub fn store_record(&mut self, now: Mono, by: IncarnationId, number: u64, record: Vec<u8>) -> bool {
        let holds_vote = self.is_newer_request(by, number) && self.grant.is_some_and(|g| g.until > now);
        if holds_vote {
            self.persisted.memory = record;
        }
        holds_vote
    }

    /// Returns the current holder.
    pub fn holder(&self, now: Mono) -> Option<NodeId> {
        self.grant.filter(|g| g.until > now).map(|g| g.by.node)
    }
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation};

    use super::*;

    const LEASE: u32 = 1000;

    fn at(ms: u64) -> Mono {
        Mono::ZERO + Duration::from_millis(ms)
    }

    fn next_number() -> u64 {
        static LAST: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        LAST.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1
    }

    fn incarnation_id(node: u32, incarnation: u64) -> IncarnationId {
        IncarnationId { node: NodeId(node), incarnation: Incarnation(incarnation), epoch: Epoch(7) }
    }

    /// Builds a request with a fresh sequence number.
    fn request(node: u32) -> VoteRequest {
        VoteRequest {
            by: incarnation_id(node, 1),
            number: next_number(),
            lease_ms: LEASE,
            handover_ms: 0,
            holds_vote: false,
        }
    }

    fn renewal(node: u32) -> VoteRequest {
        VoteRequest { holds_vote: true, ..request(node) }
    }

    fn busy(by: u32, remaining_ms: u64) -> Result<bool, VoteUnavailable> {
        Err(VoteUnavailable { by: Some(NodeId(by)), remaining: Duration::from_millis(remaining_ms) })
    }

    fn new() -> VoteLease {
        VoteLease::new(at(0), PersistedLease::default())
    }

    /// Creates a lease whose longest duration is already on disk.
    fn persisted_lease() -> VoteLease {
        VoteLease { stored_ms: 60_000, ..new() }
    }

    #[test]
    fn another_node_gets_the_vote_after_lease_expiry_plus_margin() {
        let mut lease = new();
        assert_eq!(lease.claim(at(0), &request(1)), Ok(true), "the longest duration must be persisted first");
        assert_eq!(lease.claim(at(0), &renewal(1)), Ok(true), "the duration is not on disk yet");

        let persisted = lease.persisted().clone();
        lease.stored(&persisted);
        assert_eq!(lease.claim(at(400), &request(2)), busy(1, 620));
        assert_eq!(lease.claim(at(500), &renewal(1)), Ok(false));
        assert_eq!(lease.claim(at(1519), &request(2)), busy(1, 1));
        assert_eq!(lease.claim(at(1520), &request(2)), Ok(false));
        assert_eq!(lease.claim(at(1521), &request(1)), busy(2, 1019));
        assert_eq!(lease.holder(at(1521)), Some(NodeId(2)));
    }

    #[test]
    fn stale_requests_from_the_holder_are_ignored() {
        let mut lease = persisted_lease();
        let old = renewal(1);
        let long = VoteRequest { lease_ms: 10_000, ..request(1) };
        lease.claim(at(0), &long).unwrap();
        assert_eq!(
            lease.claim(at(1), &old),
            busy(1, 10_199),
            "the old request arrived late on another connection"
        );

        lease.release(at(1), incarnation_id(1, 1), old.number);
        assert!(!lease.store_record(at(1), incarnation_id(1, 1), old.number, vec![1]));
        assert_eq!(lease.claim(at(1), &request(2)), busy(1, 10_199));
        assert_eq!(lease.claim(at(100), &renewal(1)), Ok(false));
        assert_eq!(
            lease.claim(at(100), &request(2)),
            busy(1, 1020),
            "the holder has already adopted the shorter lease"
        );
    }

    #[test]
    fn next_holder_waits_for_the_handover_time() {
        let mut lease = persisted_lease();
        lease.claim(at(0), &VoteRequest { handover_ms: 500, ..request(1) }).unwrap();
        assert_eq!(lease.claim(at(1020), &request(2)), busy(1, 510));

        lease.release(at(1000), incarnation_id(2, 1), next_number());
        assert_eq!(lease.claim(at(1000), &request(2)), busy(1, 530), "only the holder can release the vote");

        lease.release(at(1000), incarnation_id(1, 1), next_number());
        assert_eq!(lease.claim(at(1000), &request(2)), busy(1, 510));
        assert_eq!(lease.claim(at(1510), &request(2)), Ok(false));
    }

    #[test]
    fn restarted_witness_grants_only_renewals_until_old_leases_expire() {
        let persisted = || PersistedLease { longest_ms: 5000, memory: Vec::new() };
        let unknown = |left| Err(VoteUnavailable { by: None, remaining: Duration::from_millis(left) });
        let mut lease = VoteLease::new(at(0), persisted());
        assert_eq!(lease.claim(at(1), &request(2)), unknown(5099));
        assert_eq!(lease.claim(at(2), &renewal(1)), Ok(false));
        assert_eq!(lease.claim(at(3), &request(2)), busy(1, 1019));
        assert_eq!(
            lease.claim(at(3), &renewal(2)),
            busy(1, 1019),
            "the renewal contradicts the known holder"
        );

        let mut lease = VoteLease::new(at(0), persisted());
        assert_eq!(lease.claim(at(5100), &request(2)), Ok(false));
    }

    #[test]
    fn new_incarnation_of_holder_waits_only_for_the_handover_time() {
        let mut lease = persisted_lease();
        lease.claim(at(0), &VoteRequest { handover_ms: 500, ..request(1) }).unwrap();

        let restarted = || VoteRequest { by: incarnation_id(1, 2), ..request(1) };
        assert_eq!(lease.claim(at(100), &restarted()), busy(1, 510));
        assert_eq!(lease.claim(at(200), &restarted()), busy(1, 410), "a retry does not restart the wait");
        assert_eq!(lease.claim(at(610), &restarted()), Ok(false));
        assert_eq!(lease.claim(at(611), &renewal(1)), busy(1, 1019), "the previous incarnation cannot renew");

        let mut lease = persisted_lease();
        lease.claim(at(0), &request(1)).unwrap();
        assert_eq!(lease.claim(at(1), &restarted()), Ok(false), "two nodes need no handover time");
    }

    #[test]
    fn only_the_current_holder_can_store_state() {
        let mut lease = new();
        assert!(!lease.store_record(at(0), incarnation_id(1, 1), next_number(), vec![1]));

        lease.claim(at(0), &request(1)).unwrap();
        assert!(
            lease.store_record(at(1000), incarnation_id(1, 1), next_number(), vec![1])
                && !lease.store_record(at(1), incarnation_id(2, 1), next_number(), vec![2])
        );
        assert!(!lease.store_record(at(1020), incarnation_id(1, 1), next_number(), vec![3]));
        assert_eq!(lease.persisted().memory, [1]);
    }
}
