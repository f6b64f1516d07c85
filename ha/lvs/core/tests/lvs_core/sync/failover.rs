//! Tests invariant I13 of tests/sim/src/lvs: established flows keep their server, whichever director forwards them.

use std::time::Duration;

use base::{Entropy, Mono};
use lvs_core::model::{ForwardingInfo, Plane, TcpFlags};
use world::{NetworkConditions, RandomExt, each_seed};

use crate::sync::simulation::{ACK, PORTS, SimulatedSite, id, tuple};

struct Flow {
    forwarding: ForwardingInfo,
    since: Mono,
}

struct FailoverScenario {
    site: SimulatedSite,
    nodes: usize,
    /// The director that has the virtual address.
    owner: usize,
    flows: Vec<Flow>,
    ports: u16,
    /// Flows younger than this may be lost in a crash.
    sync_delay: Duration,
}

impl FailoverScenario {
    fn run_traffic(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            for _ in 0..self.site.random.pick(&[0, 1, 1, 2, 30]) {
                self.ports += 1;
                let new = tuple(self.site.random.pick(&PORTS), self.site.random.below(40) as u32, self.ports);
                let forwarding = self.site.connect(self.owner, new);
                self.flows.push(Flow { forwarding, since: self.site.time.now() });
            }

            while self.flows.len() > 300 {
                let flow = self.flows.swap_remove(self.site.random.below(300) as usize);
                self.site.send(self.owner, flow.forwarding.tuple, TcpFlags::RST);
            }

            self.site.run(50);
        }
    }

    /// Moves the address to another director as soon as that director is ready.
    fn fail_over(&mut self) {
        let others: Vec<usize> =
            self.site.directors.keys().copied().filter(|node| *node != self.owner).collect();
        self.owner = self.site.random.pick(&others);
        self.site.run_until_synced(self.owner);

        for flow in &self.flows {
            assert_eq!(self.site.send(self.owner, flow.forwarding.tuple, ACK), Some(flow.forwarding));
        }
    }

    fn retain_synced_flows(&mut self) {
        let now = self.site.time.now();
        let sync_delay = self.sync_delay;
        self.flows.retain(|flow| now.since(flow.since) > sync_delay);
    }

    fn inject_random_fault(&mut self) {
        let owner = self.owner;
        let other = (self.owner + 1 + self.site.random.below(self.nodes as u64 - 1) as usize) % self.nodes;

        match self.site.random.below(5) {
            0 => {
                self.retain_synced_flows();
                self.site.directors.remove(&owner);
                self.fail_over();

                let downtime_ms = self.site.random.pick(&[0, 500, 3000]);
                self.run_traffic(downtime_ms);
                self.site.start(owner);
            }
            // Nothing is lost if the director has time to send its updates.
            1 => {
                let now = self.site.time.now();
                self.site.director(owner).state_machine.leave(now);
                self.site.run(1001);
                assert!(self.site.directors.remove(&owner).unwrap().state_machine.has_left());

                self.fail_over();
                self.site.start(owner);
            }
            // A director restarts with an empty table, and takes the address as soon as it is allowed to.
            2 => {
                self.site.start(other);
                self.site.run_until_synced(other);
                self.retain_synced_flows();
                self.fail_over();
            }
            3 => {
                let (from, to) = self.site.random.pick(&[(owner, other), (other, owner)]);
                self.site.net.cut(self.site.time.now(), id(from), id(to));
                self.run_traffic(2500);

                let extra_ms = self.site.random.pick(&[0, 0, 0, 62_000]);
                self.site.run(extra_ms);
                self.site.net.restore();
            }
            _ => {
                self.retain_synced_flows();
                self.fail_over();
            }
        }
    }
}

#[test]
fn flows_keep_their_server_through_loss_crashes_and_partitions_long_running() {
    each_seed(12, |seed| {
        let nodes = 2 + seed as usize % 2;
        let lost = [0, 50, 150][seed as usize % 3];
        let mut site = SimulatedSite::new(seed, nodes, seed % 4 < 2, NetworkConditions::noisy(lost));
        site.key = site.random.one_in(2).then_some(b"secret");
        site.bytes_max = site.random.pick(&[0, 300]);

        for node in 0..nodes {
            site.start(node);
        }

        let sync_delay = Duration::from_millis(if lost == 0 { 11 } else { 700 });
        let mut scenario =
            FailoverScenario { site, nodes, owner: 0, flows: Vec::new(), ports: 0, sync_delay };

        for _ in 0..4 {
            scenario.run_traffic(3000);
            scenario.inject_random_fault();
        }

        scenario.site.run(11_000);
        for node in 0..nodes {
            let view = scenario.site.view(node);
            assert_eq!((view.is_synced, view.peers.len(), view.problems), (true, nodes - 1, vec![]));

            let stats = scenario.site.director(node).table.stats().unwrap();
            let counted = stats.iter().flat_map(|s| &s.servers).map(|s| s.active + s.inactive + s.templates);
            assert_eq!(counted.sum::<u32>() as usize, scenario.site.connections(node).len());
        }

        scenario.fail_over();
    });
}
