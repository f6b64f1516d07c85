//! The labels of all of a pool's disks.
//!
//! Each write raises all generations by one, so a crash leaves them at most one apart. A disk that is further behind has missed writes.

use std::ops::Range;

use checksums::{LABEL_OFFSETS, Placement};
use clvm_formats::metadata::SECTOR_BYTES;
use pool_catalog::{ErrorKind, PoolResult};

use crate::disk::{DiskIo, io_error};
use crate::disk_set::{disk_base, split};
use crate::label::{
    AreaRanges, Areas, BORROWED_METADATA, GAP_BASE, JOURNAL, LOG_BYTES_MAX, Label, REMOVED_DISKS, Segment,
};
use crate::ranges::{subtract, take, total_bytes, translate};

const MIB: u64 = 1 << 20;
/// A disk's metadata borrows no further extent once it has this many, so that its label has space for the disk to grow.
const METADATA_SEGMENTS_MAX: usize = 24;
/// The thin metadata's size limits, in MiB. The upper one is the kernel's.
const METADATA_MIB: (u64, u64) = (4, 16_192);

/// The size of the thin metadata for disks of this total size.
pub(crate) fn metadata_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 128 / MIB).clamp(METADATA_MIB.0, METADATA_MIB.1) * MIB
}

/// The size of the write log for a first disk of this size. A full half of it forces a commit.
pub(crate) fn log_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 256 / MIB * MIB).clamp(MIB, LOG_BYTES_MAX)
}

/// The labels, by disk. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct Labels(Vec<Label>);

fn area_end(labels: &[Label], area: fn(&Label) -> &Vec<Segment>) -> u64 {
    labels.iter().flat_map(area).map(|segment| segment.range.end - segment.range.start).sum()
}

/// Appends ranges to an area that ends at `position`.
pub(crate) fn append(segments: &mut Vec<Segment>, mut position: u64, ranges: Vec<Range<u64>>) {
    for range in ranges {
        let bytes = range.end - range.start;

        match segments.last_mut() {
            Some(last)
                if last.range.end == range.start
                    && last.position + range.start - last.range.start == position =>
            {
                last.range.end = range.end;
            }
            _ => segments.push(Segment { position, range }),
        }
        position += bytes;
    }
}

/// Joins the segments of these disks. Those of missing or removed disks become addresses that no disk has.
pub(crate) fn join_areas(labels: &[Label]) -> AreaRanges {
    let join = |area: fn(&Label) -> &Vec<Segment>, bytes_min: u64| {
        let mut segments = Vec::new();
        for label in labels {
            segments.extend(area(label).iter().map(|segment| (segment, disk_base(label.index))));
        }
        segments.sort_unstable_by_key(|(segment, _)| segment.position);

        let mut ranges = Vec::new();
        let mut end = 0;
        for (Segment { position, range }, base) in segments {
            if *position != end {
                ranges.push(GAP_BASE + end..GAP_BASE + end + position.abs_diff(end));
            }

            ranges.push(base + range.start..base + range.end);
            end = position + range.end - range.start;
        }

        ranges.extend((end < bytes_min).then_some(GAP_BASE + end..GAP_BASE + bytes_min));
        ranges
    };

    Areas {
        metadata: join(|label| &label.areas.metadata, 0),
        metadata_copy: join(|label| &label.areas.metadata_copy, 0),
        data: join(|label| &label.areas.data, labels.iter().map(|label| label.data_bytes).max().unwrap_or(0)),
        log: join(|label| &label.areas.log, 0),
    }
}

