//! The state of a mounted file system.

mod grants;
pub(crate) mod journal_log;

use std::sync::Arc;

use gfs2_formats::journal::{
    FileReader, FsReadError, JournalLocation, ReplayStats, SystemFiles, replay_without_statfs,
};
use gfs2_formats::ondisk::log::{self, LogHeader};
use gfs2_formats::ondisk::{Disk, Owner, StatfsChange, text};

use self::grants::GlockGrant;
use self::journal_log::JournalLog;
use crate::fs::accounting::{LocalAccounting, QuotaMode};
use crate::fs::block_cache::BlockCache;
use crate::fs::glock::{Glock, IntMap};
use crate::fs::resource_groups::ResourceGroups;
use crate::fs::timestamp::Timestamp;

/// The minimum size of the cache in blocks.
const CACHED_MIN: usize = 64;

/// Mount options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FsOptions {
    /// The ID of this node's journal.
    pub jid: usize,
    /// No other node has the file system mounted, so all journals are replayed.
    pub is_first: bool,
    /// Other nodes may mount the file system, so blocks are accessed under glocks.
    pub is_shared: bool,
    /// All changes are refused.
    pub is_read_only: bool,
    /// The quota mode.
    pub quotas: QuotaMode,
    /// The size of the metadata cache in bytes, excluding blocks that the journal still needs.
    pub cached_bytes: usize,
}

impl Default for FsOptions {
    fn default() -> Self {
        let quotas = QuotaMode::default();
        FsOptions {
            jid: 0,
            is_first: true,
            is_shared: false,
            is_read_only: false,
            quotas,
            cached_bytes: 64 << 20,
        }
    }
}

/// The reason why a mount failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MountError {
    /// An I/O error, or a problem with the on-disk structures.
    #[error(transparent)]
    Read(#[from] FsReadError),
    /// The requested journal does not exist.
    #[error(
        "journal {jid} does not exist: the file system has {journals}, and each node needs its own; add more with gfs2_jadd"
    )]
    NoJournal {
        /// The requested journal ID.
        jid: usize,
        /// The number of journals.
        journals: usize,
    },
    /// fsck.gfs2 is running or was interrupted.
    #[error(
        "the lock protocol is {0}: a file system check is running or was interrupted; run fsck.gfs2 to completion"
    )]
    Checked(String),
}

/// The IDs of the replayed journals, each with the result of its replay.
pub type Replays = Vec<(usize, ReplayStats)>;

/// A mounted file system: its block cache, allocator, journal, quota changes and glocks.
#[derive(Debug)]
pub struct FileSystem {
    pub(crate) system: SystemFiles,
    pub(crate) options: FsOptions,
    pub(crate) cache: BlockCache,
    pub(crate) groups: ResourceGroups,
    pub(crate) log: JournalLog,
    pub(crate) accounting: LocalAccounting,
    pub(crate) grants: IntMap<Glock, GlockGrant>,
    /// For each file, by dinode block: the offset where the known zeroes end. Any blocks between the end of the file and this offset
    /// are zeroed.
    pub(crate) zeroed: IntMap<u64, u64>,
    /// The last owner that exceeded its warning level or limit. The flag is true if the owner exceeded its limit.
    pub(crate) quota_excess: Option<(Owner, bool)>,
    pub(crate) is_withdrawn: bool,
    pub(crate) is_frozen: bool,
}

impl FileSystem {
    /// Finds the file system on `disk` and takes a journal.
    pub fn open(
        disk: &mut dyn Disk,
        options: FsOptions,
        now: Timestamp,
    ) -> Result<(FileSystem, Replays), MountError> {
        let system = FileSystem::find(disk)?;
        let journals = system.journals.len();
        if options.jid >= journals {
            return Err(MountError::NoJournal { jid: options.jid, journals });
        }

        let mut replayed = Vec::new();
        for (jid, inum) in system.journals.iter().enumerate() {
            if options.is_first || jid == options.jid {
                let journal = JournalLocation::open(disk, system.geometry, inum.addr)?;
                let stats = replay_without_statfs(disk, &system, &journal, (now.0, now.1))?;
                replayed.extend(stats.map(|stats| (jid, stats)));
            }
        }

        Ok((FileSystem::with_clean_journal(disk, options)?, replayed))
    }

    /// Finds the file system and checks that it may be mounted, as far as that is possible before journal replay.
    pub fn find(disk: &mut dyn Disk) -> Result<SystemFiles, MountError> {
        let (superblock, _, _) = SystemFiles::superblock(disk)?;
        let protocol = text(&superblock.lock_protocol);
        if protocol.starts_with("fsck_") {
            return Err(MountError::Checked(protocol));
        }

        Ok(SystemFiles::find_for_replay(disk)?)
    }

