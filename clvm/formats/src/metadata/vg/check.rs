//! Consistency checks for a VG.

use std::collections::HashMap;

use thiserror::Error;

use super::{LogicalVolume, Segment, SegmentArea, VolumeGroup};

/// The maximum length of a name.
pub const NAME_BYTES_MAX: usize = 127;
/// The maximum depth of stacked LVs.
pub const LAYERS_MAX: usize = 32;
/// The limit, in sectors, on both the offset and the total size of a PV's extents. It equals 2^63 bytes, because a device's size in
/// bytes must fit in 63 bits.
const SECTORS_MAX: u64 = 1 << 54;

/// An inconsistency in a VG.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum VgInconsistency {
    /// A name that is not safe to use as a file name.
    #[error(
        "invalid name {0:?}: it must have 1 to {NAME_BYTES_MAX} characters from a-z A-Z 0-9 + _ . -, must not start with -, and must \
         not be . or .."
    )]
    Name(String),
    /// The extent size is zero, or a PV is larger than any device can be.
    #[error("{0} has an invalid size")]
    Size(String),
    /// A name or UUID is duplicated.
    #[error("duplicate name or UUID {0}")]
    Duplicate(String),
    /// Segments leave a gap, overlap, or have no extents.
    #[error(
        "invalid segment in {lv}: {count} extents starting at {start}, expected a non-empty segment starting at {expected}"
    )]
    Segment {
        /// The LV.
        lv: String,
        /// The segment's first extent.
        start: u32,
        /// The segment's extent count.
        count: u32,
        /// The extent at which the segment should start.
        expected: u32,
    },
    /// A segment refers to an LV that does not exist.
    #[error("{lv} refers to {name}, which does not exist")]
    Missing {
        /// The LV with the segment.
        lv: String,
        /// The missing name.
        name: String,
    },
    /// A segment refers to extents beyond the end of a PV or LV.
    #[error("{lv} uses extents {start} to {end} of {on}, which has only {available_extents}")]
    Outside {
        /// The LV with the segment.
        lv: String,
        /// The underlying PV or LV.
        on: String,
        /// The first extent.
        start: u32,
        /// The end of the range, exclusive.
        end: u64,
        /// The number of extents that the underlying PV or LV has.
        available_extents: u32,
    },
    /// An extent is allocated twice.
    #[error("extent {extent} of {pv} is allocated to both {first} and {other}")]
    Overlap {
        /// The PV.
        pv: String,
        /// The first extent that overlaps.
        extent: u32,
        /// The LV with the first allocation.
        first: String,
        /// The LV with the second allocation, which may be the same.
        other: String,
    },
    /// LVs are stacked in a cycle, or too deeply.
    #[error("{0} is stacked on itself, or on more than {LAYERS_MAX} layers")]
    Layers(String),
}

/// Checks that a name is valid for a VG or an LV.
///
/// # Errors
/// The name is empty or too long, or has characters that are unsafe in a path.
pub fn check_name(name: &str) -> Result<(), VgInconsistency> {
    let is_name_char = |byte: u8| byte.is_ascii_alphanumeric() || b"+_.-".contains(&byte);
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_name_char)
        && !name.starts_with('-')
        && name != "."
        && name != "..";

    if is_valid { Ok(()) } else { Err(VgInconsistency::Name(name.to_owned())) }
}

impl VolumeGroup {
    /// Checks the VG for inconsistencies.
    ///
    /// # Errors
    /// The first inconsistency that is found.
    pub fn check(&self) -> Result<(), VgInconsistency> {
        check_name(&self.name)?;
        if self.extent_size == 0 {
            return Err(VgInconsistency::Size(self.name.clone()));
        }

        let mut uuids = HashMap::with_capacity(self.pvs.len());
        for pv in &self.pvs {
            if pv.pe_start > SECTORS_MAX || u64::from(pv.pe_count) * u64::from(self.extent_size) > SECTORS_MAX
            {
                return Err(VgInconsistency::Size(pv.uuid.to_string()));
            }
            if uuids.insert(pv.uuid, ()).is_some() {
                return Err(VgInconsistency::Duplicate(pv.uuid.to_string()));
            }
        }

        let mut names = HashMap::with_capacity(self.lvs.len());
        for (at, lv) in self.lvs.iter().enumerate() {
            check_name(&lv.name)?;
            if names.insert(lv.name.as_str(), at).is_some() {
                return Err(VgInconsistency::Duplicate(lv.name.clone()));
            }
        }

        let mut extents = Vec::with_capacity(self.lvs.len());
        for (at, lv) in self.lvs.iter().enumerate() {
            self.check_segments(lv, at, &names, &mut extents)?;
        }

        self.check_overlap(extents)?;
        let mut layers = StackDepths { lvs: &self.lvs, names: &names, depths: vec![0; self.lvs.len()] };
        (0..self.lvs.len()).try_for_each(|at| layers.count(at, 0).map(drop))
    }

