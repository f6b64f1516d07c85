//! Keeps a mount across a restart of the node's daemon.
//!
//! ```text
//!   old node:     release_kernel_caches ─▶ flush_for_restart ─▶ hand_over: leaves with a clean journal and no glocks
//!   new node:     resume: mounts, and takes the locks of the kernel's open files again ─▶ resume_with_kernel
//!   other nodes:  meanwhile grant no file lock, free no unlinked file, and finish no change of a file's size
//! ```
//!
//! The kernel caches nothing in between, so only its references and its programs' locks need protection. The other nodes keep no
//! record of those. They hold back whatever could conflict until the restarted node has resumed or is fenced.

use serde::{Deserialize, Serialize};

use super::Node;
use crate::fs::{Glock, GlockMode};
use crate::node::cache::saved::SavedFile;
use crate::node::context::MountState;
use crate::node::directory_locks::SavedDirectory;
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::file_locks::RangeLock;
use crate::node::host::GlockRequest;

/// The number of glocks that are demoted concurrently.
const CONCURRENT_DEMOTIONS_MAX: usize = 4096;

/// What the kernel relies on, as the next daemon needs it. The next release reads this, so a change to it or to one of its parts
/// needs a new version of the host's format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SavedNode {
    /// Directory handles are taken from these numbers.
    last_number: u64,
    files: Vec<SavedFile>,
    locks: Vec<(u64, Vec<RangeLock>)>,
    directories: Vec<SavedDirectory>,
}

impl SavedNode {
    /// The directories whose guard the host must keep.
    pub fn guarded_directories(&self) -> impl Iterator<Item = FileId> {
        self.directories.iter().filter(|saved| saved.is_guarded).map(|saved| FileId(saved.file))
    }

    fn open_files(&self) -> impl Iterator<Item = FileId> {
        self.files.iter().filter(|saved| saved.opens > 0).map(|saved| FileId(saved.file))
    }
}

impl Node {
    /// Makes the kernel drop all that it may cache only under a glock. The host must not be serving requests that refill the caches.
    pub async fn release_kernel_caches(&self) -> Result<(), NodeError> {
        if !self.mount.is_shared() {
            return self.cache.drop_mapped_pages().await;
        }

        let mut glocks: Vec<Glock> =
            self.cache.files_where(|_| true).iter().map(|file| file.glock()).collect();
        glocks.push(Glock::Owners);
        glocks.retain(|glock| self.glocks.peek(*glock, |entry| entry.held.is_some()));

        for batch in glocks.chunks(CONCURRENT_DEMOTIONS_MAX) {
            for glock in batch {
                self.demotion.handle_demote_request(*glock, GlockMode::Exclusive);
            }
            for glock in batch {
                self.demotion.await_demotion(*glock).await?;
            }
        }

        Ok(())
    }

    /// Leaves the journal clean. The node accepts no change afterwards.
    pub async fn flush_for_restart(&self) -> Result<(), NodeError> {
        self.admin.thaw();
        self.flush_for_leaving().await
    }

    /// Leaves the file system after [`Node::flush_for_restart`], and returns what the next node needs. No request may be in flight,
    /// and no guard may be being placed or removed.
    pub fn hand_over(&self) -> Result<SavedNode, NodeError> {
        self.mount.check_mounted()?;

        let saved = SavedNode {
            last_number: self.mount.next_number(),
            files: self.cache.save_references(),
            locks: self.file_locks.local_file_locks(),
            directories: self.directory_locks.save_directories(),
        };

        // Following another node's truncate makes the kernel cache an open file's attributes again.
        for file in saved.open_files() {
            self.mount.host.invalidate_attributes(file);
        }

        self.mount.terminate(MountState::Closed);
        Ok(saved)
    }

    /// Mounts in place of the node that has handed over `saved`. When this returns, the other nodes know what the kernel has open and
    /// locked. They must have waited for this node until then.
    pub async fn resume(&self, saved: &SavedNode) -> Result<(), NodeError> {
        // The references come first, because mounting frees the unlinked files that have none.
        self.mount.skip_numbers(saved.last_number);
        self.cache.restore_references(&saved.files);
        self.mount().await?;
        if !self.mount.is_shared() {
            return Ok(());
        }

        let open_glocks = saved.open_files().map(|file| (Glock::Open(file.0), GlockMode::Shared));
        let unguarded = saved.directories.iter().filter(|saved| !saved.is_guarded);
        let directory_glocks = unguarded.map(|saved| (Glock::Directory(saved.file), GlockMode::Exclusive));
        let glocks: Vec<_> = open_glocks.chain(directory_glocks).collect();

        for (glock, mode) in &glocks {
            if self.glocks.peek(*glock, |entry| entry.held.is_none() && entry.requested.is_none()) {
                self.glocks.request_uncached(*glock, *mode);
            }
        }
        for (glock, mode) in glocks {
            self.glocks.acquire_glock(glock, mode, GlockRequest::Acquire).await?;
        }

        self.growth.watch_files(saved.open_files().collect()).await?;
        self.file_locks.restore_file_locks(&saved.locks).await
    }

    /// Finishes [`Node::resume`] once the host serves the kernel again, and has taken over the guards.
    pub fn resume_with_kernel(&self, saved: &SavedNode) {
        self.directory_locks.restore_directories(&saved.directories);

        for file in saved.open_files().filter(|_| self.mount.is_shared()) {
            self.growth.watch_sizes(file.block());
            self.cache.schedule_size_update(file.block());
        }
    }
}
