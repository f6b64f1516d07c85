//! Compares the generation UUIDs of two nodes when they connect, to find which has the newer data.
//!
//! The rules and their numbers are DRBD's, so that a Plinth node and a DRBD node reach the same result and log messages keep
//! their meaning. Each rule on one side mirrors a rule on the other, which a property test checks.

use replicator_formats::wire::{Uuid, UuidFlags, Uuids};

/// How this node's data relates to the peer's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum GenerationRelation {
    /// The data is identical, so nothing is copied.
    Equal,
    /// This node's data is newer.
    Newer {
        /// Everything must be copied, because the bitmap does not record the differences.
        full: bool,
    },
    /// The peer's data is newer.
    Older {
        /// Everything must be copied.
        full: bool,
    },
    /// The nodes diverged from common data, and the bitmaps record the changes since then.
    Split,
    /// The nodes diverged from common data long ago.
    SplitLongAgo,
    /// The nodes never had the same data.
    Unrelated,
}

impl GenerationRelation {
    /// The relation from the peer's point of view.
    #[must_use]
    pub const fn mirrored(self) -> GenerationRelation {
        match self {
            GenerationRelation::Newer { full } => GenerationRelation::Older { full },
            GenerationRelation::Older { full } => GenerationRelation::Newer { full },
            other => other,
        }
    }
}

/// One node's inputs to the comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeGenerations {
    /// The node's generations.
    pub uuids: Uuids,
    /// The node crashed as primary, and its bitmap marks the blocks that were being written at the time.
    pub crashed: bool,
    /// The node is primary now.
    pub primary: bool,
    /// This node breaks ties.
    pub breaks_ties: bool,
}

/// The result of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GenerationComparison {
    /// How this node's data relates to the peer's.
    pub relation: GenerationRelation,
    /// DRBD's number of the rule that decided.
    pub rule: u8,
    /// This node's corrected generations, if only one node saw the start or the end of a resync.
    pub corrected_local: Option<Uuids>,
}

/// The increment that a starting resync adds to the bitmap UUID.
pub const RESYNC_STEP: u64 = 0x0001_0000_0000_0000;

fn next_resync_uuid(uuid: Uuid) -> Uuid {
    Uuid((uuid.0 & !1).wrapping_add(RESYNC_STEP))
}

/// Reverts `uuids` to their values before a resync whose start the other node missed.
fn before_resync(mut uuids: Uuids, history_index: usize) -> Uuids {
    uuids.bitmap = uuids.history[history_index];
    if history_index == 0 {
        uuids.history[0] = uuids.history[1];
    }
    uuids
}

/// The generations after the end of a resync.
fn after_resync(mut uuids: Uuids) -> Uuids {
    uuids.history = [uuids.bitmap, uuids.history[0]];
    uuids.bitmap = Uuid::NONE;
    uuids
}

/// Whether `source` missed the end of a resync that `target` has in its history.
fn missed_resync_end(source: &Uuids, target: &Uuids) -> bool {
    source.bitmap.is_same(target.history[0]) && source.history[0].is_same(target.history[1])
}

/// Whether `source` missed the end of a resync that `target` completed, and has continued alone since.
fn continued_after_resync(source: &Uuids, target: &Uuids) -> bool {
    !source.bitmap.is_none()
        && source.bitmap.is_same(target.history[0])
        && source.history[0].is_same(target.current)
        && source.history[1].is_same(target.history[1])
}

/// Makes the bitmap in `uuids` relative to the current generation of `target`. `uuids` belongs to a source that continued alone.
fn rebased_on(target: &Uuids, mut uuids: Uuids) -> Uuids {
    uuids.history = [uuids.bitmap, uuids.history[1]];
    uuids.bitmap = target.current;
    uuids
}

