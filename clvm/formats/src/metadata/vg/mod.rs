//! The types that represent a volume group's metadata.
//!
//! Everything that lvm2 2.03 writes for linear, striped, mirrored, raid1 to raid10, snapshot and thin volumes has a field here.
//! Entries for other types, and any that later versions add, are kept as [`UnknownEntry`]: they are written back unchanged in their
//! original position.
//!
//! As in the text, LVs refer to each other by name and to PVs by index. [`VolumeGroup::parse`] returns only VGs in which every
//! reference resolves, no extent belongs to two segments, and no LV is stacked on itself: see [`VgInconsistency`].

mod bootloader;
mod check;
mod creation_info;
mod flags;
mod read;
mod read_segment;
mod section_fields;
mod segment;
mod segment_types;
mod write;

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;

pub use check::{LAYERS_MAX, NAME_BYTES_MAX, VgInconsistency, check_name};
pub use creation_info::CreationInfo;
pub use flags::Flags;
pub use segment::Segment;
pub use segment_types::{
    Discards, LvRole, Mirror, Raid, RaidLeg, SegmentArea, SegmentKind, SegmentSupport, SegmentType, Snapshot,
    Striped, Thin, ThinMessage, ThinPool,
};

use crate::metadata::Uuid;
pub use crate::metadata::text::UnknownEntry;

/// A volume group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeGroup {
    /// The VG's name.
    pub name: String,
    /// The VG's UUID.
    pub uuid: Uuid,
    /// The sequence number, which increases with each change.
    pub seqno: u32,
    /// The metadata format, `lvm2`.
    pub format: Option<String>,
    /// The VG's [`Flags`].
    pub flags: Flags,
    /// The tags, in order.
    pub tags: Vec<String>,
    /// The system ID of the host that owns the VG.
    pub system_id: Option<String>,
    /// The lock manager: `dlm` or `sanlock`.
    pub lock_type: Option<String>,
    /// The arguments for the lock manager.
    pub lock_args: Option<String>,
    /// The extent size in sectors.
    pub extent_size: u32,
    /// The maximum number of LVs, or 0 for no limit.
    pub max_lv: u32,
    /// The maximum number of PVs, or 0 for no limit.
    pub max_pv: u32,
    /// The allocation policy for LVs that have none of their own.
    pub allocation: Option<Allocation>,
    /// The name of an lvm.conf profile.
    pub profile: Option<String>,
    /// The number of metadata areas to use, or 0 for all.
    pub metadata_copies: u32,
    /// The PVs, in the order of the text.
    pub pvs: Vec<PhysicalVolume>,
    /// The LVs, in the order of the text, which lists the visible ones first.
    pub lvs: Vec<LogicalVolume>,
    /// The unrecognized entries.
    pub unknown: Vec<UnknownEntry>,
}

/// A physical volume of a VG.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PhysicalVolume {
    /// The UUID, as in the PV's label.
    pub uuid: Uuid,
    /// The path at which the PV was last seen.
    pub device: String,
    /// The type and value of a stable device ID, such as `sys_wwid` and `naa.5000...`.
    pub device_id: Option<(String, String)>,
    /// The PV's flags, such as `ALLOCATABLE`.
    pub flags: Flags,
    /// The tags, in order.
    pub tags: Vec<String>,
    /// The device size in sectors.
    pub dev_size: u64,
    /// The first sector of extent 0.
    pub pe_start: u64,
    /// The number of extents.
    pub pe_count: u32,
    /// The unrecognized entries.
    pub unknown: Vec<UnknownEntry>,
}

/// A logical volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogicalVolume {
    /// The LV's name.
    pub name: String,
    /// The LV's UUID.
    pub uuid: Uuid,
    /// The LV's [`Flags`].
    pub flags: Flags,
    /// The tags, in order.
    pub tags: Vec<String>,
    /// The creation time in seconds since the Unix epoch, and the creating host.
    pub created: Option<(u64, String)>,
    /// The arguments for the VG's lock manager.
    pub lock_args: Option<String>,
    /// The allocation policy.
    pub allocation: Option<Allocation>,
    /// The name of an lvm.conf profile.
    pub profile: Option<String>,
    /// The read-ahead in sectors, or -1 for none.
    pub read_ahead: Option<i64>,
    /// The persistent major device number.
    pub major: Option<i32>,
    /// The persistent minor device number.
    pub minor: Option<i32>,
    /// The segments, in order.
    pub segments: Vec<Segment>,
    /// The unrecognized entries.
    pub unknown: Vec<UnknownEntry>,
}

/// An allocation policy, which decides where new extents go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Allocation {
    /// Directly after the existing extents.
    Contiguous,
    /// On the same PVs.
    Cling,
    /// On PVs with the same tags.
    ClingByTags,
    /// Anywhere, but never two stripes or images on the same PV.
    Normal,
    /// Anywhere.
    Anywhere,
    /// Use the VG's policy.
    Inherit,
}

impl Allocation {
    /// All policies.
    pub const ALL: [Allocation; 6] = [
        Allocation::Contiguous,
        Allocation::Cling,
        Allocation::ClingByTags,
        Allocation::Normal,
        Allocation::Anywhere,
        Allocation::Inherit,
    ];

