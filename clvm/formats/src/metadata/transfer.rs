//! Markers for changes that do not fit in one commit, because they affect two VGs or a PV's label.
//!
//! A marker is a tag, so lvm2 and older releases preserve it. It exists only while such a change is in progress. A scan applies the
//! markers ([`crate::metadata::assemble`]), so the change takes effect with a single sector write, like any other change.
//!
//! ```text
//!   vgsplit, vgmerge, vgchange -u:  destination with a Transfer ─▶ source without the PVs ─▶ destination without the marker
//!   pvchange -u:                    VG with the PV's next UUID  ─▶ label                  ─▶ VG with the new UUID
//!   vgimportclone:                  new VG with previous UUIDs  ─▶ labels                 ─▶ VG without the markers
//! ```

use std::collections::{HashMap, HashSet};

use crate::metadata::vg::{PhysicalVolume, Segment, SegmentArea};
use crate::metadata::{Uuid, VolumeGroup};

const TRANSFER_TAG: &str = "plinth.transfer.v1=";

/// The marker of a VG that has taken over PVs from another VG. The PVs belong to the marked VG, even if the source's metadata still
/// lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The UUID of the VG that loses the PVs.
    pub source: Uuid,
    /// The source's seqno on which the transfer is based.
    pub seqno: u32,
    /// The number of PVs that stay in the source.
    pub remaining_pvs: usize,
}

impl Transfer {
    /// Returns the marker of `group`, if it has one.
    pub fn of(group: &VolumeGroup) -> Option<Transfer> {
        let mut fields = group.tags.iter().find_map(|tag| tag.strip_prefix(TRANSFER_TAG))?.split(':');
        Some(Transfer {
            source: fields.next()?.parse().ok()?,
            seqno: fields.next()?.parse().ok()?,
            remaining_pvs: fields.next()?.parse().ok()?,
        })
    }

    /// Adds this marker to the destination VG.
    pub fn mark(self, group: &mut VolumeGroup) {
        group.tags.push(format!("{TRANSFER_TAG}{}:{}:{}", self.source, self.seqno, self.remaining_pvs));
    }

    /// Removes the marker from a VG.
    pub fn clear(group: &mut VolumeGroup) {
        group.tags.retain(|tag| !tag.starts_with(TRANSFER_TAG));
    }
}

/// A second UUID that a PV's label may have while its UUID changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelUuid {
    /// The UUID that the label is about to get. A scan accepts it for the PV.
    Next,
    /// The UUID of the PV from which this one was cloned. A scan does not accept it, because the original has it too.
    Previous,
}

impl LabelUuid {
    fn prefix(self) -> &'static str {
        match self {
            LabelUuid::Next => "plinth.next-uuid.v1=",
            LabelUuid::Previous => "plinth.previous-uuid.v1=",
        }
    }

    /// Returns this UUID of a PV, if the PV has the marker.
    pub fn of(self, pv: &PhysicalVolume) -> Option<Uuid> {
        pv.tags.iter().find_map(|tag| tag.strip_prefix(self.prefix()))?.parse().ok()
    }

    /// Sets or removes the marker.
    pub fn set(self, pv: &mut PhysicalVolume, uuid: Option<Uuid>) {
        pv.tags.retain(|tag| !tag.starts_with(self.prefix()));
        pv.tags.extend(uuid.map(|uuid| format!("{}{uuid}", self.prefix())));
    }
}

impl VolumeGroup {
    /// Returns the names of the LVs that have extents on `pvs`, and of all LVs that are linked to them, in either direction.
    pub fn lvs_linked_to(&self, pvs: &[usize]) -> HashSet<&str> {
        let mut links: HashMap<&str, Vec<&str>> = HashMap::new();
        let mut to_visit = Vec::new();

        for (name, segment) in
            self.lvs.iter().flat_map(|lv| lv.segments.iter().map(|s| (lv.name.as_str(), s)))
        {
            segment.for_each_lv(|other| {
                links.entry(name).or_default().push(other);
                links.entry(other).or_default().push(name);
            });
            if segment
                .areas()
                .iter()
                .any(|area| matches!(area, SegmentArea::Pv { pv, .. } if pvs.contains(pv)))
            {
                to_visit.push(name);
            }
        }

        let mut found = HashSet::new();
        while let Some(name) = to_visit.pop() {
            if found.insert(name) {
                to_visit.extend(links.get(name).into_iter().flatten());
            }
        }
        found
    }

    /// Returns the VG without the PVs at these indices, and without the LVs that are linked to them.
    #[must_use]
    pub fn without_pvs(&self, pvs: &[usize]) -> VolumeGroup {
        let removed = self.lvs_linked_to(pvs);
        let mut rest = self.clone();
        rest.lvs.retain(|lv| !removed.contains(lv.name.as_str()));

        for area in rest.lvs.iter_mut().flat_map(|lv| &mut lv.segments).flat_map(Segment::areas_mut) {
            if let SegmentArea::Pv { pv, .. } = area {
                *pv -= pvs.iter().filter(|removed| **removed < *pv).count();
            }
        }

        let mut index = 0..;
        rest.pvs.retain(|_| !index.next().is_some_and(|index| pvs.contains(&index)));
        rest
    }

    /// Returns the indices of the PVs that `other` lists too.
    pub fn pvs_also_in(&self, other: &VolumeGroup) -> Vec<usize> {
        let uuids: HashSet<Uuid> = other.pvs.iter().map(|pv| pv.uuid).collect();
        (0..self.pvs.len()).filter(|index| uuids.contains(&self.pvs[*index].uuid)).collect()
    }

    /// Gives each PV with a [`LabelUuid::Next`] marker the UUID that its label has, and removes the marker. A missing PV keeps
    /// its marker. Returns whether anything changed.
    pub(crate) fn resolve_pv_uuids(&mut self, is_present: impl Fn(Uuid) -> bool) -> bool {
        let mut is_changed = false;
        for pv in &mut self.pvs {
            let Some(next) = LabelUuid::Next.of(pv) else { continue };
            if let Some(uuid) = [pv.uuid, next].into_iter().find(|uuid| is_present(*uuid)) {
                pv.uuid = uuid;
                LabelUuid::Next.set(pv, None);
                is_changed = true;
            }
        }

        is_changed
    }
}
