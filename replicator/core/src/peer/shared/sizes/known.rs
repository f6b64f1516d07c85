//! The sizes of both disks and of the device, and the limit on them.

use replicator_formats::wire::Role;
use replicator_formats::wire::packet::{Sizes, SizesFlags};

use crate::peer::api::DiskAttachment;
use crate::peer::sync_decision::ResyncDirection;

/// The known sizes in sectors. 0 means diskless or not reported.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownSizes {
    /// The capacity of the local disk.
    capacity: u64,
    /// The size limit that an administrator set on either node, or 0 for none.
    limit: u64,
    /// The capacity of the peer's disk.
    peer: u64,
    peer_lacks_cache: bool,
    device: u64,
    /// The size of the existing data on either node. A limit never goes below it.
    data: u64,
    /// The disk size and limit last reported to the peer.
    reported: (u64, u64),
    /// The space of the next growth is assumed to be identical on both nodes.
    is_clean: bool,
    /// The peer reported new sizes, which apply once the nodes are connected and not resyncing.
    has_peer_update: bool,
    /// One node grew without the other, so the new space must be resynced.
    uneven_growth: Option<GrownNode>,
    /// See [`SizesFlags::COORDINATES_GROWTH`].
    peer_coordinates: bool,
    /// Its answer since the last resize on this node.
    peer_answer: Option<GrowthAnswer>,
    /// The answer that the next report carries.
    own_answer: Option<GrowthAnswer>,
    /// What the peer has decided, until this node follows.
    announced_growth: Option<Growth>,
}

/// A new size of the device.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    pub sectors: u64,
    /// The new space needs no resync.
    pub is_clean: bool,
}

/// The result of checking a disk, because the other node's is larger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrowthAnswer {
    Followed,
    Failed,
}

/// The node that grew alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrownNode {
    This,
    Peer,
}

impl KnownSizes {
    pub fn device(&self) -> u64 {
        self.device
    }

    pub fn connection_lost(&mut self) {
        *self = KnownSizes {
            capacity: self.capacity,
            limit: self.limit,
            device: self.device,
            ..KnownSizes::default()
        };
    }

    /// Records an attached disk, and returns the device's provisional size.
    pub fn attached(&mut self, attachment: &DiskAttachment, limit: u64, is_connected: bool) -> u64 {
        self.capacity = attachment.data_sectors;
        self.limit = limit;

        // The disk may have failed before it could record a growth that the peer relies on.
        let agreed = if is_connected { self.device } else { 0 };
        let recorded = attachment.superblock.size_sectors;
        if self.device == 0 || recorded > 0 {
            self.device = if recorded == 0 {
                min_limit(self.capacity, limit)
            } else {
                recorded.max(agreed).min(self.capacity)
            };
        }
        self.device
    }

    /// The direction of the resync that copies the new space, if only one node grew. The source is the primary, or else the node
    /// that grew.
    pub fn growth_resync_direction(&mut self, local: Role, peer: Role) -> Option<ResyncDirection> {
        let grown = self.uneven_growth.take()?;
        let is_source = match (local, peer) {
            (Role::Primary, Role::Secondary) => true,
            (Role::Secondary, Role::Primary) => false,
            _ => grown == GrownNode::This,
        };

        Some(if is_source { ResyncDirection::Source } else { ResyncDirection::Target })
    }

    pub fn limit(&self) -> u64 {
        self.limit
    }

    pub fn peer(&self) -> u64 {
        self.peer
    }

    pub fn peer_lacks_cache(&self) -> bool {
        self.peer_lacks_cache
    }

    /// Whether the new space is assumed to be identical on both nodes.
    pub fn is_growth_clean(&self) -> bool {
        self.is_clean
    }

    pub fn set_device(&mut self, sectors: u64) {
        self.device = sectors;
        self.is_clean = false;
    }

    pub fn extend_capacity(&mut self, sectors: u64) {
        self.capacity = self.capacity.max(sectors);
    }

    /// Applies an administrator's resize.
    pub fn resize(&mut self, limit: u64, assume_clean: bool) {
        // Report the sizes again. The peer then rechecks its disk, which may have grown since the last report.
        self.limit = limit;
        self.reported = (0, 0);
        self.peer_answer = None;
        self.is_clean = assume_clean && self.can_grow();
    }

    /// The growth that both disks allow, if any.
    pub fn possible_growth(&self) -> Option<Growth> {
        let sectors = self.common_size().filter(|sectors| *sectors > self.device && self.peer > 0)?;

        Some(Growth { sectors, is_clean: self.is_clean })
    }

