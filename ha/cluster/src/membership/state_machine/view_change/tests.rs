use std::time::Duration;

use base::{Incarnation, Mono, NodeId, ViewId};

use super::*;
use crate::membership::wire::StatusRow;
use crate::membership::{MembershipConfig, PersistedMembership, QuorumPolicy, QuorumVerdict};

struct NullJudge;

impl QuorumPolicy for NullJudge {
    fn encoded_state(&self) -> Vec<u8> {
        Vec::new()
    }

    fn evaluate(&mut self, _input: &QuorumInput<'_>) -> QuorumVerdict {
        QuorumVerdict::default()
    }

    fn adopt_state(&mut self, _state: &[u8]) {}

    fn installed(&mut self, _view: &View) {}
}

fn incarnation_of(id: u32) -> MemberIncarnation {
    (NodeId(id), Incarnation(1))
}

/// Creates node `me` in a view of three nodes, with links to the other two.
fn member(me: u32) -> Membership {
    let config = MembershipConfig {
        nodes: 3,
        me: NodeId(me),
        incarnation: Incarnation(1),
        votes: 1,
        stored: PersistedMembership::default(),
        consensus: Duration::from_millis(1000),
        persist_timeout: Duration::from_millis(5000),
        settle_delay: Duration::from_millis(1),
        detection_skew: Duration::from_millis(10),
        silence: Duration::from_millis(100),
        join: Duration::from_millis(200),
    };

    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    let mut membership = Membership::new(&mut cx, config);
    let standing = MemberStanding::Continuing;
    let members =
        (1..=3).map(incarnation_of).map(|(id, incarnation)| Member { id, incarnation, standing }).collect();

    let left = Vec::new();
    let left_cleanly = Vec::new();
    membership.view = Some(View { id: ViewId::default(), quorate: true, members, left, left_cleanly });

    for (id, incarnation) in (1..=3).map(incarnation_of).filter(|l| l.0.0 != me) {
        membership.peer_up(&mut cx, id, incarnation);
        let row = StatusRow { node: id, ..membership.connectivity.row(NodeId(me)).unwrap().clone() };
        membership.connectivity.rows_mut().insert(id, row);
    }

    membership.has_link_reconnected = false;
    membership
}

#[test]
fn proposal_is_delayed_until_peers_notice_the_link_change() {
    let delay_ms = |membership: &Membership, members: &[u32]| {
        membership
            .proposal_delay(&members.iter().map(|&id| incarnation_of(id)).collect::<Vec<_>>())
            .as_millis()
    };
    let mut three = member(3);
    assert_eq!(delay_ms(&three, &[3]), 111, "two connected peers appear to exclude this node");
    three.connectivity.link_down(NodeId(1));
    three.connectivity.link_down(NodeId(2));
    assert_eq!(delay_ms(&three, &[3]), 1, "no peer is connected");

    let mut one = member(1);
    assert_eq!(delay_ms(&one, &[1, 2]), 21, "node 2 may not have noticed the loss of node 3 yet");
    one.connectivity.link_down(NodeId(3));
    let set_reaches_third = |membership: &mut Membership, reaches: bool| {
        let row =
            membership.connectivity.rows_mut().get_mut(&NodeId(2)).expect("node 2 must have a status row");
        row.reaches =
            if reaches { vec![incarnation_of(1), incarnation_of(3)] } else { vec![incarnation_of(1)] };
    };
    set_reaches_third(&mut one, true);
    assert_eq!(delay_ms(&one, &[1, 2]), 21, "node 2 still reaches node 3");
    set_reaches_third(&mut one, false);
    assert_eq!(delay_ms(&one, &[1, 2]), 1, "no node reaches node 3");
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    one.peer_down(&mut cx, NodeId(2));
    one.peer_up(&mut cx, NodeId(2), Incarnation(1));
    assert_eq!(delay_ms(&one, &[1, 2]), 21, "node 3 may reconnect too");
    one.abandon_round(&cx);
    assert_eq!(delay_ms(&one, &[1, 2]), 22, "the delay also applies after a failed round");
}

