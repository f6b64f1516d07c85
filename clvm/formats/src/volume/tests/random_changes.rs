//! Checks that any sequence of changes leaves a valid group, and does not relocate data.

use std::collections::BTreeMap;

use base::Entropy;
use base::random::SeededRandom;
use world::each_seed;

use super::group;
use crate::metadata::VolumeGroup;
use crate::metadata::text::TextFormat;
use crate::metadata::vg::{CreationInfo, Discards};
use crate::volume::convert::{add_image, remove_image};
use crate::volume::create::{CreateLv, LvLayout, create};
use crate::volume::mapping::{AreaStart, MappingTarget, volume};
use crate::volume::pv_selection::PvSelection;
use crate::volume::pvmove::{PvMoveRequest, abort, finish, start_move};
use crate::volume::remove::{dependents, remove};
use crate::volume::resize::{ExtendLv, extend, reduce};
use crate::volume::snapshot::{CreateSnapshot, create_snapshot};
use crate::volume::thin::{
    CreatePool, CreateThin, ThinSource, clear_pool_messages, create_pool, create_thin,
};
use crate::volume::{ChangeContext, ChangeResult, SizeSpec};

/// Returns the location of each extent of the LVs that have their own extents. For a RAID, these are the extents of its images.
fn extent_locations(group: &VolumeGroup) -> BTreeMap<(String, u64), AreaStart> {
    let mut locations = BTreeMap::new();
    for lv in &group.lvs {
        let Ok(volume) = volume(group, &lv.name) else { continue };
        for mapped in volume.table {
            if let MappingTarget::Linear(AreaStart::Pv { uuid, sector }) = mapped.target {
                for extent in (0..mapped.sectors).step_by(2048) {
                    let location = AreaStart::Pv { uuid, sector: sector + extent };
                    locations.insert((lv.name.clone(), mapped.start + extent), location);
                }
            }
        }
    }

    locations
}

/// Applies a random change. Returns the result, and the name of the LV that the change may have removed or moved. An empty name stands
/// for any LV.
fn step(
    random: &mut SeededRandom,
    group: &VolumeGroup,
    context: &mut ChangeContext<'_>,
) -> (ChangeResult, Option<String>) {
    let names: Vec<&str> = group.lvs.iter().map(|lv| lv.name.as_str()).collect();
    let name = names.get(random.below(names.len().max(1) as u64) as usize).copied().unwrap_or("none");
    let extents = 1 + random.below(9) as u32;
    let size = SizeSpec::Extents(extents);
    let choice = PvSelection::all(group);

    match random.below(14) {
        0..=2 => {
            let layout = match random.below(3) {
                0 => LvLayout::LINEAR,
                1 => LvLayout::Striped { stripes: 2, stripe_size: 64 },
                _ => LvLayout::Raid1 { images: 2, region_size: None, is_synced: false },
            };
            (create(group, &CreateLv { layout, ..CreateLv::linear(group, size) }, context), None)
        }
        3..=4 => {
            let request = ExtendLv { name, size, is_added: true, stripes: None, choice, allocation: None };
            (extend(group, &request, context), None)
        }
        5 => (reduce(group, name, extents, Some(0)), None),
        6 => (remove(group, name), Some(name.to_owned())),
        7 => {
            let request =
                CreateSnapshot { name: None, origin: name, size, chunk_size: 8, choice, is_read_only: false };
            (create_snapshot(group, &request, context), None)
        }
        8 => {
            let metadata_size = None;
            let discards = Discards::Passdown;
            let chunk_size = 128;
            let zero_new_blocks = false;
            let request =
                CreatePool { name: None, size, metadata_size, chunk_size, discards, zero_new_blocks, choice };

            (create_pool(group, &request, context), None)
        }
        9 => (
            create_thin(
                group,
                &CreateThin { name: None, pool: name, content: ThinSource::New(size) },
                context,
            ),
            None,
        ),
        10 => (clear_pool_messages(group, name), None),
        11 => (add_image(group, name, &choice, None, context), Some(name.to_owned())),
        12 => (remove_image(group, name, &[]), Some(name.to_owned())),
        _ => {
            let pv = random.below(group.pvs.len() as u64) as usize;
            let from = (pv, std::iter::once(0..extents * 3).collect());
            let moving =
                start_move(group, &PvMoveRequest { from, lv: None, choice, allocation: None }, context);
            let ended = moving.and_then(|moving| {
                let aborted = abort(&moving, "pvmove0")?;
                assert_eq!(aborted.lvs, group.lvs, "an aborted move must change nothing");

                let done = finish(&moving, "pvmove0")?;

                // A move takes one more commit than the other changes, so adjust the seqno.
                Ok(VolumeGroup { seqno: group.seqno + 1, ..done })
            });

            (ended, Some(String::new()))
        }
    }
}

#[test]
fn random_changes_preserve_existing_extent_mappings() {
    let mut applied = 0;
    let mut refused = 0;
    each_seed(60, |seed| {
        let mut random = SeededRandom::new(seed);
        let mut current = group(&[40, 30, 20]);

        for number in 0..60 {
            let mut entropy = SeededRandom::new(number);
            let mut context = ChangeContext::new(&mut entropy, 1, "node1");
            let (change, affected) = step(&mut random, &current, &mut context);
            let Ok(next) = change else {
                refused += 1;
                continue;
            };

            applied += 1;
            assert_eq!(next.seqno, current.seqno + 1);

            let text = next.print(&CreationInfo::default(), TextFormat::Disk);
            let (reparsed, _) = VolumeGroup::parse(&text).expect("the printed metadata parses");
            assert_eq!(reparsed.print(&CreationInfo::default(), TextFormat::Disk), text);

            let after = extent_locations(&next);
            let may_be_relocated = |name: &str| {
                let is_affected_lv =
                    |affected: &String| affected.is_empty() || name.starts_with(affected.as_str());
                let depends = |affected: &String| {
                    dependents(&current, affected).iter().any(|dependent| name.starts_with(dependent))
                };

                name == "lvol0_pmspare"
                    || affected.as_ref().is_some_and(|affected| is_affected_lv(affected) || depends(affected))
            };

            for ((name, extent), location) in extent_locations(&current) {
                let new_location = after.get(&(name.clone(), extent));

                // Only a reduction unmaps extents, and it never unmaps the first one.
                let is_same = new_location.map_or(extent > 0, |new_location| *new_location == location);
                assert!(
                    is_same || may_be_relocated(&name),
                    "step {number}: {name} at {extent} was {location:?}, is {new_location:?}"
                );
            }

            current = next;
        }
    });
    assert!(applied > 1000 && refused > 300, "{applied} applied, {refused} refused");
}
