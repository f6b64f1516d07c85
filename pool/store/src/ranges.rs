//! Arithmetic on lists of byte ranges.
use std::collections::BTreeSet;
use std::ops::Range;

pub(crate) fn total_bytes(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Appends a range, and merges it with the last one if they touch.
pub(crate) fn push(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if (last.start..=last.end).contains(&range.start) => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

pub(crate) fn merged(ranges: impl IntoIterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut all = Vec::new();
    for range in ranges {
        push(&mut all, range);
    }

    all
}

pub(crate) fn subtract(
    ranges: impl IntoIterator<Item = Range<u64>>,
    holes: impl IntoIterator<Item = Range<u64>>,
) -> Vec<Range<u64>> {
    let mut holes = Vec::from_iter(holes);
    holes.sort_unstable_by_key(|hole| hole.start);

    let mut rest = Vec::new();
    for Range { mut start, end } in ranges {
        for hole in &holes {
            push(&mut rest, start..hole.start.min(end));
            start = start.max(hole.end);
        }
        push(&mut rest, start..end);
    }
    rest
}

/// Divides a range wherever one of `others` starts or ends.
pub(crate) fn cut(range: &Range<u64>, others: &[Range<u64>]) -> Vec<Range<u64>> {
    let inner = others.iter().flat_map(|other| [other.start, other.end]).filter(|at| range.contains(at));
    let bounds = Vec::from_iter(BTreeSet::from_iter(inner.chain([range.start, range.end])));

    bounds.windows(2).map(|pair| pair[0]..pair[1]).collect()
}

/// Removes up to `bytes` from the start of a list.
pub(crate) fn take(ranges: &mut Vec<Range<u64>>, bytes: u64) -> Vec<Range<u64>> {
    let taken = Vec::from_iter(translate(ranges, 0, bytes));

    *ranges = subtract(ranges.clone(), taken.clone());
    taken
}

/// The opposite of [`translate`]: the part of the LV from a disk offset to the end of its range.
pub(crate) fn locate(ranges: &[Range<u64>], offset: u64) -> Option<Range<u64>> {
    let index = ranges.iter().position(|range| range.contains(&offset))?;
    let end = total_bytes(&ranges[..=index]);

    Some(end - (ranges[index].end - offset)..end)
}

/// Translates a part of an LV that consists of `ranges` to parts of the disk.
pub(crate) fn translate(ranges: &[Range<u64>], offset: u64, len: u64) -> impl Iterator<Item = Range<u64>> {
    let mut end = 0;
    ranges.iter().filter_map(move |range| {
        let start = end;
        end += range.end - range.start;

        let from = offset.max(start);
        let to = (offset + len).min(end);
        (from < to).then(|| range.start + from - start..range.start + to - start)
    })
}
