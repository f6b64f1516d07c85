//! Sizes as users specify and read them.

use crate::metadata::VolumeGroup;
use crate::volume::extent_map::ExtentMap;
use crate::volume::pv_selection::PvSelection;
use crate::volume::{ChangeContext, VgChangeError};

/// A requested size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SizeSpec {
    /// A size in sectors (`-L`).
    Sectors(u64),
    /// A number of extents (`-l`).
    Extents(u32),
    /// `-l 50%FREE`: a percentage of all free extents. Fewer are allocated if not all of them are usable.
    PercentFree(u32),
    /// `-l 50%PVS`: like `%FREE`, but only for the selected PVs.
    PercentPvs(u32),
    /// `-l 50%VG`: a percentage of all extents in the VG.
    PercentGroup(u32),
}

impl SizeSpec {
    /// Whether allocating fewer extents is acceptable.
    pub(crate) fn allows_fewer(self) -> bool {
        matches!(self, SizeSpec::PercentFree(_) | SizeSpec::PercentPvs(_) | SizeSpec::PercentGroup(_))
    }

    /// Converts the amount to extents of `group`. A size is rounded up, and a percentage down.
    pub(crate) fn extents(
        self,
        group: &VolumeGroup,
        choice: &PvSelection,
        context: &mut ChangeContext<'_>,
    ) -> Result<u32, VgChangeError> {
        self.count(group, choice, context, |hundredths| hundredths / 100)
    }

    /// Converts the amount to extents for resizing an existing LV. Both a size and a percentage are rounded up.
    ///
    /// # Errors
    /// The result is zero or too large.
    pub fn new_extents(
        self,
        group: &VolumeGroup,
        choice: &PvSelection,
        context: &mut ChangeContext<'_>,
    ) -> Result<u32, VgChangeError> {
        self.count(group, choice, context, |hundredths| hundredths.div_ceil(100))
    }

    fn count(
        self,
        group: &VolumeGroup,
        choice: &PvSelection,
        context: &mut ChangeContext<'_>,
        round: fn(u64) -> u64,
    ) -> Result<u32, VgChangeError> {
        let size: u64 = group.extent_size.into();
        let percent = |percent: u32, of: u64| round(of * u64::from(percent));
        let extents = match self {
            SizeSpec::Extents(extents) => extents.into(),
            SizeSpec::Sectors(sectors) => {
                let extents = sectors.div_ceil(size);
                if !sectors.is_multiple_of(size) {
                    let rounded = display_size(extents.saturating_mul(size));
                    context.add_notice(format!("Rounding up size to full physical extent {rounded}"));
                }
                extents
            }
            SizeSpec::PercentPvs(p) => percent(p, choice.free(&ExtentMap::of(group))),
            SizeSpec::PercentFree(p) => {
                let extent_map = ExtentMap::of(group);
                percent(p, (0..group.pvs.len()).map(|pv| u64::from(extent_map.free_count(pv))).sum())
            }
            SizeSpec::PercentGroup(p) => percent(p, group.pvs.iter().map(|pv| u64::from(pv.pe_count)).sum()),
        };

        match u32::try_from(extents) {
            Ok(0) => Err(VgChangeError::CalculatedSizeZero),
            Ok(extents) if extents < u32::MAX => Ok(extents),
            _ => {
                let max_size = display_size(u64::from(u32::MAX) * size);
                Err(VgChangeError::TooLarge(
                    display_size(extents.saturating_mul(size)),
                    display_size(size),
                    max_size,
                ))
            }
        }
    }
}

/// Formats a size with two decimals, in the largest unit that gives a value of at least 1. A `<` prefix means that the value was
/// rounded up.
pub fn display_size(sectors: u64) -> String {
    let bytes = u128::from(sectors) * 512;
    let units = [(60, "EiB"), (50, "PiB"), (40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| bytes >> shift > 0) else {
        return if bytes == 0 { "0 ".to_owned() } else { format!("{bytes} B") };
    };

    let hundredths = (bytes * 100) >> shift;

    // Round half up.
    let is_rounded_up = (bytes * 200) >> shift > hundredths * 2;
    let shown = hundredths + u128::from(is_rounded_up);
    let sign = if is_rounded_up { "<" } else { "" };
    format!("{sign}{}.{:02} {unit}", shown / 100, shown % 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_with_binary_units() {
        for (sectors, expected) in [
            (0, "0 "),
            (1, "512 B"),
            (2, "1.00 KiB"),
            (16384, "8.00 MiB"),
            (2_088_960, "1020.00 MiB"),
            (2_095_104, "1023.00 MiB"),
            (4_184_064, "<2.00 GiB"),
            (2_097_152, "1.00 GiB"),
        ] {
            assert_eq!(display_size(sectors), expected, "{sectors}");
        }
    }
}
