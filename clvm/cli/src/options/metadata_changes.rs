//! The options of `lvchange`, `lvconvert` and `vgchange` that change a VG's metadata.

use super::parse::ParsedArgs;

/// The options of `lvchange` that change the metadata.
const LV_METADATA_OPTIONS: [&str; 19] = [
    "metadataprofile",
    "contiguous",
    "permission",
    "readahead",
    "setactivationskip",
    "zero",
    "persistent",
    "addtag",
    "deltag",
    "alloc",
    "detachprofile",
    "setautoactivation",
    "errorwhenfull",
    "discards",
    "minor",
    "resync",
    "major",
    "minrecoveryrate",
    "maxrecoveryrate",
];

/// Whether the options of `lvchange` change the VG's metadata.
pub fn changes_lv_metadata(args: &ParsedArgs) -> bool {
    args.has_any(&LV_METADATA_OPTIONS)
}

/// The options of `vgchange` that change the metadata.
pub const VG_METADATA_OPTIONS: [&str; 17] = [
    "logicalvolume",
    "maxphysicalvolumes",
    "uuid-",
    "physicalextentsize",
    "resizeable",
    "addtag",
    "deltag",
    "alloc",
    "pvmetadatacopies",
    "vgmetadatacopies",
    "detachprofile",
    "metadataprofile",
    "setautoactivation",
    "systemid",
    "locktype",
    "clustered",
    "majoritypvs",
];

/// Whether the options of `vgchange` change the VG's metadata.
pub fn changes_vg_metadata(args: &ParsedArgs) -> bool {
    args.has_any(&VG_METADATA_OPTIONS)
}

/// Whether the options of `lvconvert` request a thin pool.
pub fn converts_to_pool(args: &ParsedArgs) -> bool {
    !converts_to_thin(args) && (args.has("thinpool") || args.value("type") == Some("thin-pool"))
}

/// Whether the options of `lvconvert` request a thin volume with an external origin.
pub fn converts_to_thin(args: &ParsedArgs) -> bool {
    args.has("thin") || args.value("type") == Some("thin")
}
