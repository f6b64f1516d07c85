use std::collections::{BTreeMap, BTreeSet};

use base::random::SeededRandom;
use base::{Entropy, NodeId};

use super::Quorum;
use crate::quorum::{QuorumInput, QuorumRules};

fn rules(nodes: u32, device: u32) -> QuorumRules {
    let votes = (1..=nodes).map(|n| (NodeId(n), 1)).collect();
    QuorumRules { votes, device, lower_after_fence: true, ..QuorumRules::default() }
}

fn ids(members: &[u32]) -> Vec<NodeId> {
    members.iter().map(|&n| NodeId(n)).collect()
}

/// Nodes that go through a sequence of views, and the holder of the quorum device.
struct Cluster(BTreeMap<NodeId, Quorum>, Option<NodeId>);

impl Cluster {
    fn new(rules: &QuorumRules) -> Self {
        Cluster(rules.votes.keys().map(|&id| (id, Quorum::new(rules.clone(), &[]))).collect(), None)
    }

    /// Proposes a view of `members`, and returns whether it is quorate. The first `accepted` members store it, and it is
    /// installed only if all do.
    fn propose_view(&mut self, members: &[NodeId], continues: bool, accepted: usize) -> bool {
        let states: Vec<_> = members.iter().map(|id| (*id, self.0[id].encoded_state())).collect();
        let device = self.1.is_some_and(|holder| members.contains(&holder));
        let input = QuorumInput { members, left_cleanly: &[], reported_states: &states, continues };
        let decision = self.0[&members[0]].evaluate(&input, device);

        for id in members.iter().take(accepted) {
            self.0.get_mut(id).unwrap().adopt_state(&decision.encoded_state);
        }

        if accepted >= members.len() {
            for id in members.iter() {
                self.0.get_mut(id).unwrap().installed(members, decision.quorate, device);
            }
        }

        decision.quorate
    }

    fn install_view(&mut self, members: &[u32]) -> bool {
        self.propose_view(&ids(members), true, usize::MAX)
    }

    /// Makes the members stop expecting the votes of absent nodes.
    fn stop_expecting(&mut self, members: &[NodeId]) {
        for id in members {
            let node = self.0.get_mut(id).unwrap();
            let absent = node.absent_nodes();
            node.stop_expecting(&absent);
        }
    }

    /// Restarts a node that has stored a view of `members`. A node stores a view before it knows that the view is installed.
    fn restart_after(&mut self, members: &[u32], node: u32) {
        let before = self.0[&NodeId(node)].clone();
        let states: Vec<_> = ids(members).iter().map(|id| (*id, self.0[id].encoded_state())).collect();
        let input = QuorumInput {
            members: &ids(members),
            left_cleanly: &[],
            reported_states: &states,
            continues: true,
        };
        let stored = before.evaluate(&input, self.1.is_some()).encoded_state;

        self.0.insert(NodeId(node), Quorum::new(before.rules, &stored));
    }

    fn set_expected(&mut self, node: u32, expected: u32) {
        self.0.get_mut(&NodeId(node)).unwrap().set_expected(expected).unwrap();
    }

    fn fence(&mut self, by: &[u32], node: u32) {
        for id in ids(by) {
            assert!(self.0.get_mut(&id).unwrap().fenced(NodeId(node)));
        }
    }
}

#[test]
fn last_of_four_nodes_is_quorate_with_a_quorum_disk() {
    let mut c = Cluster::new(&rules(4, 2));
    c.1 = Some(NodeId(1));
    assert!(c.install_view(&[1, 2, 3, 4]));

    let status = c.0[&NodeId(1)].status();
    assert_eq!((status.expected, status.device, status.total, status.quorum), (6, Some(2), 6, 4));

    for (left, dead) in [(&[2, 3, 4][..], 1), (&[3, 4], 2), (&[4], 3)] {
        assert!(!c.install_view(left), "the holder was lost: {:?}", c.0[&NodeId(4)].status());
        assert!(c.0[&NodeId(4)].would_stay_quorate(true));

        c.1 = Some(NodeId(dead + 1));
        assert!(c.install_view(left), "{:?}", c.0[&NodeId(4)].status());

        c.fence(left, dead);
        assert!(c.install_view(left));
    }

    assert_eq!(c.0[&NodeId(4)].status().quorum, 2);
}