#[test]
fn view_is_not_installed_after_its_round_times_out() {
    for late in [false, true] {
        let mut membership = member(1);
        let mut judge = NullJudge;
        let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
        membership.propose(&mut cx, (1..=3).map(incarnation_of).collect());

        let ballot = membership.promised;
        let promise = membership.own_promise(&cx);

        for id in 1..=3 {
            membership.handle_promise(&mut cx, NodeId(id), ballot, promise.clone());
        }

        cx.now = cx.now + Duration::from_millis(if late { 1000 } else { 999 });
        for id in 1..=3 {
            membership.handle_accepted(&mut cx, NodeId(id), ballot);
        }

        assert_eq!(membership.view().map(|v| v.id) == Some(ballot), !late);
    }
}

#[test]
fn view_is_invalidated_when_a_member_forfeits_it() {
    let mut membership = member(1);
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    membership.evaluate_view(&mut cx);
    assert!(!membership.needs_new_view);

    let view_id = membership.view.as_ref().map(|v| v.id);
    let row = membership.connectivity.row(NodeId(2)).unwrap().clone();
    membership.connectivity.merge_rows(
        &mut membership.out,
        NodeId(2),
        vec![StatusRow { version: row.version + 1, forfeits: view_id, ..row }],
    );
    membership.evaluate_view(&mut cx);
    assert!(membership.needs_new_view);
}

#[test]
fn group_state_source_is_a_continuing_member() {
    let membership = member(1);
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    let all: Vec<MemberIncarnation> = (1..=3).map(incarnation_of).collect();
    let promises = all.iter().map(|m| (m.0, membership.own_promise(&cx))).collect();

    let standing = |node2_standing| {
        BTreeMap::from(
            [1, 2, 3].map(|id| (NodeId(id), if id == 2 { node2_standing } else { MemberStanding::Fresh })),
        )
    };

    let mut groups_sender = |node2_standing| {
        let decision = ViewDecision { standing: standing(node2_standing), ..ViewDecision::default() };
        membership.compose_view(&mut cx, ViewId::default(), &all, &promises, &decision).groups_sender
    };

    assert_eq!(groups_sender(MemberStanding::Continuing), Some(NodeId(2)));
    assert_eq!(groups_sender(MemberStanding::Fresh), None, "no member is continuing");
}

#[test]
fn link_wait_timer_is_suspended_during_view_change_and_shutdown() {
    let mut membership = member(1);
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO + Duration::from_millis(500), judge: &mut judge };
    membership.connectivity.update_own_row(&mut membership.out, |row| row.is_waiting = true);
    membership.connectivity.set_joining_since(Mono::ZERO);
    assert!(membership.next_deadline() <= cx.now);

    let ballot = ViewId { epoch: Epoch(5), proposer: 2 };
    membership.handle_propose(&mut cx, NodeId(2), ballot, &(1..=3).map(incarnation_of).collect::<Vec<_>>());
    assert!(
        matches!(membership.phase, ViewChangePhase::Promised { .. }) && membership.next_deadline() > cx.now
    );

    membership.abandon_round(&cx);
    assert!(membership.next_deadline() <= cx.now);

    membership.shut_down(&mut cx);
    assert!(membership.next_deadline() > cx.now);
}

