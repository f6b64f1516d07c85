//! A volume as its background threads see it.
use std::ops::Range;
use std::time::Duration;

use checksums::WindowSums;
use reactor::HandlerRef;
use replicator_wire::{DiskState, Role};
use scrub::{Allocation, DiskOwner, Replica};

use super::queries::{Query, Reply};
use crate::engine::ReplicationEngine;
use crate::replicator::ENGINE_CALL_TIMEOUT;

const CONCURRENT_REPAIRS: usize = 32;
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct VolumeHandle {
    pub engine: HandlerRef<ReplicationEngine>,
    pub minor: u32,
}

impl VolumeHandle {
    /// Returns `None` too if the volume or the engine is gone.
    pub fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut ReplicationEngine, u32, u16) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let minor = self.minor;

        self.engine
            .call(ENGINE_CALL_TIMEOUT, move |engine| {
                let (key, number) = engine.find_minor(minor).ok()?;
                engine.refresh_now();
                call(engine, key, number)
            })
            .ok()?
    }

    pub fn query(&self, query: Query) -> Option<Reply> {
        self.call(|engine, key, number| engine.send_query(key, number, query))?
            .recv_timeout(QUERY_TIMEOUT)
            .ok()?
    }

    pub fn query_sums(&self, offset: u64) -> Option<WindowSums> {
        let Reply::Sums(sums) = self.query(Query::Sums(offset))? else { return None };

        Some(sums)
    }
}

impl DiskOwner for VolumeHandle {
    fn allocation(&self, from: u64) -> Option<Allocation> {
        let user = self.call(|engine, key, number| {
            engine
                .volume(key, number)
                .map(|volume| (volume.integrity.pool.upgrade(), volume.integrity.holds_pool()))
        })?;

        match user {
            (Some(pool), _) => (pool.allocation)(from),
            (None, false) => Some(Allocation::full(from)),
            (None, true) => match self.query(Query::Allocation(from))? {
                Reply::Allocation(allocation) if allocation.is_valid(from) => Some(allocation),
                _ => None,
            },
        }
    }

    fn replica(&self) -> Option<&dyn Replica> {
        Some(self)
    }
}

impl Replica for VolumeHandle {
    fn repair(&self, mut ranges: Vec<Range<u64>>, is_stopping: &dyn Fn() -> bool) {
        let mut in_flight = 0;

        while !is_stopping() && in_flight + ranges.len() > 0 {
            let batch =
                ranges.split_off(ranges.len().saturating_sub(CONCURRENT_REPAIRS.saturating_sub(in_flight)));
            let count = self.call(|engine, key, number| {
                for bytes in batch {
                    engine.with_state_machine(key, |m, cx| m.repair(cx, number, bytes));
                }
                Some(engine.resources[key as usize].state_machine.repairs_in_flight(number))
            });

            // The blocks stay unresolved, so they are tried again later.
            let Some(count) = count else { return };
            in_flight = count;
            std::thread::sleep(REPAIR_POLL_INTERVAL);
        }
    }

    fn peer_sums(&self, offset: u64) -> Option<WindowSums> {
        self.call(|engine, key, number| {
            let is_uncompared = engine.resources[key as usize].state_machine.is_uncompared(number);
            let volume = engine.volume(key, number)?;

            // If the initial sync was skipped, only a pool knows which blocks must be the same.
            (volume.is_in_sync() && (!is_uncompared || volume.integrity.holds_pool())).then_some(())
        })?;

        self.query_sums(offset)
    }

    fn size_bytes(&self) -> u64 {
        let geometry =
            self.call(|engine, key, number| engine.resources[key as usize].state_machine.geometry(number));

        geometry.map_or(u64::MAX, |geometry| geometry.size_bytes)
    }

    fn has_trusted_peer(&self) -> bool {
        self.call(|engine, key, number| Some(engine.volume(key, number)?.trusted_peer_disk().is_some()))
            == Some(true)
    }

    fn defers_scrub(&self) -> bool {
        self.call(|engine, key, number| {
            engine.volume(key, number).map(|volume| {
                volume.integrity.needs_scrub && volume.reported_state.disk == DiskState::Inconsistent
            })
        }) == Some(true)
    }

    fn yields_to_peer(&self) -> bool {
        self.call(|engine, key, number| Some(engine.volume(key, number)?.reported_state.role))
            == Some(Role::Secondary)
    }

    fn set_stamp(&self, stamp: u64) {
        self.call(move |engine, key, number| {
            let open = engine.volume(key, number)?.disk.as_mut()?.checksums.open.as_mut();
            open.filter(|open| scrub::is_same_series(open.stamp, stamp))?.stamp = stamp;

            engine.with_state_machine(key, |m, cx| m.set_checksum_stamp(cx, number, stamp));
            Some(())
        });
    }
}
