//! Simulates initiators that reserve, fence each other and update a counter with COMPARE AND WRITE, while nodes crash, are
//! partitioned and lose power.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use base::Entropy;
use target_config::cluster::LedgerEvent;
use target_core::scsi::Status;
use target_core::scsi::cluster::ClusterVerdict;
use world::RandomExt;

use crate::cdb::{self, Cmd};
use crate::simulation::{Mutation, Observation, Simulation, number};

const STEPS: usize = 12_000;
/// The initiator that is fenced repeatedly.
const VICTIM: u8 = 2;
/// The victim's reservation key.
const VICTIM_KEY: u64 = 0xdead;

/// A node and an initiator.
type NodeInitiator = (usize, u8);

#[derive(Clone, Copy, Debug, PartialEq)]
enum CommandKind {
    Register(u64),
    Reserve,
    /// PREEMPT AND ABORT, with the number of times that the victim had registered when the command started. `None` if a
    /// registration was in flight.
    Preempt(Option<u64>),
    ReadKeys,
    Read,
    Write,
    Swap(u64),
    /// RESERVE(6), with the number of resets before the command started. `None` if a reset was in flight.
    Reserve6(Option<u64>),
    Release6,
}

struct PendingCommand {
    initiator: NodeInitiator,
    kind: CommandKind,
    /// The generation that was known when the command started.
    generation: u32,
    /// The keys that were known when the command started.
    keys: BTreeMap<u64, u64>,
}

/// The initiators' knowledge of the LUN's state.
#[derive(Default)]
pub struct InitiatorModel {
    is_shared: bool,
    /// The initiators use RESERVE(6) instead of persistent reservations.
    is_legacy: bool,
    commands: BTreeMap<u64, PendingCommand>,
    serial: u64,
    /// A lower bound on the generation.
    generation: u32,
    /// The last key that each port registered successfully.
    keys: BTreeMap<u64, u64>,
    completed_changes: u32,
    reports: BTreeMap<u32, Vec<u8>>,
    is_reserved: bool,
    registrations: u64,
    is_fenced: bool,
    block: u64,
    holder: Option<NodeInitiator>,
    resets: Vec<Arc<Mutex<Option<ClusterVerdict>>>>,
    /// The number of commands that returned GOOD, by kind.
    pub good_counts: BTreeMap<&'static str, u64>,
}

impl InitiatorModel {
    fn port(&self, (node, initiator): NodeInitiator) -> u64 {
        (if self.is_shared { node as u64 + 1 } else { 1 }) << 8 | u64::from(initiator)
    }

    fn choose(&mut self, world: &mut Simulation, who: NodeInitiator) -> (CommandKind, Cmd) {
        self.serial += 1;
        let own_key = self.keys.get(&self.port(who)).copied().unwrap_or(1);
        let is_registering = self.commands.values().any(|c| c.kind == CommandKind::Register(VICTIM_KEY));
        let resets = self.resets.iter().any(|reset| Arc::strong_count(reset) > 1);

        match (world.random.below(12), who.1) {
            (0..4, _) if self.is_legacy => {
                (CommandKind::Reserve6((!resets).then_some(self.resets.len() as u64)), cdb::six_byte(0x16))
            }
            (4..7, _) if self.is_legacy => {
                self.holder.take_if(|holder| *holder == who);
                (CommandKind::Release6, cdb::six_byte(0x17))
            }
            (0..2, VICTIM) => {
                self.registrations += 1;
                self.is_fenced = false;
                (CommandKind::Register(VICTIM_KEY), cdb::pr_out(cdb::REGISTER, 0, VICTIM_KEY))
            }
            (_, VICTIM) if self.is_reserved => (CommandKind::Write, cdb::write(1, self.serial)),
            (0, _) => {
                let key = self.port(who) << 32 | self.serial;
                (CommandKind::Register(key), cdb::pr_out(cdb::REGISTER, 0, key))
            }
            (1..4, 0 | 1) if !self.is_reserved => {
                (CommandKind::Reserve, cdb::pr_out(cdb::RESERVE, own_key, 0))
            }
            (1..4, 0 | 1) => {
                let kind = CommandKind::Preempt((!is_registering).then_some(self.registrations));
                (kind, cdb::pr_out(cdb::PREEMPT_AND_ABORT, own_key, VICTIM_KEY))
            }
            (0..7, _) | (_, VICTIM) if !self.is_legacy => (CommandKind::ReadKeys, cdb::pr_in(0)),
            (7, _) => (CommandKind::Read, cdb::read()),
            (8, _) => (CommandKind::Write, cdb::write(0, self.serial)),
            _ => (CommandKind::Swap(self.block), cdb::compare_and_write(self.block, self.serial)),
        }
    }

