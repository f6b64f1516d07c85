//! The daemon's operations on connections. It reads them from the maps, and changes them only through the control program.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};

use lvs_core::model::{
    Connection, ConnectionChanges, Direction, ExpireScope, Family, FlowMatch, FlowState, ForwardMethod,
    ForwardingInfo, PacketInfo, PacketVerdict, PredictedServer, Protocol, ServiceKey, Timeouts, Tuple,
};
use zerocopy::{FromZeros, IntoBytes};

use crate::bpf::layout::{
    CONTROL_REQUESTS_MAX, Entry, Flow, Key, LBLC_EXPIRY_MS, LblcKey, Reply, SYNC_TIME_SHIFT, ServerSet,
    TEMPLATE_EXTENSION_MS, Work, request, verdict, word,
};
use crate::bpf::maps::{
    FAMILIES, GLOBAL_STATE, Maps, SERVER, SERVICE, SETS_MAX, entry_bytes, padded, read, write,
};
use crate::bpf::program;
use crate::bpf::services::{ServiceIndex, is_idle, is_removed};
use crate::bpf::sys::{Map, MapDefinition, MappedMemory, Program, ProgramType};

/// Number of map records that are read in one batch.
const BATCH_RECORDS: u32 = 4096;
/// The normal number of batches per call of `sweep`.
const SWEEP_BATCHES: usize = 8;
/// The number of batches per call of `sweep` if the table is nearly full or many entries are due.
const SWEEP_BATCHES_MAX: usize = 32;
/// Interval between the starts of two sweep rounds, per million entries of capacity. The interval scales with the capacity, because
/// scanning empty buckets also takes time.
const SWEEP_INTERVAL_MS: u64 = 1000;
/// The maximum factor by which the sweep interval is lengthened. It is lengthened only if no timeout is short, and no entry is known
/// to expire before the longer interval ends.
const SWEEP_BACKOFF_MAX: u64 = 5;
const MINUTE_MS: u64 = 60_000;
/// Maximum number of attempts for a change that races with packets.
const RACE_ATTEMPTS_MAX: usize = 8;
const WORK_WORDS: usize = size_of::<Work>() / 8;

/// The control program and its request buffer.
pub(crate) struct ControlProgram {
    program: Program,
    memory: MappedMemory,
}

impl ControlProgram {
    pub fn new(maps: &Maps) -> io::Result<ControlProgram> {
        let value_bytes = 16 + CONTROL_REQUESTS_MAX * size_of::<Work>();
        let name = "plinth_desk".to_owned();
        let flags = MapDefinition::MMAPABLE;

        let map = Map::create(MapDefinition {
            name,
            kind: MapDefinition::ARRAY,
            key_bytes: 4,
            value_bytes: value_bytes as u32,
            entries: 1,
            flags,
        })?;

        let program =
            Program::load(ProgramType::Tc, "plinth_control", &program::control_program(maps, &map)?)?;
        Ok(ControlProgram { program, memory: map.mmap(0, value_bytes, true)? })
    }

    /// Runs all requests and fills in their results.
    fn run_request_batch(&self, works: &mut [Work]) -> io::Result<()> {
        let next = &self.memory.words()[0];
        let count = &self.memory.words()[1];
        let slots = &self.memory.words()[2..];

        for works in works.chunks_mut(CONTROL_REQUESTS_MAX) {
            for (work, slot) in works.iter().zip(slots.chunks(WORK_WORDS)) {
                write(slot, work);
            }

            next.store(0, Release);
            count.store(works.len() as u64, Release);

            while let left @ 1.. = works.len() as u64 - next.load(Acquire) {
                match self.program.run(&[0; 64], &mut [0; 64], left as u32) {
                    Err(e) if e.kind() != io::ErrorKind::Interrupted => return Err(e),
                    _ => {}
                }
            }

            for (work, slot) in works.iter_mut().zip(slots.chunks(WORK_WORDS)) {
                *work = read(slot);
            }
        }

        Ok(())
    }

    fn run_request(&self, work: Work) -> io::Result<Work> {
        let mut works = [work];
        self.run_request_batch(&mut works).map(|()| works[0])
    }
}