/// For each of the pool's disks, its position among `found`, if it is there. A removed disk has no number. This is `None` if the pool
/// has never lost a disk, so that each label has its disk's current number.
pub fn member_order(found: &[Option<Label>]) -> Option<Vec<Option<usize>>> {
    let uuid = &found.iter().flatten().next()?.uuid;
    let own = || {
        found
            .iter()
            .enumerate()
            .filter_map(|(at, label)| Some((at, label.as_ref().filter(|label| label.uuid == *uuid)?)))
    };

    let (_, newest) = own().max_by_key(|(_, label)| (label.removals, label.index == 0, label.generation))?;
    let find = |member| {
        own().filter(|(_, label)| label.member() == Some(member)).max_by_key(|(_, label)| label.generation)
    };

    (newest.removals > 0)
        .then(|| newest.members.iter().map(|member| find(member).map(|(at, _)| at)).collect())
}

/// Removes disk addresses from an area's segments.
fn cut_out(segments: &[Segment], holes: &[Range<u64>]) -> Vec<Segment> {
    let rest = |segment: &Segment| {
        let Segment { position, range } = segment.clone();
        let parts = subtract(Some(range.clone()), holes.iter().cloned()).into_iter();

        parts.map(move |part| Segment { position: position + part.start - range.start, range: part })
    };

    segments.iter().flat_map(rest).collect()
}

/// The first disk that has missed writes.
pub(crate) fn find_stale(labels: &[Label]) -> Option<String> {
    let newest = labels.iter().map(|label| label.generation).max()?;
    let Label { index, generation, .. } = labels.iter().find(|label| newest - label.generation > 1)?;

    Some(format!(
        "disk {index} is a replaced disk or an old clone: it has generation {generation}, but the pool has {newest}"
    ))
}

impl Labels {
    /// The smallest extent of the metadata, together with its copy.
    pub const BORROWED_BYTES_MIN: u64 = 2 * MIB;

    pub fn single(label: Label) -> Labels {
        Labels(vec![label])
    }

    /// Checks that these are the current disks of one pool, in order.
    pub fn assemble(mut labels: Vec<Label>) -> PoolResult<Labels> {
        let refuse = |reason: String| Err(ErrorKind::Storage.error(reason));
        let Some(first) = labels.first().cloned() else { return refuse("the pool has no disk".to_owned()) };

        for (index, label) in labels.iter().enumerate() {
            label.check()?;
            let is_expected_disk = label.uuid == first.uuid
                && (label.index == index || label.removals < first.removals)
                && first.members.get(index) == label.member();
            if !is_expected_disk {
                return refuse(format!("disk {index} of the pool is missing: another disk is in its place"));
            }
        }
        if labels.len() != first.members.len() {
            return refuse(format!(
                "the pool has {} disks, but {} were found",
                first.members.len(),
                labels.len()
            ));
        }
        if let Some(stale) = find_stale(&labels) {
            return refuse(format!("{stale}; attach the current disk, or see `plinth pool check`"));
        }

        // The first disk's label decides everything that the labels share.
        for (index, label) in labels.iter_mut().enumerate() {
            *label = Label {
                index,
                generation: label.generation,
                paired_generation: label.paired_generation,
                checksums: label.checksums.clone(),
                bytes: label.bytes,
                areas: label.areas.clone(),
                ..first.clone()
            };
        }

        let mut labels = Labels(labels);
        let ranges = labels.ranges();
        let is_complete = |area: &Vec<Range<u64>>| area.iter().all(|range| range.start < GAP_BASE);
        let is_possible = [&ranges.metadata, &ranges.metadata_copy, &ranges.log].into_iter().all(is_complete)
            && (is_complete(&ranges.data) || first.removals > 0)
            && !ranges.metadata.is_empty()
            && !ranges.data.is_empty()
            && total_bytes(&ranges.metadata) == total_bytes(&ranges.metadata_copy);
        if !is_possible {
            return refuse("the labels of the pool's disks describe an impossible layout".to_owned());
        }

        // A crash may have kept the first disk's label from getting the feature.
        if !ranges.borrowed_metadata().is_empty() {
            labels.update(|label| _ = label.features.insert(BORROWED_METADATA.to_owned()));
        }

        Ok(labels)
    }

    pub fn first(&self) -> &Label {
        &self.0[0]
    }

    pub fn all(&self) -> &[Label] {
        &self.0
    }

