//! `lvextend`, `lvreduce` and `lvresize`

use clvm_formats::metadata::vg::{Segment, SegmentKind, SegmentType};
use clvm_formats::metadata::{LogicalVolume, SECTOR_BYTES, VolumeGroup};
use clvm_formats::volume::autoextend::AutoextendPolicy;
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::remove::SPARE_LV_NAME;
use clvm_formats::volume::resize::{ExtendLv, appendable_kind, extend_with_type, reduce as shrink};
use clvm_formats::volume::{SizeSpec, VgChangeError};

use super::resize_fs::ResizableFs;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::options::{self, ValueSign};
use crate::session::CommandSession;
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
    let args = &session.args;
    let has_size = args.has_any(&["size", "extents", "poolmetadatasize", "usepolicies"]);
    let Some(operand) = operands.first().filter(|_| has_size || operands.len() > 1) else {
        return Err(session.syntax_error());
    };
    if args.has("size") && args.has("extents") {
        return Err(session.usage_error("Please specify either size or extents but not both."));
    }

    let (group, name) = super::parse_lv_operand(session, operand)?;
    let (_locks, inventory) = session.lock_and_scan(&[&group])?;
    let group = session.find_vg(&inventory, &group)?;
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
    let targets = resize_targets(session, &inventory, group, lv)?;
    if targets.is_empty() {
        return Ok(());
    }

    let mut next = group.clone();
    for (name, request) in &targets {
        next = plan_resize(session, &inventory, &next, (name, request), direction, &pvs)?;
    }

    if targets.iter().any(|(name, _)| name.ends_with("_tmeta")) && next.lv(SPARE_LV_NAME).is_some() {
        let choice = session.pv_selection(group, &pvs)?;
        next = super::pool::with_spare(session, &next, &choice);
    }

    let extents = |group: &VolumeGroup, name: &str| group.lv(name).map_or(0, |lv| data_extents(group, lv));
    let sectors = u64::from(extents(&next, &lv.name)) * u64::from(group.extent_size);
    let is_reduction = extents(&next, &lv.name) < data_extents(group, lv);
    if is_reduction {
        session.check_change(&inventory, Some(group), Some(&next))?;
        check_reduction(session, &inventory, group, lv, sectors, policy)?;
        file_system.iter().try_for_each(|file_system| file_system.shrink(sectors))?;
    }

    session.commit(&inventory, Some(group), Some(&next))?;
    let size = |extents: u32| Units::default_units().long(u64::from(extents) * u64::from(group.extent_size));

    for (name, _) in &targets {
        let old = extents(group, name);
        let new = extents(&next, name);
        let change = match new == old {
            true => format!("unchanged from {} ({old} extents)", size(old)),
            false => format!("changed from {} ({old} extents) to {} ({new} extents)", size(old), size(new)),
        };

        session.print_message(&format!("Size of logical volume {}/{name} {change}.", group.name));
    }

    let name = targets.first().map_or(&lv.name, |(name, _)| name);
    if !is_reduction {
        super::thin_notices::warn_overprovisioned(session, &next, name);
    }

    session.print_message(&format!("Logical volume {}/{name} successfully resized.", group.name));
    file_system.filter(|_| !is_reduction).map_or(Ok(()), |file_system| file_system.grow(sectors))
}

/// Returns the volumes to resize: the named one, its pool metadata, or both. Returns none if `--usepolicies` finds nothing to do.
fn resize_targets(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
) -> CommandResult<Vec<(String, RequestedSize)>> {
    let mut targets = Vec::new();
    if session.args.has_any(&["size", "extents"]) || !session.args.has("poolmetadatasize") {
        let Some(request) = requested_resize(session, inventory, group, lv, data_extents(group, lv))? else {
            return Ok(targets);
        };
        targets.push((lv.name.clone(), request));
    }

    if let Some(size) = session.args.value("poolmetadatasize") {
        let (sign, sectors) = options::size(size, 'm').map_err(|e| CommandError::failed(e.to_string()))?;
        targets.push((
            pool_metadata(group, lv)?.name.clone(),
            RequestedSize { sign, amount: SizeSpec::Sectors(sectors) },
        ));
    }

    if matches!(&targets[..], [(one, _), (other, _)] if one == other) {
        return Err(session.usage_error("Please specify only one size for a pool's metadata volume."));
    }

    Ok(targets)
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
    /// The volume's size is unrelated to the size of any file system, as with a snapshot or a pool.
    NotApplicable,
}