/// Progress of the sweep rounds through the maps.
#[derive(Default)]
pub(crate) struct SweepProgress {
    cursor: Option<u64>,
    next_ms: u64,
    /// The next round does not begin before this time.
    earliest_ms: u64,
    /// Records found in the middle of removal, in this round and in the previous round.
    dying: [Vec<Key>; 2],
    set_cursor: Option<u32>,
    next_set_sweep_ms: u64,
    /// Number of lblc and lblcr server sets retained in this round and in the previous round.
    sets: [u32; 2],
}

/// Access to the connections at a given time.
#[derive(Clone, Copy)]
pub(crate) struct ConnectionAccess<'a> {
    pub maps: &'a Maps,
    pub control_prog: &'a ControlProgram,
    pub now_ms: u64,
}

fn control_request(request: u8, flow: Flow) -> Work {
    Work { request, flow, ..Work::new_zeroed() }
}

/// Whether a connection received from another director is one that the local program could have created.
fn is_self_consistent(remote: &Connection) -> bool {
    let family = Family::of(remote.tuple.source.ip());
    let is_udp = remote.tuple.protocol == Protocol::Udp && !remote.is_template;
    let has_local = remote.forward == ForwardMethod::FullNat && !remote.is_template;
    remote.service.family() == family
        && (!remote.forward.translates() || Family::of(remote.server.ip()) == family)
        && remote.local.map(|local| Family::of(local.ip())) == has_local.then_some(family)
        && (remote.state == FlowState::Udp) == is_udp
}

