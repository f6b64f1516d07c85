//! POSIX ACLs: extended attributes that stay in step with an inode's mode, and that new inodes inherit from their directory.

use gfs2_ondisk::{Dinode, Type};

use crate::attributes::{self, Expect};
use crate::change::Change;
use crate::names::{self, New};
use crate::stop::{Refused, Step, Stop};
use crate::view::View;

/// The ACL that controls access to the inode.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The ACL that new inodes in a directory inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";

const VERSION: [u8; 4] = 2u32.to_le_bytes();
const OWNER: u16 = 1;
const OWN_GROUP: u16 = 4;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

/// The value of an ACL attribute: a version, then eight bytes per entry.
#[derive(Clone)]
struct Acl(Vec<u8>);

impl Acl {
    fn new(value: &[u8]) -> Step<Acl> {
        let acl = Acl(value.to_vec());
        let is_whole = value.starts_with(&VERSION) && value.len() % 8 == 4 && acl.places().is_some();
        if is_whole { Ok(acl) } else { Err(Refused::Invalid.into()) }
    }

    fn of(view: &dyn View, at: u64, name: &[u8]) -> Step<Option<Acl>> {
        match attributes::get(view, at, name) {
            Err(Stop::Refused(Refused::NoAttribute)) => Ok(None),
            value => Acl::new(&value?).map(Some),
        }
    }

    /// The offsets of the permissions that the mode mirrors: owner, group class and others.
    fn places(&self) -> Option<[usize; 3]> {
        let find = |tag: u16| {
            let place = self.0.get(4..)?.chunks_exact(8).position(|entry| entry[..2] == tag.to_le_bytes())?;
            Some(4 + place * 8 + 2)
        };
        Some([find(OWNER)?, find(MASK).or(find(OWN_GROUP))?, find(OTHERS)?])
    }

    fn permissions(&self) -> u32 {
        self.places().into_iter().flatten().fold(0, |all, place| all << 3 | u32::from(self.0[place] & 7))
    }

    fn permit(&mut self, mode: u32) {
        for (place, shift) in self.places().into_iter().flatten().zip([6, 3, 0]) {
            self.0[place] = (mode >> shift & 7) as u8;
        }
    }

    /// Whether the mode alone can express this ACL.
    fn is_plain(&self) -> bool {
        self.0.len() == 4 + 3 * 8
    }
}

/// Creates an inode like [`names::create`], and applies the directory's default ACL. If there is none, applies `umask` instead.
pub fn create(change: &mut Change<'_>, at: u64, name: &[u8], new: &New, umask: u32) -> Step<Dinode> {
    let kind = Type::of(new.mode);
    let default = if kind == Some(Type::Link) { None } else { Acl::of(change, at, DEFAULT)? };
    let denied = default.as_ref().map_or(umask, |acl| !acl.permissions()) & 0o777;
    let inode = names::create(change, at, name, &New { mode: new.mode & !denied, ..new.clone() })?;
    let Some(mut acl) = default else { return Ok(inode) };
    if kind == Some(Type::Directory) {
        attributes::set(change, inode.inum.addr, DEFAULT, &acl.0, Expect::Any)?;
    }
    acl.permit(inode.mode);
    if !acl.is_plain() {
        attributes::set(change, inode.inum.addr, ACCESS, &acl.0, Expect::Any)?;
    }
    change.inode(inode.inum.addr)
}

/// Sets an inode's [`ACCESS`] ACL and updates the mode to match. Clears the mode bits in `loses`.
pub fn set_access(change: &mut Change<'_>, at: u64, value: &[u8], loses: u32) -> Step<()> {
    let acl = Acl::new(value)?;
    if !acl.is_plain() {
        attributes::set(change, at, ACCESS, value, Expect::Any)?;
    } else if Acl::of(change, at, ACCESS)?.is_some() {
        attributes::remove(change, at, ACCESS)?;
    }
    let mode = change.inode(at)?.mode & !0o777 & !loses | acl.permissions();
    crate::files::set(change, at, &crate::files::Settings { mode: Some(mode), ..Default::default() })
        .map(drop)
}

/// Updates an inode's [`ACCESS`] ACL to match its mode.
pub fn follow_mode(change: &mut Change<'_>, at: u64) -> Step<()> {
    let Some(mut acl) = Acl::of(change, at, ACCESS)? else { return Ok(()) };
    acl.permit(change.inode(at)?.mode);
    attributes::set(change, at, ACCESS, &acl.0, Expect::Any)
}
