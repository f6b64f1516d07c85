//! Persists the fences that are replicated with the cluster's LUNs, and applies them to the target. [`target_cluster`] has the
//! protocol.

use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use base::{Root, lock};
use runtime::state;
use target_config::admission::FencedNode;
use target_config::cluster::{FenceEntry, FenceTable};

use crate::fence_error::FenceError;

/// The table's file, relative to the root.
const FILE: &str = "/var/lib/plinth/cluster/fences.json";

/// A target that enforces fences. The calls block.
pub(crate) trait FenceTarget: Send + Sync {
    /// The fences that the target has persisted itself.
    fn fenced_nodes(&self) -> Vec<FencedNode>;
    /// Refuses the nodes that were fenced at any target of this cluster, and waits until their commands have ended. Does nothing
    /// if the target has shut down.
    fn enforce(&self, entries: &[FenceEntry]) -> Result<(), FenceError>;
    /// Waits until this node's pools have stored a fence that [`FenceTarget::enforce`] has applied.
    fn await_pools(&self, node: &FencedNode) -> Result<(), FenceError>;
}

/// The replicated fence table's file, and the target that enforces it.
pub(crate) struct FenceStore {
    path: PathBuf,
    /// The fencing handle of the most recently started target.
    target: Mutex<Option<Arc<dyn FenceTarget>>>,
}

impl FenceStore {
    pub fn new(root: &Root) -> FenceStore {
        FenceStore { path: root.join(FILE), target: Mutex::default() }
    }

    pub fn set_target(&self, target: Arc<dyn FenceTarget>) {
        *lock(&self.target) = Some(target);
    }

    /// The fences that the target has persisted itself.
    pub fn target_fences(&self) -> Vec<FencedNode> {
        lock(&self.target).iter().flat_map(|target| target.fenced_nodes()).collect()
    }

    /// A table without entries.
    pub fn empty() -> FenceTable {
        FenceTable::new(RandomState::new().hash_one(FILE))
    }

    /// The persisted table. `None` if the file is corrupt, which is logged.
    pub fn read(&self) -> Option<FenceTable> {
        let corrupt =
            |path: &Path| format!("{}: the table has too many entries, or invalid ones", path.display());
        let problem = match state::read::<FenceTable>(&self.path) {
            Ok(None) => return Some(FenceStore::empty()),
            Ok(Some(table)) if table.is_valid() => return Some(table),
            Ok(Some(_)) => corrupt(&self.path),
            Err(error) => error.to_string(),
        };

        tracing::error!(
            error = %problem,
            "cannot read the table of fenced nodes; getting it from the other members"
        );
        None
    }

    /// Persists the table, and makes the target refuse the listed nodes and drain their commands. A target that starts later
    /// requests the table again.
    pub fn enforce(&self, table: &FenceTable) -> Result<(), FenceError> {
        state::write_reserved(&self.path, table, 0o600)?;
        let target = lock(&self.target).clone();
        target.map_or(Ok(()), |target| target.enforce(&table.entries))
    }

    /// Waits until the target's pools have stored an enforced fence.
    pub fn await_pools(&self, node: &FencedNode) -> Result<(), FenceError> {
        let target = lock(&self.target).clone();
        target.map_or(Ok(()), |target| target.await_pools(node))
    }
}