    fn start_command(
        &mut self,
        world: &mut Simulation,
        who: NodeInitiator,
        (kind, (cdb, data_out)): (CommandKind, Cmd),
    ) {
        let command = PendingCommand {
            initiator: who,
            kind,
            generation: self.generation.max(self.completed_changes),
            keys: self.keys.clone(),
        };
        self.commands.extend(world.command(who, &cdb, &data_out).map(|id| (id, command)));
    }

    fn start_random_command(&mut self, world: &mut Simulation) {
        let who = (world.random.below(world.nodes.len() as u64) as usize, world.random.below(3) as u8);
        if world.lun(who.0).is_some() && self.commands.values().all(|command| command.initiator != who) {
            let chosen = self.choose(world, who);
            self.start_command(world, who, chosen);
        }
    }

    fn check_observations(&mut self, world: &mut Simulation) {
        // An initiator loses its reservation if its node leaves the group or closes its session.
        self.holder.take_if(|holder| !world.has_session(*holder) || !world.members.contains(&holder.0));
        while let Some(observation) = world.observations.pop_front() {
            match observation {
                Observation::Dropped(id) => drop(self.commands.remove(&id)),
                Observation::Write { id, overwritten } => {
                    let PendingCommand { initiator: who, kind, .. } = self.commands[&id];
                    assert!(!(who.1 == VICTIM && self.is_fenced), "a preempted initiator writes");
                    assert!(
                        !matches!(kind, CommandKind::Swap(old) if old != overwritten),
                        "COMPARE AND WRITE is not atomic"
                    );
                }
                Observation::Reply { id, node, status, sense, data } => {
                    assert!(world.serves(node), "a node replied without a valid lease");
                    let others = (0..world.nodes.len()).filter(|&other| other != node && world.serves(other));
                    assert!(self.is_shared || others.count() == 0, "two nodes serve one LUN");

                    let is_expected = status != Status::CheckCondition || [6, 0xe].contains(&sense[2]);
                    assert!(
                        is_expected || (self.is_shared && sense[12..14] == [4, 0xc]),
                        "unexpected sense data: {sense:x?}"
                    );

                    let command = self.commands.remove(&id).unwrap();
                    if status == Status::Good {
                        self.record_good_status(&command, &data, world.members.contains(&node));
                        let is_change =
                            matches!(command.kind, CommandKind::Register(_) | CommandKind::Preempt(_));

                        match world.random.below(60) {
                            0 if is_change => world.power_cut(),
                            1 if is_change => world.crash(node),
                            _ => {}
                        }
                    } else if matches!(command.kind, CommandKind::Swap(_)) {
                        self.block = world.first_block();
                    }
                }
            }
        }
    }

