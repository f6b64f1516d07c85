//! Uses the participants' promises to decide which nodes continue and where the log is cut.

use std::collections::{BTreeMap, BTreeSet};

use base::{NodeId, ViewId};

use crate::membership::MemberStanding;
use crate::membership::wire::{AcceptedView, MemberIncarnation, Promise};

/// Each participant's standing in the next view, and the position at which the log is cut.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ViewDecision {
    pub standing: BTreeMap<NodeId, MemberStanding>,
    pub log_cut: u64,
    /// The members of the base view. Also includes the nodes that were lost in the change to that view, if their loss was never
    /// announced.
    pub previous_members: Vec<MemberIncarnation>,
}

/// The base view: the quorate view that the next one builds on.
struct BaseView {
    view: ViewId,
    /// The view's members. If no participant has installed the view, this also includes the nodes that were lost in the change to
    /// it.
    members: Vec<MemberIncarnation>,
    /// The view's log cut, if no participant has installed the view.
    log_cut: Option<u64>,
}

/// Decides the standings and the log cut. `latest_claimed` is the latest quorate view that any node has ever claimed to hold. If no
/// participant has accepted that view, other nodes have continued without the participants, and every participant that holds state
/// must discard it.
pub(crate) fn decide(
    participants: &[MemberIncarnation],
    promises: &BTreeMap<NodeId, Promise>,
    latest_claimed: Option<ViewId>,
) -> ViewDecision {
    let Some(base_view) = base_view(participants, promises) else {
        let standing = participants.iter().map(|p| (p.0, MemberStanding::Fresh)).collect();
        return ViewDecision { standing, ..ViewDecision::default() };
    };

    let has_missed_view = latest_claimed.is_some_and(|claimed| claimed > base_view.view);
    let mut standing = BTreeMap::new();
    let mut shortest_log = u64::MAX;

    for &(id, _) in participants {
        let Some(promise) = promises.get(&id) else { continue };
        let installed = promise.installed.as_ref().filter(|v| v.view == base_view.view).map(|v| v.have);

        // A node that accepted the view but did not install it has none of its log.
        let accepted = promise.attempts.iter().find(|a| a.view == base_view.view).map(|a| a.log_cut);
        let member_standing = match (&promise.installed, installed.or(accepted)) {
            (None, _) => MemberStanding::Fresh,
            (Some(_), None) => MemberStanding::Stale,
            (Some(_), Some(log_end)) => {
                shortest_log = shortest_log.min(log_end);
                if has_missed_view { MemberStanding::Stale } else { MemberStanding::Continuing }
            }
        };

        standing.insert(id, member_standing);
    }

    let log_cut = base_view.log_cut.unwrap_or(shortest_log);

    // If no participant has state, the missing nodes do not count as lost from this partition.
    let has_state = promises.values().any(|p| p.installed.is_some());
    let previous_members = if has_state { base_view.members } else { Vec::new() };
    ViewDecision { standing, log_cut, previous_members }
}

/// Returns the views that a participant has accepted in any incarnation.
fn accepted_views(promise: &Promise) -> impl Iterator<Item = &AcceptedView> {
    promise.past_views.iter().chain(&promise.attempts)
}

/// Returns the latest quorate view that some node has installed or may have installed.
fn base_view(participants: &[MemberIncarnation], promises: &BTreeMap<NodeId, Promise>) -> Option<BaseView> {
    let installed = promises.values().filter_map(|p| p.installed.as_ref()).max_by_key(|v| v.view);
    let latest = installed.map(|v| v.view).unwrap_or_default();
    let mut attempts: BTreeMap<ViewId, _> = BTreeMap::new();

    for attempt in promises.values().flat_map(accepted_views).filter(|a| a.view > latest) {
        attempts.insert(attempt.view, attempt);
    }

    let present: BTreeSet<MemberIncarnation> = participants.iter().copied().collect();
    for (view, attempt) in attempts.into_iter().rev() {
        let accepted =
            |id: NodeId| promises.get(&id).is_some_and(|p| accepted_views(p).any(|a| a.view == view));

        // If a member of the view is present and has not accepted it, no node can have installed it.
        let is_void = attempt.members.iter().any(|m| present.contains(m) && !accepted(m.0));
        if !is_void {
            let members = attempt.members.iter().chain(&attempt.lost).copied().collect();
            return Some(BaseView { view, members, log_cut: Some(attempt.log_cut) });
        }
    }

    installed.map(|v| BaseView { view: v.view, members: v.members.clone(), log_cut: None })
}

#[cfg(test)]
mod tests {
    use base::{Epoch, Incarnation};

    use super::*;
    use crate::membership::wire::InstalledView;

    fn view(epoch: u64) -> ViewId {
        ViewId { epoch: Epoch(epoch), proposer: 1 }
    }

    #[test]
    fn node_loss_is_reported_even_if_its_view_was_never_installed() {
        let member = |id| (NodeId(id), Incarnation(1));
        let all: Vec<MemberIncarnation> = (1..=3).map(member).collect();
        let two = all[..2].to_vec();
        let attempt = AcceptedView { view: view(2), members: two.clone(), lost: vec![member(3)], log_cut: 5 };
        let promise = Promise {
            installed: Some(InstalledView { view: view(1), members: all, have: 5 }),
            attempts: vec![attempt],
            past_views: Vec::new(),
            quorum_state: Vec::new(),
            quorum_request: 0,
            has_groups: true,
        };
        let promises = two.iter().map(|m| (m.0, promise.clone())).collect();
        let decision = decide(&two, &promises, Some(view(2)));
        assert!(decision.previous_members.contains(&member(3)), "{decision:?}");
        assert_eq!((decision.log_cut, decision.standing.len()), (5, 2));
        assert!(decision.standing.values().all(|s| *s == MemberStanding::Continuing));

        let decision = decide(&two, &promises, Some(view(3)));
        assert!(
            decision.standing.values().all(|s| *s == MemberStanding::Stale),
            "the other nodes continued without them"
        );
    }
}