#[test]
fn last_of_four_nodes_loses_quorum_without_a_quorum_disk() {
    let mut c = Cluster::new(&rules(4, 0));
    assert!(c.install_view(&[1, 2, 3, 4]) && c.install_view(&[2, 3, 4]));

    c.fence(&[2, 3, 4], 1);
    assert!(c.install_view(&[2, 3, 4]) && c.install_view(&[3, 4]));

    c.fence(&[3, 4], 2);
    assert!(c.install_view(&[3, 4]) && !c.install_view(&[4]));

    let reason = c.0[&NodeId(4)].status().reason;
    assert_eq!(reason, "1 of 3 votes present, 2 needed; missing: node 2, node 3");

    c.0.get_mut(&NodeId(4)).unwrap().set_expected(1).unwrap();
    assert!(c.install_view(&[4]), "cman_tool expected -e 1");
}

#[test]
fn manual_expected_votes_never_create_two_quorate_partitions() {
    let set_expected = |c: &mut Cluster, node, expected| {
        c.0.get_mut(&NodeId(node)).unwrap().set_expected(expected).unwrap();
    };
    let counts = |c: &Cluster, node| {
        let status = c.0[&NodeId(node)].status();
        (status.expected, status.total, status.quorum)
    };
    let mut c = Cluster::new(&rules(4, 0));
    assert!(c.install_view(&[1, 2, 3, 4]) && c.install_view(&[1, 2, 3]));
    set_expected(&mut c, 1, 1);
    assert!(!c.install_view(&[1]), "the other nodes were lost before they learned of the override");
    assert!(c.install_view(&[1, 2, 3]));
    assert_eq!(counts(&c, 3), (3, 3, 2), "the votes of present nodes are expected");
    assert!(!c.install_view(&[3, 4]), "node 4 does not vote");
    assert!(c.install_view(&[1, 2]) && !c.install_view(&[3]));
    assert!(c.install_view(&[1, 2, 3, 4]));
    assert_eq!(counts(&c, 1), (4, 4, 3), "a node that has rejoined is expected again");

    // The quorum device is lost, and an operator lowers the expected votes.
    let mut c = Cluster::new(&rules(4, 3));
    c.1 = Some(NodeId(4));
    assert!(c.install_view(&[1, 2, 3, 4]) && !c.install_view(&[1, 2, 3]));
    set_expected(&mut c, 2, 1);
    assert!(c.install_view(&[1, 2, 3]));
    assert_eq!(counts(&c, 2), (3, 3, 2));
    c.1 = Some(NodeId(3));
    assert!(!c.install_view(&[3]), "the device votes only after all members have agreed to it");
    assert!(c.install_view(&[1, 2]) && c.install_view(&[1, 2, 3]));
    assert_eq!(counts(&c, 2), (6, 6, 4));
}

/// The last nodes relied on the quorum disk until they were stopped, and cluster.conf no longer has the disk when they restart.
#[test]
fn cluster_starts_after_quorum_disk_is_removed_from_config() {
    let mut c = Cluster::new(&rules(3, 2));
    c.1 = Some(NodeId(3));
    assert!(c.install_view(&[1, 2, 3]) && c.install_view(&[2, 3]));

    c.fence(&[2, 3], 1);
    assert!(c.install_view(&[2, 3]));

    c.1 = None;
    assert!(!c.install_view(&[2, 3]), "the disk may still appear");

    for node in c.0.values_mut() {
        node.set_rules(rules(3, 0));
    }

    assert!(!c.install_view(&[1, 2]), "node 3 may have continued with the disk");
    assert!(c.install_view(&[1, 2, 3]));

    let status = c.0[&NodeId(1)].status();
    assert_eq!((status.expected, status.total, status.quorum), (3, 3, 2));
}

#[test]
fn fenced_node_does_not_vote_in_another_partition() {
    let mut c = Cluster::new(&rules(5, 0));
    assert!(c.install_view(&[1, 2, 3, 4, 5]) && c.install_view(&[1, 2, 3]));

    c.fence(&[1, 2, 3], 4);
    c.fence(&[1, 2, 3], 5);

    // The fenced nodes' votes count until the cluster has agreed to remove them.
    assert!(!c.install_view(&[1, 2]) && c.install_view(&[1, 2, 3]) && c.install_view(&[1, 2]));
    assert!(
        !c.install_view(&[3, 4, 5]),
        "two of these nodes have lost their votes, and one vote is not enough"
    );
}

