//! A volume as its background threads see it.

use std::ops::Range;
use std::time::Duration;

use checksums::WindowSums;
use replicator_formats::wire::Role;
use scrub::{Allocation, DiskOwner, Replica};

use crate::engine::{EngineRef, Router};
use crate::integrity::{Query, Reply, VolumeChecksums};
use crate::timeouts::ENGINE_CALL_TIMEOUT;

const CONCURRENT_REPAIRS: usize = 32;
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(2);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct VolumeHandle {
    pub engine: EngineRef,
    pub minor: u32,
}

impl VolumeHandle {
    /// Returns `None` too if the volume or the engine is gone.
    fn call_resource<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Router<'_>, u16) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let minor = self.minor;
        let result = self.engine.call(ENGINE_CALL_TIMEOUT, move |engine| {
            let (mut router, number) = engine.find_minor(minor).ok()?;
            router.cx.env.refresh_now();
            call(&mut router, number)
        });

        result.ok()?
    }

    /// Returns `None` if the volume or the engine is gone.
    pub fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut VolumeChecksums<'_>) -> T + Send + 'static,
    ) -> Option<T> {
        self.call_resource(|router, number| Some(call(&mut router.checksums(number)?)))
    }

    pub fn query(&self, query: Query) -> Option<Reply> {
        self.call_resource(|router, number| router.send_query(number, query))?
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
        match self.call(|checksums| checksums.pool())? {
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
            let count = self.call(|checksums| {
                for bytes in batch {
                    checksums.cx.with_state_machine(|m, cx, number| m.repair(cx, number, bytes));
                }
                checksums.cx.machine.repairs_in_flight(checksums.cx.volume.number)
            });

            // The blocks stay unresolved, so they are tried again later.
            let Some(count) = count else { return };
            in_flight = count;
            std::thread::sleep(REPAIR_POLL_INTERVAL);
        }
    }

    fn peer_sums(&self, offset: u64) -> Option<WindowSums> {
        self.call(|checksums| checksums.can_compare_with_peer())?.then(|| self.query_sums(offset))?
    }

    fn size_bytes(&self) -> u64 {
        let geometry = self.call_resource(|router, number| router.cx.resource.machine.geometry(number));
        geometry.map_or(u64::MAX, |geometry| geometry.size_bytes)
    }

    fn has_trusted_peer(&self) -> bool {
        self.call(|checksums| checksums.trusted_peer_disk().is_some()) == Some(true)
    }

    fn defers_scrub(&self) -> bool {
        self.call(|checksums| checksums.defers_scrub()) == Some(true)
    }

    fn yields_to_peer(&self) -> bool {
        self.call(|checksums| checksums.state().role) == Some(Role::Secondary)
    }

    fn report_status(&self) {
        self.call_resource(|router, number| {
            router.send_integrity_report(number);
            Some(())
        });
    }

    fn set_stamp(&self, stamp: u64) {
        self.call(move |checksums| checksums.advance_stamp(stamp));
    }
}
