//! The state of a pool's checksums, and what its damaged blocks belong to.

use checksums::integrity::{DiskStatus, IntegrityAction, IntegrityStatus};
use pool_catalog::PoolResult;
use pool_catalog::api::{Damage, DamagePage, DamageSearch, typed};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::PoolClient;
use crate::operations::split_remote;

/// The maximum number of ranges in [`PoolIntegrity::affected`].
const AFFECTED_MAX: usize = 1000;

/// A pool's checksums and scrubs, over all of its disks and nodes.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct PoolIntegrity {
    /// Whether it has checksums.
    pub enabled: bool,
    /// The time between scrubs, or 0 for never.
    pub scrub_every_seconds: u64,
    /// Whether a scrub is running.
    pub scrubbing: bool,
    /// That scrub's progress, from 0 to 1.
    pub ratio: Option<f64>,
    /// About how long it will take.
    pub seconds_left: Option<u64>,
    /// When the last scrub finished, in Unix seconds.
    pub last_scrub: Option<u64>,
    /// The blocks that were found corrupt or unreadable.
    pub bad_blocks: u64,
    /// The blocks that were rewritten from the other copy.
    pub repaired_blocks: u64,
    /// The amount of data that is still damaged.
    pub damaged_bytes: u64,
    /// Whether these numbers cover every disk of every node.
    pub complete: bool,
    /// The first 1,000 damaged ranges on the serving node.
    pub affected: Vec<DamagedRange>,
    /// What needs attention.
    pub problems: Vec<String>,
}

/// Damaged data.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DamagedRange {
    /// `VOLUME` or `VOLUME@SNAPSHOT`, or null for the pool's metadata.
    pub volume: Option<String>,
    /// The offset in the volume, or for metadata, on the disk.
    pub offset: u64,
    /// The length.
    pub bytes: u64,
}

/// The progress of the slowest disk's scrub, if one is running.
pub fn scrub_ratio(status: &IntegrityStatus) -> Option<f64> {
    let running = status.local.iter().chain(&status.peer).filter(|disk| disk.scrub_remaining_bytes > 0);
    let ratio = |disk: &DiskStatus| {
        disk.size_bytes.saturating_sub(disk.scrub_remaining_bytes) as f64 / disk.size_bytes.max(1) as f64
    };

    running.map(ratio).reduce(f64::min)
}

/// A block stays damaged only if both copies are, so their amounts describe the same data.
fn damaged_bytes(status: &IntegrityStatus) -> u64 {
    status.local.iter().chain(&status.peer).map(|disk| disk.damaged_bytes).max().unwrap_or(0)
}

impl PoolClient {
    /// Finds what uses the damaged ranges, until it has at least `limit` results. Also returns whether the list is complete.
    pub fn locate_damage(
        &self,
        pool: &str,
        status: &IntegrityStatus,
        limit: usize,
    ) -> PoolResult<(Vec<Damage>, bool)> {
        let mut affected: Vec<Damage> = Vec::new();
        let mut next = (!status.damaged.is_empty()).then_some((0, 0));
        while let Some(from) = next
            && affected.len() < limit
        {
            let search = DamageSearch { ranges: status.damaged.clone(), from };
            let page: DamagePage = self.send(pool, typed::LocateDamage(search))?;
            affected.extend(page.items);
            next = page.next;
        }

        Ok((affected, next.is_none() && status.lists_all_damage()))
    }

    /// The state of a pool's checksums.
    pub fn integrity(&self, pool: &str) -> PoolResult<PoolIntegrity> {
        let status = self.send(pool, typed::Integrity(IntegrityAction::Status))?;
        let (affected, _) = self.locate_damage(pool, &status, AFFECTED_MAX)?;

        let disks = Vec::from_iter(status.local.iter().chain(&status.peer));
        let sum =
            |field: fn(&DiskStatus) -> u64| disks.iter().copied().map(field).fold(0, u64::saturating_add);
        let settings = status.settings.filter(|settings| settings.enabled);
        let ratio = scrub_ratio(&status);
        let range = |Damage { volume, offset, bytes }| DamagedRange { volume, offset, bytes };

        Ok(PoolIntegrity {
            enabled: settings.is_some(),
            scrub_every_seconds: settings.map_or(0, |settings| settings.scrub_every_seconds),
            scrubbing: ratio.is_some(),
            ratio,
            seconds_left: disks.iter().filter_map(|disk| disk.scrub_seconds_left).max(),
            last_scrub: disks.iter().map(|disk| disk.last_scrub).min().flatten(),
            bad_blocks: sum(|disk| disk.bad_blocks),
            repaired_blocks: sum(|disk| disk.repaired_blocks),
            damaged_bytes: damaged_bytes(&status),
            complete: !status.lacks_disk && disks.len() > status.is_replicated.into(),
            affected: affected.into_iter().take(AFFECTED_MAX).map(range).collect(),
            problems: status.problems("pool", split_remote(pool).map_or(pool, |(name, _)| name)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_that_is_damaged_on_both_disks_counts_once() {
        let disk = Some(DiskStatus { damaged_bytes: 4096, ..DiskStatus::default() });
        let status = IntegrityStatus { local: disk.clone(), peer: disk, ..IntegrityStatus::default() };

        assert_eq!(damaged_bytes(&status), 4096);
    }
}
