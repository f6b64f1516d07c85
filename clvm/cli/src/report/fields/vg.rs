//! The report fields of VGs.

use clvm_formats::metadata::area::text_bytes_max;
use clvm_formats::metadata::scan::FoundArea;
use clvm_formats::metadata::vg::{Allocation, Flags};
use clvm_formats::volume::attributes;

use super::field::ObjectType::Vg;
use crate::inventory::is_in_use;
use crate::report::value::FieldValue;
use crate::report::value::FieldValue::{Number, Size, Text, YesNo};
use crate::report_row::ReportRow;

/// Returns the free space for metadata in a metadata area, in sectors.
pub fn free(area: &FoundArea) -> u64 {
    let used = area.protected_text().map_or(0, |copy| copy.location.bytes);
    text_bytes_max(area.area.bytes).saturating_sub(used) / 512
}

/// Returns the metadata areas of a VG's PVs.
fn areas<'v>(row: &ReportRow<'v>) -> Vec<&'v FoundArea> {
    let scan = &row.inventory.scan;
    let pvs = row.group().into_iter().flat_map(|group| &group.pvs);
    let found = pvs.filter_map(|pv| scan.pvs.get(scan.device_index(pv.uuid)?)?.as_ref());
    found.flat_map(|found| &found.areas).collect()
}

fn flag(row: &ReportRow<'_>, flag: &Flags, word: &'static str) -> FieldValue {
    YesNo(Some(row.group().is_some_and(|group| group.flags.has(flag))), word)
}

/// Returns a numeric VG field, which is 0 for an orphan PV.
fn number(row: &ReportRow<'_>, number: impl Fn(&crate::inventory::VgView<'_>) -> u64) -> FieldValue {
    Number(row.view.map_or(0, number).cast_signed())
}

