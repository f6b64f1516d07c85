//! The modes of the commands that create and change logical volumes.

use super::mode::{
    ACTIVATION, CommandMode, IgnoredOptions, NO_BACKUP, NO_WRITE, NOT_ACTIVATED, activates, ignore, mode,
    only,
};
use crate::options::create_kind::VolumeKind::{
    self, Linear, Mirror, Pool, PoolAndThin, Raid1, Raid10, Snapshot, Thin, ThinSnapshot, Virtual,
};
use crate::options::metadata_changes::{changes_lv_metadata, converts_to_pool, converts_to_thin};
use crate::options::parse::ParsedArgs;

const NEW_LV: &str = "activate addtag autobackup ignoreactivationskip major metadataprofile minor name persistent readahead setactivationskip \
    setautoactivation";
const ALLOCATION_OPTIONS: &str = "alloc contiguous extents size";
const NEW_POOL: &str =
    "chunksize discards errorwhenfull poolmetadatasize poolmetadataspare stripes stripesize thinpool zero";
const PROPERTIES: &str = "addtag alloc autobackup contiguous deltag detachprofile discards errorwhenfull maxrecoveryrate minor \
                          metadataprofile minrecoveryrate permission persistent readahead select setactivationskip setautoactivation zero";
const RESIZE_OPTIONS: &str = "autobackup extents fs fsmode nofsck resizefs size";
const EXTEND_OPTIONS: &str = "alloc autobackup mirrors stripes stripesize type";

const NO_MIRROR: IgnoredOptions =
    only("mirrors", &["0"], "create the volume first, then add images with lvconvert -m");
const NO_STRIPES: IgnoredOptions =
    only("stripes", &["1"], "only plain volumes, raid10 volumes, new mirrors and thin pools can be striped");
const ONE_STRIPE: IgnoredOptions = ignore("stripesize", "there is only one stripe");
const STARTS_EMPTY: IgnoredOptions = ignore("wipesignatures zero", "the volume cannot expose old data");
const NO_SIGNATURES: IgnoredOptions = ignore("wipesignatures", "a new thin volume or pool has no signatures");
const NO_EXTENTS: IgnoredOptions = ignore("alloc contiguous", "no extents are allocated");
const DYNAMIC_MAJOR: IgnoredOptions = ignore("major", "the kernel assigns major numbers, as with lvm2");
const ALWAYS_SYNCED: IgnoredOptions =
    ignore("nosync", "new raid regions are synchronized, which is only slower");
const NO_FILE_SYSTEM: IgnoredOptions =
    ignore("fs fsmode nofsck resizefs", "pools and snapshot stores hold no file system");
const ALWAYS_WRITABLE: IgnoredOptions = only("permission", &["rw"], "a thin pool is always writable");

fn creates(args: &ParsedArgs, kind: VolumeKind) -> bool {
    VolumeKind::of(args) == Some(kind)
}

