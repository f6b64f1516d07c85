//! Decides what two nodes do about their data when they connect: nothing, a resync in one direction, or refusing the connection
//! until someone chooses whose data survives.
//!
//! Each node decides independently from what it knows about both. A property test checks that they reach the same result.

use replicator_formats::wire::{AfterSb0pri, AfterSb1pri, AfterSb2pri, DiskState};

use crate::peer::generation::{
    ComparisonRules, GenerationComparison, GenerationRelation, NodeGenerations, compare,
};

/// What one node reports about a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VolumeReport {
    /// Its generations and related flags.
    pub generations: NodeGenerations,
    /// Its disk state, independent of the peer.
    pub disk: DiskState,
    /// An administrator allowed its data to be discarded.
    pub discard: bool,
    /// The disk has just been attached, so the node's applications have been using the peer's data.
    pub is_newly_attached: bool,
}

/// The agreed split-brain policies, from this node's point of view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitBrainPolicies {
    /// after-sb-0pri: the policy if neither node is primary.
    pub no_primary: AfterSb0pri,
    /// after-sb-1pri: the policy if one node is primary.
    pub one_primary: AfterSb1pri,
    /// after-sb-2pri: the policy if both nodes are primary.
    pub two_primaries: AfterSb2pri,
    /// The policies also apply to data that diverged long ago.
    pub always: bool,
    /// A primary may lose the data that it is using.
    pub violently: bool,
    /// How generations are compared.
    pub rules: ComparisonRules,
}

impl Default for SplitBrainPolicies {
    fn default() -> Self {
        SplitBrainPolicies {
            no_primary: AfterSb0pri::Disconnect,
            one_primary: AfterSb1pri::Disconnect,
            two_primaries: AfterSb2pri::Disconnect,
            always: false,
            violently: false,
            rules: ComparisonRules::Drbd,
        }
    }
}

/// The direction of a resync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ResyncDirection {
    /// From this node to the peer.
    Source,
    /// From the peer to this node.
    Target,
}

impl ResyncDirection {
    /// The direction from the peer's point of view.
    #[must_use]
    pub const fn mirrored(self) -> ResyncDirection {
        match self {
            ResyncDirection::Source => ResyncDirection::Target,
            ResyncDirection::Target => ResyncDirection::Source,
        }
    }
}

/// Why a connection is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum ConnectRefusal {
    /// The nodes never had the same data: [`GenerationRelation::Unrelated`].
    #[error("Unrelated data, aborting!")]
    Unrelated,
    /// Both nodes continued alone, and no policy chooses whose data survives.
    #[error("Split-Brain detected but unresolved, dropping connection!")]
    SplitBrain,
    /// This node is primary but has the older data.
    #[error("I shall become SyncTarget, but I am primary!")]
    LocalPrimaryHasOlderData,
    /// The peer is primary but has the older data.
    #[error("the peer would become SyncTarget, but it is primary")]
    PeerPrimaryHasOlderData,
    /// Both disks are inconsistent, so neither can be the resync source.
    #[error("I shall become SyncSource, but I am inconsistent!")]
    NoSource,
}

/// What both nodes do about their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncVerdict {
    /// The data is identical, so no resync is needed.
    Equal,
    /// A resync.
    Resync {
        /// Its direction.
        direction: ResyncDirection,
        /// Copy everything, instead of only the blocks marked in the bitmaps.
        full: bool,
    },
}

/// A verdict and its reasons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncDecision {
    /// The result of comparing only the generations.
    pub comparison: GenerationComparison,
    /// The resulting action.
    pub verdict: Result<SyncVerdict, ConnectRefusal>,
    /// What resolved the split brain, if there was one.
    pub split_brain_resolution: Option<SplitBrainResolution>,
}

/// What resolved a split brain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SplitBrainResolution {
    /// The configured policy.
    Automatically,
    /// An administrator's choice.
    Manually,
}

impl SyncDecision {
    /// Whether data that only this node has is discarded, because the nodes diverged and the peer's data wins.
    pub fn discards_local_data(&self) -> bool {
        matches!(self.comparison.relation, GenerationRelation::Split | GenerationRelation::SplitLongAgo)
            && matches!(self.verdict, Ok(SyncVerdict::Resync { direction: ResyncDirection::Target, .. }))
    }
}

