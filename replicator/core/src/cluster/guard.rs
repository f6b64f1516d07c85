//! Applies the cluster's verdicts to one resource: holds back replies, blocks connections, and tracks volumes to promote again.
//!
//! Invariants:
//!
//! - No request completes successfully without a valid lease, because other nodes may have continued without this one.
//! - No connection is made to a peer that is not a member, because its old requests could reach this node's disk.
//! - After it has demoted, this node becomes primary again only if it has the peer's data or the peer cannot have newer data. After a
//!   planned restart, it is enough that it can read the peer's data.

use std::collections::{BTreeSet, VecDeque};

use block::{IoError, Request};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use crate::cluster::ClusterVerdict;

/// A finished request and its result.
type HeldReply = (Request, Result<(), IoError>);

/// An action to apply to a resource. Steps run in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GuardStep {
    /// Close the connection or stop connecting, for the given reason.
    Disconnect(String),
    /// The peer is fenced: the state machine continues without it.
    Continue,
    /// Fail all pending requests, including held replies, and demote the volumes.
    Demote(String),
}

/// What is known about a peer that was no cluster node when the connection was configured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LatePeer {
    #[default]
    Foreign,
    /// cluster.conf lists it now. Guarding the resource would disconnect it from a peer that continues to write.
    Listed,
    /// Its replicator has joined the cluster, and follows the verdicts too.
    Joined,
}

/// The cluster-related state of one resource.
#[derive(Default)]
pub struct ResourceGuard {
    /// The peer was a node of this node's cluster when the connection was configured.
    pub has_peer: bool,
    late_peer: LatePeer,
    /// The resource is a cluster service, so the cluster may promote either node automatically.
    pub is_service: bool,
    /// Whether the last connection allowed two primaries. Used while disconnected.
    pub two_primaries: bool,
    may_connect: bool,
    is_peer_fenced: bool,
    /// A `Withdraw` verdict sets this to `Some`. A `PeerIsMember` or `Demote` verdict clears it, and so does a `Continue` step. The
    /// inner value says whether all volumes were UpToDate when the node withdrew.
    withdrawn: Option<bool>,
    /// Volumes to promote again.
    volumes_to_repromote: BTreeSet<u16>,
    /// Volumes whose users have survived a planned restart, and wait for the promotion.
    resuming_volumes: BTreeSet<u16>,
    /// The peer was secondary when it was last connected outside a restart, and has not continued alone since.
    is_peer_secondary: bool,
    /// Finished requests whose results must not be reported yet.
    held_replies: VecDeque<HeldReply>,
    steps: VecDeque<GuardStep>,
}

impl ResourceGuard {
    /// Records whether the peer of a new connection is a cluster node.
    pub fn set_peer(&mut self, has_peer: bool) {
        self.has_peer = has_peer;
        self.late_peer = LatePeer::Foreign;
    }

    /// Records that the peer of the configured connection has become a cluster node.
    pub fn list_peer(&mut self) {
        if !self.has_peer && self.late_peer == LatePeer::Foreign {
            self.late_peer = LatePeer::Listed;
            self.note_late_join();
        }
    }

    fn note_late_join(&mut self) {
        if self.late_peer == LatePeer::Listed && self.may_connect {
            self.late_peer = LatePeer::Joined;
        }
    }

    /// Whether the two nodes have joined a cluster after the connection was configured.
    pub fn has_late_peer(&self) -> bool {
        self.late_peer == LatePeer::Joined
    }

    /// Whether the nodes may connect. Connecting is not allowed while a verdict is pending, because both nodes could be primary with
    /// different data.
    pub fn may_connect(&self, states: &[(u16, ReplicaState)]) -> bool {
        self.may_connect && !awaits_cluster_verdict(states)
    }

    /// Whether the cluster knows that no other node uses the data.
    pub fn is_peer_fenced(&self) -> bool {
        self.is_peer_fenced
    }

