//! What goes wrong in a round.

use std::time::Duration;

use anyhow::Result;
use base::Entropy;
use base::random::SeededRandom;
use interop::star_network::Host;

use super::super::fixture::{Fault, NODES, OverlapFixture};
use super::super::{FaultSchedule, inject};
use super::pools::{POOLS, PoolSpec};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    HungDiskThenPowerCutOfAll,
    SiteShutdown,
    HungDisk,
    PowerCut,
    HungDiskThenPowerCut,
    HungDisksOnBothNodes,
    PowerCutOfAll,
}

impl EventKind {
    const ALL: [EventKind; 7] = [
        EventKind::HungDiskThenPowerCutOfAll,
        EventKind::SiteShutdown,
        EventKind::HungDisk,
        EventKind::PowerCut,
        EventKind::HungDiskThenPowerCut,
        EventKind::HungDisksOnBothNodes,
        EventKind::PowerCutOfAll,
    ];

    /// Consecutive seeds take turns, so that no kind is left out by chance.
    pub fn of_seed(seed: u64) -> EventKind {
        Self::ALL[(seed % Self::ALL.len() as u64) as usize]
    }

    /// Whether the power fails after a hung disk has blocked commits.
    pub fn leaves_long_write_log(self) -> bool {
        matches!(self, EventKind::HungDiskThenPowerCut | EventKind::HungDiskThenPowerCutOfAll)
    }

    /// Injects the faults, and returns when they have ended.
    pub fn run(
        self,
        fixture: &OverlapFixture<'_>,
        serving: [Host; 2],
        random: &mut SeededRandom,
    ) -> Result<()> {
        let token = Duration::from_millis(fixture.hosts.env.options.token.into());
        let hang = token * (2 + random.below(12) as u32);

        // Mostly the node that serves a pool is hit.
        let pool = random.below(2) as usize;
        let node = if random.below(4) > 0 { serving[pool] } else { NODES[random.below(2) as usize] };
        let pools = if random.below(2) == 0 { &POOLS[pool..=pool] } else { &POOLS[..] };

        // Mostly the second disk hangs, because the write log on the first one then keeps filling.
        let letters: &[char] = if random.below(4) > 0 { &['b', 'd'] } else { &['a'] };
        let disks =
            |pool: &&'static PoolSpec| Vec::from_iter(letters.iter().map(|&disk| pool.disk_index(disk)));
        let hung = |host, end| -> FaultSchedule {
            pools
                .iter()
                .flat_map(disks)
                .map(|disk| (Fault::HungDisk(host, disk), Duration::ZERO, end))
                .collect()
        };

        let cut_at = token * (2 + random.below(4) as u32);
        let cut = |fault| vec![(fault, cut_at, cut_at + token)];
        let hung_then_cut = |fault| [hung(node, cut_at + token / 2), cut(fault)].concat();

        let schedule = match self {
            EventKind::SiteShutdown => return fixture.restart_site(random),
            EventKind::HungDisk => hung(node, hang),
            EventKind::HungDisksOnBothNodes => NODES.map(|host| hung(host, hang)).concat(),
            EventKind::PowerCut => vec![(Fault::PowerLoss(node), token, token + hang / 2)],
            EventKind::PowerCutOfAll => vec![(Fault::PowerLossOfAll, token, token * 2)],
            EventKind::HungDiskThenPowerCut => hung_then_cut(Fault::PowerLoss(node)),
            EventKind::HungDiskThenPowerCutOfAll => hung_then_cut(Fault::PowerLossOfAll),
        };

        println!("faults: {schedule:?}");
        inject(fixture, &schedule, random)
    }
}
