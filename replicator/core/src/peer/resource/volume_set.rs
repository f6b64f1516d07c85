//! The volumes of a resource: routes events to them, promotes them together after a restart, and answers queries about them.

use std::collections::{BTreeMap, VecDeque};

use base::invariant::{Checked, Violation};
use block::{Features, Geometry};
use replicator_formats::wire::{ReplicaState, Uuids};

use crate::peer::api::{
    CallContext, EngineAction, InFlightCounts, ResizeProgress, RoleRecovery, WriteTiming,
};
use crate::peer::link::LinkState;
use crate::peer::shared::sizes;
use crate::peer::volume::{ReplicatedVolume, Router};

/// The volumes of a [`crate::peer::ReplicatedResource`], which dereferences to this type for its queries.
#[derive(Default)]
pub struct VolumeSet {
    volumes: BTreeMap<u16, ReplicatedVolume>,
    /// A volume may be waiting to become primary again.
    is_returning: bool,
}

impl VolumeSet {
    pub(super) fn all(&self) -> &BTreeMap<u16, ReplicatedVolume> {
        &self.volumes
    }

    /// The volumes, for changes that need no transition.
    pub(super) fn all_mut(&mut self) -> &mut BTreeMap<u16, ReplicatedVolume> {
        &mut self.volumes
    }

    /// Checks after each event from now on whether a former primary can return.
    pub(super) fn expect_return(&mut self) {
        self.is_returning = true;
    }

