//! `lvextend`, `lvreduce` and `lvresize`

use clvm_metadata::vg::SegmentKind;
use clvm_metadata::{LogicalVolume, SECTOR_BYTES, VolumeGroup};
use clvm_volume::choice::Choice;
use clvm_volume::policy::Policy;
use clvm_volume::resize::{Extend, extend as grow, reduce as shrink};
use clvm_volume::{Amount, Refusal};

use super::filesystem::FileSystem;
use crate::options::{self, Signed};
use crate::session::{Done, Fail, Session};
use crate::units::Units;
use crate::world::World;

/// Which way an LV may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Up,
    Down,
    Any,
}

/// `lvextend`
pub fn extend(session: &mut Session<'_, '_>) -> Done {
    run(session, Way::Up)
}

/// `lvreduce`
pub fn reduce(session: &mut Session<'_, '_>) -> Done {
    run(session, Way::Down)
}

/// `lvresize`
pub fn resize(session: &mut Session<'_, '_>) -> Done {
    run(session, Way::Any)
}

fn run(session: &mut Session<'_, '_>, way: Way) -> Done {
    let operands = session.given.operands.clone();
    let given = &session.given;
    let is_sized = given.has_any(&["size", "extents", "poolmetadatasize", "usepolicies"]);
    let Some(operand) = operands.first().filter(|_| is_sized || operands.len() > 1) else {
        return Err(session.syntax());
    };
    if given.has("size") && given.has("extents") {
        return Err(session.usage("Please specify either size or extents (not both)."));
    }
    let (group, name) = super::one(session, operand)?;
    let (_locks, world) = session.begin(&[&group])?;
    let group = session.group(&world, &group)?;
    let missing = || Fail::failed(format!("Logical volume {name} not found in volume group {}.", group.name));
    let lv = group.lv(&name).ok_or_else(missing)?;
    let wants_fs = session.given.has("resizefs") && !session.is_test();
    let file_system = if wants_fs { Some(FileSystem::of(session, &world, group, lv)?) } else { None };
    let (lv, name) = match session.given.value("poolmetadatasize") {
        Some(_) => pool_metadata(group, lv)?,
        None => (lv, name),
    };
    let extents = sized(group, &name, lv);
    let Some(wish) = wish(session, &world, group, lv, extents)? else { return Ok(()) };
    let pvs: Vec<&str> = operands[1..].iter().map(String::as_str).collect();
    let choice = session.choice(group, &pvs)?;
    let is_less = match (way, wish.sign) {
        (Way::Up, Signed::Less) | (Way::Down, Signed::More) => {
            return Err(session.usage(format!("{} argument has the wrong sign.", session.command.name)));
        }
        (Way::Up, _) | (_, Signed::More) => false,
        (Way::Down, _) | (_, Signed::Less) => true,
        (Way::Any, Signed::To) => wish.extents(session, (group, lv), &choice)? < extents,
    };
    let next = if is_less {
        let asked = wish.extents(session, (group, lv), &choice)?;
        less(session, &world, group, (lv, &name), (wish.sign, asked), extents)?
    } else {
        let given = &session.given;
        let stripe_size =
            given.sectors("stripesize", 'k').map_or(128, |sectors| u32::try_from(sectors).unwrap_or(0));
        let stripes = given
            .number("stripes")
            .map(|stripes| (stripes as usize, if stripes > 1 { stripe_size } else { 0 }));
        let allocation = session.policy();
        let wish = Extend {
            name: &name,
            size: wish.amount,
            is_added: wish.sign == Signed::More,
            stripes,
            choice,
            allocation,
        };
        let grown = session.plan(|occasion| match grow(group, &wish, occasion) {
            Err(Refusal::LargestStore(_)) => Ok(group.clone()),
            grown => grown,
        });
        grown?
    };
    let new = next.lv(&name).map_or(0, |lv| sized(&next, &name, lv));
    let sectors = u64::from(new) * u64::from(group.extent_size);
    if let Some(file_system) = file_system.as_ref().filter(|_| is_less) {
        file_system.shrink(sectors)?;
    }
    session.commit(&world, Some(group), Some(&next))?;
    let size = |extents: u32| Units::usual().long(u64::from(extents) * u64::from(group.extent_size));
    let path = format!("{}/{name}", group.name);
    let (old_size, new_size) = (size(extents), size(new));
    let how = match new == extents {
        true => format!("unchanged from {old_size} ({extents} extents)"),
        false => format!("changed from {old_size} ({extents} extents) to {new_size} ({new} extents)"),
    };
    session.say(&format!("Size of logical volume {path} {how}."));
    if !is_less {
        super::thin::tell_promises(session, &next, &name);
    }
    session.say(&format!("Logical volume {path} successfully resized."));
    file_system.filter(|_| !is_less).map_or(Ok(()), |file_system| file_system.grow(sectors))
}

/// The extents that count as an LV's size.
fn sized(group: &VolumeGroup, _: &str, lv: &LogicalVolume) -> u32 {
    match lv.segments.first().map(|segment| &segment.kind) {
        Some(SegmentKind::ThinPool(pool)) => group.lv(&pool.data).map_or(0, LogicalVolume::extents),
        _ => lv.extents(),
    }
}

