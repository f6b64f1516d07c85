//! POSIX ACLs: extended attributes that are kept consistent with an inode's mode, and that new inodes inherit from their directory.

use gfs2_formats::ondisk::{Dinode, InodeType};

use crate::fs::change::FsChange;
use crate::fs::error::{OpError, OpResult, UserError};
use crate::fs::namespace::{self, NewInode};
use crate::fs::view::BlockView;
use crate::fs::xattr::{self, XattrPrecondition};

/// The ACL that controls access to the inode.
pub const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// The ACL that new inodes in a directory inherit.
pub const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

const VERSION: [u8; 4] = 2u32.to_le_bytes();
const ACL_USER_OBJ: u16 = 1;
const ACL_GROUP_OBJ: u16 = 4;
const ACL_MASK: u16 = 0x10;
const ACL_OTHER: u16 = 0x20;

/// The value of an ACL attribute: a version, then eight bytes per entry.
#[derive(Clone)]
struct Acl(Vec<u8>);

impl Acl {
    fn new(value: &[u8]) -> OpResult<Acl> {
        let acl = Acl(value.to_vec());
        let is_valid =
            value.starts_with(&VERSION) && value.len() % 8 == 4 && acl.mode_permission_offsets().is_some();
        if is_valid { Ok(acl) } else { Err(UserError::Invalid.into()) }
    }

    fn of(view: &dyn BlockView, at: u64, name: &[u8]) -> OpResult<Option<Acl>> {
        match xattr::get(view, at, name) {
            Err(OpError::Refused(UserError::NoAttribute)) => Ok(None),
            value => Acl::new(&value?).map(Some),
        }
    }

    /// The offsets of the permissions that the mode mirrors: owner, group class and others.
    fn mode_permission_offsets(&self) -> Option<[usize; 3]> {
        let find = |tag: u16| {
            let position =
                self.0.get(4..)?.chunks_exact(8).position(|entry| entry[..2] == tag.to_le_bytes())?;
            Some(4 + position * 8 + 2)
        };
        Some([find(ACL_USER_OBJ)?, find(ACL_MASK).or(find(ACL_GROUP_OBJ))?, find(ACL_OTHER)?])
    }

    fn permissions(&self) -> u32 {
        self.mode_permission_offsets()
            .into_iter()
            .flatten()
            .fold(0, |all, position| all << 3 | u32::from(self.0[position] & 7))
    }

    fn set_permissions(&mut self, mode: u32) {
        for (position, shift) in self.mode_permission_offsets().into_iter().flatten().zip([6, 3, 0]) {
            self.0[position] = (mode >> shift & 7) as u8;
        }
    }

    /// Whether the mode alone can express this ACL.
    fn is_mode_equivalent(&self) -> bool {
        self.0.len() == 4 + 3 * 8
    }
}

/// Creates an inode like [`namespace::create`], and applies the directory's default ACL. If there is none, applies `umask` instead.
pub fn create(
    change: &mut FsChange<'_>,
    directory: u64,
    name: &[u8],
    new: &NewInode,
    umask: u32,
) -> OpResult<Dinode> {
    let kind = InodeType::of(new.mode);
    let default_acl =
        if kind == Some(InodeType::Link) { None } else { Acl::of(change, directory, DEFAULT_ACL)? };
    let denied = default_acl.as_ref().map_or(umask, |acl| !acl.permissions()) & 0o777;
    let inode =
        namespace::create(change, directory, name, &NewInode { mode: new.mode & !denied, ..new.clone() })?;
    let Some(mut acl) = default_acl else { return Ok(inode) };

    if kind == Some(InodeType::Directory) {
        xattr::set(change, inode.inum.addr, DEFAULT_ACL, &acl.0, XattrPrecondition::Any)?;
    }

    acl.set_permissions(inode.mode);
    if !acl.is_mode_equivalent() {
        xattr::set(change, inode.inum.addr, ACCESS_ACL, &acl.0, XattrPrecondition::Any)?;
    }

    change.inode(inode.inum.addr)
}

/// Sets an inode's [`ACCESS_ACL`] and updates the mode to match. Clears the mode bits in `cleared_bits`.
pub fn set_access_acl(change: &mut FsChange<'_>, at: u64, value: &[u8], cleared_bits: u32) -> OpResult<()> {
    let acl = Acl::new(value)?;
    if !acl.is_mode_equivalent() {
        xattr::set(change, at, ACCESS_ACL, value, XattrPrecondition::Any)?;
    } else if Acl::of(change, at, ACCESS_ACL)?.is_some() {
        xattr::remove(change, at, ACCESS_ACL)?;
    }

    let mode = change.inode(at)?.mode & !0o777 & !cleared_bits | acl.permissions();
    crate::fs::file_data::set(
        change,
        at,
        &crate::fs::file_data::InodeAttributes { mode: Some(mode), ..Default::default() },
    )
    .map(drop)
}

/// Updates an inode's [`ACCESS_ACL`] to match its mode.
pub fn update_acl_from_mode(change: &mut FsChange<'_>, at: u64) -> OpResult<()> {
    let Some(mut acl) = Acl::of(change, at, ACCESS_ACL)? else { return Ok(()) };
    acl.set_permissions(change.inode(at)?.mode);
    xattr::set(change, at, ACCESS_ACL, &acl.0, XattrPrecondition::Any)
}
