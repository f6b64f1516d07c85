//! One descriptor for each segment type. Reports, volume operations and the engine read these instead of matching on types.

use super::kind::SegmentKind;
use super::role::LvRole;
use super::{mirror, raid, snapshot, striped, thin, thin_pool};

/// What Plinth can do with volumes of a segment type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentSupport {
    /// They can be created, activated and changed.
    Full,
    /// They are only reported, and their metadata is preserved.
    ReportOnly,
}

/// The properties of a segment type.
#[derive(Debug)]
pub struct SegmentType {
    /// The name in the metadata. A trailing `*` matches any suffix.
    pub name: &'static str,
    /// Creates the empty fields of a segment with the given type name. The parser then fills them in.
    pub(in crate::metadata::vg) new_kind: fn(&str) -> SegmentKind,
    /// What Plinth can do with volumes of this type.
    pub support: SegmentSupport,
    /// The first letter of `lv_attr`. If this is `None`, the LV's role determines the letter.
    pub volume_letter: Option<char>,
    /// The seventh letter of `lv_attr`: the kind of device-mapper target.
    pub target_letter: char,
    /// The words of `lv_layout`, given the type's name as users see it.
    pub layout: fn(&str) -> Vec<&str>,
    /// `lv_modules`: the device-mapper modules that the kernel would need.
    pub modules: &'static [&'static str],
    /// The unparsed fields that refer to LVs: each field's key, and the role of those LVs.
    pub unparsed_roles: &'static [(&'static str, LvRole)],
    /// The segment has no on-disk state of its own, so its LV can be active on several nodes.
    pub is_shareable: bool,
    /// The segment's size is virtual: it takes no extents on any PV.
    pub is_virtual: bool,
    /// The segment has images that are kept in sync.
    pub is_mirrored: bool,
    /// The segment is a pool, so the VG needs the spare metadata LV.
    pub is_pool: bool,
    /// The segment only links two other LVs. Its own LV is never shown or activated.
    pub is_link: bool,
    /// The underlying LVs are sub-LVs, which are renamed and moved together with the segment's LV.
    pub owns_underlying_lvs: bool,
    /// Resizing the LV affects a file system on it.
    pub resizes_file_system: bool,
}

/// The descriptor of unrecognized types. It also supplies the default values for all other descriptors.
const UNKNOWN: SegmentType = SegmentType {
    name: "*",
    new_kind: |name| SegmentKind::Other(name.to_owned()),
    support: SegmentSupport::ReportOnly,
    volume_letter: None,
    target_letter: 'u',
    layout: |name| vec![name],
    modules: &[],
    unparsed_roles: &[],
    is_shareable: false,
    is_virtual: false,
    is_mirrored: false,
    is_pool: false,
    is_link: false,
    owns_underlying_lvs: true,
    resizes_file_system: true,
};
const SUPPORTED: SegmentType = SegmentType { support: SegmentSupport::Full, ..UNKNOWN };
const WITHOUT_STORAGE: SegmentType = SegmentType {
    volume_letter: Some('v'),
    target_letter: 'v',
    is_virtual: true,
    resizes_file_system: false,
    ..SUPPORTED
};
const RAID0: SegmentType =
    SegmentType { name: "raid0*", volume_letter: Some('r'), target_letter: 'r', ..UNKNOWN };
const RAID: SegmentType = SegmentType {
    name: "raid*",
    new_kind: |name| SegmentKind::Raid(raid::Raid { level: name.to_owned(), ..raid::Raid::default() }),
    layout: |name| vec!["raid", name],
    modules: &["raid"],
    is_mirrored: true,
    ..RAID0
};
const CACHE: SegmentType = SegmentType { name: "cache*", target_letter: 'C', ..UNKNOWN };

