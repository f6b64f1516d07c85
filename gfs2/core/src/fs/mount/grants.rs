//! The glocks that have been granted to a mount, and the blocks that they protect.

use std::cell::Cell;

use super::FileSystem;
use crate::fs::error::{OpError, OpResult};
use crate::fs::glock::{Glock, GlockMode};

/// What operations may do under a glock.
#[derive(Clone, Debug, Default)]
pub(crate) struct GlockGrant {
    /// `None` while the glock is being released.
    mode: Option<GlockMode>,
    /// Changes whenever the glock's inode may have been freed.
    era: u64,
    /// The last commit that contains changes made under the glock.
    dirtied: u64,
    uses: Cell<u32>,
}

impl FileSystem {
    /// The mode in which operations may use a glock. Always exclusive if the file system is not shared.
    pub fn granted_mode(&self, glock: Glock) -> Option<GlockMode> {
        if !self.options.is_shared {
            return Some(GlockMode::Exclusive);
        }

        let grant = self.grants.get(&glock)?;
        grant.uses.set(grant.uses.get().wrapping_add(1));
        grant.mode
    }

    /// Takes the list of glocks that upcoming new inodes will need.
    pub fn take_prefetch_glocks(&mut self) -> Vec<Glock> {
        self.groups.glocks_to_prefetch.drain(..).map(Glock::Inode).collect()
    }

    /// A counter that changes whenever an operation asks for the glock.
    pub fn uses(&self, glock: Glock) -> u32 {
        self.grants.get(&glock).map_or(0, |grant| grant.uses.get())
    }

    /// Checks that the glock is held in at least mode `needed`. If it is not, stops the operation with a request for mode `wanted`.
    pub(crate) fn require(&self, glock: Glock, needed: GlockMode, wanted: GlockMode) -> OpResult<()> {
        if self.granted_mode(glock) >= Some(needed) { Ok(()) } else { Err(OpError::Lock(glock, wanted)) }
    }

    /// Lets operations use a glock. `era` must change if the glock's inode may have been freed since the previous grant.
    pub fn grant(&mut self, glock: Glock, mode: GlockMode, era: u64) {
        let grant = self.grants.entry(glock).or_default();
        grant.mode = Some(mode);
        grant.era = era;

        if let Glock::Group(at) = glock {
            self.groups.granted(at);
        }
    }

    /// The `era` last passed to [`FileSystem::grant`].
    pub fn era(&self, glock: Glock) -> u64 {
        self.grants.get(&glock).map_or(0, |grant| grant.era)
    }

    /// Limits operations to `mode`. The glock may be demoted only after [`FileSystem::last_checkpointed`] has reached
    /// [`FileSystem::dirtied`], because at most one journal may hold a copy of a block that still needs replay.
    pub fn restrict(&mut self, glock: Glock, mode: Option<GlockMode>) {
        self.grants.entry(glock).and_modify(|grant| grant.mode = mode);
        if let Glock::Group(at) = glock {
            self.groups.mark_contended(at);
        }
    }

    /// The last commit that contains changes made under a glock.
    pub fn dirtied(&self, glock: Glock) -> u64 {
        self.grants.get(&glock).map_or(0, |grant| grant.dirtied)
    }

    /// Forgets a glock and drops its cached blocks, because other nodes may now change them.
    pub fn release_glock(&mut self, glock: Glock) {
        self.grants.remove(&glock);
        self.cache.invalidate(glock);
    }

    pub(crate) fn dirty(&mut self, glock: Glock, commit: u64) {
        self.grants.entry(glock).and_modify(|grant| grant.dirtied = commit);
    }
}
