//! Applies random changes and packets to the table, and to a model that stores plain lists and recounts them for each query.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use base::Entropy;
use base::random::SeededRandom;
use lvs_core::model::{
    Connection, Direction, ExpireScope, Family, FlowState, ForwardMethod, PacketVerdict, Persistence, Plane,
    PredictedServer, Protocol, Scheduler, Server, Service, TcpFlags, Timeouts, Tuple,
};
use lvs_core::table::{is_active, next_state};
use world::{RandomExt, each_seed};

use crate::table::{ACK, FIN, RST, SYN, TableFixture, server};

struct ModelEntry {
    c: Connection,
    until_ms: u64,
    id: u32,
    template: Option<u32>,
}

#[derive(Default)]
struct Model {
    list: Vec<Server>,
    entries: Vec<ModelEntry>,
    ids: u32,
    /// The server that rr or wrr chose last.
    last: Option<SocketAddr>,
    level: i64,
}

impl Model {
    fn count(&self, server: SocketAddr) -> [u32; 3] {
        let of = |is: fn(&Connection) -> bool| {
            self.entries.iter().filter(|entry| entry.c.server == server && is(&entry.c)).count() as u32
        };
        [
            of(|c| !c.is_template && is_active(c.state)),
            of(|c| !c.is_template && !is_active(c.state)),
            of(|c| c.is_template),
        ]
    }

    fn weight(&self, server: SocketAddr) -> Option<u32> {
        self.list.iter().find(|s| s.address == server).map(|s| s.weight)
    }

    fn step_and_top(&self) -> (i64, i64) {
        let max = self.list.iter().map(|s| s.weight).max().unwrap_or(0);
        let step =
            (1..=max).rev().find(|d| self.list.iter().all(|s| s.weight.is_multiple_of(*d))).unwrap_or(1);
        (step.into(), (max + 1 - step).into())
    }

    fn changed(&mut self, scheduler: Scheduler) {
        let (step, top) = self.step_and_top();
        self.last = self.last.filter(|_| scheduler == Scheduler::Rr);
        self.level = match self.level {
            level if level == 0 || level > top => top,
            level if step > 1 => level - level % step + 1,
            level => level,
        };
    }

