//! The segments of an LV.

use super::UnknownEntry;

/// A range of an LV's extents with one mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The first extent, within the LV.
    pub start_extent: u32,
    /// The number of extents.
    pub extent_count: u32,
    /// How many of the extents are reserved for a reshape.
    pub reshape_count: Option<u32>,
    /// The tags, in order.
    pub tags: Vec<String>,
    /// The type and its mapping.
    pub kind: SegmentKind,
    /// The part of the type name after a `+`.
    pub type_flags: Option<String>,
    /// The unrecognized entries.
    pub unknown: Vec<UnknownEntry>,
}

/// The type of a [`Segment`], with its type-specific fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SegmentKind {
    /// Linear or striped.
    Striped(Striped),
    /// A mirror without per-image metadata. It is also used for moving extents.
    Mirror(Mirror),
    /// A dm-raid type other than raid0.
    Raid(Raid),
    /// Links a snapshot's store to its origin. The LV with this segment is never active.
    Snapshot(Snapshot),
    /// A thin pool.
    ThinPool(ThinPool),
    /// A thin volume.
    Thin(Thin),
    /// An unrecognized type. Only its name is known, and its fields are in [`Segment::unknown`].
    Other(String),
}

/// The start of a stripe or image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SegmentArea {
    /// On a PV, identified by its index in [`super::VolumeGroup::pvs`].
    Pv {
        /// The PV's index.
        pv: usize,
        /// The first extent on the PV.
        extent: u32,
    },
    /// On an LV.
    Lv {
        /// The LV's name.
        name: String,
        /// The first extent on that LV.
        extent: u32,
    },
}

/// A striped segment. A linear segment has one stripe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Striped {
    /// The stripe size in sectors, or 0 for a single stripe.
    pub stripe_size: u32,
    /// The stripes, which hold equal shares of the extents.
    pub stripes: Vec<SegmentArea>,
}

/// The fields of [`SegmentKind::Mirror`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mirror {
    /// For a move, the number of extents that had been copied when the metadata was written. In practice this is zero.
    pub extents_moved: Option<u32>,
    /// The LV that holds the mirror log.
    pub log: Option<String>,
    /// The region size in sectors.
    pub region_size: Option<u32>,
    /// The images, each of which holds all extents.
    pub images: Vec<SegmentArea>,
}

/// The fields of [`SegmentKind::Raid`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Raid {
    /// `raid1`, `raid5_ls` and so on.
    pub level: String,
    /// The number of data copies of a raid10.
    pub data_copies: Option<u32>,
    /// The region size of the write-intent bitmap, in sectors.
    pub region_size: Option<u32>,
    /// The stripe size in sectors.
    pub stripe_size: Option<u32>,
    /// The number of writes that may be outstanding on a write-mostly leg.
    pub writebehind: Option<u32>,
    /// The minimum resync rate in KiB/s.
    pub min_recovery_rate: Option<u32>,
    /// The maximum resync rate in KiB/s.
    pub max_recovery_rate: Option<u32>,
    /// The data offset of a reshape, in sectors.
    pub data_offset: Option<u32>,
    /// The legs, in order.
    pub legs: Vec<RaidLeg>,
}

/// The names of the two sub-LVs of a raid leg.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaidLeg {
    /// `_rmeta_`: the state and the bitmap.
    pub metadata: Option<String>,
    /// `_rimage_`: the data.
    pub image: String,
}

/// The fields of [`SegmentKind::Snapshot`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The chunk size in sectors.
    pub chunk_size: u32,
    /// The name of the origin.
    pub origin: String,
    /// The name of the COW store, which users see as the snapshot.
    pub store: String,
    /// The snapshot is being merged into its origin.
    pub is_merging: bool,
}

/// What a pool does with discards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Discards {
    /// Discards are ignored.
    #[default]
    Ignore,
    /// Discards free the chunks.
    NoPassdown,
    /// Discards free the chunks, and are passed down to the underlying devices.
    Passdown,
}

impl Discards {
    /// All discard modes.
    pub const ALL: [Discards; 3] = [Discards::Ignore, Discards::NoPassdown, Discards::Passdown];

    /// Returns the name used in metadata and options.
    pub fn name(self) -> &'static str {
        match self {
            Discards::Ignore => "ignore",
            Discards::NoPassdown => "nopassdown",
            Discards::Passdown => "passdown",
        }
    }
}

/// The fields of [`SegmentKind::ThinPool`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThinPool {
    /// The name of the metadata LV, which holds the mappings.
    pub metadata: String,
    /// The name of the data LV, which holds the chunks.
    pub data: String,
    /// The transaction ID. The pool's own metadata has the same ID, or one less while messages are pending.
    pub transaction_id: u64,
    /// The chunk size in sectors.
    pub chunk_size: u32,
    /// How the pool handles [`Discards`].
    pub discards: Discards,
    /// New chunks are zeroed before use.
    pub zero_new_blocks: bool,
    /// The metadata is cropped to the size limit of old kernels.
    pub crop_metadata: Option<bool>,
    /// The messages that the pool has not processed yet.
    pub messages: Vec<ThinMessage>,
}

/// A pending operation in [`ThinPool::messages`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ThinMessage {
    /// Create the thin device of the LV with this name.
    Create(String),
    /// Delete the thin device with this ID.
    Delete(u32),
}

