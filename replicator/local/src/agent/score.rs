//! This node's promotion score.

use replicator_engine::api::ResourceStatus;
use replicator_wire::{DiskState as Disk, Role};

/// The promotion score to report to Pacemaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromotionScore {
    /// The given score.
    Is(u32),
    /// This node must not be promoted.
    None,
    /// The score cannot be determined now, so the previous one stays.
    Unchanged,
}

/// Computes the score from the state of `r`. `scores` holds the values of `adjust_master_score`.
pub fn score(r: &ResourceStatus, scores: [u32; 4]) -> PromotionScore {
    let [maybe_outdated, only_peer_up_to_date, peer_unknown, up_to_date] = scores;
    let local_disks = || r.volumes.iter().map(|v| v.state.disk);
    let peer_disks = || r.volumes.iter().map(|v| v.state.peer_disk);
    let score = if local_disks().all(|disk| disk == Disk::UpToDate) {
        if r.role() == Role::Primary || !peer_disks().any(|disk| disk == Disk::DUnknown) {
            up_to_date
        } else {
            peer_unknown
        }
    } else if peer_disks().all(|disk| disk == Disk::UpToDate) {
        only_peer_up_to_date
    } else if local_disks().any(|disk| matches!(disk, Disk::Attaching | Disk::Negotiating)) {
        return PromotionScore::Unchanged;
    } else if local_disks().all(|disk| disk >= Disk::Consistent) {
        maybe_outdated
    } else {
        0
    };
    if score == 0 || r.volumes.is_empty() { PromotionScore::None } else { PromotionScore::Is(score) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::{resource, state};

    #[test]
    fn promotion_score_increases_with_data_quality() {
        let score_of = |states: &str| score(&resource(state(states)), [5, 10, 1000, 10_000]);
        for (states, expected) in [
            ("Primary/Unknown WFConnection UpToDate/DUnknown", PromotionScore::Is(10_000)),
            ("Secondary/Secondary Connected UpToDate/UpToDate", PromotionScore::Is(10_000)),
            ("Secondary/Secondary SyncSource UpToDate/Inconsistent", PromotionScore::Is(10_000)),
            ("Secondary/Unknown WFConnection UpToDate/DUnknown", PromotionScore::Is(1000)),
            ("Secondary/Primary SyncTarget Inconsistent/UpToDate", PromotionScore::Is(10)),
            ("Secondary/Unknown WFConnection Consistent/DUnknown", PromotionScore::Is(5)),
            ("Secondary/Unknown WFConnection Attaching/DUnknown", PromotionScore::Unchanged),
            ("Secondary/Unknown WFConnection Outdated/DUnknown", PromotionScore::None),
            ("Secondary/Unknown WFConnection Inconsistent/DUnknown", PromotionScore::None),
        ] {
            assert_eq!(score_of(states), expected, "{states}");
        }
        let consistent = resource(state("Secondary/Unknown WFConnection Consistent/DUnknown"));
        assert_eq!(score(&consistent, [0, 10, 1000, 10_000]), PromotionScore::None);
    }
}
