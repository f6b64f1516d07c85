//! The size of the device, which is that of the smaller disk unless an administrator limits it. The device grows once both disks
//! have grown and the nodes are connected. The new space is then resynced, unless it is known to be identical. The device never
//! shrinks, unless neither node has data.
//!
//! If only one node grew before the connection was lost, the other follows at the next handshake, and a resync copies the new
//! space.

use replicator_wire::packet::{QueueLimits, Sizes, SizesFlags};
use replicator_wire::{ConnectionState as Conn, DataPacket, DiskState, ReplicaState, Role, Sector};

use super::parts::GrownNode;
use super::{BLOCK_SECTORS, ReplicatedVolume, VolumeContext};
use crate::api::{DisconnectReason, EngineAction, VolumeEvent};
use crate::generation::ComparisonRules;

pub(super) fn is_plinth_peer(env: &VolumeContext<'_, '_>) -> bool {
    env.link.as_ref().is_some_and(|link| link.parameters.policies.rules != ComparisonRules::Drbd)
}

impl ReplicatedVolume {
    /// Whether the nodes have agreed on a size before.
    fn has_agreed_size(&self) -> bool {
        self.disk.as_ref().is_some_and(|d| d.superblock.size_sectors > 0)
    }

    fn has_consistent_data(&self) -> bool {
        (DiskState::Outdated..=DiskState::UpToDate).contains(&self.local_disk_state())
    }

    pub(super) fn send_sizes(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (has_data, is_new) = (self.has_consistent_data(), !self.has_agreed_size());
        let may_grow = self.state.connection >= Conn::Connected || is_new;
        let disk = self.sizes.report(has_data, may_grow);
        let known = self.sizes;
        let sector = |n| Sector::new(n).unwrap_or_default();
        let block = self.sector_size.bytes();
        let limits = QueueLimits {
            physical_block: self.geometry().physical_block_bytes,
            logical_block: block,
            io_min: block,
            discard: self.disk.as_ref().is_some_and(|d| d.attachment.discards),
            ..QueueLimits::default()
        };
        let sizes = Sizes {
            disk: sector(disk),
            user_limit: sector(known.limit()),
            current: sector(if has_data || !is_plinth_peer(env) { known.device() } else { 0 }),
            max_request: 1 << 20,
            queue_order: 0,
            flags: SizesFlags::NONE
                .with(SizesFlags::NO_RESYNC, known.is_growth_clean())
                .with(SizesFlags::ANY_SECTOR_SIZE, is_plinth_peer(env)),
            limits,
        };
        self.send(env, DataPacket::Sizes(sizes));
    }

    /// Reports growth of the local disk since the handshake. Returns whether it sent anything.
    pub(super) fn advance_size(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        // The new space is copied from the primary, so wait until a pending repromotion has finished.
        if self.state.connection != Conn::Connected || self.is_repromoting() {
            return false;
        }
        let has_peer_update = self.sizes.take_peer_update();
        // Growth starts another resync, during which an unconfirmed target could read neither disk.
        if !has_peer_update
            && (self.has_unconfirmed_data() || self.has_data() && self.resync_end.must_confirm())
        {
            return false;
        }
        if has_peer_update && self.sizes.is_peer_disk_larger() {
            self.notify(env, VolumeEvent::PeerGrew);
        }
        let has_grown = self.sizes.has_unreported_growth();
        if has_grown {
            self.send_sizes(env);
        }
        if has_grown || has_peer_update {
            self.grow(env);
        }
        has_grown
    }

    pub fn apply_size_update(&mut self, env: &mut VolumeContext<'_, '_>, sizes: &Sizes) {
        if let Err(error) = self.sector_size.peer_reported(sizes) {
            return env
                .actions
                .push_back(EngineAction::Disconnect(DisconnectReason::PeerDiskTooSmall(error.to_string())));
        }
        let in_handshake = self.state.connection < Conn::Connected;
        let peer_device = if is_plinth_peer(env) { sizes.current.get() } else { 0 };
        let has_data = self.has_consistent_data();
        let has_new_limit = self.sizes.peer_reported(sizes, peer_device, in_handshake, has_data);
        let known = self.sizes;
        if has_new_limit {
            self.config.size_sectors = known.limit();
            self.notify(env, VolumeEvent::Limited { sectors: known.limit() });
        }
        // A diskless node takes the size of the peer's device.
        let current = Some(sizes.current.get()).filter(|current| *current > 0 && self.disk.is_none());
        let Some(sectors) = current.or_else(|| known.common_size()) else { return };
        if sectors < known.device() && self.state.disk >= DiskState::Outdated && self.has_agreed_size() {
            let reason = format!(
                "The peer's disk size is too small! It has {} sectors, but the device has {}",
                known.peer(),
                known.device()
            );
            return env
                .actions
                .push_back(EngineAction::Disconnect(DisconnectReason::PeerDiskTooSmall(reason)));
        }
        if env.link.as_ref().is_some_and(|link| link.parameters.tentative) {
            return;
        }
        if sectors < known.device() || sectors != known.device() && !self.has_agreed_size() {
            // A disk without consistent data loses nothing.
            self.set_size(sectors);
        } else if in_handshake && peer_device > 0 {
            self.handle_uneven_growth(env, peer_device);
        }
        self.sizes.queue_peer_update();
        self.advance(env);
    }

