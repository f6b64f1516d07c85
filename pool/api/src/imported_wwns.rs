//! Keeps two pools from getting volumes with the same imported WWN, because a host would take them for two paths to one disk.

use pool_catalog::api::{Edit, ImportState, typed};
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
        let volumes = self
            .list(None, typed::Volumes)?
            .into_iter()
            .map(|volume| (volume.pool, volume.name, Some(volume.wwn)));

        // Only an administrator sees the imports, and release 0.4 has none.
        let imports = self
            .scope(None)?
            .into_iter()
            .flat_map(|pool| self.without_retries().list(Some(&pool), typed::Imports).unwrap_or_default());
        let imports = imports
            .filter(|import| import.state != ImportState::Failed)
            .map(|import| (import.pool, import.volume, import.wwn));

        match volumes.chain(imports).find(|(other, _, own)| other != pool && own.as_ref() == Some(&wwn)) {
            Some((other, name, _)) => Err(ErrorKind::Exists.error(format!(
                "volume {other}/{name} has the WWN {wwn}, and hosts would take both for one disk; delete it first"
            ))),
            None => Ok(()),
        }
    }
}
