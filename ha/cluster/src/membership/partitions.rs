//! Splits the nodes into fully connected partitions. All nodes that have the same connectivity data compute the same result.

/// A set of nodes as a bitmask.
pub type NodeMask = u16;

/// Splits the nodes `0..reach.len()` (at most 16) into partitions. `reach[n]` is the set that node n reaches, and only
/// bidirectional links count. The first partition is the one with the highest weight. Ties are broken by size, then by the number
/// of nodes in `incumbents` (the members of the latest view), and then in favor of the lowest nodes. Each further partition is
/// chosen in the same way from the remaining nodes.
pub fn split(reach: &[NodeMask], weight: &[u32], incumbents: NodeMask) -> Vec<NodeMask> {
    let n = reach.len().min(16);
    let is_linked = |a: usize, b: usize| a != b && reach[a] & 1 << b != 0 && reach[b] & 1 << a != 0;
    let peers = |a| (0..n).filter(|&b| is_linked(a, b)).fold(0, |set: NodeMask, b| set | 1 << b);
    let mutual: Vec<NodeMask> = (0..n).map(peers).collect();
    let mut rest: NodeMask = (0..n).fold(0, |set, b| set | 1 << b);
    let mut partitions = Vec::new();

    while rest != 0 {
        let partition = best_clique(&mutual, weight, incumbents, rest);
        partitions.push(partition);
        rest &= !partition;
    }
    partitions
}

/// Finds the best fully connected set within `rest`. Disconnected components are handled separately, and a node that reaches all
/// others is always included, so the exhaustive search is needed only for complex patterns of link failures.
fn best_clique(mutual: &[NodeMask], weight: &[u32], incumbents: NodeMask, rest: NodeMask) -> NodeMask {
    if rest == 0 {
        return 0;
    }

    let connected = connected_component(mutual, rest);
    if connected != rest {
        let one = best_clique(mutual, weight, incumbents, connected);
        let other = best_clique(mutual, weight, incumbents, rest & !connected);
        return if is_better(weight, incumbents, other, one) { other } else { one };
    }

    let reaches_all = |n: &usize| rest & 1 << n != 0 && rest & !(1 << n) & !mutual[*n] == 0;
    let universal = (0..mutual.len()).filter(reaches_all).fold(0, |set: NodeMask, n| set | 1 << n);
    if universal != 0 {
        return universal | best_clique(mutual, weight, incumbents, rest & !universal);
    }

    best_maximal_clique(mutual, weight, incumbents, rest)
}

/// Returns the connected component of the lowest node in `rest`.
fn connected_component(mutual: &[NodeMask], rest: NodeMask) -> NodeMask {
    let mut component: NodeMask = rest & rest.wrapping_neg();
    loop {
        let expanded =
            (0..mutual.len()).filter(|n| component & 1 << n != 0).fold(component, |set, n| set | mutual[n])
                & rest;
        if expanded == component {
            return component;
        }

        component = expanded;
    }
}

/// Compares sets by votes, then by size, then by the number of nodes in `incumbents`. A tie goes to the set that contains the lowest
/// node that the two sets do not share.
fn is_better(weight: &[u32], incumbents: NodeMask, a: NodeMask, b: NodeMask) -> bool {
    let score = |set: NodeMask| {
        let votes = (0..16).filter(|n| set & 1 << n != 0).map(|n| node_score(weight, n)).sum::<u64>();
        (votes, (set & incumbents).count_ones())
    };

    let differs = a ^ b;
    let has_lowest_node = differs != 0 && a & 1 << differs.trailing_zeros() != 0;
    score(a) > score(b) || score(a) == score(b) && has_lowest_node
}

fn node_score(weight: &[u32], n: usize) -> u64 {
    u64::from(weight.get(n).copied().unwrap_or(0)) * 64 + 1
}

/// Tries all maximal cliques.
fn best_maximal_clique(
    mutual: &[NodeMask],
    weight: &[u32],
    incumbents: NodeMask,
    rest: NodeMask,
) -> NodeMask {
    let mut found = 0;
    enumerate_cliques(mutual, (0, rest, 0), &mut |set| {
        if is_better(weight, incumbents, set, found) {
            found = set;
        }
    });
    found
}