    /// Handles the case in which only one node has grown.
    fn handle_uneven_growth(&mut self, env: &mut VolumeContext<'_, '_>, peer_device: u64) {
        let (device, capacity) = (self.sizes.device(), self.sizes.local_size());
        if peer_device == device || !self.has_consistent_data() {
            return;
        }
        if peer_device > capacity {
            let reason = format!(
                "the local disk is too small: it holds {capacity} sectors, but the peer's device has {peer_device}"
            );
            return env
                .actions
                .push_back(EngineAction::Disconnect(DisconnectReason::PeerDiskTooSmall(reason)));
        }
        if peer_device > device {
            self.set_size(peer_device);
            self.notify(env, VolumeEvent::Grew { sectors: peer_device });
        }
        self.marks
            .set(device.min(peer_device) / BLOCK_SECTORS..device.max(peer_device).div_ceil(BLOCK_SECTORS));
        self.sizes.record_uneven_growth(if peer_device > device { GrownNode::Peer } else { GrownNode::This });
    }

    fn set_size(&mut self, sectors: u64) {
        self.sizes.set_device(sectors);
        if let Some(disk) = &mut self.disk {
            disk.metadata.bitmap().resize(sectors.div_ceil(BLOCK_SECTORS));
            disk.metadata.bitmap().start_bit_count();
        }
    }

    /// Grows the device if both disks are larger than it. A diskless node does not grow here, because it adopts the peer's device
    /// size.
    fn grow(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.disk.is_none() {
            return;
        }
        let known = self.sizes;
        let Some(sectors) =
            known.common_size().filter(|sectors| *sectors > known.device() && known.peer() > 0)
        else {
            return;
        };
        self.set_size(sectors);
        self.update_superblock(env, |_| ());
        self.notify(env, VolumeEvent::Grew { sectors });
        if known.is_growth_clean() {
            return;
        }
        self.marks.set(known.device() / BLOCK_SECTORS..sectors.div_ceil(BLOCK_SECTORS));
        if self.state.disk.min(self.state.peer_disk) < DiskState::Inconsistent {
            // A disk that is attached later receives the new blocks together with all other blocks that it missed.
            return;
        }
        let resolves_conflicts = env.link.as_ref().is_some_and(|link| link.parameters.resolves_conflicts);
        let is_source = if self.state.role == self.state.peer {
            resolves_conflicts
        } else {
            self.state.role == Role::Primary
        };
        let connection = if is_source { Conn::StartingSyncS } else { Conn::StartingSyncT };
        self.exchange.restart();
        self.change_state(env, ReplicaState { connection, ..self.state });
    }

    /// Applies an administrator's size limit. The peer is notified once no resync is running.
    pub(super) fn limit_size(&mut self, env: &mut VolumeContext<'_, '_>) {
        self.sizes.set_limit(self.config.size_sectors);
        self.queue_admin_reply(env, Ok(()));
        self.advance(env);
    }

    /// Grows into the local disk's new space without the peer, which follows when it reconnects.
    pub(super) fn grow_without_peer(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (device, sectors) = (self.sizes.device(), self.sizes.local_size());
        if self.state.connection >= Conn::Connected || !self.has_consistent_data() || sectors <= device {
            return self.queue_admin_reply(env, Ok(()));
        }
        self.set_size(sectors);
        self.marks.set(device / BLOCK_SECTORS..sectors.div_ceil(BLOCK_SECTORS));
        self.update_superblock(env, |_| ());
        self.notify(env, VolumeEvent::Grew { sectors });
        self.queue_admin_reply(env, Ok(()));
        self.advance(env);
    }
}