/// Decides for one volume.
pub fn decide(local: &VolumeReport, peer: &VolumeReport, policies: &SplitBrainPolicies) -> SyncDecision {
    let comparison = compare(&local.generations, &peer.generations, policies.rules);
    let done = |verdict, split_brain_resolution| SyncDecision { comparison, verdict, split_brain_resolution };
    let resync = |direction, full| Ok(SyncVerdict::Resync { direction, full });
    let mut split_brain_resolution = None;
    let forced_direction = decide_by_disk_state(local.disk, peer.disk)
        .or_else(|| decide_by_disk_failure(local, peer, &comparison, policies));
    let (direction, full) = match forced_direction {
        _ if comparison.relation == GenerationRelation::Unrelated => {
            return done(Err(ConnectRefusal::Unrelated), None);
        }
        Some(direction) => (direction, is_full(comparison.relation)),
        None => match comparison.relation {
            GenerationRelation::Equal => return done(Ok(SyncVerdict::Equal), None),
            GenerationRelation::Newer { full } => (ResyncDirection::Source, full),
            GenerationRelation::Older { full } => (ResyncDirection::Target, full),
            GenerationRelation::Unrelated => return done(Err(ConnectRefusal::Unrelated), None),
            split => {
                let long_ago = split == GenerationRelation::SplitLongAgo;
                let by_policy = (!long_ago || policies.always).then(|| arbitrate(local, peer, policies));
                let by_policy = by_policy.flatten().map(|d| (d, SplitBrainResolution::Automatically));

                let manual = match (local.discard, peer.discard) {
                    (true, false) => Some((ResyncDirection::Target, SplitBrainResolution::Manually)),
                    (false, true) => Some((ResyncDirection::Source, SplitBrainResolution::Manually)),
                    _ => None,
                };
                let Some((direction, resolution)) = by_policy.or(manual) else {
                    return done(Err(ConnectRefusal::SplitBrain), None);
                };

                split_brain_resolution = Some(resolution);
                (direction, long_ago)
            }
        },
    };

    let (loser, source) = match direction {
        ResyncDirection::Source => (peer, local),
        ResyncDirection::Target => (local, peer),
    };
    if source.disk <= DiskState::Inconsistent {
        return done(Err(ConnectRefusal::NoSource), split_brain_resolution);
    }

    if loser.generations.primary
        && loser.disk >= DiskState::Consistent
        && !loser.is_newly_attached
        && !policies.violently
    {
        let idle = &source.generations;
        let wrote_nothing = idle.uuids.bits_set == 0 && !idle.primary && !idle.crashed;
        if policies.rules != ComparisonRules::Drbd && matches!(comparison.rule, 50 | 70) && wrote_nothing {
            // The secondary started a new generation but wrote nothing, so it can follow the primary's data.
            return done(resync(direction.mirrored(), false), split_brain_resolution);
        }

        let refusal = match direction {
            ResyncDirection::Source => ConnectRefusal::PeerPrimaryHasOlderData,
            ResyncDirection::Target => ConnectRefusal::LocalPrimaryHasOlderData,
        };

        return done(Err(refusal), split_brain_resolution);
    }

    done(resync(direction, full), split_brain_resolution)
}

/// If only one disk is consistent, it is the source regardless of the generations.
fn decide_by_disk_state(local: DiskState, peer: DiskState) -> Option<ResyncDirection> {
    match (local > DiskState::Inconsistent, peer > DiskState::Inconsistent) {
        (true, false) if peer == DiskState::Inconsistent => Some(ResyncDirection::Source),
        (false, true) if local == DiskState::Inconsistent => Some(ResyncDirection::Target),
        _ => None,
    }
}

/// Chooses the direction if the generations are equal, but one disk failed or was detached while the other was written to. An outdated
/// disk counts as failed only if it also has the crash flag. Without that flag, the disk might merely have missed the end of its
/// resync.
fn decide_by_disk_failure(
    local: &VolumeReport,
    peer: &VolumeReport,
    comparison: &GenerationComparison,
    policies: &SplitBrainPolicies,
) -> Option<ResyncDirection> {
    let reports_outdated_reason =
        matches!(policies.rules, ComparisonRules::Plinth { reports_outdated_reason: true, .. });
    if !reports_outdated_reason
        || !matches!(comparison.rule, 40 | 41)
        || comparison.relation == GenerationRelation::Equal
    {
        return None;
    }

    let failed = |report: &VolumeReport| report.disk == DiskState::Outdated && report.generations.crashed;
    let is_intact = |report: &VolumeReport| report.disk == DiskState::UpToDate && !report.generations.crashed;
    if failed(local) && is_intact(peer) {
        Some(ResyncDirection::Target)
    } else if failed(peer) && is_intact(local) {
        Some(ResyncDirection::Source)
    } else {
        None
    }
}

