//! `--minrecoveryrate` and `--maxrecoveryrate`: limits on the resync rate of raid images, in KiB/s. 0 selects the default.

use clvm_formats::metadata::LogicalVolume;
use clvm_formats::metadata::vg::SegmentKind;

use crate::error::{CommandError, CommandResult};
use crate::options::ParsedArgs;

/// Applies the rates to an LV, if they were given. `path` names the LV in messages.
///
/// # Errors
/// The LV is not a raid, or the minimum exceeds the maximum.
pub fn set(args: &ParsedArgs, lv: &mut LogicalVolume, path: &str) -> CommandResult {
    let rate = |name: &str| {
        let sectors = args.sectors(name, 'k');
        sectors.map(|sectors| u32::try_from(sectors / 2).unwrap_or(u32::MAX))
    };

    let min_rate = rate("minrecoveryrate");
    let max_rate = rate("maxrecoveryrate");
    if min_rate.or(max_rate).is_none() {
        return Ok(());
    }

    let mut is_raid = false;
    for segment in &mut lv.segments {
        let SegmentKind::Raid(raid) = &mut segment.kind else { continue };
        is_raid = true;

        for (rate, field) in
            [(min_rate, &mut raid.min_recovery_rate), (max_rate, &mut raid.max_recovery_rate)]
        {
            if let Some(rate) = rate {
                *field = Some(rate).filter(|rate| *rate > 0);
            }
        }

        if raid.max_recovery_rate.is_some_and(|max_rate| raid.min_recovery_rate > Some(max_rate)) {
            return Err(CommandError::failed("Minimum recovery rate cannot be higher than maximum."));
        }
    }

    let message = format!("Unable to change the recovery rate of non-RAID logical volume {path}.");
    if is_raid { Ok(()) } else { Err(CommandError::failed(message)) }
}
