//! The report fields of PVs and their devices.

use std::fs;
use std::os::unix::fs::MetadataExt;

use clvm_formats::metadata::label::Label;
use clvm_formats::metadata::scan::FoundArea;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::volume::attributes;

use super::field::ObjectType::Pv;
use super::vg::free;
use crate::inventory::is_in_use;
use crate::report::value::FieldValue;
use crate::report::value::FieldValue::{Blank, Number, Size, Text, YesNo};
use crate::report_row::{ReportRow, is_duplicate};

fn label<'v>(row: &ReportRow<'v>) -> Option<&'v Label> {
    row.inventory.scan.label(row.device?)
}

fn areas<'v>(row: &ReportRow<'v>) -> &'v [FoundArea] {
    row.scanned_pv().map_or(&[], |found| &found.areas)
}

fn flag(row: &ReportRow<'_>, flag: &Flags, word: &'static str) -> FieldValue {
    YesNo(Some(!is_duplicate(row) && row.pv().is_some_and(|pv| pv.flags.has(flag))), word)
}

fn extents(row: &ReportRow<'_>, extents: impl Fn(&crate::inventory::VgView<'_>, usize) -> u32) -> u64 {
    row.view.zip(row.pv).map_or(0, |(view, pv)| extents(view, pv).into())
}

fn device_sectors(row: &ReportRow<'_>) -> u64 {
    let device = row.device.and_then(|index| row.inventory.scan.devices.get(index));
    device.map_or(0, |device| device.size_bytes() / 512)
}

