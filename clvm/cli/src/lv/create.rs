//! `lvcreate`

use clvm_api::store::volume_lists::{AUTO_ACTIVATION_LIST, VolumeList};
use clvm_formats::metadata::vg::{Flags, SegmentKind, SegmentType};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::create::{CreateLv, ERROR_SEGMENT_TYPE, LvLayout, ZERO_SEGMENT_TYPE, create};
use clvm_formats::volume::snapshot::{self, CreateSnapshot, create_snapshot};
use clvm_formats::volume::thin::{
    CreatePool, CreateThin, PoolLayout, ThinSource, create_pool_with, create_thin,
};
use clvm_formats::volume::{SizeSpec, VgChangeError, display_size, external_origin};

use super::external_origin::{check_new_origin, is_outside_pool};
use super::layout_options::{chunk_size_or, parse_read_ahead, stripe_options, with_policy};
use super::pool::PoolSettings;
use super::wipe::{WipeOptions, wipe};
use crate::activate;
use crate::activation_options::ActivateArg;
use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::operands::split;
use crate::options::{self, VolumeKind};
use crate::session::CommandSession;

/// The segment types that lvm2 knows. Any other `--type` is a usage error.
const LVM2_SEGMENT_TYPES: [&str; 37] = [
    "linear",
    "striped",
    "zero",
    "error",
    "snapshot",
    "raid1",
    "thin-pool",
    "thin",
    "mirror",
    "raid0",
    "raid0_meta",
    "raid10",
    "raid10_near",
    "raid4",
    "raid5",
    "raid5_n",
    "raid5_la",
    "raid5_ls",
    "raid5_ra",
    "raid5_rs",
    "raid6",
    "raid6_n_6",
    "raid6_nc",
    "raid6_nr",
    "raid6_zr",
    "raid6_ls_6",
    "raid6_rs_6",
    "raid6_la_6",
    "raid6_ra_6",
    "cache-pool",
    "cache",
    "vdo",
    "vdo-pool",
    "writecache",
    "integrity",
    "raid",
    "free",
];

/// The volume to create, as specified on the command line.
struct LvCreateArgs {
    kind: VolumeKind,
    group: String,
    /// If `None`, the name is `lvol` followed by a number.
    name: Option<String>,
    /// The origin, for a snapshot.
    origin: Option<String>,
    /// The pool, for a thin volume.
    pool: Option<String>,
    /// The origin is outside the pool.
    has_external_origin: bool,
    /// The PVs to allocate from.
    pvs: Vec<String>,
}

/// `lvcreate`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let mut request = parse_create_args(session)?;
    check_args(session, &request)?;

    let (_locks, inventory) = session.lock_and_scan(&[&request.group])?;
    let group = session.find_vg(&inventory, &request.group)?;

    if request.kind == VolumeKind::ThinSnapshot {
        let pool = pool_of_origin(session, group, &request)?;
        if let Some(origin) = request.origin.as_deref().filter(|origin| is_outside_pool(group, origin, &pool))
        {
            check_new_origin(session, &inventory, group, origin)?;
            request.has_external_origin = true;
        }

        request.pool = Some(pool);
    }

    let is_skipped = has_activation_skip(session, &request);
    let ignores_skip = session.args.has("ignoreactivationskip");
    let is_active = ActivateArg::of(session) != Some(ActivateArg::Inactive) && (!is_skipped || ignores_skip);
    if is_active {
        activate::check_daemon_available(&inventory, &format!("a new volume in VG {}", group.name))?;
    }

    let next = match request.kind {
        VolumeKind::PoolAndThin => new_pool(session, group, request.pool.as_deref(), &request)?,
        VolumeKind::Thin | VolumeKind::ThinSnapshot => {
            super::pool_state::without_processed_messages(&inventory, group, request.pool.as_deref())?
        }
        _ => group.clone(),
    };

    let next = vg_with_new_lv(session, &next, &request)?;
    let name = created_lv_name(group, &next, &request);
    super::pool_state::check_device_id_unused(&inventory, &next, &name)?;

    let next = with_options(session, next, &name, is_skipped)?;
    let is_active = is_active
        && (ActivateArg::of(session) != Some(ActivateArg::Automatic)
            || is_autoactivated(session, &next, &name));

    let can_be_zeroed = matches!(
        request.kind,
        VolumeKind::Linear | VolumeKind::Raid1 | VolumeKind::Raid10 | VolumeKind::Mirror
    );

    let is_read_only =
        next.lv(&name).is_some_and(|lv| VolumeList::read_only(&session.conf).admits(&next, lv));
    let to_wipe = if can_be_zeroed {
        wipe_options(session, is_active && !is_read_only)?
    } else {
        WipeOptions::default()
    };

    let has_device = is_active && !matches!(inventory.states.daemon, DaemonState::NotQueried);
    let is_new = |lv: &&LogicalVolume| group.lv(&lv.name).is_none();
    for lv in next.lvs.iter().filter(is_new) {
        super::thin_notices::print_max_pool_size(session, &next, &lv.name);
    }

    session.commit(&inventory, Some(group), Some(&next))?;
    if has_device && !session.is_test() {
        let inventory = session.rescan(inventory);
        activate_and_wipe(session, &inventory, &request.group, &name, to_wipe)?;
    } else {
        super::pool_state::snapshot_in_inactive_pool(session, &inventory, &next, &name);
    }

    if can_be_zeroed && !(has_device && to_wipe.zero_start) && !session.is_test() {
        session.warn(&format!("WARNING: Logical volume {}/{name} not zeroed.", request.group));
    }

    super::thin_notices::warn_overprovisioned(session, &next, &name);
    session.print_message(&format!("Logical volume \"{name}\" created."));
    Ok(())
}