#[test]
fn two_node_survivor_is_quorate_after_fencing_its_peer() {
    let mut c = Cluster::new(&QuorumRules { two_node: true, ..rules(2, 0) });
    let alone = ids(&[1]);
    assert!(!c.propose_view(&alone, false, usize::MAX), "the peer's state is unknown");
    assert!(c.install_view(&[1, 2]) && !c.install_view(&[1]));

    let states = [(NodeId(1), c.0[&NodeId(1)].encoded_state())];
    let input = QuorumInput { members: &alone, left_cleanly: &[], reported_states: &states, continues: true };
    assert!(c.0[&NodeId(1)].evaluate(&input, false).may_fence);

    c.fence(&[1], 2);
    assert!(c.install_view(&[1]));
    assert!(!c.propose_view(&ids(&[2]), false, usize::MAX), "a restarted node must wait for its peer");
    assert!(c.install_view(&[1, 2]));
}

#[test]
fn last_man_standing_survives_sequential_node_losses() {
    for tie in [false, true] {
        let mut c =
            Cluster::new(&QuorumRules { auto_tie_breaker: tie, lower_after_fence: false, ..rules(8, 0) });
        assert!(c.install_view(&[1, 2, 3, 4, 5, 6, 7, 8]));

        for members in [&[1, 2, 3, 4, 5][..], &[1, 2, 3], &[1, 2]] {
            assert!(c.install_view(members));
            c.stop_expecting(&ids(members));
            assert!(c.install_view(members));

            let status = c.0[&NodeId(1)].status();
            assert_eq!((status.expected, status.total), (members.len() as u32, members.len() as u32));
        }

        assert!(
            !c.install_view(&[3, 4, 5, 6, 7, 8]),
            "six of eight nodes know that the others continued without them"
        );
        assert_eq!((c.install_view(&[2]), c.install_view(&[1])), (false, tie));

        // A node that returns is expected again.
        assert!(c.install_view(&[1, 2, 3, 4]));
        assert_eq!(c.0[&NodeId(3)].status().expected, 4);
    }
}

#[test]
fn any_two_of_three_nodes_are_quorate_after_full_shutdown() {
    for first in 1..=3 {
        for (gone, accepted) in [(first, 0), (first, 1), (first, 2)] {
            let mut c = Cluster::new(&rules(3, 0));
            assert!(c.install_view(&[1, 2, 3]));

            let left: Vec<u32> = (1..=3).filter(|n| *n != gone).collect();
            assert!(c.install_view(&left));

            c.fence(&left, gone);

            // The second node leaves either before or after all members have stored the next view.
            c.propose_view(&ids(&left), true, accepted);
            c.install_view(&left[1..]);

            for absent in 1..=3 {
                let mut c = Cluster(c.0.clone(), None);
                for node in c.0.values_mut() {
                    *node = Quorum::new(rules(3, 0), &node.encoded_state());
                }

                let present: Vec<u32> = (1..=3).filter(|n| *n != absent).collect();
                let status = || c.0[&NodeId(present[0])].status();
                let quorate = {
                    let mut c = Cluster(c.0.clone(), None);
                    c.propose_view(&ids(&present), false, usize::MAX)
                };

                assert!(quorate, "{present:?} after {gone} and {accepted}: {:?}", status());
            }
        }
    }
}

#[test]
fn auto_tie_breaker_and_wait_for_all_affect_quorum() {
    let mut c = Cluster::new(&QuorumRules { auto_tie_breaker: true, ..rules(4, 0) });
    assert!(c.install_view(&[1, 2, 3, 4]) && !c.install_view(&[3, 4]) && c.install_view(&[1, 2]));

    let mut c = Cluster::new(&QuorumRules { wait_for_all: true, ..rules(3, 0) });
    assert!(
        !c.propose_view(&ids(&[1, 2]), false, usize::MAX)
            && c.propose_view(&ids(&[1, 2, 3]), false, usize::MAX)
    );
    assert!(c.install_view(&[2, 3]));
}