/// Enumerates maximal cliques (Bron and Kerbosch, CACM 16, 1973) by extending `set` with nodes from `candidates`, each of which
/// reaches all of `set`. Sets that contain nodes of `excluded` have already been tried.
fn enumerate_cliques(
    mutual: &[NodeMask],
    (set, mut candidates, mut excluded): (NodeMask, NodeMask, NodeMask),
    on_clique: &mut impl FnMut(NodeMask),
) {
    if candidates | excluded == 0 {
        on_clique(set);
        return;
    }

    // Every maximal clique contains the pivot node or a node that the pivot does not reach.
    let neighbor_count = |n: &usize| (mutual[*n] & candidates).count_ones();
    let pivot =
        (0..mutual.len()).filter(|n| (candidates | excluded) & 1 << n != 0).max_by_key(neighbor_count);
    let skipped = pivot.map_or(0, |n| mutual[n]);
    for n in (0..mutual.len()).filter(|n| candidates & !skipped & 1 << n != 0).collect::<Vec<_>>() {
        enumerate_cliques(mutual, (set | 1 << n, candidates & mutual[n], excluded & mutual[n]), on_clique);
        candidates &= !(1 << n);
        excluded |= 1 << n;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mesh(n: usize, cut: &[(usize, usize)]) -> Vec<NodeMask> {
        let all = (0..n).fold(0, |s, b| s | 1 << b);
        let mut reach: Vec<NodeMask> = (0..n).map(|a| all & !(1 << a)).collect();

        for &(from, to) in cut {
            reach[from] &= !(1 << to);
        }
        reach
    }

    #[test]
    fn split_yields_fully_connected_partitions() {
        let one = |reach: &[NodeMask]| split(reach, &vec![1; reach.len()], 0);
        assert_eq!(one(&mesh(5, &[])), [0b11111]);
        assert_eq!(one(&mesh(3, &[(0, 1), (0, 2)])), [0b110, 0b001], "a one-way link does not count");
        assert_eq!(one(&mesh(3, &[(0, 2)])), [0b011, 0b100], "the middle node stays with the lower one");

        let halves: Vec<_> = [0, 1].iter().flat_map(|&a| [2, 3, 4].map(|b| (a, b))).collect();
        assert_eq!(one(&mesh(5, &halves)), [0b11100, 0b00011]);
        assert_eq!(one(&mesh(16, &[])), [0xffff]);
        assert_eq!(one(&[]), Vec::<NodeMask>::new());
    }

    #[test]
    fn split_prefers_more_votes_then_the_current_view() {
        assert_eq!(split(&mesh(3, &[(0, 2)]), &[1, 1, 3], 0), [0b110, 0b001]);
        assert_eq!(split(&mesh(3, &[(0, 2)]), &[1, 1, 1], 0b110), [0b110, 0b001]);
    }

    /// Tries all sets. A set is fully connected if its lowest node reaches the rest and the rest is fully connected. The rest has
    /// already been visited at that point.
    fn best_by_exhaustive_search(
        mutual: &[NodeMask],
        weight: &[u32],
        incumbents: NodeMask,
        rest: NodeMask,
    ) -> NodeMask {
        // Indexed by set: 0 if it is not fully connected, or else its weight plus one.
        let mut set_weights = vec![0u64; usize::from(rest) + 1];
        set_weights[0] = 1;

        let mut found = (0, (0, 0));
        for set in 1..=rest {
            let lowest = set.trailing_zeros() as usize;
            let others = set & (set - 1);
            let others_weight = set_weights[usize::from(others)];
            if set & !rest != 0 || others_weight == 0 || others & !mutual[lowest] != 0 {
                continue;
            }

            set_weights[usize::from(set)] = others_weight + node_score(weight, lowest);
            let score = (set_weights[usize::from(set)], (set & incumbents).count_ones());
            let differs: NodeMask = set ^ found.0;
            let lower = differs != 0 && set & 1 << differs.trailing_zeros() != 0;
            if score > found.1 || score == found.1 && lower {
                found = (set, score);
            }
        }

        found.0
    }

    #[test]
    fn fast_path_matches_exhaustive_search() {
        let mut random = base::random::SeededRandom::new(3);
        let mut next = |below: u64| base::Entropy::below(&mut random, below);

        for _ in 0..2000 {
            let n = 1 + next(8) as usize;
            let cuts = next(n as u64 * 2);
            let mut mutual = mesh(n, &[]);

            for _ in 0..cuts {
                let a = next(n as u64) as usize;
                let b = next(n as u64) as usize;
                mutual[a] &= !(1 << b);
                mutual[b] &= !(1 << a);
            }

            let weight: Vec<u32> = (0..n).map(|_| next(3) as u32).collect();
            let incumbents = next(256) as NodeMask;
            let all = ((1u32 << n) - 1) as NodeMask;
            let fast = best_clique(&mutual, &weight, incumbents, all);
            let exhaustive = best_by_exhaustive_search(&mutual, &weight, incumbents, all);

            assert_eq!(fast, exhaustive, "{mutual:?} {weight:?} {incumbents:b}");
        }
    }
}