    /// Records a verdict. Steps are queued only if `is_guarded` is true, which means that the cluster already guards the resource.
    pub fn apply_verdict(&mut self, verdict: ClusterVerdict, is_guarded: bool) {
        // This also applies to a connection that is being established.
        self.may_connect = verdict == ClusterVerdict::PeerIsMember;
        self.note_late_join();
        self.is_peer_fenced = verdict == ClusterVerdict::Fenced;
        self.is_peer_secondary &= !matches!(verdict, ClusterVerdict::Demote(_) | ClusterVerdict::Withdraw(_));
        self.withdrawn = match verdict {
            ClusterVerdict::Withdraw(_) => self.withdrawn.or(Some(false)),
            ClusterVerdict::StayDisconnected | ClusterVerdict::Fenced => self.withdrawn,
            ClusterVerdict::PeerIsMember | ClusterVerdict::Demote(_) => None,
        };

        let steps = match verdict {
            ClusterVerdict::StayDisconnected => {
                vec![GuardStep::Disconnect("the peer is not a cluster member".to_owned())]
            }
            ClusterVerdict::Fenced => {
                vec![
                    GuardStep::Disconnect("the peer was fenced or has left the cluster".to_owned()),
                    GuardStep::Continue,
                ]
            }
            ClusterVerdict::Demote(reason) | ClusterVerdict::Withdraw(reason) => {
                vec![GuardStep::Disconnect(reason.clone()), GuardStep::Demote(reason)]
            }
            ClusterVerdict::PeerIsMember => Vec::new(),
        };

        self.steps.extend(steps.into_iter().filter(|_| is_guarded));
    }

    /// Returns the next step. `states` holds the states of all volumes after the previous step.
    pub fn step(&mut self, states: &[(u16, ReplicaState)]) -> Option<GuardStep> {
        let step = self.steps.pop_front()?;
        match &step {
            // A node that was up to date when it withdrew is still up to date, because the peer can continue alone only after
            // this node has been evicted or has yielded.
            GuardStep::Continue if self.withdrawn.take() != Some(true) && !continues_alone(states) => {
                return self.step(states);
            }
            GuardStep::Demote(_) => {
                let all_up_to_date = states.iter().all(|(_, state)| state.disk == DiskState::UpToDate);
                self.withdrawn = self.withdrawn.map(|before| before || all_up_to_date);
                let primaries = states.iter().filter(|(_, state)| state.role == Role::Primary);
                self.volumes_to_repromote.extend(primaries.map(|(number, _)| *number));
            }
            _ => {}
        }

        Some(step)
    }

    /// Whether the next step demotes this node, so that the connection has ended only in preparation for that.
    pub fn is_about_to_demote(&self) -> bool {
        matches!(self.steps.front(), Some(GuardStep::Demote(_)))
    }

    /// Returns the reply if it may be delivered now, and otherwise holds it. An error is never held, because it guarantees nothing
    /// about the data.
    pub fn deliver_or_hold(
        &mut self,
        request: Request,
        result: Result<(), IoError>,
        has_lease: bool,
    ) -> Option<HeldReply> {
        if result.is_err() || self.held_replies.is_empty() && has_lease {
            return Some((request, result));
        }

        self.held_replies.push_back((request, result));
        None
    }

    /// Takes the held replies, so that the caller can deliver or fail them.
    pub fn take_held_replies(&mut self) -> VecDeque<HeldReply> {
        std::mem::take(&mut self.held_replies)
    }

    /// Sets whether to promote a volume as soon as that is allowed.
    pub fn set_repromote(&mut self, volume: u16, wanted: bool) {
        if wanted {
            self.volumes_to_repromote.insert(volume);
        } else {
            self.volumes_to_repromote.remove(&volume);
            self.resuming_volumes.remove(&volume);
        }
    }

    /// Records that a volume's users have survived a planned restart. They have a deadline, so the promotion does not wait for a resync.
    pub fn begin_resumption(&mut self, volume: u16) {
        self.resuming_volumes.insert(volume);
    }

    /// Whether a volume has yet to become primary again after a planned restart.
    pub fn is_resuming(&self, volume: u16) -> bool {
        self.resuming_volumes.contains(&volume)
    }

    /// Follows the roles of both nodes. A restarting peer keeps its users although it is secondary for a while.
    pub fn track_roles(&mut self, states: &[(u16, ReplicaState)], is_peer_restarting: bool) {
        for (number, _) in states.iter().filter(|(_, state)| state.role == Role::Primary) {
            self.resuming_volumes.remove(number);
        }

        if states.iter().any(|(_, state)| state.peer == Role::Primary) {
            self.is_peer_secondary = false;
        } else if !is_peer_restarting && states.iter().all(|(_, state)| state.peer == Role::Secondary) {
            self.is_peer_secondary = true;
        }
    }

    /// Whether the peer may have been primary when its restart began.
    pub fn may_peer_have_users(&self) -> bool {
        !self.is_peer_secondary
    }