/// All segment types. The first match applies. `lvm segtypes` lists the supported ones in this order.
const SEGMENT_TYPES: &[SegmentType] = &[
    SegmentType {
        name: "striped",
        new_kind: |_| SegmentKind::Striped(striped::Striped::default()),
        target_letter: '-',
        is_shareable: true,
        ..SUPPORTED
    },
    SegmentType { name: "zero", ..WITHOUT_STORAGE },
    SegmentType { name: "error", ..WITHOUT_STORAGE },
    SegmentType {
        name: "snapshot",
        new_kind: |_| SegmentKind::Snapshot(snapshot::Snapshot::default()),
        target_letter: '-',
        is_link: true,
        resizes_file_system: false,
        ..SUPPORTED
    },
    SegmentType { name: "raid1", support: SegmentSupport::Full, ..RAID },
    SegmentType { name: "raid10", support: SegmentSupport::Full, ..RAID },
    SegmentType {
        name: "thin-pool",
        new_kind: |_| SegmentKind::ThinPool(thin_pool::ThinPool::default()),
        volume_letter: Some('t'),
        target_letter: 't',
        layout: |_| vec!["thin", "pool"],
        modules: &["thin-pool"],
        is_pool: true,
        resizes_file_system: false,
        ..SUPPORTED
    },
    SegmentType {
        name: "thin",
        new_kind: |_| SegmentKind::Thin(thin::Thin::default()),
        volume_letter: Some('V'),
        target_letter: 't',
        layout: |_| vec!["thin", "sparse"],
        modules: &["thin", "thin-pool"],
        is_virtual: true,
        owns_underlying_lvs: false,
        ..SUPPORTED
    },
    SegmentType {
        name: "mirror",
        new_kind: |_| SegmentKind::Mirror(mirror::Mirror::default()),
        volume_letter: Some('m'),
        target_letter: 'm',
        modules: &["mirror"],
        is_mirrored: true,
        ..SUPPORTED
    },
    SegmentType { name: "raid0", unparsed_roles: &[("raid0_lvs", LvRole::RaidImage)], ..RAID0 },
    RAID0,
    RAID,
    SegmentType {
        name: "cache",
        volume_letter: Some('C'),
        unparsed_roles: &[("origin", LvRole::CacheOrigin), ("cache_pool", LvRole::CachePool)],
        ..CACHE
    },
    SegmentType {
        name: "cache-pool",
        volume_letter: Some('C'),
        unparsed_roles: &[("data", LvRole::CacheData), ("metadata", LvRole::Metadata { is_raid: false })],
        is_pool: true,
        ..CACHE
    },
    CACHE,
];

impl SegmentType {
    /// Returns the descriptor of the type with this name in the metadata.
    pub fn by_name(name: &str) -> &'static SegmentType {
        let matches = |known: &&SegmentType| {
            known.name.strip_suffix('*').map_or(known.name == name, |prefix| name.starts_with(prefix))
        };
        SEGMENT_TYPES.iter().find(matches).unwrap_or(&UNKNOWN)
    }

    /// Returns the names of the types that can be created. `linear` is a striped segment with one stripe.
    pub fn creatable_names() -> impl Iterator<Item = &'static str> {
        let supported = SEGMENT_TYPES.iter().filter(|known| known.support == SegmentSupport::Full);
        std::iter::once("linear").chain(supported.map(|known| known.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_descriptor_is_reachable_and_creates_its_own_type() {
        for known in SEGMENT_TYPES {
            let name = known.name.replace('*', "x");
            assert_eq!(SegmentType::by_name(&name).name, known.name);
            assert_eq!((known.new_kind)(&name).fields().type_name(), name);
        }
        assert_eq!(SegmentType::by_name("vdo").support, SegmentSupport::ReportOnly);
    }

    #[test]
    fn creatable_types_are_listed_in_lvm2_order() {
        let names: Vec<&str> = SegmentType::creatable_names().collect();
        assert_eq!(names.join(" "), "linear striped zero error snapshot raid1 raid10 thin-pool thin mirror");
    }
}
