//! The attribute strings that `lvs`, `vgs` and `pvs` show. Programs read their letters by position.

use std::collections::HashMap;

use clvm_metadata::text::{Entry, Item, Value};
use clvm_metadata::vg::{Allocation, Flags, PhysicalVolume, SegmentArea, SegmentKind};
use clvm_metadata::{LogicalVolume, VolumeGroup};

/// The runtime state of an LV, which is not in the VG metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LvRuntimeState {
    /// `a` active, `s` suspended, `I` an invalid snapshot, `-` inactive, `X` unknown.
    pub state: char,
    /// `o` open, `-` not open, `X` unknown.
    pub open: char,
    /// Whether an image has all the data of its raid or mirror.
    pub is_in_sync: bool,
    /// `r` a raid needs a refresh, `D` a pool is out of space, `X` unknown, `-` healthy.
    pub health: char,
}

impl LvRuntimeState {
    /// The state cannot be determined.
    pub const UNKNOWN: LvRuntimeState =
        LvRuntimeState { state: 'X', open: 'X', is_in_sync: false, health: 'X' };
    /// The LV is inactive.
    pub const INACTIVE: LvRuntimeState =
        LvRuntimeState { state: '-', open: '-', is_in_sync: false, health: '-' };

    /// Returns the state of an active LV.
    pub fn active(is_open: bool) -> LvRuntimeState {
        LvRuntimeState { state: 'a', open: if is_open { 'o' } else { '-' }, is_in_sync: true, health: '-' }
    }
}

/// A role that an LV has for other LVs. Earlier variants take precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LvUse {
    Origin { is_merging: bool },
    ExternalOrigin,
    Metadata { is_raid: bool },
    CacheData,
    CachePool,
    PoolData,
    MirrorImage,
    RaidImage,
    MirrorLog,
    Store { is_merging: bool },
    CacheOrigin,
    ThinOrigin,
}

/// Computes the attribute strings of a VG's LVs.
#[derive(Clone, Debug)]
pub struct LvAttributes<'g> {
    group: &'g VolumeGroup,
    uses: HashMap<&'g str, Vec<LvUse>>,
    partial: Vec<&'g str>,
}

