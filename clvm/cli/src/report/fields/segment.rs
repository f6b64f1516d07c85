//! The report fields of segments.

use clvm_formats::metadata::vg::{Segment, SegmentArea, SegmentKind};

use super::field::ObjectType::Segment as SegmentObject;
use super::relations;
use crate::inventory::type_name;
use crate::report::value::FieldValue;
use crate::report::value::FieldValue::{Blank, List, Number, Size, Text, YesNo};
use crate::report_row::ReportRow;

/// Returns the areas that a segment maps to: for each, the name, whether it is an LV, the first extent and the extent count.
fn segment_areas(row: &ReportRow<'_>, is_metadata: bool) -> Vec<(String, bool, u32, u32)> {
    let (Some(group), Some(segment)) = (row.group(), row.segment()) else { return Vec::new() };
    let lv = |name: &str| {
        (name.to_owned(), true, 0, group.lv(name).map_or(0, clvm_formats::metadata::LogicalVolume::extents))
    };

    match &segment.kind {
        SegmentKind::Raid(raid) if is_metadata => {
            raid.legs.iter().filter_map(|leg| leg.metadata.as_deref()).map(lv).collect()
        }
        _ if is_metadata => Vec::new(),
        SegmentKind::Raid(raid) => raid
            .legs
            .iter()
            .map(|leg| (leg.image.clone(), true, segment.start_extent, segment.extent_count))
            .collect(),
        SegmentKind::ThinPool(pool) => vec![(pool.data.clone(), true, 0, segment.extent_count)],
        _ => {
            let describe = |area: &SegmentArea| match area {
                SegmentArea::Pv { pv, extent } => {
                    let name = group.pvs.get(*pv).map_or("[unknown]", |pv| &pv.device);
                    (name.to_owned(), false, *extent, segment.area_extents())
                }
                SegmentArea::Lv { name, extent } => (name.clone(), true, *extent, segment.area_extents()),
            };
            segment.areas().iter().map(describe).collect()
        }
    }
}

fn devices(row: &ReportRow<'_>, is_metadata: bool) -> FieldValue {
    let shown = |(name, _, start, _): (String, bool, u32, u32)| format!("{name}({start})");
    List(segment_areas(row, is_metadata).into_iter().map(shown).collect(), ',')
}

fn ranges(row: &ReportRow<'_>, is_metadata: bool, separator: char) -> FieldValue {
    let shown = |(name, is_lv, start, count): (String, bool, u32, u32)| {
        let name = match row.view {
            Some(view) if is_lv && separator == ',' => view.display_name(&name),
            _ => name,
        };
        format!("{name}:{start}-{}", (start + count).saturating_sub(1))
    };
    List(segment_areas(row, is_metadata).into_iter().map(shown).collect(), separator)
}

/// Returns the pool segment of a thin pool, or of the pool that contains a thin volume.
fn pool<'v>(row: &ReportRow<'v>) -> Option<&'v clvm_formats::metadata::vg::ThinPool> {
    let (group, lv) = row.group().zip(row.lv())?;
    lv.thin_pool().or_else(|| relations::pool_of(group, lv)?.thin_pool())
}

fn stripe_count(segment: &Segment) -> usize {
    match &segment.kind {
        SegmentKind::Raid(raid) => raid.legs.len(),
        SegmentKind::ThinPool(_) => 1,
        _ => segment.areas().len(),
    }
}

fn sectors(row: &ReportRow<'_>, sectors: impl Fn(&Segment) -> u32) -> FieldValue {
    Size(row.segment().map_or(0, sectors).into())
}

fn chunk(row: &ReportRow<'_>) -> FieldValue {
    let store = row
        .group()
        .zip(row.lv())
        .and_then(|(group, lv)| clvm_formats::volume::snapshot::snapshot_of_cow_store(group, &lv.name));

    let pool = row.lv().and_then(|lv| lv.thin_pool()).map(|pool| pool.chunk_size);
    Size(store.map(|snapshot| snapshot.chunk_size).or(pool).unwrap_or(0).into())
}

