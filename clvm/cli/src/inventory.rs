//! A command's view of the host: devices, VGs, and which LVs are active.

use std::collections::{BTreeSet, HashMap};

use attach::Attachment;
use base::SharedSort;
use clvm_api::store::ScanResult;
use clvm_api::store::device_mapper::DeviceMapperLvs;
use clvm_api::store::discovery::UnderlyingDevices;
use clvm_engine::api::{ActiveVolume, ProblemKind};
use clvm_formats::metadata::scan::FoundArea;
use clvm_formats::metadata::vg::{Segment, SegmentKind};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::attributes::{LvAttributes, LvRuntimeState};
use clvm_formats::volume::extent_map::ExtentMap;
use clvm_formats::volume::{external_origin, snapshot};

use crate::daemon::DaemonState;

/// The result of a scan, together with the activation state.
pub struct Inventory {
    /// The scanned devices and VGs.
    pub scan: ScanResult,
    /// The activation state of the LVs.
    pub states: ActivationStates,
    /// The names of skipped devices, each with the reason.
    pub skipped: Vec<(String, String)>,
}

impl Inventory {
    /// Explains why a named device was not scanned. Uses lvm2's message if the reason is unknown.
    pub fn missing_device_message(&self, name: &str) -> String {
        let is_match = |(other, _): &&(String, String)| UnderlyingDevices::new(vec![other.clone()]).has(name);
        match self.skipped.iter().find(is_match) {
            Some((_, reason)) => format!("Cannot use {name}: {reason}."),
            None => format!("No device found for {name}."),
        }
    }
}

/// The activation state of all LVs.
pub struct ActivationStates {
    /// The state of the node daemon.
    pub daemon: DaemonState,
    /// The daemon's active LVs, by UUID.
    active: HashMap<String, ActiveVolume>,
    /// The LVs that another program has activated in device-mapper.
    pub kernel: DeviceMapperLvs,
    /// Devices that are attached although no node daemon is running. Their I/O is blocked until the daemon restarts.
    orphaned_attachments: Vec<Attachment>,
}

impl ActivationStates {
    /// Reads the state of device-mapper, and combines it with the daemon's replies.
    pub fn of(daemon: DaemonState, active: Vec<ActiveVolume>, orphaned: Vec<Attachment>) -> ActivationStates {
        let active = active.into_iter().map(|active| (active.uuid.clone(), active)).collect();
        ActivationStates { daemon, active, kernel: DeviceMapperLvs::read(), orphaned_attachments: orphaned }
    }

    /// Returns the daemon's status of an LV, if the daemon has activated it.
    pub fn active(&self, lv: &LogicalVolume) -> Option<&ActiveVolume> {
        self.active.get(&lv.uuid.to_string())
    }

    /// Returns the names of the VGs with LVs that are active in the daemon.
    pub fn groups(&self) -> BTreeSet<String> {
        self.active.values().map(|active| active.group.clone()).collect()
    }

    /// Whether another VG with the same name is active in the daemon. `group` itself is then inactive on this node.
    pub fn has_active_namesake(&self, group: &VolumeGroup) -> bool {
        let uuid = group.uuid.to_string();
        self.active.values().any(|active| active.group == group.name && active.group_uuid != uuid)
    }

    /// Returns the LV's attachment if the node daemon that created it has exited.
    pub fn orphaned_attachment(&self, group: &VolumeGroup, lv: &LogicalVolume) -> Option<&Attachment> {
        let name = format!("/dev/{}/{}", group.name, lv.name);
        self.orphaned_attachments.iter().find(|orphaned| orphaned.name == name)
    }

    /// Whether the LV is active in device-mapper.
    pub fn is_active_in_dm(&self, group: &VolumeGroup, lv: &LogicalVolume) -> bool {
        self.kernel.has(group.uuid, lv.uuid)
    }

    /// Whether the LV is active in the daemon or in device-mapper, or is still attached.
    pub fn is_active(&self, group: &VolumeGroup, lv: &LogicalVolume) -> bool {
        self.active(lv).is_some_and(|active| !is_only_origin_layer(group, lv, active))
            || self.is_active_in_dm(group, lv)
            || self.orphaned_attachment(group, lv).is_some()
    }