/// Returns the pool in which a snapshot without a size is created: the named one, or else the origin's.
fn pool_of_origin(
    session: &CommandSession<'_, '_>,
    group: &VolumeGroup,
    request: &LvCreateArgs,
) -> CommandResult<String> {
    let origin = request
        .origin
        .as_deref()
        .ok_or_else(|| session.usage_error("Please specify an origin volume, or a size."))?;
    match (&request.pool, crate::operands::find_lv(group, origin)?.kind()) {
        (Some(pool), _) => Ok(pool.clone()),
        (None, Some(SegmentKind::Thin(thin))) => Ok(thin.pool.clone()),
        _ => Err(session.usage_error("Please specify either size or extents with snapshots.")),
    }
}

/// Whether `-aay` activates the new volume.
fn is_autoactivated(session: &CommandSession<'_, '_>, group: &VolumeGroup, name: &str) -> bool {
    let is_enabled = |flags: &Flags| !flags.has(&Flags::NOAUTOACTIVATE);
    let list = VolumeList::of(&session.conf, AUTO_ACTIVATION_LIST);
    group.lv(name).is_some_and(|lv| {
        clvm_api::store::autoactivation::is_enabled(group) && is_enabled(&lv.flags) && list.admits(group, lv)
    })
}

/// Returns what to wipe on the new volume. Only an active, writable volume can be wiped. For any other volume, the default wipe is
/// skipped, and an explicit request to wipe is an error.
fn wipe_options(session: &CommandSession<'_, '_>, is_active: bool) -> CommandResult<WipeOptions> {
    let args = &session.args;
    let zero = args.yes_no_value("zero");
    let signatures = args.yes_no_value("wipesignatures");

    if is_active && args.value("permission") != Some("r") {
        let zero_start = zero != Some(false);
        let default = zero_start && session.conf.is_on("allocation/wipe_signatures_when_zeroing_new_lvs");
        return Ok(WipeOptions { zero_start, signatures: signatures.unwrap_or(default) });
    }

    if zero == Some(true) || signatures == Some(true) {
        return Err(session.usage_error("Cannot zero or wipe a logical volume that is read-only or not activated. Use -Zn -Wn, or run lvchange afterwards."));
    }

    Ok(WipeOptions::default())
}

/// Activates a new volume and wipes its start. Removes the volume again if either step fails.
pub fn activate_and_wipe(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &str,
    name: &str,
    to_wipe: WipeOptions,
) -> CommandResult {
    let group = session.find_vg(inventory, group)?;
    let names = [name.to_owned()];
    let result = activate::apply_activate_arg(session, inventory, group, &names, ActivateArg::Active);
    let result = result.and_then(|()| wipe(session, inventory, group, name, to_wipe));
    let Err(error) = result else { return Ok(()) };
    let error = session.print_failure(error);

    let rollback = activate::deactivate(session, inventory, group, &names)
        .and_then(|()| Ok(clvm_formats::volume::remove::remove(group, name)?))
        .and_then(|next| session.commit(inventory, Some(group), Some(&next)));
    if let Err(undo_error) = rollback {
        session.print_failure(undo_error);
        session.warn(&format!(
            "WARNING: Logical volume {}/{name} was created, but could not be removed after the failure.",
            group.name
        ));
    }

    Err(error)
}

