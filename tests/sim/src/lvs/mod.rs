//! Simulates clients and two or three directors, which share an address through VRRP and synchronize their connections.
//!
//! A run consists of a few episodes, each starting and ending with a healthy network: the master fails and returns, one director
//! is partitioned, or a storm combines these faults with packet loss. Weights change throughout.
//!
//! - I12: once the network is healthy, exactly one director has the address, and the clients' neighbor table points to it. After
//!   a plain partition this takes a few adverts. After a storm, in which any announcement may be lost, it takes until the next
//!   refresh.
//! - I13: no new connection goes to a server with weight 0. A connection keeps its server on every master, as long as at least one
//!   director that knew the connection is alive. This applies to connections that were established on a healthy network, or that
//!   survived until the network was healthy.

mod clients;
mod director;
mod mutation;

use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono, NodeId};
use lvs_core::model::vrrp::{Address, GarpSettings, Instance, OWNER_PRIORITY};
use lvs_core::model::{ForwardMethod, Scheduler};
use world::{DatagramNetwork, NetworkConditions, RandomExt, Timeline, TimelineStep, Trace};

use self::clients::Clients;
use self::director::{BalancerConfig, Director, INTERFACE, Message, SERVERS, VIP, address};
pub use self::mutation::Mutation;
use crate::run::RunSummary;
use crate::{Failure, fail};

/// The scenario's name.
pub const NAME: &str = "lvs";
/// The scenario's description.
pub const DESCRIPTION: &str =
    "directors with VRRP and connection sync: crashes, partitions, packet loss and changing weights";

const CLIENTS: NodeId = NodeId(9);
const EPISODES: usize = 4;
const REFRESH_MS: u32 = 5000;
/// After this long without a fault, connection sync has caught up.
const SYNC_SETTLE_MS: u64 = 2000;

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn node(at: usize) -> NodeId {
    NodeId(at as u32 + 1)
}

enum LvsEvent {
    Arrives { from: usize, to: NodeId, message: Message },
    Client,
}

/// A director's host.
struct DirectorHost {
    instance: Instance,
    director: Option<Director>,
    is_plugged: bool,
    is_leaving: bool,
}

/// A simulation of directors and their clients.
pub struct LvsSim {
    random: SeededRandom,
    time: Timeline<LvsEvent>,
    net: DatagramNetwork,
    trace: Trace,
    mutation: Option<Mutation>,
    hosts: Vec<DirectorHost>,
    balance: BalancerConfig,
    clients: Clients,
    /// The time from which the network counts as healthy.
    healthy_at: Mono,
    summary: RunSummary,
}

fn instances(random: &mut SeededRandom) -> Vec<Instance> {
    let count = random.pick(&[2, 2, 3]);
    let advert_ms = random.pick(&[100, 200]);
    let is_unicast = random.one_in(3);
    let has_owner = random.one_in(4);

    let instance = |at: usize| Instance {
        interface: INTERFACE.into(),
        id: 51,
        version: 3,
        advert_ms,
        priority: if at == 0 && has_owner { OWNER_PRIORITY } else { random.pick(&[100, 100, 150, 200]) },
        preempts: !random.one_in(4),
        starts_as_master: random.one_in(4),
        peers: (0..count).filter(|to| is_unicast && *to != at).map(|to| address(node(to)).ip()).collect(),
        addresses: vec![Address::new(VIP.ip())],
        announcements: GarpSettings {
            repeat: 2,
            delay_ms: 0,
            refresh_ms: REFRESH_MS,
            ..GarpSettings::default()
        },
        ..Instance::new("V".into(), String::new())
    };

    (0..count).map(instance).collect()
}

impl LvsSim {
    /// Creates the simulation for a seed.
    pub fn new(seed: u64, mutation: Option<Mutation>, verbose: bool) -> LvsSim {
        let mut random = SeededRandom::new(seed);
        let host = |instance| DirectorHost { instance, director: None, is_plugged: true, is_leaving: false };
        let hosts = instances(&mut random).into_iter().map(host).collect();
        let scheduler = random.pick(&Scheduler::ALL).0;
        let forward = random.pick(&[ForwardMethod::Nat, ForwardMethod::Route]);

        LvsSim {
            random,
            time: Timeline::default(),
            net: DatagramNetwork::new(1, NetworkConditions::RELIABLE),
            trace: Trace::new(verbose.into()),
            mutation,
            hosts,
            balance: BalancerConfig { scheduler, forward, weights: [1; SERVERS] },
            clients: Clients::default(),
            healthy_at: Mono::NEVER,
            summary: RunSummary::default(),
        }
    }

    /// Runs the simulation to its end.
    pub fn run(mut self) -> Result<RunSummary, (Failure, RunSummary)> {
        let ended = self.run_episodes();
        let hash = self.trace.hash();
        let events = self.trace.events();
        let ends = self.clients.outcome_counts;
        let summary = RunSummary { hash, events, outcome_counts: ends, ..self.summary };

        ended.map(|()| summary).map_err(|failure| (failure, summary))
    }