/// Converts a PV's extent count to a size. An orphan PV has no extents, and gets the size `orphan_size`.
fn sectors(
    row: &ReportRow<'_>,
    count: impl Fn(&crate::inventory::VgView<'_>, usize) -> u32,
    orphan_size: u64,
) -> FieldValue {
    match row.view.filter(|_| row.pv.is_some()) {
        Some(view) => Size(view.sectors(extents(row, count))),
        None => Size(orphan_size),
    }
}

fn device_number(row: &ReportRow<'_>, major_or_minor: impl Fn(u64) -> u32) -> FieldValue {
    let path = row.device.and_then(|index| row.inventory.scan.devices.get(index)).map(|device| device.name());
    let device = path.and_then(|path| fs::metadata(path).ok()).map(|metadata| metadata.rdev());
    // A missing device or a regular file has no device number.
    FieldValue::text(Some(device.map_or(0, major_or_minor)))
}

super::field::fields! { Pv;
    "pv_fmt" "Fmt" 0 '<' "Metadata format" |r| FieldValue::text((r.pv.is_some() || label(r).is_some()).then_some("lvm2"));
    "pv_uuid" "PV UUID" 38 '<' "Unique identifier" |r| FieldValue::text(r.pv().map(|pv| pv.uuid).or(label(r).map(|label| label.uuid)));
    "dev_size" "DevSize" 0 '>' "Size of the underlying device" |r| Size(device_sectors(r));
    "pv_name" "PV" 10 '<' "Device name" |r| match (r.pv(), r.device) {
        (Some(pv), None) => Text(pv.device.clone()),
        (_, index) => FieldValue::text(index.and_then(|index| r.inventory.scan.devices.get(index)).map(|device| device.name())),
    };
    "pv_major" "Maj" 0 '<' "Major device number" |r| device_number(r, rustix::fs::major);
    "pv_minor" "Min" 0 '<' "Minor device number" |r| device_number(r, rustix::fs::minor);
    "pv_mda_free" "PMdaFree" 9 '>' "Free space in the fullest metadata area" |r| Size(areas(r).iter().map(free).min().unwrap_or(0));
    "pv_mda_size" "PMdaSize" 9 '>' "Size of the smallest metadata area"
        |r| Size(areas(r).iter().map(|area| area.area.bytes / 512).min().unwrap_or(0));
    "pv_ext_vsn" "PExtVsn" 0 '>' "Version of the PV header extension"
        |r| FieldValue::number(label(r).map(|label| label.extension.as_ref().map_or(0, |extension| extension.version)));
    "pe_start" "1st PE" 7 '>' "Offset of the first extent"
        |r| FieldValue::size(r.pv().map(|pv| pv.pe_start).or(label(r).map(|label| label.data_area().offset / 512)));
    "pv_size" "PSize" 0 '>' "Total size of the extents" |r| {
        let orphan_size = label(r).map_or(0, |label| label.device_bytes / 512);
        sectors(r, |view, pv| view.group.pvs[pv].pe_count, orphan_size)
    };
    "pv_free" "PFree" 0 '>' "Size of the free extents" |r| {
        let orphan_size = label(r).map_or(0, |label| label.device_bytes / 512);
        sectors(r, |view, pv| view.space.free_count(pv), orphan_size)
    };
    "pv_used" "Used" 0 '>' "Size of the allocated extents" |r| sectors(r, |view, pv| view.space.used_count(pv), 0);
    "pv_attr" "Attr" 4 '<' "Attribute letters: allocatable, exported, missing"
        |r| Text(if is_duplicate(r) { "d--".to_owned() } else { r.pv().map_or_else(|| "---".to_owned(), attributes::pv) });
    "pv_allocatable" "Allocatable" 0 '>' "Whether new extents may be allocated on the PV" |r| flag(r, &Flags::ALLOCATABLE, "allocatable");
    "pv_exported" "Exported" 10 '>' "Whether the PV's VG is exported" |r| flag(r, &Flags::EXPORTED, "exported");
    "pv_missing" "Missing" 10 '>' "Whether the PV is marked as missing" |r| flag(r, &Flags::MISSING, "missing");
    "pv_pe_count" "PE" 3 '>' "Number of extents" |r| Number(extents(r, |view, pv| view.group.pvs[pv].pe_count).cast_signed());
    "pv_pe_alloc_count" "Alloc" 0 '>' "Number of allocated extents"
        |r| Number(extents(r, |view, pv| view.space.used_count(pv)).cast_signed());
    "pv_tags" "PV Tags" 0 '<' "Tags of the PV" |r| FieldValue::sorted(r.pv().map_or_else(Vec::new, |pv| pv.tags.clone()));
    "pv_mda_count" "#PMda" 0 '>' "Number of metadata areas" |r| Number(areas(r).len() as i64);
    "pv_mda_used_count" "#PMdaUse" 0 '>' "Number of metadata areas in use"
        |r| Number(areas(r).iter().filter(|area| is_in_use(area)).count() as i64);
    "pv_ba_start" "BA Start" 0 '>' "Offset of the bootloader area" |r| bootloader(r, |area| area.offset);
    "pv_ba_size" "BA Size" 0 '>' "Size of the bootloader area" |r| bootloader(r, |area| area.bytes);
    "pv_in_use" "PInUse" 0 '>' "Whether the PV belongs to a VG"
        |r| YesNo(Some(r.pv.is_some() || label(r).and_then(Label::is_used) == Some(true)), "used");
    "pv_duplicate" "Duplicate" 0 '>' "Whether another device with the same UUID is used instead" |r| YesNo(Some(is_duplicate(r)), "duplicate");
    "pv_device_id" "DeviceID" 0 '<' "Device ID"
        |r| FieldValue::text(r.pv().and_then(|pv| pv.device_id.as_ref()).map(|(_, name)| name));
    "pv_device_id_type" "DeviceIDType" 0 '<' "Type of the device ID"
        |r| FieldValue::text(r.pv().and_then(|pv| pv.device_id.as_ref()).map(|(kind, _)| kind));
}

fn bootloader(row: &ReportRow<'_>, part: impl Fn(&clvm_formats::metadata::label::Area) -> u64) -> FieldValue {
    let areas = label(row)
        .and_then(|label| label.extension.as_ref())
        .map_or(&[][..], |extension| &extension.bootloader);
    match row.scanned_pv() {
        None if row.pv.is_none() => Blank,
        _ => Size(areas.first().map_or(0, part) / 512),
    }
}