/// Detects that `target` missed the start of a resync, and returns the index in `source.history` of the generation from which the
/// resync started. DRBD does not detect this if `source` has started another generation since.
fn missed_resync_start(source: &Uuids, target: &Uuids, rules: ComparisonRules) -> Option<usize> {
    let is_resync_base =
        |old: &Uuid| old.is_same(target.current) && next_resync_uuid(*old).is_same(source.bitmap);
    let history_depth = if rules == ComparisonRules::Drbd { 1 } else { source.history.len() };
    source.history.iter().take(history_depth).position(is_resync_base)
}

fn in_history(uuid: Uuid, uuids: &Uuids) -> bool {
    uuids.history.iter().any(|old| old.is_same(uuid))
}

/// The rules by which two nodes compare generations. They differ mainly in the case that both nodes have the same current
/// generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ComparisonRules {
    /// DRBD's rules. After a crash, the node that crashed is the resync source, although it may have lost its disk's cache. Blocks
    /// that are marked in a bitmap are not copied unless one node has a newer generation.
    #[default]
    Drbd,
    /// The rules between two Plinth nodes. Marked blocks are copied. Differences that a verify found are copied only if one node
    /// is primary, because it is otherwise unknown which side is right.
    Plinth {
        /// The survivor of a crash is the source, because it has every completed write (protocol C).
        survivor_has_all: bool,
        /// Both nodes report why a disk is outdated and why blocks are marked. With these reports, a primary's failed disk is never
        /// the resync source for an up-to-date disk.
        reports_outdated_reason: bool,
    },
}

/// Compares this node's generations with the peer's.
pub fn compare(
    local: &NodeGenerations,
    peer: &NodeGenerations,
    rules: ComparisonRules,
) -> GenerationComparison {
    let a = &local.uuids;
    let b = &peer.uuids;
    let decided = |relation, rule| GenerationComparison { relation, rule, corrected_local: None };
    let newer = GenerationRelation::Newer { full: false };
    let older = GenerationRelation::Older { full: false };
    let is_just_created = |uuid: Uuid| uuid.is_same(Uuid::JUST_CREATED);

    match (is_just_created(a.current), is_just_created(b.current)) {
        (true, true) => return decided(GenerationRelation::Equal, 10),
        (true, false) => return decided(GenerationRelation::Older { full: true }, 20),
        (false, true) => return decided(GenerationRelation::Newer { full: true }, 30),
        (false, false) => {}
    }

    match (a.current.is_none(), b.current.is_none()) {
        (true, true) => return decided(GenerationRelation::Unrelated, 100),
        (true, false) => return decided(GenerationRelation::Older { full: true }, 20),
        (false, true) => return decided(GenerationRelation::Newer { full: true }, 30),
        (false, false) => {}
    }

    if a.current.is_same(b.current) {
        return compare_same_current(local, peer, rules);
    }

    // If each node claims to have continued from the other's generation, neither is newer.
    let from_a = a.current.is_same(b.bitmap);
    let from_b = b.current.is_same(a.bitmap);
    match (from_a, from_b) {
        (true, true) => return decided(GenerationRelation::SplitLongAgo, 100),
        (true, false) => return decided(older, 50),
        (false, true) => return decided(newer, 70),
        (false, false) => {}
    }

    if rules != ComparisonRules::Drbd {
        match (continued_after_resync(b, a), continued_after_resync(a, b)) {
            (true, false) => return decided(older, 51),
            (false, true) => {
                return GenerationComparison {
                    corrected_local: Some(rebased_on(b, *a)),
                    ..decided(newer, 71)
                };
            }
            _ => {}
        }
    }

    match (missed_resync_start(b, a, rules), missed_resync_start(a, b, rules)) {
        (Some(_), None) => return decided(older, 51),
        (None, Some(from)) => {
            return GenerationComparison {
                corrected_local: Some(before_resync(*a, from)),
                ..decided(newer, 71)
            };
        }
        _ => {}
    }

    match (in_history(a.current, b), in_history(b.current, a)) {
        (true, true) => return decided(GenerationRelation::SplitLongAgo, 100),
        (true, false) => return decided(GenerationRelation::Older { full: true }, 60),
        (false, true) => return decided(GenerationRelation::Newer { full: true }, 80),
        (false, false) => {}
    }

    if a.bitmap.is_same(b.bitmap) && !a.bitmap.is_none() {
        // Two nodes that each became the first primary have nothing in common, and no bitmap records their differences.
        if a.bitmap.is_same(Uuid::JUST_CREATED) {
            return decided(GenerationRelation::SplitLongAgo, 90);
        }

        let unchanged =
            if rules == ComparisonRules::Drbd { None } else { compare_one_unchanged(local, peer) };
        return decided(unchanged.unwrap_or(GenerationRelation::Split), 90);
    }

    let shares_history = a.history.iter().any(|old| !old.is_none() && in_history(*old, b));
    decided(
        if shares_history { GenerationRelation::SplitLongAgo } else { GenerationRelation::Unrelated },
        100,
    )
}

