//! The file and the target behind the fences that travel with the cluster's units; [`target_cluster`] has the protocol.

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use base::{Root, lock};
use target_cluster::FenceTable;
use target_control::admission::Closed;

use crate::Admission;

/// The table's file, below the root.
const FILE: &str = "/var/lib/plinth/cluster/fences.json";

/// See the module.
pub(crate) struct FenceStore {
    path: PathBuf,
    /// The admission of the target that started last.
    target: Mutex<Option<Admission>>,
}

impl FenceStore {
    pub fn new(root: &Root) -> FenceStore {
        FenceStore { path: root.join(FILE), target: Mutex::default() }
    }

    pub fn set_target(&self, admission: Admission) {
        *lock(&self.target) = Some(admission);
    }

    /// The fences that the target has stored itself.
    pub fn of_target(&self) -> Vec<Closed> {
        lock(&self.target).iter().flat_map(Admission::closed).collect()
    }

    /// A table without entries.
    pub fn empty() -> FenceTable {
        FenceTable::new(RandomState::new().hash_one(FILE))
    }

    /// The stored table. None if the file is corrupt, which is logged.
    pub fn read(&self) -> Option<FenceTable> {
        let corrupt = |path: &Path| format!("{}: it has too many or invalid entries", path.display());
        let problem = match state::read::<FenceTable>(&self.path) {
            Ok(None) => return Some(FenceStore::empty()),
            Ok(Some(table)) if table.is_valid() => return Some(table),
            Ok(Some(_)) => corrupt(&self.path),
            Err(error) => error.to_string(),
        };
        tracing::error!("{problem}; the fenced nodes are taken from the other members");
        None
    }

    /// Stores the table, and has the target refuse its nodes and finish their commands. A target that starts later asks for
    /// the table again.
    pub fn enforce(&self, table: &FenceTable) -> Result<(), String> {
        state::write_reserved(&self.path, table, 0o600).map_err(|error| error.to_string())?;
        let target = lock(&self.target).clone();
        target.map_or(Ok(()), |target| target.enforce(&table.entries))
    }
}