    pub fn take_announced_growth(&mut self) -> Option<Growth> {
        self.announced_growth.take().filter(|growth| growth.sectors > self.device)
    }

    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Whether the local disk has space beyond the device.
    pub fn can_grow(&self) -> bool {
        self.local_size() > self.device
    }

    pub fn peer_coordinates(&self) -> bool {
        self.peer_coordinates
    }

    pub fn peer_answer(&self) -> Option<GrowthAnswer> {
        self.peer_answer
    }

    pub fn queue_answer(&mut self, answer: GrowthAnswer) {
        self.own_answer = Some(answer).filter(|_| self.peer_coordinates);
    }

    pub fn owes_answer(&self) -> bool {
        self.own_answer.is_some()
    }

    pub fn take_answer(&mut self) -> Option<GrowthAnswer> {
        self.own_answer.take()
    }

    /// Returns the disk size to report to the peer, and remembers it.
    pub fn report(&mut self, has_data: bool, may_grow: bool) -> u64 {
        if has_data {
            self.data = self.data.max(self.device);
        }

        let disk = if may_grow { self.local_size() } else { self.local_size().min(self.device) };
        self.reported = (disk, self.limit);
        disk
    }

    /// Whether the local disk has space beyond the device that the peer does not know of.
    pub fn has_unreported_growth(&self) -> bool {
        self.reported != (self.local_size(), self.limit) && self.can_grow()
    }

    /// Records the peer's sizes. `peer_device` is the size of its data, or 0. Returns whether the limit has changed.
    pub fn peer_reported(
        &mut self,
        sizes: &Sizes,
        peer_device: u64,
        in_handshake: bool,
        has_data: bool,
    ) -> bool {
        // A peer that has not grown yet reports only its current size, and will follow the node that has data.
        let peer_will_grow = in_handshake && has_data && peer_device > 0 && peer_device < self.device;
        self.peer = if peer_will_grow { self.device } else { sizes.disk.get() };
        self.peer_lacks_cache = sizes.flags.has(SizesFlags::NO_VOLATILE_CACHE);
        self.data = self.data.max(peer_device);
        self.record_growth_flags(sizes);

        // During the handshake, the smaller limit applies. Once connected, the latest one does.
        let old_limit = self.limit;
        let peer_limit = sizes.user_limit.get();
        self.limit = if in_handshake { min_limit(old_limit, peer_limit) } else { peer_limit };

        self.limit != old_limit
    }

    fn record_growth_flags(&mut self, sizes: &Sizes) {
        let is_clean = sizes.flags.has(SizesFlags::NO_RESYNC);
        if sizes.flags.has(SizesFlags::GROWN) {
            let is_clean = is_clean && self.announced_growth.is_none_or(|earlier| earlier.is_clean);
            self.announced_growth = Some(Growth { sectors: sizes.current.get(), is_clean });
        }

        // A report from before the last growth says nothing about the next one.
        let is_current = !(1..self.device).contains(&sizes.current.get());
        self.is_clean |= is_clean && is_current && self.peer > self.device;

        self.peer_coordinates = sizes.flags.has(SizesFlags::COORDINATES_GROWTH);
        if sizes.flags.has(SizesFlags::GROWTH_FAILED) {
            self.peer_answer = Some(GrowthAnswer::Failed);
        } else if sizes.flags.has(SizesFlags::GROWTH_FOLLOWED) {
            self.peer_answer = Some(GrowthAnswer::Followed);
        }
    }

    /// Schedules a check for growth, because the peer's sizes were accepted.
    pub fn queue_peer_update(&mut self) {
        self.has_peer_update = true;
    }

    pub fn take_peer_update(&mut self) -> bool {
        std::mem::take(&mut self.has_peer_update)
    }

    pub fn is_peer_disk_larger(&self) -> bool {
        self.peer > self.capacity && self.capacity > 0
    }

    /// Records that one node grew without the other.
    pub fn record_uneven_growth(&mut self, grown: GrownNode) {
        self.uneven_growth = Some(grown);
    }

    fn clamp_to_limit(&self, sectors: u64) -> u64 {
        if self.limit == 0 { sectors } else { sectors.min(self.limit.max(self.data)) }
    }

    /// The local disk's usable size.
    pub fn local_size(&self) -> u64 {
        self.clamp_to_limit(self.capacity)
    }

    /// The usable size of the smaller disk.
    pub fn common_size(&self) -> Option<u64> {
        let smaller = [self.capacity, self.peer].into_iter().filter(|n| *n > 0).min();
        smaller.map(|sectors| self.clamp_to_limit(sectors))
    }
}

/// The smaller of two limits. 0 means no limit.
fn min_limit(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}
