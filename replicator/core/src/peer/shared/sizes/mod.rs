//! The size of the device, which is that of the smaller disk unless an administrator limits it. The device grows once both disks
//! have grown and the nodes are connected. The new space is then resynced, unless it is known to be identical. The device never
//! shrinks, unless neither node has data.
//!
//! ```text
//!   move the metadata ─▶ resize ─▶ SIZES ─▶ PeerGrew ─▶ move the metadata ─▶ follow_resize ─▶ SIZES with the answer
//! ```
//!
//! DRBD lets each node compute the new size, so the results differ if two reports cross. Between Plinth nodes, the one that resolves
//! conflicts decides, and announces the size before anything that depends on it.
//!
//! If only one node grew before the connection was lost, the other follows at the next handshake, and a resync copies the new
//! space.

mod known;
mod sector_size;

use std::ops::Range;

use replicator_formats::wire::packet::{QueueLimits, Sizes, SizesFlags};
use replicator_formats::wire::{
    ConnectionState as Conn, DataPacket, DiskState, Extent, ReplicaState, Role, Sector,
};

use self::known::{GrownNode, Growth, GrowthAnswer, KnownSizes};
use self::sector_size::SectorSize;
use crate::peer::api::{DisconnectReason, DiskAttachment, ResizeProgress, VolumeEvent};
use crate::peer::capabilities::PACKET_BYTES_MAX;
use crate::peer::effect::ResyncStep;
use crate::peer::shared::SharedState;
use crate::peer::shared::context::Context;
use crate::peer::shared::disk::superblock;
use crate::peer::sync_decision::ResyncDirection;
use crate::peer::units::{BLOCK_SECTORS, blocks};

/// The device's size and sector size.
#[derive(Debug, Default)]
pub struct DeviceSize {
    known: KnownSizes,
    sector: SectorSize,
}

impl DeviceSize {
    /// Records a disk that is being attached. Returns the device's provisional size in sectors.
    pub fn disk_offered(&mut self, attachment: &DiskAttachment, limit: u64, is_connected: bool) -> u64 {
        self.known.attached(attachment, limit, is_connected)
    }

    pub fn sectors(&self) -> u64 {
        self.known.device()
    }

    pub fn blocks(&self) -> u64 {
        self.sectors().div_ceil(BLOCK_SECTORS)
    }

    pub fn sector_bytes(&self) -> u32 {
        self.sector.bytes()
    }

    /// Whether the peer has reported a disk without a volatile cache.
    pub fn peer_lacks_cache(&self) -> bool {
        self.known.peer_lacks_cache()
    }

    pub fn contains(&self, extent: Extent) -> bool {
        extent.end().get() <= self.sectors()
    }

    /// The sectors of some blocks. The last block of a device may be shorter.
    pub fn sectors_of(&self, blocks: &Range<u64>) -> Range<u64> {
        blocks.start * BLOCK_SECTORS..(blocks.end * BLOCK_SECTORS).min(self.sectors())
    }

    pub fn disk_attached(&mut self, attachment: &DiskAttachment, role: Role) {
        self.sector.attached(attachment, role);
    }

    pub fn adopt_peer_sector_size(&mut self) {
        self.sector.adopt_peer_sector_size();
    }

    /// Call this with each new state, before the state is saved.
    pub fn state_changed(&mut self, new: &ReplicaState) {
        self.sector.state_changed(new);
    }

    pub fn connection_lost(&mut self) {
        self.known.connection_lost();
    }

    /// The direction of the resync that copies the new space, if only one node has grown.
    pub fn take_growth_resync(&mut self, local: Role, peer: Role) -> Option<ResyncDirection> {
        self.known.growth_resync_direction(local, peer)
    }
}

fn has_consistent_data(cx: &Context<'_>) -> bool {
    (DiskState::Outdated..=DiskState::UpToDate).contains(&cx.local_disk_state())
}

pub fn send(cx: &mut Context<'_>) {
    report(cx, None);
}

