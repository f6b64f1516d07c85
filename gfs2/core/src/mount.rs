//! A file system that is mounted.

use std::sync::Arc;

use gfs2_journal::{Files, Journal, Replayed, System, Trouble, bring_in};
use gfs2_ondisk::log::{self, LogHeader};
use gfs2_ondisk::{Disk, Owner, StatfsChange, text};

use crate::accounts::{Accounts, Quotas};
use crate::change::{Change, Put};
use crate::glock::{Glock, Map, Mode, Right};
use crate::groups::Groups;
use crate::log::Log;
use crate::stop::{Refused, Step};
use crate::store::Store;
use crate::view::{Look, Time, View};

/// Blocks that are kept in memory at least.
const CACHED_MIN: usize = 64;

/// How it is mounted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// The journal that this node has.
    pub jid: usize,
    /// Nobody else has the file system mounted: all journals are replayed.
    pub is_first: bool,
    /// Other nodes may have it mounted: blocks are used under glocks.
    pub is_shared: bool,
    /// Nothing changes.
    pub is_read_only: bool,
    /// What quotas do.
    pub quotas: Quotas,
    /// Bytes of metadata that are kept in memory, beside those that the journal still needs.
    pub cached_bytes: usize,
}

impl Default for Options {
    fn default() -> Self {
        let quotas = Quotas::default();
        Options {
            jid: 0,
            is_first: true,
            is_shared: false,
            is_read_only: false,
            quotas,
            cached_bytes: 64 << 20,
        }
    }
}

/// Why it cannot be mounted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unmountable {
    /// The disk, or what is on it.
    #[error(transparent)]
    Trouble(#[from] Trouble),
    /// There are fewer journals.
    #[error(
        "there is no journal {jid}: the file system has {journals}, one for each node; gfs2_jadd adds more"
    )]
    NoJournal {
        /// The one that was wanted.
        jid: usize,
        /// How many there are.
        journals: usize,
    },
    /// Somebody checks it, or did not come to an end with that.
    #[error("the lock protocol is {0}: a check is under way, or was cut off; run fsck.gfs2 to its end")]
    Checked(String),
}

/// Journals that had something to replay, by their numbers, with what that was.
pub type Replays = Vec<(usize, Replayed)>;

/// See the module.
#[derive(Debug)]
pub struct FileSystem {
    pub(crate) system: System,
    pub(crate) options: Options,
    pub(crate) store: Store,
    pub(crate) groups: Groups,
    pub(crate) log: Log,
    pub(crate) accounts: Accounts,
    pub(crate) rights: Map<Glock, Right>,
    /// Files by their dinodes, and up to where their blocks behind the end are known to have zeroes.
    pub(crate) zeroed: Map<u64, u64>,
    /// An owner that has gone beyond the level of its warning; and whether it would have gone beyond its limit.
    pub(crate) beyond: Option<(Owner, bool)>,
    is_withdrawn: bool,
    is_frozen: bool,
}

impl FileSystem {
    /// Finds the file system on `disk` and takes a journal.
    pub fn open(
        disk: &mut dyn Disk,
        options: Options,
        now: Time,
    ) -> Result<(FileSystem, Replays), Unmountable> {
        let before = FileSystem::find(disk)?;
        let journals = before.journals.len();
        if options.jid >= journals {
            return Err(Unmountable::NoJournal { jid: options.jid, journals });
        }
        let mut replayed = Vec::new();
        for (jid, inum) in before.journals.iter().enumerate() {
            if options.is_first || jid == options.jid {
                let journal = Journal::open(disk, before.geometry, inum.addr)?;
                let done = bring_in(disk, &before, &journal, (now.0, now.1))?;
                replayed.extend(done.map(|done| (jid, done)));
            }
        }
        Ok((FileSystem::take(disk, options)?, replayed))
    }

    /// Finds a file system that may be mounted, as far as that is possible before its journals are replayed.
    pub fn find(disk: &mut dyn Disk) -> Result<System, Unmountable> {
        let (superblock, _, _) = System::superblock(disk)?;
        let protocol = text(&superblock.lock_protocol);
        if protocol.starts_with("fsck_") {
            return Err(Unmountable::Checked(protocol));
        }
        Ok(System::find_for_replay(disk)?)
    }

    /// Goes on with a journal that has nothing to replay.
    pub fn take(disk: &mut dyn Disk, options: Options) -> Result<FileSystem, Unmountable> {
        let system = System::find(disk)?;
        if options.jid >= system.journals.len() {
            return Err(Unmountable::NoJournal { jid: options.jid, journals: system.journals.len() });
        }
        let geometry = system.geometry;
        let journal = Journal::open(disk, geometry, system.journals[options.jid].addr)?;
        let last = journal.head(disk, geometry)?;
        let node = system.nodes[options.jid];
        let mut files = Files { disk, geometry };
        let (_, statfs) = files.dinode(node.statfs_change.addr)?;
        let (dinode, block) = files.dinode(node.quota_change.addr)?;
        let mut changes = Vec::new();
        for at in files.blocks(&dinode, &block, geometry.bytes())? {
            changes.push((at, files.block(at).map_err(Trouble::from)?));
        }
        let accounts = Accounts::new(geometry, (node.statfs_change.addr, Arc::from(statfs)), &changes);
        Ok(FileSystem {
            log: Log::new(journal, last),
            accounts,
            options,
            ..FileSystem::watch(system, options)
        })
    }