    pub fn ranges(&self) -> AreaRanges {
        join_areas(&self.0)
    }

    /// Changes something that all labels share.
    pub fn update(&mut self, change: impl Fn(&mut Label)) {
        for label in &mut self.0 {
            change(label);
        }
    }

    pub fn mark_paired(&mut self, index: usize) {
        if let Some(label) = self.0.get_mut(index) {
            label.paired_generation = label.generation;
        }
    }

    pub fn check_size(&self) -> PoolResult {
        self.0.iter().try_for_each(Label::check_size)
    }

    /// Writes each disk's older copy first, so that a torn write never brings back an earlier layout.
    fn write_generation(&mut self, io: &dyn DiskIo, generation: u64) -> PoolResult {
        let mut orders = Vec::new();
        for label in &mut self.0 {
            let stored =
                Label::read_copies(io, disk_base(label.index))?.map(|copy| copy.map(|copy| copy.generation));
            let [first, second] = LABEL_OFFSETS;
            orders.push(if stored[0] <= stored[1] { [first, second] } else { [second, first] });
            label.generation = generation;
        }

        for copy in 0..LABEL_OFFSETS.len() {
            for (label, offsets) in self.0.iter().zip(&orders) {
                io.write(disk_base(label.index) + offsets[copy], &label.encode(offsets[copy])?)
                    .map_err(io_error)?;
            }
            io.flush().map_err(io_error)?;
        }

        Ok(())
    }

    fn generation(&self) -> u64 {
        self.0.iter().map(|label| label.generation).max().unwrap_or(0)
    }

    /// Writes the next generation. After an error, the pool must be opened again.
    pub fn write(&mut self, io: &dyn DiskIo) -> PoolResult {
        self.write_generation(io, self.generation().saturating_add(1))
    }

    /// Completes an interrupted write, so that the next one leaves no disk two generations behind.
    pub fn settle(&mut self, io: &dyn DiskIo) -> PoolResult {
        if self.0.len() > 1 { self.write_generation(io, self.generation()) } else { Ok(()) }
    }

    /// Writes the labels so that earlier copies of a disk no longer fit the other disks.
    pub fn outdate_copies(&mut self, io: &dyn DiskIo) -> PoolResult {
        if self.0.len() > 1 {
            self.write(io)?;
        }

        self.write(io)
    }

    /// Adds a disk that has no areas yet.
    pub fn push(&mut self, member: &str, checksums: Placement) {
        self.update(|label| label.members.push(member.to_owned()));

        let label = Label {
            index: self.0.len(),
            paired_generation: 0,
            checksums,
            bytes: JOURNAL.end,
            areas: Areas::default(),
            ..self.first().clone()
        };
        self.0.push(label);
    }

    /// These labels with up to half as much metadata again, which takes at most `bytes_max` of the `free` chunks together with its copy.
    /// It is `None` if the chunks are too few, or if the metadata or the label has reached its limit.
    pub fn with_more_metadata(&self, free: &Range<u64>, bytes_max: u64) -> Option<Labels> {
        let areas = self.ranges();
        let size = total_bytes(&areas.metadata);
        let chunk_bytes = u64::from(self.first().chunk_sectors) * SECTOR_BYTES;

        // LVM2 describes the metadata in whole extents.
        let space = translate(&areas.data, free.start * chunk_bytes, (free.end - free.start) * chunk_bytes)
            .map(|range| range.start.next_multiple_of(MIB)..range.end / MIB * MIB)
            .filter(|range| !range.is_empty())
            .max_by_key(|range| range.end - range.start)?;
        let wanted = (size / 2).min(metadata_bytes(u64::MAX).saturating_sub(size));
        let bytes = wanted.min(bytes_max.min(space.end - space.start) / 2) / MIB * MIB;

        let (index, start) = split(space.end - 2 * bytes);
        let mut labels = self.0.clone();
        let areas = &mut labels.get_mut(index)?.areas;

        // Small steps would fill the label with extents.
        if bytes < (size / 64).clamp(MIB, 16 * MIB) || areas.metadata.len() >= METADATA_SEGMENTS_MAX {
            return None;
        }

        // Writes allocate the end of a free run last.
        append(&mut areas.metadata, size, Vec::from_iter(Some(start..start + bytes)));
        append(&mut areas.metadata_copy, size, Vec::from_iter(Some(start + bytes..start + 2 * bytes)));

        Labels::assemble(labels).ok().filter(|labels| labels.check_size().is_ok())
    }