/// Compares nodes with the same current generation, as after an interrupted resync, a crash or a plain link failure.
fn compare_same_current(
    local: &NodeGenerations,
    peer: &NodeGenerations,
    rules: ComparisonRules,
) -> GenerationComparison {
    let a = &local.uuids;
    let b = &peer.uuids;
    let newer = GenerationRelation::Newer { full: false };
    let older = GenerationRelation::Older { full: false };
    let decided = |relation, rule| GenerationComparison { relation, rule, corrected_local: None };
    let is_marked = a.bits_set + b.bits_set > 0;
    let keeps_direction = rules == ComparisonRules::Drbd || is_marked && !local.crashed && !peer.crashed;

    match (a.bitmap.is_none(), b.bitmap.is_none()) {
        (false, true) if missed_resync_end(a, b) => {
            // The resync had finished, so only what happened since then matters.
            let relation = if keeps_direction { newer } else { compare_common_ancestor(local, peer, rules) };
            GenerationComparison { corrected_local: Some(after_resync(*a)), ..decided(relation, 34) }
        }
        (false, true) => decided(newer, 36),
        (true, false) if missed_resync_end(b, a) => {
            decided(if keeps_direction { older } else { compare_common_ancestor(local, peer, rules) }, 35)
        }
        (true, false) => decided(older, 37),
        _ => {
            let crashed_under_primary = (local.crashed || peer.crashed) && (local.primary || peer.primary);
            decided(compare_common_ancestor(local, peer, rules), if crashed_under_primary { 41 } else { 40 })
        }
    }
}

/// Handles nodes that both started a new generation. If one wrote nothing, the data has not diverged.
fn compare_one_unchanged(local: &NodeGenerations, peer: &NodeGenerations) -> Option<GenerationRelation> {
    let discards_data = |side: &NodeGenerations| side.uuids.flags.has(UuidFlags::DISCARD_MY_DATA);
    if discards_data(local) || discards_data(peer) {
        // An administrator has chosen whose data survives.
        return None;
    }

    let is_unchanged = |side: &NodeGenerations| side.uuids.bits_set == 0 && !side.primary && !side.crashed;
    match (is_unchanged(local), is_unchanged(peer)) {
        (false, true) => Some(GenerationRelation::Newer { full: false }),
        (true, false) => Some(GenerationRelation::Older { full: false }),
        (true, true) if local.breaks_ties => Some(GenerationRelation::Newer { full: false }),
        (true, true) => Some(GenerationRelation::Older { full: false }),
        (false, false) => None,
    }
}