    /// Returns the name used in metadata and options.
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
    /// Looks up an LV by name.
    pub fn lv(&self, name: &str) -> Option<&LogicalVolume> {
        self.lvs.iter().find(|lv| lv.name == name)
    }

    /// Looks up an LV by name, mutably.
    pub fn lv_mut(&mut self, name: &str) -> Option<&mut LogicalVolume> {
        self.lvs.iter_mut().find(|lv| lv.name == name)
    }

    /// Indexes the LVs by UUID, for callers that do many lookups.
    pub fn by_uuid(&self) -> HashMap<Uuid, &LogicalVolume> {
        self.lvs.iter().map(|lv| (lv.uuid, lv)).collect()
    }

    /// The system ID of a storage pool's VG. It makes the VG foreign on every host, so that lvm2 neither activates nor changes it.
    pub const POOL_SYSTEM_ID: &str = "plinth-pool";

    /// Whether the VG belongs to a storage pool.
    pub fn is_pool_owned(&self) -> bool {
        self.system_id.as_deref() == Some(Self::POOL_SYSTEM_ID)
    }

    /// Whether several hosts use the VG, under a lock manager.
    pub fn is_shared(&self) -> bool {
        let lock = self.lock_type.as_deref().unwrap_or_default();
        self.flags.has(&Flags::CLUSTERED) || !matches!(lock, "" | "none")
    }

    /// Whether access to the VG is restricted, by a system ID or a lock type.
    pub fn is_access_restricted(&self) -> bool {
        let is_locked = self.lock_type.as_ref().is_some_and(|kind| !kind.is_empty() && kind != "none");
        is_locked || self.system_id.as_ref().is_some_and(|id| !id.is_empty())
    }

    /// Returns whether each LV is visible to users.
    ///
    /// For a snapshot, the visible LV is the COW store, although it lacks the `VISIBLE` flag. The internal LV that links the
    /// store to the origin is never visible. During a merge, only the origin is visible.
    pub fn visible(&self) -> Vec<bool> {
        let snapshots =
            self.lvs.iter().flat_map(|lv| &lv.segments).filter_map(|segment| match &segment.kind {
                SegmentKind::Snapshot(snapshot) => Some((snapshot.store.as_str(), snapshot)),
                _ => None,
            });

        let stores: HashMap<&str, &Snapshot> = snapshots.collect();
        let is_flagged = |lv: &LogicalVolume| lv.flags.has(&Flags::VISIBLE);
        let is_visible = |lv: &LogicalVolume| {
            if lv.segments.first().is_some_and(|segment| segment.descriptor().is_link) {
                return false;
            }
            match stores.get(lv.name.as_str()) {
                // A hidden origin belongs to a sparse volume, which is a volume larger than its storage. Such an origin is empty and
                // virtual.
                Some(snapshot) => !snapshot.is_merging || !self.lv(&snapshot.origin).is_some_and(is_flagged),
                None => is_flagged(lv),
            }
        };

        self.lvs.iter().map(is_visible).collect()
    }

    /// Returns the LVs `names`, followed by all LVs that are stacked on them, directly or not.
    pub fn with_lvs_above<'g>(&'g self, mut names: Vec<&'g str>) -> Vec<&'g str> {
        let mut visited = 0;
        while let Some(&below) = names.get(visited) {
            visited += 1;
            for lv in &self.lvs {
                let mut is_above = false;
                for segment in &lv.segments {
                    segment.for_each_underlying_lv(|underlying| is_above |= underlying == below);
                }

                if is_above && !names.contains(&lv.name.as_str()) {
                    names.push(&lv.name);
                }
            }
        }

        names
    }

    /// Sorts the LVs into the order of the text: visible ones first, then hidden ones.
    pub fn sort_lvs_visible_first(&mut self) {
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
    /// Creates an LV without extents that is hidden, unreadable and unwritable.
    pub fn new(name: String, uuid: Uuid) -> LogicalVolume {
        LogicalVolume { name, uuid, ..LogicalVolume::default() }
    }

    /// The LV's type, which is that of its first segment.
    pub fn kind(&self) -> Option<&SegmentKind> {
        self.segments.first().map(|segment| &segment.kind)
    }

    /// The fields of an LV that is a raid.
    pub fn raid(&self) -> Option<&Raid> {
        if let SegmentKind::Raid(raid) = self.kind()? { Some(raid) } else { None }
    }

    /// The fields of an LV that is a thin volume.
    pub fn thin(&self) -> Option<&Thin> {
        if let SegmentKind::Thin(thin) = self.kind()? { Some(thin) } else { None }
    }

    /// The fields of an LV that is a thin pool.
    pub fn thin_pool(&self) -> Option<&ThinPool> {
        if let SegmentKind::ThinPool(pool) = self.kind()? { Some(pool) } else { None }
    }

    /// Returns the LV's size in extents.
    pub fn extents(&self) -> u32 {
        self.segments.iter().fold(0, |sum, segment| sum.saturating_add(segment.extent_count))
    }
}
