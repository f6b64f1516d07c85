//! Changes the keys of an open pool.

use pool_catalog::api::{EncryptionView, KeyChange, KeySource};
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::Frontend;

use super::ServedPool;
use crate::credentials::node_without_credential;

impl ServedPool {
    /// The nodes have the new key before the labels refer to it, and keep the old one until no label does.
    fn rewrap(&mut self, source: &KeySource, caller: &str) -> PoolResult {
        let host = &*self.target.host;
        let store = host.key_store();
        let old = self.pool.key_slots()?.node.key_id.clone();

        // A copy that is out of date keeps its old label, and may be all that is left after a failure.
        if !self.is_in_sync() {
            return Err(
                ErrorKind::Refused.error("a copy of the pool is not up to date; see `plinth pool show`")
            );
        }

        let new = store.create(source)?;
        if let Some(name) =
            new.credential.as_ref().filter(|_| self.worker.config().definition.kind.is_clustered())
            && let Some(node) = node_without_credential(host, &self.router, name, &new.key.id())
        {
            return Err(ErrorKind::Refused
                .error(format!("node {node} lacks the credential {name}, or has other contents in it")));
        }

        self.pool.rewrap(&new, caller, self.target.now())?;
        store.forget(&old)
    }

    pub(super) fn change_key(&mut self, change: &KeyChange, caller: &str) -> PoolResult<EncryptionView> {
        match change {
            KeyChange::Rewrap(source) => self.rewrap(source, caller)?,
            KeyChange::SetRecovery(new) => {
                let key = new.recovery_key.0.parse().map_err(|error| ErrorKind::Invalid.error(error))?;
                self.finish_recovery()?;
                self.pool.set_recovery_key(&key, caller, self.target.now())?;
            }
        }

        Ok(base::invariant::require(self.pool.details().encryption, "a pool with keys is encrypted")?)
    }

    /// Gives a pool that was unlocked with its recovery key a new key, so that the nodes can forget the temporary one.
    pub(super) fn finish_recovery(&mut self) -> PoolResult {
        let store = self.target.host.key_store();
        let pending = self.pool.key_slots().ok().filter(|slots| store.pending_recovery(slots).is_some());
        let Some(recovery) = pending.and_then(|slots| slots.recovery.clone()) else { return Ok(()) };

        if self.is_in_sync() {
            self.rewrap(&KeySource::default(), "plinthd")?;
            store.forget(&recovery.key_id)?;
        }
        Ok(())
    }
}
