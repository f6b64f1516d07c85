//! The `Plane` implementation that keeps its table in BPF maps.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::AcqRel;

use base::Mono;
use lvs_core::model::{
    CONNECTIONS_MAX, Connection, ConnectionChanges, Direction, ExpireScope, Family, FlowMatch, FlowState,
    Flows, PacketInfo, PacketVerdict, PathView, Plane, PlaneError, PredictedServer, Server, Service,
    ServiceKey, ServiceStats, TcpFlags, Timeouts, Tuple,
};
use rustix::time::{ClockId, clock_gettime};

use crate::bpf::AcceleratorOptions;
use crate::bpf::attachments::{self, ProgramAttachments};
use crate::bpf::connections::{ConnectionAccess, ControlProgram, SweepProgress};
use crate::bpf::conversions::millis;
use crate::bpf::hooks::Hooks;
use crate::bpf::maps::{GLOBAL_STATE, Maps};
use crate::bpf::next_hops::NextHopTracker;
use crate::bpf::services::ServiceIndex;
use crate::bpf::sys::{ProgramType, TestRunResult};

/// Upper bound on the kernel memory for one IPv6 connection. Memory for IPv4 connections is preallocated.
const INET6_BYTES: u64 = 2 * 192;
/// How long an error from packet processing stays in the status output.
const ERROR_RETENTION_MS: u64 = 60_000;

/// A connection table in the kernel, and the programs on network interfaces that use it to forward packets. It operates in the
/// network namespace of the thread that opened it.
pub struct Accelerator {
    maps: Maps,
    control_prog: ControlProgram,
    services: ServiceIndex,
    attached_interfaces: ProgramAttachments,
    next_hop_tracker: NextHopTracker,
    sweep: SweepProgress,
    /// Server rows whose connections have yet to be ended. `None` means that the next call of `expire_connections` is the first
    /// of a series, and runs immediately.
    ///
    /// A table walk takes time proportional to the table's size, and a failed host may be a real server of every service. All
    /// later calls in a series therefore share one walk, which runs before the table is next read.
    pending_expiries: Option<BTreeMap<usize, ExpireScope>>,
    /// The most recent packet-processing error, and its time.
    problem: Option<(String, u64)>,
    is_closed: bool,
}

#[allow(clippy::needless_pass_by_value, reason = "for map_err")]
fn to_plane_error(e: io::Error) -> PlaneError {
    PlaneError(if e.raw_os_error().is_some() {
        format!("cannot access the BPF connection table: {e}")
    } else {
        e.to_string()
    })
}

/// Returns the table left by an earlier daemon, if it is compatible.
fn adopt_existing_maps(hooks: &Hooks, capacity: u32) -> io::Result<Option<(Maps, ServiceIndex)>> {
    let Some(program) = attachments::leftover_programs(hooks)?.into_iter().next() else { return Ok(None) };
    match Maps::of_program(&program, capacity).and_then(|maps| Ok((ServiceIndex::load(&maps)?, maps))) {
        Ok((services, maps)) => {
            let count = services.all.len();
            let entries = maps.global_state.load(0, GLOBAL_STATE.entries());
            tracing::info!(
                services = count,
                connections = entries,
                "lvs: took over the connection table in the kernel"
            );

            Ok(Some((maps, services)))
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "lvs: cannot take over the connection table in the kernel; replacing it with an empty one"
            );
            Ok(None)
        }
    }
}

/// Computes the state transition table for [`crate::bpf::layout::GlobalState::transitions`].
fn transitions() -> [u64; 96] {
    std::array::from_fn(|event| {
        let direction = if event < 64 { Direction::Inbound } else { Direction::Outbound };
        let next =
            |state| lvs_core::table::next_state(state, direction, event >= 32, TcpFlags(event as u8 % 32));
        FlowState::ALL.iter().map(|(state, _)| (next(*state) as u64) << (4 * *state as u64)).sum()
    })
}

/// Aligns the program's clock with the daemon's, which keeps running while the host is suspended.
fn set_clock(maps: &Maps) {
    let [boot, awake] = [ClockId::Boottime, ClockId::Monotonic].map(clock_gettime);
    let slept_ms =
        ((boot.tv_sec - awake.tv_sec) * 1_000_000_000 + (boot.tv_nsec - awake.tv_nsec)) / 1_000_000;
    maps.global_state.store(0, GLOBAL_STATE.clock_divisor(), 1_000_000);
    maps.global_state.store(0, GLOBAL_STATE.clock_offset_ms(), slept_ms.max(0) as u64);
}

fn set_timeouts(maps: &Maps, timeouts: Timeouts) {
    for (state, _) in FlowState::ALL {
        maps.global_state.store(
            0,
            GLOBAL_STATE.timeouts().nth(state as usize),
            u64::from(timeouts.of(state)) * 1000,
        );
    }
}

