//! How large the device is: as large as the smaller disk, or as much of it as an admin wants. It grows once both disks have, and both
//! nodes are connected; what is new is copied then, unless it is known to be equal. It never gets smaller, unless nobody has data.
//!
//! Where only one of both grew before the connection was lost, the other one follows when they meet again, and the resync that follows
//! copies what is new.

use replicator_wire::packet::{QueueLimits, Sizes, SizesFlags};
use replicator_wire::{ConnectionState as Conn, DataPacket, DiskState, Role, Sector, State};

use super::{BLOCK_SECTORS, Env, Volume};
use crate::api::{Attachment, Event, HangUp, Output};
use crate::decide::Direction;
use crate::generation::Rulebook;

/// Sectors; 0: no disk, or nothing heard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Known {
    /// What this disk has room for.
    capacity: u64,
    /// The most that is used of both, as an admin of either node said; 0: all.
    limit: u64,
    /// What the peer's disk has room for.
    peer: u64,
    device: u64,
    /// What devices with data have, here or there: no limit goes below.
    data: u64,
    /// What the peer was told of this disk, and of the limit.
    told: (u64, u64),
    /// What is new counts as equal on both sides.
    is_clean: bool,
    /// The peer said something that counts once both are connected and quiet.
    is_news: bool,
    /// One node had grown without the other one, this one or the peer: what is new is to be copied.
    uneven: Option<Grown>,
}

/// Who grew alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Grown {
    This,
    Peer,
}

impl Known {
    pub fn device(&self) -> u64 {
        self.device
    }

    pub fn lost(&mut self) {
        *self = Known { capacity: self.capacity, limit: self.limit, device: self.device, ..Known::default() };
    }

    /// A disk is there: how many sectors the device has for now.
    pub fn attached(&mut self, attachment: &Attachment, limit: u64) -> u64 {
        (self.capacity, self.limit) = (attachment.data_sectors, limit);
        let agreed = attachment.superblock.size_sectors;
        if self.device == 0 || agreed > 0 {
            self.device = if agreed == 0 { less(self.capacity, limit) } else { agreed.min(self.capacity) };
        }
        self.device
    }

    /// Whose data count where one node had grown alone, and nothing else differs: a primary's, or those of who grew.
    pub fn who_grew(&mut self, own: Role, peer: Role) -> Option<Direction> {
        let grown = self.uneven.take()?;
        let is_source = match (own, peer) {
            (Role::Primary, Role::Secondary) => true,
            (Role::Secondary, Role::Primary) => false,
            _ => grown == Grown::This,
        };
        Some(if is_source { Direction::Source } else { Direction::Target })
    }

    fn within_limit(&self, sectors: u64) -> u64 {
        if self.limit == 0 { sectors } else { sectors.min(self.limit.max(self.data)) }
    }

    /// What this disk has for the device.
    fn own(&self) -> u64 {
        self.within_limit(self.capacity)
    }

    fn both(&self) -> Option<u64> {
        let smaller = [self.capacity, self.peer].into_iter().filter(|n| *n > 0).min();
        smaller.map(|sectors| self.within_limit(sectors))
    }
}

/// The smaller one, where 0 is no limit.
fn less(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}

fn is_plinth(env: &Env<'_, '_>) -> bool {
    env.line.as_ref().is_some_and(|line| line.agreed.policies.rules != Rulebook::Drbd)
}

impl Volume {
    /// Whether both nodes agreed on a size before.
    fn has_size(&self) -> bool {
        self.disk.as_ref().is_some_and(|d| d.superblock.size_sectors > 0)
    }

    fn has_whole_data(&self) -> bool {
        (DiskState::Outdated..=DiskState::UpToDate).contains(&self.own_disk())
    }