    /// Takes over a journal that needs no replay.
    pub fn with_clean_journal(disk: &mut dyn Disk, options: FsOptions) -> Result<FileSystem, MountError> {
        let system = SystemFiles::find(disk)?;
        if options.jid >= system.journals.len() {
            return Err(MountError::NoJournal { jid: options.jid, journals: system.journals.len() });
        }

        let geometry = system.geometry;
        let journal = JournalLocation::open(disk, geometry, system.journals[options.jid].addr)?;
        let last = journal.head(disk, geometry)?;
        let node = system.nodes[options.jid];
        let mut files = FileReader { disk, geometry };
        let (_, statfs) = files.dinode(node.statfs_change.addr)?;

        let (dinode, block) = files.dinode(node.quota_change.addr)?;
        let mut changes = Vec::new();

        for at in files.blocks(&dinode, &block, geometry.bytes())? {
            changes.push((at, files.block(at).map_err(FsReadError::from)?));
        }

        let accounting =
            LocalAccounting::new(geometry, (node.statfs_change.addr, Arc::from(statfs)), &changes);
        Ok(FileSystem {
            log: JournalLog::new(journal, last),
            accounting,
            options,
            ..FileSystem::spectator(system, options)
        })
    }

    /// Opens the file system read-only and without a journal, as a spectator.
    pub fn spectator(system: SystemFiles, options: FsOptions) -> FileSystem {
        let geometry = system.geometry;
        let last = LogHeader { flags: log::CLEAN, ..LogHeader::default() };
        let cached_max = (options.cached_bytes / geometry.block_bytes).max(CACHED_MIN);
        FileSystem {
            cache: BlockCache::new(system.blocks, cached_max, options.is_shared),
            groups: ResourceGroups::new(&system.groups, options.jid, system.journals.len()),
            log: JournalLog::new(JournalLocation { addr: 0, blocks: Vec::new() }, last),
            accounting: LocalAccounting::new(geometry, (0, vec![0; geometry.block_bytes].into()), &[]),
            options: FsOptions { is_read_only: true, ..options },
            system,
            grants: IntMap::default(),
            zeroed: IntMap::default(),
            quota_excess: None,
            is_withdrawn: false,
            is_frozen: false,
        }
    }

    /// Changes the quota mode.
    pub fn set_quotas(&mut self, quotas: QuotaMode) {
        self.options.quotas = quotas;
    }

    /// The glock of the quota file.
    pub fn quota_glock(&self) -> Glock {
        Glock::Inode(self.system.quota.addr)
    }

    /// Whether the wait for the quota file's glock has timed out. If so, owners that had no limit when the quota file was last read
    /// allocate blocks without reading it.
    pub fn is_quota_file_overdue(&self) -> bool {
        self.accounting.is_quota_file_overdue
    }

    /// Sets [`FileSystem::is_quota_file_overdue`].
    pub fn set_quota_file_overdue(&mut self, is_overdue: bool) {
        self.accounting.is_quota_file_overdue = is_overdue;
    }

    /// Returns two flags: whether this node has unmerged statfs changes, and whether it has unmerged quota changes.
    pub fn has_unmerged_changes(&self) -> (bool, bool) {
        (self.accounting.local() != StatfsChange::default(), self.accounting.has_quotas())
    }

    /// The superblock, geometry, resource groups and system files.
    pub fn system(&self) -> &SystemFiles {
        &self.system
    }

    /// The mount options.
    pub fn options(&self) -> &FsOptions {
        &self.options
    }

    /// Shrinks the cache to [`FsOptions::cached_bytes`]. Call it only between operations, because a retried operation needs all of
    /// its missing blocks at once.
    pub fn shrink_cache(&mut self) {
        self.cache.evict();
    }

    /// Records that a missing block is about to be read. Returns false if a read of it is already in flight.
    pub fn expect(&mut self, owner: Glock, at: u64) -> bool {
        self.cache.expect(owner, at)
    }

    /// Whether a read of the block is in flight.
    pub fn is_read_in_flight(&self, at: u64) -> bool {
        self.cache.is_read_in_flight(at)
    }

    /// Caches a block that was read, unless it has changed in the meantime. `None` means that the read failed.
    pub fn load(&mut self, at: u64, bytes: Option<Arc<[u8]>>) {
        self.cache.load(at, bytes);
    }

    /// The number of cached blocks.
    pub fn cached(&self) -> usize {
        self.cache.cached()
    }

    /// Makes the allocator recheck full groups before it reports ENOSPC, because other nodes may have freed blocks.
    pub fn recheck_full_groups(&mut self) {
        self.groups.forget_full_groups();
    }

    /// Forgets which ranges past the end of a file are known to be zeroed, because a node may have failed in the middle of a write.
    pub fn forget_zeroed_ranges(&mut self) {
        self.zeroed.clear();
    }

    /// Returns and clears the last owner that exceeded its warning level or limit. The flag is true if the owner exceeded its
    /// limit.
    pub fn take_quota_excess(&mut self) -> Option<(Owner, bool)> {
        self.quota_excess.take()
    }

    /// Withdraws this node from the file system. Nothing is read or written until it is mounted again.
    pub fn withdraw(&mut self) {
        self.is_withdrawn = true;
    }

    /// Refuses changes, or accepts them again. A copy of the disk is mountable once everything has been checkpointed and the
    /// journal is marked clean.
    pub fn freeze(&mut self, is_frozen: bool) {
        self.is_frozen = is_frozen;
    }
}
