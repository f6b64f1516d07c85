//! `lvconvert`: images that come and go, and snapshots that go back to their origin.

use std::time::{Duration, Instant};

use clvm_metadata::VolumeGroup;
use clvm_metadata::vg::{Flags, SegmentKind};
use clvm_volume::convert::{add_image, broken_images, images_filled, merge_snapshot, remove_image, repair};
use clvm_volume::snapshot::of_store;
use clvm_volume::thin::replace_origin;

use crate::activate;
use crate::options::{Signed, number};
use crate::session::{Done, Fail, Session};
use crate::world::World;

/// Between two looks at a merge.
const PAUSE: Duration = Duration::from_millis(250);

/// `lvconvert`
pub fn run(session: &mut Session<'_, '_>) -> Done {
    let given = &session.given;
    if given.has_any(&["merge", "mergesnapshot"]) {
        return merge(session);
    }
    if given.has("repair") {
        return repaired(session);
    }
    let kind = given.value("type");
    let is_known = matches!(kind, None | Some("raid1" | "mirror" | "linear"));
    if !is_known
        || given.has_any(&[
            "thinpool",
            "cachepool",
            "cache",
            "vdopool",
            "snapshot",
            "splitmirrors",
            "replace",
        ])
    {
        return Err(Fail::failed("This conversion is not made here: -m Number, --merge and --repair are."));
    }
    let asked = given.value("mirrors").and_then(number);
    let asked = asked.or(match kind {
        Some("linear") => Some((Signed::To, 0)),
        Some(_) => Some((Signed::To, 1)),
        None => None,
    });
    let Some(asked) = asked else { return Err(session.syntax()) };
    images(session, asked)
}

/// So many images beside the first one.
fn images(session: &mut Session<'_, '_>, (sign, count): (Signed, u32)) -> Done {
    let operands = session.given.operands.clone();
    let (group, name) = super::one(session, &operands[0])?;
    let (_locks, world) = session.begin(&[&group])?;
    let group = session.group(&world, &group)?;
    let lv = crate::chosen::lv(group, &name)?;
    let path = format!("{}/{name}", group.name);
    if lv.flags.has(&Flags::LOCKED) {
        return Err(Fail::failed(format!("Command not permitted on LV {path}: extents of it move.")));
    }
    let old = match lv.segments.first().map(|segment| &segment.kind) {
        Some(SegmentKind::Raid(raid)) => raid.legs.len() as u32 - 1,
        _ => 0,
    };
    let new = match sign {
        Signed::To => count,
        Signed::More => old + count,
        Signed::Less => old.saturating_sub(count),
    };
    if new == old {
        session.say(&format!("Logical volume {path} already has {} images.", old + 1));
        return Ok(());
    }
    let question = format!(
        "Are you sure you want to convert {} LV {path} to raid1 with {} images? [y/n]: ",
        kind(old),
        new + 1
    );
    let question = if new == 0 {
        format!(
            "Are you sure you want to convert raid1 LV {path} to type linear losing all resilience? [y/n]: "
        )
    } else {
        question
    };
    if !session.is_sure(&question) {
        return Err(Fail::failed(format!("Logical volume {path} NOT converted.")));
    }
    let pvs: Vec<&str> = operands[1..].iter().map(String::as_str).collect();
    let mut next = group.clone();
    if new < old {
        next = whole_images(&world, next, &name, (old - new) as usize)?;
    }
    for _ in old..new {
        let choice = session.choice(&next, &pvs)?;
        next = session.plan(|occasion| add_image(&next, &name, &choice, occasion))?;
    }
    for _ in new..old {
        let pv = pvs.first().and_then(|pv| group.pvs.iter().position(|known| known.device == *pv));
        next = remove_image(&next, &name, pv)?;
    }
    session.commit(&world, Some(group), Some(&next))?;
    session.say(&format!("Logical volume {path} successfully converted."));
    Ok(())
}

/// Only the node that has a raid in use knows whether its images are the same, and does so before the group's text says it. Images that lack
/// data can go at any time.
fn whole_images(world: &World, group: VolumeGroup, name: &str, less: usize) -> Done<VolumeGroup> {
    let lv = crate::chosen::lv(&group, name)?;
    let lack = broken_images(&group, name);
    if let Some(10_000) = world.states.active(lv).and_then(|active| active.sync) {
        return Ok(images_filled(&group, name)?);
    }
    if lack.len() >= less {
        return Ok(group);
    }
    let path = format!("{}/{name}", group.name);
    match world.states.active(lv) {
        None => Err(Fail::failed(format!(
            "{path} must be active for that: only then it is known whether its images are the same."
        ))),
        Some(active) if active.sync.is_some_and(|sync| sync < 10_000) => Err(Fail::failed(format!(
            "Unable to extract an image of {path} while the RAID array is not in-sync: wait until Cpy%Sync is 100."
        ))),
        Some(_) => Ok(group),
    }
}

