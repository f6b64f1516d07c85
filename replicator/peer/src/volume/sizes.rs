//! The size of the device, which is that of the smaller disk unless an administrator limits it. The device grows once both disks
//! have grown and the nodes are connected. The new space is then resynced, unless it is known to be identical. The device never
//! shrinks, unless neither node has data.
//!
//! If only one node grew before the connection was lost, the other follows at the next handshake, and a resync copies the new
//! space.

use replicator_wire::packet::{QueueLimits, Sizes, SizesFlags};
use replicator_wire::{ConnectionState as Conn, DataPacket, DiskState, ReplicaState, Role, Sector};

use super::{BLOCK_SECTORS, ReplicatedVolume, VolumeContext};
use crate::api::{DisconnectReason, DiskAttachment, EngineAction, VolumeEvent};
use crate::generation::ComparisonRules;
use crate::sync_decision::ResyncDirection;

/// The known sizes in sectors. 0 means diskless or not reported.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KnownSizes {
    /// The capacity of the local disk.
    capacity: u64,
    /// The size limit that an administrator set on either node, or 0 for none.
    limit: u64,
    /// The capacity of the peer's disk.
    peer: u64,
    device: u64,
    /// The size of the existing data on either node. A limit never goes below it.
    data: u64,
    /// The disk size and limit last reported to the peer.
    told: (u64, u64),
    /// The new space is assumed to be identical on both nodes.
    is_clean: bool,
    /// The peer reported new sizes, which apply once the nodes are connected and not resyncing.
    is_news: bool,
    /// One node grew without the other, so the new space must be resynced.
    uneven: Option<GrownNode>,
}

/// The node that grew alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GrownNode {
    This,
    Peer,
}

impl KnownSizes {
    pub fn device(&self) -> u64 {
        self.device
    }

    pub fn lost(&mut self) {
        *self = KnownSizes {
            capacity: self.capacity,
            limit: self.limit,
            device: self.device,
            ..KnownSizes::default()
        };
    }

    /// Records an attached disk, and returns the device's size for now.
    pub fn attached(&mut self, attachment: &DiskAttachment, limit: u64) -> u64 {
        (self.capacity, self.limit) = (attachment.data_sectors, limit);
        let agreed = attachment.superblock.size_sectors;
        if self.device == 0 || agreed > 0 {
            self.device = if agreed == 0 { less(self.capacity, limit) } else { agreed.min(self.capacity) };
        }
        self.device
    }

    /// The resync direction if one node grew alone and nothing else differs. The source is the primary, or else the node that
    /// grew.
    pub fn growth_resync_direction(&mut self, own: Role, peer: Role) -> Option<ResyncDirection> {
        let grown = self.uneven.take()?;
        let is_source = match (own, peer) {
            (Role::Primary, Role::Secondary) => true,
            (Role::Secondary, Role::Primary) => false,
            _ => grown == GrownNode::This,
        };
        Some(if is_source { ResyncDirection::Source } else { ResyncDirection::Target })
    }

    fn within_limit(&self, sectors: u64) -> u64 {
        if self.limit == 0 { sectors } else { sectors.min(self.limit.max(self.data)) }
    }

    /// The local disk's usable size.
    fn own(&self) -> u64 {
        self.within_limit(self.capacity)
    }

    fn both(&self) -> Option<u64> {
        let smaller = [self.capacity, self.peer].into_iter().filter(|n| *n > 0).min();
        smaller.map(|sectors| self.within_limit(sectors))
    }
}

/// The smaller of two limits. 0 means no limit.
fn less(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}