impl FsPolicy {
    fn of(session: &mut CommandSession<'_, '_>, group: &VolumeGroup, lv: &LogicalVolume) -> FsPolicy {
        let policy = match (session.args.value("fs"), session.args.has("resizefs")) {
            (Some("resize" | "resize_fsadm"), _) | (_, true) => FsPolicy::Resize,
            (Some("ignore"), _) => FsPolicy::Ignore,
            _ => FsPolicy::CheckSize,
        };

        let is_store = clvm_formats::volume::snapshot::snapshot_of_cow_store(group, &lv.name).is_some();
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

/// Returns the LV whose segments a resize changes: the data LV of a pool, or otherwise `lv` itself.
fn data_lv<'g>(group: &'g VolumeGroup, lv: &'g LogicalVolume) -> &'g LogicalVolume {
    lv.thin_pool().and_then(|pool| group.lv(&pool.data)).unwrap_or(lv)
}

/// Checks that `--type` and `--mirrors` match the volume, because new extents get the existing layout.
fn check_layout(session: &CommandSession<'_, '_>, group: &VolumeGroup, lv: &LogicalVolume) -> CommandResult {
    let path = format!("{}/{}", group.name, lv.name);
    let data = data_lv(group, lv);
    let has_type = |lv: &LogicalVolume, requested: &str| {
        lv.segments.last().is_some_and(|segment| {
            [segment.type_name(), crate::inventory::type_name(segment)].contains(&requested)
        })
    };

    if let Some(requested) = session.args.value("type").filter(|requested| {
        !has_type(lv, requested) && !has_type(data, requested) && appendable_kind(lv, requested).is_none()
    }) {
        return Err(CommandError::failed(format!(
            "Cannot extend {path} with segment type {requested}: the volume has a different type."
        )));
    }

    let mirrors = match data.kind() {
        Some(SegmentKind::Raid(raid)) => (raid.legs.len() / raid.stripes()).saturating_sub(1),
        Some(SegmentKind::Mirror(mirror)) => mirror.images.len().saturating_sub(1),
        _ => 0,
    };
    if session.args.value("mirrors").is_some_and(|requested| requested != mirrors.to_string()) {
        return Err(CommandError::failed(format!(
            "Cannot vary number of mirrors in LV {path} while resizing it. Use lvconvert -m."
        )));
    }

    Ok(())
}

/// Plans the new size of one volume.
fn plan_resize(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    (name, request): (&str, &RequestedSize),
    direction: ResizeDirection,
    pvs: &[&str],
) -> CommandResult<VolumeGroup> {
    let lv = crate::operands::find_lv(group, name)?;
    let extents = data_extents(group, lv);
    let choice = session.pv_selection(group, pvs)?;

    let is_reduction = match (direction, request.sign) {
        (ResizeDirection::Up, ValueSign::Minus) | (ResizeDirection::Down, ValueSign::Plus) => {
            return Err(session.usage_error(format!("{} argument has the wrong sign.", session.command.name)));
        }
        (ResizeDirection::Up, _) | (_, ValueSign::Plus) => false,
        (ResizeDirection::Down, _) | (_, ValueSign::Minus) => true,
        (ResizeDirection::Any, ValueSign::Absolute) => {
            request.extents(session, (group, lv), &choice)? < extents
        }
    };

    if is_reduction {
        if !pvs.is_empty() {
            session.warn("WARNING: Ignoring PVs on command line when reducing.");
        }

        let requested = request.extents(session, (group, lv), &choice)?;
        return plan_reduction(inventory, group, lv, (request.sign, requested), extents);
    }

    // If both sizes are given, --stripes applies only to the pool's data.
    let keeps_own_layout = session.args.has("poolmetadatasize")
        && session.args.has_any(&["size", "extents"])
        && name.ends_with("_tmeta");
    let stripes = stripe_options(session, data_lv(group, lv)).filter(|_| !keeps_own_layout);

    let request = ExtendLv {
        name,
        size: request.amount,
        is_added: request.sign == ValueSign::Plus,
        stripes,
        choice,
        allocation: session.allocation_policy(),
    };

    let segment_type = session.args.value("type").map(str::to_owned);
    session.plan(|context| match extend_with_type(group, &request, segment_type.as_deref(), context) {
        Err(VgChangeError::LargestStore(_)) => Ok(group.clone()),
        grown => grown,
    })
}

/// Returns the stripe count and size from `--stripes` and `--stripesize`. Without either option, returns `None`, and the new
/// extents get the layout of the last segment.
fn stripe_options(session: &CommandSession<'_, '_>, lv: &LogicalVolume) -> Option<(usize, u32)> {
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

    let path = format!("{}/{}", group.name, lv.name);
    let size = Units::default_units().long(sectors);
    session.warn(&format!(
        "WARNING: Reducing active logical volume to {size}.\nTHIS MAY DESTROY YOUR DATA (filesystem etc.)"
    ));

    if session.confirm(&format!("Do you really want to reduce {path}? [y/n]: ")) {
        return Ok(());
    }

    Err(CommandError::failed(format!("Logical volume {path} NOT reduced.")))
}

/// Returns the size of an LV in extents. For a pool, this is the size of its data.
fn data_extents(group: &VolumeGroup, lv: &LogicalVolume) -> u32 {
    data_lv(group, lv).extents()
}

/// Returns the metadata LV that `--poolmetadatasize` resizes. `lv` is the pool or that LV.
fn pool_metadata<'g>(group: &'g VolumeGroup, lv: &LogicalVolume) -> CommandResult<&'g LogicalVolume> {
    let pool = group
        .lvs
        .iter()
        .find_map(|other| other.thin_pool().filter(|pool| other.name == lv.name || pool.metadata == lv.name));

