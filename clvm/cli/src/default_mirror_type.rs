//! Decides whether `-m` without `--type` means `raid1` or `mirror`.

use crate::options::VolumeKind;
use crate::session::CommandSession;

/// Whether `-m` without `--type` selects the `mirror` type. Options that only a raid1 can satisfy override the setting.
///
/// The setting counts only in `--config`. Old lvm.conf files contain it because it was lvm2's default, and their users rely on what
/// only a raid1 offers: degraded activation, scrubbing, and use in a thin pool.
pub(crate) fn is_default_type(session: &CommandSession<'_, '_>) -> bool {
    let args = &session.args;
    let setting = "global/mirror_segtype_default";
    session.conf.is_overridden(setting)
        && session.conf.text(setting) == "mirror"
        && !args.has_any(&["type", "minrecoveryrate", "maxrecoveryrate"])
        && args.value("mirrorlog") != Some("mirrored")
}

/// Applies `global/mirror_segtype_default` to an `lvcreate` command line.
pub fn apply_default_type(session: &mut CommandSession<'_, '_>) {
    let is_raid1 =
        session.command.name == "lvcreate" && VolumeKind::of(&session.args) == Some(VolumeKind::Raid1);
    if is_raid1 && is_default_type(session) {
        session.args.set_default("type", "mirror".to_owned());
    }
}
