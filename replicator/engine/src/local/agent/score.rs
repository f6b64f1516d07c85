//! This node's promotion score.

use replicator_formats::wire::{DiskState as Disk, Role};

use crate::api::ResourceStatus;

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

    // A volume that is being added to a primary resource is not in use yet.
    let volumes = || r.volumes.iter().map(|v| v.state).filter(|state| state.role == r.role());
    let local_disks = || volumes().map(|state| state.disk);
    let peer_disks = || volumes().map(|state| state.peer_disk);

    let score = if local_disks().all(|disk| disk == Disk::UpToDate) {
        if r.role() == Role::Primary || !peer_disks().any(|disk| disk == Disk::DUnknown) {
            up_to_date
        } else {
            peer_unknown
        }
    } else if peer_disks().all(|disk| disk == Disk::UpToDate) {
        only_peer_up_to_date
    } else if volumes().all(|state| state.disk == Disk::UpToDate || state.peer_disk == Disk::UpToDate) {
        // Each node lacks a different disk, so neither is better.
        peer_unknown
    } else if local_disks().any(|disk| matches!(disk, Disk::Attaching | Disk::Negotiating)) {
        return PromotionScore::Unchanged;
    } else if local_disks().all(|disk| disk >= Disk::Consistent) {
        maybe_outdated
    } else {
        0
    };
    if score == 0 || r.volumes.is_empty() { PromotionScore::None } else { PromotionScore::Is(score) }
}
