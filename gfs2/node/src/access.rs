//! Repeats the kernel's permission check after another node changed a file's mode or owner.
//!
//! `fuse_permission` asks for the attributes and then checks the inode's copy of them. If the kernel has discarded the reply (see
//! `size.rs`), it checks the old mode. The node knows which mode it reported, and checks the request that follows against that.

use std::time::Duration;

use base::Mono;
use gfs2_core::Refused;
use gfs2_ondisk::Dinode;

use crate::known::FileId;
use crate::node::{Error, Node};
use crate::rights::{Caller, Capability};
use crate::rules::{Rule, holds};

/// For how long after a change requests are checked again. It bounds how long a caller may stall between two requests of one call.
const RECHECK_PERIOD: Duration = Duration::from_secs(60);

/// The permission bits that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access(u32);

#[expect(missing_docs, reason = "the bits of access(2)")]
impl Access {
    pub const READ: Access = Access(4);
    pub const WRITE: Access = Access(2);
    pub const READ_WRITE: Access = Access(6);
    pub const EXECUTE: Access = Access(1);
    /// Adding or removing a name in a directory.
    pub const MODIFY_DIRECTORY: Access = Access(3);
}

/// The permissions that the node last reported to the kernel.
#[derive(Debug, Default)]
pub(crate) struct ReportedAccess {
    mode_and_owner: (u32, u32, u32),
    /// After a change that the kernel may have missed: the inode, and when it was first reported.
    changed: Option<Box<(Dinode, Mono)>>,
    /// The kernel's last request for the access ACL found one.
    pub has_acl: bool,
}

impl ReportedAccess {
    /// The kernel applies these attributes for certain.
    pub fn set(&mut self, inode: &Dinode) {
        self.mode_and_owner = (inode.mode, inode.uid, inode.gid);
        if let Some(changed) = &mut self.changed {
            changed.0 = *inode;
        }
    }

    /// The kernel may discard these attributes.
    fn report(&mut self, inode: &Dinode, now: Mono) {
        if self.mode_and_owner != (inode.mode, inode.uid, inode.gid) {
            self.changed = Some(Box::new((*inode, now)));
            self.set(inode);
        }
    }
}

fn is_permitted(inode: &Dinode, has_acl: bool, caller: &dyn Caller, Access(wanted): Access) -> bool {
    let grants = |shift: u32| inode.mode >> shift & wanted == wanted;
    let by_mode = match (grants(3), grants(0)) {
        _ if caller.uid() == inode.uid => grants(6),
        // The kernel has evaluated the current ACL. The group bits are its mask.
        (group, others) if has_acl || group == others => group || others,
        (group, _) => caller.is_member(inode.gid) == group,
    };
    let only_reads = wanted & Access::WRITE.0 == 0 && (inode.is_directory() || wanted == Access::READ.0);
    by_mode
        || caller.is_capable(Capability::DacOverride, inode)
        || only_reads && caller.is_capable(Capability::DacReadSearch, inode)
}

impl Node {
    /// Records attributes that are about to be sent in a reply which the kernel may discard.
    pub(crate) fn report(&self, inode: &Dinode) {
        if self.is_shared() {
            self.known(FileId::of(inode.inum), |known| {
                known.size.report(inode.size);
                known.access.report(inode, self.host.now());
            });
        }
    }

    /// Refuses a request that the kernel may have permitted because of an outdated mode or owner.
    pub fn recheck_access(&self, file: FileId, caller: &dyn Caller, wanted: Access) -> Result<(), Error> {
        if caller.uid() == 0 || !holds(Rule::RecheckAccess) {
            return Ok(());
        }
        let changed = self.known(file, |known| {
            known.access.changed.take_if(|changed| self.host.now().since(changed.1) > RECHECK_PERIOD);
            known.access.changed.as_ref().map(|changed| (changed.0, known.access.has_acl))
        });
        match changed.flatten() {
            Some((inode, has_acl)) if !is_permitted(&inode, has_acl, caller, wanted) => {
                Err(Refused::AccessDenied.into())
            }
            _ => Ok(()),
        }
    }
}
