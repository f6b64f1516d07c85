//! `lvextend`, `lvreduce` and `lvresize`

use clvm_metadata::vg::{Segment, SegmentKind, SegmentType};
use clvm_metadata::{LogicalVolume, SECTOR_BYTES, VolumeGroup};
use clvm_volume::autoextend::AutoextendPolicy;
use clvm_volume::pv_selection::PvSelection;
use clvm_volume::resize::{ExtendLv, extend as grow, reduce as shrink};
use clvm_volume::{SizeSpec, VgChangeError};

use super::resize_fs::ResizableFs;
use crate::inventory::Inventory;
use crate::options::{self, ValueSign};
use crate::session::{CommandError, CommandResult, CommandSession};
use crate::units::Units;

/// The direction in which a command may resize an LV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResizeDirection {
    Up,
    Down,
    Any,
}

/// `lvextend`
pub fn extend(session: &mut CommandSession<'_, '_>) -> CommandResult {
    run(session, ResizeDirection::Up)
}

/// `lvreduce`
pub fn reduce(session: &mut CommandSession<'_, '_>) -> CommandResult {
    run(session, ResizeDirection::Down)
}

/// `lvresize`
pub fn resize(session: &mut CommandSession<'_, '_>) -> CommandResult {
    run(session, ResizeDirection::Any)
}

fn run(session: &mut CommandSession<'_, '_>, direction: ResizeDirection) -> CommandResult {
    let operands = session.args.operands.clone();
    let given = &session.args;
    let is_sized = given.has_any(&["size", "extents", "poolmetadatasize", "usepolicies"]);
    let Some(operand) = operands.first().filter(|_| is_sized || operands.len() > 1) else {
        return Err(session.syntax());
    };
    if given.has("size") && given.has("extents") {
        return Err(session.usage("Please specify either size or extents (not both)."));
    }
    let (group, name) = super::parse_lv_operand(session, operand)?;
    let (_locks, inventory) = session.lock_and_scan(&[&group])?;
    let group = session.group(&inventory, &group)?;
    let missing =
        || CommandError::failed(format!("Logical volume {name} not found in volume group {}.", group.name));
    let lv = group.lv(&name).ok_or_else(missing)?;
    check_layout(session, group, lv)?;
    let policy = FsPolicy::of(session, group, lv);
    let file_system = match policy {
        FsPolicy::Resize if !session.is_test() => Some(ResizableFs::of(session, &inventory, group, lv)?),
        _ => None,
    };
    let pvs: Vec<&str> = operands[1..].iter().map(String::as_str).collect();
    // The volumes to resize: the named one, its pool metadata, or both.
    let mut targets = Vec::new();
    if session.args.has_any(&["size", "extents"]) || !session.args.has("poolmetadatasize") {
        let Some(request) = requested_resize(session, &inventory, group, lv, sized(group, lv))? else {
            return Ok(());
        };
        targets.push((name, request));
    }
    if let Some(size) = session.args.value("poolmetadatasize") {
        let (sign, sectors) = options::size(size, 'm').map_err(|e| CommandError::failed(e.to_string()))?;
        targets.push((
            pool_metadata(group, lv)?.name.clone(),
            RequestedSize { sign, amount: SizeSpec::Sectors(sectors) },
        ));
    }
    let mut next = group.clone();
    for (name, request) in &targets {
        next = plan(session, &inventory, &next, (name, request), direction, &pvs)?;
    }
    let extents = |group: &VolumeGroup, name: &str| group.lv(name).map_or(0, |lv| sized(group, lv));
    let sectors = u64::from(extents(&next, &lv.name)) * u64::from(group.extent_size);
    let is_reduction = extents(&next, &lv.name) < sized(group, lv);
    if is_reduction {
        session.check_change(&inventory, Some(group), Some(&next))?;
        check_reduction(session, &inventory, group, lv, sectors, policy)?;
        file_system.iter().try_for_each(|file_system| file_system.shrink(sectors))?;
    }
    session.commit(&inventory, Some(group), Some(&next))?;
    let size = |extents: u32| Units::default_units().long(u64::from(extents) * u64::from(group.extent_size));
    for (name, _) in &targets {
        let (old, new) = (extents(group, name), extents(&next, name));
        let change = match new == old {
            true => format!("unchanged from {} ({old} extents)", size(old)),
            false => format!("changed from {} ({old} extents) to {} ({new} extents)", size(old), size(new)),
        };
        session.print_message(&format!("Size of logical volume {}/{name} {change}.", group.name));
    }
    let name = targets.first().map_or(&lv.name, |(name, _)| name);
    if !is_reduction {
        super::thin_messages::warn_overprovisioned(session, &next, name);
    }
    session.print_message(&format!("Logical volume {}/{name} successfully resized.", group.name));
    file_system.filter(|_| !is_reduction).map_or(Ok(()), |file_system| file_system.grow(sectors))
}

