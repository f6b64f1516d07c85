//! Runs and replays seeds. An [`AnyScenario`] is a scenario of any simulation, and an [`AnyMutation`] is a mutation of any component.

use world::catch_panic;

use crate::Failure;
use crate::cluster::Schedule;
use crate::{cluster, host, lvs, pool, san, single_target, target, two_hosts};

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunSummary {
    /// The hash over all events.
    pub hash: u64,
    /// The number of events.
    pub events: u64,
    /// The numbers of commands that completed with GOOD, were refused, failed, and got no response.
    pub outcome_counts: [u64; 4],
    /// The number of power losses and kills.
    pub crashes: u64,
    /// The number of links that were cut.
    pub cuts: u64,
}

impl RunSummary {
    /// Adds another run's statistics. The sum does not depend on the order.
    pub fn add(&mut self, other: &RunSummary) {
        self.hash = self.hash.wrapping_add(other.hash);
        self.events += other.events;

        for (a, b) in self.outcome_counts.iter_mut().zip(other.outcome_counts) {
            *a += b;
        }

        self.crashes += other.crashes;
        self.cuts += other.cuts;
    }
}

/// A scenario of one of the simulations.
#[derive(Clone, Copy, Debug)]
pub enum AnyScenario {
    /// A target and its initiators ([`single_target::TargetSim`]).
    Target(&'static single_target::Scenario),
    /// A host and its targets ([`san::SanSim`]).
    Host(&'static san::Scenario),
    /// Two hosts on one LUN ([`two_hosts::TwoHostsSim`]).
    TwoHosts,
    /// A cluster of nodes ([`cluster::ClusterSim`]).
    Cluster(&'static cluster::Scenario),
    /// Directors of a load balancer ([`lvs::LvsSim`]).
    Lvs,
    /// A pool and its operator ([`pool::PoolSim`]).
    Pool,
    /// A pool whose disk is corrupted during a crash ([`pool::corruption::CorruptionSim`]).
    PoolCorruption,
}

impl AnyScenario {
    /// Returns all scenarios of all simulations.
    pub fn all() -> impl Iterator<Item = AnyScenario> {
        let targets = single_target::ALL.iter().map(AnyScenario::Target);
        let clusters = cluster::ALL.iter().map(AnyScenario::Cluster);
        targets.chain(san::ALL.iter().map(AnyScenario::Host)).chain(clusters).chain([
            AnyScenario::TwoHosts,
            AnyScenario::Lvs,
            AnyScenario::Pool,
            AnyScenario::PoolCorruption,
        ])
    }

    /// The scenario of this name.
    pub fn by_name(name: &str) -> Option<AnyScenario> {
        AnyScenario::all().find(|p| p.name() == name)
    }

    /// Returns the scenario's name.
    pub fn name(self) -> &'static str {
        match self {
            AnyScenario::Target(s) => s.name,
            AnyScenario::Host(s) => s.name,
            AnyScenario::Cluster(s) => s.name,
            AnyScenario::TwoHosts => two_hosts::NAME,
            AnyScenario::Lvs => lvs::NAME,
            AnyScenario::Pool => pool::NAME,
            AnyScenario::PoolCorruption => pool::corruption::NAME,
        }
    }

    /// Returns this scenario's number of seeds when `seeds` are requested for all scenarios. Slow scenarios get fewer, so that
    /// each takes about the same time.
    pub fn seed_count(self, seeds: u64) -> u64 {
        let one_in = match self {
            AnyScenario::Target(_) | AnyScenario::Lvs => 1,
            AnyScenario::Pool | AnyScenario::PoolCorruption => 10,
            // Run all seeds, because no other scenario tests a replicated device in a cluster.
            AnyScenario::Cluster(s) if s.replica => 1,
            AnyScenario::Cluster(s) if *s.nodes == [16] => 100,
            AnyScenario::Cluster(s) if s.nodes.contains(&16) => 10,
            AnyScenario::Host(_) | AnyScenario::TwoHosts | AnyScenario::Cluster(_) => 4,
        };
        seeds.div_ceil(one_in)
    }

    /// Returns the scenario's description.
    pub fn description(self) -> &'static str {
        match self {
            AnyScenario::Target(s) => s.description,
            AnyScenario::Host(s) => s.description,
            AnyScenario::Cluster(s) => s.description,
            AnyScenario::TwoHosts => two_hosts::DESCRIPTION,
            AnyScenario::Lvs => lvs::DESCRIPTION,
            AnyScenario::Pool => pool::DESCRIPTION,
            AnyScenario::PoolCorruption => pool::corruption::DESCRIPTION,
        }
    }
}

/// A deliberate bug. It has no effect on a simulation that lacks the affected component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AnyMutation {
    /// A bug in the target's glue code.
    Target(target::Mutation),
    /// A bug in the host's glue code.
    Host(host::Mutation),
    /// A bug in the cluster.
    Cluster(cluster::Mutation),
    /// A bug in a director's glue code.
    Lvs(lvs::Mutation),
    /// A bug around a pool.
    Pool(pool::Mutation),
}