/// `--repair`
fn repaired(session: &mut Session<'_, '_>) -> Done {
    let operands = session.given.operands.clone();
    let (group, name) = super::one(session, &operands[0])?;
    let (_locks, world) = session.begin(&[&group])?;
    let group = session.group(&world, &group)?;
    crate::chosen::lv(group, &name)?;
    let path = format!("{}/{name}", group.name);
    let question = "Attempt to replace failed RAID images (requires full device resync)? [y/n]: ";
    if !session.is_sure(question) {
        return Err(Fail::failed(format!("Logical volume {path} NOT repaired.")));
    }
    let pvs: Vec<&str> = operands[1..].iter().map(String::as_str).collect();
    let choice = session.choice(group, &pvs)?;
    let mut replaced = 0;
    let next = session.plan(|occasion| {
        let (next, count) = repair(group, &name, &choice, occasion)?;
        replaced = count;
        Ok(next)
    })?;
    if replaced == 0 {
        session.say(&format!("{path} does not contain devices that are missing: nothing to repair."));
        return Ok(());
    }
    session.commit(&world, Some(group), Some(&next))?;
    session.say(&format!("Faulty devices in {path} successfully replaced."));
    Ok(())
}

fn kind(images: u32) -> &'static str {
    if images == 0 { "linear" } else { "raid1" }
}

/// `--merge`
fn merge(session: &mut Session<'_, '_>) -> Done {
    super::each(session, false, |session, name, lvs| {
        for lv in lvs {
            let (locks, world) = session.begin(&[name])?;
            let group = session.group(&world, name)?;
            merge_one(session, &world, group, lv)?;
            // The daemon needs them to end it.
            drop(locks);
            let origin = of_store(group, lv).and_then(|snapshot| group.lv(&snapshot.origin));
            let is_watched = !session.given.has("background") && !session.is_test();
            if let Some(origin) = origin.filter(|origin| is_watched && world.states.active(origin).is_some())
            {
                watch(session, name, lv, &origin.name)?;
            }
        }
        Ok(())
    })
}

/// Says how far a merge is, until it is over: programs use the snapshot's name and extents again right after.
fn watch(session: &mut Session<'_, '_>, group: &str, store: &str, origin: &str) -> Done {
    let interval = Duration::from_secs(session.given.number("interval").unwrap_or(15).max(1).into());
    let path = format!("{group}/{origin}");
    let mut said: Option<Instant> = None;
    loop {
        let world = session.look()?;
        let group = session.group(&world, group)?;
        let Some(lv) =
            group.lv(store).filter(|_| of_store(group, store).is_some_and(|snapshot| snapshot.is_merging))
        else {
            session.say(&format!("{path}: Merged: 100.00%"));
            return Ok(());
        };
        let Some(active) = world.states.active(lv) else {
            return Err(Fail::failed(format!(
                "{path} is not active any more: the merge goes on at its next activation."
            )));
        };
        if let Some(trouble) = &active.trouble {
            return Err(Fail::failed(format!("{path} is not merged: {trouble}.")));
        }
        if said.is_none_or(|said| said.elapsed() >= interval) {
            let share = base::share::WHOLE.saturating_sub(active.data.unwrap_or(0));
            session.say(&format!("{path}: Merged: {}.{:02}%", share / 100, share % 100));
            said = Some(Instant::now());
        }
        drop(world);
        std::thread::sleep(PAUSE);
    }
}

fn merge_one(session: &mut Session<'_, '_>, world: &World, group: &VolumeGroup, name: &str) -> Done {
    let lv = crate::chosen::lv(group, name)?;
    if let Some(SegmentKind::Thin(thin)) = lv.segments.first().map(|segment| &segment.kind) {
        return replace(session, world, group, name, thin.origin.as_deref().unwrap_or_default());
    }
    let next = merge_snapshot(group, name)?;
    let origin = of_store(group, name).map(|snapshot| snapshot.origin.clone()).unwrap_or_default();
    session.commit(world, Some(group), Some(&next))?;
    let is_active = group.lv(&origin).is_some_and(|lv| world.states.active(lv).is_some());
    let path = format!("{}/{name}", group.name);
    session.say(&if is_active {
        format!("Merging of volume {path} started.")
    } else {
        format!("Merging of snapshot {path} will occur on next activation of {}/{origin}.", group.name)
    });
    Ok(())
}

/// A snapshot in a pool is as good as its origin: it takes its place at once, while nobody uses either of them.
fn replace(
    session: &mut Session<'_, '_>,
    world: &World,
    group: &VolumeGroup,
    name: &str,
    origin: &str,
) -> Done {
    let next = replace_origin(group, name)?;
    let is_active = |name: &str| group.lv(name).is_some_and(|lv| world.states.active(lv).is_some());
    let active: Vec<String> =
        [origin, name].into_iter().filter(|name| is_active(name)).map(str::to_owned).collect();
    activate::deactivate(session, world, group, &active)?;
    let changed = session.commit(world, Some(group), Some(&next));
    let now = if changed.is_ok() { &next } else { group };
    let again: Vec<String> = active.into_iter().filter(|name| now.lv(name).is_some()).collect();
    let done = activate::activate(session, world, now, &again);
    changed?;
    session.say(&format!("Volume {0}/{name} replaced origin {0}/{origin}.", group.name));
    done
}