fn is_plinth_peer(env: &VolumeContext<'_, '_>) -> bool {
    env.line.as_ref().is_some_and(|line| line.agreed.policies.rules != ComparisonRules::Drbd)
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
        let known = &mut self.met.sizes;
        if has_data {
            known.data = known.data.max(known.device);
        }
        let may_grow = self.state.connection >= Conn::Connected || is_new;
        let disk = if may_grow { known.own() } else { known.own().min(known.device) };
        known.told = (disk, known.limit);
        let known = *known;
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
            user: sector(known.limit),
            current: sector(if has_data || !is_plinth_peer(env) { known.device } else { 0 }),
            max_request: 1 << 20,
            queue_order: 0,
            flags: SizesFlags::NONE
                .with(SizesFlags::NO_RESYNC, known.is_clean)
                .with(SizesFlags::ANY_SECTOR_SIZE, is_plinth_peer(env)),
            limits,
        };
        self.send(env, DataPacket::Sizes(sizes));
    }

    /// Reports growth of the local disk since the handshake. Returns whether it sent anything.
    pub(super) fn advance_size(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        // The new space is copied from the primary, so wait while a returning primary is still consulting its peer.
        if self.state.connection != Conn::Connected || self.is_returning() {
            return false;
        }
        let is_news = std::mem::take(&mut self.met.sizes.is_news);
        let known = self.met.sizes;
        if is_news && known.peer > known.capacity && known.capacity > 0 {
            self.tell(env, VolumeEvent::PeerGrew);
        }
        let has_more = known.told != (known.own(), known.limit) && known.own() > known.device;
        if has_more {
            self.send_sizes(env);
        }
        if has_more || is_news {
            self.grow(env);
        }
        has_more
    }

    pub fn apply_size_update(&mut self, env: &mut VolumeContext<'_, '_>, sizes: &Sizes) {
        if let Err(why) = self.handle_peer_sector_size(sizes) {
            return env.out.push_back(EngineAction::HangUp(DisconnectReason::TooSmall(why)));
        }
        let meets = self.state.connection < Conn::Connected;
        let peer_device = if is_plinth_peer(env) { sizes.current.get() } else { 0 };
        let has_data = self.has_consistent_data();
        let known = &mut self.met.sizes;
        // A peer that has not grown yet reports only its current size, and will follow the node that has data.
        let follows = meets && has_data && peer_device > 0 && peer_device < known.device;
        known.peer = if follows { known.device } else { sizes.disk.get() };
        known.data = known.data.max(peer_device);
        known.is_clean |= sizes.flags.has(SizesFlags::NO_RESYNC);
        // During the handshake, the smaller limit applies. Once connected, the latest one does.
        let (limit, said) = (known.limit, sizes.user.get());
        known.limit = if meets { less(limit, said) } else { said };
        let known = *known;
        if known.limit != limit {
            self.config.size_sectors = known.limit;
            self.tell(env, VolumeEvent::Limited { sectors: known.limit });
        }
        // A diskless node takes the size of the peer's device.
        let current = Some(sizes.current.get()).filter(|current| *current > 0 && self.disk.is_none());
        let Some(sectors) = current.or_else(|| known.both()) else { return };
        if sectors < known.device && self.state.disk >= DiskState::Outdated && self.has_agreed_size() {
            let why = format!(
                "The peer's disk size is too small! It has {} sectors, the device {}",
                known.peer, known.device
            );
            return env.out.push_back(EngineAction::HangUp(DisconnectReason::TooSmall(why)));
        }
        if env.line.as_ref().is_some_and(|line| line.agreed.tentative) {
            return;
        }
        if sectors < known.device || sectors != known.device && !self.has_agreed_size() {
            // A disk without consistent data loses nothing.
            self.set_size(sectors);
        } else if meets && peer_device > 0 {
            self.follow_growth(env, peer_device);
        }
        self.met.sizes.is_news = true;
        self.advance(env);
    }

    /// Handles the case in which only one node has grown.
    fn follow_growth(&mut self, env: &mut VolumeContext<'_, '_>, peer_device: u64) {
        let (device, has) = (self.met.sizes.device, self.met.sizes.own());
        if peer_device == device || !self.has_consistent_data() {
            return;
        }
        if peer_device > has {
            let why =
                format!("This disk has room for {has} sectors, and the peer's device has {peer_device}");
            return env.out.push_back(EngineAction::HangUp(DisconnectReason::TooSmall(why)));
        }
        if peer_device > device {
            self.set_size(peer_device);
            self.tell(env, VolumeEvent::Grew { sectors: peer_device });
        }
        self.mark(device.min(peer_device) / BLOCK_SECTORS..device.max(peer_device).div_ceil(BLOCK_SECTORS));
        self.met.sizes.uneven = Some(if peer_device > device { GrownNode::Peer } else { GrownNode::This });
    }

    fn set_size(&mut self, sectors: u64) {
        self.met.sizes.device = sectors;
        if let Some(disk) = &mut self.disk {
            disk.metadata.bitmap().resize(sectors.div_ceil(BLOCK_SECTORS));
            disk.metadata.bitmap().start_bit_count();
        }
    }

    /// Grows the device if both disks are larger than it. A diskless node follows the peer's device size instead of its disk
    /// size.
    fn grow(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.disk.is_none() {
            return;
        }
        let known = self.met.sizes;
        let Some(sectors) = known.both().filter(|sectors| *sectors > known.device && known.peer > 0) else {
            return;
        };
        self.set_size(sectors);
        self.save(env, |_| ());
        self.tell(env, VolumeEvent::Grew { sectors });
        if known.is_clean {
            return;
        }
        self.mark(known.device / BLOCK_SECTORS..sectors.div_ceil(BLOCK_SECTORS));
        if self.state.disk.min(self.state.peer_disk) < DiskState::Inconsistent {
            // A disk that is attached later gets these blocks along with all others that it missed.
            return;
        }
        let decides = env.line.as_ref().is_some_and(|line| line.agreed.decides);
        let is_source =
            if self.state.role == self.state.peer { decides } else { self.state.role == Role::Primary };
        let connection = if is_source { Conn::StartingSyncS } else { Conn::StartingSyncT };
        self.bitmaps.restart();
        self.change(env, ReplicaState { connection, ..self.state });
    }

    /// Applies an administrator's size limit. The peer is notified once no resync is running.
    pub(super) fn limit_size(&mut self, env: &mut VolumeContext<'_, '_>) {
        // The peer then rechecks its disk, which may have grown since the last report.
        (self.met.sizes.limit, self.met.sizes.told) = (self.config.size_sectors, (0, 0));
        self.queue_admin_reply(env, Ok(()));
        self.advance(env);
    }

    /// Grows into the local disk's new space without the peer, which follows when it reconnects.
    pub(super) fn grow_without_peer(&mut self, env: &mut VolumeContext<'_, '_>) {
        let (device, sectors) = (self.met.sizes.device, self.met.sizes.own());
        if self.state.connection >= Conn::Connected || !self.has_consistent_data() || sectors <= device {
            return self.queue_admin_reply(env, Ok(()));
        }
        self.set_size(sectors);
        self.mark(device / BLOCK_SECTORS..sectors.div_ceil(BLOCK_SECTORS));
        self.save(env, |_| ());
        self.tell(env, VolumeEvent::Grew { sectors });
        self.queue_admin_reply(env, Ok(()));
        self.advance(env);
    }

    /// Records an administrator's assertion that the new space is identical on both disks.
    pub(super) fn assume_growth_clean(&mut self) {
        self.met.sizes.is_clean = true;
    }
}
