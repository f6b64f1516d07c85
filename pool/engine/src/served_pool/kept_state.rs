//! Keeps the reservations and fences on the pool's disk current, so that a host that was fenced stays out after an import.

use pool_api::operations::PoolKind;
use pool_catalog::PoolResult;
use pool_catalog::api::Edit;
use target_engine::KeptState;

use super::ServedPool;

impl ServedPool {
    /// Brings the node and the disk into agreement. The target must not be open yet.
    pub(super) fn start_keeping(&mut self, is_adopted: bool) -> PoolResult {
        let pool = self.worker.config().definition;
        if is_adopted {
            self.protect_adopted_volumes()?;
        }

        // Release 0.4 has stored nothing. A full catalog must not keep the pool offline.
        if pool.kind == PoolKind::Local {
            let state = self.target.durable_state(&self.pool);
            self.maintenance_error = state.and_then(|state| self.pool.store_handover(state, false)).err();
        }

        Ok(())
    }

    /// A cluster agrees on reservations among its nodes, and cannot load them from a disk. The volumes that had any lose their hosts instead.
    fn protect_adopted_volumes(&mut self) -> PoolResult {
        let Some(handover) = self.pool.handover() else { return Ok(()) };
        self.target.adopt_fences(&handover)?;

        let volumes = self.pool.catalog().volumes.iter();
        let reserved =
            volumes.filter(|(_, volume)| handover.reservations.contains_key(&self.pool.wwn(volume)));
        let mappings: Vec<(String, Vec<String>)> = reserved
            .map(|(name, volume)| (name.clone(), volume.mappings.keys().cloned().collect()))
            .collect();

        for (volume, hosts) in mappings {
            tracing::warn!(pool = %self.name, %volume, "unmapping a volume whose reservations were lost with its former cluster");
            self.pool.edit(&Edit::Unmap(volume, hosts), Some("plinthd"), &mut self.target)?;
        }

        handover.reservations.keys().try_for_each(|wwn| self.pool.store_reservations(wwn, None))
    }

    /// Stores what has changed.
    pub fn keep(&mut self, state: KeptState) -> PoolResult {
        self.target.check_lease()?;

        match state {
            KeptState::Fences => self.pool.store_fences(self.target.fences()?),
            KeptState::Reservations(wwn, text) => self.pool.store_reservations(&wwn, text()),
        }
    }
}
