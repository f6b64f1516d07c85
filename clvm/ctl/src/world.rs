//! What a command knows of the machine: devices, groups, and which LVs are in use.

use std::collections::{BTreeSet, HashMap};

use attach::Attachment;
use clvm_engine::api::Active;
use clvm_metadata::vg::{Segment, SegmentKind};
use clvm_metadata::{LogicalVolume, VolumeGroup};
use clvm_store::Looked;
use clvm_store::mapper::Mapped;
use clvm_store::places::Below;
use clvm_volume::attributes::{Attributes, State};
use clvm_volume::space::Space;

use crate::daemon::Daemon;

/// See the module.
pub struct World {
    /// Devices and groups.
    pub looked: Looked,
    /// Who has LVs in use.
    pub states: States,
    /// Devices that the node daemon has and that are not looked at, and why.
    pub passed_over: Vec<(String, String)>,
}

impl World {
    /// Why a device that somebody names is not among those that were looked at, in lvm2's words where nothing more is known.
    pub fn no_device(&self, name: &str) -> String {
        let is_it = |(other, _): &&(String, String)| Below::new(vec![other.clone()]).has(name);
        match self.passed_over.iter().find(is_it) {
            Some((_, why)) => format!("Cannot use {name}: {why}."),
            None => format!("No device found for {name}."),
        }
    }
}

/// Which LVs are in use.
pub struct States {
    /// The node daemon, if there is one with volumes.
    pub daemon: Daemon,
    /// By the UUID of the LV.
    active: HashMap<String, Active>,
    /// LVs that device-mapper has: another program activated them.
    pub kernel: Mapped,
    /// Devices that are attached although no node daemon runs: their users wait for the next one.
    left: Vec<Attachment>,
}

impl States {
    /// Asks the node daemon, and looks at the kernel's devices.
    pub fn of(daemon: Daemon, active: Vec<Active>, left: Vec<Attachment>) -> States {
        let active = active.into_iter().map(|active| (active.uuid.clone(), active)).collect();
        States { daemon, active, kernel: Mapped::read(), left }
    }

    /// What the node daemon says of an LV that it has in use.
    pub fn active(&self, lv: &LogicalVolume) -> Option<&Active> {
        self.active.get(&lv.uuid.to_string())
    }

    /// The names of groups that the node daemon has LVs of.
    pub fn groups(&self) -> BTreeSet<String> {
        self.active.values().map(|active| active.group.clone()).collect()
    }

    /// The block device of an LV whose node daemon is away.
    pub fn left(&self, group: &VolumeGroup, lv: &LogicalVolume) -> Option<&Attachment> {
        let name = format!("/dev/{}/{}", group.name, lv.name);
        self.left.iter().find(|left| left.name == name)
    }

    /// Whether device-mapper has it.
    pub fn is_in_kernel(&self, group: &VolumeGroup, lv: &LogicalVolume) -> bool {
        self.kernel.has(group.uuid, lv.uuid)
    }

    /// Whether anybody has it in use.
    pub fn is_active(&self, group: &VolumeGroup, lv: &LogicalVolume) -> bool {
        self.active(lv).is_some() || self.is_in_kernel(group, lv) || self.left(group, lv).is_some()
    }

    /// For the letters of `lvs`.
    pub fn state(&self, group: &VolumeGroup, lv: &LogicalVolume) -> State {
        if matches!(self.daemon, Daemon::Unasked | Daemon::Silent(_)) {
            return State::UNKNOWN;
        }
        let Some(active) = self.active(lv) else {
            if self.left(group, lv).is_some() {
                return State { open: 'o', ..State::UNKNOWN };
            }
            return if self.is_in_kernel(group, lv) { State::active(false) } else { State::INACTIVE };
        };
        let trouble = active.trouble.as_deref().unwrap_or_default();
        State {
            state: if trouble.contains("invalid") { 'I' } else { 'a' },
            is_in_sync: active.sync.is_none_or(|sync| sync >= 10_000),
            health: match trouble {
                // What is wrong with its pool is said there.
                _ if lv.segments.first().is_some_and(|segment| segment.type_name() == "thin") => '-',
                "" => '-',
                trouble if trouble.starts_with("it is in use here") => '-',
                trouble if trouble.contains("full") || trouble.contains("room") => 'D',
                trouble if trouble.contains("invalid") => '-',
                _ => 'r',
            },
            ..State::active(self.is_open(group, lv))
        }
    }

    /// Whether somebody has an LV open that the node daemon has in use: also the volumes of a pool do.
    pub fn is_open(&self, group: &VolumeGroup, lv: &LogicalVolume) -> bool {
        let is_on = |other: &&LogicalVolume| {
            let kinds = other.segments.iter().map(|segment| &segment.kind);
            kinds.into_iter().any(|kind| matches!(kind, SegmentKind::Thin(thin) if thin.pool == lv.name))
        };
        let is_pool =
            matches!(lv.segments.first().map(|segment| &segment.kind), Some(SegmentKind::ThinPool(_)));
        self.active(lv).is_some_and(|active| !active.users.is_empty())
            || is_pool && group.lvs.iter().filter(is_on).any(|other| self.active(other).is_some())
    }
}

/// A group with what follows from its text.
pub struct View<'w> {
    /// The group.
    pub group: &'w VolumeGroup,
    /// The letters of its LVs.
    pub attributes: Attributes<'w>,
    /// Whether users see each of its LVs.
    pub visible: Vec<bool>,
    /// Who has which extents.
    pub space: Space,
}

impl<'w> View<'w> {
    /// That of a group.
    pub fn of(group: &'w VolumeGroup) -> View<'w> {
        let (attributes, visible) = (Attributes::of(group), group.visible());
        View { group, attributes, visible, space: Space::of(group) }
    }

    /// LVs, by their places, in the order of lvm2: pools come first.
    pub fn in_order(&self, mut lvs: Vec<usize>) -> Vec<usize> {
        let is_pool =
            |lv: usize| self.group.lvs[lv].segments.first().is_some_and(|s| s.type_name() == "thin-pool");
        lvs.sort_by_key(|lv| (!is_pool(*lv), *lv));
        lvs.dedup();
        lvs
    }

    /// Sectors of so many extents.
    pub fn sectors(&self, extents: u64) -> u64 {
        extents * u64::from(self.group.extent_size)
    }

    /// Free extents of all PVs.
    pub fn free(&self) -> u64 {
        (0..self.group.pvs.len()).map(|pv| u64::from(self.space.free_count(pv))).sum()
    }

    /// Extents of all PVs.
    pub fn extents(&self) -> u64 {
        self.group.pvs.iter().map(|pv| u64::from(pv.pe_count)).sum()
    }

    /// The name, in brackets where users do not see the LV.
    pub fn shown(&self, name: &str) -> String {
        let at = self.group.lvs.iter().position(|lv| lv.name == name);
        if at.is_some_and(|at| !self.visible[at]) { format!("[{name}]") } else { name.to_owned() }
    }
}

/// Whether users see it as linear.
pub fn type_name(segment: &Segment) -> &str {
    match segment.type_name() {
        "striped" if segment.parts().len() == 1 => "linear",
        name => name,
    }
}