impl Accelerator {
    /// Takes over the table that an earlier daemon left in the kernel, or creates an empty one.
    ///
    /// The first [`Plane::maintain`] attaches the programs, so that no packet sees a partially loaded table. Until then, the earlier
    /// daemon's programs keep running.
    pub fn open(options: &AcceleratorOptions) -> io::Result<Accelerator> {
        let hooks = Hooks::open()?;
        let capacity = options.capacity.min(CONNECTIONS_MAX);
        let (maps, services) = if let Some(found) = adopt_existing_maps(&hooks, capacity)? {
            found
        } else {
            let maps = Maps::new(capacity)?;
            set_timeouts(&maps, Timeouts::default());
            let services = ServiceIndex::load(&maps)?;
            (maps, services)
        };

        maps.finish_reclaim()?;
        maps.global_state.write_field(0, GLOBAL_STATE.transitions(), &transitions());
        set_clock(&maps);

        let control_prog = ControlProgram::new(&maps)?;
        let attachments = ProgramAttachments::new(hooks, options, &maps)?;
        let next_hops = NextHopTracker::open(&maps)?;
        let sweep = SweepProgress::default();

        let mut accelerator = Accelerator {
            maps,
            control_prog,
            services,
            attached_interfaces: attachments,
            next_hop_tracker: next_hops,
            sweep,
            pending_expiries: None,
            problem: None,
            is_closed: false,
        };

        accelerator.set_change_tracking(false);
        accelerator.refresh_links(false)?;

        for slot in accelerator.services.all.values().flat_map(|indexed| &indexed.list) {
            accelerator.next_hop_tracker.track(
                &accelerator.maps,
                *slot,
                accelerator.services.servers[*slot].1.ip(),
            );
        }

        accelerator.next_hop_tracker.refresh(&accelerator.maps, &accelerator.services)?;
        Ok(accelerator)
    }

    /// Test-runs the program for `hook` on `frame`, `repeat` times, at time `now`. The frame appears to arrive on `lo`, whose MAC
    /// address is all zeros.
    ///
    /// Each run receives the frame as the previous run left it. The table is updated, but the frame is not sent. `out` receives
    /// the resulting frame.
    pub fn test_run(
        &mut self,
        hook: ProgramType,
        frame: &[u8],
        out: &mut [u8],
        repeat: u32,
        now: Mono,
    ) -> io::Result<TestRunResult> {
        self.apply_pending_expiries()?;
        let program = self.attached_interfaces.program(&self.maps, hook)?;
        self.maps.global_state.store(0, GLOBAL_STATE.clock_divisor(), u64::MAX);
        self.maps.global_state.store(0, GLOBAL_STATE.clock_offset_ms(), millis(now));

        let run = program.run(frame, out, repeat);
        set_clock(&self.maps);
        run
    }

    fn refresh_links(&mut self, should_attach: bool) -> io::Result<()> {
        let links =
            self.attached_interfaces.reconcile(&self.next_hop_tracker.kernel, &self.maps, should_attach)?;
        self.next_hop_tracker.refresh_links(&self.maps, links)
    }

    fn set_change_tracking(&mut self, is_enabled: bool) {
        self.maps.global_state.store(0, GLOBAL_STATE.is_change_tracking_on(), is_enabled.into());
        if !is_enabled {
            self.maps.drain_change_ring();
            self.maps.global_state.store(0, GLOBAL_STATE.has_overflowed(), 0);
        }
    }

    fn access_at(&self, now: Mono) -> ConnectionAccess<'_> {
        ConnectionAccess { maps: &self.maps, control_prog: &self.control_prog, now_ms: millis(now) }
    }

    /// Ends the connections of the servers queued in `pending_expiries`.
    fn apply_pending_expiries(&mut self) -> io::Result<()> {
        if let Some(rows) = &self.pending_expiries {
            self.access_at(reactor::clock::now()).expire_connections(&self.services, rows)?;
        }

        self.pending_expiries = None;
        Ok(())
    }

    fn untrack_next_hops(&mut self, slots: impl IntoIterator<Item = usize>) {
        for slot in slots {
            self.next_hop_tracker.untrack(slot, self.services.servers[slot].1.ip());
        }
    }

    /// Unwraps the result of a per-packet request. On failure, records the error for the status output and returns `None`.
    fn ok_or_record_error<T>(&mut self, result: io::Result<T>, now: Mono) -> Option<T> {
        result
            .map_err(|e| {
                self.problem = Some((format!("dropped a packet: {}", to_plane_error(e)), millis(now)));
            })
            .ok()
    }
}

impl Plane for Accelerator {
    fn set_service(&mut self, service: &Service) -> Result<(), PlaneError> {
        self.services.set_service(&self.maps, service).map_err(to_plane_error)
    }

