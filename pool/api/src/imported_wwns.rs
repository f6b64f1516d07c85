//! Keeps two pools from getting volumes with the same imported WWN, because a host would take them for two paths to one disk.

use pool_catalog::api::{Edit, typed};
use pool_catalog::{ErrorKind, PoolResult};

use crate::PoolClient;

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
        let Some(wwn) = self.added_wwn(pool, edit)? else { return Ok(()) };
        let volumes = self.list(None, typed::Volumes)?;

        match volumes.iter().find(|volume| volume.pool != pool && volume.wwn == wwn) {
            Some(other) => Err(ErrorKind::Exists.error(format!(
                "volume {}/{} has the WWN {wwn}, and hosts would take both for one disk; delete it first",
                other.pool, other.name
            ))),
            None => Ok(()),
        }
    }
}
