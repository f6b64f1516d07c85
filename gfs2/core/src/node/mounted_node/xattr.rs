//! User operations on extended attributes.

use gfs2_formats::ondisk::Dinode;

use crate::fs::xattr::XattrPrecondition;
use crate::fs::{BlockView, FsChange, OpResult, UserError, acl, xattr};
use crate::node::caller::Caller;
use crate::node::error::NodeError;
use crate::node::file_id::FileId;
use crate::node::mounted_node::Node;
use crate::node::operations::OpContext;
use crate::node::permissions::{SETGID, may_keep_setgid};

/// The name prefix of ACLs.
const ACL_PREFIX: &[u8] = b"system.";

impl Node {
    fn is_xattr_supported(&self, name: &[u8]) -> bool {
        !name.starts_with(ACL_PREFIX)
            || self.mount.settings.has_acls && [acl::ACCESS_ACL, acl::DEFAULT_ACL].contains(&name)
    }

    fn require_xattr_support(&self, name: &[u8]) -> Result<(), NodeError> {
        if self.is_xattr_supported(name) { Ok(()) } else { Err(UserError::Unsupported.into()) }
    }

    /// The value of an attribute.
    pub async fn attribute(&self, file: FileId, name: &[u8]) -> Result<Vec<u8>, NodeError> {
        self.require_xattr_support(name)?;
        let get = |view: &dyn BlockView| {
            self.cache.inode(view, file).and_then(|_| xattr::get(view, file.block(), name))
        };
        let value = self.operations.with_view(get).await;

        if name == acl::ACCESS_ACL {
            self.cache.update_referenced(file, |state| state.access.has_acl = value.is_ok());
        }
        value
    }

    /// The names of all attributes of a file.
    pub async fn attributes(&self, file: FileId) -> Result<Vec<Vec<u8>>, NodeError> {
        let names = self
            .operations
            .with_view(|view| self.cache.inode(view, file).and_then(|_| xattr::list(view, file.block())));
        Ok(names.await?.into_iter().filter(|name| self.is_xattr_supported(name)).collect())
    }

    /// Reads the inode whose attribute is to change. Only the owner may change an ACL.
    fn inode_for_xattr_change(
        &self,
        view: &dyn BlockView,
        file: FileId,
        name: &[u8],
        caller: &dyn Caller,
    ) -> OpResult<Dinode> {
        let inode = self.cache.inode(view, file)?;
        if name.starts_with(ACL_PREFIX) {
            self.permissions.require_owner(caller, &inode)?;
        }
        Ok(inode)
    }

    /// Sets an attribute. Setting the access ACL also changes the mode.
    pub async fn set_attribute(
        &self,
        file: FileId,
        (name, value): (&[u8], &[u8]),
        precondition: XattrPrecondition,
        caller: &dyn Caller,
    ) -> Result<(), NodeError> {
        self.require_xattr_support(name)?;
        let set = |change: &mut FsChange<'_>| {
            let inode = self.inode_for_xattr_change(change, file, name, caller)?;
            let clears_setgid = inode.mode & SETGID != 0 && !may_keep_setgid(caller, inode.gid, &inode);

            match name {
                acl::ACCESS_ACL => {
                    acl::set_access_acl(change, file.block(), value, if clears_setgid { SETGID } else { 0 })
                }
                _ => xattr::set(change, file.block(), name, value, precondition),
            }
        };

        self.operations
            .change(OpContext { is_privileged: caller.uid() == 0, ..OpContext::default() }, set)
            .await?;
        self.journal.commit_if_sync().await
    }

    /// Removes an attribute.
    pub async fn remove_attribute(
        &self,
        file: FileId,
        name: &[u8],
        caller: &dyn Caller,
    ) -> Result<(), NodeError> {
        self.require_xattr_support(name)?;
        let remove = |change: &mut FsChange<'_>| {
            self.inode_for_xattr_change(change, file, name, caller)?;
            xattr::remove(change, file.block(), name)
        };

        match self.operations.change(OpContext::default(), remove).await {
            Err(NodeError::Refused(UserError::NoAttribute)) if name.starts_with(ACL_PREFIX) => Ok(()),
            Err(e) => Err(e),
            Ok(()) => self.journal.commit_if_sync().await,
        }
    }
}
