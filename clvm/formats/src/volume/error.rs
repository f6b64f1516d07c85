//! The reasons for refusing an operation. The messages are lvm2's, because programs match on them.

use base::shell_command;
use thiserror::Error;

use crate::metadata::Uuid;
use crate::metadata::vg::VgInconsistency;
use crate::volume::mirror_parts::IMAGES_MAX;

/// Why an operation on a VG was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum VgChangeError {
    /// A PV of the VG is missing.
    #[error(
        "Cannot change VG {0} while PVs are missing.\nSee vgreduce --removemissing and vgextend --restoremissing."
    )]
    Missing(String, Uuid),
    /// The VG is exported, and cannot be used until it is imported.
    #[error("Volume group {0} is exported")]
    Exported(String),
    /// The VG is read-only.
    #[error("Volume group {0} is read-only")]
    ReadOnly(String),
    /// A shared VG cannot have a system ID.
    #[error("Volume group {0} is shared and cannot have a system ID.")]
    Shared(String),
    /// PVs cannot be added to or removed from the VG.
    #[error("Volume group {0} is not resizeable.")]
    NotResizeable(String),
    /// The seqno would overflow, after four billion changes.
    #[error("Cannot change volume group {0}: its seqno would overflow.")]
    SeqnoOverflow(String),
    /// The changed VG would be inconsistent. Nothing was written.
    #[error("Internal error: the change would make the volume group inconsistent: {0}")]
    Invalid(VgInconsistency),

    /// The LV name has characters that are unsafe in a path.
    #[error("Logical volume name \"{0}\" is invalid.")]
    Name(String),
    /// The name is too long.
    #[error("Name \"{0}\" is too long; the maximum is 127 characters.")]
    NameLength(String),
    /// The name's prefix is reserved for internal LVs.
    #[error("Names starting \"{0}\" are reserved. Please choose a different LV name.")]
    ReservedPrefix(&'static str),
    /// The name contains a string that is reserved for sub-LVs.
    #[error("Names including \"{0}\" are reserved. Please choose a different LV name.")]
    ReservedSubstring(&'static str),
    /// The LV name is already in use.
    #[error("Logical Volume \"{0}\" already exists in volume group \"{1}\"")]
    Exists(String, String),
    /// The new LV name equals the old one.
    #[error("Old and new logical volume names must differ")]
    SameName,
    /// No LV has this name.
    #[error("Failed to find logical volume \"{1}/{0}\"")]
    NoLv(String, String),
    /// The other images are still being rebuilt, or their PVs are missing.
    #[error(
        "Unable to extract the last in-sync image of {0}: wait until Cpy%Sync is 100, or repair the volume."
    )]
    LastImage(String),
    /// The LV has no origin to merge into.
    #[error("\"{0}\" is not a mergeable logical volume.")]
    NoOrigin(String),
    /// The thin pool has not yet created a pending snapshot of the volume. The fields are the pool and the volume.
    #[error("Thin pool {0} has not created a pending snapshot of {1} yet: activate the pool first.")]
    SnapshotPending(String, String),
    /// The tag is invalid.
    #[error("Tag \"{0}\" is invalid.")]
    Tag(String),

    /// The LV would be too large. The fields are its size, the extent size and the limit.
    #[error("Volume too large ({0}) for extent size {1}. Upper limit is less than {2}.")]
    TooLarge(String, String, String),
    /// The size is zero extents, either as given or as a percentage of zero free extents.
    #[error("Calculated size of logical volume is 0 extents. Needs to be larger.")]
    CalculatedSizeZero,
    /// The VG has too few free extents. The fields are the VG, the free extents and the needed extents.
    #[error("Volume group \"{0}\" has insufficient free space ({1} extents): {2} required.")]
    GroupFull(String, u64, u64),
    /// The usable PVs have too few free extents. The fields are the needed and the free extents.
    #[error("Insufficient free space: {0} extents needed, but only {1} available")]
    NotEnoughExtents(u64, u64),
    /// There are free extents, but not where the allocation policy requires them.
    #[error("Insufficient suitable {0}allocatable extents for logical volume {1}: {2} more required")]
    Unsuitable(&'static str, String, u64),
    /// No suitable extent was found for a request that would have accepted any number of extents.
    #[error("Insufficient suitable {0}allocatable extents found for logical volume {1}.")]
    NoSuitableExtents(&'static str, String),
    /// The VG has reached its limit on the number of LVs.
    #[error("Maximum number of logical volumes ({0}) reached in volume group {1}")]
    MaxLv(u32, String),

    /// The named PV is not in this VG.
    #[error("Physical Volume \"{0}\" not found in Volume Group \"{1}\".")]
    NoPv(String, String),
    /// Two extent ranges overlap.
    #[error("Overlapping PE ranges specified ({0}, {1}) on {2}.")]
    Overlap(String, String, String),
    /// An extent range has invalid syntax.
    #[error("Physical extent parsing error at {0}.")]
    RangeSyntax(String),
    /// The PV does not have the extents in this range.
    #[error("PE range error: start extent {0} to end extent {1}.")]
    Range(u32, u32),
    /// None of the named PVs has allocatable free extents.
    #[error("No specified PVs have space available.")]
    NoSpaceOnPvs,

    /// There are more stripes than PVs. The fields are the two numbers.
    #[error("Number of stripes ({0}) must not exceed number of physical volumes ({1})")]
    Stripes(usize, usize),
    /// The stripe size is not a power of two, or is out of range.
    #[error("Invalid stripe size {0}.")]
    StripeSize(String),
    /// The number of raid images is out of range.
    #[error("Number of images in LV {0} cannot be {1}: it must be between 2 and 10.")]
    Images(String, usize),

    /// The chunk size of a snapshot or pool is invalid.
    #[error("Invalid chunk size {0}.")]
    ChunkSize(String),
    /// The snapshot store would be too small. The fields are the minimum in chunks, in extents and as a size.
    #[error("Snapshot volume cannot be smaller than {0} chunks ({1} extents, {2}).")]
    StoreSize(u64, u64, String),
    /// This kind of LV cannot have snapshots.
    #[error("Snapshots of {0} are not supported.")]
    Origin(&'static str),
    /// The pool would be smaller than one chunk. The field is the kind of pool.
    #[error("Unable to create {0} smaller than 1 chunk.")]
    PoolSize(&'static str),
    /// The LV is not a thin pool.
    #[error("Logical volume {0} is not a thin pool.")]
    NoPool(String),
    /// The LV cannot be an external origin. The fields are the LV and the reason.
    #[error("Cannot use {0} as an external origin: {1}.")]
    ExternalOrigin(String, &'static str),
    /// The change would alter the data of thin volumes. The fields are their external origin and the rule that the change breaks.
    #[error("Logical volume {0} is the external origin of thin volumes, so {1}.")]
    ExternalOriginChanged(String, &'static str),
    /// The pool has run out of device IDs.
    #[error("Cannot find free device_id.")]
    NoDeviceId,

    /// The operation does not apply to this type of LV.
    #[error("Operation not permitted on LV {0} type {1}.")]
    Kind(String, String),
    /// The LV is a hidden sub-LV.
    #[error("Operation not permitted on hidden LV {0}.")]
    Hidden(String),
    /// The LV is locked by a move of its extents.
    #[error("Can't {0} locked logical volume {1}.")]
    Locked(&'static str, String),
    /// Another snapshot is already being merged into the origin.
    #[error("Cannot merge into {0}: another snapshot is already being merged into it.")]
    Merging(String),
    /// The source of a move has no allocated extents.
    #[error("No data to move for {0}.")]
    NothingToMove(String),
    /// A segment of an unrecognized type refers to an affected name or extent.
    #[error("Cannot change VG {0} with unknown segments in it!")]
    Unknown(String),
    /// The LV involves a segment type that Plinth cannot operate on. See [`crate::volume::unsupported`].
    #[error(
        "Cannot {operation} {lv}: segment type {segment_type} is not supported. Use lvm2 for this volume."
    )]
    Unsupported {
        /// The operation, as a verb.
        operation: &'static str,
        /// The LV, as `VG/LV`.
        lv: String,
        /// The segment type, as the metadata names it.
        segment_type: String,
    },
    /// The command names PVs, and the raid has too few images on them.
    #[error("Unable to extract enough images of {0} from the specified PVs. See lvs -a -o+devices.")]
    NoImageOnPvs(String),
    /// Pool metadata cannot be reduced, because its mappings may be anywhere in the volume.
    #[error("Thin pool metadata volume {0} cannot be reduced.")]
    ReduceMetadata(String),

    /// A mirror cannot be created or changed.
    #[error(transparent)]
    Mirror(#[from] MirrorError),

    /// The size would not change. The fields are the new and the old size.
    #[error("New size ({0} extents) matches existing size ({1} extents)")]
    SameSize(u32, u32),
    /// The snapshot store already has its maximum useful size.
    #[error("The snapshot is already large enough for all blocks of its origin ({0} extents).")]
    LargestStore(u32),
    /// An extension would not increase the size. The fields are the new and the old size.
    #[error("New size given ({0} extents) not larger than existing size ({1} extents)")]
    NotLarger(u32, u32),
    /// A reduction would not decrease the size. The fields are the new and the old size.
    #[error("New size given ({0} extents) not less than existing size ({1} extents)")]
    NotSmaller(u32, u32),
    /// The new size is zero.
    #[error("New size of 0 not permitted.")]
    SizeZero,
    /// An origin cannot be reduced, because its snapshots depend on the whole origin.
    #[error("Snapshot origin volumes cannot be reduced in size yet.")]
    ReduceOrigin,
    /// A pool cannot be reduced, because its chunks may be anywhere.
    #[error("Thin pool volumes {0} cannot be reduced in size yet.")]
    ReducePool(String),
    /// The reduction would cut off used parts of a snapshot store. The fields are the LV, its usage and the minimum size.
    #[error("Snapshot {0} holds {1} and cannot be reduced below {2}.")]
    ReduceStore(String, String, String),

    /// The PV is the last one in the VG.
    #[error("Can't remove final physical volume \"{0}\" from volume group \"{1}\"")]
    LastPv(String, String),
    /// The PV has allocated extents.
    #[error("Physical volume \"{0}\" still in use")]
    PvUsed(String),
    /// The PV is already in the VG. The fields are its path and UUID.
    #[error("Physical volume '{0} ({1})' already in the VG.")]
    PvAlreadyInGroup(String, Uuid),
    /// The VG has reached its limit on the number of PVs. The fields are the PV, the VG and the limit.
    #[error("No space for '{0}' - volume group '{1}' holds max {2} physical volume(s).")]
    MaxPv(String, String, u32),
    /// The PV is too small for one extent, or would have too many.
    #[error("PV {0} too large for extent size {1}, or too small for one extent.")]
    PvSize(String, String),
    /// LVs have data on missing PVs.
    #[error(
        "There are still partial LVs in VG {0}.\nTo remove them unconditionally use: vgreduce --removemissing --force.\nPartial LVs: {1}"
    )]
    Partial(String, String),
    /// A PV cannot shrink below its allocated extents. The fields are the PV, the new extent count and the allocated count.
    #[error("{0}: cannot resize to {1} extents as {2} are allocated.")]
    PvAllocated(String, u32, u32),
    /// A PV has allocated extents beyond its new end. The fields are the PV and the new extent count.
    #[error("{0}: cannot resize to {1} extents as later ones are allocated.")]
    PvAllocatedPastEnd(String, u32),
    /// The extent size is zero.
    #[error("Physical extent size may not be zero")]
    ExtentSizeZero,
    /// The extent size is neither a power of two nor a multiple of 128 KiB.
    #[error("Physical Extent size must be a multiple of 128.00 KiB when not a power of 2.")]
    ExtentSize,
    /// A VG cannot have the allocation policy `inherit`.
    #[error("Volume Group allocation policy cannot inherit from anything")]
    Inherit,
    /// The VG already has this allocation policy.
    #[error("Volume group allocation policy is already {0}")]
    SamePolicy(&'static str),
    /// The new VG name is invalid.
    #[error("New volume group name \"{0}\" is invalid.")]
    GroupName(String),
    /// The new VG name equals the old one.
    #[error("Old and new volume group names must differ")]
    SameGroupName,
    /// Two VGs cannot exchange PVs.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// The LV cannot become part of a thin pool. The fields are the LV and the reason.
    #[error("Cannot use {0} in a thin pool: {1}.")]
    PoolComponent(String, &'static str),
    /// The LV takes part in a merge that has not finished. The fields are the operation and the LV.
    #[error("Cannot {0} {1} until its snapshot merge has finished.")]
    MergePending(&'static str, String),
    /// A thin snapshot cannot replace an origin that has snapshots with their own store.
    #[error("Cannot merge snapshot {0} into the origin {1}, which has snapshots outside the pool.")]
    MergeIntoOrigin(String, String),
    /// A merge would change a read-only origin. The fields are the snapshot and the origin.
    #[error("Cannot merge snapshot {0} into the read-only origin {1}. (Use lvchange -p rw).")]
    ReadOnlyOrigin(String, String),
    /// The LV cannot become a snapshot's store. The fields are the LV and the reason.
    #[error("Cannot use {0} as a snapshot store: {1}.")]
    Store(String, String),
    /// The geometry of a raid10 is invalid. The field is what was expected.
    #[error("Invalid raid10 layout: {0}.")]
    Raid10(&'static str),
}

// The error message already includes the cause. `#[from]` would also expose the cause as a source, and anyhow would print it twice.
impl From<VgInconsistency> for VgChangeError {
    fn from(error: VgInconsistency) -> VgChangeError {
        VgChangeError::Invalid(error)
    }
}

/// Why a mirror cannot be created or changed. The `String` fields name the mirror.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MirrorError {
    /// The number of images is out of range.
    #[error("A mirror has between 2 and {IMAGES_MAX} images, not {0}.")]
    ImageCount(usize),
    /// The region size is invalid. The field is the size.
    #[error("Invalid region size {0}: expected a power of 2 of at least 4.00 KiB.")]
    RegionSize(String),
    /// The LV has another type.
    #[error("Command not permitted on LV {0}: expected a mirror or a visible linear volume.")]
    WrongType(String),
    /// The log has no space for more regions.
    #[error(
        "The log of mirror {0} is too small for the new size. Convert it with --mirrorlog core first, and back afterwards."
    )]
    LogTooSmall(String),
    /// The conversion needs linear images.
    #[error("Cannot add images to mirror {0} or convert it to raid1, because its images are striped.")]
    StripedImages(String),
    /// The mirror was created with `--nosync`.
    #[error("Can't add mirror to out-of-sync mirrored LV {0}: use lvchange --resync first.")]
    NotSynced(String),
    /// An image has not received all data yet.
    #[error("Unable to convert {0} while it is not in-sync.")]
    Rebuilding(String),
}

/// Why PVs cannot move between two VGs. The messages are lvm2's, where it has one.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TransferError {
    /// The LV, or one that is linked to it, would have extents in both VGs.
    #[error("Can't split Logical Volume {0} between two Volume Groups")]
    SplitLv(String),
    /// The extent sizes differ. The fields are the destination's size and name, and then the source's.
    #[error("Extent sizes differ: {0} ({1}) and {2} ({3})")]
    ExtentSize(u32, String, u32, String),
    /// The destination would exceed a limit. The fields are `physical` or `logical`, the limit, the destination and the source.
    #[error("Maximum number of {0} volumes ({1}) exceeded for \"{2}\" and \"{3}\"")]
    Limit(&'static str, usize, String, String),
    /// Both VGs have an LV of this name.
    #[error("Duplicate logical volume name \"{0}\" in \"{1}\" and \"{2}\"")]
    DuplicateLv(String, String, String),
    /// The VG is used by several nodes.
    #[error(
        "Volume group {0} is shared. Deactivate it on all nodes, and run `{command}` or `{alternative}` first.", command = shell_command!("vgchange --locktype none {}", .0), alternative = shell_command!("vgchange -cn {}", .0))]
    Shared(String),
    /// A pvmove has not finished.
    #[error(
        "Volume group {0} has a pvmove in progress. Wait until it has finished, or run `pvmove --abort`."
    )]
    Moving(String),
}
