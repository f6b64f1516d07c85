//! `lvconvert --type thin-pool` and `--swapmetadata`, and the options that all new thin pools share.

use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::{Discards, Flags};
use clvm_formats::volume::SizeSpec;
use clvm_formats::volume::pool_convert::{
    ConvertToPool, PoolMetadata, convert_to_pool, fit_spare, swap_metadata, thin_pool,
};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::remove::dependents;

use super::layout_options::{chunk_size_or, parse_read_ahead, stripe_options, with_policy};
use crate::activate;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::operands::find_lv;
use crate::session::CommandSession;
use crate::vg_commit::CommitOptions;

/// The default chunk size with `allocation/thin_pool_chunk_size_policy = "performance"`, in sectors.
const PERFORMANCE_CHUNK_SIZE: u32 = 1024;

/// The properties of a new pool, from the options, the metadata profile and lvm.conf.
pub struct PoolSettings {
    /// The chunk size in sectors.
    pub chunk_size: u32,
    /// How the pool handles discards.
    pub discards: Discards,
    /// Zero new chunks before use.
    pub zero_new_blocks: bool,
}

impl PoolSettings {
    /// Reads the settings for a pool in `group`.
    ///
    /// # Errors
    /// The discards mode or the VG's profile is invalid.
    pub fn of(session: &CommandSession<'_, '_>, group: &VolumeGroup) -> CommandResult<PoolSettings> {
        // The session has already applied a profile from the command line.
        let conf = if session.args.has("metadataprofile") {
            session.conf.clone()
        } else {
            session.conf.for_volume(group, None)?
        };

        let discards = session
            .args
            .value("discards")
            .map_or_else(|| conf.text("allocation/thin_pool_discards"), str::to_owned);

        let discards = Discards::ALL.into_iter().find(|known| known.name() == discards);
        let default_chunk = match conf.number("allocation/thin_pool_chunk_size") {
            Ok(kib @ 1..) => u32::try_from(kib.saturating_mul(2)).unwrap_or(u32::MAX),
            _ if conf.text("allocation/thin_pool_chunk_size_policy") == "performance" => {
                PERFORMANCE_CHUNK_SIZE
            }
            _ => clvm_formats::volume::thin::CHUNK_SIZE,
        };

        Ok(PoolSettings {
            chunk_size: chunk_size_or(session, default_chunk),
            discards: discards.ok_or_else(|| {
                session.usage_error("Invalid discards mode. Use passdown, nopassdown or ignore.")
            })?,
            zero_new_blocks: session
                .args
                .yes_no_value("zero")
                .unwrap_or(conf.is_on("allocation/thin_pool_zero")),
        })
    }
}

/// Returns the VG with a spare metadata LV that fits its pools, unless `--poolmetadataspare n` is given. If there is no space,
/// warns and returns the VG unchanged.
pub fn with_spare(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    choice: &PvSelection,
) -> VolumeGroup {
    if session.args.yes_no_value("poolmetadataspare") == Some(false) {
        return group.clone();
    }
    session.plan(|context| fit_spare(group, choice, context)).unwrap_or_else(|error| {
        session.warn(&format!(
            "WARNING: VG {} has no spare LV for repairing pool metadata: {}",
            group.name,
            error.lines.join(" ")
        ));
        group.clone()
    })
}

/// `lvconvert --type thin-pool`, `--thinpool` and `--swapmetadata`
pub fn convert(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let mut operands: Vec<String> = session.args.value("thinpool").map(str::to_owned).into_iter().collect();
    operands.extend(session.args.operands.clone());

    let (vg, name) = super::parse_lv_operand(session, &operands[0])?;
    let metadata =
        session.args.value("poolmetadata").map(|lv| super::lv_name_in(session, &vg, lv)).transpose()?;
    if metadata.is_some() && session.args.is_typed_any(&["stripes", "stripesize"]) {
        return Err(session.usage_error("--stripes and --stripesize apply only to a new metadata volume."));
    }

    let (_locks, inventory) = session.lock_and_scan(&[&vg])?;
    let group = session.find_vg(&inventory, &vg)?;
    find_lv(group, &name)?;

    match (thin_pool(group, &name), &metadata) {
        (Some(_), Some(other)) => swap(session, &inventory, group, &name, other),
        (None, _) if session.args.has("swapmetadata") => {
            Err(clvm_formats::volume::VgChangeError::NoPool(format!("{vg}/{name}")).into())
        }
        (Some(_), None) if session.args.has("swapmetadata") => Err(session.syntax_error()),
        _ => {
            let choice =
                session.pv_selection(group, &operands[1..].iter().map(String::as_str).collect::<Vec<_>>())?;
            let next = plan_pool(session, group, (&name, metadata.as_deref()), choice)?;
            commit_pool(session, &inventory, (group, &next), (&name, metadata.as_deref()))
        }
    }
}