/// What happens to the file system on the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FsPolicy {
    /// A reduction must not truncate the file system.
    CheckSize,
    /// The file system is resized with the volume.
    Resize,
    /// The user has waived the check.
    Ignore,
    /// The size of this volume is not the size of a file system.
    NotApplicable,
}

impl FsPolicy {
    fn of(session: &mut CommandSession<'_, '_>, group: &VolumeGroup, lv: &LogicalVolume) -> FsPolicy {
        let policy = match (session.args.value("fs"), session.args.has("resizefs")) {
            (Some("resize" | "resize_fsadm"), _) | (_, true) => FsPolicy::Resize,
            (Some("ignore"), _) => FsPolicy::Ignore,
            _ => FsPolicy::CheckSize,
        };
        let is_store = clvm_volume::snapshot::snapshot_of_cow_store(group, &lv.name).is_some();
        let kind = if is_store { "snapshot" } else { lv.segments.first().map_or("", Segment::type_name) };
        if SegmentType::by_name(kind).resizes_file_system {
            return policy;
        }
        if policy == FsPolicy::Resize {
            session.print_message(&format!("Ignoring fs resizing options for LV type {kind}."));
        }
        FsPolicy::NotApplicable
    }
}

/// The volume whose segments grow: for a pool, its data volume.
fn extended<'g>(group: &'g VolumeGroup, lv: &'g LogicalVolume) -> &'g LogicalVolume {
    match lv.segments.first().map(|segment| &segment.kind) {
        Some(SegmentKind::ThinPool(pool)) => group.lv(&pool.data).unwrap_or(lv),
        _ => lv,
    }
}

/// `--type` and `--mirrors` must describe the volume as it is, because new extents get the existing layout.
fn check_layout(session: &CommandSession<'_, '_>, group: &VolumeGroup, lv: &LogicalVolume) -> CommandResult {
    let (path, extended) = (format!("{}/{}", group.name, lv.name), extended(group, lv));
    let has_type = |lv: &LogicalVolume, wanted: &str| {
        lv.segments.last().is_some_and(|segment| {
            [segment.type_name(), crate::inventory::type_name(segment)].contains(&wanted)
        })
    };
    if let Some(wanted) =
        session.args.value("type").filter(|wanted| !has_type(lv, wanted) && !has_type(extended, wanted))
    {
        return Err(CommandError::failed(format!(
            "Cannot extend {path} with segment type {wanted}: the volume has a different type."
        )));
    }
    let mirrors = clvm_volume::convert::images(group, &extended.name).len().saturating_sub(1);
    if session.args.value("mirrors").is_some_and(|wanted| wanted != mirrors.to_string()) {
        return Err(CommandError::failed(format!(
            "Cannot vary number of mirrors in LV {path} while resizing it. Use lvconvert -m."
        )));
    }
    Ok(())
}

