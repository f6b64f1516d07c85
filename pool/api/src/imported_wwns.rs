//! Keeps two pools from getting volumes with the same imported WWN, because a host would take them for two paths to one disk.

use pool_catalog::api::{Caller, Credential, Edit, ImportState, typed};
use pool_catalog::{ErrorKind, PoolResult, Role};

use crate::{PoolClient, Transport, requires_storage_node};

impl PoolClient {
    /// The imported WWN of the volume that `edit` adds to a pool.
    fn added_wwn(&self, pool: &str, edit: &Edit) -> PoolResult<Option<String>> {
        match edit {
            Edit::StartImport(_, import) => Ok(import.identity.clone().map(|identity| identity.wwn)),
            Edit::Undelete(id, _) => {
                let trash = self.list(Some(pool), typed::Trash)?;
                Ok(trash.into_iter().find(|item| item.id == *id).and_then(|item| item.imported_wwn))
            }
            _ => Ok(None),
        }
    }

    /// Fails if `edit` adds a WWN that another pool has. The pool itself checks its own volumes.
    pub(crate) fn check_added_wwn(&self, pool: &str, edit: &Edit) -> PoolResult {
        self.added_wwn(pool, edit)?.map_or(Ok(()), |wwn| self.check_unique_wwn(pool, &wwn))
    }

    /// Fails if a pool other than `pool` has or imports a volume with this WWN, even one that the caller may not see.
    pub fn check_unique_wwn(&self, pool: &str, wwn: &str) -> PoolResult {
        let Transport::Daemon(root, caller) = &self.transport else { return Err(requires_storage_node()) };
        let client =
            PoolClient::new(root, Caller { credential: Credential::Role(Role::Admin), ..caller.clone() });

        // The imports come first, because each turns into a volume. Only format 3 has any.
        let mut owners = Vec::new();
        for other in client.pools()?.iter().filter(|other| other.format >= Some(3)) {
            let imports = client.list(Some(&other.name), typed::Imports)?.into_iter();
            let running = imports.filter(|import| import.state != ImportState::Failed);

            owners.extend(
                running.filter(|import| import.wwn.as_deref() == Some(wwn)).map(|import| import.pool),
            );
        }

        let volumes = client.list(None, typed::Volumes)?.into_iter();
        owners.extend(volumes.filter(|volume| volume.wwn == wwn).map(|volume| volume.pool));

        match owners.iter().find(|owner| *owner != pool) {
            Some(owner) => Err(ErrorKind::Exists.error(format!(
                "a volume of pool {owner} has the WWN {wwn}, and hosts would take both for one disk; delete it first"
            ))),
            None => Ok(()),
        }
    }
}