    fn remove_service(&mut self, service: &ServiceKey) -> Result<(), PlaneError> {
        let slots = self.services.remove_service(&self.maps, service).map_err(to_plane_error)?;
        self.untrack_next_hops(slots);
        Ok(())
    }

    fn set_server(&mut self, service: &ServiceKey, server: &Server) -> Result<(), PlaneError> {
        let slot = self.services.slots.get(&(*service, server.address));
        if slot.zip(self.pending_expiries.as_ref()).is_some_and(|(slot, rows)| rows.contains_key(slot)) {
            self.apply_pending_expiries().map_err(to_plane_error)?;
        }

        let prepare_row = |slot| {
            // The row may have been reused from a removed server that had no connections.
            if let Some(rows) = &mut self.pending_expiries {
                rows.remove(&slot);
            }
            self.next_hop_tracker.track(&self.maps, slot, server.address.ip());
        };

        self.services.set_server(&self.maps, service, server, prepare_row).map_err(to_plane_error)
    }

    fn remove_server(&mut self, service: &ServiceKey, server: SocketAddr) -> Result<(), PlaneError> {
        let slot = self.services.remove_server(&self.maps, (*service, server)).map_err(to_plane_error)?;
        self.untrack_next_hops(slot);
        Ok(())
    }

    fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), PlaneError> {
        set_timeouts(&self.maps, timeouts);
        Ok(())
    }

    fn expire_connections(
        &mut self,
        service: &ServiceKey,
        server: SocketAddr,
        scope: ExpireScope,
    ) -> Result<(), PlaneError> {
        let Some(&slot) = self.services.slots.get(&(*service, server)) else { return Ok(()) };
        if let Some(rows) = &mut self.pending_expiries {
            if rows.get(&slot) != Some(&ExpireScope::All) {
                rows.insert(slot, scope);
            }
            return Ok(());
        }

        self.pending_expiries = Some(BTreeMap::new());
        self.access_at(reactor::clock::now())
            .expire_connections(&self.services, &[(slot, scope)].into())
            .map_err(to_plane_error)
    }

    fn stats(&mut self) -> Result<Vec<ServiceStats>, PlaneError> {
        self.apply_pending_expiries().map_err(to_plane_error)?;
        Ok(self.services.all.values().map(|indexed| indexed.stats(&self.maps)).collect())
    }

    fn stats_for_service(&mut self, service: &ServiceKey) -> Result<Option<ServiceStats>, PlaneError> {
        self.apply_pending_expiries().map_err(to_plane_error)?;
        Ok(self.services.all.get(service).map(|indexed| indexed.stats(&self.maps)))
    }

    fn zero(&mut self, service: Option<&ServiceKey>) -> Result<(), PlaneError> {
        match service {
            Some(key) => self.services.get(key).map_err(to_plane_error)?.zero(&self.maps),
            None => {
                for indexed in self.services.all.values() {
                    indexed.zero(&self.maps);
                }
            }
        }
        Ok(())
    }

    fn walk(&mut self, from: u64, now: Mono, found: &mut Vec<Connection>) -> Result<Option<u64>, PlaneError> {
        self.apply_pending_expiries().map_err(to_plane_error)?;
        self.access_at(now).walk(&self.services, from, found).map_err(to_plane_error)
    }

    fn predict(
        &mut self,
        service: &ServiceKey,
        tuple: &Tuple,
        now: Mono,
    ) -> Result<PredictedServer, PlaneError> {
        self.apply_pending_expiries().map_err(to_plane_error)?;
        self.access_at(now).predict(&self.services, service, tuple).map_err(to_plane_error)
    }

    fn path(&mut self) -> PathView {
        let expiry_error = self.apply_pending_expiries().err().map(|e| to_plane_error(e).0);
        let [entries, capacity, dropped_full] =
            [GLOBAL_STATE.entries(), GLOBAL_STATE.capacity(), GLOBAL_STATE.dropped_full()]
                .map(|field| self.maps.global_state.load(0, field));
        let entry_bytes =
            if self.services.has_served_family[Family::Inet6 as usize] { INET6_BYTES } else { 0 };

        let mut problems = self.attached_interfaces.problems();
        problems.extend(
            self.next_hop_tracker.problems().chain(self.problem.iter().map(|(problem, _)| problem.clone())),
        );
        problems.extend(expiry_error);

        let interfaces = self.attached_interfaces.views();
        let memory_bytes = self.maps.fixed_bytes() + entries * entry_bytes;
        PathView { interfaces, entries, capacity, dropped_full, memory_bytes, problems }
    }

    fn track_changes(&mut self, is_enabled: bool) -> Result<(), PlaneError> {
        self.set_change_tracking(is_enabled);
        Ok(())
    }

    fn changes(&mut self, now: Mono) -> Result<ConnectionChanges, PlaneError> {
        self.apply_pending_expiries().map_err(to_plane_error)?;
        Ok(self.access_at(now).changes(&self.services))
    }

    fn adopt(&mut self, connections: &[Connection], now: Mono) -> Result<usize, PlaneError> {
        self.apply_pending_expiries().map_err(to_plane_error)?;
        let access =
            ConnectionAccess { maps: &self.maps, control_prog: &self.control_prog, now_ms: millis(now) };
        access.adopt(&mut self.services, connections).map_err(to_plane_error)
    }

    fn maintain(&mut self, now: Mono) -> Result<(), PlaneError> {
        if self.is_closed {
            return Ok(());
        }

        set_clock(&self.maps);
        self.problem.take_if(|(_, since_ms)| millis(now) > *since_ms + ERROR_RETENTION_MS);

        let source_exhausted_row =
            self.maps.global_state.word(0, GLOBAL_STATE.source_exhausted_row()).swap(0, AcqRel) as usize;
        if let Some((_, server)) = self.services.servers.get(source_exhausted_row.wrapping_sub(1)) {
            let problem = format!(
                "full NAT has no free source address and port for {server}: add a route to the server, or more local addresses"
            );
            self.problem = Some((problem, millis(now)));
        }

        let expiry_result = self.apply_pending_expiries();
        let access =
            ConnectionAccess { maps: &self.maps, control_prog: &self.control_prog, now_ms: millis(now) };

        // Run every step, even if an earlier step fails.
        let results = [
            expiry_result,
            access.sweep(&self.services, &mut self.sweep),
            self.services.reclaim_old_plans(&self.maps),
            self.refresh_links(true),
        ];

        results
            .into_iter()
            .chain([self.next_hop_tracker.refresh(&self.maps, &self.services)])
            .collect::<io::Result<()>>()
            .map_err(to_plane_error)
    }

    fn flows(&mut self) -> Option<&mut dyn Flows> {
        Some(self)
    }

    fn close(&mut self) -> Result<(), PlaneError> {
        self.is_closed = true;
        self.attached_interfaces.close().map_err(to_plane_error)
    }
}

