//! Applies random changes and packets to the table, and to a model that stores plain lists and recounts them for each query.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use base::Entropy;
use base::random::SeededRandom;
use lvs_model::{
    Connection, Direction, ExpireScope, Family, FlowState, ForwardMethod, PacketVerdict, Persistence, Plane,
    PredictedServer, Protocol, Scheduler, Server, Service, TcpFlags, Timeouts, Tuple,
};
use plinth_lvs_table::{is_active, next_state};
use world::{RandomExt, each_seed};

use crate::{ACK, FIN, RST, SYN, TableFixture, server};

struct ModelEntry {
    c: Connection,
    until_ms: u64,
    id: u32,
    template: Option<u32>,
}

#[derive(Default)]
struct Model {
    list: Vec<Server>,
    kept: Vec<ModelEntry>,
    ids: u32,
    /// The server that rr or wrr chose last.
    last: Option<SocketAddr>,
    level: i64,
}

impl Model {
    fn count(&self, server: SocketAddr) -> [u32; 3] {
        let of = |is: fn(&Connection) -> bool| {
            self.kept.iter().filter(|k| k.c.server == server && is(&k.c)).count() as u32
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
        let most = self.list.iter().map(|s| s.weight).max().unwrap_or(0);
        let step =
            (1..=most).rev().find(|d| self.list.iter().all(|s| s.weight.is_multiple_of(*d))).unwrap_or(1);
        (step.into(), (most + 1 - step).into())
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

    /// Chooses a server. Schedulers that have their own tests only need to choose one with a non-zero weight.
    fn choose(&mut self, scheduler: Scheduler, theirs: Option<SocketAddr>) -> Option<SocketAddr> {
        let open: Vec<Server> = self.list.iter().copied().filter(|s| s.weight > 0).collect();
        open.first()?;
        if matches!(scheduler, Scheduler::Rr | Scheduler::Wrr) {
            let mut place = self.list.iter().position(|s| Some(s.address) == self.last).map_or(0, |p| p + 1);
            loop {
                if place == self.list.len() {
                    let (step, top) = self.step_and_top();
                    (place, self.level) = (0, if self.level > step { self.level - step } else { top });
                }
                if i64::from(self.list[place].weight)
                    >= if scheduler == Scheduler::Rr { 1 } else { self.level }
                {
                    self.last = Some(self.list[place].address);
                    return self.last;
                }
                place += 1;
            }
        }
        let cost = |s: &Server| {
            let ([active, inactive, _], weight) = (self.count(s.address).map(f64::from), f64::from(s.weight));
            match scheduler {
                Scheduler::Lc => Some(active * 257.0 + inactive),
                Scheduler::Wlc => Some((active * 257.0 + inactive) / weight),
                Scheduler::Nq if active == 0.0 => Some(0.0),
                Scheduler::Sed | Scheduler::Nq => Some((active + 1.0) / weight),
                Scheduler::Fo => Some(-weight),
                Scheduler::Ovf => (active <= weight).then_some(-weight),
                _ => (Some(s.address) == theirs).then_some(0.0),
            }
        };
        let costs = open.iter().filter_map(|s| Some((cost(s)?, s.address)));
        costs.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, address)| address)
    }

    fn keep(&mut self, c: Connection, template: Option<u32>) -> usize {
        self.ids += 1;
        self.kept.push(ModelEntry { c, until_ms: 0, id: self.ids, template });
        self.kept.len() - 1
    }

