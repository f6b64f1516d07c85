//! The report fields of LVs.

use clvm_engine::api::{ActiveVolume, ProblemKind};
use clvm_formats::metadata::LogicalVolume;
use clvm_formats::metadata::vg::{Allocation, Flags, SegmentArea, SegmentKind};

use super::field::ObjectType::Lv;
use super::relations::{ancestors, descendants, layout, modules, origin, parent_and_role, pool_of, roles};
use crate::daemon::DaemonState;
use crate::report::value::FieldValue;
use crate::report::value::FieldValue::{
    Blank, List, LvName, NamedNumber, Number, Percent, Size, Text, Time, YesNo,
};
use crate::report_row::ReportRow;

fn flag(row: &ReportRow<'_>, flag: &Flags, word: &'static str) -> FieldValue {
    YesNo(Some(row.lv().is_some_and(|lv| lv.flags.has(flag))), word)
}

/// Returns the name of a related LV, in brackets if that LV is hidden.
fn lv_display_name(row: &ReportRow<'_>, related: Option<&LogicalVolume>) -> FieldValue {
    let shown =
        |lv: &LogicalVolume| row.view.map(|view| LvName(view.display_name(&lv.name), lv.name.clone()));
    related.and_then(shown).unwrap_or(Blank)
}

/// Returns the name of a related LV, without brackets.
fn lv_bare_name(related: Option<&LogicalVolume>) -> FieldValue {
    FieldValue::text(related.map(|lv| &lv.name))
}

fn uuid(related: Option<&LogicalVolume>) -> FieldValue {
    FieldValue::text(related.map(|lv| lv.uuid))
}

fn related_lv<'v>(
    row: &ReportRow<'v>,
    find: impl Fn(&'v clvm_formats::metadata::VolumeGroup, &'v LogicalVolume) -> Option<&'v LogicalVolume>,
) -> Option<&'v LogicalVolume> {
    find(row.group()?, row.lv()?)
}

fn string_list_field(
    row: &ReportRow<'_>,
    strings_of: impl Fn(&clvm_formats::metadata::VolumeGroup, &LogicalVolume) -> Vec<String>,
) -> FieldValue {
    row.group().zip(row.lv()).map_or(Blank, |(group, lv)| List(strings_of(group, lv), ','))
}

fn active<'v>(row: &ReportRow<'v>) -> Option<&'v ActiveVolume> {
    row.inventory.states.active(row.lv()?)
}

/// Whether the LV is active, or `None` if that is unknown.
fn is_active(row: &ReportRow<'_>) -> Option<bool> {
    let (group, lv) = row.group().zip(row.lv())?;
    let is_known =
        !matches!(row.inventory.states.daemon, DaemonState::NotQueried | DaemonState::Unresponsive(_));
    is_known.then(|| row.inventory.states.is_active(group, lv))
}

/// Whether the LV is active here in a mode that excludes other nodes.
fn is_exclusive(row: &ReportRow<'_>) -> Option<bool> {
    is_active(row).map(|is_active| is_active && !active(row).is_some_and(|active| active.is_shared))
}

/// Whether the LV is active on another node. In a shared VG, the answer is often unknown, because the daemon reports only its own
/// volumes.
fn is_active_remotely(row: &ReportRow<'_>) -> Option<bool> {
    (is_exclusive(row)? || !row.group()?.is_shared()).then_some(false)
}

/// Returns a yes/no value that is known only for an active LV.
fn active_only_flag(
    row: &ReportRow<'_>,
    word: &'static str,
    predicate: impl Fn(&ActiveVolume) -> bool,
) -> FieldValue {
    YesNo(active(row).map(predicate), word)
}

fn percent(row: &ReportRow<'_>, percent: impl Fn(&ActiveVolume) -> Option<u32>) -> FieldValue {
    active(row).and_then(percent).map_or(Blank, Percent)
}

fn attributes(row: &ReportRow<'_>) -> Option<String> {
    let (view, lv) = row.view.zip(row.lv())?;
    Some(view.attributes.lv(lv, row.inventory.states.state(view.group, lv)))
}

