//! The extents that a command may allocate, as its arguments specify.
//!
//! ```text
//!   /dev/sdb           the whole PV
//!   /dev/sdb:0-99:200- extents 0 to 99, and 200 to the end
//!   /dev/sdb:5+10      ten extents, starting at 5
//!   @fast              all PVs with that tag
//! ```

use std::ops::Range;

use crate::metadata::VolumeGroup;
use crate::metadata::vg::Flags;
use crate::volume::VgChangeError;
use crate::volume::extent_map::ExtentMap;

/// The PVs and extent ranges that are available for an allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PvSelection {
    /// The PV indices, each with its usable ranges. The order is significant.
    pub(crate) pvs: Vec<(usize, Vec<Range<u32>>)>,
    /// The tags that define sites. See [`PvSelection::with_sites`].
    pub(crate) sites: Vec<String>,
}

impl PvSelection {
    /// Selects all allocatable PVs.
    pub fn all(group: &VolumeGroup) -> PvSelection {
        let all = group.pvs.iter().enumerate().filter(|(_, pv)| is_allocatable(&pv.flags));
        let pvs = all.map(|(at, pv)| (at, std::iter::once(0..pv.pe_count).collect())).collect();
        PvSelection { pvs, sites: Vec::new() }
    }

    /// Parses PV arguments. No arguments select all PVs.
    ///
    /// # Errors
    /// An argument names no PV of the VG, or no valid extents of it.
    pub fn parse(group: &VolumeGroup, arguments: &[&str]) -> Result<PvSelection, VgChangeError> {
        if arguments.is_empty() {
            return Ok(PvSelection::all(group));
        }

        let mut choice = PvSelection::default();
        for argument in arguments {
            if let Some(tag) = argument.strip_prefix('@') {
                for (at, pv) in group.pvs.iter().enumerate() {
                    if pv.tags.iter().any(|other| other == tag) {
                        choice.add(group, at, 0..pv.pe_count)?;
                    }
                }
                continue;
            }

            // A path may contain colons too, so use the longest prefix that names a PV.
            let ends = argument.match_indices(':').map(|(at, _)| at).chain([argument.len()]);
            let named = ends.rev().find_map(|end| {
                let at = group.pvs.iter().position(|pv| pv.device == argument[..end])?;
                Some((at, &argument[end..]))
            });

            let not_found = || {
                let name = argument.split(':').next().unwrap_or_default();
                VgChangeError::NoPv(name.to_owned(), group.name.clone())
            };

            let (at, ranges) = named.ok_or_else(not_found)?;
            let count = group.pvs[at].pe_count;

            if ranges.is_empty() {
                choice.add(group, at, 0..count)?;
            }

            for range in ranges.split(':').skip(1) {
                choice.add(group, at, parse_range(range, count)?)?;
            }
        }

        let extent_map = ExtentMap::of(group);
        choice.pvs.retain(|(pv, _)| extent_map.free_count(*pv) > 0 && is_allocatable(&group.pvs[*pv].flags));

        if choice.pvs.is_empty() { Err(VgChangeError::NoSpaceOnPvs) } else { Ok(choice) }
    }

    fn add(&mut self, group: &VolumeGroup, pv: usize, range: Range<u32>) -> Result<(), VgChangeError> {
        let Some((_, ranges)) = self.pvs.iter_mut().find(|(at, _)| *at == pv) else {
            self.pvs.push((pv, vec![range]));
            return Ok(());
        };

        if let Some(other) = ranges.iter().find(|r| r.start < range.end && range.start < r.end) {
            let display_range = |r: &Range<u32>| format!("{}-{}", r.start, r.end.saturating_sub(1));
            return Err(VgChangeError::Overlap(
                display_range(&range),
                display_range(other),
                group.pvs[pv].device.clone(),
            ));
        }

        ranges.push(range);
        Ok(())
    }

    /// Treats PVs that share one of these tags as one site. The tags come from `allocation/cling_tag_list`, in which `@*` means
    /// any tag.
    #[must_use]
    pub fn with_sites(mut self, tags: &[String]) -> PvSelection {
        self.sites = tags.iter().filter_map(|tag| tag.strip_prefix('@')).map(str::to_owned).collect();
        self
    }