/// Plans the conversion of a data volume, and optionally a metadata volume, to a pool.
pub(super) fn plan_pool(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    (name, metadata): (&str, Option<&str>),
    choice: PvSelection,
) -> CommandResult<VolumeGroup> {
    let PoolSettings { chunk_size, discards, zero_new_blocks } = PoolSettings::of(session, group)?;
    let metadata = match metadata {
        Some(existing) => PoolMetadata::Existing(existing),
        None => PoolMetadata::New {
            size: session.args.sectors("poolmetadatasize", 'm').map(SizeSpec::Sectors),
            stripes: stripe_options(session),
        },
    };

    let request = ConvertToPool { name, metadata, chunk_size, discards, zero_new_blocks, choice };
    let mut next = with_policy(session, group, |group, context| convert_to_pool(group, &request, context))?;
    if let Some(pool) = next.lv_mut(name) {
        let args = &session.args;
        pool.flags.set(&Flags::ERROR_WHEN_FULL, args.yes_no_value("errorwhenfull") == Some(true));
        pool.profile = args.value("metadataprofile").map(str::to_owned).or(pool.profile.take());

        if let Some(text) = args.value("readahead") {
            pool.read_ahead = parse_read_ahead(Some(text))?;
        }
    }

    Ok(with_spare(session, &next, &request.choice))
}

/// Asks for confirmation, and replaces the volumes with the pool, which is active if its data volume was.
pub(super) fn commit_pool(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    (group, next): (&VolumeGroup, &VolumeGroup),
    (name, metadata): (&str, Option<&str>),
) -> CommandResult {
    let lvs: Vec<String> = std::iter::once(name).chain(metadata).map(str::to_owned).collect();
    let paths = lvs.iter().map(|lv| format!("{}/{lv}", group.name)).collect::<Vec<_>>().join(" and ");

    // As in lvm2, -Zn also preserves the contents of an existing metadata volume.
    let wipes = metadata.is_none() || session.args.yes_no_value("zero") != Some(false);
    session.check_change(inventory, Some(group), Some(next))?;
    super::thin_notices::print_max_pool_size(session, next, name);

    let volumes = if metadata.is_some() { "data and metadata volumes" } else { "data volume" };
    session.warn(&format!(
        "WARNING: Converting {paths} to thin pool's {volumes} {} metadata wiping.",
        if wipes { "with" } else { "WITHOUT" }
    ));

    session.warn("THIS WILL DESTROY CONTENT OF LOGICAL VOLUME (filesystem etc.)");
    if !session.confirm(&format!("Do you really want to convert {paths}? [y/n]: ")) {
        return Err(CommandError::failed("Conversion aborted."));
    }

    activate::deactivate(session, inventory, group, &lvs)?;
    let zero = metadata.filter(|_| wipes).map(|_| format!("{name}_tmeta")).into_iter().collect();
    session.commit_with(
        inventory,
        (Some(group), Some(next)),
        CommitOptions { zero, ..CommitOptions::default() },
    )?;

    session.print_message(&format!("Converted {paths} to thin pool."));
    let was_active = inventory.states.active(find_lv(group, name)?).is_some();
    if was_active { activate::activate(session, inventory, next, &lvs[..1]) } else { Ok(()) }
}

/// Refuses a pool that is active, or that has an active thin volume.
pub(super) fn check_inactive(
    inventory: &Inventory,
    group: &VolumeGroup,
    pool: &str,
    action: &str,
) -> CommandResult {
    let is_active = |name: &str| group.lv(name).is_some_and(|lv| inventory.states.is_active(group, lv));
    if is_active(pool) || dependents(group, pool).iter().any(|name| is_active(name)) {
        return Err(CommandError::failed(format!(
            "Cannot {action} pool {}/{pool} with active volumes. Deactivate the pool and its thin volumes first.",
            group.name
        )));
    }

    Ok(())
}

fn swap(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    pool: &str,
    other: &str,
) -> CommandResult {
    if session.args.is_typed_any(&[
        "alloc",
        "chunksize",
        "discards",
        "errorwhenfull",
        "metadataprofile",
        "poolmetadataspare",
        "readahead",
        "zero",
    ]) {
        return Err(session.usage_error(
            "Swapping the metadata volume does not change the pool's properties. Use lvchange.",
        ));
    }

    check_inactive(inventory, group, pool, "convert")?;
    let next = swap_metadata(group, pool, other)?;
    session.check_change(inventory, Some(group), Some(&next))?;

    if !session.confirm(&format!(
        "Do you want to swap metadata of {0}/{pool} pool with metadata volume {0}/{other}? [y/n]: ",
        group.name
    )) {
        return Err(CommandError::failed("Conversion aborted."));
    }

    activate::deactivate(session, inventory, group, &[other.to_owned()])?;
    session.commit(inventory, Some(group), Some(&next))
}