fn parse_create_args(session: &mut CommandSession<'_, '_>) -> CommandResult<LvCreateArgs> {
    let args = &session.args;
    let operands = args.operands.clone();
    let has_size = args.has_any(&["size", "extents"]);

    let Some(kind) = VolumeKind::of(args) else {
        let kind = args.value("type").unwrap_or_default().to_owned();
        if LVM2_SEGMENT_TYPES.contains(&kind.as_str()) {
            return Err(CommandError::failed(format!(
                "Cannot create volumes of type {kind}. The supported types are {}.",
                SegmentType::creatable_names().collect::<Vec<_>>().join(", ")
            )));
        }

        let reason = format!("WARNING: Unrecognised segment type {kind}");
        return Err(session.bad_argument("type", &kind, Some(&reason)));
    };

    let is_size_known = has_size || args.has("virtualsize") || kind == VolumeKind::ThinSnapshot;
    let name = args.value("name").map(str::to_owned);
    let named = name.as_deref().map(split).transpose()?;

    // The VG may be given as a prefix of the name or of the pool.
    let others = [name.as_deref(), args.value("thinpool")];
    let with_group = others.into_iter().flatten().find(|other| other.contains('/')).map(str::to_owned);
    let first = operands.first().cloned().or(with_group).ok_or_else(|| session.syntax_error())?;
    if !is_size_known {
        return Err(session.syntax_error());
    }

    let (group, lv) = split(&first)?;

    // `-n VG/LV` names both the VG and the LV.
    let lv = lv.filter(|_| !operands.is_empty());
    let name = match named {
        Some((other, Some(_))) if other != group => {
            let message = format!("Inconsistent volume group names given: \"{other}\" and \"{group}\"");
            return Err(session.usage_error(message));
        }
        Some((_, Some(name)) | (name, None)) => Some(name),
        None => None,
    };

    let pool = match session.args.value("thinpool").map(split).transpose()? {
        Some((other, Some(_))) if other != group => {
            return Err(session
                .usage_error(format!("Inconsistent volume group names given: \"{other}\" and \"{group}\"")));
        }
        Some((_, Some(pool)) | (pool, None)) => Some(pool),
        None => None,
    };

    let single_pool_name =
        |names: &[&Option<String>]| {
            let mut names = names.iter().copied().flatten();
            let first = names.next();
            match first.zip(names.find(|name| Some(*name) != first)) {
                Some((one, other)) => Err(session
                    .usage_error(format!("Different thin pool names given: \"{one}\" and \"{other}\""))),
                None => Ok(first.cloned()),
            }
        };

    let mut request = LvCreateArgs {
        kind,
        group,
        name,
        origin: None,
        pool,
        has_external_origin: false,
        pvs: operands.into_iter().skip(1).collect(),
    };

    match kind {
        VolumeKind::Snapshot | VolumeKind::ThinSnapshot => request.origin = lv,
        VolumeKind::Thin | VolumeKind::PoolAndThin => request.pool = single_pool_name(&[&lv, &request.pool])?,
        VolumeKind::Pool => request.name = single_pool_name(&[&lv, &request.pool, &request.name])?,
        _ if lv.is_some() => return Err(session.syntax_error()),
        _ => {}
    }

    Ok(request)
}