    /// Routes an event to a volume. Returns `None` if the volume does not exist or has stopped.
    #[inline]
    pub(super) fn route<T>(
        &mut self,
        cx: &mut CallContext<'_>,
        mut link: Option<&mut LinkState>,
        actions: &mut VecDeque<EngineAction>,
        volume: u16,
        event: impl FnOnce(&mut Router<'_>) -> Checked<T>,
    ) -> Option<T> {
        let result = self.volumes.get_mut(&volume)?.handle(cx, link.as_deref_mut(), actions, event);

        self.advance_return(cx, link, actions);
        result
    }

    pub(super) fn route_to_all(
        &mut self,
        cx: &mut CallContext<'_>,
        mut link: Option<&mut LinkState>,
        actions: &mut VecDeque<EngineAction>,
        event: &mut dyn FnMut(&mut Router<'_>) -> Checked,
    ) {
        self.visit(cx, link.as_deref_mut(), actions, event);
        self.advance_return(cx, link, actions);
    }

    fn visit(
        &mut self,
        cx: &mut CallContext<'_>,
        mut link: Option<&mut LinkState>,
        actions: &mut VecDeque<EngineAction>,
        event: &mut dyn FnMut(&mut Router<'_>) -> Checked,
    ) {
        for volume in self.volumes.values_mut() {
            volume.handle(cx, link.as_deref_mut(), actions, &mut *event);
        }
    }

    /// Promotes a former primary's volumes once all of them can return. If one cannot, all stay secondary.
    fn advance_return(
        &mut self,
        cx: &mut CallContext<'_>,
        mut link: Option<&mut LinkState>,
        actions: &mut VecDeque<EngineAction>,
    ) {
        if !self.is_returning {
            return;
        }

        let has_stopped_volume = self.volumes.values().any(|volume| volume.violation().is_some());
        let mut is_blocked = has_stopped_volume;
        self.visit(cx, link.as_deref_mut(), actions, &mut |router| {
            router.run(|parts, cx| {
                parts.primary.cancel_return_if_peer_is_primary(cx);
                is_blocked |=
                    parts.primary.is_return_undecided(cx) || parts.primary.abandoned_return().is_some();
            })
        });
        if !is_blocked {
            self.visit(cx, link.as_deref_mut(), actions, &mut |router| router.advance_return());
        }

        let abandoned = self.volumes.values().find_map(|volume| volume.parts.primary.abandoned_return());
        if let Some(recovery) = has_stopped_volume.then_some(RoleRecovery::Manual).or(abandoned) {
            self.visit(cx, link, actions, &mut |router| {
                router.run(|parts, cx| parts.primary.cancel_return(cx, recovery))
            });
        }
        self.is_returning = self.volumes.values().any(|volume| volume.parts.primary.is_waiting_to_return());
    }

    // Queries.

    /// A volume's state.
    pub fn state(&self, volume: u16) -> Option<ReplicaState> {
        self.volumes.get(&volume).map(|volume| volume.shared.state())
    }

    /// A volume's generations; `None` if it is diskless.
    pub fn uuids(&self, volume: u16) -> Option<Uuids> {
        self.volumes.get(&volume)?.shared.disk.uuids()
    }

    /// Whether a volume's latest superblock is on stable storage.
    pub fn is_saved(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(|volume| !volume.shared.disk.is_superblock_pending())
    }

    /// Whether a volume's disks were declared identical and have not been compared since.
    pub fn is_uncompared(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(|volume| volume.shared.disk.is_uncompared())
    }

    /// Whether both nodes are known to have a disk without a volatile cache.
    pub fn lacks_disk_caches(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(|volume| {
            let shared = &volume.shared;
            shared.disk.is_attached() && !shared.disk.has_volatile_cache() && shared.size.peer_lacks_cache()
        })
    }

    /// The number of blocks that a verify has yet to compare; `None` if no verify is running.
    pub fn unverified(&self, volume: u16) -> Option<u64> {
        self.volumes.get(&volume)?.parts.verify.unverified()
    }

    /// A volume's sizes.
    pub fn geometry(&self, volume: u16) -> Option<Geometry> {
        self.volumes.get(&volume).map(|volume| volume.shared.geometry())
    }

    /// A volume's current capabilities.
    pub fn features(&self, volume: u16) -> Option<Features> {
        self.volumes.get(&volume).map(|volume| volume.shared.features())
    }

    /// How many bytes of a volume may be read on the fast path. Unless such a read overlaps a write, the state machine would pass it
    /// straight to the disk, without side effects.
    pub fn fast_path_readable_bytes(&self, volume: u16) -> u64 {
        self.volumes.get(&volume).map_or(0, ReplicatedVolume::fast_path_readable_bytes)
    }

    /// Whether a secondary volume's disk has the current data, and nothing is changing that data.
    pub fn is_readable_as_secondary(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(ReplicatedVolume::is_readable_as_secondary)
    }

    /// Whether a volume must not connect before it has a disk again, because the peer's data is older.
    pub fn lacks_only_copy(&self) -> bool {
        self.volumes.values().any(|volume| volume.shared.lacks_only_copy())
    }

    /// Whether writes arrive faster than the link can carry them.
    pub fn is_congested(&self) -> bool {
        self.volumes.values().any(|volume| volume.parts.application.is_congested(&volume.shared))
    }

    /// Whether a volume was primary before its daemon restarted, and is waiting to learn whether the peer has taken over.
    pub fn awaits_peer_to_repromote(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(|volume| volume.shared.facts().is_repromoting)
    }

    /// Whether a volume is waiting for the peer's consent to a state change.
    pub fn awaits_consent(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(|volume| volume.parts.negotiation.awaits_consent())
    }

    /// Whether this node is about to become primary again.
    pub fn is_repromoting(&self) -> bool {
        self.volumes.values().any(|volume| volume.shared.facts().is_repromoting)
    }

    /// A volume's requests in flight.
    pub fn pending(&self, volume: u16) -> InFlightCounts {
        self.volumes.get(&volume).map(ReplicatedVolume::counts).unwrap_or_default()
    }

    /// The time that a volume's writes have taken on the local disk and on the peer.
    pub fn write_timing(&self, volume: u16) -> [WriteTiming; 2] {
        self.volumes.get(&volume).map(|volume| volume.parts.application.write_timing()).unwrap_or_default()
    }

    /// Whether to stop reading the peer's packets until more of the bitmap has been loaded or the backlog has shrunk.
    pub fn is_busy(&self) -> bool {
        self.volumes.values().any(ReplicatedVolume::is_busy)
    }

    /// The number of a volume's unfinished repairs, other than those for application requests.
    pub fn repairs_in_flight(&self, volume: u16) -> usize {
        self.volumes.get(&volume).map_or(0, |volume| volume.parts.repairs.count_for_scrubber())
    }

    /// Why a volume has stopped, if it has.
    pub fn violation(&self, volume: u16) -> Option<Violation> {
        self.volumes.get(&volume)?.violation()
    }

    /// Checks the invariants of every part. It visits every operation, so it is meant for simulations.
    pub fn check_invariants(&self) -> Checked {
        self.volumes.values().try_for_each(ReplicatedVolume::check_invariants)
    }

    /// What the last [`crate::peer::ReplicatedResource::resize`] still waits for.
    pub fn resize_progress(&self, volume: u16) -> Option<ResizeProgress> {
        Some(sizes::progress(&self.volumes.get(&volume)?.shared))
    }
}