/// Two fully installed views are never both quorate, no matter where view changes are interrupted or which node holds the device. The
/// device preserves its holder's state for the next holder.
#[test]
fn two_partitions_are_never_both_quorate_long_running() {
    let mut by_device = 0;
    for seed in 0..6000 {
        let mut random = SeededRandom::new(seed);
        let n = 3 + random.below(4) as u32;
        let device = if seed % 2 == 0 { 0 } else { 1 + random.below(u64::from(n)) as u32 };
        let mut c = Cluster::new(&rules(n, device));
        let mut device_state = Vec::new();
        let mut term = 0;

        // For each node: its view, whether the view is quorate, and the holder's term if quorum depends on the device.
        let mut positions: BTreeMap<NodeId, (u32, bool, Option<u32>)> = BTreeMap::new();
        for step in 0..60 {
            let all = ids(&(1..=n).collect::<Vec<_>>());
            if device > 0 && random.below(4) == 0 {
                let holder = NodeId(1 + random.below(u64::from(n)) as u32);
                c.1 = Some(holder);
                term += 1;
                c.0.get_mut(&holder).unwrap().adopt_device_state(&device_state);
            }

            let mut members: Vec<NodeId> = all.iter().copied().filter(|_| random.below(5) > 1).collect();
            if members.is_empty() {
                continue;
            }

            let proposer = random.below(members.len() as u64) as usize;
            members.swap(0, proposer);

            let accepted = if random.below(2) == 0 { usize::MAX } else { random.below(8) as usize };
            let states: Vec<_> = members.iter().map(|id| (*id, c.0[id].encoded_state())).collect();
            let input = QuorumInput {
                members: &members,
                left_cleanly: &[],
                reported_states: &states,
                continues: true,
            };

            // If the device's votes are decisive, the device must store the view.
            let needs_device = !c.0[&members[0]].evaluate(&input, false).quorate;
            let quorate = c.propose_view(&members, true, accepted);
            let is_installed = accepted >= members.len();

            if let Some(holder) = c.1.filter(|h| members.iter().take(accepted).any(|m| m == h))
                && (needs_device || random.below(2) == 0)
            {
                device_state = c.0[&holder].encoded_state();
            }

            for id in &members {
                let device_term =
                    (quorate && is_installed && !c.0[id].would_stay_quorate(false)).then_some(term);
                by_device += u32::from(device_term.is_some());

                // A node that has promised to join another view has left its previous one.
                positions.insert(*id, (step, quorate && is_installed, device_term));
            }

            let live = |p: &(u32, bool, Option<u32>)| p.1 && p.2.is_none_or(|t| t == term);
            let views: BTreeSet<u32> = positions.values().filter(|p| live(p)).map(|p| p.0).collect();
            let intact_views = views.iter().filter(|&&view| {
                let live: Vec<_> = positions.iter().filter(|p| p.1.0 == view).map(|p| *p.0).collect();
                c.0[&live[0]].present.len() == live.len()
            });

            assert!(intact_views.count() <= 1, "seed {seed}, step {step}: {positions:?}");
            if quorate && is_installed {
                for dead in all.iter().filter(|id| !members.contains(id) && random.below(2) == 0) {
                    for id in &members {
                        c.0.get_mut(id).unwrap().fenced(*dead);
                    }
                }

                if random.below(4) == 0 {
                    c.stop_expecting(&members);
                }

                if random.below(4) == 0 {
                    let expected = 1 + random.below(u64::from(n + device)) as u32;
                    c.0.get_mut(&members[0]).unwrap().set_expected(expected).unwrap();
                }
            }
        }
    }

    assert!(by_device > 10_000, "{by_device}");
}

#[test]
fn fencing_an_old_incarnation_does_not_cover_the_current_one() {
    let mut c = Cluster::new(&QuorumRules { two_node: true, ..rules(2, 0) });
    assert!(c.install_view(&[1, 2]));
    assert!(!c.0.get_mut(&NodeId(1)).unwrap().fenced(NodeId(2)));
    assert!(!c.install_view(&[1]), "the peer is lost and has not been fenced since");

    c.fence(&[1], 2);
    assert!(c.install_view(&[1]));
}

#[test]
fn node_without_history_does_not_vote_among_nodes_with_history() {
    let mut c = Cluster::new(&rules(3, 0));
    assert!(c.install_view(&[1, 2]) && c.install_view(&[1, 2, 3]) && c.install_view(&[1, 3]));

    c.0.insert(NodeId(3), Quorum::new(rules(3, 0), &[]));
    assert!(!c.install_view(&[2, 3]), "neither node knows the previous view");
    assert!(!c.install_view(&[2, 3]), "a second view must not change that");

    let reason = c.0[&NodeId(2)].status().reason;
    assert!(reason.contains("node 3 has no stored state"), "{reason}");
    assert!(c.install_view(&[1, 2, 3]) && c.install_view(&[2, 3]));
}