    fn begin(&mut self, rig: &TableFixture, tuple: Tuple, theirs: Option<SocketAddr>) -> Option<usize> {
        let Service { key, persistence, scheduler, .. } = rig.service;
        let known = persistence.map(|p| Connection::template_tuple(&key, tuple.source.ip(), p.mask));
        let is_its = |k: &ModelEntry| k.c.is_template && Some(k.c.tuple) == known;
        let holds =
            |k: &ModelEntry| self.weight(k.c.server).is_some_and(|w| w > 0 || self.count(k.c.server)[0] > 0);
        let held = self.kept.iter().position(|k| is_its(k) && holds(k));
        if held.is_none() {
            self.kept.retain(|k| !is_its(k));
        }
        let server =
            held.map(|place| self.kept[place].c.server).or_else(|| self.choose(scheduler, theirs))?;
        let state = if tuple.protocol == Protocol::Udp { FlowState::Udp } else { FlowState::None };
        let (forward, local, is_template, is_adopted) = (rig.forward, None, false, false);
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
        let template = known.zip(persistence).map(|(tuple, persistence)| {
            let place = held.unwrap_or_else(|| {
                self.keep(Connection { tuple, state: FlowState::None, is_template: true, ..c }, None)
            });
            self.kept[place].until_ms = rig.ms + u64::from(persistence.timeout_s) * 1000;
            self.kept[place].id
        });
        Some(self.keep(c, template))
    }

    fn step(
        &mut self,
        place: usize,
        direction: Direction,
        flags: u8,
        now_ms: u64,
    ) -> Result<SocketAddr, PacketVerdict> {
        self.weight(self.kept[place].c.server).ok_or(PacketVerdict::Drop)?;
        let k = &mut self.kept[place];
        k.c.state = next_state(k.c.state, direction, k.c.forward.translates(), TcpFlags(flags));
        k.until_ms = now_ms + u64::from(Timeouts::default().of(k.c.state)) * 1000;
        Ok(k.c.server)
    }

    fn inbound(
        &mut self,
        rig: &TableFixture,
        tuple: Tuple,
        flags: u8,
        theirs: Option<SocketAddr>,
    ) -> Result<SocketAddr, PacketVerdict> {
        let (is_udp, is_syn) = (tuple.protocol == Protocol::Udp, flags == SYN);
        if let Some(place) = self.kept.iter().position(|k| !k.c.is_template && k.c.tuple == tuple) {
            let (k, weight) = (&self.kept[place], self.weight(self.kept[place].c.server));
            let is_over = matches!(k.c.state, FlowState::TimeWait | FlowState::Close) && k.template.is_none();
            let is_quiesced = weight == Some(0);
            if !if is_udp { weight.is_none() } else { is_syn && (weight.is_none() || is_quiesced || is_over) }
            {
                return self.step(place, Direction::Inbound, flags, rig.ms);
            }
            self.kept.remove(place);
        }
        if !is_udp && !is_syn {
            return Err(PacketVerdict::Pass);
        }
        let place = self.begin(rig, tuple, theirs).ok_or(PacketVerdict::Refuse)?;
        self.step(place, Direction::Inbound, flags, rig.ms)
    }

    /// Expires entries. If a template and its last connection expire together, the table may process either first.
    fn expire(&mut self, now_ms: u64, theirs: &[Connection]) {
        let held = |kept: &[ModelEntry]| kept.iter().filter_map(|k| k.template).collect::<BTreeSet<u32>>();
        let before = held(&self.kept);
        self.kept.retain(|k| k.c.is_template || k.until_ms > now_ms);
        let after = held(&self.kept);
        self.kept.retain_mut(|k| {
            if k.until_ms > now_ms {
                return true;
            }
            k.until_ms = now_ms + 60_000;
            after.contains(&k.id) || before.contains(&k.id) && theirs.iter().any(|c| c.tuple == k.c.tuple)
        });
    }
}

fn outcome(verdict: PacketVerdict) -> Result<SocketAddr, PacketVerdict> {
    if let PacketVerdict::Forward(found) = verdict { Ok(found.course.destination) } else { Err(verdict) }
}