/// Compares nodes that had the same data when they were last connected.
fn compare_common_ancestor(
    local: &NodeGenerations,
    peer: &NodeGenerations,
    rules: ComparisonRules,
) -> GenerationRelation {
    let source = |is_local| {
        if is_local {
            GenerationRelation::Newer { full: false }
        } else {
            GenerationRelation::Older { full: false }
        }
    };

    let crashed = local.crashed || peer.crashed;
    let marked = rules != ComparisonRules::Drbd && local.uuids.bits_set + peer.uuids.bits_set > 0;

    // Bits that a verify did not set are left over from a crash after a finished resync.
    let has_mismatch = |side: &NodeGenerations| side.uuids.flags.has(UuidFlags::FOUND_DIFFERING);
    let has_verify_mismatch = matches!(rules, ComparisonRules::Plinth { reports_outdated_reason: true, .. })
        && (has_mismatch(local) || has_mismatch(peer));

    match (local.primary, peer.primary) {
        _ if !crashed && !marked => GenerationRelation::Equal,
        (true, true) if crashed => GenerationRelation::SplitLongAgo,
        (true, true) => GenerationRelation::Equal,
        // The primary is the source, because applications are using its data.
        (true, false) | (false, true) => source(local.primary),
        (false, false) if !crashed && has_verify_mismatch => GenerationRelation::Equal,
        (false, false) if local.crashed == peer.crashed => source(!local.breaks_ties),
        // The node that crashed knows which blocks were in use.
        (false, false) => {
            source(local.crashed != matches!(rules, ComparisonRules::Plinth { survivor_has_all: true, .. }))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn uuids(current: u64, bitmap: u64, history: [u64; 2]) -> Uuids {
        let history = history.map(Uuid);
        Uuids { current: Uuid(current), bitmap: Uuid(bitmap), history, ..Uuids::default() }
    }

    #[test]
    fn plinth_rules_resync_from_crash_survivor_or_primary_with_dirty_bits() {
        let plinth = ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: true };
        let survivor = node_generations(0x1000, 0, [0; 2]);
        let crashed = NodeGenerations { crashed: true, ..node_generations(0x1000, 0, [0; 2]) };
        assert_eq!(compare(&survivor, &crashed, plinth).relation, NEWER);
        assert_eq!(
            compare(
                &survivor,
                &crashed,
                ComparisonRules::Plinth { survivor_has_all: false, reports_outdated_reason: true }
            )
            .relation,
            OLDER
        );

        let mut marked = NodeGenerations { primary: true, ..survivor };
        marked.uuids.bits_set = 3;
        assert_eq!(compare(&marked, &survivor, plinth).relation, NEWER);
        assert_eq!(compare(&marked, &survivor, ComparisonRules::Drbd).relation, GenerationRelation::Equal);
    }

    fn node_generations(current: u64, bitmap: u64, history: [u64; 2]) -> NodeGenerations {
        NodeGenerations {
            uuids: uuids(current, bitmap, history),
            crashed: false,
            primary: false,
            breaks_ties: false,
        }
    }

    /// Compares from both sides and checks that they agree. Returns the relation of `a` under DRBD's rules, and each side's rule
    /// number.
    fn compare_both_ways(a: NodeGenerations, b: NodeGenerations) -> (GenerationRelation, u8, u8) {
        let a = NodeGenerations { breaks_ties: true, ..a };
        let b = NodeGenerations { breaks_ties: false, ..b };

        for survivor_has_all in [false, true] {
            let rules = ComparisonRules::Plinth { survivor_has_all, reports_outdated_reason: true };
            assert_eq!(compare(&a, &b, rules).relation, compare(&b, &a, rules).relation.mirrored());
        }

        let local = compare(&a, &b, ComparisonRules::Drbd);
        let remote = compare(&b, &a, ComparisonRules::Drbd);
        assert_eq!(local.relation, remote.relation.mirrored());
        (local.relation, local.rule, remote.rule)
    }

    const OLDER: GenerationRelation = GenerationRelation::Older { full: false };
    const NEWER: GenerationRelation = GenerationRelation::Newer { full: false };

    #[test]
    fn uuid_comparison_matches_recorded_drbd_decisions() {
        // Two new disks, then a new disk against a used one.
        assert_eq!(
            compare_both_ways(node_generations(4, 0, [0; 2]), node_generations(4, 0, [0; 2])),
            (GenerationRelation::Equal, 10, 10)
        );

        let used = node_generations(0x933f_da54_2c51_5087, 4, [0; 2]);
        assert_eq!(
            compare_both_ways(node_generations(4, 0, [0; 2]), used),
            (GenerationRelation::Older { full: true }, 20, 30)
        );

        // The link failed during a write.
        let continued = node_generations(0x846c_89f4_ceaf_01fd, 0x8569_12a1_4d9d_072f, [0; 2]);
        assert_eq!(
            compare_both_ways(node_generations(0x8569_12a1_4d9d_072e, 0, [0; 2]), continued),
            (OLDER, 50, 70)
        );

        // A primary crashed and is back.
        let crashed =
            node_generations(0x55a0_b823_59fe_3ae8, 0, [0x6e03_d148_ddd7_fe79, 0x6e02_d148_ddd7_fe79]);
        assert_eq!(compare_both_ways(NodeGenerations { crashed: true, ..crashed }, crashed), (NEWER, 40, 40));
        assert_eq!(compare_both_ways(crashed, crashed), (GenerationRelation::Equal, 40, 40));

        // Both nodes continued alone.
        let split = [0x55a1_b823_59fe_3ae9, 0x55a0_b823_59fe_3ae9];
        let local = node_generations(0xfe6a_24c1_04cc_8245, 0x2905_754e_a835_1415, split);
        let remote = node_generations(0x7587_6238_b311_9fe1, 0x2905_754e_a835_1414, split);
        assert_eq!(compare_both_ways(local, remote), (GenerationRelation::Split, 90, 90));

        // Both were the first primary of a new device.
        let first = |current| node_generations(current, 4, [0; 2]);
        assert_eq!(
            compare_both_ways(first(0xfe6a_24c1_04cc_8245), first(0x7587_6238_b311_9fe1)),
            (GenerationRelation::SplitLongAgo, 90, 90)
        );
    }

    #[test]
    fn verify_mismatches_are_resynced_only_from_a_primary() {
        let plinth = ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: true };
        let mut marked = node_generations(0x1000, 0, [0; 2]);
        marked.uuids.bits_set = 3;

        let stale_bits = marked;
        marked.uuids.flags = UuidFlags::FOUND_DIFFERING;

        for (a, b) in [(marked, marked), (marked, node_generations(0x1000, 0, [0; 2]))] {
            assert_eq!(
                (compare_both_ways(a, b).0, compare(&a, &b, plinth).relation),
                (GenerationRelation::Equal, GenerationRelation::Equal)
            );
            assert_eq!(compare(&NodeGenerations { primary: true, ..a }, &b, plinth).relation, NEWER);
            assert_eq!(compare(&a, &NodeGenerations { primary: true, ..b }, plinth).relation, OLDER);
        }

        assert_ne!(compare(&stale_bits, &stale_bits, plinth).relation, GenerationRelation::Equal);
    }

    #[test]
    fn secondary_without_writes_does_not_cause_split_brain() {
        let plinth = ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: true };
        let diverged = |current, bits_set| {
            let mut side = node_generations(current, 0x1000, [0; 2]);
            side.uuids.bits_set = bits_set;
            side
        };

        let local = diverged(0x2000, 3);
        let remote = diverged(0x3000, 1);
        let idle = diverged(0x4000, 0);
        assert_eq!(compare(&local, &remote, plinth).relation, GenerationRelation::Split);
        assert_eq!(
            (compare(&local, &idle, plinth).relation, compare_both_ways(idle, local).0),
            (NEWER, GenerationRelation::Split)
        );

        let used = NodeGenerations { primary: true, ..idle };
        assert_eq!(
            compare(&local, &used, plinth).relation,
            GenerationRelation::Split,
            "applications are using the primary's data"
        );

        let mut discarding = local;
        discarding.uuids.flags = UuidFlags::DISCARD_MY_DATA;
        assert_eq!(
            compare(&discarding, &idle, plinth).relation,
            GenerationRelation::Split,
            "an administrator chose discard-my-data"
        );
    }

    #[test]
    fn missed_resync_start_or_end_is_recognized() {
        let old = 0x8000_0000_0000_1000;
        let older = 0x8000_0000_0000_2000;
        let new = 0x8000_0000_0000_3000;

        // The source recorded the start, but the target never learned of it.
        let source = node_generations(new, old + RESYNC_STEP, [old, older]);
        let target = node_generations(old, 0, [older, 0]);
        assert_eq!(compare_both_ways(target, source), (OLDER, 51, 71));
        assert_eq!(
            compare(&source, &target, ComparisonRules::Drbd).corrected_local,
            Some(uuids(new, old, [older, older]))
        );

        // The target finished, but the source never learned of it.
        let target = node_generations(new, 0, [old + RESYNC_STEP, old]);
        assert_eq!(compare_both_ways(target, source), (OLDER, 35, 34));
        assert_eq!(
            compare(&source, &target, ComparisonRules::Drbd).corrected_local,
            Some(uuids(new, 0, [old + RESYNC_STEP, old]))
        );

        // The target has the new generation, and nothing of the resync in its history.
        assert_eq!(compare_both_ways(node_generations(new, 0, [0; 2]), source), (OLDER, 37, 36));
    }

    #[test]
    fn source_with_new_generation_still_recognizes_its_resync_target() {
        let plinth = ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: true };
        let old = 0x8000_0000_0000_1000;
        let new = 0x8000_0000_0000_3000;
        let newest = 0x8000_0000_0000_5000;
        let source = node_generations(newest, old + RESYNC_STEP, [new, old]);

        let compare_with = |target: NodeGenerations| {
            assert_eq!(compare(&target, &source, plinth).relation, OLDER);
            let GenerationComparison { relation, corrected_local, .. } = compare(&source, &target, plinth);
            (relation, corrected_local.map(|uuids| (uuids.bitmap.0, uuids.history[0].0)))
        };

        // The target had finished when the link failed, or never learned that a resync started.
        assert_eq!(
            compare_with(node_generations(new, 0, [old + RESYNC_STEP, old])),
            (NEWER, Some((new, old + RESYNC_STEP)))
        );
        assert_eq!(compare_with(node_generations(old, 0, [0; 2])), (NEWER, Some((old, new))));
    }

    #[test]
    fn unrelated_data_is_never_merged() {
        let a = node_generations(0x1000, 0, [0x2000, 0]);
        let b = node_generations(0x3000, 0x4000, [0x5000, 0x6000]);
        assert_eq!(compare_both_ways(a, b), (GenerationRelation::Unrelated, 100, 100));
        assert_eq!(
            compare_both_ways(a, node_generations(0x3000, 0, [0x2000, 0])),
            (GenerationRelation::SplitLongAgo, 100, 100)
        );
        assert_eq!(
            compare_both_ways(a, node_generations(0x3000, 0, [0x1000, 0])),
            (GenerationRelation::Older { full: true }, 60, 80)
        );
        assert_eq!(
            compare_both_ways(node_generations(0, 0, [0; 2]), node_generations(0, 0, [0; 2])).0,
            GenerationRelation::Unrelated
        );
    }

    /// Only a few generations, so that they often collide. Some are one resync step apart.
    fn any_uuid() -> impl Strategy<Value = u64> {
        let base = prop_oneof![Just(0u64), Just(4), Just(0x1000), Just(0x2000), Just(0x3000), Just(0x4000)];
        (base, 0u64..3, 0u64..2).prop_map(|(base, steps, role)| match base {
            0 | 4 => base,
            _ => (base + steps * RESYNC_STEP) | role,
        })
    }

    fn any_node_generations() -> impl Strategy<Value = NodeGenerations> {
        let uuids = (any_uuid(), any_uuid(), [any_uuid(), any_uuid()]);
        (uuids, any::<bool>(), any::<bool>()).prop_map(|((current, bitmap, history), crashed, primary)| {
            NodeGenerations { crashed, primary, ..node_generations(current, bitmap, history) }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]

        #[test]
        fn uuid_comparison_is_symmetric(a in any_node_generations(), b in any_node_generations()) {
            compare_both_ways(a, b);
        }
    }
}