/// `--poolmetadatasize` is about the LV with the mappings.
fn pool_metadata<'g>(group: &'g VolumeGroup, lv: &LogicalVolume) -> Done<(&'g LogicalVolume, String)> {
    let pool = lv.segments.first().and_then(|segment| match &segment.kind {
        SegmentKind::ThinPool(pool) => Some(pool),
        _ => None,
    });
    let metadata = pool.and_then(|pool| group.lv(&pool.metadata));
    let metadata = metadata.ok_or_else(|| Fail::from(Refusal::NoPool(lv.name.clone())))?;
    Ok((metadata, metadata.name.clone()))
}

struct Wish {
    sign: Signed,
    amount: Amount,
}

impl Wish {
    /// The same in extents.
    fn extents(
        &self,
        session: &mut Session<'_, '_>,
        (group, lv): (&VolumeGroup, &LogicalVolume),
        choice: &Choice,
    ) -> Done<u32> {
        match self.amount {
            Amount::Extents(extents) => Ok(extents),
            Amount::Sectors(sectors) => {
                Ok(u32::try_from(sectors.div_ceil(group.extent_size.into())).unwrap_or(u32::MAX))
            }
            share => {
                let all = session.plan(|occasion| share.new_extents(group, choice, occasion))?;
                Ok(match lv.segments.first().map(|segment| &segment.kind) {
                    // A share is that of all images.
                    Some(SegmentKind::Raid(raid)) => (all / raid.legs.len().max(1) as u32).max(1),
                    _ => all,
                })
            }
        }
    }
}

/// What the options want; nothing where lvm.conf's limits are kept already.
fn wish(
    session: &mut Session<'_, '_>,
    world: &World,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    extents: u32,
) -> Done<Option<Wish>> {
    let given = &session.given;
    if let Some(size) = given.value("size").or(given.value("poolmetadatasize")) {
        let (sign, sectors) = options::size(size, 'm').map_err(Fail::failed)?;
        return Ok(Some(Wish { sign, amount: Amount::Sectors(sectors) }));
    }
    if let Some(text) = given.value("extents") {
        let asked = options::extents(text).map_err(|_| Fail::said(3))?;
        let of_extents = |extents: u32| {
            let count = (u64::from(extents) * u64::from(asked.number)).div_ceil(100);
            Amount::Extents(u32::try_from(count).unwrap_or(u32::MAX))
        };
        let origin =
            clvm_volume::snapshot::of_store(group, &lv.name).and_then(|snapshot| group.lv(&snapshot.origin));
        let amount = match asked.percent_of {
            None => Amount::Extents(asked.number),
            Some("FREE") => Amount::PercentFree(asked.number),
            Some("PVS") => Amount::PercentPvs(asked.number),
            Some("VG") => Amount::PercentGroup(asked.number),
            Some("ORIGIN") => of_extents(origin.map_or(0, LogicalVolume::extents)),
            Some(_) => of_extents(extents),
        };
        return Ok(Some(Wish { sign: asked.sign, amount }));
    }
    if !given.has("usepolicies") {
        // PVs alone: all that is free there.
        return Ok(Some(Wish { sign: Signed::More, amount: Amount::PercentPvs(100) }));
    }
    let is_pool = matches!(lv.segments.first().map(|segment| &segment.kind), Some(SegmentKind::ThinPool(_)));
    let kind = if is_pool { "thin_pool" } else { "snapshot" };
    let percent = |name: &str| -> Done<u32> {
        let set = session.conf.number(&format!("activation/{kind}_autoextend_{name}"))?;
        Ok(u32::try_from(set).unwrap_or(0))
    };
    let policy = Policy { threshold: percent("threshold")?, percent: percent("percent")? };
    let full = world.states.active(lv).and_then(|active| active.data).unwrap_or(0);
    Ok(policy.size(extents, full).map(|size| Wish { sign: Signed::To, amount: Amount::Extents(size) }))
}

fn less(
    session: &mut Session<'_, '_>,
    world: &World,
    group: &VolumeGroup,
    (lv, name): (&LogicalVolume, &str),
    (sign, asked): (Signed, u32),
    extents: u32,
) -> Done<VolumeGroup> {
    let path = format!("{}/{name}", group.name);
    let new = match sign {
        Signed::To => asked,
        _ if asked >= extents => {
            return Err(Fail::failed(format!("Unable to reduce {path} below 1 extent.")));
        }
        _ => extents - asked,
    };
    crate::change::check_kernel(world, group, lv)?;
    let active = world.states.active(lv);
    let used = active.and_then(|active| active.held_bytes).map(|bytes| bytes.div_ceil(SECTOR_BYTES));
    let next = shrink(group, name, new, used)?;
    // A file system that goes with it loses nothing.
    if active.is_some() && !session.given.has_any(&["force", "resizefs"]) {
        let size = Units::usual().long(u64::from(new) * u64::from(group.extent_size));
        session.warn(&format!(
            "WARNING: Reducing active logical volume to {size}.\nTHIS MAY DESTROY YOUR DATA (filesystem etc.)"
        ));
        if !session.is_sure(&format!("Do you really want to reduce {path}? [y/n]: ")) {
            return Err(Fail::failed(format!("Logical volume {path} NOT reduced.")));
        }
    }
    Ok(next)
}