    /// Returns the runtime state from which `lvs` derives the LV's attribute letters.
    pub fn state(&self, group: &VolumeGroup, lv: &LogicalVolume) -> LvRuntimeState {
        if matches!(self.daemon, DaemonState::NotQueried | DaemonState::Unresponsive(_)) {
            return LvRuntimeState::UNKNOWN;
        }

        let Some(active) = self.active(lv).filter(|active| !is_only_origin_layer(group, lv, active)) else {
            if self.orphaned_attachment(group, lv).is_some() {
                return LvRuntimeState { open: 'o', ..LvRuntimeState::UNKNOWN };
            }
            return if self.is_active_in_dm(group, lv) {
                LvRuntimeState::active(false)
            } else {
                LvRuntimeState::INACTIVE
            };
        };

        let problem = active.health_problem_kind;
        LvRuntimeState {
            state: if problem == Some(ProblemKind::InvalidSnapshot) { 'I' } else { 'a' },
            is_in_sync: active.sync.is_none_or(|sync| sync >= 10_000),
            health: match problem {
                // Problems of a thin volume's pool are shown on the pool.
                _ if lv.segments.first().is_some_and(|segment| segment.type_name() == "thin") => '-',
                None if active.scrub.is_some_and(|scrub| !scrub.repair && scrub.mismatches > 0) => 'm',
                None | Some(ProblemKind::ReservationConflict | ProblemKind::InvalidSnapshot) => '-',
                Some(ProblemKind::PoolFull) => 'D',
                Some(ProblemKind::Missing | ProblemKind::Other) => 'r',
            },
            ..LvRuntimeState::active(self.is_open(group, lv))
        }
    }

    /// Whether an LV that is active in the daemon is open. A pool is open if any of its volumes is active.
    pub fn is_open(&self, group: &VolumeGroup, lv: &LogicalVolume) -> bool {
        let is_in_pool = |other: &&LogicalVolume| {
            let kinds = other.segments.iter().map(|segment| &segment.kind);
            kinds.into_iter().any(|kind| matches!(kind, SegmentKind::Thin(thin) if thin.pool == lv.name))
        };

        let is_pool = lv.thin_pool().is_some();
        self.active(lv).is_some_and(|active| !active.users.is_empty())
            || is_pool && group.lvs.iter().filter(is_in_pool).any(|other| self.active(other).is_some())
    }
}

/// Whether an LV has no device, and is loaded only because thin volumes read from it or from its origin.
fn is_only_origin_layer(group: &VolumeGroup, lv: &LogicalVolume, active: &ActiveVolume) -> bool {
    let origin =
        || snapshot::snapshot_of_cow_store(group, &lv.name).map_or(&lv.name, |snapshot| &snapshot.origin);
    active.device_bytes.is_none() && external_origin::is_origin(group, origin())
}

/// A VG, with data derived from its metadata.
pub struct VgView<'w> {
    /// The VG.
    pub group: &'w VolumeGroup,
    /// The attribute letters of its LVs.
    pub attributes: LvAttributes<'w>,
    /// Whether each of its LVs is visible.
    pub visible: Vec<bool>,
    /// The extent allocation map.
    pub space: ExtentMap,
}

impl<'w> VgView<'w> {
    /// Computes the view of a VG.
    pub fn of(group: &'w VolumeGroup) -> VgView<'w> {
        let attributes = LvAttributes::of(group);
        let visible = group.visible();
        VgView { group, attributes, visible, space: ExtentMap::of(group) }
    }

    /// Sorts LV indices into lvm2's order, in which pools come first, and removes duplicates.
    pub fn sort_in_lvm2_order(&self, mut lvs: Vec<usize>) -> Vec<usize> {
        let is_pool =
            |lv: usize| self.group.lvs[lv].segments.first().is_some_and(|s| s.type_name() == "thin-pool");
        lvs.shared_sort_by_key(|lv| (!is_pool(*lv), *lv));
        lvs.dedup();
        lvs
    }

    /// Converts extents to sectors.
    pub fn sectors(&self, extents: u64) -> u64 {
        extents * u64::from(self.group.extent_size)
    }

    /// Returns the number of free extents on all PVs.
    pub fn free(&self) -> u64 {
        (0..self.group.pvs.len()).map(|pv| u64::from(self.space.free_count(pv))).sum()
    }

    /// Returns the number of extents on all PVs.
    pub fn extents(&self) -> u64 {
        self.group.pvs.iter().map(|pv| u64::from(pv.pe_count)).sum()
    }

    /// Returns an LV's name, in brackets if the LV is hidden.
    pub fn display_name(&self, name: &str) -> String {
        let index = self.group.lvs.iter().position(|lv| lv.name == name);
        if index.is_some_and(|index| !self.visible[index]) { format!("[{name}]") } else { name.to_owned() }
    }
}

/// Returns the segment type as shown to users: a segment with one stripe is `linear`.
pub fn type_name(segment: &Segment) -> &str {
    match segment.type_name() {
        "striped" if segment.areas().len() == 1 => "linear",
        name => name,
    }
}

/// Whether an area is in use. A corrupt area counts, because the next commit rewrites it.
pub fn is_in_use(area: &FoundArea) -> bool {
    !area.header.as_ref().is_ok_and(|header| header.is_ignored)
}