/// Runs the checks that do not need the VG. They fail with lvm2's exit code for invalid arguments.
fn check_args(session: &mut CommandSession<'_, '_>, request: &LvCreateArgs) -> CommandResult {
    let args = session.args.clone();
    if args.has("size") && args.has("extents") {
        return Err(session.usage_error("Please specify either size or extents (not both)."));
    }

    for name in ["size", "extents"] {
        let is_zero = args.value(name).is_some_and(|text| match name {
            "size" => options::size(text, 'm').is_ok_and(|(_, sectors)| sectors == 0),
            _ => options::extents(text).is_ok_and(|extents| extents.number == 0),
        });
        if is_zero {
            return Err(session.usage_error(format!("--{name} may not be zero.")));
        }

        if let Some(text) = args.value(name).filter(|text| text.starts_with('-')).map(str::to_owned) {
            let reason = if name == "size" {
                "Size may not be negative."
            } else {
                "Percentage or extents may not be negative."
            };
            return Err(session.bad_argument(name, &text, Some(reason)));
        }
    }

    if let Some(name) = &request.name
        && let Err(refusal) = clvm_formats::volume::check_lv_name(name)
    {
        return Err(session.usage_error(refusal.to_string()));
    }

    if args.has("virtualsize") && request.kind == VolumeKind::Virtual && args.has_any(&["size", "extents"]) {
        return Err(session.usage_error("Please specify either size or virtual size (not both)."));
    }
    if args.value("mirrors").is_some_and(|count| count.starts_with('-')) {
        return Err(session.usage_error("Mirrors argument may not be negative."));
    }

    match args.number("stripes") {
        Some(0) => return Err(session.usage_error("--stripes may not be zero.")),
        Some(2..) if args.value("type") == Some("linear") => {
            return Err(session.usage_error("A linear volume has one stripe. Use --type striped."));
        }
        _ => {}
    }

    check_minor(session)?;
    if let Some(size) = args.sectors("stripesize", 'k')
        && (size < 8 || !size.is_power_of_two())
    {
        return Err(session.usage_error(format!("Invalid stripe size {}.", display_size(size))));
    }

    Ok(())
}

/// Rejects `--minor` without `--persistent y`, because the device number would not be stored.
///
/// # Errors
/// `--minor` would be ignored.
pub fn check_minor(session: &CommandSession<'_, '_>) -> CommandResult {
    if session.args.has("minor") && session.args.yes_no_value("persistent") != Some(true) {
        return Err(session.usage_error("--minor requires --persistent y."));
    }
    Ok(())
}

/// Returns the size that `-L` or `-l` specifies.
fn requested_size(
    session: &CommandSession<'_, '_>,
    group: &VolumeGroup,
    request: &LvCreateArgs,
) -> CommandResult<SizeSpec> {
    if let Some(sectors) = session.args.sectors("size", 'm') {
        return Ok(SizeSpec::Sectors(sectors));
    }

    let requested = options::extents(session.args.value("extents").unwrap_or_default())
        .map_err(|_| CommandError::already_reported(3))?;
    Ok(match requested.percent_of {
        None => SizeSpec::Extents(requested.number),
        Some("FREE") => SizeSpec::PercentFree(requested.number),
        Some("PVS") => SizeSpec::PercentPvs(requested.number),
        Some("VG") => SizeSpec::PercentGroup(requested.number),
        Some("ORIGIN") => {
            let origin =
                crate::operands::find_lv(group, request.origin.as_deref().unwrap_or_default())?.extents();
            let part = u32::try_from((u64::from(origin) * u64::from(requested.number)).div_ceil(100))
                .unwrap_or(u32::MAX);

            // Add space for the exception table.
            let max_extents =
                snapshot::store_extents_max(group, origin, chunk_size_or(session, snapshot::CHUNK_SIZE));
            SizeSpec::Extents(max_extents.saturating_sub(origin).saturating_add(part))
        }
        Some(_) => return Err(session.usage_error("Please express size as %FREE, %PVS, %VG or %ORIGIN.")),
    })
}