impl Flows for Accelerator {
    fn packet(&mut self, packet: &PacketInfo, now: Mono) -> PacketVerdict {
        let result =
            self.apply_pending_expiries().and_then(|()| self.access_at(now).packet(&self.services, packet));
        self.ok_or_record_error(result, now).unwrap_or(PacketVerdict::Drop)
    }

    fn find(&mut self, tuple: &Tuple, now: Mono) -> Option<FlowMatch> {
        let result =
            self.apply_pending_expiries().and_then(|()| self.access_at(now).find(&self.services, tuple));
        self.ok_or_record_error(result, now)?
    }
}

#[cfg(test)]
mod tests {
    use lvs_core::model::{ForwardMethod, Protocol, Scheduler, Scheduling, TcpFlags};
    use lvs_core::packet::build;
    use testkit::netns::Namespace;

    use super::*;
    use crate::bpf::Hook;
    use crate::bpf::maps::READERS;

    #[test]
    fn programs_count_runs_and_skip_inserts_during_deletion_needs_root() {
        let scheduling = Scheduling::BeforeFirewall;
        let options = AcceleratorOptions { hook: Hook::Tc, interfaces: Vec::new(), capacity: 16, scheduling };
        let namespace = Namespace::new("reclaim").unwrap();
        let mut plane = namespace.run_inside(|| Ok(Accelerator::open(&options)?)).unwrap();
        let [client, address, server] = [1, 2, 3].map(|host| SocketAddr::from(([10, 0, 0, host], 80)));
        let key = ServiceKey::Port { protocol: Protocol::Tcp, address };

        plane.set_service(&Service::new(key, Scheduler::Rr)).unwrap();
        plane.set_server(&key, &Server::new(server, ForwardMethod::Route, 1)).unwrap();

        let syn = build::tcp(client, address, &build::Segment { flags: TcpFlags::SYN, ..Default::default() });
        let frame = [&[0; 12][..], &[8, 0], &syn].concat();

        for (is_reclaiming, entries, finished_runs) in [(1, 0, 1), (0, 1, 2)] {
            plane.maps.global_state.store(0, GLOBAL_STATE.is_reclaiming(), is_reclaiming);
            plane.test_run(ProgramType::Tc, &frame, &mut [0; 2048], 1, Mono::ZERO).unwrap();

            let readers = &plane.maps.readers;
            let processors = 0..readers.map.definition().entries as usize;
            let runs: u64 = processors.map(|processor| readers.load(processor, READERS.runs())).sum();
            assert_eq!((plane.path().entries, runs), (entries, finished_runs << 32));
        }
    }
}
