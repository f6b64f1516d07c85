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