    /// The volumes that may be promoted again, provided that the node holds a valid lease.
    pub fn promotable_volumes(&mut self, states: &[(u16, ReplicaState)]) -> Vec<u16> {
        self.volumes_to_repromote
            .retain(|number| !states.iter().any(|(n, s)| n == number && s.role == Role::Primary));

        let ready = states.iter().filter(|(number, state)| {
            let disks = (state.disk, state.peer_disk);
            let is_in_sync =
                state.connection == Conn::Connected && disks == (DiskState::UpToDate, DiskState::UpToDate);
            let is_peer_outdated =
                state.connection < Conn::Connected && disks == (DiskState::UpToDate, DiskState::Outdated);

            let reaches_data = state.connection >= Conn::Connected
                && [state.disk, state.peer_disk].contains(&DiskState::UpToDate);
            let can_resume = reaches_data && self.resuming_volumes.contains(number);

            self.volumes_to_repromote.contains(number) && (is_in_sync || is_peer_outdated || can_resume)
        });

        ready.map(|(number, _)| *number).collect()
    }

    /// Whether any reply or promotion is pending.
    pub fn has_pending(&self) -> bool {
        !(self.held_replies.is_empty() && self.volumes_to_repromote.is_empty())
    }
}

impl Drop for ResourceGuard {
    /// Abandons the held requests. The thread is stopping, so their submitters are gone too.
    fn drop(&mut self) {
        for (request, _) in self.held_replies.drain(..) {
            request.abandon();
        }
    }
}

/// Whether this node should continue alone once its peer is fenced. If this node's data is up to date, no newer data exists, because
/// the absent peer has demoted.
fn continues_alone(states: &[(u16, ReplicaState)]) -> bool {
    let all_up_to_date = states.iter().all(|(_, state)| state.disk == DiskState::UpToDate);
    // The verdict can be repeated, so check that this node has not already continued.
    all_up_to_date && states.iter().any(|(_, s)| s.suspended_fencing || s.peer_disk > DiskState::Outdated)
}

/// Whether a resource is waiting for a verdict and all its volumes are UpToDate.
pub fn awaits_cluster_verdict(states: &[(u16, ReplicaState)]) -> bool {
    states.iter().any(|(_, state)| state.suspended_fencing)
        && states.iter().all(|(_, state)| state.disk == DiskState::UpToDate)
}

#[cfg(test)]
mod tests {
    use replicator_formats::wire::Role::{Primary, Secondary};

    use super::*;

    /// A primary that has lost its peer and is waiting for a verdict.
    const AWAITING_VERDICT: ReplicaState = ReplicaState {
        role: Primary,
        peer: replicator_formats::wire::Role::Unknown,
        connection: Conn::WFConnection,
        disk: DiskState::UpToDate,
        peer_disk: DiskState::DUnknown,
        suspended: false,
        paused_after: false,
        paused_by_peer: false,
        paused_by_user: false,
        suspended_no_data: false,
        suspended_fencing: true,
    };

    #[test]
    fn resource_awaiting_a_verdict_does_not_connect() {
        let mut guard = ResourceGuard::default();
        guard.apply_verdict(ClusterVerdict::PeerIsMember, true);
        assert!(!guard.may_connect(&[(0, AWAITING_VERDICT)]));
        assert!(guard.may_connect(&[(0, ReplicaState { suspended_fencing: false, ..AWAITING_VERDICT })]));

        guard.apply_verdict(ClusterVerdict::StayDisconnected, true);
        assert!(!guard.may_connect(&[(0, ReplicaState { suspended_fencing: false, ..AWAITING_VERDICT })]));
    }

    #[test]
    fn demoted_node_is_promoted_again_once_in_sync() {
        let mut guard = ResourceGuard::default();
        guard.apply_verdict(ClusterVerdict::Demote("why".into()), true);
        assert!(matches!(guard.step(&[(0, AWAITING_VERDICT)]), Some(GuardStep::Disconnect(_))));
        assert!(matches!(guard.step(&[(0, AWAITING_VERDICT)]), Some(GuardStep::Demote(_))));
        assert_eq!((guard.step(&[(0, AWAITING_VERDICT)]), guard.has_pending()), (None, true));

        let disconnected = ReplicaState { role: Secondary, disk: DiskState::Consistent, ..AWAITING_VERDICT };
        assert!(guard.promotable_volumes(&[(0, disconnected)]).is_empty());

        let connection = Conn::Connected;
        let peer_disk = DiskState::UpToDate;
        let in_sync = ReplicaState {
            role: Secondary,
            connection,
            peer_disk,
            suspended_fencing: false,
            ..AWAITING_VERDICT
        };

        assert_eq!(guard.promotable_volumes(&[(0, in_sync)]), [0]);
        assert_eq!(
            (
                guard.promotable_volumes(&[(0, ReplicaState { role: Primary, ..in_sync })]),
                guard.has_pending()
            ),
            (vec![], false)
        );
    }

