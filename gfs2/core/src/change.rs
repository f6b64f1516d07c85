//! One step of the file system: seen by its operation alone, and then taken over as a whole or not at all.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use gfs2_ondisk::{Dinode, Flags, HEADER_BYTES, Kind, Owner, StatfsChange};

use crate::accounts::Quotas;
use crate::glock::{Glock, Map, Mode};
use crate::mount::FileSystem;
use crate::stop::{Refused, Step, Stop};
use crate::store::Class;
use crate::view::{Reading, Time, View, owner};

/// What an owner with a limit gets on one node before the other nodes hear of it.
const UNTOLD_BYTES_MAX: u64 = 16 << 20;
/// Files that it is kept of how far they have zeroes behind their ends.
const ZEROED_MAX: usize = 4096;

/// Where content that goes to the disk comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// These bytes of what the user gave.
    Given(Range<usize>),
    /// So many zeroes.
    Zeroes(u64),
    /// These bytes.
    Bytes(Vec<u8>),
    /// So many bytes that nobody needs: they are discarded.
    Nothing(u64),
}

/// Content that goes to the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Put {
    /// The first byte of the disk.
    pub at: u64,
    /// What goes there.
    pub source: Source,
}

/// See the module.
#[derive(Debug)]
pub struct Change<'a> {
    pub(crate) fs: &'a mut FileSystem,
    /// What time it is.
    pub now: Time,
    /// Limits of quotas do not count for who asks.
    pub is_privileged: bool,
    made: Map<u64, (Arc<[u8]>, Class, Glock)>,
    /// The glocks of all that it changes.
    owners: Vec<Glock>,
    pub(crate) freed: BTreeSet<u64>,
    pub(crate) totals: StatfsChange,
    pub(crate) quotas: BTreeMap<Owner, i64>,
    puts: Vec<Put>,
    /// See [`FileSystem::zeroed`].
    pub(crate) zeroed: Option<(u64, u64)>,
}

impl View for Change<'_> {
    fn file_system(&self) -> &FileSystem {
        self.fs
    }

    fn owned(&self, owner: Glock, at: u64, wanted: Mode) -> Step<&Arc<[u8]>> {
        self.fs.require(owner, Mode::Shared, wanted)?;
        match self.made.get(&at) {
            Some((block, ..)) => Ok(block),
            None => self.fs.store.block(owner, at),
        }
    }

    fn wants(&self) -> Mode {
        Mode::Exclusive
    }
}

impl<'a> Change<'a> {
    pub(crate) fn new(fs: &'a mut FileSystem, now: Time) -> Self {
        Change {
            fs,
            now,
            is_privileged: false,
            made: Map::default(),
            owners: Vec::new(),
            freed: BTreeSet::new(),
            totals: StatfsChange::default(),
            quotas: BTreeMap::new(),
            puts: Vec::new(),
            zeroed: None,
        }
    }

    /// Takes it over, if the journal has room for it; what content goes to the disk.
    pub(crate) fn finish(self) -> Step<Vec<Put>> {
        let Change { fs, made, owners, freed, totals, quotas, puts, zeroed, .. } = self;
        let (mut metadata, mut content) = fs.pending_blocks();
        for (at, (_, class, _)) in &made {
            if !fs.store.pending.contains_key(at) {
                *(if *class == Class::Metadata { &mut metadata } else { &mut content }) += 1;
            }
        }
        let revokes = fs.store.revokes.len() + freed.len();
        // Each changed quota is in a block of its own, at worst.
        if !fs.accounts.have_room(&quotas) {
            return Err(Stop::Quotas);
        }
        if !fs.has_room(metadata + quotas.len(), content, revokes) {
            return Err(Stop::Commit);
        }
        fs.accounts.count(totals, quotas);
        if zeroed.is_some() && fs.zeroed.len() >= ZEROED_MAX {
            fs.zeroed.clear();
        }
        fs.zeroed.extend(zeroed);
        let number = fs.log.next();
        for at in freed {
            fs.store.free(at, number);
            fs.groups.hold(at);
        }
        for (at, (bytes, class, owner)) in made {
            if owner == Glock::Group(at) {
                fs.groups.look(at, &bytes);
            }
            fs.store.put(owner, at, bytes, class);
        }
        // Where nothing has changed, there may never be another commit to wait for.
        let newest = fs.newest();
        owners.into_iter().for_each(|owner| fs.dirty(owner, newest));
        Ok(puts)
    }

    /// Whether it has as many blocks as one change should: whatever can go on in another one does.
    pub(crate) fn is_large(&self) -> bool {
        self.made.len() > self.fs.log.len() / 8
    }

    /// Whether it gives blocks to anybody, or takes them.
    pub fn moves_blocks(&self) -> bool {
        self.totals.free != 0 || !self.freed.is_empty()
    }

    /// Whether it has changed that block.
    pub(crate) fn has(&self, at: u64) -> bool {
        self.made.contains_key(&at)
    }

    /// Something of a glock is about to change.
    pub fn own(&mut self, owner: Glock) -> Step<()> {
        if self.fs.options.is_shared && !self.owners.contains(&owner) {
            self.fs.require(owner, Mode::Exclusive, Mode::Exclusive)?;
            self.owners.push(owner);
        }
        Ok(())
    }