    fn run_episodes(&mut self) -> Result<(), Failure> {
        self.time.after(ms(1), LvsEvent::Client);
        self.end_faults()?;
        self.advance_and_check(SYNC_SETTLE_MS + 1000)?;

        for _ in 0..EPISODES {
            match self.random.below(4) {
                0 | 1 => self.failover()?,
                2 => self.partition()?,
                _ => self.storm()?,
            }
        }

        Ok(())
    }

    /// The master fails, and returns before or after another director has taken over.
    fn failover(&mut self) -> Result<(), Failure> {
        let Some(at) = self.clients.neighbour else { fail!("I12: no director has announced the address") };
        let how = self.random.below(3);
        self.take_down(at, how);

        if self.random.one_in(3) {
            let pause = self.random.below(700);
            self.advance_time(pause)?;
        } else {
            self.advance_and_check(1600)?;
        }

        self.end_faults()?;
        self.advance_and_check(SYNC_SETTLE_MS + 1000)
    }

    /// Cuts one director off from the others, and possibly from the clients, while its link stays up.
    fn partition(&mut self) -> Result<(), Failure> {
        let at = self.random.below(self.hosts.len() as u64) as usize;
        let now = self.time.now();
        let clients = self.random.one_in(2).then_some(CLIENTS);
        for other in (0..self.hosts.len()).map(node).chain(clients) {
            self.net.cut(now, node(at), other);
            self.net.cut(now, other, node(at));
        }

        self.disturb("partition", at);
        let length = 1000 + self.random.below(1000);
        self.advance_time(length)?;
        self.end_faults()?;
        self.advance_and_check(1600)?;

        self.advance_and_check(SYNC_SETTLE_MS - 1400)
    }

    fn storm(&mut self) -> Result<(), Failure> {
        self.net.weather = NetworkConditions::noisy(self.random.pick(&[0, 30, 300]));
        for _ in 0..2 + self.random.below(7) {
            let [at, to] = [(); 2].map(|()| self.random.below(self.hosts.len() as u64) as usize);
            self.disturb("storm", at);

            match self.random.below(8) {
                how @ 0..3 => self.take_down(at, how),
                3 | 4 => self.restore_director(at)?,
                5 => self.net.cut(self.time.now(), node(at), node(to)),
                6 => self.net.cut(self.time.now(), node(at), CLIENTS),
                _ => self.net.restore(),
            }

            let pause = self.random.below(900);
            self.advance_time(pause)?;
        }

        self.end_faults()?;
        self.advance_and_check(u64::from(REFRESH_MS) + SYNC_SETTLE_MS)
    }

    fn disturb(&mut self, what: &'static str, at: usize) {
        self.trace.record(self.time.now(), what, &[node(at).0.into()]);
        self.summary.cuts += 1;
        self.healthy_at = Mono::NEVER;
    }

    /// Takes a director down by a crash, a graceful stop or an unplugged cable.
    fn take_down(&mut self, at: usize, how: u64) {
        let now = self.time.now();
        let host = &mut self.hosts[at];
        let Some(director) = &mut host.director else { return };
        self.trace.record(now, ["crash", "stop", "unplug"][how as usize], &[node(at).0.into()]);

        match how {
            0 => {
                self.summary.crashes += 1;
                self.remove_director(at);
            }
            1 => {
                director.shut_down(now);
                host.is_leaving = true;
            }
            _ => {
                director.set_link_up(false, now);
                host.is_plugged = false;
                self.disturb("cut", at);
            }
        }
    }

    fn remove_director(&mut self, at: usize) {
        (self.hosts[at].director, self.hosts[at].is_leaving) = (None, false);
        self.clients.clear_requirements(at);
    }

    fn restore_director(&mut self, at: usize) -> Result<(), Failure> {
        if self.hosts[at].is_leaving {
            self.remove_director(at);
        }

        let now = self.time.now();
        let host = &mut self.hosts[at];
        if host.director.is_none() {
            self.trace.record(now, "start", &[node(at).0.into()]);
            let mut director =
                Director::start(node(at), &host.instance, self.random.next_u64(), self.mutation, now);
            director.set(&self.balance).map_err(|fault| Failure(fault.0))?;
            host.director = Some(director);
            host.is_plugged = false;
        }

        if let (Some(director), false) = (&mut host.director, host.is_plugged) {
            director.set_link_up(true, now);
            host.is_plugged = true;
        }
        Ok(())
    }

    /// Ends all faults.
    fn end_faults(&mut self) -> Result<(), Failure> {
        self.trace.record(self.time.now(), "faults end", &[]);
        self.net.restore();
        self.net.weather = NetworkConditions::RELIABLE;
        (0..self.hosts.len()).try_for_each(|at| self.restore_director(at))?;
        self.healthy_at = self.healthy_at.min(self.time.now() + ms(SYNC_SETTLE_MS));
        self.require_synced();
        Ok(())
    }

