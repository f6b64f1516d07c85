//! What the engine may ask a resource at any time.

use base::Mono;
use base::invariant::{Checked, Violation};
use block::{Features, Geometry};
use replicator_wire::{ReplicaState, Uuids};

use super::ReplicatedResource;
use crate::SkipProgress;
use crate::api::{InFlightCounts, WriteTiming};
use crate::link::LinkState;
use crate::volume::ReplicatedVolume;

impl ReplicatedResource {
    /// Whether the connection is established.
    pub fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    /// A volume's state.
    pub fn state(&self, volume: u16) -> Option<ReplicaState> {
        self.volumes.get(&volume).map(|volume| volume.shared.state())
    }

    /// A volume's generations; `None` if it is diskless.
    pub fn uuids(&self, volume: u16) -> Option<Uuids> {
        self.volumes.get(&volume)?.shared.disk.uuids()
    }

    /// The number of out-of-sync blocks; `None` until the whole bitmap has been counted.
    pub fn out_of_sync(&mut self, volume: u16) -> Option<u64> {
        self.volumes.get_mut(&volume)?.shared.disk.out_of_sync()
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

    /// When to call [`ReplicatedResource::tick`].
    pub fn next_deadline(&self) -> Option<Mono> {
        let request_deadline = self.peer_request_deadline();
        self.volumes
            .values()
            .filter_map(ReplicatedVolume::next_deadline)
            .chain(request_deadline)
            .chain(self.batch_deadline())
            .min()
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

    /// Whether a connection may start, which requires that all volumes are ready for the handshake.
    pub fn can_connect(&mut self) -> bool {
        let is_ready = |volume: &mut ReplicatedVolume| {
            volume.violation().is_none() && volume.shared.is_ready_for_handshake()
        };

        self.link.is_none() && self.volumes.values_mut().all(is_ready)
    }

    /// Whether a volume must not connect before it has a disk again, because the peer's data is older.
    pub fn lacks_only_copy(&self) -> bool {
        self.volumes.values().any(|volume| volume.shared.lacks_only_copy())
    }

    /// Whether writes arrive faster than the link can carry them.
    pub fn is_congested(&self) -> bool {
        self.volumes.values().any(|volume| volume.parts.application.is_congested(&volume.shared))
    }

    /// The number of the peer's write epochs in flight.
    pub fn epochs(&self) -> usize {
        self.link.as_ref().map_or(1, |link| link.received.unfinished())
    }

    /// Whether nothing is in flight.
    pub fn is_idle(&self) -> bool {
        self.volumes.values().all(ReplicatedVolume::is_idle)
            && self.actions.is_empty()
            && self.batch_deadline().is_none()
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

    /// Whether the metadata of all disks is up to date for a secondary, so that the daemon may stop.
    pub fn is_metadata_clean(&mut self) -> bool {
        self.volumes.values_mut().all(|volume| volume.shared.disk.is_metadata_clean())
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

    /// The state of a resync, for leaving out unused blocks.
    pub fn skip_progress(&mut self, volume: u16) -> Option<SkipProgress> {
        let volume = self.volumes.get_mut(&volume)?;

        volume.parts.resync.skip_progress(&mut volume.shared)
    }

    /// The number of a volume's unfinished repairs, other than those for application requests.
    pub fn repairs_in_flight(&self, volume: u16) -> usize {
        self.volumes.get(&volume).map_or(0, |volume| volume.parts.repairs.count_for_scrubber())
    }

    /// Whether the peer cannot report write errors, so that a primary needs an up-to-date disk of its own.
    pub fn peer_lacks_write_acks(&self) -> bool {
        self.link.as_ref().is_some_and(LinkState::lacks_write_acks)
    }

    /// Why a volume has stopped, if it has.
    pub fn violation(&self, volume: u16) -> Option<Violation> {
        self.volumes.get(&volume)?.violation()
    }

    /// Checks the invariants of every part. It visits every operation, so it is meant for simulations.
    pub fn check_invariants(&self) -> Checked {
        self.volumes.values().try_for_each(ReplicatedVolume::check_invariants)
    }
}