    fn edit_owned(&mut self, owner: Glock, at: u64, class: Class) -> Step<&mut [u8]> {
        self.own(owner)?;
        let made = match self.made.entry(at) {
            Entry::Occupied(made) => made.into_mut(),
            Entry::Vacant(place) => place.insert((self.fs.store.copy(owner, at)?, class, owner)),
        };
        Ok(Arc::make_mut(&mut made.0))
    }

    /// A block of an inode, to be changed.
    pub(crate) fn edit(&mut self, inode: u64, at: u64, class: Class) -> Step<&mut [u8]> {
        self.edit_owned(Glock::Inode(inode), at, class)
    }

    /// Metadata, to be changed.
    pub(crate) fn edit_metadata(&mut self, of: u64, at: u64, kind: Kind) -> Step<&mut [u8]> {
        self.metadata(of, at, kind)?;
        self.edit_owned(owner(of, kind), at, Class::Metadata)
    }

    /// A new block of metadata in a place that nobody has.
    pub(crate) fn make(&mut self, of: u64, at: u64, kind: Kind) -> Step<&mut [u8]> {
        let block = std::iter::repeat_n(0, self.geometry().block_bytes).collect();
        self.made.insert(at, (block, Class::Metadata, owner(of, kind)));
        let block = self.edit_owned(owner(of, kind), at, Class::Metadata)?;
        kind.begin(block);
        Ok(block)
    }

    /// A new block of an inode.
    pub(crate) fn make_with(&mut self, inode: u64, at: u64, block: Vec<u8>, class: Class) -> Step<()> {
        self.made.insert(at, (block.into(), class, Glock::Inode(inode)));
        self.own(Glock::Inode(inode))
    }

    /// Writes an inode's fields into its block.
    pub(crate) fn put_inode(&mut self, inode: &Dinode) -> Step<()> {
        inode.write(self.edit(inode.inum.addr, inode.inum.addr, Class::Metadata)?);
        Ok(())
    }

    /// Has content written to the disk.
    pub(crate) fn put(&mut self, at: u64, source: Source) {
        let is_empty = match &source {
            Source::Given(range) => range.is_empty(),
            Source::Zeroes(len) | Source::Nothing(len) => *len == 0,
            Source::Bytes(bytes) => bytes.is_empty(),
        };
        if !is_empty {
            self.puts.push(Put { at, source });
        }
    }

    /// Gives back a block that an inode has.
    pub(crate) fn give_back(&mut self, inode: &mut Dinode, at: u64) -> Step<()> {
        self.own(Glock::Inode(inode.inum.addr))?;
        self.free(at)?;
        self.made.remove(&at);
        inode.blocks = inode.blocks.saturating_sub(1);
        self.charge(inode, -1)
    }

    /// Counts blocks that the inode's owner gets, or gives back.
    pub(crate) fn charge(&mut self, inode: &Dinode, blocks: i64) -> Step<()> {
        let quotas = self.fs.options.quotas;
        if inode.has(Flags::SYSTEM) || quotas == Quotas::Off {
            return Ok(());
        }
        for owner in [Owner::User(inode.uid), Owner::Group(inode.gid)] {
            self.charge_owner(owner, blocks)?;
        }
        Ok(())
    }

    pub(crate) fn charge_owner(&mut self, owner: Owner, blocks: i64) -> Step<()> {
        let is_exempt = self.is_privileged
            || self.fs.accounts.is_quota_file_overdue && self.fs.accounts.unlimited.contains(&owner);
        if blocks > 0 && self.fs.options.quotas == Quotas::On && !is_exempt {
            let quota = crate::quota::of(&Reading(self), owner)?;
            self.fs.accounts.note_limit(owner, quota.limit);
            let here = self.quotas.get(&owner).copied().unwrap_or(0);
            let value = quota.value.saturating_add(here).saturating_add(blocks);
            let is_beyond = |level: u64| level > 0 && value > level.min(i64::MAX as u64) as i64;
            if is_beyond(quota.limit) || is_beyond(quota.warn) {
                self.fs.beyond = Some((owner, is_beyond(quota.limit)));
            }
            if is_beyond(quota.limit) {
                return Err(Refused::Quota.into());
            }
            // Other nodes have to know in time: the nearer the limit is, the less is kept from them.
            let untold = self.fs.accounts.quota(owner);
            if quota.limit > 0 && self.fs.options.is_shared && untold > 0 {
                let left = quota.limit.saturating_sub(value.max(0) as u64);
                let share = left / (2 * self.fs.system.journals.len() as u64);
                if untold as u64 > share.min(UNTOLD_BYTES_MAX / self.geometry().bytes()) {
                    return Err(Stop::Quotas);
                }
            }
        }
        let here = self.quotas.entry(owner).or_default();
        *here = here.saturating_add(blocks);
        Ok(())
    }

    /// Bytes of a block behind its header, to be changed.
    pub(crate) fn edit_headed(&mut self, of: u64, at: u64, kind: Kind) -> Step<&mut [u8]> {
        Ok(&mut self.edit_metadata(of, at, kind)?[HEADER_BYTES..])
    }
}