    /// Chooses a server. For a scheduler that has its own tests, the model accepts the table's choice, `actual`, if that server has a
    /// non-zero weight.
    fn choose(&mut self, scheduler: Scheduler, actual: Option<SocketAddr>) -> Option<SocketAddr> {
        let available: Vec<Server> = self.list.iter().copied().filter(|s| s.weight > 0).collect();
        available.first()?;

        if matches!(scheduler, Scheduler::Rr | Scheduler::Wrr) {
            let mut index = self.list.iter().position(|s| Some(s.address) == self.last).map_or(0, |p| p + 1);
            loop {
                if index == self.list.len() {
                    let (step, top) = self.step_and_top();
                    index = 0;
                    self.level = if self.level > step { self.level - step } else { top };
                }

                if i64::from(self.list[index].weight)
                    >= if scheduler == Scheduler::Rr { 1 } else { self.level }
                {
                    self.last = Some(self.list[index].address);
                    return self.last;
                }

                index += 1;
            }
        }

        let cost = |s: &Server| {
            let [active, inactive, _] = self.count(s.address).map(f64::from);
            let weight = f64::from(s.weight);

            match scheduler {
                Scheduler::Lc => Some(active * 257.0 + inactive),
                Scheduler::Wlc => Some((active * 257.0 + inactive) / weight),
                Scheduler::Nq if active == 0.0 => Some(0.0),
                Scheduler::Sed | Scheduler::Nq => Some((active + 1.0) / weight),
                Scheduler::Fo => Some(-weight),
                Scheduler::Ovf => (active <= weight).then_some(-weight),
                _ => (Some(s.address) == actual).then_some(0.0),
            }
        };

        let costs = available.iter().filter_map(|s| Some((cost(s)?, s.address)));
        costs.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, address)| address)
    }

    fn add_entry(&mut self, c: Connection, template: Option<u32>) -> usize {
        self.ids += 1;
        self.entries.push(ModelEntry { c, until_ms: 0, id: self.ids, template });
        self.entries.len() - 1
    }

    fn create_connection(
        &mut self,
        fixture: &TableFixture,
        tuple: Tuple,
        actual: Option<SocketAddr>,
    ) -> Option<usize> {
        let Service { key, persistence, scheduler, .. } = fixture.service;
        let template_key = persistence.map(|p| Connection::template_tuple(&key, tuple.source.ip(), p.mask));
        let is_clients_template =
            |entry: &ModelEntry| entry.c.is_template && Some(entry.c.tuple) == template_key;
        let is_usable = |entry: &ModelEntry| {
            self.weight(entry.c.server).is_some_and(|w| w > 0 || self.count(entry.c.server)[0] > 0)
        };
        let usable_template =
            self.entries.iter().position(|entry| is_clients_template(entry) && is_usable(entry));

        if usable_template.is_none() {
            self.entries.retain(|entry| !is_clients_template(entry));
        }

        let server = usable_template
            .map(|index| self.entries[index].c.server)
            .or_else(|| self.choose(scheduler, actual))?;
        let state = if tuple.protocol == Protocol::Udp { FlowState::Udp } else { FlowState::None };
        let forward = fixture.forward;
        let local = None;

        let is_template = false;
        let is_adopted = false;
        let c = Connection {
            service: key,
            tuple,
            server,
            forward,
            local,
            state,
            expires_ms: 0,
            is_template,
            is_adopted,
        };

        let template = template_key.zip(persistence).map(|(tuple, persistence)| {
            let index = usable_template.unwrap_or_else(|| {
                self.add_entry(Connection { tuple, state: FlowState::None, is_template: true, ..c }, None)
            });
            self.entries[index].until_ms = fixture.ms + u64::from(persistence.timeout_s) * 1000;

            self.entries[index].id
        });

        Some(self.add_entry(c, template))
    }

    fn step(
        &mut self,
        index: usize,
        direction: Direction,
        flags: u8,
        now_ms: u64,
    ) -> Result<SocketAddr, PacketVerdict> {
        self.weight(self.entries[index].c.server).ok_or(PacketVerdict::Drop)?;
        let entry = &mut self.entries[index];
        entry.c.state = next_state(entry.c.state, direction, entry.c.forward.translates(), TcpFlags(flags));
        entry.until_ms = now_ms + u64::from(Timeouts::default().of(entry.c.state)) * 1000;

        Ok(entry.c.server)
    }

    fn inbound(
        &mut self,
        fixture: &TableFixture,
        tuple: Tuple,
        flags: u8,
        actual: Option<SocketAddr>,
    ) -> Result<SocketAddr, PacketVerdict> {
        let is_udp = tuple.protocol == Protocol::Udp;
        let is_syn = flags == SYN;

        if let Some(index) =
            self.entries.iter().position(|entry| !entry.c.is_template && entry.c.tuple == tuple)
        {
            let entry = &self.entries[index];
            let weight = self.weight(self.entries[index].c.server);
            let is_finished =
                matches!(entry.c.state, FlowState::TimeWait | FlowState::Close) && entry.template.is_none();
            let is_quiesced = weight == Some(0);

            if !if is_udp {
                weight.is_none()
            } else {
                is_syn && (weight.is_none() || is_quiesced || is_finished)
            } {
                return self.step(index, Direction::Inbound, flags, fixture.ms);
            }

            self.entries.remove(index);
        }

        if !is_udp && !is_syn {
            return Err(PacketVerdict::Pass);
        }

        let index = self.create_connection(fixture, tuple, actual).ok_or(PacketVerdict::Reject)?;
        self.step(index, Direction::Inbound, flags, fixture.ms)
    }

    /// Expires entries. If a template and its last connection expire together, the table may process either first.
    fn expire(&mut self, now_ms: u64, actual: &[Connection]) {
        let referenced_templates = |entries: &[ModelEntry]| {
            entries.iter().filter_map(|entry| entry.template).collect::<BTreeSet<u32>>()
        };
        let before = referenced_templates(&self.entries);

        self.entries.retain(|entry| entry.c.is_template || entry.until_ms > now_ms);
        let after = referenced_templates(&self.entries);
        self.entries.retain_mut(|entry| {
            if entry.until_ms > now_ms {
                return true;
            }

            entry.until_ms = now_ms + 60_000;
            after.contains(&entry.id)
                || before.contains(&entry.id) && actual.iter().any(|c| c.tuple == entry.c.tuple)
        });
    }
}

fn outcome(verdict: PacketVerdict) -> Result<SocketAddr, PacketVerdict> {
    if let PacketVerdict::Forward(found) = verdict { Ok(found.forwarding.destination) } else { Err(verdict) }
}