    /// Whether two PVs are at the same site.
    pub(crate) fn is_same_site(&self, group: &VolumeGroup, one: usize, other: usize) -> bool {
        let Some((one, other)) = group.pvs.get(one).zip(group.pvs.get(other)) else { return false };
        let is_site_tag = |tag: &String| self.sites.iter().any(|site| site == "*" || site == tag);
        one.tags.iter().any(|tag| other.tags.contains(tag) && is_site_tag(tag))
    }

    /// Restricts the selection to these PVs.
    #[must_use]
    pub fn only(mut self, pvs: &[usize]) -> PvSelection {
        self.pvs.retain(|(pv, _)| pvs.contains(pv));
        self
    }

    /// Removes these PVs from the selection.
    #[must_use]
    pub fn without(mut self, pvs: &[usize]) -> PvSelection {
        self.pvs.retain(|(pv, _)| !pvs.contains(pv));
        self
    }

    /// Removes some extents of one PV from the selection.
    #[must_use]
    pub fn without_extents(mut self, pv: usize, excluded: &[Range<u32>]) -> PvSelection {
        for (_, ranges) in self.pvs.iter_mut().filter(|(at, _)| *at == pv) {
            for gap in excluded {
                let around = |range: &Range<u32>| {
                    [range.start..range.end.min(gap.start), range.start.max(gap.end)..range.end]
                };
                *ranges = ranges.iter().flat_map(around).filter(|range| !range.is_empty()).collect();
            }
        }

        self.pvs.retain(|(_, ranges)| !ranges.is_empty());
        self
    }

    /// Returns the number of free extents in the selection.
    pub fn free(&self, extent_map: &ExtentMap) -> u64 {
        let ranges = self.pvs.iter().flat_map(|(pv, ranges)| ranges.iter().map(move |range| (*pv, range)));
        let free = ranges.flat_map(|(pv, range)| extent_map.free(pv, range.clone()));
        free.map(|free| u64::from(free.end - free.start)).sum()
    }
}

fn is_allocatable(flags: &Flags) -> bool {
    flags.has(&Flags::ALLOCATABLE) && !flags.has(&Flags::MISSING)
}

/// Parses `5`, `5-9`, `5-`, `-9` or `5+10` for a PV with `count` extents.
///
/// # Errors
/// The text is not a range, or the range exceeds the PV.
pub fn parse_range(text: &str, count: u32) -> Result<Range<u32>, VgChangeError> {
    let invalid = || VgChangeError::RangeSyntax(text.to_owned());
    let number = |text: &str, default: u32| {
        if text.is_empty() { Ok(default) } else { text.parse::<u32>().map_err(|_| invalid()) }
    };
    let last = count.saturating_sub(1);

    let (start, end) = if let Some((start, len)) = text.split_once('+') {
        let start = number(start, 0)?;
        (start, start.saturating_add(number(len, 1)?.saturating_sub(1)))
    } else if let Some((start, end)) = text.split_once('-') {
        (number(start, 0)?, number(end, last)?)
    } else if text.is_empty() {
        return Err(invalid());
    } else {
        let start = number(text, 0)?;
        (start, start)
    };

    if start > end || end > last || count == 0 {
        return Err(VgChangeError::Range(start, end));
    }

    Ok(start..end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extent_ranges_parse_and_are_bounds_checked() {
        for (text, range) in [("5", 5..6), ("5-9", 5..10), ("5-", 5..20), ("-9", 0..10), ("5+10", 5..15)] {
            assert_eq!(parse_range(text, 20), Ok(range), "{text}");
        }

        for text in ["", "x", "5-x", "-1-3"] {
            assert_eq!(parse_range(text, 20), Err(VgChangeError::RangeSyntax(text.to_owned())));
        }

        for text in ["20", "9-5", "5+16", "0-20"] {
            assert!(matches!(parse_range(text, 20), Err(VgChangeError::Range(..))), "{text}");
        }
    }
}