/// Converts extents to a size in sectors.
fn size(row: &ReportRow<'_>, extents: u32) -> FieldValue {
    row.view.map_or(Blank, |view| Size(view.sectors(extents.into())))
}

/// Returns the segment's extent count, or the length of a free range on a PV.
fn count(row: &ReportRow<'_>) -> u32 {
    let free = row.extents.filter(|_| row.lv.is_none()).map(|(_, count)| count);
    free.or(row.segment().map(|segment| segment.extent_count)).unwrap_or(0)
}

super::field::fields! { SegmentObject;
    "segtype" "Type" 0 '<' "Segment type" |r| Text(r.segment().map_or("free", type_name).to_owned());
    "stripes" "#Str" 0 '>' "Number of stripes or images" |r| Number(r.segment().map_or(0, stripe_count) as i64);
    "data_stripes" "#DStr" 0 '>' "Number of stripes or images that hold data" |r| Number(r.segment().map_or(0, stripe_count) as i64);
    "reshape_len" "RSize" 0 '<' "" |_| Blank;
    "reshape_len_le" "RSize" 0 '<' "" |_| Blank;
    "data_copies" "#Cpy" 0 '>' "Number of data copies" |r| Number(match r.segment().map(|segment| &segment.kind) {
        Some(SegmentKind::Raid(raid)) if raid.has_supported_layout() => (raid.legs.len() / raid.stripes()) as i64,
        _ => 1,
    });
    "data_offset" "DOff" 0 '<' "" |_| Blank;
    "new_data_offset" "NOff" 0 '<' "" |_| Blank;
    "parity_chunks" "#Par" 0 '>' "Number of RAID parity chunks" |r| match r.segment().map(|segment| &segment.kind) {
        Some(SegmentKind::Raid(_)) => Number(1),
        _ => Blank,
    };
    "stripe_size" "Stripe" 0 '>' "Amount of data written to one stripe before moving to the next" |r| sectors(r, |segment| match &segment.kind {
        SegmentKind::Striped(striped) => striped.stripe_size,
        SegmentKind::Raid(raid) => raid.stripe_size.unwrap_or(0),
        _ => 0,
    });
    "region_size" "Region" 0 '>' "Size of a RAID resync region" |r| sectors(r, |segment| match &segment.kind {
        SegmentKind::Raid(raid) => raid.region_size.unwrap_or(0),
        SegmentKind::Mirror(mirror) => mirror.region_size.unwrap_or(0),
        _ => 0,
    });
    "chunk_size" "Chunk" 0 '>' "Chunk size of a snapshot or thin pool" chunk;
    "thin_count" "#Thins" 0 '>' "Number of thin volumes in a pool" |r| {
        let name = r.lv().filter(|lv| lv.thin_pool().is_some()).map(|lv| &lv.name);
        let lvs = r.group().into_iter().flat_map(|group| &group.lvs);
        let count = |name: &String| lvs.filter(|lv| lv.thin().is_some_and(|thin| thin.pool == *name)).count();
        FieldValue::number(name.map(|name| count(name) as i64))
    };
    "discards" "Discards" 0 '<' "How a thin pool handles discards" |r| FieldValue::text(pool(r).map(|pool| pool.discards.name()));
    "cache_metadata_format" "CMFmt" 0 '<' "" |_| Blank;
    "cache_mode" "CacheMode" 0 '<' "" |_| Blank;
    "zero" "Zero" 0 '>' "Whether a thin pool zeroes new chunks" |r| YesNo(pool(r).map(|pool| pool.zero_new_blocks), "zero");
    "transaction_id" "TransId" 0 '>' "Current transaction ID of a pool, or the one that created a thin volume" |r| FieldValue::number(match r.segment().map(|segment| &segment.kind) {
        Some(SegmentKind::ThinPool(pool)) => Some(pool.transaction_id.cast_signed()),
        Some(SegmentKind::Thin(thin)) => Some(thin.transaction_id.cast_signed()),
        _ => None,
    });
    "thin_id" "ThId" 0 '>' "Device ID of a thin volume in its pool"
        |r| FieldValue::number(r.lv().and_then(|lv| lv.thin()).map(|thin| thin.device_id));
    "seg_start" "Start" 0 '>' "Offset of the segment in the LV" |r| size(r, r.segment().map_or(0, |segment| segment.start_extent));
    "seg_start_pe" "Start" 0 '>' "Offset of the segment in the LV, in extents"
        |r| Number(r.segment().map_or(0, |segment| segment.start_extent).into());
    "seg_size" "SSize" 0 '>' "Size of the segment" |r| size(r, count(r));
    "seg_size_pe" "SSize" 0 '>' "Size of the segment, in extents" |r| Number(count(r).into());
    "seg_tags" "Seg Tags" 0 '<' "Tags of the segment"
        |r| FieldValue::sorted(r.segment().map_or_else(Vec::new, |segment| segment.tags.clone()));
    "seg_pe_ranges" "PE Ranges" 0 '<' "Underlying extent ranges, in command-line format" |r| ranges(r, false, ' ');
    "seg_le_ranges" "LE Ranges" 0 '<' "Underlying extent ranges, separated by commas" |r| ranges(r, false, ',');
    "seg_metadata_le_ranges" "Metadata LE Ranges" 0 '<' "Extent ranges of the RAID metadata" |r| ranges(r, true, ',');
    "devices" "Devices" 0 '<' "Underlying devices, each with its first extent" |r| devices(r, false);
    "metadata_devices" "Metadata Devs" 0 '<' "Underlying metadata devices" |r| devices(r, true);
    "seg_monitor" "Monitor" 0 '<' "Blank, because Plinth does not use dmeventd" |_| Blank;
    "cache_policy" "CachePolicy" 0 '<' "" |_| Blank;
    "cache_settings" "CacheSettings" 0 '<' "" |_| Blank;
    "vdo_compression" "VDOCompression" 0 '<' "" |_| Blank;
    "vdo_deduplication" "VDODeduplication" 0 '<' "" |_| Blank;
    "vdo_use_metadata_hints" "VDOMetadataHints" 0 '<' "" |_| Blank;
    "vdo_minimum_io_size" "VDOMinimumIOSize" 0 '<' "" |_| Blank;
    "vdo_block_map_cache_size" "VDOBlockMapCacheSize" 0 '<' "" |_| Blank;
    "vdo_block_map_era_length" "VDOBlockMapEraLength" 0 '<' "" |_| Blank;
    "vdo_use_sparse_index" "VDOSparseIndex" 0 '<' "" |_| Blank;
    "vdo_index_memory_size" "VDOIndexMemorySize" 0 '<' "" |_| Blank;
    "vdo_slab_size" "VDOSlabSize" 0 '<' "" |_| Blank;
    "vdo_ack_threads" "VDOAckThreads" 0 '<' "" |_| Blank;
    "vdo_bio_threads" "VDOBioThreads" 0 '<' "" |_| Blank;
    "vdo_bio_rotation" "VDOBioRotation" 0 '<' "" |_| Blank;
    "vdo_cpu_threads" "VDOCPUThreads" 0 '<' "" |_| Blank;
    "vdo_hash_zone_threads" "VDOHashZoneThreads" 0 '<' "" |_| Blank;
    "vdo_logical_threads" "VDOLogicalThreads" 0 '<' "" |_| Blank;
    "vdo_physical_threads" "VDOPhysicalThreads" 0 '<' "" |_| Blank;
    "vdo_max_discard" "VDOMaxDiscard" 0 '<' "" |_| Blank;
    "vdo_write_policy" "VDOWritePolicy" 0 '<' "" |_| Blank;
    "vdo_header_size" "VDOHeaderSize" 0 '<' "" |_| Blank;
}

mod pv_segments {
    use crate::report::fields::field::ObjectType::PvSegment;
    use crate::report::value::FieldValue::Number;

    crate::report::fields::field::fields! { PvSegment;
        "pvseg_start" "Start" 0 '>' "First physical extent of the segment" |r| Number(r.extents.map_or(0, |(start, _)| start).into());
        "pvseg_size" "SSize" 0 '>' "Number of extents" |r| Number(r.extents.map_or(0, |(_, count)| count).into());
    }
}
pub use pv_segments::FIELDS as PV_SEGMENT_FIELDS;
