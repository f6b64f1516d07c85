//! Reads the volume groups from their disks. That takes no lock, so nothing waits for the web UI.

use std::time::Duration;

use anyhow::Result;
use clvm_api::helper::{GroupSummary, ListGroups, VolumeSummary};

use crate::api::{HealthLevel, Volume, VolumeGroup};
use crate::facts::IdentifiedGroup;
use crate::status_cache::StatusCache;

const SCAN_TIMEOUT: Duration = Duration::from_secs(30);

pub fn read(cache: &StatusCache) -> Result<Vec<IdentifiedGroup>> {
    let groups =
        clvm_api::helper::call(&cache.options.program, &cache.options.root, ListGroups {}, SCAN_TIMEOUT)?;

    Ok(groups.into_iter().map(group).collect())
}

fn group(summary: GroupSummary) -> IdentifiedGroup {
    // A pool reports its own disks. A node that sees only a part of its group typically still has a disk that was replaced.
    let is_pool = summary.tags.iter().any(|tag| tag.starts_with(pool_catalog::BLOCK_SIZE_TAG));

    let group = VolumeGroup {
        name: summary.name,
        level: if summary.missing_pvs.is_empty() || is_pool { HealthLevel::Ok } else { HealthLevel::Bad },
        clustered: summary.locking.is_some(),
        size_bytes: summary.size_bytes,
        free_bytes: summary.free_bytes,
        physical_volumes: summary.pv_count as u32,
        missing_volumes: summary.missing_pvs.len() as u32,
        volumes: summary.volumes.into_iter().map(volume).collect(),
        ..VolumeGroup::default()
    };

    IdentifiedGroup { uuid: summary.uuid, group }
}

fn volume(VolumeSummary { name, layout, size_bytes, .. }: VolumeSummary) -> Volume {
    Volume { name, layout, size_bytes, ..Volume::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaced_disk_of_a_pool_is_not_a_problem() {
        let level = |tag: &str| {
            let summary = GroupSummary {
                name: "tank".into(),
                uuid: "uuid".into(),
                locking: None,
                system_id: None,
                tags: vec![tag.into()],
                size_bytes: 0,
                free_bytes: 0,
                pv_count: 2,
                missing_pvs: vec!["other".into()],
                volumes: Vec::new(),
            };
            group(summary).group.level
        };

        assert_eq!(["plinth.block_size=65536", "backup"].map(level), [HealthLevel::Ok, HealthLevel::Bad]);
    }
}