/// Sends the sizes, and announces a growth that has just been applied.
fn report(cx: &mut Context<'_>, announced: Option<Growth>) {
    let has_data = has_consistent_data(cx);
    let may_grow = cx.state().connection >= Conn::Connected || !cx.disk.has_agreed_size();
    let disk = cx.size.known.report(has_data, may_grow);
    let answer = cx.size.known.take_answer();

    let known = cx.size.known;
    let current = if has_data || !cx.peer().data_sizes || announced.is_some() { known.device() } else { 0 };
    let lacks_cache = cx.disk.is_attached() && !cx.disk.has_volatile_cache();
    let sector = |number| Sector::new(number).unwrap_or_default();

    cx.send(DataPacket::Sizes(Sizes {
        disk: sector(disk),
        user_limit: sector(known.limit()),
        current: sector(current),
        max_request: PACKET_BYTES_MAX as u32,
        queue_order: 0,
        flags: SizesFlags::NONE
            .with(SizesFlags::NO_RESYNC, announced.map_or(known.is_growth_clean(), |growth| growth.is_clean))
            .with(SizesFlags::GROWN, announced.is_some())
            .with(SizesFlags::COORDINATES_GROWTH, cx.peer().data_sizes)
            .with(SizesFlags::GROWTH_FOLLOWED, answer == Some(GrowthAnswer::Followed))
            .with(SizesFlags::GROWTH_FAILED, answer == Some(GrowthAnswer::Failed))
            .with(SizesFlags::NO_VOLATILE_CACHE, lacks_cache && cx.peer().data_sizes)
            .with(SizesFlags::ANY_SECTOR_SIZE, cx.peer().data_sizes),
        limits: QueueLimits {
            physical_block: cx.geometry().physical_block_bytes,
            logical_block: cx.size.sector_bytes(),
            io_min: cx.size.sector_bytes(),
            discard: cx.disk.supports_discards(),
            ..QueueLimits::default()
        },
    }));
}

/// Handles the peer's sizes.
pub fn received(cx: &mut Context<'_>, sizes: &Sizes) {
    if let Err(error) = cx.size.sector.peer_reported(sizes) {
        return cx.disconnect(DisconnectReason::PeerDiskTooSmall(error.to_string()));
    }

    let in_handshake = cx.state().connection < Conn::Connected;
    let peer_device = if cx.peer().data_sizes { sizes.current.get() } else { 0 };
    let has_data = has_consistent_data(cx);
    let has_new_limit = cx.size.known.peer_reported(sizes, peer_device, in_handshake, has_data);
    let known = cx.size.known;

    if has_new_limit {
        cx.config.size_sectors = known.limit();
        cx.notify(VolumeEvent::Limited { sectors: known.limit() });
    }

    // A diskless node takes the size of the peer's device.
    let current = Some(sizes.current.get()).filter(|current| *current > 0 && !cx.disk.is_attached());
    let Some(sectors) = current.or_else(|| known.common_size()) else { return };
    let shrinks = sectors < known.device();
    let would_lose_data = cx.state().disk >= DiskState::Outdated && cx.disk.has_agreed_size();
    // A resync or verify has requests in flight anywhere on the device.
    let is_in_use = cx.state().connection > Conn::Connected && cx.has_disk();

    if shrinks && (would_lose_data || is_in_use) {
        return cx.disconnect(DisconnectReason::PeerDiskTooSmall(format!(
            "The peer's disk size is too small! It has {} sectors, but the device has {}",
            known.peer(),
            known.device()
        )));
    }
    if cx.is_dry_run() {
        return;
    }

    if shrinks || sectors != known.device() && !cx.disk.has_agreed_size() {
        // A disk without consistent data loses nothing.
        set_size(cx, sectors);
    } else if in_handshake && peer_device > 0 && peer_device != known.device() && has_data {
        follow_uneven_growth(cx, peer_device);
    }

    cx.size.known.queue_peer_update();
}

/// Handles the case in which only one node has grown.
fn follow_uneven_growth(cx: &mut Context<'_>, peer_device: u64) {
    let device = cx.size.sectors();
    let capacity = cx.size.known.local_size();

    if peer_device > capacity {
        return cx.disconnect(DisconnectReason::PeerDiskTooSmall(format!(
            "the local disk is too small: it holds {capacity} sectors, but the peer's device has {peer_device}"
        )));
    }

    let grown = if peer_device > device { GrownNode::Peer } else { GrownNode::This };
    if grown == GrownNode::Peer {
        set_size(cx, peer_device);
        cx.notify(VolumeEvent::Grew { sectors: peer_device });
    }

    cx.disk.marks.set(blocks(&(device.min(peer_device)..device.max(peer_device))));
    cx.size.known.record_uneven_growth(grown);
}

fn set_size(cx: &mut Context<'_>, sectors: u64) {
    cx.size.known.set_device(sectors);

    if let Some(bitmap) = cx.disk.bitmap() {
        bitmap.resize(sectors.div_ceil(BLOCK_SECTORS));
        bitmap.start_bit_count();
    }
}

/// Reports growth of the local disk since the handshake, and grows the device. Returns whether there was progress.
pub fn advance(cx: &mut Context<'_>, owes_resync_confirmation: bool) -> bool {
    // An answer that offers no new space changes nothing, so it need not wait for a resync.
    let known = &cx.size.known;
    if known.owes_answer() && !known.has_unreported_growth() && cx.state().connection >= Conn::Connected {
        send(cx);
    }

    // The new space is copied from the primary, so wait until a pending repromotion has finished.
    if cx.state().connection != Conn::Connected || cx.facts().is_repromoting {
        return false;
    }

    // Growth starts another resync, during which an unconfirmed target could read neither disk.
    let has_peer_update = cx.size.known.take_peer_update();
    let is_resync_ending = cx.has_unconfirmed_data() || cx.has_data() && owes_resync_confirmation;
    if is_resync_ending && !has_peer_update {
        return false;
    }

    if has_peer_update && cx.size.known.is_peer_disk_larger() {
        cx.notify(VolumeEvent::PeerGrew);
    }

    let has_grown = cx.size.known.has_unreported_growth();
    if has_grown {
        send(cx);
    }

    let growth = due_growth(cx, has_grown || has_peer_update, is_resync_ending);
    if let Some(growth) = growth {
        grow(cx, growth);
    }
    has_grown || growth.is_some()
}