/// Plans the new size of one volume.
fn plan(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    (name, request): (&str, &RequestedSize),
    direction: ResizeDirection,
    pvs: &[&str],
) -> CommandResult<VolumeGroup> {
    let lv = crate::operands::lv(group, name)?;
    let (extents, choice) = (sized(group, lv), session.choice(group, pvs)?);
    let is_reduction = match (direction, request.sign) {
        (ResizeDirection::Up, ValueSign::Less) | (ResizeDirection::Down, ValueSign::More) => {
            return Err(session.usage(format!("{} argument has the wrong sign.", session.command.name)));
        }
        (ResizeDirection::Up, _) | (_, ValueSign::More) => false,
        (ResizeDirection::Down, _) | (_, ValueSign::Less) => true,
        (ResizeDirection::Any, ValueSign::To) => request.extents(session, (group, lv), &choice)? < extents,
    };
    if is_reduction {
        if !pvs.is_empty() {
            session.warn("WARNING: Ignoring PVs on command line when reducing.");
        }
        let requested = request.extents(session, (group, lv), &choice)?;
        return less(inventory, group, lv, (request.sign, requested), extents);
    }
    // If both sizes are given, --stripes applies only to the pool's data.
    let is_second = session.args.has("poolmetadatasize")
        && session.args.has_any(&["size", "extents"])
        && name.ends_with("_tmeta");
    let stripes = stripes(session, extended(group, lv)).filter(|_| !is_second);
    let request = ExtendLv {
        name,
        size: request.amount,
        is_added: request.sign == ValueSign::More,
        stripes,
        choice,
        allocation: session.policy(),
    };
    session.plan(|context| match grow(group, &request, context) {
        Err(VgChangeError::LargestStore(_)) => Ok(group.clone()),
        grown => grown,
    })
}

/// `--stripes` and `--stripesize`. Without either, the last segment is continued.
fn stripes(session: &CommandSession<'_, '_>, lv: &LogicalVolume) -> Option<(usize, u32)> {
    let size = session.args.sectors("stripesize", 'k').map(|sectors| u32::try_from(sectors).unwrap_or(0));
    let existing = size.and(lv.segments.last()).map(|segment| segment.areas().len());
    let count = session.args.number("stripes").map(|count| count as usize).or(existing)?;
    Some((count, if count > 1 { size.unwrap_or(128) } else { 0 }))
}

/// Checks that reducing `lv` to `sectors` loses nothing, or that the user accepts the loss.
fn check_reduction(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    sectors: u64,
    policy: FsPolicy,
) -> CommandResult {
    if policy == FsPolicy::CheckSize {
        super::check_size::check_contents_fit(inventory, group, lv, sectors * SECTOR_BYTES)?;
    }
    if inventory.states.active(lv).is_none() || policy == FsPolicy::Resize || session.args.has("force") {
        return Ok(());
    }
    let (path, size) = (format!("{}/{}", group.name, lv.name), Units::default_units().long(sectors));
    session.warn(&format!(
        "WARNING: Reducing active logical volume to {size}.\nTHIS MAY DESTROY YOUR DATA (filesystem etc.)"
    ));
    if session.confirm(&format!("Do you really want to reduce {path}? [y/n]: ")) {
        return Ok(());
    }
    Err(CommandError::failed(format!("Logical volume {path} NOT reduced.")))
}

/// Returns the size of an LV in extents. For a pool, this is the size of its data.
fn sized(group: &VolumeGroup, lv: &LogicalVolume) -> u32 {
    extended(group, lv).extents()
}

/// Returns the pool's metadata LV, which `--poolmetadatasize` resizes.
fn pool_metadata<'g>(group: &'g VolumeGroup, lv: &LogicalVolume) -> CommandResult<&'g LogicalVolume> {
    let pool = lv.segments.first().and_then(|segment| match &segment.kind {
        SegmentKind::ThinPool(pool) => Some(pool),
        _ => None,
    });
    let metadata = pool.and_then(|pool| group.lv(&pool.metadata));
    metadata.ok_or_else(|| VgChangeError::NoPool(lv.name.clone()).into())
}

/// Rounds `amount / per_extent` so that the volume does not end up smaller than requested.
fn round_to_extents(sign: ValueSign, amount: u64, per_extent: u64) -> u32 {
    let count = if sign == ValueSign::Less { amount / per_extent } else { amount.div_ceil(per_extent) };
    u32::try_from(count).unwrap_or(u32::MAX)
}

struct RequestedSize {
    sign: ValueSign,
    amount: SizeSpec,
}