/// The fields of [`SegmentKind::Thin`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Thin {
    /// The name of the pool.
    pub pool: String,
    /// The pool's transaction ID when the volume was created.
    pub transaction_id: u64,
    /// The volume's device ID in the pool.
    pub device_id: u32,
    /// An LV outside the pool that supplies the data of unwritten chunks.
    pub external_origin: Option<String>,
    /// The LV from which this snapshot was taken.
    pub origin: Option<String>,
    /// The LV into which this snapshot is being merged.
    pub merge: Option<String>,
}

impl Segment {
    /// Creates a segment without tags or flags.
    pub fn new(start_extent: u32, extent_count: u32, kind: SegmentKind) -> Segment {
        Segment {
            start_extent,
            extent_count,
            reshape_count: None,
            tags: Vec::new(),
            kind,
            type_flags: None,
            unknown: Vec::new(),
        }
    }

    /// Returns the segment's stripes or mirror images. Other types have none.
    pub fn parts(&self) -> &[SegmentArea] {
        match &self.kind {
            SegmentKind::Striped(striped) => &striped.stripes,
            SegmentKind::Mirror(mirror) => &mirror.images,
            _ => &[],
        }
    }

    /// Returns the segment's stripes or mirror images, mutably.
    pub fn parts_mut(&mut self) -> &mut [SegmentArea] {
        match &mut self.kind {
            SegmentKind::Striped(striped) => &mut striped.stripes,
            SegmentKind::Mirror(mirror) => &mut mirror.images,
            _ => &mut [],
        }
    }

    /// Returns the number of extents in each of the [`Segment::parts`].
    pub fn part_extents(&self) -> u32 {
        match &self.kind {
            SegmentKind::Striped(striped) => {
                self.extent_count / u32::try_from(striped.stripes.len().max(1)).unwrap_or(u32::MAX)
            }
            _ => self.extent_count,
        }
    }

    /// Returns the type name as written in the text, without flags.
    pub fn type_name(&self) -> &str {
        match &self.kind {
            SegmentKind::Striped(_) => "striped",
            SegmentKind::Mirror(_) => "mirror",
            SegmentKind::Raid(raid) => &raid.level,
            SegmentKind::Snapshot(_) => "snapshot",
            SegmentKind::ThinPool(_) => "thin-pool",
            SegmentKind::Thin(_) => "thin",
            SegmentKind::Other(name) => name,
        }
    }

    /// Calls `see` with the name of each LV that the segment is stacked on.
    pub fn for_each_underlying_lv<'s>(&'s self, mut see: impl FnMut(&'s str)) {
        for part in self.parts() {
            if let SegmentArea::Lv { name, .. } = part {
                see(name);
            }
        }
        match &self.kind {
            SegmentKind::Striped(_) | SegmentKind::Other(_) => {}
            SegmentKind::Mirror(mirror) => mirror.log.iter().for_each(|name| see(name)),
            SegmentKind::Raid(raid) => {
                for leg in &raid.legs {
                    leg.metadata.iter().chain([&leg.image]).for_each(|name| see(name));
                }
            }
            SegmentKind::Snapshot(snapshot) => {
                [&snapshot.origin, &snapshot.store].into_iter().for_each(|name| see(name));
            }
            SegmentKind::ThinPool(pool) => {
                [&pool.metadata, &pool.data].into_iter().for_each(|name| see(name));
            }
            SegmentKind::Thin(thin) => {
                thin.external_origin.iter().chain([&thin.pool]).for_each(|name| see(name));
            }
        }
    }

    /// Calls `see` with every known reference to another LV.
    pub fn for_each_lv<'s>(&'s self, mut see: impl FnMut(&'s str)) {
        self.for_each_underlying_lv(&mut see);
        match &self.kind {
            SegmentKind::ThinPool(pool) => {
                for message in &pool.messages {
                    if let ThinMessage::Create(name) = message {
                        see(name);
                    }
                }
            }
            SegmentKind::Thin(thin) => {
                [&thin.origin, &thin.merge].into_iter().flatten().for_each(|name| see(name));
            }
            _ => {}
        }
    }

    /// Calls `see` with every known reference to another LV, mutably.
    pub fn for_each_lv_mut(&mut self, mut see: impl FnMut(&mut String)) {
        for part in self.parts_mut() {
            if let SegmentArea::Lv { name, .. } = part {
                see(name);
            }
        }
        match &mut self.kind {
            SegmentKind::Striped(_) | SegmentKind::Other(_) => {}
            SegmentKind::Mirror(mirror) => mirror.log.iter_mut().for_each(see),
            SegmentKind::Raid(raid) => {
                for leg in &mut raid.legs {
                    leg.metadata.iter_mut().for_each(&mut see);
                    see(&mut leg.image);
                }
            }
            SegmentKind::Snapshot(snapshot) => {
                see(&mut snapshot.origin);
                see(&mut snapshot.store);
            }
            SegmentKind::ThinPool(pool) => {
                see(&mut pool.metadata);
                see(&mut pool.data);
                for message in &mut pool.messages {
                    if let ThinMessage::Create(name) = message {
                        see(name);
                    }
                }
            }
            SegmentKind::Thin(thin) => {
                see(&mut thin.pool);
                let others = [&mut thin.external_origin, &mut thin.origin, &mut thin.merge];
                others.into_iter().flatten().for_each(see);
            }
        }
    }
}
