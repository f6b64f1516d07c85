//! What a text says of a volume group, as types.
//!
//! Everything that lvm2 2.03 writes of linear, striped, mirrored, raid1 to raid10, snapshot and thin volumes has a field here. What it
//! writes of others, and what later versions may add, is [`Unknown`]: it stays at its place and is written back as it was.
//!
//! LVs name each other, and PVs are named by their place in the list, as in the text. [`VolumeGroup::parse`] gives only groups of which
//! each name leads somewhere, no extent belongs to two segments, and no LV lies on itself: see [`Invalid`].

mod check;
mod flags;
mod made;
mod read;
mod read_segment;
mod segment;
mod write;

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;

pub use check::{Invalid, LAYERS_MAX, NAME_BYTES_MAX, check_name};
pub use flags::Flags;
pub use made::Made;
pub use segment::{
    Discards, Mirror, Part, Raid, RaidLeg, Segment, SegmentKind, Snapshot, Striped, Thin, ThinMessage,
    ThinPool,
};

use crate::Uuid;
pub use crate::text::Unknown;

/// A volume group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeGroup {
    /// Its name.
    pub name: String,
    /// Its name for life.
    pub uuid: Uuid,
    /// Grows with each change.
    pub seqno: u32,
    /// `lvm2`.
    pub format: Option<String>,
    /// See [`Flags`].
    pub flags: Flags,
    /// In their order.
    pub tags: Vec<String>,
    /// The machine that may use it.
    pub system_id: Option<String>,
    /// `dlm` or `sanlock`: who locks it.
    pub lock_type: Option<String>,
    /// For that one.
    pub lock_args: Option<String>,
    /// In sectors.
    pub extent_size: u32,
    /// LVs that it may have; 0: any number.
    pub max_lv: u32,
    /// PVs that it may have; 0: any number.
    pub max_pv: u32,
    /// Where LVs go that have no policy of their own.
    pub allocation: Option<Allocation>,
    /// Of lvm.conf.
    pub profile: Option<String>,
    /// Metadata areas in use; 0: all.
    pub metadata_copies: u32,
    /// In the order of the text.
    pub pvs: Vec<PhysicalVolume>,
    /// In the order of the text, which has the visible ones first.
    pub lvs: Vec<LogicalVolume>,
    /// What else there is.
    pub unknown: Vec<Unknown>,
}

/// A physical volume of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PhysicalVolume {
    /// As its label has it.
    pub uuid: Uuid,
    /// The path that it was last seen at.
    pub device: String,
    /// How the device is known otherwise, and by which name: `sys_wwid`, `naa.5000...`.
    pub device_id: Option<(String, String)>,
    /// `allocatable` and the like.
    pub flags: Flags,
    /// In their order.
    pub tags: Vec<String>,
    /// Of the device, in sectors.
    pub dev_size: u64,
    /// The first sector of extent 0.
    pub pe_start: u64,
    /// Extents.
    pub pe_count: u32,
    /// What else there is.
    pub unknown: Vec<Unknown>,
}

/// A logical volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalVolume {
    /// Its name.
    pub name: String,
    /// Its name for life.
    pub uuid: Uuid,
    /// See [`Flags`].
    pub flags: Flags,
    /// In their order.
    pub tags: Vec<String>,
    /// Seconds since 1970, and the machine.
    pub created: Option<(u64, String)>,
    /// Of `lock_type`.
    pub lock_args: Option<String>,
    /// Where its extents go.
    pub allocation: Option<Allocation>,
    /// Of lvm.conf.
    pub profile: Option<String>,
    /// In sectors; -1: none.
    pub read_ahead: Option<i64>,
    /// Device number that it always has.
    pub major: Option<i32>,
    /// The same.
    pub minor: Option<i32>,
    /// One after the other.
    pub segments: Vec<Segment>,
    /// What else there is.
    pub unknown: Vec<Unknown>,
}

/// Where new extents go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Allocation {
    /// Beside the last ones.
    Contiguous,
    /// On the same PVs.
    Cling,
    /// On PVs with the same tags.
    ClingByTags,
    /// Anywhere, but no two legs on one PV.
    Normal,
    /// Anywhere.
    Anywhere,
    /// As the group has it.
    Inherit,
}

impl Allocation {
    /// All of them.
    pub const ALL: [Allocation; 6] = [
        Allocation::Contiguous,
        Allocation::Cling,
        Allocation::ClingByTags,
        Allocation::Normal,
        Allocation::Anywhere,
        Allocation::Inherit,
    ];

