//! A fuzz target for tests/fuzz: arbitrary quorum state from members.

use std::collections::BTreeMap;

use base::{NODES_MAX, NodeId};

use crate::codec::{decode, encode};
use crate::quorum::{Quorum, QuorumInput, QuorumRules, VoterHistory};

fn rules(two_node: bool) -> QuorumRules {
    let nodes = if two_node { 2 } else { 4 };
    QuorumRules {
        votes: (1..=nodes).map(|id| (NodeId(id), 1)).collect(),
        device: if two_node { 0 } else { 2 },
        two_node,
        lower_after_fence: true,
        ..QuorumRules::default()
    }
}

fn check(quorum: &Quorum) {
    let bytes = quorum.encoded_state();
    let history = decode::<VoterHistory>(&bytes);
    assert_eq!(history.as_ref().map(encode), Some(bytes), "the state must survive a round trip");

    let largest = history.iter().flat_map(|k| &k.attempts).map(|v| v.votes.len()).max().unwrap_or(0);
    assert!(largest <= 4 * NODES_MAX, "{largest} voters");
    assert!(!quorum.status().reason.is_empty());
}

/// Interprets `input` as a settings byte, the persisted state, and then views to judge. Each view is a byte that selects its
/// members, followed by each member's state. Every state is preceded by a two-byte length. Nothing may panic, and a member whose
/// state cannot be decoded must count as having none.
pub fn fuzz(input: &[u8]) {
    let Some((&settings, mut rest)) = input.split_first() else { return };
    let mut next_field = || {
        let ([low, high], after) = rest.split_first_chunk::<2>()?;
        let (bytes, after) = after.split_at(usize::from(u16::from_le_bytes([*low, *high])).min(after.len()));
        rest = after;
        Some(bytes)
    };

    let rules = rules(settings & 1 == 1);
    let ids: Vec<NodeId> = rules.votes.keys().copied().collect();
    let mut quorum = Quorum::new(rules, next_field().unwrap_or_default());
    check(&quorum);

    while let Some(head) = next_field() {
        let flags = head.first().copied().unwrap_or(u8::MAX);
        let members: Vec<NodeId> = ids.iter().copied().filter(|id| flags >> (id.0 - 1) & 1 == 1).collect();
        let states: BTreeMap<NodeId, Vec<u8>> =
            members.iter().map(|&id| (id, next_field().unwrap_or_default().to_vec())).collect();
        let continues = flags & 0x80 != 0;
        let device = flags & 0x20 != 0;

        let judge = |states: Vec<(NodeId, Vec<u8>)>| {
            let quorum_input =
                QuorumInput { members: &members, left_cleanly: &[], reported_states: &states, continues };
            quorum.evaluate(&quorum_input, device)
        };

        let decision = judge(states.clone().into_iter().collect());
        let readable = |(id, bytes): (_, Vec<u8>)| {
            (id, if decode::<VoterHistory>(&bytes).is_some() { bytes } else { Vec::new() })
        };
        let readable = states.into_iter().map(readable).collect();

        assert_eq!(decision, judge(readable), "undecodable state changed the verdict");
        assert!(decode::<VoterHistory>(&decision.encoded_state).is_some());

        quorum.adopt_state(&decision.encoded_state);
        quorum.installed(&members, decision.quorate, device);
        check(&quorum);

        if flags & 0x40 != 0 {
            for &id in &ids {
                // Quorum is judged again regardless of the result.
                let _ = quorum.fenced(id);
            }
        }

        if decision.quorate {
            let history = decode::<VoterHistory>(&quorum.encoded_state()).unwrap_or_default();
            assert!(
                history.attempts.is_empty() && history.installed != VoterHistory::default().installed,
                "{history:?}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use base::{Entropy, random::SeededRandom};

    use super::*;
    use crate::quorum::Voters;

    #[test]
    fn corrupted_voter_history_does_not_panic() {
        let mut random = SeededRandom::new(7);
        let voters = |generation| Voters {
            generation,
            votes: (1..=4).map(|id| (NodeId(id), 1)).collect(),
            device: 2,
            expected: Some(6),
            excluded: [NodeId(4)].into(),
        };

        let stateless_nodes = [NodeId(3)].into();
        let manual_override = Some(crate::quorum::ExpectedOverride { expected: 5, decides_quorum: true });
        let history = VoterHistory {
            installed: voters(3),
            attempts: vec![voters(4)],
            manual_override,
            stateless_nodes,
        };

        let samples =
            [encode(&history), encode(&VoterHistory { installed: voters(4), ..VoterHistory::default() })];

        for round in 0..2000_u64 {
            let mut input = vec![round as u8];
            for n in 0..20 {
                let mut bytes = samples[random.below(2) as usize].clone();
                for _ in 0..random.below(3) {
                    let at = random.below(bytes.len() as u64) as usize;
                    bytes[at] = random.below(if round % 4 < 2 { 6 } else { 256 }) as u8;
                }

                if n % 5 == 1 {
                    bytes = vec![random.below(256) as u8];
                }

                input.extend((bytes.len() as u16).to_le_bytes());
                input.extend(bytes);
            }

            fuzz(&input);
        }
    }
}