#[test]
fn node_that_left_first_is_told_that_the_witness_cannot_give_it_quorum() {
    let mut c = Cluster::new(&rules(2, 1));
    c.1 = Some(NodeId(2));
    assert!(c.install_view(&[1, 2]) && c.install_view(&[2]));

    c.fence(&[2], 1);

    // The device is written when a view is accepted, not when it is installed.
    let input = QuorumInput { members: &ids(&[2]), left_cleanly: &[], reported_states: &[], continues: true };
    let device_state = c.0[&NodeId(2)].evaluate(&input, true).encoded_state;
    c.0.get_mut(&NodeId(1)).unwrap().adopt_device_state(&device_state);
    assert!(!c.propose_view(&ids(&[1]), false, 1));

    let first = c.0.get_mut(&NodeId(1)).unwrap();
    let reason = first.status().reason;
    assert!(reason.contains("node 1 has no vote") && !reason.contains("quorum device"), "{reason}");

    // Apply the repair that `plinth cluster explain` suggests.
    first.set_expected(1).unwrap();
    assert!(first.would_stay_quorate(true));

    c.1 = Some(NodeId(1));
    assert!(c.propose_view(&ids(&[1]), false, 1));
}

/// All nodes but the last leave one by one, and the last one restarts without the witness.
fn site_shutdown(nodes: u32) -> Cluster {
    let mut c = Cluster::new(&rules(nodes, nodes - 1));
    c.1 = Some(NodeId(nodes));

    for first in 1..=nodes {
        let members: Vec<u32> = (first..=nodes).collect();
        assert!(c.install_view(&members));

        if first > 1 {
            c.fence(&members, first - 1);
        }
    }

    c.restart_after(&[nodes], nodes);
    c.1 = None;
    c
}

#[test]
fn all_nodes_start_without_the_witness() {
    for nodes in 2..=4 {
        let mut c = site_shutdown(nodes);
        let all: Vec<u32> = (1..=nodes).collect();

        assert!(!c.install_view(&all[1..]) && !c.install_view(&all[..1]));
        assert!(c.install_view(&all));
        assert!(c.install_view(&all) && c.0.values().all(Quorum::awaits_device));
    }
}

#[test]
fn reinstalled_last_node_does_not_start_without_the_witness() {
    let mut c = site_shutdown(2);
    c.0.insert(NodeId(2), Quorum::new(rules(2, 1), &[]));
    assert!(!c.install_view(&[1, 2]), "only the witness knows what node 2 did alone");

    c.set_expected(1, 1);
    assert!(c.install_view(&[1, 2]));
}

#[test]
fn lowered_votes_give_quorum_that_returning_nodes_do_not_end() {
    for forced in [&[1][..], &[3], &[1, 2], &[1, 3]] {
        let mut c = site_shutdown(3);
        let record = c.0[&NodeId(3)].encoded_state();
        let node = forced[0];
        c.0.get_mut(&NodeId(node)).unwrap().adopt_device_state(if node == 1 { &record } else { &[] });
        assert!(!c.install_view(forced));

        c.set_expected(node, 1);
        assert!(c.install_view(forced), "{forced:?}");

        c.0.get_mut(&NodeId(node)).unwrap().adopt_device_state(&record);
        assert!(c.install_view(forced) && c.install_view(&[1, 2, 3]), "{forced:?}");
    }
}

#[test]
fn stored_override_ends_with_a_view_that_its_node_has_missed() {
    let mut c = Cluster::new(&rules(5, 0));
    assert!(c.install_view(&[1, 2, 3, 4, 5]) && !c.install_view(&[1, 2]));

    c.set_expected(2, 1);
    let mut stopped = Cluster(c.0.clone(), None);
    stopped.restart_after(&[1, 2], 2);
    assert!(c.install_view(&[1, 2]) && c.install_view(&[1, 2, 3, 4, 5]));

    // Node 2 returns with the state that it stored for the forced view.
    c.0.insert(NodeId(2), stopped.0[&NodeId(2)].clone());
    assert!(!c.install_view(&[2, 3]), "nodes 1, 4 and 5 have quorum");
}