fn vg_with_new_lv(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    request: &LvCreateArgs,
) -> CommandResult<VolumeGroup> {
    let pvs: Vec<&str> = request.pvs.iter().map(String::as_str).collect();
    let name = request.name.as_deref();
    let is_read_only = session.args.value("permission") == Some("r");

    match request.kind {
        VolumeKind::Pool => new_pool(session, group, name, request),
        VolumeKind::Thin | VolumeKind::PoolAndThin | VolumeKind::ThinSnapshot => {
            let content = match &request.origin {
                Some(origin) => ThinSource::Snapshot(origin),
                None => {
                    ThinSource::New(SizeSpec::Sectors(session.args.sectors("virtualsize", 'm').unwrap_or(0)))
                }
            };

            let pool = request.pool.as_deref();
            let pool = pool.ok_or_else(|| session.usage_error("Please specify name of existing pool."))?;
            if group.lv(pool).is_none() {
                let message = format!("Pool {pool} not found in Volume group {}.", group.name);
                return Err(CommandError::failed(message));
            }

            if let Some(origin) = request.origin.as_deref().filter(|_| request.has_external_origin) {
                return session
                    .plan(|context| external_origin::create_snapshot(group, name, (pool, origin), context));
            }

            let request = CreateThin { name, pool, content };
            session.plan(|context| create_thin(group, &request, context))
        }
        VolumeKind::Snapshot => new_snapshot(session, group, request, &pvs),
        VolumeKind::Virtual => {
            let size = match session.args.sectors("virtualsize", 'm') {
                Some(sectors) => SizeSpec::Sectors(sectors),
                None => requested_size(session, group, request)?,
            };

            let layout = LvLayout::Virtual(if session.args.value("type") == Some(ZERO_SEGMENT_TYPE) {
                ZERO_SEGMENT_TYPE
            } else {
                ERROR_SEGMENT_TYPE
            });

            let request = CreateLv {
                name,
                layout,
                allocation: session.allocation_policy(),
                ..CreateLv::linear(group, size)
            };

            session.plan(|context| create(group, &request, context))
        }
        VolumeKind::Linear | VolumeKind::Raid1 | VolumeKind::Raid10 | VolumeKind::Mirror => {
            let size = requested_size(session, group, request)?;
            let layout = lv_layout(session, request)?;
            let tags = session
                .args
                .values("addtag")
                .into_iter()
                .map(|tag| tag.trim_start_matches('@').to_owned())
                .collect();

            let choice = session.pv_selection(group, &pvs)?;
            let allocation = session.allocation_policy();
            let request = CreateLv { name, size, layout, choice, allocation, tags, is_read_only };
            session.plan(|context| create(group, &request, context))
        }
    }
}

fn lv_layout(session: &mut CommandSession<'_, '_>, request: &LvCreateArgs) -> CommandResult<LvLayout> {
    let args = &session.args;
    let region_size =
        args.sectors("regionsize", 'm').map(|sectors| u32::try_from(sectors).unwrap_or(u32::MAX));
    let is_synced = args.has("nosync");
    let images = args.number("mirrors").unwrap_or(1) as usize + 1;

    if request.kind == VolumeKind::Raid1 {
        return Ok(LvLayout::Raid1 { images, region_size, is_synced });
    }

    if request.kind == VolumeKind::Mirror {
        let layout = super::mirror::requested_layout(session, images, true)?;
        if is_synced {
            session.warn("WARNING: New mirror won't be synchronised. Don't read what you didn't write!");
        }

        return Ok(LvLayout::Mirror { layout, stripes: stripe_options(session), is_synced });
    }

    if request.kind == VolumeKind::Raid10 {
        session.args.set_default("stripes", "2".to_owned());
        let (stripes, stripe_size) = stripe_options(session);
        return Ok(LvLayout::Raid10 { stripes, stripe_size, region_size, is_synced });
    }

    let (stripes, stripe_size) = stripe_options(session);
    Ok(LvLayout::Striped { stripes, stripe_size })
}

/// Plans a snapshot with its own store. With `--virtualsize`, it is a sparse volume.
fn new_snapshot(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    request: &LvCreateArgs,
    pvs: &[&str],
) -> CommandResult<VolumeGroup> {
    let virtual_size = session.args.sectors("virtualsize", 'm').map(SizeSpec::Sectors);
    if request.origin.is_some() == virtual_size.is_some() {
        return Err(session.usage_error(match virtual_size {
            None => "Please specify a logical volume to act as the snapshot origin.",
            Some(_) => "Please specify either an origin or a virtual size (not both).",
        }));
    }

    let request = CreateSnapshot {
        name: request.name.as_deref(),
        origin: request.origin.as_deref().unwrap_or_default(),
        size: requested_size(session, group, request)?,
        chunk_size: chunk_size_or(session, snapshot::CHUNK_SIZE),
        choice: session.pv_selection(group, pvs)?,
        is_read_only: session.args.value("permission") == Some("r"),
    };

    with_policy(session, group, |group, context| match virtual_size {
        Some(size) => snapshot::create_sparse(group, &request, size, context),
        None => create_snapshot(group, &request, context),
    })
}

