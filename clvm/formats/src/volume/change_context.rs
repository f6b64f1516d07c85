//! The context of a VG change: the time, the host and the source of randomness.

use base::Entropy;

use crate::metadata::vg::Flags;
use crate::metadata::{LogicalVolume, Uuid, VolumeGroup};
use crate::volume::VgChangeError;

/// The inputs from the environment that an operation needs, and the notices that it produces.
pub struct ChangeContext<'a> {
    /// The source of randomness for UUIDs.
    pub entropy: &'a mut dyn Entropy,
    /// Seconds since the Unix epoch.
    pub time: u64,
    /// The host name.
    pub host: &'a str,
    /// Informational messages for the user.
    pub notices: Vec<String>,
}

impl<'a> ChangeContext<'a> {
    /// Creates a context without notices.
    pub fn new(entropy: &'a mut dyn Entropy, time: u64, host: &'a str) -> ChangeContext<'a> {
        ChangeContext { entropy, time, host, notices: Vec::new() }
    }

    pub(crate) fn add_notice(&mut self, notice: String) {
        self.notices.push(notice);
    }

    /// Creates an LV without extents, with a new UUID and this time and host.
    pub(crate) fn new_lv(&mut self, name: String, flags: Flags) -> LogicalVolume {
        let mut lv = LogicalVolume::new(name, Uuid::random(self.entropy));
        lv.flags = flags;
        lv.created = Some((self.time, self.host.to_owned()));
        lv
    }
}

/// Returns a copy of the VG with the next seqno, if the VG may be changed.
pub(crate) fn begin_change(group: &VolumeGroup) -> Result<VolumeGroup, VgChangeError> {
    check_no_missing_pvs(group)?;
    begin_change_allowing_missing_pvs(group)
}

/// Like `begin_change`, but allows missing PVs.
pub(crate) fn begin_change_allowing_missing_pvs(group: &VolumeGroup) -> Result<VolumeGroup, VgChangeError> {
    if group.flags.has(&Flags::EXPORTED) {
        return Err(VgChangeError::Exported(group.name.clone()));
    }
    begin_change_allowing_exported(group)
}

/// Like `begin_change_allowing_missing_pvs`, but also allows an exported VG, which another host may be about to import.
pub(crate) fn begin_change_allowing_exported(group: &VolumeGroup) -> Result<VolumeGroup, VgChangeError> {
    if !group.flags.has(&Flags::WRITE) {
        return Err(VgChangeError::ReadOnly(group.name.clone()));
    }

    let mut next = group.clone();
    next.seqno =
        group.seqno.checked_add(1).ok_or_else(|| VgChangeError::SeqnoOverflow(group.name.clone()))?;
    Ok(next)
}

/// Validates a changed VG, and sorts its LVs into the order in which they are written and read back.
pub(crate) fn finish_change(mut group: VolumeGroup) -> crate::volume::ChangeResult {
    group.sort_lvs_visible_first();
    group.check()?;
    Ok(group)
}

/// Fails if a PV is missing. Operations that change tags, change the owner or add PVs skip this check, because they are the first step
/// of a takeover or a repair.
///
/// # Errors
/// A PV is missing.
pub fn check_no_missing_pvs(group: &VolumeGroup) -> Result<(), VgChangeError> {
    let missing = group.pvs.iter().find(|pv| pv.flags.has(&Flags::MISSING));
    missing.map_or(Ok(()), |pv| Err(VgChangeError::Missing(group.name.clone(), pv.uuid)))
}