    fn require_synced(&mut self) {
        if self.time.now() >= self.healthy_at {
            let alive = self.hosts.iter().enumerate().filter(|(_, host)| host.director.is_some());
            self.clients.require_synced(alive.fold(0, |all, (at, _)| all | 1 << at), self.time.now());
        }
    }

    /// Lets time pass, and then checks I12.
    fn advance_and_check(&mut self, count_ms: u64) -> Result<(), Failure> {
        self.advance_time(count_ms)?;
        let is_master = |at: &usize| self.hosts[*at].director.as_ref().is_some_and(Director::is_master);
        let masters: Vec<usize> = (0..self.hosts.len()).filter(is_master).collect();
        let [master] = masters[..] else {
            fail!("I12: there are {} masters on a healthy network", masters.len())
        };

        if self.clients.neighbour != Some(master) {
            let known = self.clients.neighbour.map(|at| at + 1);
            fail!("I12: director {} is master, but the clients still send to {known:?}", master + 1);
        }

        match &mut self.hosts[master].director {
            Some(director) => self.clients.check(master, director, self.time.now()),
            None => Ok(()),
        }
    }

    fn advance_time(&mut self, count_ms: u64) -> Result<(), Failure> {
        let until = self.time.now() + ms(count_ms);
        loop {
            let deadlines = self.hosts.iter().enumerate();
            let first = deadlines.filter_map(|(at, host)| Some((host.director.as_ref()?.deadline, at))).min();
            let (deadline, at) = first.unwrap_or((Mono::NEVER, 0));
            match self.time.next(deadline, until) {
                TimelineStep::Finished => return Ok(()),
                TimelineStep::Deadline => self.run_director(at)?,
                TimelineStep::Event(LvsEvent::Client) => self.client()?,
                TimelineStep::Event(LvsEvent::Arrives { from, to: CLIENTS, .. }) => {
                    self.trace.record(self.time.now(), "announced", &[node(from).0.into()]);
                    self.clients.neighbour = Some(from);
                }
                TimelineStep::Event(LvsEvent::Arrives { from, to, message }) => {
                    if let DirectorHost { director: Some(director), is_plugged: true, .. } =
                        &mut self.hosts[to.0 as usize - 1]
                    {
                        director.receive(node(from), &message, self.time.now());
                    }
                }
            }
        }
    }

    fn run_director(&mut self, at: usize) -> Result<(), Failure> {
        let now = self.time.now();
        let count = self.hosts.len();
        let host = &mut self.hosts[at];
        let Some(director) = &mut host.director else { return Ok(()) };
        let was_master = director.is_master();
        let sent = director.handle_timers(now);

        for text in director.log_lines.drain(..) {
            self.trace.log(now, format_args!("{}: {text}", at + 1));
        }

        if director.is_master() && !was_master {
            self.trace.record(now, "master", &[node(at).0.into()]);
            self.clients.check(at, director, now)?;
        }

        for message in sent.into_iter().filter(|_| host.is_plugged) {
            let is_for = |to: &NodeId| match &message {
                Message::Announcement => true,
                _ if *to == CLIENTS => false,
                Message::Advert(packet) => {
                    packet.destination.is_multicast() || packet.destination == address(*to).ip()
                }
                Message::Sync(destination, _) => {
                    destination.ip().is_multicast() || *destination == address(*to)
                }
            };
            for to in (0..count).filter(|to| *to != at).map(node).chain([CLIENTS]).filter(is_for) {
                for delay in self.net.delivery_delays(now, node(at), to, 0, &mut self.random) {
                    self.time.after(delay, LvsEvent::Arrives { from: at, to, message: message.clone() });
                }
            }
        }

        if director.has_shut_down() {
            self.remove_director(at);
        }
        Ok(())
    }

    fn client(&mut self) -> Result<(), Failure> {
        let now = self.time.now();
        self.time.after(self.random.time(ms(1), ms(40)), LvsEvent::Client);
        self.require_synced();

        if self.random.one_in(30) {
            self.balance.weights[self.random.below(SERVERS as u64) as usize] =
                self.random.pick(&[0, 0, 1, 2, 5]);
            self.trace.record(now, "weights", &self.balance.weights.map(u64::from));

            for director in self.hosts.iter_mut().filter_map(|host| host.director.as_mut()) {
                director.set(&self.balance).map_err(|fault| Failure(fault.0))?;
            }
        }

        let reached = self.clients.neighbour.filter(|at| self.net.cut_since(CLIENTS, node(*at)).is_none());
        match reached.map(|at| (at, &mut self.hosts[at])) {
            Some((at, DirectorHost { director: Some(director), is_plugged: true, .. })) => {
                self.clients.random_action((at, director), &self.balance, &mut self.random, now)
            }
            _ => {
                self.clients.outcome_counts[3] += 1;
                Ok(())
            }
        }
    }
}
