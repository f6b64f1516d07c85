//! The attribute strings that `lvs`, `vgs` and `pvs` show. Programs read their letters by position.

use std::collections::HashMap;

use crate::metadata::text::{Entry, Item, Value};
use crate::metadata::vg::{Allocation, Flags, LvRole, PhysicalVolume, Segment, SegmentKind};
use crate::metadata::{LogicalVolume, VolumeGroup};
use crate::volume::convert::{has_placeholder, is_placeholder};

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

/// Computes the attribute strings of a VG's LVs.
#[derive(Clone, Debug)]
pub struct LvAttributes<'g> {
    group: &'g VolumeGroup,
    roles: HashMap<&'g str, Vec<LvRole>>,
    partial: Vec<&'g str>,
}

impl<'g> LvAttributes<'g> {
    /// Indexes the roles of all LVs in a VG.
    pub fn of(group: &'g VolumeGroup) -> LvAttributes<'g> {
        let mut roles: HashMap<&str, Vec<LvRole>> = HashMap::new();
        let mut add_role = |name: &'g str, role: LvRole| {
            if role.affects_attributes() {
                roles.entry(name).or_default().push(role);
            }
        };

        for segment in group.lvs.iter().flat_map(|lv| &lv.segments) {
            segment.for_each_reference(&mut add_role);
            for (key, name) in segment.unknown.iter().flat_map(|unknown| string_values(&unknown.entry)) {
                let matching = segment.descriptor().unparsed_roles.iter().filter(|(known, _)| *known == key);
                for (_, role) in matching {
                    add_role(name, *role);
                }
            }
        }

        for roles in roles.values_mut() {
            roles.sort_unstable();
        }

        let partial = crate::volume::group::partial(group).iter().map(|lv| lv.name.as_str()).collect();
        LvAttributes { group, roles, partial }
    }

    fn roles(&self, lv: &LogicalVolume) -> &[LvRole] {
        self.roles.get(lv.name.as_str()).map_or(&[], Vec::as_slice)
    }

    /// `lv_attr`: ten letters.
    pub fn lv(&self, lv: &LogicalVolume, state: LvRuntimeState) -> String {
        let descriptor = lv.segments.first().map(Segment::descriptor);
        let segment_target = descriptor.map_or('-', |descriptor| descriptor.target_letter);
        let roles = self.roles(lv);
        let is_pvmove = lv.flags.has(&Flags::PVMOVE);
        let policy = policy_letter(lv.allocation.unwrap_or(Allocation::Inherit));
        let policy = if lv.flags.has(&Flags::LOCKED) { policy.to_ascii_uppercase() } else { policy };

        let access = match () {
            () if is_pvmove => '-',
            () if lv.flags.has(&Flags::WRITE) => 'w',
            () if lv.flags.has(&Flags::READ) => 'r',
            () => '-',
        };

        let pool = match lv.kind() {
            Some(SegmentKind::ThinPool(pool)) => Some(pool),
            Some(SegmentKind::Thin(thin)) => self.group.lv(&thin.pool).and_then(LogicalVolume::thin_pool),
            _ => None,
        };

        let is_raid = segment_target == 'r'
            || roles
                .iter()
                .any(|role| matches!(role, LvRole::RaidImage | LvRole::Metadata { is_raid: true }));

        let is_mirror = segment_target == 'm'
            || roles.iter().any(|role| matches!(role, LvRole::MirrorImage | LvRole::MirrorLog));
        let is_cache = segment_target == 'C' || roles.contains(&LvRole::CacheOrigin);

        let target = match segment_target {
            't' => 't',
            _ if is_cache => 'C',
            _ if is_raid => 'r',
            _ if is_mirror || is_pvmove => 'm',
            _ if roles.iter().any(|role| matches!(role, LvRole::Origin { .. } | LvRole::Store { .. })) => 's',
            letter => letter,
        };

        let health = match state.health {
            _ if self.partial.contains(&lv.name.as_str()) => 'p',
            _ if is_raid && (is_placeholder(lv) || has_placeholder(self.group, lv)) => 'r',
            // Only a raid's health depends on its runtime state, so only a raid shows `X`.
            'X' if !is_raid => '-',
            health => health,
        };

        let letters = [
            self.kind(lv, descriptor.and_then(|descriptor| descriptor.volume_letter), state),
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
    fn kind(&self, lv: &LogicalVolume, volume_letter: Option<char>, state: LvRuntimeState) -> char {
        let roles = self.roles(lv);
        let is_synced = !lv.flags.has(&Flags::NOTSYNCED);
        if lv.flags.has(&Flags::PVMOVE) {
            return 'p';
        }

        match roles.first() {
            Some(LvRole::Origin { .. }) if roles.contains(&LvRole::Origin { is_merging: true }) => {
                return 'O';
            }
            Some(LvRole::Origin { .. } | LvRole::ExternalOrigin) => return 'o',
            Some(LvRole::Metadata { .. }) => return 'e',
            _ if lv.name == crate::volume::remove::SPARE_LV_NAME => return 'e',
            Some(LvRole::CacheData | LvRole::CachePool) => return 'C',
            _ => {}
        }

        let is_merging_snapshot = |lv: &LogicalVolume| {
            lv.segments.iter().any(|s| matches!(&s.kind, SegmentKind::Thin(thin) if thin.merge.is_some()))
        };

        match volume_letter {
            Some(letter @ ('m' | 'r')) if !is_synced => letter.to_ascii_uppercase(),
            Some('V') if roles.contains(&LvRole::MergeTarget) => 'O',
            Some('V') if is_merging_snapshot(lv) => 'S',
            // A volume without storage shows its role, if it has one.
            Some(letter) if letter != 'v' || roles.is_empty() => letter,
            _ => match roles.first() {
                Some(LvRole::PoolData) => 'T',
                Some(LvRole::MirrorImage | LvRole::RaidImage) => {
                    if state.is_in_sync {
                        'i'
                    } else {
                        'I'
                    }
                }
                Some(LvRole::MirrorLog) => 'l',
                Some(LvRole::Store { is_merging }) => {
                    if *is_merging {
                        'S'
                    } else {
                        's'
                    }
                }
                Some(LvRole::CacheOrigin) => 'o',
                _ => '-',
            },
        }
    }
}

/// Returns the string values of an entry, each with the entry's key.
fn string_values<'e>(entry: &'e Entry<'static>) -> Vec<(&'e str, &'e str)> {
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

fn policy_letter(policy: Allocation) -> char {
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
    let letter_if = |is_set: bool, letter: char| if is_set { letter } else { '-' };
    let flags = &group.flags;
    let is_locked = group.lock_type.as_ref().is_some_and(|kind| kind != "none");
    let letters = [
        if flags.has(&Flags::WRITE) { 'w' } else { 'r' },
        letter_if(flags.has(&Flags::RESIZEABLE), 'z'),
        letter_if(flags.has(&Flags::EXPORTED), 'x'),
        letter_if(group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING)), 'p'),
        policy_letter(group.allocation.unwrap_or(Allocation::Normal)),
        if flags.has(&Flags::CLUSTERED) { 'c' } else { letter_if(is_locked, 's') },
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