#[test]
fn proposer_waits_for_slow_disk_member_while_it_is_reachable() {
    let start_proposal = |judge: &mut NullJudge| {
        let mut membership = member(1);
        let mut cx = Cx { now: Mono::ZERO, judge };
        membership.propose(&mut cx, (1..=3).map(incarnation_of).collect());

        let ballot = membership.promised;
        let promise = membership.own_promise(&cx);
        membership.persisted(&mut cx, 1);
        membership.handle_promise(&mut cx, NodeId(2), ballot, promise);
        membership
    };
    let proposes = |membership: &Membership| matches!(membership.phase, ViewChangePhase::Proposing(_));
    let mut judge = NullJudge;
    let mut membership = start_proposal(&mut judge);
    while membership.next_deadline() < Mono::ZERO + Duration::from_millis(6000) {
        assert!(proposes(&membership) && membership.connectivity.reached_peers().len() == 2);
        let now = membership.next_deadline();
        membership.tick(&mut Cx { now, judge: &mut judge });
    }
    let now = membership.next_deadline();
    membership.tick(&mut Cx { now, judge: &mut judge });
    assert!(
        !proposes(&membership) && membership.connectivity.reached_peers() == [incarnation_of(2)],
        "the wait must be bounded"
    );

    let mut membership = start_proposal(&mut judge);
    let row = StatusRow {
        version: 9,
        reaches: Vec::new(),
        ..membership.connectivity.row(NodeId(3)).unwrap().clone()
    };
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    membership.handle_message(&mut cx, NodeId(3), &MembershipMessage::Rows(vec![row]).encode());
    assert!(!proposes(&membership), "node 3 reports that it stays out");
}

#[test]
fn node_that_cannot_persist_stays_out_until_its_write_completes() {
    let mut judge = NullJudge;
    let mut membership = member(2);
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    membership.publish_reachability();

    let others = vec![incarnation_of(1), incarnation_of(3)];
    let reaches = |membership: &Membership| membership.connectivity.row(NodeId(2)).unwrap().reaches.clone();
    assert_eq!(reaches(&membership), others);

    let all: Vec<MemberIncarnation> = (1..=3).map(incarnation_of).collect();
    let ballot = |epoch| ViewId { epoch: Epoch(epoch), proposer: 1 };
    membership.handle_propose(&mut cx, NodeId(1), ballot(5), &all);
    cx.now = membership.next_deadline();
    assert_eq!(cx.now, Mono::ZERO + Duration::from_millis(5000));

    membership.tick(&mut cx);
    assert_eq!((reaches(&membership), membership.next_deadline()), (Vec::new(), Mono::NEVER));

    membership.handle_propose(&mut cx, NodeId(1), ballot(6), &all);
    assert_eq!(membership.pending_persists.len(), 1, "no further write may be queued");

    membership.persisted(&mut cx, 1);
    assert_eq!(reaches(&membership), others);
}

#[test]
fn accepted_view_blocks_other_proposals_until_its_round_ends() {
    let mut membership = member(3);
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    let all: Vec<MemberIncarnation> = (1..=3).map(incarnation_of).collect();
    let ballot = |epoch, proposer| ViewId { epoch: Epoch(epoch), proposer };

    membership.handle_propose(&mut cx, NodeId(2), ballot(5, 2), &all);
    let promises = all.iter().map(|m| (m.0, membership.own_promise(&cx))).collect();
    let install = membership.compose_view(&mut cx, ballot(5, 2), &all, &promises, &ViewDecision::default());
    membership.handle_install(&mut cx, NodeId(2), install);
    membership.handle_propose(&mut cx, NodeId(1), ballot(6, 1), &all);
    assert!(
        matches!(membership.phase, ViewChangePhase::Accepted { .. }),
        "node 2 may install the view at any moment"
    );

    membership.handle_reject(&cx, NodeId(1), ballot(5, 2), Epoch(6));
    assert!(
        matches!(membership.phase, ViewChangePhase::Accepted { .. }),
        "only the proposer can abort its round"
    );

    membership.handle_reject(&cx, NodeId(2), ballot(5, 2), Epoch(6));
    membership.handle_propose(&mut cx, NodeId(1), ballot(7, 1), &all);
    assert!(
        matches!(membership.phase, ViewChangePhase::Promised { ballot: current, .. } if current == ballot(7, 1))
    );
}
