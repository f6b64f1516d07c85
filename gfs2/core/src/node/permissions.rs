//! Permission checks that depend on a file's owner or group. The kernel has checked them against its cached attributes, but
//! another node may have changed those before this node got the glock. The checks are therefore repeated atomically with the
//! change.

use gfs2_formats::ondisk::{Dinode, DinodeFlags};

use crate::fs::file_data::InodeAttributes;
use crate::fs::{FsChange, OpError, OpResult, UserError, file_data, xattr};
use crate::node::caller::{Caller, Capability};

/// What `setattr` changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetattrRequest {
    /// All attributes except the size.
    pub settings: file_data::InodeAttributes,
    /// The new size.
    pub size: Option<u64>,
    /// The request sets a timestamp to an explicit value, rather than to the current time.
    pub has_explicit_times: bool,
    /// The file loses its set-ID bits.
    pub clears_set_id: bool,
}

/// The attribute that holds the capabilities of an executable.
const CAPABILITY_XATTR: &[u8] = b"security.capability";
const SETUID: u32 = 0o4000;
pub(crate) const SETGID: u32 = 0o2000;
const GROUP_EXECUTE: u32 = 0o010;
/// If neither of these bits is set, only the owner may write, whatever an ACL says.
const OTHERS_WRITE: u32 = 0o022;

/// Whether a file with group `gid` may keep its setgid bit when the caller changes its mode.
pub(crate) fn may_keep_setgid(caller: &dyn Caller, gid: u32, inode: &Dinode) -> bool {
    caller.uid() == 0 || caller.is_member(gid) || caller.is_capable(Capability::Fsetid, inode)
}

/// The set-ID bits that a file loses when the caller changes its content or its owner. As in Linux 6.2, setgid remains only if the
/// group may not execute the file, and the caller is in that group or has CAP_FSETID.
pub(crate) fn set_id_bits_to_clear(caller: &dyn Caller, inode: &Dinode) -> u32 {
    if inode.is_directory() {
        return 0;
    }

    // Test the mode first, because looking up the caller's groups is too slow for every write.
    let keeps_setgid = inode.mode & (SETGID | GROUP_EXECUTE) == SETGID
        && (caller.is_member(inode.gid) || caller.is_capable(Capability::Fsetid, inode));
    inode.mode & if keeps_setgid { SETUID } else { SETUID | SETGID }
}

fn require_permitted(is_permitted: bool) -> OpResult<()> {
    if is_permitted { Ok(()) } else { Err(UserError::NotOwner.into()) }
}

/// Removes the capabilities of a modified file and, with `clears_set_id`, its set-ID bits. Returns whether the mode changed.
pub(crate) fn remove_privileges(
    change: &mut FsChange<'_>,
    inode: &Dinode,
    clears_set_id: bool,
    caller: &dyn Caller,
) -> OpResult<bool> {
    let at = inode.inum.addr;
    if inode.attributes != 0 && !inode.is_directory() {
        match xattr::remove(change, at, CAPABILITY_XATTR) {
            Err(OpError::Refused(_)) => {}
            removed => removed?,
        }
    }

    let bits = if clears_set_id { set_id_bits_to_clear(caller, inode) } else { 0 };
    if bits != 0 {
        file_data::set(
            change,
            at,
            &file_data::InodeAttributes { mode: Some(inode.mode & !bits), ..Default::default() },
        )?;
    }

    Ok(bits != 0)
}

/// The checks of one mount.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permissions {
    /// Other nodes can change a file's attributes.
    pub is_shared: bool,
}

impl Permissions {
    fn skips_permission_check(self, caller: &dyn Caller) -> bool {
        caller.uid() == 0 || !self.is_shared
    }

    /// Refuses a caller that lacks the owner's rights.
    pub(crate) fn require_owner(self, caller: &dyn Caller, inode: &Dinode) -> OpResult<()> {
        require_permitted(
            self.skips_permission_check(caller)
                || caller.uid() == inode.uid
                || caller.is_capable(Capability::Fowner, inode),
        )
    }

    /// Refuses new flags that the caller may not set. As on other file systems, even root needs CAP_LINUX_IMMUTABLE to change the
    /// immutable and append-only flags.
    pub(crate) fn check_flags_permitted(
        self,
        caller: &dyn Caller,
        inode: &Dinode,
        flags: u32,
    ) -> OpResult<()> {
        self.require_owner(caller, inode)?;
        let changes_protection =
            (inode.flags ^ flags) & (DinodeFlags::IMMUTABLE | DinodeFlags::APPEND_ONLY) != 0;
        require_permitted(!changes_protection || caller.is_capable(Capability::LinuxImmutable, inode))
    }

    /// Checks `changes` by the rules of chown(2), chmod(2) and utimensat(2), and returns the settings to apply.
    pub(crate) fn check_setattr(
        self,
        caller: &dyn Caller,
        inode: &Dinode,
        changes: &SetattrRequest,
    ) -> OpResult<InodeAttributes> {
        let InodeAttributes { mode, uid, gid, atime, .. } = changes.settings;
        if self.skips_permission_check(caller) {
            return Ok(changes.settings);
        }

        if uid.is_some() || gid.is_some() {
            let keeps_owner = caller.uid() == inode.uid && uid.is_none_or(|uid| uid == inode.uid);
            let is_owner_permitted =
                keeps_owner && gid.is_none_or(|gid| gid == inode.gid || caller.is_member(gid));
            require_permitted(is_owner_permitted || caller.is_capable(Capability::Chown, inode))?;
        }

        let may_touch =
            || inode.mode & OTHERS_WRITE != 0 || caller.is_capable(Capability::DacOverride, inode);
        if mode.is_some()
            || changes.has_explicit_times
            || atime.is_some() && caller.uid() != inode.uid && !may_touch()
        {
            self.require_owner(caller, inode)?;
        }

        let clears_setgid =
            |mode: u32| mode & SETGID != 0 && !may_keep_setgid(caller, gid.unwrap_or(inode.gid), inode);
        Ok(InodeAttributes {
            mode: mode.map(|mode| if clears_setgid(mode) { mode & !SETGID } else { mode }),
            ..changes.settings
        })
    }
}