    /// These labels without a disk. Its metadata and log take the end of the data space of the disk that is then the first.
    /// Returns `None` if that disk is too small for them.
    pub fn without(&self, index: usize) -> Option<Labels> {
        let data_bytes = total_bytes(&self.ranges().data);
        let mut labels = self.0.clone();
        let Areas { metadata, metadata_copy, log, .. } = labels.remove(index).areas;
        let first = labels.first_mut()?;

        // LVM2 describes the areas in whole extents.
        let data = first.areas.data.iter().map(|segment| segment.range.clone());
        let whole = subtract(data, first.other_than_data()).into_iter();
        let mut free =
            Vec::from_iter(whole.map(|range| range.start.next_multiple_of(MIB)..range.end / MIB * MIB));
        free.retain(|range| !range.is_empty());

        let bytes = |segment: &Segment| segment.range.end - segment.range.start;
        let needed: u64 = [&metadata, &metadata_copy, &log].into_iter().flatten().map(bytes).sum();
        let kept = total_bytes(&free).checked_sub(needed.next_multiple_of(MIB))?;
        take(&mut free, kept);
        first.areas.data = cut_out(&first.areas.data, &free);

        let areas = &mut first.areas;
        for (old, new) in [
            (metadata, &mut areas.metadata),
            (metadata_copy, &mut areas.metadata_copy),
            (log, &mut areas.log),
        ] {
            for segment in old {
                append(new, segment.position, take(&mut free, bytes(&segment)));
            }
        }

        first.index = 0;
        first.members.remove(index);
        first.features.insert(REMOVED_DISKS.to_owned());
        first.removals += 1;
        first.data_bytes = data_bytes;
        Labels::assemble(labels).ok()
    }

    /// Writes the next generation of only the first label, which commits a removal. [`Labels::settle`] must follow.
    pub fn write_first(&mut self, io: &dyn DiskIo) -> PoolResult {
        let mut first = Labels::single(self.first().clone());
        first.write_generation(io, self.generation().saturating_add(1))?;

        self.0[0].generation = first.generation();
        Ok(())
    }

    /// Divides a disk's space up to `bytes`. Returns whether there was any.
    pub fn extend(&mut self, index: usize, bytes: u64) -> bool {
        let metadata_end = area_end(&self.0, |label| &label.areas.metadata);
        let data_end = total_bytes(&self.ranges().data);
        let other_bytes: u64 =
            self.0.iter().filter(|label| label.index != index).map(|label| label.bytes).sum();

        let label = &mut self.0[index];
        let end = label.checksums.covered_bytes(bytes) / MIB * MIB;
        if end <= label.bytes {
            return false;
        }

        let mut free = subtract(
            Some(label.bytes..end),
            label.checksums.extents.iter().cloned().chain(label.checksums.growth_extents()),
        );

        let wanted = metadata_bytes(other_bytes + end).saturating_sub(metadata_end);
        let added = wanted.min(total_bytes(&free) / 8 / MIB * MIB);
        // Small steps would fill the label with extents.
        if added >= metadata_end / 4 {
            append(&mut label.areas.metadata, metadata_end, take(&mut free, added));
            append(&mut label.areas.metadata_copy, metadata_end, take(&mut free, added));
        }

        let is_new_pool = data_end == 0;
        if is_new_pool {
            append(&mut label.areas.log, 0, take(&mut free, log_bytes(end)));
        }

        append(&mut label.areas.data, data_end, free);
        label.bytes = end;
        true
    }
}