impl<'g> LvAttributes<'g> {
    /// Indexes the roles of all LVs in a VG.
    pub fn of(group: &'g VolumeGroup) -> LvAttributes<'g> {
        let mut uses: HashMap<&str, Vec<LvUse>> = HashMap::new();
        let mut note = |name: &'g str, what: LvUse| uses.entry(name).or_default().push(what);
        for segment in group.lvs.iter().flat_map(|lv| &lv.segments) {
            match &segment.kind {
                SegmentKind::Snapshot(snapshot) => {
                    note(&snapshot.origin, LvUse::Origin { is_merging: snapshot.is_merging });
                    note(&snapshot.store, LvUse::Store { is_merging: snapshot.is_merging });
                }
                SegmentKind::Mirror(mirror) => {
                    mirror.log.iter().for_each(|log| note(log, LvUse::MirrorLog));
                    for image in &mirror.images {
                        if let SegmentArea::Lv { name, .. } = image {
                            note(name, LvUse::MirrorImage);
                        }
                    }
                }
                SegmentKind::Raid(raid) => {
                    for leg in &raid.legs {
                        note(&leg.image, LvUse::RaidImage);
                        leg.metadata.iter().for_each(|name| note(name, LvUse::Metadata { is_raid: true }));
                    }
                }
                SegmentKind::ThinPool(pool) => {
                    note(&pool.metadata, LvUse::Metadata { is_raid: false });
                    note(&pool.data, LvUse::PoolData);
                }
                SegmentKind::Thin(thin) => {
                    thin.external_origin.iter().for_each(|name| note(name, LvUse::ExternalOrigin));
                    thin.merge.iter().for_each(|name| note(name, LvUse::ThinOrigin));
                }
                SegmentKind::Striped(_) => {}
                SegmentKind::Other(kind) => {
                    for (key, name) in segment.unknown.iter().flat_map(|unknown| texts(&unknown.entry)) {
                        match (kind.as_str(), key) {
                            ("cache", "origin") => note(name, LvUse::CacheOrigin),
                            ("cache", "cache_pool") => note(name, LvUse::CachePool),
                            ("cache-pool", "data") => note(name, LvUse::CacheData),
                            ("cache-pool", "metadata") => note(name, LvUse::Metadata { is_raid: false }),
                            ("raid0", "raid0_lvs") => note(name, LvUse::RaidImage),
                            _ => {}
                        }
                    }
                }
            }
        }
        uses.values_mut().for_each(|uses| uses.sort_unstable());
        let partial = crate::group::partial(group).iter().map(|lv| lv.name.as_str()).collect();
        LvAttributes { group, uses, partial }
    }

    fn uses(&self, lv: &LogicalVolume) -> &[LvUse] {
        self.uses.get(lv.name.as_str()).map_or(&[], Vec::as_slice)
    }

    /// `lv_attr`: ten letters.
    pub fn lv(&self, lv: &LogicalVolume, state: LvRuntimeState) -> String {
        let kind = lv.segments.first().map(|segment| (segment.type_name(), &segment.kind));
        let name = kind.map_or("", |(name, _)| name);
        let uses = self.uses(lv);
        let is_pvmove = lv.flags.has(&Flags::PVMOVE);
        let policy = letter(lv.allocation.unwrap_or(Allocation::Inherit));
        let policy = if lv.flags.has(&Flags::LOCKED) { policy.to_ascii_uppercase() } else { policy };
        let access = match () {
            () if is_pvmove => '-',
            () if lv.flags.has(&Flags::WRITE) => 'w',
            () if lv.flags.has(&Flags::READ) => 'r',
            () => '-',
        };
        let pool = match kind.map(|(_, kind)| kind) {
            Some(SegmentKind::ThinPool(pool)) => Some(pool),
            Some(SegmentKind::Thin(thin)) => {
                let pool = self.group.lv(&thin.pool).and_then(|lv| lv.segments.first());
                pool.and_then(|s| if let SegmentKind::ThinPool(pool) = &s.kind { Some(pool) } else { None })
            }
            _ => None,
        };
        let is_raid = name.starts_with("raid")
            || uses.iter().any(|u| matches!(u, LvUse::RaidImage | LvUse::Metadata { is_raid: true }));
        let is_mirror =
            name == "mirror" || uses.iter().any(|u| matches!(u, LvUse::MirrorImage | LvUse::MirrorLog));
        let is_cache = name.starts_with("cache") || uses.contains(&LvUse::CacheOrigin);
        let target = match name {
            "thin" | "thin-pool" => 't',
            _ if is_cache => 'C',
            _ if is_raid => 'r',
            _ if is_mirror || is_pvmove => 'm',
            _ if uses.iter().any(|u| matches!(u, LvUse::Origin { .. } | LvUse::Store { .. })) => 's',
            "error" | "zero" => 'v',
            "striped" | "snapshot" | "" => '-',
            _ => 'u',
        };
        let health = match state.health {
            _ if self.partial.contains(&lv.name.as_str()) => 'p',
            // Only a raid can have a health problem that is unknown without its runtime state.
            'X' if !is_raid => '-',
            health => health,
        };
        let letters = [
            self.kind(lv, name, state),
            access,
            policy,
            if lv.flags.has(&Flags::FIXED_MINOR) { 'm' } else { '-' },
            state.state,
            state.open,
            target,
            if pool.is_some_and(|pool| pool.zero_new_blocks) { 'z' } else { '-' },
            health,
            if lv.flags.has(&Flags::ACTIVATION_SKIP) { 'k' } else { '-' },
        ];
        letters.into_iter().collect()
    }

    /// Returns the first letter, the volume type.
    fn kind(&self, lv: &LogicalVolume, name: &str, state: LvRuntimeState) -> char {
        let uses = self.uses(lv);
        let is_synced = !lv.flags.has(&Flags::NOTSYNCED);
        if lv.flags.has(&Flags::PVMOVE) {
            return 'p';
        }
        match uses.first() {
            Some(LvUse::Origin { .. }) if uses.contains(&LvUse::Origin { is_merging: true }) => return 'O',
            Some(LvUse::Origin { .. } | LvUse::ExternalOrigin) => return 'o',
            Some(LvUse::Metadata { .. }) => return 'e',
            _ if lv.name == crate::remove::SPARE_LV_NAME => return 'e',
            Some(LvUse::CacheData | LvUse::CachePool) => return 'C',
            _ => {}
        }
        let merges = |lv: &LogicalVolume| {
            lv.segments.iter().any(|s| matches!(&s.kind, SegmentKind::Thin(thin) if thin.merge.is_some()))
        };
        match name {
            "cache" | "cache-pool" => 'C',
            "mirror" => {
                if is_synced {
                    'm'
                } else {
                    'M'
                }
            }
            "thin" if uses.contains(&LvUse::ThinOrigin) => 'O',
            "thin" if merges(lv) => 'S',
            "thin" => 'V',
            "thin-pool" => 't',
            "error" | "zero" if uses.is_empty() => 'v',
            _ if name.starts_with("raid") => {
                if is_synced {
                    'r'
                } else {
                    'R'
                }
            }
            _ => match uses.first() {
                Some(LvUse::PoolData) => 'T',
                Some(LvUse::MirrorImage | LvUse::RaidImage) => {
                    if state.is_in_sync {
                        'i'
                    } else {
                        'I'
                    }
                }
                Some(LvUse::MirrorLog) => 'l',
                Some(LvUse::Store { is_merging }) => {
                    if *is_merging {
                        'S'
                    } else {
                        's'
                    }
                }
                Some(LvUse::CacheOrigin) => 'o',
                _ => '-',
            },
        }
    }
}

/// Returns the string values of an entry, each with the entry's key.
fn texts<'e>(entry: &'e Entry<'static>) -> Vec<(&'e str, &'e str)> {
    let values = match &entry.item {
        Item::Value(value) => std::slice::from_ref(value),
        Item::List { values, .. } => values,
        Item::Section(_) => &[],
    };
    let text = |value: &'e Value<'static>| {
        if let Value::Text(text) = value { Some((&*entry.key, &**text)) } else { None }
    };
    values.iter().filter_map(text).collect()
}

