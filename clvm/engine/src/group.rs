//! The runtime state of a volume group with active LVs.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::mpsc::Sender;

use base::invariant::{Checked, ensure, require};
use block::BlockDevice;
use clvm_core::map::MappedVolume;
use clvm_core::snapshot::CowStore;
use clvm_core::thin::ExternalOrigin;
use clvm_formats::metadata::{Uuid, VolumeGroup};

use crate::mirrors_and_snapshots::{ImageSet, SnapshotLayer};
use crate::open_pv::OpenPv;
use crate::spec::{LvSpec, SegmentSpec, SnapshotRole};
use crate::thin_pools::ActivePool;

/// The mode in which an LV was activated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct ActivationMode {
    /// PVs may be missing. Reads of the missing parts fail.
    pub partial: bool,
    /// Raid images may be missing.
    pub degraded: bool,
    /// No other node may activate the LV.
    #[serde(default)]
    pub exclusive: bool,
    /// Writes are refused on this node, whatever the volume's permission is.
    #[serde(default)]
    pub read_only: bool,
    /// The LV was in use when a merge into it was requested, so it keeps its contents until it is deactivated or refreshed.
    #[serde(default)]
    pub defers_merge: bool,
    /// The daemon has cancelled a deferred merge into the LV. The status reports that until the LV is deactivated or refreshed.
    #[serde(skip)]
    pub is_merge_cancelled: bool,
}

/// An LV that is active, either directly or because other LVs are stacked on it.
#[derive(Clone, Debug)]
pub(crate) struct ActiveLv {
    pub spec: LvSpec,
    /// The volume that maps the LV's segments. Other LVs are stacked on it.
    pub base: Arc<MappedVolume>,
    /// The volume that users open. For a plain LV, it is the same as `base`.
    pub outer: Arc<MappedVolume>,
}

impl ActiveLv {
    pub fn has_no_snapshot_role(&self) -> bool {
        self.spec.snapshot_role == SnapshotRole::None
    }
}

/// The devices and runtime objects that implement a VG's active LVs.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupObjects {
    /// In dependency order: each LV follows those that it is stacked on.
    pub lvs: Vec<ActiveLv>,
    pub images: Vec<Arc<ImageSet>>,
    /// The snapshot stores, with the UUIDs of their LVs.
    pub stores: Vec<(Uuid, Arc<CowStore>)>,
    pub snapshot_layers: Vec<SnapshotLayer>,
    pub pools: Vec<Arc<ActivePool>>,
    pub thins: Vec<ThinDevice>,
}

/// A thin volume.
#[derive(Clone, Debug)]
pub(crate) struct ThinDevice {
    pub pool: Arc<ActivePool>,
    pub number: u32,
    pub bytes: u64,
    pub device: Arc<dyn BlockDevice>,
    pub origin: Option<ExternalOrigin>,
}

impl ThinDevice {
    /// Whether the device reads its unwritten chunks from `origin`.
    pub fn has_origin(&self, origin: Option<&ExternalOrigin>) -> bool {
        match (&self.origin, origin) {
            (Some(own), Some(other)) => {
                clvm_core::map::is_same(&own.device, &other.device) && own.size_bytes == other.size_bytes
            }
            (own, other) => own.is_none() && other.is_none(),
        }
    }
}

impl GroupObjects {
    pub fn active_lv(&self, lv: Uuid) -> Option<&ActiveLv> {
        self.lvs.iter().find(|active_lv| active_lv.spec.uuid == lv)
    }
}

/// A VG with active LVs.
#[derive(Clone, Debug)]
pub(crate) struct ActiveGroup {
    /// The current metadata.
    pub vg: VolumeGroup,
    /// The open PVs, by UUID.
    pub pvs: BTreeMap<Uuid, OpenPv>,
    /// The LVs that were explicitly activated.
    pub requested_lvs: BTreeMap<Uuid, ActivationMode>,
    pub objects: GroupObjects,
}

impl ActiveGroup {
    pub fn new(vg: VolumeGroup) -> ActiveGroup {
        ActiveGroup {
            vg,
            pvs: BTreeMap::new(),
            requested_lvs: BTreeMap::new(),
            objects: GroupObjects::default(),
        }
    }

    pub fn device_name(&self, lv: Uuid) -> Option<String> {
        let lv = self.vg.lvs.iter().find(|other| other.uuid == lv)?;
        Some(format!("/dev/{}/{}", self.vg.name, lv.name))
    }

    /// Returns the user-visible devices, by name.
    pub fn devices(&self) -> BTreeMap<String, Arc<dyn BlockDevice>> {
        let has_device = |active_lv: &&ActiveLv| {
            self.requested_lvs.contains_key(&active_lv.spec.uuid)
                && !matches!(active_lv.spec.segments.first(), Some((_, SegmentSpec::Pool(_))))
        };
        let device = |active_lv: &ActiveLv| {
            let name = format!("/dev/{}/{}", self.vg.name, active_lv.spec.name);
            (name, Arc::clone(&active_lv.outer) as Arc<dyn BlockDevice>)
        };

        self.objects.lvs.iter().filter(has_device).map(device).collect()
    }

    /// Returns the device name and the runtime state of an LV that is known to be active.
    pub fn require_lv(&self, lv: Uuid) -> Checked<(String, &ActiveLv)> {
        let name = require(self.device_name(lv), "an active LV is in the metadata")?;
        Ok((name, require(self.objects.active_lv(lv), "the LV is active")?))
    }

    /// Fences all volumes. Each holds a clone of `drained` until its requests in flight have completed.
    pub fn fence(&self, drained: &Sender<()>) {
        for volume in self.objects.lvs.iter().flat_map(|active_lv| [&active_lv.outer, &active_lv.base]) {
            let sender = drained.clone();
            volume.fence(move || drop(sender));
        }
    }

    /// Stops the resyncs and moves before the PVs are closed.
    pub fn stop_resyncs(&self) {
        for images in &self.objects.images {
            if let Some(resync) = images.resync_handle() {
                if images.is_moving() { drop(resync.halt()) } else { resync.mark_clean(&images.mirror) }
            }
        }
    }

    /// Checks that the metadata, the requested LVs and the runtime objects agree.
    pub fn check_invariants(&self) -> Checked {
        let GroupObjects { lvs, images, stores, pools, .. } = &self.objects;
        let in_metadata = self.vg.by_uuid();
        let active: HashSet<Uuid> = lvs.iter().map(|active_lv| active_lv.spec.uuid).collect();
        let is_active = |lv: &Uuid| active.contains(lv);

        ensure(active.len() == lvs.len(), "an LV is active once")?;
        ensure(active.iter().all(|lv| in_metadata.contains_key(lv)), "an active LV is in the metadata")?;
        ensure(self.requested_lvs.keys().all(is_active), "a requested LV is active")?;
        ensure(images.iter().all(|images| is_active(&images.lv)), "an image set belongs to an active LV")?;
        ensure(stores.iter().all(|(lv, _)| is_active(lv)), "a snapshot store belongs to an active LV")?;
        ensure(pools.iter().all(|pool| is_active(&pool.lv)), "a pool belongs to an active LV")
    }

    /// Whether a system ID assigns the VG to one host.
    pub fn is_owned(&self) -> bool {
        !self.vg.is_shared() && self.vg.system_id.as_deref().is_some_and(|id| !id.is_empty())
    }
}