    /// For who only reads, and has no journal.
    pub fn watch(system: System, options: Options) -> FileSystem {
        let geometry = system.geometry;
        let last = LogHeader { flags: log::CLEAN, ..LogHeader::default() };
        let cached = (options.cached_bytes / geometry.block_bytes).max(CACHED_MIN);
        FileSystem {
            store: Store::new(system.blocks, cached, options.is_shared),
            groups: Groups::new(&system.groups, options.jid, system.journals.len()),
            log: Log::new(Journal { addr: 0, blocks: Vec::new() }, last),
            accounts: Accounts::new(geometry, (0, vec![0; geometry.block_bytes].into()), &[]),
            options: Options { is_read_only: true, ..options },
            system,
            rights: Map::default(),
            zeroed: Map::default(),
            beyond: None,
            is_withdrawn: false,
            is_frozen: false,
        }
    }

    /// What quotas do from now on.
    pub fn set_quotas(&mut self, quotas: Quotas) {
        self.options.quotas = quotas;
    }

    /// The glock of the quota file.
    pub fn quota_glock(&self) -> Glock {
        Glock::Inode(self.system.quota.addr)
    }

    /// Whether owners that had no limit allocate blocks without reading the quota file.
    pub fn is_quota_file_overdue(&self) -> bool {
        self.accounts.is_quota_file_overdue
    }

    /// Sets [`FileSystem::is_quota_file_overdue`].
    pub fn set_quota_file_overdue(&mut self, is_overdue: bool) {
        self.accounts.is_quota_file_overdue = is_overdue;
    }

    /// Whether this node has changes of the totals, and of quotas, that others do not know.
    pub fn has_sums(&self) -> (bool, bool) {
        (self.accounts.local() != StatfsChange::default(), self.accounts.has_quotas())
    }

    /// What is known of the file system as a whole.
    pub fn system(&self) -> &System {
        &self.system
    }

    /// How it is mounted.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Runs an operation that changes nothing.
    pub fn look<T>(&self, operation: impl FnOnce(&dyn View) -> Step<T>) -> Step<T> {
        if self.is_withdrawn {
            return Err(Refused::Withdrawn.into());
        }
        operation(&Look(self))
    }

    /// Runs an operation that changes something, as a whole or not at all; also what content goes to the disk now.
    pub fn change<T>(
        &mut self,
        now: Time,
        operation: impl FnOnce(&mut Change<'_>) -> Step<T>,
    ) -> Step<(T, Vec<Put>)> {
        if self.is_withdrawn {
            return Err(Refused::Withdrawn.into());
        }
        if self.options.is_read_only {
            return Err(Refused::ReadOnly.into());
        }
        if self.is_frozen {
            return Err(Refused::Frozen.into());
        }
        self.require(Glock::Freeze, Mode::Shared, Mode::Shared)?;
        let mut change = Change::new(self, now);
        let value = operation(&mut change)?;
        Ok((value, change.finish()?))
    }

    /// Forgets metadata beyond [`Options::cached_bytes`]. Between operations: one that missed blocks needs all of them at once.
    pub fn tidy(&mut self) {
        self.store.tidy();
    }

    /// A block that an operation missed is about to be read. False: it is being read already.
    pub fn expect(&mut self, owner: Glock, at: u64) -> bool {
        self.store.expect(owner, at)
    }

    /// Whether it still is.
    pub fn is_expected(&self, at: u64) -> bool {
        self.store.is_expected(at)
    }

    /// Takes it, unless it has changed meanwhile; none: it could not be read.
    pub fn load(&mut self, at: u64, bytes: Option<Arc<[u8]>>) {
        self.store.load(at, bytes);
    }

    /// Blocks in memory.
    pub fn cached(&self) -> usize {
        self.store.cached()
    }

    /// Looks at full groups again before it says that there is no room: other nodes may have freed blocks.
    pub fn doubt_full_groups(&mut self) {
        self.groups.doubt();
    }

    /// A node may have gone in the middle of a write.
    pub fn doubt_zeroes(&mut self) {
        self.zeroed.clear();
    }

    /// An owner that an operation has found beyond the level of its warning; and whether beyond its limit, too.
    pub fn take_beyond(&mut self) -> Option<(Owner, bool)> {
        self.beyond.take()
    }

    /// Gives up the file system on this node: nothing more is read or written, until it is mounted anew.
    pub fn withdraw(&mut self) {
        self.is_withdrawn = true;
    }

    /// Refuses changes, or takes them again. A disk is a copy to mount once all is in its place, and the journal says so.
    pub fn freeze(&mut self, is_frozen: bool) {
        self.is_frozen = is_frozen;
    }
}
