//! The roles in which a segment can use another LV.

/// The purpose for which a segment uses an LV. If an LV has several roles, the role that is declared first here determines the first
/// letter of the LV's `lv_attr`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LvRole {
    /// The origin of a copy-on-write snapshot.
    Origin {
        /// The snapshot is being merged into it.
        is_merging: bool,
    },
    /// Supplies the unwritten chunks of a thin volume.
    ExternalOrigin,
    /// The metadata of a raid leg or a pool.
    Metadata {
        /// It belongs to a raid leg.
        is_raid: bool,
    },
    /// The data of a cache pool.
    CacheData,
    /// The pool of a cached volume.
    CachePool,
    /// The data of a thin pool.
    PoolData,
    /// An image of a mirror.
    MirrorImage,
    /// An image of a raid.
    RaidImage,
    /// The log of a mirror.
    MirrorLog,
    /// The COW store of a snapshot.
    Store {
        /// The snapshot is being merged into its origin.
        is_merging: bool,
    },
    /// The volume behind a cache.
    CacheOrigin,
    /// The thin volume into which a thin snapshot is being merged.
    MergeTarget,
    /// Holds a stripe, as a pvmove volume does.
    Stripe,
    /// The pool of a thin volume.
    ThinPool,
    /// The LV from which a thin snapshot was taken.
    SnapshotSource,
    /// A thin volume that its pool has not created yet.
    PendingThin,
}

impl LvRole {
    /// Whether the segment is stacked on the LV, rather than only referring to it.
    pub fn is_underlying(self) -> bool {
        !matches!(self, LvRole::MergeTarget | LvRole::SnapshotSource | LvRole::PendingThin)
    }

    /// Whether the role affects the LV's attribute letters.
    pub fn affects_attributes(self) -> bool {
        !matches!(self, LvRole::Stripe | LvRole::ThinPool | LvRole::SnapshotSource | LvRole::PendingThin)
    }

    /// Whether the start of a new LV must be zeroed, because old data could be taken for valid on-disk state.
    pub fn needs_zeroing(self) -> bool {
        matches!(self, LvRole::Metadata { .. } | LvRole::Store { .. } | LvRole::MirrorLog)
    }

    /// The words in `lv_role` of a sub-LV: the parent's type and the sub-LV's purpose. `None` if the LV is not a sub-LV.
    pub fn sub_lv_labels(self) -> Option<[&'static str; 2]> {
        Some(match self {
            LvRole::Metadata { is_raid: true } => ["raid", "metadata"],
            LvRole::RaidImage => ["raid", "image"],
            LvRole::Metadata { is_raid: false } => ["thin,pool", "metadata"],
            LvRole::PoolData => ["thin,pool", "data"],
            LvRole::MirrorLog => ["mirror", "log"],
            LvRole::MirrorImage => ["mirror", "image"],
            _ => return None,
        })
    }
}