fn pvmove_source<'v>(row: &ReportRow<'v>) -> Option<&'v clvm_formats::metadata::vg::PhysicalVolume> {
    let lv = row.lv().filter(|lv| lv.flags.has(&Flags::PVMOVE))?;
    match lv.segments.first()?.areas().first()? {
        SegmentArea::Pv { pv, .. } => row.group()?.pvs.get(*pv),
        SegmentArea::Lv { .. } => None,
    }
}

fn recovery_rate(
    row: &ReportRow<'_>,
    rate_of: fn(&clvm_formats::metadata::vg::Raid) -> Option<u32>,
) -> FieldValue {
    let raid = row.lv().and_then(|lv| rate_of(lv.raid()?));
    FieldValue::text(raid)
}

fn mirror_log<'v>(row: &ReportRow<'v>) -> Option<&'v LogicalVolume> {
    match row.lv()?.kind()? {
        SegmentKind::Mirror(mirror) => row.group()?.lv(mirror.log.as_ref()?),
        _ => None,
    }
}

fn size(row: &ReportRow<'_>, lv: Option<&LogicalVolume>) -> FieldValue {
    row.view.zip(lv).map_or(Blank, |(view, lv)| Size(view.sectors(lv.extents().into())))
}

fn path(row: &ReportRow<'_>, prefix: &str, is_mapper: bool) -> FieldValue {
    let Some((group, lv)) = row.group().zip(row.lv()) else { return Blank };
    let escaped = |name: &str| name.replace('-', "--");
    Text(if is_mapper {
        format!("{prefix}{}-{}", escaped(&group.name), escaped(&lv.name))
    } else {
        format!("{prefix}{}/{}", group.name, lv.name)
    })
}

fn is_visible(row: &ReportRow<'_>) -> bool {
    row.view.zip(row.lv).is_some_and(|(view, lv)| view.visible.get(lv) == Some(&true))
}

fn is_raid_or_mirror(row: &ReportRow<'_>) -> bool {
    row.lv().and_then(|lv| lv.segments.first()).is_some_and(|segment| segment.descriptor().is_mirrored)
}

fn active_raid<'v>(row: &ReportRow<'v>) -> Option<&'v ActiveVolume> {
    active(row).filter(|_| row.lv().is_some_and(|lv| lv.raid().is_some()))
}

fn sync_progress(active: &ActiveVolume) -> Option<u32> {
    active.scrub.and_then(|scrub| scrub.progress).or(active.sync)
}

fn sync_action(row: &ReportRow<'_>) -> FieldValue {
    let images = row
        .group()
        .zip(row.lv())
        .map_or(0, |(group, lv)| clvm_formats::volume::convert::images(group, &lv.name).len());
    FieldValue::text(active_raid(row).map(|raid| match raid.scrub.filter(|scrub| scrub.progress.is_some()) {
        Some(scrub) if scrub.repair => "repair",
        Some(_) => "check",
        None if raid.sync == Some(10_000) => "idle",
        None if raid.current_images.as_ref().is_some_and(|current| current.len() < images) => "recover",
        None => "resync",
    }))
}

fn is_merging(group: &clvm_formats::metadata::VolumeGroup, lv: &LogicalVolume) -> bool {
    clvm_formats::volume::snapshot::all(group)
        .any(|s| s.is_merging && (s.store == lv.name || s.origin == lv.name))
        || clvm_formats::volume::thin::pending_merges(group)
            .any(|(snapshot, origin)| [snapshot.uuid, origin.uuid].contains(&lv.uuid))
}

fn health(row: &ReportRow<'_>) -> FieldValue {
    Text(
        match attributes(row).and_then(|letters| letters.chars().nth(8)) {
            Some('p') => "partial",
            Some('X') => "unknown",
            Some('r') => "refresh needed",
            Some('D') => "out_of_data",
            Some('m') => "mismatches exist",
            _ => "",
        }
        .to_owned(),
    )
}

