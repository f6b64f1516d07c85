use std::time::Duration;

use base::{Incarnation, Mono, NodeId, ViewId};

use super::*;
use crate::wire::LogEntry;
use crate::{MembershipConfig, PersistedMembership, QuorumJudge, QuorumVerdict};

struct NullJudge;

impl QuorumJudge for NullJudge {
    fn encoded_state(&self) -> Vec<u8> {
        Vec::new()
    }

    fn evaluate(&mut self, _case: &QuorumInput<'_>) -> QuorumVerdict {
        QuorumVerdict::default()
    }

    fn adopt_state(&mut self, _knowledge: &[u8]) {}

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
    let mut machine = Membership::new(&mut cx, config);
    let standing = MemberStanding::Continuing;
    let members =
        (1..=3).map(incarnation_of).map(|(id, incarnation)| Member { id, incarnation, standing }).collect();
    let (left, left_cleanly) = (Vec::new(), Vec::new());
    machine.view = Some(View { id: ViewId::default(), quorate: true, members, left, left_cleanly });
    for (id, incarnation) in (1..=3).map(incarnation_of).filter(|l| l.0.0 != me) {
        machine.peer_up(&mut cx, id, incarnation);
        let row = StatusRow { node: id, ..machine.rows[&NodeId(me)].clone() };
        machine.rows.insert(id, row);
    }
    machine.has_link_reconnected = false;
    machine
}

#[test]
fn proposal_is_delayed_until_peers_notice_the_link_change() {
    let ms = |machine: &Membership, members: &[u32]| {
        machine.proposal_delay(&members.iter().map(|&id| incarnation_of(id)).collect::<Vec<_>>()).as_millis()
    };
    let mut three = member(3);
    assert_eq!(ms(&three, &[3]), 111, "two connected peers appear to exclude this node");
    three.links.clear();
    assert_eq!(ms(&three, &[3]), 1, "no peer is connected");

    let mut one = member(1);
    assert_eq!(ms(&one, &[1, 2]), 21, "node 2 may not have noticed the loss of node 3 yet");
    one.links.remove(&NodeId(3));
    let has_third = |machine: &mut Membership, has: bool| {
        let row = machine.rows.get_mut(&NodeId(2)).expect("node 2 must have a status row");
        row.reaches = if has { vec![incarnation_of(1), incarnation_of(3)] } else { vec![incarnation_of(1)] };
    };
    has_third(&mut one, true);
    assert_eq!(ms(&one, &[1, 2]), 21, "node 2 still reaches node 3");
    has_third(&mut one, false);
    assert_eq!(ms(&one, &[1, 2]), 1, "no node reaches node 3");
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    one.peer_down(&mut cx, NodeId(2));
    one.peer_up(&mut cx, NodeId(2), Incarnation(1));
    assert_eq!(ms(&one, &[1, 2]), 21, "node 3 may reconnect too");
    one.abandon_round(&cx);
    assert_eq!(ms(&one, &[1, 2]), 22, "the delay also applies after a failed round");
}

#[test]
fn view_is_not_installed_after_its_round_times_out() {
    for late in [false, true] {
        let mut machine = member(1);
        let mut judge = NullJudge;
        let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
        machine.propose(&mut cx, (1..=3).map(incarnation_of).collect());
        let ballot = machine.promised;
        let promise = machine.own_promise(&cx);
        for id in 1..=3 {
            machine.handle_view_promise(&mut cx, NodeId(id), ballot, promise.clone());
        }
        cx.now = cx.now + Duration::from_millis(if late { 1000 } else { 999 });
        for id in 1..=3 {
            machine.handle_view_accepted(&mut cx, NodeId(id), ballot);
        }
        assert_eq!(machine.view().map(|v| v.id) == Some(ballot), !late);
    }
}

#[test]
fn view_is_invalidated_when_a_member_forfeits_it() {
    let mut machine = member(1);
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    machine.evaluate_view(&mut cx);
    assert!(!machine.needs_new_view);
    let present = machine.view.as_ref().map(|v| v.id);
    let row = machine.rows[&NodeId(2)].clone();
    machine.merge_rows(NodeId(2), vec![StatusRow { version: row.version + 1, forfeits: present, ..row }]);
    machine.evaluate_view(&mut cx);
    assert!(machine.needs_new_view);
}

#[test]
fn group_state_source_is_a_continuing_member() {
    let machine = member(1);
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    let all: Vec<MemberIncarnation> = (1..=3).map(incarnation_of).collect();
    let promises = all.iter().map(|m| (m.0, machine.own_promise(&cx))).collect();
    let standing = |first| {
        BTreeMap::from([1, 2, 3].map(|id| (NodeId(id), if id == 2 { first } else { MemberStanding::Fresh })))
    };
    let mut groups_sender = |first| {
        let decision = ViewDecision { standing: standing(first), ..ViewDecision::default() };
        machine.compose(&mut cx, ViewId::default(), &all, &promises, &decision).groups_sender
    };
    assert_eq!(groups_sender(MemberStanding::Continuing), Some(NodeId(2)));
    assert_eq!(groups_sender(MemberStanding::Fresh), None, "no member is continuing");
}

