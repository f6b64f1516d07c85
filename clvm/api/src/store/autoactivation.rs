//! Divides autoactivation between Plinth and the host's lvm2.
//!
//! Both read lvm.conf, and lvm2 also runs in the initramfs, so only a VG's metadata can keep lvm2 away. A VG that is reserved for
//! Plinth has autoactivation disabled, and a tag that overrides this for Plinth.

use base::Root;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::Flags;

/// The tag of a VG that only Plinth autoactivates.
pub const RESERVED_TAG: &str = "plinth_autoactivate";
/// lvm2's udev rules on Debian, on Red Hat, and in older versions of each.
const LVM2_RULES: [&str; 4] =
    ["69-lvm.rules", "69-dm-lvm.rules", "69-lvm-metad.rules", "69-dm-lvm-metad.rules"];

/// Whether udev runs lvm2 when a PV appears.
pub fn has_lvm2_rules(root: &Root) -> bool {
    root.join("/run/udev/control").exists()
        && LVM2_RULES.iter().any(|name| root.join("/lib/udev/rules.d").join(name).exists())
}

/// Whether only Plinth autoactivates the VG.
pub fn is_reserved(group: &VolumeGroup) -> bool {
    group.flags.has(&Flags::NOAUTOACTIVATE) && group.tags.iter().any(|tag| tag == RESERVED_TAG)
}

/// Whether Plinth may autoactivate the VG.
pub fn is_enabled(group: &VolumeGroup) -> bool {
    !group.flags.has(&Flags::NOAUTOACTIVATE) || is_reserved(group)
}

/// Keeps lvm2 from autoactivating the VG.
pub fn reserve(group: &mut VolumeGroup) {
    group.flags.set(&Flags::NOAUTOACTIVATE, true);
    if !is_reserved(group) {
        group.tags.push(RESERVED_TAG.to_owned());
    }
}
