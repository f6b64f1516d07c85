//! Repeats the kernel's permission check after another node changed a file's mode or owner.
//!
//! `fuse_permission` requests the attributes, but then checks the copy in the kernel's inode. If the kernel has discarded the reply
//! (see `kernel_size.rs`), that copy still has the old mode. The node knows which mode it reported, and checks the next request
//! against the reported mode.

use std::time::Duration;

use base::Mono;
use gfs2_formats::ondisk::Dinode;
use serde::{Deserialize, Serialize};

use crate::fs::UserError;
use crate::node::cache::KernelCache;
use crate::node::caller::{Caller, Capability};
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// How long requests are rechecked after a change of mode or owner. The recheck covers a caller that stalls for up to this long
/// between two requests of one system call.
const RECHECK_PERIOD: Duration = Duration::from_secs(60);
const SET_ID: u32 = 0o6000;

/// The permission bits that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessMask(u32);

#[expect(missing_docs, reason = "the bits of access(2)")]
impl AccessMask {
    pub const READ: AccessMask = AccessMask(4);
    pub const WRITE: AccessMask = AccessMask(2);
    pub const READ_WRITE: AccessMask = AccessMask(6);
    pub const EXECUTE: AccessMask = AccessMask(1);
    /// Adding or removing a directory entry.
    pub const MODIFY_DIRECTORY: AccessMask = AccessMask(3);
}

/// The permissions that the node last reported to the kernel.
#[derive(Debug, Default)]
pub(crate) struct ReportedAccess {
    mode_and_owner: (u32, u32, u32),
    changed: Option<Box<AccessChange>>,
    /// The file had an access ACL when the kernel last requested it.
    pub has_acl: bool,
}

/// A change that the kernel may have missed.
#[derive(Clone, Copy, Debug)]
struct AccessChange {
    inode: Dinode,
    /// When the change was first reported to the kernel.
    reported: Mono,
    /// An earlier mode had a set-ID bit.
    was_set_id: bool,
}

/// A [`ReportedAccess`] as the next daemon receives it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SavedAccess {
    mode_and_owner: (u32, u32, u32),
    has_acl: bool,
}

impl SavedAccess {
    pub fn restore(self) -> ReportedAccess {
        ReportedAccess { mode_and_owner: self.mode_and_owner, changed: None, has_acl: self.has_acl }
    }
}

impl ReportedAccess {
    /// A change that the kernel may have missed is saved as a mode without a file type, so that the next report counts as that change.
    pub fn save(&self) -> SavedAccess {
        let missed = |changed: &AccessChange| (if changed.was_set_id { SET_ID } else { 0 }, 0, 0);
        SavedAccess {
            mode_and_owner: self.changed.as_deref().map_or(self.mode_and_owner, missed),
            has_acl: self.has_acl,
        }
    }

    /// Records attributes that the kernel is certain to apply.
    pub fn set(&mut self, inode: &Dinode) {
        self.mode_and_owner = (inode.mode, inode.uid, inode.gid);
        if let Some(changed) = &mut self.changed {
            changed.inode = *inode;
        }
    }

    /// Records attributes that the kernel may discard.
    fn report(&mut self, inode: &Dinode, now: Mono) {
        if self.mode_and_owner != (inode.mode, inode.uid, inode.gid) {
            let was_set_id = self.mode_and_owner.0 & SET_ID != 0 && !inode.is_directory()
                || self.changed.as_ref().is_some_and(|earlier| earlier.was_set_id);
            self.changed = Some(Box::new(AccessChange { inode: *inode, reported: now, was_set_id }));
            self.set(inode);
        }
    }
}

fn is_permitted(inode: &Dinode, has_acl: bool, caller: &dyn Caller, AccessMask(wanted): AccessMask) -> bool {
    let grants = |shift: u32| inode.mode >> shift & wanted == wanted;
    let by_mode = match (grants(3), grants(0)) {
        _ if caller.uid() == inode.uid => grants(6),
        // The kernel has evaluated the current ACL. The group bits are its mask.
        (group, others) if has_acl || group == others => group || others,
        (group, _) => caller.is_member(inode.gid) == group,
    };

    let only_reads =
        wanted & AccessMask::WRITE.0 == 0 && (inode.is_directory() || wanted == AccessMask::READ.0);
    by_mode
        || caller.is_capable(Capability::DacOverride, inode)
        || only_reads && caller.is_capable(Capability::DacReadSearch, inode)
}

impl KernelCache {
    /// Records attributes that are about to be sent in a reply which the kernel may discard.
    pub(crate) fn report(&self, inode: &Dinode) {
        if self.mount.is_shared() {
            self.update_referenced(FileId::of(inode.inum), |state| {
                state.size.report(inode.size);
                state.access.report(inode, self.mount.host.now());
            });
        }
    }

    /// Refuses a request that the kernel may have permitted because of an outdated mode or owner.
    pub fn recheck_access(
        &self,
        file: FileId,
        caller: &dyn Caller,
        wanted: AccessMask,
    ) -> Result<(), NodeError> {
        if caller.uid() == 0 || !is_enforced(SafetyRule::RecheckAccess) {
            return Ok(());
        }

        let now = self.mount.host.now();
        let changed = self.update_referenced(file, |state| {
            state.access.changed.take_if(|changed| now.since(changed.reported) > RECHECK_PERIOD);
            state.access.changed.as_deref().map(|changed| (*changed, state.access.has_acl))
        });

        let Some((changed, has_acl)) = changed.flatten() else { return Ok(()) };

        // The kernel takes a set-ID program's privileges from the cached mode and owner. These may be outdated for as long as
        // invalidations keep overtaking replies.
        let may_run_as_old_owner = changed.was_set_id
            && wanted == AccessMask::EXECUTE
            && self.glocks.is_contended(file.glock(), now)
            && self.glocks.peek(file.glock(), |entry| entry.migrations.1 >= changed.reported);
        if may_run_as_old_owner || !is_permitted(&changed.inode, has_acl, caller, wanted) {
            return Err(UserError::AccessDenied.into());
        }

        Ok(())
    }
}