fn apply_random_action(fixture: &mut TableFixture, model: &mut Model, random: &mut SeededRandom) {
    let n = 1 + random.below(5) as u8;
    let flags = random.pick(&[SYN, SYN, SYN, ACK, ACK, FIN, RST, 0]);
    let index = model.list.iter().position(|s| s.address == server(n));

    match random.below(100) {
        0..6 => {
            let new = Server::new(server(n), fixture.forward, random.pick(&[0, 0, 1, 2, 3, 4, 6, 12]));
            fixture.set_weight(n, new.weight);

            match index {
                Some(index) => model.list[index] = new,
                None => model.list.insert(0, new),
            }

            model.changed(fixture.service.scheduler);
        }
        6..8 => {
            fixture.remove(n);
            let Some(index) = index else { return };
            if model.last == Some(model.list.remove(index).address) {
                model.last = index.checked_sub(1).map(|before| model.list[before].address);
            }

            model.changed(fixture.service.scheduler);
        }
        8 => {
            let scope = random.pick(&[ExpireScope::All, ExpireScope::Unbound]);
            fixture.table.expire_connections(&fixture.service.key, server(n), scope).unwrap();

            let is_retained =
                |c: &Connection| scope == ExpireScope::Unbound && !c.is_template && c.state != FlowState::Udp;
            model.entries.retain(|entry| entry.c.server != server(n) || is_retained(&entry.c));
        }
        9..14 => {
            // Advance by whole ticks of the table's timers.
            fixture.ms += 8000 * random.pick(&[1, 1, 2, 8, 40, 500]);
            fixture.table.maintain(fixture.now()).unwrap();
            model.expire(fixture.ms, &fixture.connections());
        }
        14..30 if !model.entries.is_empty() => {
            let index = random.below(model.entries.len() as u64) as usize;
            let Some(reply) = model.entries[index].c.reply() else { return };
            assert_eq!(
                outcome(fixture.packet(reply, flags)),
                model.step(index, Direction::Outbound, flags, fixture.ms)
            );
        }
        _ => {
            let tuple = fixture.tuple(random.below(12) as u32, 1 + random.below(4) as u16);
            let is_new = !model.entries.iter().any(|entry| entry.c.tuple == tuple);
            let predicted = fixture.table.predict(&fixture.service.key, &tuple, fixture.now()).unwrap();
            let actual = outcome(fixture.packet(tuple, flags));

            assert_eq!(actual, model.inbound(fixture, tuple, flags, actual.ok()));
            match predicted {
                _ if !is_new || flags != SYN => {}
                PredictedServer::Template(c) => assert_eq!(actual, Ok(c.server)),
                PredictedServer::Scheduled(to) => assert!(actual == Ok(to) && model.weight(to) > Some(0)),
                other => assert_eq!((other, actual), (PredictedServer::NoServer, Err(PacketVerdict::Reject))),
            }
        }
    }
}

#[test]
fn table_matches_reference_model() {
    each_seed(13 * 8, |seed| {
        let mut random = SeededRandom::new(seed);
        let mut model = Model::default();
        let protocol = random.pick(&[Protocol::Tcp, Protocol::Tcp, Protocol::Udp]);
        let forward = random.pick(&[ForwardMethod::Nat, ForwardMethod::Route]);
        let service = TableFixture::new(protocol, Scheduler::ALL[seed as usize % 13].0, forward, &[]).service;

        // A small capacity makes the hash chains long.
        let mut fixture = TableFixture::of(service, 64, forward, &[]);
        let mask = Family::Inet.mask(random.pick(&[30, 32]));
        fixture.change(|service| {
            service.persistence = random.one_in(2).then_some(Persistence { timeout_s: 50, mask });
            service.flags.fallback = random.one_in(2);
        });

        fixture.table.track_changes(random.one_in(2)).unwrap();
        for _ in 0..500 {
            apply_random_action(&mut fixture, &mut model, &mut random);
            fixture.table.changes(fixture.now()).unwrap();

            let summary = |c: &Connection, left| (c.tuple, c.server, c.state, c.is_template, left);
            let actual: BTreeSet<_> =
                fixture.connections().iter().map(|c| summary(c, u64::from(c.expires_ms))).collect();
            assert_eq!(
                actual,
                model.entries.iter().map(|entry| summary(&entry.c, entry.until_ms - fixture.ms)).collect()
            );

            let servers = fixture.table.stats().unwrap().remove(0).servers;
            let actual: Vec<_> =
                servers.iter().map(|f| (f.server, [f.active, f.inactive, f.templates])).collect();
            assert_eq!(actual, model.list.iter().map(|s| (*s, model.count(s.address))).collect::<Vec<_>>());
        }
    });
}