#[test]
fn link_wait_timer_is_suspended_during_view_change_and_shutdown() {
    let mut machine = member(1);
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO + Duration::from_millis(500), judge: &mut judge };
    machine.update_own_row(|row| row.is_waiting = true);
    machine.joining_since = Some(Mono::ZERO);
    assert!(machine.next_deadline() <= cx.now);
    let ballot = ViewId { epoch: Epoch(5), proposer: 2 };
    machine.proposed(&mut cx, NodeId(2), ballot, &(1..=3).map(incarnation_of).collect::<Vec<_>>());
    assert!(matches!(machine.phase, ViewChangePhase::Promised { .. }) && machine.next_deadline() > cx.now);
    machine.abandon_round(&cx);
    assert!(machine.next_deadline() <= cx.now);
    machine.shut_down(&mut cx);
    assert!(machine.next_deadline() > cx.now);
}

#[test]
fn group_rejoin_by_new_incarnation_reports_leave_then_join() {
    let mut machine = member(1);
    machine.groups.insert("cpg".into(), [NodeId(1), NodeId(2)].into());
    machine.outputs.clear();
    machine.apply(LogEntry { from: NodeId(2), local: 0, body: EntryBody::Join("cpg".into()) });
    let changes = machine.outputs.drain(..).filter_map(|output| match output {
        MembershipOutput::Group { members, joined, left, .. } => Some((members.len(), joined, left)),
        _ => None,
    });
    assert_eq!(changes.collect::<Vec<_>>(), [(1, vec![], vec![NodeId(2)]), (2, vec![NodeId(2)], vec![])]);
}

#[test]
fn proposer_waits_for_slow_disk_member_while_it_is_reachable() {
    let start_proposal = |judge: &mut NullJudge| {
        let mut machine = member(1);
        let mut cx = Cx { now: Mono::ZERO, judge };
        machine.propose(&mut cx, (1..=3).map(incarnation_of).collect());
        let (ballot, promise) = (machine.promised, machine.own_promise(&cx));
        machine.persisted(&mut cx, 1);
        machine.handle_view_promise(&mut cx, NodeId(2), ballot, promise);
        machine
    };
    let proposes = |machine: &Membership| matches!(machine.phase, ViewChangePhase::Proposing(_));
    let mut judge = NullJudge;
    let mut machine = start_proposal(&mut judge);
    while machine.next_deadline() < Mono::ZERO + Duration::from_millis(6000) {
        assert!(proposes(&machine) && machine.unresponsive.is_empty());
        let now = machine.next_deadline();
        machine.tick(&mut Cx { now, judge: &mut judge });
    }
    let now = machine.next_deadline();
    machine.tick(&mut Cx { now, judge: &mut judge });
    assert!(!proposes(&machine) && machine.unresponsive.keys().eq([&NodeId(3)]), "the wait must be bounded");

    let mut machine = start_proposal(&mut judge);
    let row = StatusRow { version: 9, reaches: Vec::new(), ..machine.rows[&NodeId(3)].clone() };
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    machine.handle_message(&mut cx, NodeId(3), &MembershipMessage::Rows(vec![row]).encode());
    assert!(!proposes(&machine), "node 3 reports that it stays out");
}

#[test]
fn node_that_cannot_persist_stays_out_until_its_write_completes() {
    let mut judge = NullJudge;
    let mut machine = member(2);
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    machine.publish_reachability();
    let others = vec![incarnation_of(1), incarnation_of(3)];
    let reaches = |machine: &Membership| machine.rows[&NodeId(2)].reaches.clone();
    assert_eq!(reaches(&machine), others);
    let all: Vec<MemberIncarnation> = (1..=3).map(incarnation_of).collect();
    let ballot = |epoch| ViewId { epoch: Epoch(epoch), proposer: 1 };
    machine.proposed(&mut cx, NodeId(1), ballot(5), &all);
    cx.now = machine.next_deadline();
    assert_eq!(cx.now, Mono::ZERO + Duration::from_millis(5000));
    machine.tick(&mut cx);
    assert_eq!((reaches(&machine), machine.next_deadline()), (Vec::new(), Mono::NEVER));
    machine.proposed(&mut cx, NodeId(1), ballot(6), &all);
    assert_eq!(machine.persists.len(), 1, "no further write may be queued");
    machine.persisted(&mut cx, 1);
    assert_eq!(reaches(&machine), others);
}

#[test]
fn accepted_view_blocks_other_proposals_until_its_round_ends() {
    let mut machine = member(3);
    let mut judge = NullJudge;
    let mut cx = Cx { now: Mono::ZERO, judge: &mut judge };
    let all: Vec<MemberIncarnation> = (1..=3).map(incarnation_of).collect();
    let ballot = |epoch, proposer| ViewId { epoch: Epoch(epoch), proposer };
    machine.proposed(&mut cx, NodeId(2), ballot(5, 2), &all);
    let promises = all.iter().map(|m| (m.0, machine.own_promise(&cx))).collect();
    let install = machine.compose(&mut cx, ballot(5, 2), &all, &promises, &ViewDecision::default());
    machine.handle_install(&mut cx, NodeId(2), install);
    machine.proposed(&mut cx, NodeId(1), ballot(6, 1), &all);
    assert!(
        matches!(machine.phase, ViewChangePhase::Accepted { .. }),
        "node 2 may install the view at any moment"
    );
    machine.refused(&cx, NodeId(1), ballot(5, 2), Epoch(6));
    assert!(
        matches!(machine.phase, ViewChangePhase::Accepted { .. }),
        "only the proposer can abort its round"
    );
    machine.refused(&cx, NodeId(2), ballot(5, 2), Epoch(6));
    machine.proposed(&mut cx, NodeId(1), ballot(7, 1), &all);
    assert!(matches!(machine.phase, ViewChangePhase::Promised { ballot: now, .. } if now == ballot(7, 1)));
}