    fn check_segments(
        &self,
        lv: &LogicalVolume,
        at: usize,
        names: &HashMap<&str, usize>,
        extents: &mut Vec<(usize, u32, u32, usize)>,
    ) -> Result<(), VgInconsistency> {
        let mut expected = 0u32;
        for segment in &lv.segments {
            let &Segment { start_extent: start, extent_count: count, .. } = segment;
            let end = expected.checked_add(count).filter(|_| start == expected && count > 0);
            let invalid = || VgInconsistency::Segment { lv: lv.name.clone(), start, count, expected };
            let end = end.ok_or_else(invalid)?;
            let len = segment.area_extents();
            if u64::from(len) * segment.areas().len() as u64 != u64::from(count)
                && segment.type_name() == "striped"
            {
                return Err(invalid());
            }

            expected = end;
            let mut missing = None;
            segment.for_each_lv(|name| {
                if !names.contains_key(name) {
                    missing.get_or_insert(name);
                }
            });

            if let Some(name) = missing {
                return Err(VgInconsistency::Missing { lv: lv.name.clone(), name: name.to_owned() });
            }

            for area in segment.areas() {
                let (start, extent_count) = match area {
                    SegmentArea::Pv { pv, extent } => {
                        extents.push((*pv, *extent, len, at));
                        (*extent, self.pvs.get(*pv).map_or(0, |pv| pv.pe_count))
                    }
                    SegmentArea::Lv { name, extent } => {
                        (*extent, names.get(&**name).map_or(0, |&at| self.lvs[at].extents()))
                    }
                };

                let end = u64::from(start) + u64::from(len);
                if end > u64::from(extent_count) {
                    let on = match area {
                        SegmentArea::Pv { pv, .. } => format!("pv{pv}"),
                        SegmentArea::Lv { name, .. } => name.clone(),
                    };
                    return Err(VgInconsistency::Outside {
                        lv: lv.name.clone(),
                        on,
                        start,
                        end,
                        available_extents: extent_count,
                    });
                }
            }
        }

        Ok(())
    }

    fn check_overlap(&self, mut extents: Vec<(usize, u32, u32, usize)>) -> Result<(), VgInconsistency> {
        extents.sort_unstable();
        let mut pairs = extents.iter().zip(extents.iter().skip(1));
        let overlap = pairs.find(|(one, other)| one.0 == other.0 && one.1 + one.2 > other.1);
        let Some((one, other)) = overlap else { return Ok(()) };

        Err(VgInconsistency::Overlap {
            pv: format!("pv{}", one.0),
            extent: other.1,
            first: self.lvs[one.3].name.clone(),
            other: self.lvs[other.3].name.clone(),
        })
    }
}

struct StackDepths<'g> {
    lvs: &'g [LogicalVolume],
    names: &'g HashMap<&'g str, usize>,
    /// The stack depth of each LV, including the LV itself. 0 means not computed yet.
    depths: Vec<usize>,
}

impl StackDepths<'_> {
    fn count(&mut self, at: usize, above: usize) -> Result<usize, VgInconsistency> {
        if self.depths[at] > 0 {
            return Ok(self.depths[at]);
        }

        let lv = &self.lvs[at];
        let too_many = || VgInconsistency::Layers(lv.name.clone());
        if above >= LAYERS_MAX {
            return Err(too_many());
        }

        let mut below = Vec::new();
        for s in lv.segments.iter() {
            s.for_each_underlying_lv(|name| below.extend(self.names.get(name)));
        }

        let mut layers = 1;
        for lower in below {
            layers = layers.max(1 + self.count(lower, above + 1)?);
        }

        if layers > LAYERS_MAX {
            return Err(too_many());
        }

        self.depths[at] = layers;
        Ok(layers)
    }
}
