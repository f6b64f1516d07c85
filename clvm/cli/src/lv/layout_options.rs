//! The options for allocation, stripes, chunks and read-ahead, which several commands share.

use clvm_formats::metadata::VolumeGroup;

use crate::error::{CommandError, CommandResult};
use crate::options;
use crate::session::CommandSession;

/// Runs `plan` on a copy of the VG whose allocation policy is temporarily set from `--alloc`. This is for planners that have no policy
/// parameter.
pub fn with_policy(
    session: &mut CommandSession<'_, '_>,
    group: &VolumeGroup,
    plan: impl FnOnce(
        &VolumeGroup,
        &mut clvm_formats::volume::ChangeContext<'_>,
    ) -> clvm_formats::volume::ChangeResult,
) -> CommandResult<VolumeGroup> {
    let policy = session
        .allocation_policy()
        .filter(|policy| *policy != clvm_formats::metadata::vg::Allocation::Inherit);
    let changed = VolumeGroup { allocation: policy.or(group.allocation), ..group.clone() };
    let next = session.plan(|context| plan(&changed, context))?;

    Ok(VolumeGroup { allocation: group.allocation, ..next })
}

pub(super) fn chunk_size_or(session: &CommandSession<'_, '_>, default: u32) -> u32 {
    session
        .args
        .sectors("chunksize", 'k')
        .map_or(default, |sectors| u32::try_from(sectors).unwrap_or(u32::MAX))
}

/// The number of stripes, and their size in sectors.
pub(super) fn stripe_options(session: &mut CommandSession<'_, '_>) -> (usize, u32) {
    let stripes = session.args.number("stripes").unwrap_or(1) as usize;
    if stripes < 2 {
        return (1, 0);
    }

    let size =
        session.args.sectors("stripesize", 'k').map(|sectors| u32::try_from(sectors).unwrap_or(u32::MAX));
    if size.is_none() {
        session.print_message("Using default stripesize 64.00 KiB.");
    }

    (stripes, size.unwrap_or(128))
}

/// Parses `--readahead`: `auto`, `none`, or a number of sectors.
///
/// # Errors
/// The value is invalid.
pub fn parse_read_ahead(text: Option<&str>) -> CommandResult<Option<i64>> {
    match text {
        None | Some("auto") => Ok(None),
        Some("none" | "0") => Ok(Some(-1)),
        Some(text) => match options::size(text, 's') {
            Ok((_, sectors)) => Ok(Some(sectors.cast_signed())),
            Err(_) => Err(CommandError {
                code: 3,
                lines: vec![format!("Invalid argument for --readahead: {text}")],
            }),
        },
    }
}
