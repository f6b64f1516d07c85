//! Simulates a pool on several disks, with hosts, an operator, and crashes at any request.
//!
//! The operator upgrades the pool, and adds, grows, replaces, rebuilds and clones its disks. After a crash, the server may find its disks
//! swapped, late, retired or cloned, and its own list of them lost or restored from a backup.
//!
//! - A flushed write survives, a snapshot never changes, and no volume shows another's data. The pool may refuse wrong disks instead.
//! - The pool opens with its current disks.
//! - The status is not healthy while a host's write fails, and a volume with a reservation never runs out of space.

pub mod corruption;
mod hosts;
mod machine;
mod model;
mod mutation;
mod operator;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use pool_catalog::api::{AccessEdit, Edit};
use pool_catalog::{Catalog, Host, PoolError};
use pool_store::layout::{self, DISK_BYTES_MIN, NewPool};
use pool_store::{OpenPool, Service};
use world::{RandomExt, Trace};

use self::machine::{BLOCK_BYTES, DiskId, Machine};
use self::model::{Model, Stamp};
pub use self::mutation::Mutation;
use crate::Failure;
use crate::run::RunSummary;

/// The scenario's name.
pub const NAME: &str = "pool";
/// The scenario's description.
pub const DESCRIPTION: &str =
    "a pool on several disks: crashes, upgrades, and swapped, late, removed, retired and cloned disks";

const ROUNDS: usize = 10;
/// A round ends after this many steps, or after a random number of disk requests.
const STEPS_MAX: usize = 40;
const HOST: &str = "host";

/// Why a round has ended early.
enum Stop {
    /// The server has stopped, or must be restarted.
    Crash,
    Violation(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Violation(failure)
    }
}

/// A simulation of a pool.
pub struct PoolSim {
    random: SeededRandom,
    trace: Trace,
    mutation: Option<Mutation>,
    machine: Machine,
    model: Model,
    last_stamp: Stamp,
    /// An edit whose outcome is unknown, and the catalog before it.
    unfinished_edit: Option<(Edit, Catalog)>,
    /// The list of disks on the server's system disk. It gets a further disk before the labels do.
    record: Vec<DiskId>,
    /// An earlier [`PoolSim::record`].
    backup: Vec<DiskId>,
    /// The retired disks and the clones, each with its number in the pool.
    leftovers: Vec<(usize, DiskId)>,
    summary: RunSummary,
}

impl PoolSim {
    /// Creates the simulation for a seed.
    pub fn new(seed: u64, mutation: Option<Mutation>, verbose: bool) -> PoolSim {
        let mut machine = Machine::new(seed);
        let record = vec![machine.new_disk(DISK_BYTES_MIN)];

        PoolSim {
            random: SeededRandom::new(seed),
            trace: Trace::new(verbose.into()),
            mutation,
            machine,
            model: Model::default(),
            last_stamp: 0,
            unfinished_edit: None,
            backup: record.clone(),
            record,
            leftovers: Vec::new(),
            summary: RunSummary::default(),
        }
    }

    fn is_mutated(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    fn log(&mut self, event: &'static str, numbers: &[u64]) {
        self.trace.record(Mono::ZERO, event, numbers);
    }

    /// Only a crash excuses an error.
    fn stop(&self, error: impl std::fmt::Display) -> Stop {
        if self.machine.has_stopped() {
            Stop::Crash
        } else {
            Failure(format!("unexpected error: {error}")).into()
        }
    }

    fn create(&mut self) -> Result<OpenPool, PoolError> {
        let io = self.machine.raw(self.record[0]);
        let uuid = layout::claim(&io, &mut self.random)?;
        let has_label = !self.random.one_in(3);
        let key = (has_label && self.random.one_in(3)).then(machine::node_key);
        let new = NewPool {
            name: "tank",
            uuid: &uuid,
            block_bytes: BLOCK_BYTES as u32,
            is_clustered: false,
            has_label,
            disk_count: 1,
            key: key.as_ref(),
        };
        layout::format(&io, new, DISK_BYTES_MIN, 1, &mut self.random)?;

        let mut pool = OpenPool::open(
            self.machine.disk_set(&self.record)?,
            Service::default(),
            &mut self.machine.target,
        )?;
        let host = Host { initiators: ["iqn.2026-01.com.example:host".to_owned()].into(), ..Host::default() };
        pool.edit(&Edit::Access(AccessEdit::CreateHost(HOST.into(), host)), None, &mut self.machine.target)?;

        Ok(pool)
    }

    fn round(&mut self, pool: &mut OpenPool) -> Result<(), Stop> {
        self.machine.stop_after(Some(self.random.below(600)));

        for _ in 0..STEPS_MAX {
            match self.random.below(10) {
                0 | 1 => self.operate(pool)?,
                2..5 => self.edit_randomly(pool)?,
                _ => self.write_randomly(pool)?,
            }
        }

        Ok(())
    }

    fn run_rounds(&mut self) -> Result<(), Failure> {
        let mut pool = self.create().map_err(|error| Failure(format!("cannot create the pool: {error}")))?;

        for _ in 0..ROUNDS {
            if let Err(Stop::Violation(failure)) = self.round(&mut pool) {
                return Err(failure);
            }

            pool = self.reboot()?;
            self.verify(&mut pool)?;
        }

        Ok(())
    }

    /// Runs the simulation to its end, or to the first violated invariant.
    pub fn run(mut self) -> Result<RunSummary, (Failure, RunSummary)> {
        let result = self.run_rounds();
        let summary = RunSummary { hash: self.trace.hash(), events: self.trace.events(), ..self.summary };

        result.map(|()| summary).map_err(|failure| (failure, summary))
    }
}