const fn is_full(relation: GenerationRelation) -> bool {
    match relation {
        GenerationRelation::Newer { full } | GenerationRelation::Older { full } => full,
        GenerationRelation::SplitLongAgo => true,
        _ => false,
    }
}

/// Applies the split-brain policies. Returns `None` if they choose no winner.
fn arbitrate(
    local: &VolumeReport,
    peer: &VolumeReport,
    policies: &SplitBrainPolicies,
) -> Option<ResyncDirection> {
    let by_0pri_policy = || apply_after_sb_0pri(local, peer, policies.no_primary);
    match (local.generations.primary, peer.generations.primary) {
        (false, false) => by_0pri_policy(),
        (true, true) => match policies.two_primaries {
            AfterSb2pri::Disconnect => None,
            // The losing primary must be demoted, or the connection is refused later.
            AfterSb2pri::CallPriLostAfterSb | AfterSb2pri::ViolentlyAs0p => by_0pri_policy(),
        },
        (primary, _) => {
            let primary_wins = if primary { ResyncDirection::Source } else { ResyncDirection::Target };
            match policies.one_primary {
                AfterSb1pri::Disconnect => None,
                AfterSb1pri::Consensus => by_0pri_policy().filter(|winner| *winner == primary_wins),
                AfterSb1pri::DiscardSecondary => Some(primary_wins),
                AfterSb1pri::CallPriLostAfterSb | AfterSb1pri::ViolentlyAs0p => by_0pri_policy(),
            }
        }
    }
}