impl AnyMutation {
    /// Returns all mutations.
    pub fn all() -> impl Iterator<Item = AnyMutation> {
        let target = target::Mutation::ALL.into_iter().map(AnyMutation::Target);
        let host = host::Mutation::ALL.into_iter().map(AnyMutation::Host);
        let cluster = cluster::Mutation::ALL.into_iter().map(AnyMutation::Cluster);
        let lvs = lvs::Mutation::ALL.into_iter().map(AnyMutation::Lvs);
        let pool = pool::Mutation::ALL.into_iter().map(AnyMutation::Pool);

        target.chain(host).chain(cluster).chain(lvs).chain(pool)
    }

    /// Returns the name used on the command line.
    pub fn name(self) -> String {
        match self {
            AnyMutation::Target(m) => format!("{m:?}"),
            AnyMutation::Host(m) => format!("{m:?}"),
            AnyMutation::Cluster(m) => format!("{m:?}"),
            AnyMutation::Lvs(m) => format!("{m:?}"),
            AnyMutation::Pool(m) => format!("{m:?}"),
        }
    }
}

/// A seed that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedSeed {
    /// The seed.
    pub seed: u64,
    /// The violated invariant.
    pub failure: Failure,
    /// The statistics up to the failure.
    pub summary: RunSummary,
}

fn run_scenario(
    scenario: AnyScenario,
    seed: u64,
    bug: Option<AnyMutation>,
    schedule: Option<Schedule>,
    verbose: bool,
) -> Result<RunSummary, (Failure, RunSummary)> {
    let setup_failed = |e| (e, RunSummary::default());
    match scenario {
        AnyScenario::Target(s) => {
            let mutation = bug.and_then(|w| if let AnyMutation::Target(m) = w { Some(m) } else { None });
            single_target::TargetSim::new(s, seed, mutation, verbose).map_err(setup_failed)?.run()
        }
        AnyScenario::Host(s) => {
            let mutation = bug.and_then(|w| if let AnyMutation::Host(m) = w { Some(m) } else { None });
            san::SanSim::new(s, seed, mutation, verbose).map_err(setup_failed)?.run()
        }
        AnyScenario::TwoHosts => two_hosts::TwoHostsSim::new(seed, bug, verbose).map_err(setup_failed)?.run(),
        AnyScenario::Cluster(s) => {
            let mutation = bug.and_then(|w| if let AnyMutation::Cluster(m) = w { Some(m) } else { None });
            cluster::ClusterSim::new(s, seed, mutation, schedule, verbose).run()
        }
        AnyScenario::Lvs => {
            let mutation = bug.and_then(|w| if let AnyMutation::Lvs(m) = w { Some(m) } else { None });
            lvs::LvsSim::new(seed, mutation, verbose).run()
        }
        AnyScenario::Pool => {
            let mutation = bug.and_then(|w| if let AnyMutation::Pool(m) = w { Some(m) } else { None });
            pool::PoolSim::new(seed, mutation, verbose).run()
        }
        AnyScenario::PoolCorruption => {
            let mutation = bug.and_then(|w| if let AnyMutation::Pool(m) = w { Some(m) } else { None });
            pool::corruption::CorruptionSim::new(seed, mutation, verbose).run()
        }
    }
}

/// Runs one seed. A panic anywhere in the simulation also counts as a failure.
pub fn run_seed(
    scenario: AnyScenario,
    seed: u64,
    bug: Option<AnyMutation>,
    verbose: bool,
) -> Result<RunSummary, Box<FailedSeed>> {
    scheduled(scenario, seed, bug, None, verbose)
}

/// Runs one seed, with `schedule` in place of the seed's faults. Only clusters have a schedule.
pub fn scheduled(
    scenario: AnyScenario,
    seed: u64,
    bug: Option<AnyMutation>,
    schedule: Option<Schedule>,
    verbose: bool,
) -> Result<RunSummary, Box<FailedSeed>> {
    let failed = |failure, summary| Box::new(FailedSeed { seed, failure, summary });
    match catch_panic(|| run_scenario(scenario, seed, bug, schedule, verbose)) {
        Ok(Ok(summary)) => Ok(summary),
        Ok(Err((failure, summary))) => Err(failed(failure, summary)),
        Err(message) => Err(failed(Failure(format!("panic: {message}")), RunSummary::default())),
    }
}

/// The first of `seeds` that fails.
pub fn first_failure(
    scenario: AnyScenario,
    seeds: impl IntoIterator<Item = u64>,
    bug: Option<AnyMutation>,
) -> Option<Box<FailedSeed>> {
    seeds.into_iter().find_map(|seed| run_seed(scenario, seed, bug, false).err())
}