fn read_ahead(row: &ReportRow<'_>) -> FieldValue {
    match row.lv().map(|lv| lv.read_ahead) {
        Some(None) => NamedNumber("auto", -1),
        Some(Some(-1)) => NamedNumber("none", 0),
        Some(Some(sectors)) => Size(sectors.unsigned_abs()),
        None => Size(0),
    }
}

super::field::fields! { Lv;
    "lv_uuid" "LV UUID" 38 '<' "Unique identifier" |r| uuid(r.lv());
    "lv_name" "LV" 4 '<' "Name, in brackets if the LV is part of another LV" |r| lv_display_name(r, r.lv());
    "lv_full_name" "LV" 0 '<' "Full name, as VG/LV" |r| path(r, "", false);
    "lv_path" "Path" 0 '<' "Device path; blank if the LV is part of another LV"
        |r| if is_visible(r) && r.lv().and_then(|lv| lv.thin_pool()).is_none() { path(r, "/dev/", false) } else { Blank };
    "lv_dm_path" "DMPath" 0 '<' "Device-mapper path" |r| path(r, "/dev/mapper/", true);
    "lv_parent" "Parent" 0 '<' "LV that this LV is part of" |r| lv_bare_name(related_lv(r, |group, lv| parent_and_role(group, lv).map(|(parent, _)| parent)));
    "lv_layout" "Layout" 10 '<' "Layout of the LV" |r| r.lv().map_or(Text("unknown".into()), |lv| List(layout(lv), ','));
    "lv_role" "Role" 10 '<' "Role of the LV in relation to other LVs" |r| {
        let is_visible = is_visible(r);
        string_list_field(r, move |group, lv| roles(group, lv, is_visible))
    };
    "lv_initial_image_sync" "InitImgSync" 10 '>' "Whether the images are synced when the LV is created"
        |r| YesNo(Some(is_raid_or_mirror(r) && r.lv().is_some_and(|lv| !lv.flags.has(&Flags::NOTSYNCED))), "initial image sync");
    "lv_image_synced" "ImgSynced" 10 '>' "Whether the image is in sync" |r| {
        let image = related_lv(r, |group, lv| parent_and_role(group, lv).filter(|(_, part)| part[1] == "image").map(|(parent, _)| parent));
        let is_synced = |parent| r.inventory.states.active(parent).is_some_and(|active| active.sync == Some(10_000));
        YesNo(Some(image.is_some_and(is_synced)), "image synced")
    };
    "lv_merging" "Merging" 10 '>' "Whether a snapshot is being merged into its origin"
        |r| YesNo(Some(r.group().zip(r.lv()).is_some_and(|(group, lv)| is_merging(group, lv))), "merging");
    "lv_converting" "Converting" 10 '>' "Whether an image is being synced"
        |r| YesNo(Some(is_raid_or_mirror(r) && active(r).is_some_and(|active| active.sync.is_some_and(|sync| sync < 10_000))), "converting");
    "lv_allocation_policy" "AllocPol" 10 '<' "Allocation policy"
        |r| FieldValue::text(Some(r.lv().map_or("unknown", |lv| lv.allocation.unwrap_or(Allocation::Inherit).name())));
    "lv_allocation_locked" "AllocLock" 10 '>' "Whether the LV is locked because its extents are being moved"
        |r| flag(r, &Flags::LOCKED, "allocation locked");
    "lv_fixed_minor" "FixMin" 10 '>' "Whether the LV has a persistent device number" |r| flag(r, &Flags::FIXED_MINOR, "fixed minor");
    "lv_skip_activation" "SkipAct" 15 '>' "Whether the LV is activated only with -K"
        |r| flag(r, &Flags::ACTIVATION_SKIP, "skip activation");
    "lv_autoactivation" "AutoAct" 0 '>' "Whether the LV is activated at boot"
        |r| YesNo(Some(!r.lv().is_some_and(|lv| lv.flags.has(&Flags::NOAUTOACTIVATE))), "enabled");
    "lv_when_full" "WhenFull" 15 '<' "How a full thin pool handles writes" |r| FieldValue::text(r.lv().filter(|lv| lv.thin_pool().is_some())
        .map(|lv| if lv.flags.has(&Flags::ERROR_WHEN_FULL) { "error" } else { "queue" }));
    "lv_active" "Active" 0 '<' "Activation state" |r| Text(match is_active(r) {
        None => "unknown",
        Some(true) => "active",
        Some(false) => "",
    }.to_owned());
    "lv_active_locally" "ActLocal" 10 '>' "Whether the LV is active on this host" |r| YesNo(is_active(r), "active locally");
    "lv_active_remotely" "ActRemote" 10 '>' "Whether the LV is active on another host" |r| YesNo(is_active_remotely(r), "active remotely");
    "lv_active_exclusively" "ActExcl" 10 '>' "Whether the LV is active exclusively" |r| YesNo(is_exclusive(r), "active exclusively");
    "lv_major" "Maj" 0 '>' "Persistent major device number" |r| Number(r.lv().and_then(|lv| lv.major).unwrap_or(-1).into());
    "lv_minor" "Min" 0 '>' "Persistent minor device number" |r| Number(r.lv().and_then(|lv| lv.minor).unwrap_or(-1).into());
    "lv_read_ahead" "Rahead" 0 '>' "Read-ahead setting" read_ahead;
    "lv_size" "LSize" 0 '>' "Size of the LV" |r| if r.lv.is_none() { Size(0) } else { size(r, r.lv()) };
    "lv_metadata_size" "MSize" 0 '>' "Size of a thin pool's metadata" |r| size(r, related_lv(r, |group, lv| group.lv(&lv.thin_pool()?.metadata)));
    "seg_count" "#Seg" 0 '>' "Number of segments" |r| Number(r.lv().map_or(0, |lv| lv.segments.len() as i64));
    "origin" "Origin" 0 '<' "Origin of a snapshot" |r| lv_display_name(r, related_lv(r, origin));
    "origin_uuid" "Origin UUID" 38 '<' "UUID of the origin" |r| uuid(related_lv(r, origin));
    "origin_size" "OSize" 0 '>' "Size of the origin" |r| {
        let is_thick = |group: &clvm_formats::metadata::VolumeGroup, lv: &LogicalVolume| clvm_formats::volume::snapshot::has_snapshots(group, &lv.name);
        size(r, related_lv(r, |group, lv| origin(group, lv).filter(|_| lv.thin().is_none()).or(is_thick(group, lv).then_some(lv))))
    };
    "lv_ancestors" "Ancestors" 0 '<' "Origin of the LV, its origin, and so on" |r| string_list_field(r, ancestors);
    "lv_full_ancestors" "FAncestors" 0 '<' "Same as lv_ancestors" |r| string_list_field(r, ancestors);
    "lv_descendants" "Descendants" 0 '<' "Snapshots of the LV, their snapshots, and so on" |r| string_list_field(r, descendants);
    "lv_full_descendants" "FDescendants" 0 '<' "Same as lv_descendants" |r| string_list_field(r, descendants);
    "raid_mismatch_count" "Mismatches" 0 '>' "Number of sectors that differed between the images in the last check or repair"
        |r| active_raid(r).map_or(Blank, |raid| Number(raid.scrub.map_or(0, |scrub| scrub.mismatches.cast_signed())));
    "raid_sync_action" "SyncAction" 0 '<' "Current RAID operation: idle, resync, recover, check or repair" sync_action;
    "raid_write_behind" "WBehind" 0 '<' "" |_| Blank;
    "raid_min_recovery_rate" "MinSync" 0 '<' "Minimum resync rate during application I/O, in KiB/s"
        |r| recovery_rate(r, |raid| raid.min_recovery_rate);
    "raid_max_recovery_rate" "MaxSync" 0 '<' "Maximum resync rate, in KiB/s" |r| recovery_rate(r, |raid| raid.max_recovery_rate);
    "raidintegritymode" "IntegMode" 0 '<' "" |_| Blank;
    "raidintegrityblocksize" "IntegBlkSize" 0 '>' "" |_| Number(-1);
    "integritymismatches" "IntegMismatches" 0 '<' "" |_| Blank;
    "move_pv" "Move" 0 '<' "Source PV of a pvmove" |r| FieldValue::text(pvmove_source(r).map(|pv| pv.device.as_str()));
    "move_pv_uuid" "Move UUID" 38 '<' "UUID of the source PV of a pvmove" |r| FieldValue::text(pvmove_source(r).map(|pv| pv.uuid));
    "convert_lv" "Convert" 0 '<' "" |_| Blank;
    "convert_lv_uuid" "Convert UUID" 38 '<' "" |_| Blank;
    "mirror_log" "Log" 0 '<' "LV that holds a mirror's log" |r| lv_display_name(r, mirror_log(r));
    "mirror_log_uuid" "Log UUID" 38 '<' "UUID of the mirror log LV" |r| uuid(mirror_log(r));
    "data_lv" "Data" 0 '<' "LV that holds a thin pool's data" |r| lv_display_name(r, related_lv(r, |group, lv| group.lv(&lv.thin_pool()?.data)));
    "data_lv_uuid" "Data UUID" 38 '<' "UUID of the data LV" |r| uuid(related_lv(r, |group, lv| group.lv(&lv.thin_pool()?.data)));
    "metadata_lv" "Meta" 0 '<' "LV that holds a thin pool's metadata" |r| lv_display_name(r, related_lv(r, |group, lv| group.lv(&lv.thin_pool()?.metadata)));
    "metadata_lv_uuid" "Meta UUID" 38 '<' "UUID of the metadata LV" |r| uuid(related_lv(r, |group, lv| group.lv(&lv.thin_pool()?.metadata)));
    "pool_lv" "Pool" 0 '<' "Pool of a thin volume" |r| lv_display_name(r, related_lv(r, pool_of));
    "pool_lv_uuid" "Pool UUID" 38 '<' "UUID of the pool" |r| uuid(related_lv(r, pool_of));
    "lv_tags" "LV Tags" 0 '<' "Tags of the LV" |r| FieldValue::sorted(r.lv().map_or_else(Vec::new, |lv| lv.tags.clone()));
    "lv_profile" "LProfile" 0 '<' "Configuration profile of the LV" |r| FieldValue::text(r.lv().and_then(|lv| lv.profile.as_ref()));
    "lv_lockargs" "LLockArgs" 0 '<' "Arguments for the lock manager" |r| FieldValue::text(r.lv().and_then(|lv| lv.lock_args.as_ref()));
    "lv_time" "CTime" 26 '<' "Creation time" |r| r.lv().and_then(|lv| lv.created.as_ref()).map_or(Blank, |(time, _)| Time(*time));
    "lv_time_removed" "RTime" 26 '<' "" |_| Blank;
    "lv_host" "Host" 10 '<' "Host on which the LV was created"
        |r| FieldValue::text(r.lv().and_then(|lv| lv.created.as_ref()).map(|(_, host)| host));
    "lv_modules" "Modules" 0 '<' "Device-mapper modules that the LV would require" |r| string_list_field(r, modules);
    "lv_historical" "Historical" 0 '<' "" |_| Blank;
    "writecache_block_size" "WCacheBlkSize" 0 '>' "" |_| Number(-1);
    "lv_kernel_major" "KMaj" 0 '>' "" |_| Number(-1);
    "lv_kernel_minor" "KMin" 0 '>' "" |_| Number(-1);
    "lv_kernel_read_ahead" "KRahead" 0 '>' "" |_| Number(-1);
    "lv_permissions" "LPerms" 8 '<' "Permissions of the device while the LV is active" |r| Text(match active(r) {
        None => "unknown",
        Some(_) if r.lv().is_some_and(|lv| lv.flags.has(&Flags::WRITE)) => "writeable",
        Some(_) => "read-only",
    }.to_owned());
    "lv_suspended" "Suspended" 10 '>' "Whether I/O to the LV is suspended" |r| active_only_flag(r, "suspended", |_| false);
    "lv_live_table" "LiveTable" 20 '>' "Whether the LV has a live table" |r| active_only_flag(r, "live table present", |_| true);
    "lv_inactive_table" "InactiveTable" 20 '>' "Whether the LV has an inactive table"
        |r| active_only_flag(r, "inactive table present", |_| false);
    "lv_device_open" "DevOpen" 10 '>' "Whether the device is open" |r| {
        let open = r.group().zip(r.lv()).filter(|_| active(r).is_some()).map(|(group, lv)| r.inventory.states.is_open(group, lv));
        YesNo(open, "open")
    };
    "data_percent" "Data%" 6 '>' "Percentage used of a snapshot or thin pool, or allocated of a thin volume"
        |r| percent(r, |active| active.data);
    "snap_percent" "Snap%" 6 '>' "Percentage used of a snapshot" |r| {
        let is_store = r.group().zip(r.lv()).is_some_and(|(group, lv)| clvm_formats::volume::snapshot::snapshot_of_cow_store(group, &lv.name).is_some());
        if is_store { percent(r, |active| active.data) } else { Blank }
    };
    "metadata_percent" "Meta%" 6 '>' "Percentage used of a thin pool's metadata" |r| percent(r, |active| active.metadata);
    "copy_percent" "Cpy%Sync" 0 '>' "Progress of a sync, scrub or pvmove, in percent" |r| percent(r, sync_progress);
    "sync_percent" "Cpy%Sync" 0 '>' "Same as copy_percent" |r| percent(r, sync_progress);
    "cache_total_blocks" "CacheTotalBlocks" 0 '<' "" |_| Blank;
    "cache_used_blocks" "CacheUsedBlocks" 16 '<' "" |_| Blank;
    "cache_dirty_blocks" "CacheDirtyBlocks" 0 '<' "" |_| Blank;
    "cache_read_hits" "CacheReadHits" 16 '<' "" |_| Blank;
    "cache_read_misses" "CacheReadMisses" 16 '<' "" |_| Blank;
    "cache_write_hits" "CacheWriteHits" 16 '<' "" |_| Blank;
    "cache_write_misses" "CacheWriteMisses" 0 '<' "" |_| Blank;
    "kernel_cache_settings" "KCacheSettings" 18 '<' "" |_| Blank;
    "kernel_cache_policy" "KCachePolicy" 18 '<' "" |_| Blank;
    "kernel_metadata_format" "KMFmt" 0 '<' "" |_| Blank;
    "lv_health_status" "Health" 15 '<' "Health status" health;
    "kernel_discards" "KDiscards" 0 '<' "Discards mode in effect in an active thin pool"
        |r| FieldValue::text(active(r).and_then(|active| active.pool.as_ref()).map(|pool| &pool.discards));
    "lv_check_needed" "CheckNeeded" 15 '>' "" |_| YesNo(None, "");
    "lv_merge_failed" "MergeFailed" 15 '>' "" |_| YesNo(None, "");
    "lv_snapshot_invalid" "SnapInvalid" 15 '>' "Whether a snapshot is invalid because it ran out of space"
        |r| active_only_flag(r, "snapshot invalid", |active| active.health_problem_kind == Some(ProblemKind::InvalidSnapshot));
    "vdo_operating_mode" "VDOOperatingMode" 0 '<' "" |_| Blank;
    "vdo_compression_state" "VDOCompressionState" 0 '<' "" |_| Blank;
    "vdo_index_state" "VDOIndexState" 0 '<' "" |_| Blank;
    "vdo_used_size" "VDOUsedSize" 0 '<' "" |_| Blank;
    "vdo_saving_percent" "VDOSaving%" 0 '<' "" |_| Blank;
    "writecache_total_blocks" "WCacheTotalBlocks" 0 '<' "" |_| Blank;
    "writecache_free_blocks" "WCacheFreeBlocks" 0 '<' "" |_| Blank;
    "writecache_writeback_blocks" "WCacheWritebackBlocks" 0 '<' "" |_| Blank;
    "writecache_error" "WCacheErrors" 0 '<' "" |_| Blank;
    "lv_attr" "Attr" 0 '<' "Ten attribute letters: type, permissions, allocation policy, fixed minor, state, open, target, zero, health, skip"
        |r| FieldValue::text(attributes(r));
}