fn apply_after_sb_0pri(
    local: &VolumeReport,
    peer: &VolumeReport,
    policy: AfterSb0pri,
) -> Option<ResyncDirection> {
    use ResyncDirection::{Source, Target};

    let a = &local.generations.uuids;
    let b = &peer.generations.uuids;

    // On a tie, the node that resolves conflicts discards its data, as in DRBD.
    let tie_break = || if local.generations.breaks_ties { Target } else { Source };
    let by_least_changes = || match a.bits_set.cmp(&b.bits_set) {
        std::cmp::Ordering::Less => Target,
        std::cmp::Ordering::Greater => Source,
        std::cmp::Ordering::Equal => tie_break(),
    };

    // The node that was already primary when the connection was lost has the role bit set in its bitmap UUID.
    let was_primary = (a.bitmap.has_primary_bit(), b.bitmap.has_primary_bit());
    let by_zero_changes = || match (a.bits_set, b.bits_set) {
        (0, 0) => Some(tie_break()),
        (_, 0) => Some(Source),
        (0, _) => Some(Target),
        _ => None,
    };

    match (policy, was_primary) {
        (AfterSb0pri::Disconnect, _) => None,
        (AfterSb0pri::DiscardYoungerPrimary, (false, true)) => Some(Target),
        (AfterSb0pri::DiscardYoungerPrimary, (true, false)) => Some(Source),
        (AfterSb0pri::DiscardOlderPrimary, (false, true)) => Some(Source),
        (AfterSb0pri::DiscardOlderPrimary, (true, false)) => Some(Target),
        (AfterSb0pri::DiscardYoungerPrimary | AfterSb0pri::DiscardOlderPrimary, _) => {
            Some(by_zero_changes().unwrap_or_else(by_least_changes))
        }
        (AfterSb0pri::DiscardZeroChanges, _) => by_zero_changes(),
        (AfterSb0pri::DiscardLeastChanges, _) => Some(by_least_changes()),
        (AfterSb0pri::DiscardLocal, _) => Some(Target),
        (AfterSb0pri::DiscardRemote, _) => Some(Source),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use replicator_formats::wire::{Uuid, Uuids};

    use super::*;

    fn volume_report(current: u64, bitmap: u64, bits_set: u64) -> VolumeReport {
        let uuids = Uuids {
            current: Uuid(current),
            bitmap: Uuid(bitmap),
            history: [Uuid(0x9000), Uuid::NONE],
            bits_set,
            ..Uuids::default()
        };

        let generations = NodeGenerations { uuids, crashed: false, primary: false, breaks_ties: false };
        VolumeReport { generations, disk: DiskState::UpToDate, discard: false, is_newly_attached: false }
    }

    fn mirrored(policies: &SplitBrainPolicies) -> SplitBrainPolicies {
        SplitBrainPolicies { no_primary: policies.no_primary.mirrored(), ..*policies }
    }

    /// Decides on both sides and checks that they agree.
    fn decide_both_ways(
        a: VolumeReport,
        b: VolumeReport,
        policies: &SplitBrainPolicies,
    ) -> Result<SyncVerdict, ConnectRefusal> {
        let a = VolumeReport { generations: NodeGenerations { breaks_ties: true, ..a.generations }, ..a };
        let local = decide(&a, &b, policies).verdict;
        let remote = decide(&b, &a, &mirrored(policies)).verdict;

        let expected = match local {
            Ok(SyncVerdict::Resync { direction, full }) => {
                Ok(SyncVerdict::Resync { direction: direction.mirrored(), full })
            }
            Err(ConnectRefusal::LocalPrimaryHasOlderData) => Err(ConnectRefusal::PeerPrimaryHasOlderData),
            Err(ConnectRefusal::PeerPrimaryHasOlderData) => Err(ConnectRefusal::LocalPrimaryHasOlderData),
            other => other,
        };

        assert_eq!(remote, expected);
        local
    }

    fn resync(direction: ResyncDirection) -> Result<SyncVerdict, ConnectRefusal> {
        Ok(SyncVerdict::Resync { direction, full: false })
    }

    const PLINTH: ComparisonRules =
        ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: true };
    const SOURCE: ResyncDirection = ResyncDirection::Source;
    const TARGET: ResyncDirection = ResyncDirection::Target;

    #[test]
    fn split_brain_is_resolved_only_by_policy_or_discard_my_data() {
        let a = volume_report(0x1000, 0x8001, 5);
        let b = volume_report(0x2000, 0x8000, 3);
        let none = SplitBrainPolicies::default();
        assert_eq!(decide_both_ways(a, b, &none), Err(ConnectRefusal::SplitBrain));
        assert_eq!(decide_both_ways(a, VolumeReport { discard: true, ..b }, &none), resync(SOURCE));
        assert!(
            decide_both_ways(VolumeReport { discard: true, ..a }, VolumeReport { discard: true, ..b }, &none)
                .is_err()
        );

        let loser = VolumeReport { discard: true, ..b };
        assert!(
            decide(&loser, &a, &none).discards_local_data()
                && !decide(&a, &loser, &none).discards_local_data()
        );

        // A manually invalidated disk, and a node that merely missed some writes.
        let invalid = VolumeReport { disk: DiskState::Inconsistent, ..b };
        assert!(decide(&invalid, &a, &none).discards_local_data());
        assert!(
            !decide(&volume_report(0x1000, 0, 0), &volume_report(0x3000, 0x1000, 3), &none)
                .discards_local_data()
        );

        let with = |no_primary| SplitBrainPolicies { no_primary, ..none };
        for (policy, direction) in [
            (AfterSb0pri::DiscardYoungerPrimary, Some(SOURCE)),
            (AfterSb0pri::DiscardOlderPrimary, Some(TARGET)),
            (AfterSb0pri::DiscardLeastChanges, Some(SOURCE)),
            (AfterSb0pri::DiscardZeroChanges, None),
            (AfterSb0pri::DiscardLocal, Some(TARGET)),
            (AfterSb0pri::DiscardRemote, Some(SOURCE)),
        ] {
            let expected = direction.map_or(Err(ConnectRefusal::SplitBrain), resync);
            assert_eq!(decide_both_ways(a, b, &with(policy)), expected, "{policy}");
        }

        let idle = volume_report(0x2000, 0x8000, 0);
        assert_eq!(decide_both_ways(a, idle, &with(AfterSb0pri::DiscardZeroChanges)), resync(SOURCE));
    }

    #[test]
    fn failed_disk_of_primary_is_resynced_from_peer() {
        let plinth = SplitBrainPolicies { rules: PLINTH, ..SplitBrainPolicies::default() };
        let a = volume_report(0x1001, 0, 700);
        let b = volume_report(0x1000, 0, 0);

        let old = |disk| VolumeReport {
            generations: NodeGenerations { crashed: true, primary: true, ..a.generations },
            disk,
            ..a
        };

        assert_eq!(decide_both_ways(old(DiskState::Outdated), b, &plinth), resync(TARGET));
        assert_eq!(decide_both_ways(old(DiskState::UpToDate), b, &plinth), resync(SOURCE));

        // The survivor of the crash has every completed write.
        let alive = VolumeReport { disk: DiskState::Outdated, ..b };
        let crashed = VolumeReport { generations: NodeGenerations { crashed: true, ..a.generations }, ..a };
        assert_eq!(decide_both_ways(crashed, alive, &plinth), resync(TARGET));

        // The previous release lacks this rule.
        let rules = ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: false };
        assert_eq!(
            decide_both_ways(old(DiskState::Outdated), b, &SplitBrainPolicies { rules, ..plinth }),
            resync(SOURCE)
        );
    }

    #[test]
    fn primary_data_is_not_discarded_implicitly() {
        let a = volume_report(0x1000, 0x8001, 1);
        let b = volume_report(0x2000, 0x8000, 9);
        let a = VolumeReport { generations: NodeGenerations { primary: true, ..a.generations }, ..a };

        let with_1pri = |one_primary| SplitBrainPolicies {
            one_primary,
            no_primary: AfterSb0pri::DiscardLeastChanges,
            ..SplitBrainPolicies::default()
        };

        assert_eq!(decide_both_ways(a, b, &with_1pri(AfterSb1pri::DiscardSecondary)), resync(SOURCE));
        assert_eq!(
            decide_both_ways(a, b, &with_1pri(AfterSb1pri::Consensus)),
            Err(ConnectRefusal::SplitBrain)
        );

        let violently = with_1pri(AfterSb1pri::ViolentlyAs0p);
        assert_eq!(decide_both_ways(a, b, &violently), Err(ConnectRefusal::LocalPrimaryHasOlderData));
        assert_eq!(
            decide_both_ways(a, b, &SplitBrainPolicies { violently: true, ..violently }),
            resync(TARGET)
        );

        // A primary with older data, without a split brain.
        let newer = volume_report(0x2000, 0x1000, 9);
        assert_eq!(
            decide_both_ways(a, newer, &SplitBrainPolicies::default()),
            Err(ConnectRefusal::LocalPrimaryHasOlderData)
        );

        // The primary's applications are not using that data, because the disk was detached.
        assert_eq!(
            decide_both_ways(
                VolumeReport { is_newly_attached: true, ..a },
                newer,
                &SplitBrainPolicies::default()
            ),
            resync(TARGET)
        );
    }

    #[test]
    fn inconsistent_disk_is_never_source_despite_newer_generation() {
        let newer = VolumeReport { disk: DiskState::Inconsistent, ..volume_report(0x2000, 0x1000, 9) };
        assert_eq!(
            decide_both_ways(volume_report(0x1000, 0, 0), newer, &SplitBrainPolicies::default()),
            resync(SOURCE)
        );

        let older = VolumeReport { disk: DiskState::Inconsistent, ..volume_report(0x1000, 0, 0) };
        assert_eq!(
            decide_both_ways(older, newer, &SplitBrainPolicies::default()),
            Err(ConnectRefusal::NoSource)
        );
    }

    fn any_volume_report() -> impl Strategy<Value = VolumeReport> {
        let uuid = || prop_oneof![Just(0x1000u64), Just(0x1001), Just(0x2000), Just(0x3001), Just(0)];
        let disk = prop_oneof![
            Just(DiskState::Inconsistent),
            Just(DiskState::Outdated),
            Just(DiskState::Consistent),
            Just(DiskState::UpToDate)
        ];

        let marks = (any::<bool>(), any::<bool>(), any::<bool>());
        (uuid(), uuid(), 0u64..3, disk, marks).prop_map(|(current, bitmap, bits, disk, marks)| {
            let report = volume_report(current, bitmap, bits);
            let generations = NodeGenerations { crashed: marks.0, primary: marks.1, ..report.generations };
            VolumeReport { generations, disk, discard: marks.2, is_newly_attached: false }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]

        #[test]
        fn sync_decision_is_symmetric(
            a in any_volume_report(),
            b in any_volume_report(),
            policies in (0usize..7, 0usize..5, 0usize..3, any::<bool>(), any::<bool>(), any::<bool>()),
        ) {
            let policies = SplitBrainPolicies {
                no_primary: AfterSb0pri::ALL[policies.0],
                one_primary: AfterSb1pri::ALL[policies.1],
                two_primaries: AfterSb2pri::ALL[policies.2],
                always: policies.3,
                violently: policies.4,
                rules: if policies.5 { PLINTH } else { ComparisonRules::Drbd },
            };
            let verdict = decide_both_ways(a, b, &policies);
            // The source is never inconsistent, and a split brain needs an explicit decision.
            if let Ok(SyncVerdict::Resync { direction, .. }) = verdict {
                let source = if direction == ResyncDirection::Source { a } else { b };
                prop_assert!(source.disk > DiskState::Inconsistent);
            }
        }
    }
}