fn act(rig: &mut TableFixture, model: &mut Model, random: &mut SeededRandom) {
    let (n, flags) = (1 + random.below(5) as u8, random.pick(&[SYN, SYN, SYN, ACK, ACK, FIN, RST, 0]));
    let place = model.list.iter().position(|s| s.address == server(n));
    match random.below(100) {
        0..6 => {
            let new = Server::new(server(n), rig.forward, random.pick(&[0, 0, 1, 2, 3, 4, 6, 12]));
            rig.update_overload(n, new.weight);
            match place {
                Some(place) => model.list[place] = new,
                None => model.list.insert(0, new),
            }
            model.changed(rig.service.scheduler);
        }
        6..8 => {
            rig.remove(n);
            let Some(place) = place else { return };
            if model.last == Some(model.list.remove(place).address) {
                model.last = place.checked_sub(1).map(|before| model.list[before].address);
            }
            model.changed(rig.service.scheduler);
        }
        8 => {
            let which = random.pick(&[ExpireScope::All, ExpireScope::Unbound]);
            rig.table.end(&rig.service.key, server(n), which).unwrap();
            let stays =
                |c: &Connection| which == ExpireScope::Unbound && !c.is_template && c.state != FlowState::Udp;
            model.kept.retain(|k| k.c.server != server(n) || stays(&k.c));
        }
        9..14 => {
            // Advance by whole ticks of the table's timers.
            rig.ms += 8000 * random.pick(&[1, 1, 2, 8, 40, 500]);
            rig.table.tend(rig.now()).unwrap();
            model.expire(rig.ms, &rig.all());
        }
        14..30 if !model.kept.is_empty() => {
            let place = random.below(model.kept.len() as u64) as usize;
            let Some(reply) = model.kept[place].c.reply() else { return };
            assert_eq!(
                outcome(rig.packet(reply, flags)),
                model.step(place, Direction::Outbound, flags, rig.ms)
            );
        }
        _ => {
            let tuple = rig.tuple(random.below(12) as u32, 1 + random.below(4) as u16);
            let is_new = !model.kept.iter().any(|k| k.c.tuple == tuple);
            let foretold = rig.table.predict(&rig.service.key, &tuple, rig.now()).unwrap();
            let theirs = outcome(rig.packet(tuple, flags));
            assert_eq!(theirs, model.inbound(rig, tuple, flags, theirs.ok()));
            match foretold {
                _ if !is_new || flags != SYN => {}
                PredictedServer::Template(c) => assert_eq!(theirs, Ok(c.server)),
                PredictedServer::Scheduled(to) => assert!(theirs == Ok(to) && model.weight(to) > Some(0)),
                other => assert_eq!((other, theirs), (PredictedServer::Nobody, Err(PacketVerdict::Refuse))),
            }
        }
    }
}

#[test]
fn table_matches_reference_model() {
    each_seed(13 * 8, |seed| {
        let (mut random, mut model) = (SeededRandom::new(seed), Model::default());
        let protocol = random.pick(&[Protocol::Tcp, Protocol::Tcp, Protocol::Udp]);
        let forward = random.pick(&[ForwardMethod::Nat, ForwardMethod::Route]);
        let service = TableFixture::new(protocol, Scheduler::ALL[seed as usize % 13].0, forward, &[]).service;
        // A small capacity makes the hash chains long.
        let mut rig = TableFixture::of(service, 64, forward, &[]);
        let mask = Family::Inet.mask(random.pick(&[30, 32]));
        rig.change(|service| {
            service.persistence = random.one_in(2).then_some(Persistence { timeout_s: 50, mask });
            service.flags.fallback = random.one_in(2);
        });
        rig.table.watch(random.one_in(2)).unwrap();
        for _ in 0..500 {
            act(&mut rig, &mut model, &mut random);
            rig.table.changes(rig.now()).unwrap();
            let facts = |c: &Connection, left| (c.tuple, c.server, c.state, c.is_template, left);
            let theirs: BTreeSet<_> = rig.all().iter().map(|c| facts(c, u64::from(c.expires_ms))).collect();
            assert_eq!(theirs, model.kept.iter().map(|k| facts(&k.c, k.until_ms - rig.ms)).collect());
            let servers = rig.table.figures().unwrap().remove(0).servers;
            let theirs: Vec<_> =
                servers.iter().map(|f| (f.server, [f.active, f.inactive, f.templates])).collect();
            assert_eq!(theirs, model.list.iter().map(|s| (*s, model.count(s.address))).collect::<Vec<_>>());
        }
    });
}
