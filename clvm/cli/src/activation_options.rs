//! The value of the `-a` option, and the nodes to which it applies.

use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::Flags;

use crate::session::CommandSession;

/// The value of `-a`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActivateArg {
    /// `y`, `ey`, `sy`, `ly`
    Active,
    /// `ay`: only the LVs that are configured for activation at boot.
    Automatic,
    /// `n` and its variants.
    Inactive,
}

impl ActivateArg {
    /// Reads `-a` from the command's options.
    pub fn of(session: &CommandSession<'_, '_>) -> Option<ActivateArg> {
        Some(match session.args.value("activate")? {
            "n" | "en" | "sn" | "ln" | "0" => ActivateArg::Inactive,
            "ay" => ActivateArg::Automatic,
            _ => ActivateArg::Active,
        })
    }
}

/// Whether activation works as with lvmlockd: each node activates and deactivates LVs only for itself. Activation is then exclusive
/// unless `-asy` is given.
pub fn is_activated_per_node(group: &VolumeGroup) -> bool {
    group.is_shared() && !group.flags.has(&Flags::CLUSTERED)
}