super::field::fields! { Vg;
    "vg_fmt" "Fmt" 0 '<' "Metadata format" |_| Text("lvm2".to_owned());
    "vg_uuid" "VG UUID" 38 '<' "Unique identifier" |r| FieldValue::text(r.group().map(|g| g.uuid));
    "vg_name" "VG" 0 '<' "Name of the VG" |r| FieldValue::text(r.group().map(|g| &g.name));
    "vg_attr" "Attr" 5 '<' "Attribute letters: writeable, resizeable, exported, partial, allocation policy, clustered or shared"
        // An orphan PV has no VG, so it is shown as read-only.
        |r| Text(r.group().map_or_else(|| "r-----".to_owned(), attributes::group));
    "vg_permissions" "VPerms" 10 '<' "Permissions: writeable or read-only"
        |r| Text(if r.group().is_some_and(|g| g.flags.has(&Flags::WRITE)) { "writeable" } else { "read-only" }.to_owned());
    "vg_extendable" "Extendable" 0 '>' "Whether PVs may be added and removed" |r| flag(r, &Flags::RESIZEABLE, "extendable");
    "vg_exported" "Exported" 10 '>' "Whether the VG is exported, and must be imported before use" |r| flag(r, &Flags::EXPORTED, "exported");
    "vg_autoactivation" "AutoAct" 0 '>' "Whether the VG's LVs are activated at boot"
        |r| YesNo(Some(!r.group().is_some_and(|g| g.flags.has(&Flags::NOAUTOACTIVATE))), "enabled");
    "vg_partial" "Partial" 10 '>' "Whether any PVs are missing"
        |r| YesNo(Some(r.group().is_some_and(|g| g.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)))), "partial");
    "vg_allocation_policy" "AllocPol" 10 '<' "Allocation policy"
        |r| FieldValue::text(r.group().map(|g| g.allocation.unwrap_or(Allocation::Normal)));
    "vg_clustered" "Clustered" 10 '>' "Whether the VG uses clvmd locking" |r| flag(r, &Flags::CLUSTERED, "clustered");
    "vg_shared" "Shared" 7 '>' "Whether the VG uses lvmlockd locking"
        |r| YesNo(Some(r.group().and_then(|g| g.lock_type.as_deref()).is_some_and(|kind| kind != "none")), "shared");
    "vg_size" "VSize" 0 '>' "Total size of the extents" |r| Size(r.view.map_or(0, |v| v.sectors(v.extents())));
    "vg_free" "VFree" 0 '>' "Size of the free extents" |r| Size(r.view.map_or(0, |v| v.sectors(v.free())));
    "vg_sysid" "SYS ID" 0 '<' "System ID of the only host that may use the VG"
        |r| FieldValue::text(r.group().and_then(|g| g.system_id.as_ref()));
    "vg_systemid" "System ID" 0 '<' "Same as vg_sysid" |r| FieldValue::text(r.group().and_then(|g| g.system_id.as_ref()));
    "vg_lock_type" "LockType" 0 '<' "Lock type" |r| FieldValue::text(r.group().and_then(|g| g.lock_type.as_ref()));
    "vg_lock_args" "VLockArgs" 0 '<' "Arguments for the lock manager" |r| FieldValue::text(r.group().and_then(|g| g.lock_args.as_ref()));
    "vg_extent_size" "Ext" 0 '>' "Size of a physical extent" |r| Size(r.group().map_or(0, |g| g.extent_size.into()));
    "vg_extent_count" "#Ext" 0 '>' "Number of extents" |r| number(r, |v| v.extents());
    "vg_free_count" "Free" 0 '>' "Number of free extents" |r| number(r, |v| v.free());
    "max_lv" "MaxLV" 0 '>' "Maximum number of LVs; 0 for no limit" |r| number(r, |v| v.group.max_lv.into());
    "max_pv" "MaxPV" 0 '>' "Maximum number of PVs; 0 for no limit" |r| number(r, |v| v.group.max_pv.into());
    "pv_count" "#PV" 0 '>' "Number of PVs" |r| number(r, |v| v.group.pvs.len() as u64);
    "vg_missing_pv_count" "#PV Missing" 0 '>' "Number of missing PVs"
        |r| number(r, |v| v.group.pvs.iter().filter(|pv| pv.flags.has(&Flags::MISSING)).count() as u64);
    "lv_count" "#LV" 0 '>' "Number of visible LVs" |r| number(r, |v| v.visible.iter().filter(|is_visible| **is_visible).count() as u64);
    "snap_count" "#SN" 0 '>' "Number of snapshots" |r| number(r, |v| clvm_formats::volume::snapshot::all(v.group).count() as u64);
    "vg_seqno" "Seq" 0 '>' "Metadata sequence number, incremented by each change" |r| number(r, |v| v.group.seqno.into());
    "vg_tags" "VG Tags" 0 '<' "Tags of the VG" |r| FieldValue::sorted(r.group().map_or_else(Vec::new, |g| g.tags.clone()));
    "vg_profile" "VProfile" 0 '<' "Configuration profile of the VG" |r| FieldValue::text(r.group().and_then(|g| g.profile.as_ref()));
    "vg_mda_count" "#VMda" 0 '>' "Number of metadata areas" |r| Number(areas(r).len() as i64);
    "vg_mda_used_count" "#VMdaUse" 0 '>' "Number of metadata areas in use" |r| Number(areas(r).iter().filter(|area| is_in_use(area)).count() as i64);
    "vg_mda_free" "VMdaFree" 9 '>' "Free space in the fullest metadata area in use"
        |r| Size(areas(r).iter().filter(|area| is_in_use(area)).map(|area| free(area)).min().unwrap_or(0));
    "vg_mda_size" "VMdaSize" 9 '>' "Size of the smallest metadata area"
        |r| Size(areas(r).iter().map(|area| area.area.bytes / 512).min().unwrap_or(0));
    "vg_mda_copies" "#VMdaCps" 0 '>' "Target number of metadata areas in use" |r| match r.group().map_or(0, |g| g.metadata_copies) {
        0 => FieldValue::NamedNumber("unmanaged", 0),
        copies => Number(copies.into()),
    };
}