fn letter(policy: Allocation) -> char {
    match policy {
        Allocation::Contiguous => 'c',
        Allocation::Cling => 'l',
        Allocation::ClingByTags => 't',
        Allocation::Normal => 'n',
        Allocation::Anywhere => 'a',
        Allocation::Inherit => 'i',
    }
}

/// `vg_attr`: six letters.
pub fn group(group: &VolumeGroup) -> String {
    let either = |is_so: bool, letter: char| if is_so { letter } else { '-' };
    let flags = &group.flags;
    let is_locked = group.lock_type.as_ref().is_some_and(|kind| kind != "none");
    let letters = [
        if flags.has(&Flags::WRITE) { 'w' } else { 'r' },
        either(flags.has(&Flags::RESIZEABLE), 'z'),
        either(flags.has(&Flags::EXPORTED), 'x'),
        either(group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)), 'p'),
        letter(group.allocation.unwrap_or(Allocation::Normal)),
        if flags.has(&Flags::CLUSTERED) { 'c' } else { either(is_locked, 's') },
    ];
    letters.into_iter().collect()
}

/// `pv_attr` of a PV that is in a VG: three letters.
pub fn pv(pv: &PhysicalVolume) -> String {
    let letters = [
        if pv.flags.has(&Flags::ALLOCATABLE) { 'a' } else { 'u' },
        if pv.flags.has(&Flags::EXPORTED) { 'x' } else { '-' },
        if pv.flags.has(&Flags::MISSING) { 'm' } else { '-' },
    ];
    letters.into_iter().collect()
}
