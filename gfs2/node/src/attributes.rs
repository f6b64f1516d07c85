//! User operations on extended attributes.

use gfs2_core::attributes::{self, Expect};
use gfs2_core::{Change, Refused, Step, View, acl};
use gfs2_ondisk::Dinode;

use crate::attempt::Doer;
use crate::known::FileId;
use crate::node::{Error, Node};
use crate::rights::{Caller, SET_GROUP, keeps_group};

/// The name prefix of ACLs.
const SYSTEM: &[u8] = b"system.";

impl Node {
    fn is_offered(&self, name: &[u8]) -> bool {
        !name.starts_with(SYSTEM) || self.settings.has_acls && [acl::ACCESS, acl::DEFAULT].contains(&name)
    }

    fn offered(&self, name: &[u8]) -> Result<(), Error> {
        if self.is_offered(name) { Ok(()) } else { Err(Refused::Unsupported.into()) }
    }

    /// The value of an attribute.
    pub async fn attribute(&self, file: FileId, name: &[u8]) -> Result<Vec<u8>, Error> {
        self.offered(name)?;
        let get =
            |view: &dyn View| self.inode(view, file).and_then(|_| attributes::get(view, file.block(), name));
        let value = self.look(get).await;
        if name == acl::ACCESS {
            self.known(file, |known| known.access.has_acl = value.is_ok());
        }
        value
    }

    /// The names of all attributes of a file.
    pub async fn attributes(&self, file: FileId) -> Result<Vec<Vec<u8>>, Error> {
        let names =
            self.look(|view| self.inode(view, file).and_then(|_| attributes::list(view, file.block())));
        Ok(names.await?.into_iter().filter(|name| self.is_offered(name)).collect())
    }

    /// Reads the inode whose attribute is to change. Only the owner may change an ACL.
    fn with_attribute(
        &self,
        view: &dyn View,
        file: FileId,
        name: &[u8],
        caller: &dyn Caller,
    ) -> Step<Dinode> {
        let inode = self.inode(view, file)?;
        if name.starts_with(SYSTEM) {
            self.as_owner(caller, &inode)?;
        }
        Ok(inode)
    }

    /// Sets an attribute. Setting the access ACL also changes the mode.
    pub async fn set_attribute(
        &self,
        file: FileId,
        (name, value): (&[u8], &[u8]),
        expect: Expect,
        caller: &dyn Caller,
    ) -> Result<(), Error> {
        self.offered(name)?;
        let set = |change: &mut Change<'_>| {
            let inode = self.with_attribute(change, file, name, caller)?;
            let is_stranger = inode.mode & SET_GROUP != 0 && !keeps_group(caller, inode.gid, &inode);
            match name {
                acl::ACCESS => {
                    acl::set_access(change, file.block(), value, if is_stranger { SET_GROUP } else { 0 })
                }
                _ => attributes::set(change, file.block(), name, value, expect),
            }
        };
        self.change(Doer { is_privileged: caller.uid() == 0, ..Doer::default() }, set).await
    }

    /// Removes an attribute.
    pub async fn remove_attribute(
        &self,
        file: FileId,
        name: &[u8],
        caller: &dyn Caller,
    ) -> Result<(), Error> {
        self.offered(name)?;
        let remove = |change: &mut Change<'_>| {
            self.with_attribute(change, file, name, caller)?;
            attributes::remove(change, file.block(), name)
        };
        match self.change(Doer::default(), remove).await {
            Err(Error::Refused(Refused::NoAttribute)) if name.starts_with(SYSTEM) => Ok(()),
            removed => removed,
        }
    }
}