impl ConnectionAccess<'_> {
    fn flow(self, key: Key, entry: Entry) -> Flow {
        Flow { key, entry, now: self.now_ms }
    }

    /// Runs requests that may delete entries.
    fn delete(self, works: &mut [Work]) -> io::Result<()> {
        works
            .chunks_mut(CONTROL_REQUESTS_MAX)
            .try_for_each(|works| self.maps.reclaim(|| self.control_prog.run_request_batch(works)))
    }

    /// Returns the record stored under `key`, of whatever kind.
    fn record(self, key: Key) -> io::Result<Option<Flow>> {
        let mut entry = Entry::new_zeroed();
        let value = &mut entry.as_mut_bytes()[..entry_bytes(key.family())];
        Ok(self.maps.flows[key.family() as usize].get(key.bytes(), value)?.then(|| self.flow(key, entry)))
    }

    fn entry(self, tuple: &Tuple, is_template: bool) -> io::Result<Option<Flow>> {
        let found = Key::of(tuple, is_template).map(|key| self.record(key)).transpose()?;
        Ok(found.flatten().filter(Flow::is_entry))
    }

    /// Returns the remaining lifetime, or `None` if the entry has expired.
    fn remaining_ms(self, flow: &Flow) -> io::Result<Option<u64>> {
        match flow.entry.expires_ms().saturating_sub(self.now_ms) {
            0 if flow.key.is_template() => {
                let refcount = self.record(flow.key.refcount_key_for(flow.entry.serial))?;
                Ok(refcount.filter(|refcount| refcount.entry.word > 0).map(|_| TEMPLATE_EXTENSION_MS))
            }
            left_ms => Ok((left_ms > 0).then_some(left_ms)),
        }
    }

    /// Appends one batch of entries to `found`, including those being removed. Returns the next batch's cursor: the address
    /// family in the high 32 bits, the bucket in the low 32 bits.
    fn read_batch(
        self,
        services: &ServiceIndex,
        from: u64,
        found: &mut Vec<Flow>,
    ) -> io::Result<Option<u64>> {
        let family = (from >> 32) as usize;
        let Some(map) = self.maps.flows.get(family) else { return Ok(None) };
        let mut next = None;

        if services.has_served_family[family] && self.maps.global_state.load(0, GLOBAL_STATE.entries()) > 0 {
            next = map.batch(from as u32, BATCH_RECORDS, |key, entry| {
                found.extend(Some(self.flow(padded(key), padded(entry))).filter(Flow::is_or_was_entry));
            })?;
        }

        let next_family = (family + 1 < FAMILIES.len()).then_some((family as u64 + 1) << 32);
        Ok(next.map(|bucket| (family as u64) << 32 | u64::from(bucket)).or(next_family))
    }

    pub fn walk(
        self,
        services: &ServiceIndex,
        from: u64,
        found: &mut Vec<Connection>,
    ) -> io::Result<Option<u64>> {
        let mut flows = Vec::new();
        let next = self.read_batch(services, from, &mut flows)?;

        for flow in flows.iter().filter(|flow| flow.is_entry() && !flow.entry.has(word::ONE_SHOT)) {
            // A remaining time of 0 would mean that the connection was ended.
            found.extend(services.connection(flow, self.remaining_ms(flow)?.unwrap_or(1)));
        }
        Ok(next)
    }

    pub fn packet(self, services: &ServiceIndex, packet: &PacketInfo) -> io::Result<PacketVerdict> {
        let Some(key) = Key::of(&packet.tuple, false) else { return Ok(PacketVerdict::Pass) };
        let flags = if packet.tuple.protocol == Protocol::Tcp { packet.flags.0 } else { 0 };
        let request = control_request(request::PACKET, self.flow(key, Entry::new_zeroed()));
        let request = Work { bytes: packet.bytes, mark: packet.mark, flags, ..request };
        let mut reply = self.control_prog.run_request(request)?;

        for _ in 0..RACE_ATTEMPTS_MAX {
            let removal = match reply.verdict {
                verdict::EXPIRED => request::REMOVE,
                verdict::REPLACED => request::FINISH,
                _ => break,
            };

            self.delete(&mut [control_request(removal, reply.flow)])?;
            reply = self.control_prog.run_request(request)?;
        }

        if reply.verdict == verdict::DONE && reply.flow.entry.has(word::ONE_SHOT) {
            self.delete(&mut [control_request(request::FINISH, reply.flow)])?;
        }

        Ok(match reply.verdict {
            verdict::DONE => services
                .flow_match(&reply.flow, reply.is_outbound != 0)
                .map_or(PacketVerdict::Drop, PacketVerdict::Forward),
            verdict::PASS => PacketVerdict::Pass,
            verdict::REJECT => PacketVerdict::Reject,
            _ => PacketVerdict::Drop,
        })
    }

    pub fn find(self, services: &ServiceIndex, tuple: &Tuple) -> io::Result<Option<FlowMatch>> {
        let Some(key) = Key::of(tuple, false) else { return Ok(None) };
        let mut found = self.record(key)?;
        let reply = found.filter(|flow| flow.entry.word == word::REPLY);
        if let Some(reply) = reply {
            found = self.record(padded::<Reply>(reply.entry.as_bytes()).key)?;
        }

        let alive = found.filter(|flow| flow.entry.expires_ms() > self.now_ms);
        Ok(alive.and_then(|flow| services.flow_match(&flow, reply.is_some())))
    }

    /// Whether the client's next packet would reuse this connection. If the connection is not active, the packet is assumed to be
    /// a SYN.
    fn would_be_reused(self, entry: &Entry) -> bool {
        let state = entry.state();
        let slot = entry.slot();

        match state {
            _ if lvs_core::table::is_active(state) => true,
            _ if is_removed(self.maps, slot) => false,
            FlowState::Udp => true,
            _ if self.maps.servers.load(slot, SERVER.weight()) == 0 => false,
            FlowState::TimeWait | FlowState::Close => entry.serial != 0,
            _ => true,
        }
    }

    pub fn predict(
        self,
        services: &ServiceIndex,
        key: &ServiceKey,
        tuple: &Tuple,
    ) -> io::Result<PredictedServer> {
        let indexed = services.get(key)?;
        let alive = |flow: Option<Flow>| match flow {
            Some(flow) => {
                Ok(self.remaining_ms(&flow)?.and_then(|left_ms| services.connection(&flow, left_ms)))
            }
            None => io::Result::Ok(None),
        };
        if let Some(connection) =
            alive(self.entry(tuple, false)?.filter(|flow| self.would_be_reused(&flow.entry)))?
        {
            return Ok(PredictedServer::Connection(connection));
        }

        if let Some(persistence) = indexed.service.persistence {
            let is_usable = |flow: &Flow| {
                let row = self.maps.servers.get(flow.entry.slot());
                row.service == indexed.row as u64 + 1 && (row.weight > 0 || row.load >> 32 > 0)
            };

            let template = Connection::template_tuple(key, tuple.source.ip(), persistence.mask);
            if let Some(template) = alive(self.entry(&template, true)?.filter(is_usable))? {
                return Ok(PredictedServer::Template(template));
            }
        }

        let Some(key) = Key::of(tuple, false) else { return Ok(PredictedServer::NoServer) };
        let request = control_request(request::PREDICT, self.flow(key, Entry::new_zeroed()));
        let best =
            self.control_prog.run_request(Work { service: indexed.row as u32 + 1, ..request })?.scan.best;

        Ok(services
            .servers
            .get(best as usize)
            .map_or(PredictedServer::NoServer, |(_, server)| PredictedServer::Scheduled(*server)))
    }

    /// Ends the connections of all servers in `rows` in a single table walk.
    pub fn expire_connections(
        self,
        services: &ServiceIndex,
        rows: &BTreeMap<usize, ExpireScope>,
    ) -> io::Result<()> {
        let is_done = |slot: usize| {
            let only_templates = rows[&slot] == ExpireScope::Unbound
                && matches!(services.servers[slot].0, ServiceKey::Port { protocol: Protocol::Tcp, .. });
            is_idle(self.maps, slot)
                || only_templates && self.maps.servers.load(slot, SERVER.templates()) == 0
        };

        let should_end = |flow: &Flow| {
            let is_unbound = flow.key.is_template() || flow.entry.state() == FlowState::Udp;
            rows.get(&flow.entry.slot()).is_some_and(|scope| *scope == ExpireScope::All || is_unbound)
        };

        for family in FAMILIES {
            let mut left: Vec<usize> =
                rows.keys().copied().filter(|slot| services.servers[*slot].0.family() == family).collect();
            let mut at = Some((family as u64) << 32);
            while let Some(from) = at.filter(|at| at >> 32 == family as u64) {
                while left.pop_if(|slot| is_done(*slot)).is_some() {}

                if left.is_empty() {
                    break;
                }

                let mut flows = Vec::new();
                at = self.read_batch(services, from, &mut flows)?;

                let mut works: Vec<Work> = flows
                    .into_iter()
                    .filter(should_end)
                    .map(|flow| control_request(request::FINISH, flow))
                    .collect();

                for _ in 0..RACE_ATTEMPTS_MAX {
                    self.delete(&mut works)?;
                    works.retain(|work| work.verdict == verdict::RETRY);
                }
            }
        }

        Ok(())
    }

    /// Whether the local entry takes precedence over the received entry, `remote`.
    fn local_entry_wins(
        self,
        services: &ServiceIndex,
        existing: &Flow,
        remote: &Connection,
    ) -> io::Result<bool> {
        let [tcp, tcp_fin, udp] = [FlowState::Established, FlowState::FinWait, FlowState::Udp].map(|state| {
            (self.maps.global_state.load(0, GLOBAL_STATE.timeouts().nth(state as usize)) / 1000) as u32
        });
        let existing =
            self.remaining_ms(existing)?.and_then(|left_ms| services.connection(existing, left_ms));

        Ok(existing.is_some_and(|existing| {
            lvs_core::table::local_entry_wins(&existing, remote, &Timeouts { tcp, tcp_fin, udp })
        }))
    }

    /// Makes one attempt to adopt a connection received from another director.
    fn try_adopt(self, services: &mut ServiceIndex, key: Key, remote: &Connection) -> io::Result<u8> {
        let server_key = (remote.service, remote.server);
        if let Some(existing) = self.record(key)?.filter(Flow::is_entry) {
            let old = services.connection(&existing, 0).filter(|old| (old.service, old.server) == server_key);
            if self.local_entry_wins(services, &existing, remote)? {
                return Ok(verdict::DONE);
            }

            if remote.expires_ms > 0
                && old.is_some_and(|old| (old.forward, old.local) == (remote.forward, remote.local))
            {
                let mut request = control_request(
                    request::REPLACE,
                    self.flow(key, Entry::adopted(remote, existing.entry.slot(), self.now_ms)),
                );

                request.scan.load = existing.entry.word;
                return Ok(self.control_prog.run_request(request)?.verdict);
            }

            let mut removal = [control_request(request::REMOVE, existing)];
            self.delete(&mut removal)?;

            if removal[0].verdict != verdict::DONE {
                return Ok(verdict::RETRY);
            }
        }

        if remote.expires_ms == 0 {
            return Ok(verdict::DONE);
        }

        let has_capacity = self.maps.global_state.load(0, GLOBAL_STATE.entries())
            < self.maps.global_state.load(0, GLOBAL_STATE.capacity());
        let Some(slot) = services.slot(self.maps, server_key).filter(|_| has_capacity) else {
            return Ok(verdict::DROP);
        };

        Ok(self
            .control_prog
            .run_request(control_request(
                request::INSERT,
                self.flow(key, Entry::adopted(remote, slot, self.now_ms)),
            ))?
            .verdict)
    }

    /// Adopts connections received from another director, and returns how many did not fit. If packets keep changing an existing
    /// entry, that entry is in use locally and is not replaced.
    pub fn adopt(self, services: &mut ServiceIndex, connections: &[Connection]) -> io::Result<usize> {
        let mut dropped = 0;
        for remote in connections.iter().filter(|remote| is_self_consistent(remote)) {
            let Some(key) = Key::of(&remote.tuple, remote.is_template) else { continue };
            for _ in 0..RACE_ATTEMPTS_MAX {
                match self.try_adopt(services, key, remote)? {
                    verdict::DONE => {}
                    verdict::DROP => dropped += 1,
                    _ => continue,
                }
                break;
            }
        }

        Ok(dropped)
    }

    pub fn changes(self, services: &ServiceIndex) -> ConnectionChanges {
        let overflowed = self.maps.global_state.word(0, GLOBAL_STATE.has_overflowed()).swap(0, AcqRel) != 0;
        let mut connections = Vec::new();
        let mut positions = BTreeMap::new();

        for flow in self.maps.drain_change_ring() {
            let is_ended = flow.entry.expires_ms() == 0;
            let left_ms =
                if is_ended { 0 } else { flow.entry.expires_ms().saturating_sub(self.now_ms).max(1) };
            let Some(connection) = services.connection(&flow, left_ms) else { continue };

            // Report only the last update of each connection. If a connection ends and its tuple is reused, report both connections.
            let name = (connection.tuple, connection.is_template, connection.server);
            let position = *positions.entry(name).or_insert(connections.len());
            match connections.get_mut(position) {
                Some(earlier) => *earlier = connection,
                None => connections.push(connection),
            }

            if is_ended {
                positions.remove(&name);
            }
        }

        ConnectionChanges { connections, overflowed }
    }

    fn needs_sweep(self, entry: &Entry) -> bool {
        let needs_sync = entry.word & (word::SHARED | word::ADOPTED | word::EXPIRY_EXTENDED)
            == word::SHARED | word::EXPIRY_EXTENDED;
        let is_change_tracking_on =
            || self.maps.global_state.load(0, GLOBAL_STATE.is_change_tracking_on()) != 0;

        entry.expires_ms() <= self.now_ms
            || needs_sync
                && u64::from(entry.next_sync_at) <= self.now_ms >> SYNC_TIME_SHIFT
                && is_change_tracking_on()
    }

    pub fn sweep(self, services: &ServiceIndex, sweep: &mut SweepProgress) -> io::Result<()> {
        let entries = self.maps.global_state.load(0, GLOBAL_STATE.entries());
        let capacity = self.maps.global_state.load(0, GLOBAL_STATE.capacity());
        let mut is_urgent = entries >= capacity - capacity / 16;

        if sweep.cursor.is_none() && (self.now_ms >= sweep.next_ms || entries >= capacity) {
            let timeout = |state| self.maps.global_state.load(0, GLOBAL_STATE.timeouts().nth(state as usize));
            let shortest_ms =
                [FlowState::Established, FlowState::FinWait, FlowState::Udp].map(timeout).into_iter().min();
            let rounds = (shortest_ms.unwrap_or(0) / SWEEP_INTERVAL_MS / 8).clamp(1, SWEEP_BACKOFF_MAX);
            let round_ms = SWEEP_INTERVAL_MS * (capacity >> 20).max(1);

            sweep.cursor = Some(0);
            sweep.earliest_ms = self.now_ms + round_ms;
            sweep.next_ms = self.now_ms + rounds * round_ms;
            sweep.dying = [Vec::new(), std::mem::take(&mut sweep.dying[0])];
        }

        for batches in 0..SWEEP_BATCHES_MAX {
            let Some(from) = sweep.cursor.filter(|_| batches < SWEEP_BATCHES || is_urgent) else { break };
            let mut flows = Vec::new();
            sweep.cursor = self.read_batch(services, from, &mut flows)?;

            for flow in flows.extract_if(.., |flow| !flow.is_entry()) {
                // The kernel denies a program access to a bucket that is being read, so a removal can fail. Delete the leftover
                // record here, because it would block its tuple forever.
                if sweep.dying[1].contains(&flow.key) {
                    self.maps
                        .reclaim(|| self.maps.flows[flow.key.family() as usize].delete(flow.key.bytes()))?;
                } else {
                    sweep.dying[0].push(flow.key);
                }
            }

            let expiries =
                flows.iter().map(|flow| flow.entry.expires_ms()).filter(|at_ms| *at_ms > self.now_ms);
            sweep.next_ms = expiries.fold(sweep.next_ms, u64::min).max(sweep.earliest_ms);
            flows.retain(|flow| self.needs_sweep(&flow.entry));
            flows.sort_by_key(|flow| flow.entry.expires_ms());
            is_urgent |= flows.len() > BATCH_RECORDS as usize / 16;
            self.delete(
                &mut flows.into_iter().map(|flow| control_request(request::SWEEP, flow)).collect::<Vec<_>>(),
            )?;
        }

        self.sweep_sets(services, sweep)
    }

    /// Deletes the server sets of unused lblc and lblcr destinations. A set expires after a day, or after six minutes if there
    /// are many destinations.
    fn sweep_sets(self, services: &ServiceIndex, sweep: &mut SweepProgress) -> io::Result<()> {
        if sweep.set_cursor.is_none() && self.now_ms >= sweep.next_set_sweep_ms {
            sweep.set_cursor = Some(0);
            sweep.next_set_sweep_ms = self.now_ms + MINUTE_MS;
            sweep.sets = [0, sweep.sets[0]];
        }

        let Some(from) = sweep.set_cursor else { return Ok(()) };
        let lblc_ids =
            services.all.values().map(|indexed| self.maps.services.load(indexed.row, SERVICE.lblc_id()));
        let lblc_ids: BTreeSet<u64> = lblc_ids.collect();
        let mut stale: Vec<LblcKey> = Vec::new();
        let idle_ms = if sweep.sets[1] > SETS_MAX / 3 * 2 { 6 * MINUTE_MS } else { LBLC_EXPIRY_MS };

        sweep.set_cursor = self.maps.sets.batch(from, BATCH_RECORDS / 8, |key, set| {
            let key: LblcKey = padded(key);
            if lblc_ids.contains(&key.lblc_id) && padded::<ServerSet>(set).used + idle_ms > self.now_ms {
                sweep.sets[0] += 1;
            } else {
                stale.push(key);
            }
        })?;

        stale.iter().try_for_each(|key| self.maps.reclaim(|| self.maps.sets.delete(key.as_bytes())).map(drop))
    }
}

impl ServiceIndex {
    fn connection(&self, flow: &Flow, left_ms: u64) -> Option<Connection> {
        Some(flow.connection(*self.servers.get(flow.entry.slot())?, left_ms))
    }

    fn flow_match(&self, flow: &Flow, is_outbound: bool) -> Option<FlowMatch> {
        Some(FlowMatch {
            direction: if is_outbound { Direction::Outbound } else { Direction::Inbound },
            forwarding: ForwardingInfo::from(&self.connection(flow, 0)?),
            is_in_handshake: program::HANDSHAKE_STATES.contains(&flow.entry.state()),
        })
    }
}
