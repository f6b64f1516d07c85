//! Why a wish is not granted, in the words of lvm2: programs look for them.

use clvm_metadata::Uuid;
use clvm_metadata::vg::Invalid;
use thiserror::Error;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Refusal {
    /// A PV of the group is away.
    #[error(
        "Cannot change VG {0} while PVs are missing.\nSee vgreduce --removemissing and vgextend --restoremissing."
    )]
    Missing(String, Uuid),
    /// Nobody uses the group before it is imported.
    #[error("Volume group {0} is exported")]
    Exported(String),
    /// Nobody changes the group.
    #[error("Volume group {0} is read-only")]
    ReadOnly(String),
    /// It belongs to no single machine.
    #[error("Volume group {0} is shared: it has no system ID.")]
    Shared(String),
    /// PVs neither join nor leave.
    #[error("Volume group {0} is not resizeable.")]
    NotResizeable(String),
    /// The group was changed four billion times.
    #[error("Volume group {0} has no seqno left")]
    Seqno(String),
    /// The next group could not be. Nothing was written.
    #[error("Internal error: the change would leave an invalid group: {0}")]
    Invalid(#[from] Invalid),

    /// It has letters that no path should have.
    #[error("Logical volume name \"{0}\" is invalid.")]
    Name(String),
    /// It is too long.
    #[error("Name \"{0}\" is too long; it may have 127 letters.")]
    NameLength(String),
    /// Only LVs that nobody made by hand begin like that.
    #[error("Names starting \"{0}\" are reserved. Please choose a different LV name.")]
    ReservedPrefix(&'static str),
    /// Only parts of other LVs have that in their names.
    #[error("Names including \"{0}\" are reserved. Please choose a different LV name.")]
    ReservedPart(&'static str),
    /// Two LVs would have one name.
    #[error("Logical Volume \"{0}\" already exists in volume group \"{1}\"")]
    Exists(String, String),
    /// The new name is the old one.
    #[error("Old and new logical volume names must differ")]
    SameName,
    /// No LV has that name.
    #[error("Failed to find logical volume \"{1}/{0}\"")]
    NoLv(String, String),
    /// The others are being filled, or their PVs are missing.
    #[error(
        "Unable to extract the last image of {0} that has all data: wait until Cpy%Sync is 100, or repair it."
    )]
    LastImage(String),
    /// It goes back to none.
    #[error("\"{0}\" is not a mergeable logical volume.")]
    NoOrigin(String),
    /// A thin pool, and the volume of which it was asked for a snapshot.
    #[error("Thin pool {0} has yet to make a snapshot of {1}: activate it first.")]
    Untold(String, String),
    /// Nothing can have that tag.
    #[error("Tag \"{0}\" is invalid.")]
    Tag(String),

    /// Size, extent size, and the limit.
    #[error("Volume too large ({0}) for extent size {1}. Upper limit is less than {2}.")]
    TooLarge(String, String, String),
    /// The size is 0, or a part of no free extents.
    #[error("Calculated size of logical volume is 0 extents. Needs to be larger.")]
    NothingAsked,
    /// There are fewer extents than stripes.
    #[error("Adjusted size of logical volume is 0 extents. Needs to be larger.")]
    NothingLeft,
    /// The VG, what is free, what is needed.
    #[error("Volume group \"{0}\" has insufficient free space ({1} extents): {2} required.")]
    GroupFull(String, u64, u64),
    /// Needed, and free on the PVs that may be used.
    #[error("Insufficient free space: {0} extents needed, but only {1} available")]
    NotEnough(u64, u64),
    /// There are extents, but not where the policy wants them.
    #[error("Insufficient suitable {0}allocatable extents for logical volume {1}: {2} more required")]
    Unsuitable(&'static str, String, u64),
    /// The same where any would do.
    #[error("Insufficient suitable {0}allocatable extents found for logical volume {1}.")]
    NoneSuitable(&'static str, String),
    /// The limit of the group.
    #[error("Maximum number of logical volumes ({0}) reached in volume group {1}")]
    MaxLv(u32, String),

    /// A command names a PV of another group.
    #[error("Physical Volume \"{0}\" not found in Volume Group \"{1}\".")]
    NoPv(String, String),
    /// Two ranges have extents in common.
    #[error("Overlapping PE ranges specified ({0}, {1}) on {2}.")]
    Overlap(String, String, String),
    /// It is no range.
    #[error("Physical extent parsing error at {0}.")]
    Ranges(String),
    /// The PV does not have these.
    #[error("PE range error: start extent {0} to end extent {1}.")]
    Range(u32, u32),
    /// None of the PVs that a command names takes anything.
    #[error("No specified PVs have space available.")]
    NoSpaceOnPvs,

    /// Stripes and PVs.
    #[error("Number of stripes ({0}) must not exceed number of physical volumes ({1})")]
    Stripes(usize, usize),
    /// No power of two, or beyond the limits.
    #[error("Invalid stripe size {0}.")]
    StripeSize(String),
    /// Images of a raid.
    #[error("Number of images in LV {0} cannot be {1}: 2 to 10 are possible.")]
    Images(String, usize),

    /// Of differences, or of a pool.
    #[error("Invalid chunk size {0}.")]
    ChunkSize(String),
    /// Chunks, extents, size.
    #[error("Snapshot volume cannot be smaller than {0} chunks ({1} extents, {2}).")]
    StoreSize(u64, u64, String),
    /// What has no snapshots.
    #[error("Snapshots of {0} are not supported.")]
    Origin(&'static str),
    /// The kind of pool.
    #[error("Unable to create {0} smaller than 1 chunk.")]
    PoolSize(&'static str),
    /// It is another LV.
    #[error("Logical volume {0} is not a thin pool.")]
    NoPool(String),
    /// All numbers were given.
    #[error("Cannot find free device_id.")]
    NoDeviceId,

    /// The command is for LVs of another kind.
    #[error("Operation not permitted on LV {0} type {1}.")]
    Kind(String, String),
    /// It is a part of another LV.
    #[error("Operation not permitted on hidden LV {0}.")]
    Hidden(String),
    /// Extents of it move.
    #[error("Can't {0} locked logical volume {1}.")]
    Locked(&'static str, String),
    /// It has another snapshot that goes back to it.
    #[error("Cannot merge into {0}: another snapshot is merged there.")]
    Merging(String),
    /// The group has no extents in use there.
    #[error("No data to move for {0}.")]
    NothingToMove(String),
    /// A type that nobody here knows has a name or extents in it.
    #[error("Cannot change VG {0} with unknown segments in it!")]
    Unknown(String),
    /// See [`crate::unsupported`].
    #[error(
        "Cannot {operation} {lv}: segment type {segment_type} is not supported. Use lvm2 for this volume."
    )]
    Unsupported {
        /// A verb.
        operation: &'static str,
        /// `VG/LV`
        lv: String,
        /// As the metadata names it.
        segment_type: String,
    },
    /// The command names PVs, and the raid has too few images on them.
    #[error("Unable to extract enough images of {0} from the specified PVs. See lvs -a -o+devices.")]
    NoImageOnPvs(String),
    /// The mappings may be anywhere in the volume.
    #[error("Thin pool metadata volume {0} cannot be reduced.")]
    ReduceMetadata(String),

    /// New size, old size.
    #[error("New size ({0} extents) matches existing size ({1} extents)")]
    SameSize(u32, u32),
    /// Who asks for more has all that could be of use.
    #[error("The snapshot has room for all blocks of its origin already ({0} extents).")]
    LargestStore(u32),
    /// New size, old size.
    #[error("New size given ({0} extents) not larger than existing size ({1} extents)")]
    NotLarger(u32, u32),
    /// New size, old size.
    #[error("New size given ({0} extents) not less than existing size ({1} extents)")]
    NotSmaller(u32, u32),
    /// Nothing would be left.
    #[error("New size of 0 not permitted.")]
    SizeZero,
    /// Its snapshots are of all of it.
    #[error("Snapshot origin volumes cannot be reduced in size yet.")]
    ReduceOrigin,
    /// Chunks may be anywhere.
    #[error("Thin pool volumes {0} cannot be reduced in size yet.")]
    ReducePool(String),
    /// What would be cut off is in use: the LV, what it has, the smallest size.
    #[error("Snapshot {0} holds {1} and cannot be reduced below {2}.")]
    ReduceStore(String, String, String),

    /// It is the last one, of that group.
    #[error("Can't remove final physical volume \"{0}\" from volume group \"{1}\"")]
    LastPv(String, String),
    /// LVs have extents there.
    #[error("Physical volume \"{0}\" still in use")]
    PvUsed(String),
    /// By its path and UUID.
    #[error("Physical volume '{0} ({1})' already in the VG.")]
    PvThere(String, Uuid),
    /// The PV, the group, its limit.
    #[error("No space for '{0}' - volume group '{1}' holds max {2} physical volume(s).")]
    MaxPv(String, String, u32),
    /// It has no room for an extent.
    #[error("PV {0} too large for extent size {1}, or too small for one extent.")]
    PvSize(String, String),
    /// LVs that lie on PVs that are away.
    #[error(
        "There are still partial LVs in VG {0}.\nTo remove them unconditionally use: vgreduce --removemissing --force.\nPartial LVs: {1}"
    )]
    Partial(String, String),
    /// The PV, the new number of extents, those in use.
    #[error("{0}: cannot resize to {1} extents as {2} are allocated.")]
    PvAllocated(String, u32, u32),
    /// The PV, the new number of extents.
    #[error("{0}: cannot resize to {1} extents as later ones are allocated.")]
    PvLaterAllocated(String, u32),
    /// Extents have no size.
    #[error("Physical extent size may not be zero")]
    ExtentSizeZero,
    /// An odd size.
    #[error("Physical Extent size must be a multiple of 128.00 KiB when not a power of 2.")]
    ExtentSize,
    /// A group has a policy of its own.
    #[error("Volume Group allocation policy cannot inherit from anything")]
    Inherit,
    /// The policy.
    #[error("Volume group allocation policy is already {0}")]
    SamePolicy(&'static str),
    /// The group, and its visible LVs.
    #[error("Volume group \"{0}\" still contains {1} logical volume(s)")]
    NotEmpty(String, usize),
    /// The new name of a group.
    #[error("New volume group name \"{0}\" is invalid.")]
    GroupName(String),
    /// The new name is the old one.
    #[error("Old and new volume group names must differ")]
    SameGroupName,
}