    pub(super) fn say_sizes(&mut self, env: &mut Env<'_, '_>) {
        let (has_data, is_new) = (self.has_whole_data(), !self.has_size());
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
            current: sector(if has_data || !is_plinth(env) { known.device } else { 0 }),
            max_request: 1 << 20,
            queue_order: 0,
            flags: SizesFlags::NONE
                .with(SizesFlags::NO_RESYNC, known.is_clean)
                .with(SizesFlags::ANY_SECTOR_SIZE, is_plinth(env)),
            limits,
        };
        self.send(env, DataPacket::Sizes(sizes));
    }

    /// What this disk has grown by since both met. Whether there was something to say.
    pub(super) fn advance_size(&mut self, env: &mut Env<'_, '_>) -> bool {
        // What is new comes from the primary, which is none while it asks its peer whether it may be that again.
        if self.state.connection != Conn::Connected || self.is_returning() {
            return false;
        }
        let is_news = std::mem::take(&mut self.met.sizes.is_news);
        let known = self.met.sizes;
        if is_news && known.peer > known.capacity && known.capacity > 0 {
            self.tell(env, Event::PeerGrew);
        }
        let has_more = known.told != (known.own(), known.limit) && known.own() > known.device;
        if has_more {
            self.say_sizes(env);
        }
        if has_more || is_news {
            self.grow(env);
        }
        has_more
    }

    pub fn take_sizes(&mut self, env: &mut Env<'_, '_>, sizes: &Sizes) {
        if let Err(why) = self.take_sector_size(sizes) {
            return env.out.push_back(Output::HangUp(HangUp::TooSmall(why)));
        }
        let meets = self.state.connection < Conn::Connected;
        let peer_device = if is_plinth(env) { sizes.current.get() } else { 0 };
        let has_data = self.has_whole_data();
        let known = &mut self.met.sizes;
        // One that has not grown yet says no more than it has, and follows whoever has data.
        let follows = meets && has_data && peer_device > 0 && peer_device < known.device;
        known.peer = if follows { known.device } else { sizes.disk.get() };
        known.data = known.data.max(peer_device);
        known.is_clean |= sizes.flags.has(SizesFlags::NO_RESYNC);
        // While both are connected, the last word counts; at first, the smaller one.
        let (limit, said) = (known.limit, sizes.user.get());
        known.limit = if meets { less(limit, said) } else { said };
        let known = *known;
        if known.limit != limit {
            self.config.size_sectors = known.limit;
            self.tell(env, Event::Limited { sectors: known.limit });
        }
        // Without a disk, the device is what the peer's is.
        let current = Some(sizes.current.get()).filter(|current| *current > 0 && self.disk.is_none());
        let Some(sectors) = current.or_else(|| known.both()) else { return };
        if sectors < known.device && self.state.disk >= DiskState::Outdated && self.has_size() {
            let why = format!(
                "The peer's disk size is too small! It has {} sectors, the device {}",
                known.peer, known.device
            );
            return env.out.push_back(Output::HangUp(HangUp::TooSmall(why)));
        }
        if env.line.as_ref().is_some_and(|line| line.agreed.tentative) {
            return;
        }
        if sectors < known.device || sectors != known.device && !self.has_size() {
            // A disk without whole data loses nothing.
            self.set_size(sectors);
        } else if meets && peer_device > 0 {
            self.follow_growth(env, peer_device);
        }
        self.met.sizes.is_news = true;
        self.advance(env);
    }

    /// Where only one of both grew.
    fn follow_growth(&mut self, env: &mut Env<'_, '_>, peer_device: u64) {
        let (device, has) = (self.met.sizes.device, self.met.sizes.own());
        if peer_device == device || !self.has_whole_data() {
            return;
        }
        if peer_device > has {
            let why =
                format!("This disk has room for {has} sectors, and the peer's device has {peer_device}");
            return env.out.push_back(Output::HangUp(HangUp::TooSmall(why)));
        }
        if peer_device > device {
            self.set_size(peer_device);
            self.tell(env, Event::Grew { sectors: peer_device });
        }
        self.mark(device.min(peer_device) / BLOCK_SECTORS..device.max(peer_device).div_ceil(BLOCK_SECTORS));
        self.met.sizes.uneven = Some(if peer_device > device { Grown::Peer } else { Grown::This });
    }

    fn set_size(&mut self, sectors: u64) {
        self.met.sizes.device = sectors;
        if let Some(disk) = &mut self.disk {
            disk.metadata.bitmap().resize(sectors.div_ceil(BLOCK_SECTORS));
            disk.metadata.bitmap().count_all();
        }
    }

    /// Both disks have more than the device. Who has none follows the peer's device, not its disk.
    fn grow(&mut self, env: &mut Env<'_, '_>) {
        if self.disk.is_none() {
            return;
        }
        let known = self.met.sizes;
        let Some(sectors) = known.both().filter(|sectors| *sectors > known.device && known.peer > 0) else {
            return;
        };
        self.set_size(sectors);
        self.save(env, |_| ());
        self.tell(env, Event::Grew { sectors });
        if known.is_clean {
            return;
        }
        self.mark(known.device / BLOCK_SECTORS..sectors.div_ceil(BLOCK_SECTORS));
        if self.state.disk.min(self.state.peer_disk) < DiskState::Inconsistent {
            // A disk that is still coming gets these blocks with all others that it missed.
            return;
        }
        let decides = env.line.as_ref().is_some_and(|line| line.agreed.decides);
        let is_source =
            if self.state.role == self.state.peer { decides } else { self.state.role == Role::Primary };
        let connection = if is_source { Conn::StartingSyncS } else { Conn::StartingSyncT };
        self.bitmaps.restart();
        self.change(env, State { connection, ..self.state });
    }

    /// An admin says how much of the disks is used. The peer hears of it once both are quiet.
    pub(super) fn limit_size(&mut self, env: &mut Env<'_, '_>) {
        // The peer looks at its disk again, which may have grown since it was told last.
        (self.met.sizes.limit, self.met.sizes.told) = (self.config.size_sectors, (0, 0));
        self.answer_admin(env, Ok(()));
        self.advance(env);
    }

    /// Uses what this disk has grown by without the peer, which follows once it is back.
    pub(super) fn grow_alone(&mut self, env: &mut Env<'_, '_>) {
        let (device, sectors) = (self.met.sizes.device, self.met.sizes.own());
        if self.state.connection >= Conn::Connected || !self.has_whole_data() || sectors <= device {
            return self.answer_admin(env, Ok(()));
        }
        self.set_size(sectors);
        self.mark(device / BLOCK_SECTORS..sectors.div_ceil(BLOCK_SECTORS));
        self.save(env, |_| ());
        self.tell(env, Event::Grew { sectors });
        self.answer_admin(env, Ok(()));
        self.advance(env);
    }

    /// What is new on this disk and on the peer's is equal, as an admin knows.
    pub(super) fn growth_is_clean(&mut self) {
        self.met.sizes.is_clean = true;
    }
}