/// The growth to apply now. `has_news` says whether either node has just reported its sizes.
fn due_growth(cx: &mut Context<'_>, has_news: bool, is_resync_ending: bool) -> Option<Growth> {
    let state = cx.state();

    // A diskless node does not grow here, because it adopts the peer's device size.
    if !cx.disk.is_attached() {
        return None;
    }
    if !cx.size.known.peer_coordinates() {
        return cx.size.known.possible_growth().filter(|_| has_news);
    }
    if !cx.resolves_conflicts() {
        return cx.size.known.take_announced_growth();
    }

    // The peer must be able to follow at once, so it must not be about to start or to finish a resync.
    let is_peer_ready = !is_resync_ending && state.disk.min(state.peer_disk) >= DiskState::Inconsistent;
    cx.size.known.possible_growth().filter(|_| is_peer_ready && !cx.is_in_transition())
}

fn grow(cx: &mut Context<'_>, growth: Growth) {
    let state = cx.state();
    let before = cx.size.known;
    let sectors = growth.sectors;
    if sectors > before.capacity() {
        return cx.protocol_error(format!(
            "the peer's device has grown to {sectors} sectors, which the disk cannot hold"
        ));
    }

    set_size(cx, sectors);
    if !growth.is_clean {
        cx.disk.mark_added_blocks(blocks(&(before.device()..sectors)));
    }

    superblock::update(cx);
    if before.peer_coordinates() && cx.resolves_conflicts() {
        report(cx, Some(growth));
    }

    cx.notify(VolumeEvent::Grew { sectors });

    // A disk that is attached later receives the new blocks together with all other blocks that it missed.
    if growth.is_clean || state.disk.min(state.peer_disk) < DiskState::Inconsistent {
        return;
    }

    let is_source =
        if state.role == state.peer { cx.resolves_conflicts() } else { state.role == Role::Primary };
    let connection = if is_source { Conn::StartingSyncS } else { Conn::StartingSyncT };

    cx.emit(ResyncStep::Prepare);
    cx.change_state(ReplicaState { connection, ..state });
}

/// Applies an administrator's resize, with the configured limit. The peer is notified once no resync is running.
pub fn resize(cx: &mut Context<'_>, data_sectors: u64, assume_clean: bool) {
    let limit = cx.config.size_sectors;

    cx.size.known.extend_capacity(data_sectors);
    cx.size.known.resize(limit, assume_clean);
}

/// Tells the peer what the check of the local disk has found.
pub fn follow_resize(cx: &mut Context<'_>, data_sectors: Option<u64>) {
    let known = &mut cx.size.known;

    known.extend_capacity(data_sectors.unwrap_or(0));
    known.queue_answer(data_sectors.map_or(GrowthAnswer::Failed, |_| GrowthAnswer::Followed));
}

pub fn progress(shared: &SharedState) -> ResizeProgress {
    let known = &shared.size.known;
    let state = shared.state();
    let has_common_space = known.possible_growth().is_some();

    match known.peer_answer() {
        _ if !known.can_grow() => ResizeProgress::Finished,
        _ if state.connection < Conn::Connected => ResizeProgress::Disconnected,
        _ if state.peer_disk < DiskState::Inconsistent => ResizeProgress::Finished,
        Some(GrowthAnswer::Failed) => ResizeProgress::PeerFailed,
        Some(GrowthAnswer::Followed) if !has_common_space => ResizeProgress::Finished,
        _ if state.connection > Conn::Connected && (has_common_space || known.has_unreported_growth()) => {
            ResizeProgress::Resyncing
        }
        _ if known.peer_coordinates() => ResizeProgress::AwaitingPeer,
        _ => ResizeProgress::AwaitingSilentPeer,
    }
}

/// Grows into the local disk's new space without the peer, which follows when it reconnects.
pub fn grow_without_peer(cx: &mut Context<'_>) {
    let device = cx.size.sectors();
    let sectors = cx.size.known.local_size();
    if cx.state().connection >= Conn::Connected || !has_consistent_data(cx) || sectors <= device {
        return;
    }

    set_size(cx, sectors);
    cx.disk.marks.set(blocks(&(device..sectors)));
    superblock::update(cx);
    cx.notify(VolumeEvent::Grew { sectors });
}
