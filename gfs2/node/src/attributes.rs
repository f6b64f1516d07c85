//! What users do with extended attributes.

use gfs2_core::attributes::{self, Expect};
use gfs2_core::{Change, Refused, acl};

use crate::attempt::Doer;
use crate::known::FileId;
use crate::node::{Error, Node};

const SET_GROUP: u32 = 0o2000;

/// Who changes an attribute.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setter {
    /// Limits of quotas do not count.
    pub is_privileged: bool,
    /// A stranger to the file's group: by an ACL the file loses its set-group-ID bit.
    pub is_stranger: bool,
    /// It is refused unless the file is this user's.
    pub owner: Option<u32>,
}

impl Node {
    fn is_offered(&self, name: &[u8]) -> bool {
        !name.starts_with(b"system.") || self.settings.has_acls && [acl::ACCESS, acl::DEFAULT].contains(&name)
    }

    fn offered(&self, name: &[u8]) -> Result<(), Error> {
        if self.is_offered(name) { Ok(()) } else { Err(Refused::Unsupported.into()) }
    }

    /// The value of an attribute.
    pub async fn attribute(&self, file: FileId, name: &[u8]) -> Result<Vec<u8>, Error> {
        self.offered(name)?;
        self.look(|view| self.inode(view, file).and_then(|_| attributes::get(view, file.block(), name))).await
    }

    /// The names of all of them.
    pub async fn attributes(&self, file: FileId) -> Result<Vec<Vec<u8>>, Error> {
        let names =
            self.look(|view| self.inode(view, file).and_then(|_| attributes::list(view, file.block())));
        Ok(names.await?.into_iter().filter(|name| self.is_offered(name)).collect())
    }

    /// Gives one a value. An ACL changes the mode.
    pub async fn set_attribute(
        &self,
        file: FileId,
        (name, value): (&[u8], &[u8]),
        expect: Expect,
        Setter { is_privileged, is_stranger, owner }: Setter,
    ) -> Result<(), Error> {
        self.offered(name)?;
        let set = |change: &mut Change<'_>| {
            self.owned(change, file, owner)?;
            match name {
                acl::ACCESS => {
                    acl::set_access(change, file.block(), value, if is_stranger { SET_GROUP } else { 0 })
                }
                _ => attributes::set(change, file.block(), name, value, expect),
            }
        };
        self.change(Doer { is_privileged, ..Doer::default() }, set).await
    }

    /// Removes one; for `owner` see [`Setter`].
    pub async fn remove_attribute(&self, file: FileId, name: &[u8], owner: Option<u32>) -> Result<(), Error> {
        self.offered(name)?;
        let remove = |change: &mut Change<'_>| {
            self.owned(change, file, owner)?;
            attributes::remove(change, file.block(), name)
        };
        match self.change(Doer::default(), remove).await {
            Err(Error::Refused(Refused::NoAttribute)) if name.starts_with(b"system.") => Ok(()),
            removed => removed,
        }
    }
}
