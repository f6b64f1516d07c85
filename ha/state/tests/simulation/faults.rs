//! Random partitions, pauses, crashes, shutdowns, full disks, reinstallations and restored disks. Each commit revokes a credential.

use std::collections::{BTreeMap, BTreeSet};

use base::random::SeededRandom;
use base::{Entropy, NodeId};
use ha_state::{CommitId, Consent, Key, Standing, Transaction};

use crate::cluster::{Cluster, Disk, Mutation};

const SECTION: &str = "tokens";
const ROUNDS: usize = 60;
const SEEDS: u64 = 100;
/// A restored node that only its peer can detect, and that restarts.
const REGRESSION_SEEDS: [u64; 5] = [832, 1472, 2668, 4949, 5917];
const MUTATION_SEEDS: u64 = 3000;

struct Run {
    cluster: Cluster,
    random: SeededRandom,
    pending: BTreeMap<(NodeId, u64, CommitId), String>,
    revoked: Vec<String>,
    backups: BTreeMap<NodeId, Disk>,
    /// Whether a disk has been lost since all nodes were last holders.
    has_lost_disk: bool,
}

impl Run {
    fn node(&mut self) -> NodeId {
        NodeId(self.random.below(self.cluster.hosts.len() as u64) as u32 + 1)
    }

    /// Collects acknowledgements, and checks every node that admits logins.
    fn check(&mut self) -> Result<(), String> {
        for (&node, host) in &mut self.cluster.hosts {
            for (id, result) in host.process.iter_mut().flat_map(|process| process.machine.take_results()) {
                let name = self.pending.remove(&(node, host.disk.incarnation, id));
                self.revoked.extend(name.filter(|_| result.is_ok()));
            }
        }

        for node in &self.cluster.group | &self.cluster.unfenced {
            let Some(state) = self.cluster.process(node).and_then(|process| process.published.as_ref())
            else {
                continue;
            };
            if let Some(name) = self.revoked.iter().find(|name| !state.has_or_had(SECTION, name)) {
                return Err(format!("node {} admits {name}, whose revocation was acknowledged", node.0));
            }
        }
        Ok(())
    }

    fn revoke(&mut self, node: NodeId) {
        let name = format!("token{}", self.random.next_u64());
        let incarnation = self.cluster.host(node).disk.incarnation;
        if let Some(process) = self.cluster.process(node) {
            let id = process.machine.submit(Transaction::default().delete(Key::new(SECTION, &name)));
            self.pending.insert((node, incarnation, id), name);
        }
    }

    /// Replaces a disk with an empty one or a backup, unless no information about the loss would be left (see ha/README.md).
    fn lose_disk(&mut self, node: NodeId) {
        let backup = self.backups.get(&node).filter(|_| self.random.below(3) > 0).cloned();
        let has_witness = self.cluster.hosts.len() == 2;
        let is_detectable = match &backup {
            None => true,
            Some(backup) => {
                let lists_node = |view: &ha_cluster::membership::PastView| {
                    view.epoch > backup.promised && view.members.iter().any(|member| member.0 == node)
                };
                has_witness && self.cluster.last_view.as_ref().is_some_and(lists_node)
            }
        };

        if is_detectable && !self.has_lost_disk {
            self.has_lost_disk = true;
            self.cluster.crash(node);
            self.cluster.host(node).disk = backup.unwrap_or_default();
        }
    }

    fn inject(&mut self) {
        let node = self.node();
        let running = self.cluster.running();
        match self.random.below(20) {
            0..=4 => self.revoke(node),
            5 => self.cluster.crash(node),
            6 => self.cluster.shut_down(node),
            7 => running.into_iter().for_each(|node| self.cluster.crash(node)),
            8..=11 => {
                self.cluster.boot(node);
                self.cluster.form_view(&self.cluster.running());
            }
            12 | 13 => self.cluster.form_view(&(&running - &BTreeSet::from([node]))),
            14 | 15 => self.cluster.fence(node),
            16 => {
                let disk = self.cluster.host(node).disk.clone();
                self.backups.insert(node, disk);
            }
            17 => self.lose_disk(node),
            18 => {
                let is_full = self.random.below(3) == 0;
                self.cluster.host(node).is_disk_full = is_full;
                self.cluster.process(node).into_iter().for_each(|process| process.machine.retry_writes());
            }
            _ => self.heal(),
        }
    }

    fn heal(&mut self) {
        let nodes: BTreeSet<NodeId> = self.cluster.hosts.keys().copied().collect();
        for &node in &nodes {
            self.cluster.host(node).is_disk_full = false;
            self.cluster.fence(node);
            self.cluster.boot(node);
            self.cluster.process(node).unwrap().machine.retry_writes();
        }

        self.cluster.form_view(&nodes);
        self.cluster.settle();
        self.has_lost_disk &= !self.is_healthy();
    }

    fn is_healthy(&self) -> bool {
        self.cluster.hosts.keys().all(|node| self.cluster.standing(*node) == Some(Standing::Holder))
    }
}

/// Returns the number of acknowledged commits.
fn run(seed: u64, mutation: Option<Mutation>) -> Result<usize, String> {
    let cluster = Cluster::new([2, 2, 3, 5][seed as usize % 4], mutation);
    let (pending, revoked, backups) = Default::default();
    let mut run =
        Run { cluster, random: SeededRandom::new(seed), pending, revoked, backups, has_lost_disk: false };
    run.heal();

    for _ in 0..ROUNDS {
        run.inject();
        run.check()?;

        // One node may be paused, and the next fault may interrupt anything.
        let paused = (run.random.below(4) == 0).then(|| run.node());
        for _ in 0..run.random.below(40 * run.cluster.hosts.len() as u64) {
            let node = run.node();
            if Some(node) != paused {
                run.cluster.join(node);
                if run.cluster.step(node) {
                    run.check()?;
                }
            }
        }
    }

    run.heal();
    run.check()?;

    // With all nodes present, only a lost disk may need an operator.
    if run.has_lost_disk {
        run.cluster.process(NodeId(1)).unwrap().machine.accept(Consent::Stale);
        run.cluster.settle();
    }

    let state = |node: &NodeId| run.cluster.hosts[node].disk.stored.state.clone();
    let has_converged = run.cluster.hosts.keys().all(|node| state(node) == state(&NodeId(1)));
    assert!(
        mutation.is_some() || (run.is_healthy() && has_converged),
        "{:?}",
        run.cluster.standing(NodeId(1))
    );
    Ok(run.revoked.len())
}

#[test]
fn no_node_admits_a_credential_whose_revocation_was_acknowledged_long_running() {
    let mut acknowledged = 0;
    world::each_seed_and(SEEDS, &REGRESSION_SEEDS, |seed| acknowledged += run(seed, None).unwrap());
    assert!(acknowledged > 0);
}

#[test]
fn every_mutation_is_found_long_running() {
    use Mutation::*;

    for mutation in [LoseAppends, LoseHeaders, IgnoreWitness, AlwaysAccept, SkipFencing, IgnoreViewMembers] {
        assert!((0..MUTATION_SEEDS).any(|seed| run(seed, Some(mutation)).is_err()), "{mutation:?}");
    }
}
