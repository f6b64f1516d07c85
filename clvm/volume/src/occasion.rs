//! When, where and with which random numbers a group is changed.

use base::Entropy;
use clvm_metadata::vg::Flags;
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};

use crate::Refusal;

/// See the module.
pub struct Occasion<'a> {
    /// For UUIDs.
    pub entropy: &'a mut dyn Entropy,
    /// Seconds since 1970.
    pub time: u64,
    /// The machine's name.
    pub host: &'a str,
    /// What the user is told, beside that it worked.
    pub notices: Vec<String>,
}

impl<'a> Occasion<'a> {
    /// One without notices yet.
    pub fn new(entropy: &'a mut dyn Entropy, time: u64, host: &'a str) -> Occasion<'a> {
        Occasion { entropy, time, host, notices: Vec::new() }
    }

    pub(crate) fn say(&mut self, notice: String) {
        self.notices.push(notice);
    }

    /// An LV without extents that was made now.
    pub(crate) fn new_lv(&mut self, name: String, flags: Flags) -> LogicalVolume {
        let mut lv = LogicalVolume::new(name, Uuid::random(self.entropy));
        lv.flags = flags;
        lv.created = Some((self.time, self.host.to_owned()));
        lv
    }
}

/// The group that follows, if this one may be changed.
pub(crate) fn next(group: &VolumeGroup) -> Result<VolumeGroup, Refusal> {
    crate::group::check_whole(group)?;
    next_of_partial(group)
}

/// The same where PVs may be missing.
pub(crate) fn next_of_partial(group: &VolumeGroup) -> Result<VolumeGroup, Refusal> {
    if group.flags.has(&Flags::EXPORTED) {
        return Err(Refusal::Exported(group.name.clone()));
    }
    next_of_exported(group)
}

/// The same where another machine may be about to import it.
pub(crate) fn next_of_exported(group: &VolumeGroup) -> Result<VolumeGroup, Refusal> {
    if !group.flags.has(&Flags::WRITE) {
        return Err(Refusal::ReadOnly(group.name.clone()));
    }
    let mut next = group.clone();
    next.seqno = group.seqno.checked_add(1).ok_or_else(|| Refusal::Seqno(group.name.clone()))?;
    Ok(next)
}

/// A group that was changed, if it can be. LVs stand in the order in which they are written and read again.
pub(crate) fn done(mut group: VolumeGroup) -> crate::Change {
    group.put_in_order();
    group.check()?;
    Ok(group)
}