    #[test]
    fn resuming_volume_is_promoted_during_its_resync_but_not_alone() {
        let mut guard = ResourceGuard::default();
        let alone = ReplicaState { role: Secondary, disk: DiskState::Consistent, ..AWAITING_VERDICT };
        let target = ReplicaState {
            connection: Conn::SyncTarget,
            disk: DiskState::Inconsistent,
            peer_disk: DiskState::UpToDate,
            ..alone
        };

        guard.set_repromote(0, true);
        assert!(guard.promotable_volumes(&[(0, target)]).is_empty());

        guard.begin_resumption(0);
        assert!(guard.promotable_volumes(&[(0, alone)]).is_empty());
        assert_eq!(guard.promotable_volumes(&[(0, target)]), [0]);

        guard.track_roles(&[(0, ReplicaState { role: Primary, ..target })], false);
        assert!(!guard.is_resuming(0));
    }

    #[test]
    fn restarting_peer_keeps_the_users_of_its_earlier_role() {
        let peer = |peer| [(0, ReplicaState { role: Secondary, peer, ..AWAITING_VERDICT })];
        let mut guard = ResourceGuard::default();
        assert!(guard.may_peer_have_users(), "an unknown peer may be primary");

        for role in [Primary, Secondary] {
            guard.track_roles(&peer(role), false);
            guard.track_roles(&peer(Role::Unknown), true);
            guard.track_roles(&peer(Secondary), true);
            assert_eq!(guard.may_peer_have_users(), role == Primary);
        }

        guard.apply_verdict(ClusterVerdict::Demote("the peer continues alone".into()), true);
        assert!(guard.may_peer_have_users());
    }

    #[test]
    fn only_up_to_date_disk_resumes_without_its_peer() {
        for (disk, continues_alone) in [(DiskState::UpToDate, true), (DiskState::Consistent, false)] {
            let mut guard = ResourceGuard::default();
            guard.apply_verdict(ClusterVerdict::Fenced, true);

            let states = [(0, ReplicaState { disk, ..AWAITING_VERDICT })];
            assert!(matches!(guard.step(&states), Some(GuardStep::Disconnect(_))));
            assert_eq!(guard.step(&states), continues_alone.then_some(GuardStep::Continue));
        }
    }

    #[test]
    fn node_that_only_lost_quorum_resumes_once_peer_is_fenced() {
        let consistent = ReplicaState {
            role: Secondary,
            disk: DiskState::Consistent,
            suspended_fencing: false,
            ..AWAITING_VERDICT
        };
        for (before, between, continues_alone) in [
            (AWAITING_VERDICT, ClusterVerdict::StayDisconnected, true),
            (consistent, ClusterVerdict::StayDisconnected, false),
            (AWAITING_VERDICT, ClusterVerdict::Demote("evicted".into()), false),
            (AWAITING_VERDICT, ClusterVerdict::PeerIsMember, false),
        ] {
            let mut guard = ResourceGuard::default();
            let mut steps = |verdict: ClusterVerdict, state: ReplicaState| {
                guard.apply_verdict(verdict, true);
                std::iter::from_fn(|| guard.step(&[(0, state)])).collect::<Vec<_>>()
            };

            assert!(matches!(
                steps(ClusterVerdict::Withdraw("no quorum".into()), before)[..],
                [_, GuardStep::Demote(_)]
            ));

            steps(between.clone(), consistent);
            assert_eq!(
                steps(ClusterVerdict::Fenced, consistent).contains(&GuardStep::Continue),
                continues_alone,
                "{between:?}"
            );
        }
    }

    #[test]
    fn completions_are_held_in_order_until_the_lease_is_valid() {
        let mut guard = ResourceGuard::default();
        assert!(guard.deliver_or_hold(Request::flush(), Ok(()), false).is_none());

        // Queued behind the earlier reply.
        assert!(guard.deliver_or_hold(Request::flush(), Ok(()), true).is_none());
        assert!(
            guard.deliver_or_hold(Request::flush(), Err(block::IoErrorKind::Medium.into()), false).is_some()
        );
        assert_eq!(guard.take_held_replies().len(), 2);
        assert!(guard.deliver_or_hold(Request::flush(), Ok(()), true).is_some());
    }
}
