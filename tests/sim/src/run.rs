//! Runs and replays seeds. A [`Plan`] is a scenario of any simulation, and a [`Wrong`] is a mutation of any component.

use world::caught;

use crate::Failure;
use crate::cluster::Schedule;
use crate::{cluster, host, lvs, san, single, target};

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The hash over all events.
    pub hash: u64,
    /// The number of events.
    pub events: u64,
    /// The numbers of commands that completed with GOOD, were refused, failed, and got no response.
    pub ends: [u64; 4],
    /// The number of power losses and kills.
    pub crashes: u64,
    /// The number of links that were cut.
    pub cuts: u64,
}

impl Summary {
    /// Adds another run's statistics. The sum does not depend on the order.
    pub fn add(&mut self, other: &Summary) {
        self.hash = self.hash.wrapping_add(other.hash);
        self.events += other.events;
        self.ends.iter_mut().zip(other.ends).for_each(|(a, b)| *a += b);
        self.crashes += other.crashes;
        self.cuts += other.cuts;
    }
}

/// A scenario of one of the simulations.
#[derive(Clone, Copy, Debug)]
pub enum Plan {
    /// A target and its initiators ([`single::World`]).
    Target(&'static single::Scenario),
    /// A host and its targets ([`san::San`]).
    Host(&'static san::Scenario),
    /// A cluster of nodes ([`cluster::Cluster`]).
    Cluster(&'static cluster::Scenario),
    /// Directors of a load balancer ([`lvs::Directors`]).
    Lvs,
}

impl Plan {
    /// Returns all scenarios of all simulations.
    pub fn all() -> impl Iterator<Item = Plan> {
        let targets = single::ALL.iter().map(Plan::Target);
        let clusters = cluster::ALL.iter().map(Plan::Cluster);
        targets.chain(san::ALL.iter().map(Plan::Host)).chain(clusters).chain([Plan::Lvs])
    }

    /// The scenario of this name.
    pub fn by_name(name: &str) -> Option<Plan> {
        Plan::all().find(|p| p.name() == name)
    }

    /// Returns the scenario's name.
    pub fn name(self) -> &'static str {
        match self {
            Plan::Target(s) => s.name,
            Plan::Host(s) => s.name,
            Plan::Cluster(s) => s.name,
            Plan::Lvs => lvs::NAME,
        }
    }

    /// Returns this scenario's number of seeds when `seeds` are requested for all scenarios. Slow scenarios get fewer, so that
    /// each takes about the same time.
    pub fn share(self, seeds: u64) -> u64 {
        let one_in = match self {
            Plan::Target(_) | Plan::Lvs => 1,
            // No other scenario has a replicated device in a cluster.
            Plan::Cluster(s) if s.replica => 1,
            Plan::Cluster(s) if *s.nodes == [16] => 100,
            Plan::Cluster(s) if s.nodes.contains(&16) => 10,
            Plan::Host(_) | Plan::Cluster(_) => 4,
        };
        seeds.div_ceil(one_in)
    }

    /// Returns the scenario's description.
    pub fn about(self) -> &'static str {
        match self {
            Plan::Target(s) => s.about,
            Plan::Host(s) => s.about,
            Plan::Cluster(s) => s.about,
            Plan::Lvs => lvs::ABOUT,
        }
    }
}

/// A deliberate bug. It has no effect on a simulation that lacks the affected component.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wrong {
    /// A bug in the target's glue code.
    Target(target::Mutation),
    /// A bug in the host's glue code.
    Host(host::Mutation),
    /// A bug in the cluster.
    Cluster(cluster::Mutation),
    /// A bug in a director's glue code.
    Lvs(lvs::Mutation),
}

impl Wrong {
    /// Returns all mutations.
    pub fn all() -> impl Iterator<Item = Wrong> {
        let target = target::Mutation::ALL.into_iter().map(Wrong::Target);
        let host = host::Mutation::ALL.into_iter().map(Wrong::Host);
        let cluster = cluster::Mutation::ALL.into_iter().map(Wrong::Cluster);
        target.chain(host).chain(cluster).chain(lvs::Mutation::ALL.into_iter().map(Wrong::Lvs))
    }

    /// Returns the name used on the command line.
    pub fn name(self) -> String {
        match self {
            Wrong::Target(m) => format!("{m:?}"),
            Wrong::Host(m) => format!("{m:?}"),
            Wrong::Cluster(m) => format!("{m:?}"),
            Wrong::Lvs(m) => format!("{m:?}"),
        }
    }
}

/// A seed that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failed {
    /// The seed.
    pub seed: u64,
    /// The violated invariant.
    pub failure: Failure,
    /// The statistics up to the failure.
    pub summary: Summary,
}

fn world(
    plan: Plan,
    seed: u64,
    wrong: Option<Wrong>,
    schedule: Option<Schedule>,
    verbose: bool,
) -> Result<Summary, (Failure, Summary)> {
    let unborn = |e| (e, Summary::default());
    match plan {
        Plan::Target(s) => {
            let mutation = wrong.and_then(|w| if let Wrong::Target(m) = w { Some(m) } else { None });
            single::World::new(s, seed, mutation, verbose).map_err(unborn)?.run()
        }
        Plan::Host(s) => {
            let mutation = wrong.and_then(|w| if let Wrong::Host(m) = w { Some(m) } else { None });
            san::San::new(s, seed, mutation, verbose).map_err(unborn)?.run()
        }
        Plan::Cluster(s) => {
            let mutation = wrong.and_then(|w| if let Wrong::Cluster(m) = w { Some(m) } else { None });
            cluster::Cluster::new(s, seed, mutation, schedule, verbose).run()
        }
        Plan::Lvs => {
            let mutation = wrong.and_then(|w| if let Wrong::Lvs(m) = w { Some(m) } else { None });
            lvs::Directors::new(seed, mutation, verbose).run()
        }
    }
}

/// Runs one seed. A panic anywhere in the simulation also counts as a failure.
pub fn one(plan: Plan, seed: u64, wrong: Option<Wrong>, verbose: bool) -> Result<Summary, Box<Failed>> {
    scheduled(plan, seed, wrong, None, verbose)
}

/// Runs one seed, with `schedule` in place of the seed's faults. Only clusters have a schedule.
pub fn scheduled(
    plan: Plan,
    seed: u64,
    wrong: Option<Wrong>,
    schedule: Option<Schedule>,
    verbose: bool,
) -> Result<Summary, Box<Failed>> {
    let failed = |failure, summary| Box::new(Failed { seed, failure, summary });
    match caught(|| world(plan, seed, wrong, schedule, verbose)) {
        Ok(Ok(summary)) => Ok(summary),
        Ok(Err((failure, summary))) => Err(failed(failure, summary)),
        Err(words) => Err(failed(Failure(format!("panic: {words}")), Summary::default())),
    }
}

/// The first of `seeds` that fails.
pub fn first_failure(
    plan: Plan,
    seeds: impl IntoIterator<Item = u64>,
    wrong: Option<Wrong>,
) -> Option<Box<Failed>> {
    seeds.into_iter().find_map(|seed| one(plan, seed, wrong, false).err())
}
