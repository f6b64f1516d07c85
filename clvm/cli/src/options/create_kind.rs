//! Determines the kind of volume that an `lvcreate` command line requests.

use super::parse::ParsedArgs;

/// What `lvcreate` can create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeKind {
    /// Linear or striped.
    Linear,
    Raid1,
    /// Striped over mirrored pairs.
    Raid10,
    /// The segment type `mirror`.
    Mirror,
    /// A snapshot with its own COW store.
    Snapshot,
    /// A snapshot of a thin volume, in the same pool.
    ThinSnapshot,
    /// A thin pool.
    Pool,
    /// A thin pool and its first thin volume.
    PoolAndThin,
    /// A thin volume in an existing pool.
    Thin,
    /// The segment type `zero` or `error`.
    Virtual,
}

impl VolumeKind {
    /// `None` if `--type` names a type that is not supported.
    pub fn of(args: &ParsedArgs) -> Option<VolumeKind> {
        let has_size = args.has_any(&["size", "extents"]);
        let segment_type = match args.value("type") {
            Some(name) => name,
            None if args.has("snapshot") => "snapshot",
            None if args.has("virtualsize") || (args.has("thin") && !has_size) => "thin",
            None if args.has_any(&["thin", "thinpool"]) => "thin-pool",
            None if args.value("mirrors").is_some_and(|count| count != "0") => {
                if args.number("stripes").is_some_and(|stripes| stripes > 1) { "raid10" } else { "raid1" }
            }
            None => "linear",
        };

        Some(match segment_type {
            "linear" | "striped" => VolumeKind::Linear,
            "raid1" => VolumeKind::Raid1,
            "mirror" => VolumeKind::Mirror,
            "raid10" => VolumeKind::Raid10,
            "snapshot" if has_size => VolumeKind::Snapshot,
            "snapshot" => VolumeKind::ThinSnapshot,
            "thin-pool" => VolumeKind::Pool,
            "thin" if !args.has("virtualsize") => VolumeKind::ThinSnapshot,
            "thin" if has_size => VolumeKind::PoolAndThin,
            "thin" => VolumeKind::Thin,
            "zero" | "error" => VolumeKind::Virtual,
            _ => return None,
        })
    }
}