    let metadata = pool.and_then(|pool| group.lv(&pool.metadata));
    metadata.ok_or_else(|| VgChangeError::NoPool(lv.name.clone()).into())
}

/// Rounds `amount / per_extent` so that the volume does not end up smaller than requested.
fn round_to_extents(sign: ValueSign, amount: u64, per_extent: u64) -> u32 {
    let count = if sign == ValueSign::Minus { amount / per_extent } else { amount.div_ceil(per_extent) };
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
            percentage => {
                let all = session.plan(|context| percentage.new_extents(group, choice, context))?;
                Ok(match lv.kind() {
                    // A percentage covers all images together.
                    Some(SegmentKind::Raid(raid)) => {
                        (all / (raid.legs.len() / raid.stripes()).max(1) as u32).max(1)
                    }
                    Some(SegmentKind::Mirror(mirror)) => (all / mirror.images.len().max(1) as u32).max(1),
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
    let args = &session.args;
    if let Some(size) = args.value("size") {
        let (sign, sectors) = options::size(size, 'm').map_err(|e| CommandError::failed(e.to_string()))?;
        return Ok(Some(RequestedSize { sign, amount: SizeSpec::Sectors(sectors) }));
    }

    if let Some(text) = args.value("extents") {
        let requested = options::extents(text).map_err(|_| CommandError::already_reported(3))?;
        let of_extents = |extents: u32| {
            SizeSpec::Extents(round_to_extents(
                requested.sign,
                u64::from(extents) * u64::from(requested.number),
                100,
            ))
        };

        let origin = clvm_formats::volume::snapshot::snapshot_of_cow_store(group, &lv.name)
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

    if !args.has("usepolicies") {
        // With only PVs given, use all of their free space.
        return Ok(Some(RequestedSize { sign: ValueSign::Plus, amount: SizeSpec::PercentPvs(100) }));
    }

    let is_pool = lv.thin_pool().is_some();
    let kind = if is_pool { "thin_pool" } else { "snapshot" };
    let conf = if is_pool { session.conf.for_volume(group, Some(lv))? } else { session.conf.clone() };

    let percent = |name: &str| -> CommandResult<u32> {
        let value = conf.number(&format!("activation/{kind}_autoextend_{name}"))?;
        Ok(u32::try_from(value).unwrap_or(0))
    };

    let policy = AutoextendPolicy { threshold: percent("threshold")?, percent: percent("percent")? };
    let used_percent = inventory.states.active(lv).and_then(|active| active.data).unwrap_or(0);
    Ok(policy
        .size(extents, used_percent)
        .map(|size| RequestedSize { sign: ValueSign::Absolute, amount: SizeSpec::Extents(size) }))
}

fn plan_reduction(
    inventory: &Inventory,
    group: &VolumeGroup,
    lv: &LogicalVolume,
    (sign, requested): (ValueSign, u32),
    extents: u32,
) -> CommandResult<VolumeGroup> {
    let path = format!("{}/{}", group.name, lv.name);
    let new = match sign {
        ValueSign::Absolute => requested,
        _ if requested >= extents => {
            return Err(CommandError::failed(format!("Unable to reduce {path} below 1 extent.")));
        }
        _ => extents - requested,
    };

    crate::vg_commit::check_not_active_in_dm(inventory, group, lv)?;
    let active = inventory.states.active(lv);
    let used = active.and_then(|active| active.used_bytes).map(|bytes| bytes.div_ceil(SECTOR_BYTES));
    Ok(shrink(group, &lv.name, new, used)?)
}
