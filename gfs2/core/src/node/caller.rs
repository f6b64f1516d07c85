//! The process on whose behalf an operation runs.

use gfs2_formats::ondisk::Dinode;

/// Capabilities, with their numbers from capabilities(7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the kernel's names")]
pub enum Capability {
    Chown = 0,
    DacOverride = 1,
    DacReadSearch = 2,
    Fowner = 3,
    Fsetid = 4,
    LinuxImmutable = 9,
}

/// The credentials of the process that requests a change.
pub trait Caller {
    /// The user ID. Root's changes are not checked again, and root is exempt from quota limits.
    fn uid(&self) -> u32;
    /// Whether the caller is a member of a group.
    fn is_member(&self, gid: u32) -> bool;
    /// Whether the caller has a capability over this file.
    fn is_capable(&self, capability: Capability, inode: &Dinode) -> bool;
}

/// The superuser.
#[derive(Clone, Copy, Debug)]
pub struct Root;

impl Caller for Root {
    fn uid(&self) -> u32 {
        0
    }

    fn is_member(&self, _: u32) -> bool {
        true
    }

    fn is_capable(&self, _: Capability, _: &Dinode) -> bool {
        true
    }
}