    /// As texts and options have it.
    pub fn name(self) -> &'static str {
        match self {
            Allocation::Contiguous => "contiguous",
            Allocation::Cling => "cling",
            Allocation::ClingByTags => "cling_by_tags",
            Allocation::Normal => "normal",
            Allocation::Anywhere => "anywhere",
            Allocation::Inherit => "inherit",
        }
    }
}

impl fmt::Display for Allocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Allocation {
    type Err = ();

    fn from_str(text: &str) -> Result<Allocation, ()> {
        Allocation::ALL.into_iter().find(|policy| policy.name() == text).ok_or(())
    }
}

impl VolumeGroup {
    /// The LV of that name.
    pub fn lv(&self, name: &str) -> Option<&LogicalVolume> {
        self.lvs.iter().find(|lv| lv.name == name)
    }

    /// The same, to change it.
    pub fn lv_mut(&mut self, name: &str) -> Option<&mut LogicalVolume> {
        self.lvs.iter_mut().find(|lv| lv.name == name)
    }

    /// The LVs by their UUIDs, for who looks for many.
    pub fn by_uuid(&self) -> HashMap<Uuid, &LogicalVolume> {
        self.lvs.iter().map(|lv| (lv.uuid, lv)).collect()
    }

    /// Whether several machines use the group, under locks.
    pub fn is_shared(&self) -> bool {
        let lock = self.lock_type.as_deref().unwrap_or_default();
        self.flags.has(&Flags::CLUSTERED) || !matches!(lock, "" | "none")
    }

    /// Whether only some may use the group: one machine, or those who take locks first.
    pub fn is_guarded(&self) -> bool {
        let is_locked = self.lock_type.as_ref().is_some_and(|kind| !kind.is_empty() && kind != "none");
        is_locked || self.system_id.as_ref().is_some_and(|id| !id.is_empty())
    }

    /// Whether each of the LVs is one that users see.
    ///
    /// Of a snapshot, that is the LV with the differences, although it does not say so, and never the one that names both. While the
    /// differences go back to the origin, it is the origin alone.
    pub fn visible(&self) -> Vec<bool> {
        let snapshots =
            self.lvs.iter().flat_map(|lv| &lv.segments).filter_map(|segment| match &segment.kind {
                SegmentKind::Snapshot(snapshot) => Some((snapshot.store.as_str(), snapshot)),
                _ => None,
            });
        let stores: HashMap<&str, &Snapshot> = snapshots.collect();
        let is_flagged = |lv: &LogicalVolume| lv.flags.has(&Flags::VISIBLE);
        let is_visible = |lv: &LogicalVolume| {
            if matches!(lv.segments.first().map(|s| &s.kind), Some(SegmentKind::Snapshot(_))) {
                return false;
            }
            match stores.get(lv.name.as_str()) {
                // An origin that nobody sees is one without content, for a volume that is larger than what it lies on.
                Some(snapshot) => !snapshot.is_merging || !self.lv(&snapshot.origin).is_some_and(is_flagged),
                None => is_flagged(lv),
            }
        };
        self.lvs.iter().map(is_visible).collect()
    }
}

impl VolumeGroup {
    /// Has the LVs in the order of the text: those that users see, then the others.
    pub fn put_in_order(&mut self) {
        let visible = self.visible();
        if visible.is_sorted_by(|one, next| one >= next) {
            return;
        }
        let mut visible = visible.into_iter();
        let (first, second) =
            std::mem::take(&mut self.lvs).into_iter().partition(|_| visible.next() == Some(true));
        self.lvs = first;
        self.lvs.extend::<Vec<LogicalVolume>>(second);
    }
}

impl LogicalVolume {
    /// One without extents, which nobody may see, read or write.
    pub fn new(name: String, uuid: Uuid) -> LogicalVolume {
        LogicalVolume {
            name,
            uuid,
            flags: Flags::default(),
            tags: Vec::new(),
            created: None,
            lock_args: None,
            allocation: None,
            profile: None,
            read_ahead: None,
            major: None,
            minor: None,
            segments: Vec::new(),
            unknown: Vec::new(),
        }
    }

    /// Its size.
    pub fn extents(&self) -> u32 {
        self.segments.iter().fold(0, |sum, segment| sum.saturating_add(segment.extent_count))
    }
}
