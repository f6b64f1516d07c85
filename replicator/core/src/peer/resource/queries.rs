//! What the engine may ask a resource at any time.

use base::Mono;

use super::ReplicatedResource;
use crate::peer::SkipProgress;
use crate::peer::link::LinkState;
use crate::peer::volume::ReplicatedVolume;

impl ReplicatedResource {
    /// Whether the connection is established.
    pub fn is_connected(&self) -> bool {
        self.link.is_some()
    }

    /// The number of out-of-sync blocks; `None` until the whole bitmap has been counted.
    pub fn out_of_sync(&mut self, volume: u16) -> Option<u64> {
        self.volumes.all_mut().get_mut(&volume)?.shared.disk.out_of_sync()
    }

    /// When to call [`ReplicatedResource::tick`].
    pub fn next_deadline(&self) -> Option<Mono> {
        let link = self.link.as_ref();
        let link_deadlines = [
            link.and_then(|link| link.request_deadline(self.request_timeout)),
            link.and_then(|link| link.sent.batch_deadline()),
        ];

        self.volumes.all().values().map(ReplicatedVolume::next_deadline).chain(link_deadlines).flatten().min()
    }

    /// Whether a connection may start, which requires that all volumes are ready for the handshake.
    pub fn can_connect(&mut self) -> bool {
        let is_ready = |volume: &mut ReplicatedVolume| {
            volume.violation().is_none() && volume.shared.is_ready_for_handshake()
        };

        self.link.is_none() && self.volumes.all_mut().values_mut().all(is_ready)
    }

    /// The number of the peer's write epochs in flight.
    pub fn epochs(&self) -> usize {
        self.link.as_ref().map_or(1, |link| link.received.unfinished())
    }

    /// Whether nothing is in flight.
    pub fn is_idle(&self) -> bool {
        self.volumes.all().values().all(ReplicatedVolume::is_idle)
            && self.actions.is_empty()
            && self.link.as_ref().is_none_or(|link| link.sent.batch_deadline().is_none())
    }

    /// Whether the metadata of all disks is up to date for a secondary, so that the daemon may stop.
    pub fn is_metadata_clean(&mut self) -> bool {
        self.volumes.all_mut().values_mut().all(|volume| volume.shared.disk.is_metadata_clean())
    }

    /// The state of a resync, for leaving out unused blocks.
    pub fn skip_progress(&mut self, volume: u16) -> Option<SkipProgress> {
        let volume = self.volumes.all_mut().get_mut(&volume)?;

        volume.parts.resync.skip_progress(&mut volume.shared)
    }

    /// Whether the peer cannot report write errors, so that a primary needs an up-to-date disk of its own.
    pub fn peer_lacks_write_acks(&self) -> bool {
        self.link.as_ref().is_some_and(LinkState::lacks_write_acks)
    }
}
