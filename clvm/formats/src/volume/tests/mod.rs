//! Tests changes to volume groups in memory, without disks.

mod allocation;
mod attributes;
mod pvmove;
mod random_changes;
mod rules;

use base::random::SeededRandom;

use crate::metadata::{Uuid, VolumeGroup};
use crate::volume::group::{CreateGroup, NewPv, create_group};
use crate::volume::{ChangeContext, ChangeResult};

/// Creates a group with the PVs `/dev/a`, `/dev/b` and so on, which have the given numbers of 1 MiB extents.
fn group(extents: &[u64]) -> VolumeGroup {
    let mut random = SeededRandom::new(1);
    let pvs: Vec<NewPv> = ('a'..)
        .zip(extents)
        .map(|(letter, extents)| NewPv {
            uuid: Uuid::random(&mut random),
            device: format!("/dev/{letter}"),
            dev_size: 2048 + extents * 2048,
            start: 2048,
            end: 2048 + extents * 2048,
        })
        .collect();

    let request = CreateGroup { extent_size: 2048, ..CreateGroup::new("vg") };
    create_group(&request, &pvs, &mut ChangeContext::new(&mut random, 1, "node1")).unwrap()
}

/// Applies a change, with a random seed derived from the group's seqno.
fn apply(
    group: &VolumeGroup,
    change: impl FnOnce(&VolumeGroup, &mut ChangeContext<'_>) -> ChangeResult,
) -> ChangeResult {
    let mut random = SeededRandom::new(group.seqno.into());
    change(group, &mut ChangeContext::new(&mut random, 1, "node1"))
}

/// Returns the error message of a rejected change.
fn refusal(change: ChangeResult) -> String {
    change.map(|group| group.seqno).unwrap_err().to_string()
}