impl RequestedSize {
    /// Converts the requested amount to extents.
    fn extents(
        &self,
        session: &mut CommandSession<'_, '_>,
        (group, lv): (&VolumeGroup, &LogicalVolume),
        choice: &PvSelection,
    ) -> CommandResult<u32> {
        match self.amount {
            SizeSpec::Extents(extents) => Ok(extents),
            SizeSpec::Sectors(sectors) => Ok(round_to_extents(self.sign, sectors, group.extent_size.into())),
            share => {
                let all = session.plan(|context| share.new_extents(group, choice, context))?;
                Ok(match lv.segments.first().map(|segment| &segment.kind) {
                    // A percentage covers all images together.
                    Some(SegmentKind::Raid(raid)) => (all / raid.legs.len().max(1) as u32).max(1),
                    _ => all,
                })
            }
        }
    }
}

/// Returns the requested size change, or `None` if `--usepolicies` finds the usage within lvm.conf's threshold.
fn requested_resize(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    extents: u32,
) -> CommandResult<Option<RequestedSize>> {
    let given = &session.args;
    if let Some(size) = given.value("size") {
        let (sign, sectors) = options::size(size, 'm').map_err(|e| CommandError::failed(e.to_string()))?;
        return Ok(Some(RequestedSize { sign, amount: SizeSpec::Sectors(sectors) }));
    }
    if let Some(text) = given.value("extents") {
        let requested = options::extents(text).map_err(|_| CommandError::already_reported(3))?;
        let of_extents = |extents: u32| {
            SizeSpec::Extents(round_to_extents(
                requested.sign,
                u64::from(extents) * u64::from(requested.number),
                100,
            ))
        };
        let origin = clvm_volume::snapshot::snapshot_of_cow_store(group, &lv.name)
            .and_then(|snapshot| group.lv(&snapshot.origin));
        let amount = match requested.percent_of {
            None => SizeSpec::Extents(requested.number),
            Some("FREE") => SizeSpec::PercentFree(requested.number),
            Some("PVS") => SizeSpec::PercentPvs(requested.number),
            Some("VG") => SizeSpec::PercentGroup(requested.number),
            Some("ORIGIN") => of_extents(origin.map_or(0, LogicalVolume::extents)),
            Some(_) => of_extents(extents),
        };
        return Ok(Some(RequestedSize { sign: requested.sign, amount }));
    }
    if !given.has("usepolicies") {
        // With only PVs given, use all of their free space.
        return Ok(Some(RequestedSize { sign: ValueSign::More, amount: SizeSpec::PercentPvs(100) }));
    }
    let is_pool = matches!(lv.segments.first().map(|segment| &segment.kind), Some(SegmentKind::ThinPool(_)));
    let kind = if is_pool { "thin_pool" } else { "snapshot" };
    let percent = |name: &str| -> CommandResult<u32> {
        let set = session.conf.number(&format!("activation/{kind}_autoextend_{name}"))?;
        Ok(u32::try_from(set).unwrap_or(0))
    };
    let policy = AutoextendPolicy { threshold: percent("threshold")?, percent: percent("percent")? };
    let full = inventory.states.active(lv).and_then(|active| active.data).unwrap_or(0);
    Ok(policy
        .size(extents, full)
        .map(|size| RequestedSize { sign: ValueSign::To, amount: SizeSpec::Extents(size) }))
}

fn less(
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    (sign, requested): (ValueSign, u32),
    extents: u32,
) -> CommandResult<VolumeGroup> {
    let path = format!("{}/{}", group.name, lv.name);
    let new = match sign {
        ValueSign::To => requested,
        _ if requested >= extents => {
            return Err(CommandError::failed(format!("Unable to reduce {path} below 1 extent.")));
        }
        _ => extents - requested,
    };
    crate::vg_commit::check_dm_extents_kept(inventory, group, lv)?;
    let active = inventory.states.active(lv);
    let used = active.and_then(|active| active.used_bytes).map(|bytes| bytes.div_ceil(SECTOR_BYTES));
    Ok(shrink(group, &lv.name, new, used)?)
}