    fn record_good_status(&mut self, command: &PendingCommand, data: &[u8], is_member: bool) {
        let name = match command.kind {
            CommandKind::Register(key) => {
                self.keys.extend((key != VICTIM_KEY).then_some((key >> 32, key)));
                self.completed_changes += 1;
                "register"
            }
            CommandKind::Reserve => {
                self.is_reserved = true;
                "reserve"
            }
            CommandKind::Preempt(registrations) => {
                self.is_fenced |= registrations == Some(self.registrations);
                self.completed_changes += 1;
                "preempt"
            }
            CommandKind::ReadKeys => {
                let generation = u32::from_be_bytes(data[..4].try_into().unwrap());
                let keys: Vec<u64> = data[8..].chunks(8).map(number).collect();
                let has = |(port, key): (&u64, &u64)| keys.iter().any(|k| k >> 32 == *port && k >= key);
                let first = self.reports.entry(generation).or_insert_with(|| data.to_vec());
                let is_later =
                    generation >= command.generation && command.keys.iter().all(has) && first == data;

                assert!(
                    is_later,
                    "the reservation state went backward: generation {generation}, expected at least {}: {keys:x?}",
                    command.generation
                );

                self.generation = self.generation.max(generation);
                "keys"
            }
            CommandKind::Read => {
                self.block = number(data);
                "read"
            }
            CommandKind::Reserve6(resets) => {
                let is_certain = resets == Some(self.resets.len() as u64) && is_member;
                let is_free = self.holder.is_none_or(|holder| holder == command.initiator);
                assert!(is_free || !is_certain, "two initiators hold a RESERVE(6) reservation");

                self.holder = self.holder.or(is_certain.then_some(command.initiator));
                "take"
            }
            CommandKind::Swap(_) => "swap",
            CommandKind::Write | CommandKind::Release6 => "other",
        };
        *self.good_counts.entry(name).or_default() += 1;
    }

    fn random_event(&mut self, world: &mut Simulation) {
        let node = world.random.below(world.nodes.len() as u64) as usize;
        match world.random.below(4000) {
            0 => world.crash(node),
            1 => world.evict(node),
            2 if world.random.one_in(2) => world.power_cut(),
            3 => world.leave(node),
            4 => world.close(node),
            5 | 6 => world.suspend(node),
            7 => {
                if let Some(lun) = world.lun(node) {
                    lun.end_session(self.serial as u8 % 3);
                }
            }
            8 if world.serves(node) => {
                self.holder = None;
                self.resets.extend(world.lun(node).map(|lun| lun.reset()));
            }
            10..50 => world.fence(node),
            50..150 => world.start(node),
            150..300 => world.open(node, "u", self.is_shared),
            300..400
                if world.mutation == Some(Mutation::AcceptedWithoutAdmin)
                    && world.members.contains(&node) =>
            {
                world.post(node, LedgerEvent::Accept);
            }
            400..1400 => self.start_random_command(world),
            _ => {}
        }
    }

    fn run_until_idle(&mut self, world: &mut Simulation) {
        let mut is_idle = |_| {
            self.check_observations(world);
            !world.advance()
        };
        assert!((0..1_000_000).any(&mut is_idle), "the simulation never becomes idle");
    }
}

/// Runs one seeded simulation.
pub fn run(seed: u64, mutation: Option<Mutation>) -> InitiatorModel {
    let nodes = 2 + (seed % 3) as usize;
    let mut world = Simulation::new(seed, nodes, mutation);
    let mut model =
        InitiatorModel { is_shared: seed % 2 == 1, is_legacy: seed % 10 >= 8, ..InitiatorModel::default() };

    for node in 0..nodes {
        world.start(node);
    }

    for _ in 0..STEPS {
        model.random_event(&mut world);
        model.check_observations(&mut world);

        for _ in 0..nodes {
            world.random_step();
            model.check_observations(&mut world);
        }
    }

    // Once all nodes are back, each node must be able to serve the LUN, and its state must include every acknowledged change.
    for node in 0..nodes {
        world.fence(node);
        world.start(node);
        world.close(node);
    }

    model.run_until_idle(&mut world);
    for node in 0..nodes {
        world.open(node, "u", model.is_shared);
        model.run_until_idle(&mut world);

        let before = model.good_counts.get("keys").copied();

        // The first command receives a unit attention.
        for _ in 0..2 {
            model.start_command(&mut world, (node, 0), (CommandKind::ReadKeys, cdb::pr_in(0)));
            model.run_until_idle(&mut world);
        }

        assert!(
            model.good_counts.get("keys").copied() > before,
            "READ KEYS did not succeed: {:?}",
            world.daemon(node).machine.report()
        );

        if !model.is_shared {
            world.close(node);
            model.run_until_idle(&mut world);
        }
    }

    model
}
