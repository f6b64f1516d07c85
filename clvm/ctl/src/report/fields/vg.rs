//! The report fields of VGs.

use clvm_metadata::area::text_bytes_max;
use clvm_metadata::scan::FoundArea;
use clvm_metadata::vg::{Allocation, Flags};
use clvm_volume::attributes;

use super::field::ObjectType::Vg;
use crate::report::row::ReportRow;
use crate::report::value::FieldValue::{self, Is, Number, Size, Text};

/// Returns the free space for metadata in a metadata area, in sectors.
pub fn free(area: &FoundArea) -> u64 {
    let used = area.kept().map_or(0, |copy| copy.place.bytes);
    text_bytes_max(area.area.bytes).saturating_sub(used) / 512
}

/// Returns the metadata areas of a VG's PVs.
fn areas<'v>(row: &ReportRow<'v>) -> Vec<&'v FoundArea> {
    let looked = &row.world.looked;
    let pvs = row.group().into_iter().flat_map(|group| &group.pvs);
    let found = pvs.filter_map(|pv| looked.found.get(looked.place(pv.uuid)?)?.as_ref());
    found.flat_map(|found| &found.areas).collect()
}

/// Whether a metadata area is in use, rather than ignored.
pub fn is_used(area: &&&FoundArea) -> bool {
    !area.header.as_ref().is_ok_and(|header| header.is_ignored)
}

fn flag(row: &ReportRow<'_>, flag: &Flags, word: &'static str) -> FieldValue {
    Is(Some(row.group().is_some_and(|group| group.flags.has(flag))), word)
}

/// Returns a numeric VG field, which is 0 for an orphan PV.
fn number(row: &ReportRow<'_>, number: impl Fn(&crate::inventory::VgView<'_>) -> u64) -> FieldValue {
    Number(row.view.map_or(0, number).cast_signed())
}

super::field::fields! { Vg;
    "vg_fmt" "Fmt" 0 '<' "format of the metadata" |_| Text("lvm2".to_owned());
    "vg_uuid" "VG UUID" 38 '<' "its name for life" |r| FieldValue::text(r.group().map(|g| g.uuid));
    "vg_name" "VG" 0 '<' "its name" |r| FieldValue::text(r.group().map(|g| &g.name));
    "vg_attr" "Attr" 5 '<' "writeable, resizeable, exported, partial, allocation policy, clustered or shared"
        // An orphan PV has no VG, so it is shown as read-only.
        |r| Text(r.group().map_or_else(|| "r-----".to_owned(), attributes::group));
    "vg_permissions" "VPerms" 10 '<' "writeable or read-only"
        |r| Text(if r.group().is_some_and(|g| g.flags.has(&Flags::WRITE)) { "writeable" } else { "read-only" }.to_owned());
    "vg_extendable" "Extendable" 0 '>' "PVs may join and leave" |r| flag(r, &Flags::RESIZEABLE, "extendable");
    "vg_exported" "Exported" 10 '>' "nobody uses it before it is imported" |r| flag(r, &Flags::EXPORTED, "exported");
    "vg_autoactivation" "AutoAct" 0 '>' "its LVs are activated at boot"
        |r| Is(Some(!r.group().is_some_and(|g| g.flags.has(&Flags::NOAUTOACTIVATE))), "enabled");
    "vg_partial" "Partial" 10 '>' "PVs are missing"
        |r| Is(Some(r.group().is_some_and(|g| g.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)))), "partial");
    "vg_allocation_policy" "AllocPol" 10 '<' "where new extents go"
        |r| FieldValue::text(r.group().map(|g| g.allocation.unwrap_or(Allocation::Normal)));
    "vg_clustered" "Clustered" 10 '>' "clvmd locks it" |r| flag(r, &Flags::CLUSTERED, "clustered");
    "vg_shared" "Shared" 7 '>' "lvmlockd locks it"
        |r| Is(Some(r.group().and_then(|g| g.lock_type.as_deref()).is_some_and(|kind| kind != "none")), "shared");
    "vg_size" "VSize" 0 '>' "of all extents" |r| Size(r.view.map_or(0, |v| v.sectors(v.extents())));
    "vg_free" "VFree" 0 '>' "of the free ones" |r| Size(r.view.map_or(0, |v| v.sectors(v.free())));
    "vg_sysid" "SYS ID" 0 '<' "the one machine that may use it" |r| FieldValue::text(r.group().and_then(|g| g.system_id.as_ref()));
    "vg_systemid" "System ID" 0 '<' "the same" |r| FieldValue::text(r.group().and_then(|g| g.system_id.as_ref()));
    "vg_lock_type" "LockType" 0 '<' "who locks it" |r| FieldValue::text(r.group().and_then(|g| g.lock_type.as_ref()));
    "vg_lock_args" "VLockArgs" 0 '<' "for that one" |r| FieldValue::text(r.group().and_then(|g| g.lock_args.as_ref()));
    "vg_extent_size" "Ext" 0 '>' "of one extent" |r| Size(r.group().map_or(0, |g| g.extent_size.into()));
    "vg_extent_count" "#Ext" 0 '>' "extents" |r| number(r, |v| v.extents());
    "vg_free_count" "Free" 0 '>' "free extents" |r| number(r, |v| v.free());
    "max_lv" "MaxLV" 0 '>' "LVs that it may have; 0: any number" |r| number(r, |v| v.group.max_lv.into());
    "max_pv" "MaxPV" 0 '>' "PVs that it may have; 0: any number" |r| number(r, |v| v.group.max_pv.into());
    "pv_count" "#PV" 0 '>' "PVs" |r| number(r, |v| v.group.pvs.len() as u64);
    "vg_missing_pv_count" "#PV Missing" 0 '>' "PVs that are away"
        |r| number(r, |v| v.group.pvs.iter().filter(|pv| pv.flags.has(&Flags::MISSING)).count() as u64);
    "lv_count" "#LV" 0 '>' "LVs that users see" |r| number(r, |v| v.visible.iter().filter(|is_visible| **is_visible).count() as u64);
    "snap_count" "#SN" 0 '>' "snapshots among them" |r| number(r, |v| clvm_volume::snapshot::all(v.group).count() as u64);
    "vg_seqno" "Seq" 0 '>' "grows with each change" |r| number(r, |v| v.group.seqno.into());
    "vg_tags" "VG Tags" 0 '<' "its tags" |r| FieldValue::sorted(r.group().map_or_else(Vec::new, |g| g.tags.clone()));
    "vg_profile" "VProfile" 0 '<' "its profile" |r| FieldValue::text(r.group().and_then(|g| g.profile.as_ref()));
    "vg_mda_count" "#VMda" 0 '>' "metadata areas" |r| Number(areas(r).len() as i64);
    "vg_mda_used_count" "#VMdaUse" 0 '>' "those in use" |r| Number(areas(r).iter().filter(is_used).count() as i64);
    "vg_mda_free" "VMdaFree" 9 '>' "room in the fullest of them"
        |r| Size(areas(r).iter().filter(is_used).map(|area| free(area)).min().unwrap_or(0));
    "vg_mda_size" "VMdaSize" 9 '>' "the size of the smallest" |r| Size(areas(r).iter().map(|area| area.area.bytes / 512).min().unwrap_or(0));
    "vg_mda_copies" "#VMdaCps" 0 '>' "how many are to be in use" |r| match r.group().map_or(0, |g| g.metadata_copies) {
        0 => FieldValue::Word("unmanaged", 0),
        copies => Number(copies.into()),
    };
}