#[rustfmt::skip]
pub(super) const MODES: &[CommandMode] = &[
    mode("lvchange --resync", &["autobackup select resync"]).when(|args| args.has("resync"))
        .ignoring(&[ignore("activationmode ignoreactivationskip partial", "the raid must be complete and active")]),
    mode("lvchange --syncaction", &["select syncaction"]).when(|args| args.has("syncaction")),
    mode("lvchange of properties with activation", &[PROPERTIES, ACTIVATION]).when(|args| changes_lv_metadata(args) && activates(args))
        .ignoring(&[DYNAMIC_MAJOR]),
    mode("lvchange of properties", &[PROPERTIES, "activate refresh"]).when(changes_lv_metadata).ignoring(&[DYNAMIC_MAJOR, NOT_ACTIVATED]),
    mode("lvchange -ay", &[ACTIVATION]).when(activates).ignoring(&[NO_BACKUP, NO_WRITE]),
    mode("lvchange -an or --refresh", &["activate refresh select"]).ignoring(&[NO_BACKUP, NO_WRITE, NOT_ACTIVATED]),

    mode("lvconvert --merge", &["select"]).when(|args| args.has_any(&["merge", "mergesnapshot", "mergethin"]))
        .selected_by("merge mergesnapshot mergethin"),
    mode("lvconvert --snapshot", &["chunksize"]).when(|args| args.has("snapshot") || args.value("type") == Some("snapshot"))
        .selected_by("snapshot").operands(2)
        .ignoring(&[only("type", &["snapshot"], "--snapshot selects the type"), only("zero", &["y"], "an old store would not match its origin")]),
    mode("lvconvert --repair", &["alloc poolmetadataspare repair usepolicies"]).when(|args| args.has("repair")),
    mode("lvconvert --replace", &["alloc replace"]).when(|args| args.has("replace")),
    mode("lvconvert --splitmirrors", &["name splitmirrors"]).when(|args| args.has("splitmirrors")),
    mode("lvconvert --swapmetadata", &["poolmetadata"]).when(|args| args.has("swapmetadata")).selected_by("swapmetadata").operands(1),
    mode("lvconvert to a thin volume", &["chunksize discards originname poolmetadata poolmetadatasize poolmetadataspare thinpool zero"])
        .when(converts_to_thin).selected_by("thin").operands(1).ignoring(&[only("type", &["thin"], "--thin selects the type")]),
    mode("lvconvert to a thin pool", &[NEW_POOL, "alloc metadataprofile poolmetadata readahead"]).when(converts_to_pool)
        .ignoring(&[only("type", &["thin-pool"], "--thinpool creates a pool, or a thin volume with --type thin")]),
    mode("lvconvert to a mirror", &["alloc corelog mirrorlog mirrors regionsize type"]).when(|args| args.value("type") == Some("mirror"))
        .ignoring(&[NO_STRIPES]),
    mode("lvconvert between linear and raid1", &["alloc mirrors regionsize type"]).ignoring(&[NO_STRIPES]),

    mode("lvcreate of a linear or striped volume", &[NEW_LV, ALLOCATION_OPTIONS, "permission stripes stripesize type wipesignatures zero"])
        .when(|args| creates(args, Linear)).ignoring(&[NO_MIRROR]),
    mode("lvcreate of a raid1", &[NEW_LV, ALLOCATION_OPTIONS, "maxrecoveryrate minrecoveryrate mirrors nosync permission regionsize wipesignatures zero"])
        .when(|args| creates(args, Raid1)).selected_by("type").ignoring(&[NO_STRIPES, ONE_STRIPE]),
    mode("lvcreate of a raid10", &[NEW_LV, ALLOCATION_OPTIONS, "maxrecoveryrate minrecoveryrate nosync permission regionsize stripes stripesize \
        wipesignatures zero"]).when(|args| creates(args, Raid10)).selected_by("type").ignoring(&[only("mirrors", &["1"], "a raid10 has two copies")]),
    mode("lvcreate of a mirror", &[NEW_LV, ALLOCATION_OPTIONS, "corelog mirrorlog mirrors nosync permission regionsize stripes stripesize \
        wipesignatures zero"]).when(|args| creates(args, Mirror)).selected_by("type"),
    mode("lvcreate of a snapshot", &[NEW_LV, ALLOCATION_OPTIONS, "chunksize permission virtualsize"])
        .when(|args| creates(args, Snapshot)).selected_by("snapshot type").ignoring(&[NO_MIRROR, NO_STRIPES, ONE_STRIPE, STARTS_EMPTY]),
    mode("lvcreate of a thin snapshot", &[NEW_LV, "permission thinpool"])
        .when(|args| creates(args, ThinSnapshot)).selected_by("snapshot thin type").ignoring(&[NO_EXTENTS, STARTS_EMPTY]),
    mode("lvcreate of a thin pool with a thin volume", &[NEW_LV, ALLOCATION_OPTIONS, NEW_POOL, "permission virtualsize"])
        .when(|args| creates(args, PoolAndThin)).selected_by("thin type").ignoring(&[NO_MIRROR, NO_SIGNATURES]),
    mode("lvcreate of a thin pool", &[NEW_LV, ALLOCATION_OPTIONS, NEW_POOL])
        .when(|args| creates(args, Pool)).selected_by("thin type").ignoring(&[NO_MIRROR, NO_SIGNATURES, ALWAYS_WRITABLE]),
    mode("lvcreate of a thin volume", &[NEW_LV, "permission thinpool virtualsize"])
        .when(|args| creates(args, Thin)).selected_by("thin type").ignoring(&[NO_EXTENTS, NO_MIRROR, NO_STRIPES, ONE_STRIPE, STARTS_EMPTY]),
    mode("lvcreate of a zero or error volume", &[NEW_LV, ALLOCATION_OPTIONS, "permission type virtualsize"])
        .when(|args| creates(args, Virtual)).ignoring(&[STARTS_EMPTY]),
    mode("lvcreate of an unsupported type", &["type"]).ignoring(&[
        ignore(NEW_LV, UNSUPPORTED_TYPE_REASON), ignore(ALLOCATION_OPTIONS, UNSUPPORTED_TYPE_REASON), ignore(NEW_POOL, UNSUPPORTED_TYPE_REASON),
        ignore("maxrecoveryrate minrecoveryrate mirrors nosync permission regionsize snapshot thin virtualsize wipesignatures", UNSUPPORTED_TYPE_REASON),
    ]),

    mode("lvextend --usepolicies", &["alloc autobackup usepolicies"]).when(|args| args.has("usepolicies")).ignoring(&[NO_FILE_SYSTEM]),
    mode("lvextend", &[RESIZE_OPTIONS, EXTEND_OPTIONS, "poolmetadatasize"]).ignoring(&[ALWAYS_SYNCED]),
    mode("lvreduce", &[RESIZE_OPTIONS]).operands(1),
    mode("lvresize --usepolicies", &["alloc autobackup usepolicies"]).when(|args| args.has("usepolicies")).ignoring(&[NO_FILE_SYSTEM]),
    mode("lvresize", &[RESIZE_OPTIONS, EXTEND_OPTIONS, "poolmetadatasize"]).ignoring(&[ALWAYS_SYNCED]),
    mode("lvremove", &["autobackup select"]),
    mode("lvrename", &["autobackup"]),
];

const UNSUPPORTED_TYPE_REASON: &str = "the command fails and names the supported types";