fn new_pool(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    name: Option<&str>,
    request: &LvCreateArgs,
) -> CommandResult<VolumeGroup> {
    let (stripes, stripe_size) = stripe_options(session);
    let layout = PoolLayout {
        stripes,
        stripe_size,
        has_spare: session.args.yes_no_value("poolmetadataspare") != Some(false),
    };

    let size = requested_size(session, group, request)?;
    let pvs: Vec<&str> = request.pvs.iter().map(String::as_str).collect();
    let choice = session.pv_selection(group, &pvs)?;
    let args = &session.args;
    let PoolSettings { chunk_size, discards, zero_new_blocks } = PoolSettings::of(session, group)?;

    let request = CreatePool {
        name,
        size,
        metadata_size: args.sectors("poolmetadatasize", 'm').map(SizeSpec::Sectors),
        chunk_size,
        discards,
        zero_new_blocks,
        choice,
    };

    let fails_when_full = args.yes_no_value("errorwhenfull") == Some(true);
    let mut next =
        with_policy(session, group, |group, context| create_pool_with(group, &request, layout, context))?;
    for pool in next.lvs.iter_mut().filter(|lv| is_pool(lv) && group.lv(&lv.name).is_none()) {
        pool.flags.set(&Flags::ERROR_WHEN_FULL, fails_when_full);
        pool.profile = session.args.value("metadataprofile").map(str::to_owned);
    }

    Ok(next)
}

fn is_pool(lv: &LogicalVolume) -> bool {
    lv.segments.first().is_some_and(|segment| segment.type_name() == "thin-pool")
}

/// Returns the name of the new user-visible volume.
fn created_lv_name(old: &VolumeGroup, next: &VolumeGroup, request: &LvCreateArgs) -> String {
    let visible = next.visible();
    let mut new =
        next.lvs.iter().zip(visible).filter(|(lv, is_visible)| *is_visible && old.lv(&lv.name).is_none());
    let found = new.find(|(lv, _)| is_pool(lv) == (request.kind == VolumeKind::Pool));

    found.map_or_else(|| request.name.clone().unwrap_or_default(), |(lv, _)| lv.name.clone())
}

/// Whether the new volume gets the activation skip flag.
fn has_activation_skip(session: &CommandSession<'_, '_>, request: &LvCreateArgs) -> bool {
    let is_thin_snapshot = request.kind == VolumeKind::ThinSnapshot && !request.has_external_origin;
    let default = is_thin_snapshot && session.conf.is_on("activation/auto_set_activation_skip");
    session.args.yes_no_value("setactivationskip").unwrap_or(default)
}

/// Applies the options that are common to all LV types.
fn with_options(
    session: &mut CommandSession<'_, '_>,
    mut next: VolumeGroup,
    name: &str,
    is_skipped: bool,
) -> CommandResult<VolumeGroup> {
    let args = session.args.clone();
    let missing = VgChangeError::NoLv(name.to_owned(), next.name.clone());
    let lv = next.lv_mut(name).ok_or(missing)?;
    lv.flags.set(&Flags::ACTIVATION_SKIP, is_skipped);
    lv.flags.set(&Flags::NOAUTOACTIVATE, args.yes_no_value("setautoactivation") == Some(false));
    lv.flags.set(&Flags::WRITE, args.value("permission") != Some("r"));
    lv.read_ahead = parse_read_ahead(args.value("readahead"))?;
    lv.profile = args.value("metadataprofile").map(str::to_owned);
    super::recovery_rate::set(&args, lv, name)?;

    for tag in args.values("addtag") {
        let tag = tag.trim_start_matches('@').to_owned();
        if !lv.tags.contains(&tag) {
            lv.tags.push(tag);
        }
    }

    if args.yes_no_value("persistent") == Some(true) {
        let minor = args
            .number("minor")
            .ok_or_else(|| session.usage_error("Please specify minor number with --minor when using -My."))?;
        lv.flags.set(&Flags::FIXED_MINOR, true);
        lv.major = Some(0);
        lv.minor = i32::try_from(minor).ok();

        if let Some(major) = args.number("major") {
            let reason = "kernel assigns major numbers dynamically. Using major number 0 instead.";
            session.warn(&format!("WARNING: Ignoring supplied major number {major} - {reason}"));
        }
    }

    Ok(next)
}
