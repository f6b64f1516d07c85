//! Takeovers after a storage fence, which leaves the failed node's programs running.

use std::time::Duration;

use ::world::seeds::catch_panic;
use base::Entropy;
use base::random::SeededRandom;
use ha_conf::rm::Operation;
use ha_kit::services::ServiceMix;
use ha_services::manager::api::AdminRequest;
use ha_services::manager::{GuardPlan, UnguardedNodes};

use crate::manager::cases::{MINUTE, text};
use crate::manager::group::{DECLARED_DEAD_MS, FENCE_MS, LEASE_MS};
use crate::manager::world::{Mutation, World, ms};

const POOL: &str = r#"<primitive id="pool" agent="ocf:plinth:pool"/>"#;
const FILES: &str =
    r#"<primitive id="files" agent="ocf:plinth:Filesystem"><params device="/dev/sdc"/></primitive>"#;
/// Enough for a fence and a few starts, but less than any guard's tolerance.
const FAST_FAILOVER: Duration = Duration::from_millis(DECLARED_DEAD_MS + FENCE_MS + 2000);

fn configuration(nodes: usize, rm: &str) -> String {
    let fence = r#""><fence><method name="1"><device name="san"/></method></fence></clusternode>"#;
    let devices =
        r#"<fencedevices><fencedevice name="san" agent="fence_plinth" ipaddr="san"/></fencedevices>"#;
    let conf = (1..=nodes).fold(text(nodes, rm), |conf, node| {
        conf.replace(&format!("nodeid=\"{node}\"/>"), &format!("nodeid=\"{node}{fence}"))
    });
    let conf = conf.replace("</clusternodes>", &format!("</clusternodes>{devices}"));
    conf.replace("<rm ", "<rm no-quorum-policy=\"freeze\" ")
}

fn start(seed: u64, nodes: usize, rm: &str, mutation: Option<Mutation>) -> World {
    let conf = configuration(nodes, rm);
    let mix = ServiceMix { nodes, services: 0, trees: true, unmanaged_settings: false };
    let mut world = World::new(SeededRandom::new(seed), mix, &conf, mutation);

    world.storage_fences = Some(Default::default());
    world.wait_until_settled(MINUTE);
    world
}

impl World {
    fn owner(&self, resource: &str) -> usize {
        self.nodes_running(resource)[0] - 1
    }

    /// Kills, pauses or isolates a daemon for good. Returns the plan that its guard has.
    fn fail(&mut self, node: usize, kind: u64) -> GuardPlan {
        let plan = self.manager(node).unwrap().guard_plan();

        self.make_unreachable(node);
        match kind {
            0 => self.kill(node),
            _ => self.hosts[node].daemon.as_mut().unwrap().is_paused = kind == 1,
        }

        // A pool stops serving when the lease expires.
        self.hosts[node].actual.remove(&("pool".into(), 0));
        plan
    }

    /// Runs the guard of a node that has just failed. Each stop takes as long as it may.
    fn run_guard(&mut self, node: usize, mut plan: GuardPlan) {
        let due = self.time.now() + ms(LEASE_MS + plan.tolerance_ms);
        plan.sequences.sort_by_key(|sequence| sequence.limit_ms);

        for sequence in plan.sequences {
            self.run_for((due + ms(sequence.limit_ms)).since(self.time.now()));

            for call in sequence.calls.iter().filter(|call| call.operation == Operation::Stop) {
                if self.mutation != Some(Mutation::NoGuard) {
                    self.hosts[node].actual.retain(|(name, _), _| *name != call.resource);
                }
            }
        }
    }
}

fn run_scenario(seed: u64, mutation: Option<Mutation>) {
    let mut random = SeededRandom::new(seed);
    let mut program = |id: &str| {
        let timeout = 1 + random.below(40);
        format!(r#"<primitive id="{id}" agent="ocf:x:y"><op name="stop" timeout="{timeout}s"/></primitive>"#)
    };
    let rm =
        format!(r#"{POOL}<group id="web">{FILES}{}{}</group>{}"#, program("a"), program("b"), program("c"));

    let mut world = start(seed, 2 + seed as usize % 3, &rm, mutation);
    let victim = world.owner(["pool", "files", "c"][random.below(3) as usize]);
    let plan = world.fail(victim, random.below(3));

    world.run_guard(victim, plan);
    world.run_for(MINUTE);

    for resource in ["pool", "files", "a", "b", "c"] {
        let nodes = world.nodes_running(resource);
        assert!(nodes.len() == 1 && nodes != [victim + 1], "I14: {resource} runs on {nodes:?}");
    }
}

#[test]
fn unreached_resources_stop_before_they_are_taken_over() {
    (0..60).for_each(|seed| run_scenario(seed, None));
}

#[test]
fn takeover_without_the_delay_or_the_guard_is_detected() {
    for mutation in [Mutation::TakeOverAtStorageFence, Mutation::NoGuard] {
        let is_found = |seed| {
            catch_panic(|| run_scenario(seed, Some(mutation)))
                .is_err_and(|message| message.starts_with("I2:"))
        };
        assert!((0..20).any(is_found), "{mutation:?} was not detected");
    }
}

#[test]
fn pool_and_reached_disk_are_taken_over_without_a_delay() {
    let mut world = start(1, 3, &format!(r#"<group id="all">{POOL}{FILES}</group>"#), None);
    let victim = world.owner("pool");

    world.manager(victim).unwrap().set_disk_reach("files", true);
    world.poll_node(victim);
    world.run_for(ms(100));

    assert_eq!(world.fail(victim, 1).sequences, []);
    world.hosts[victim].actual.clear();
    world.run_for(FAST_FAILOVER);
    assert_eq!([world.nodes_running("pool").len(), world.nodes_running("files").len()], [1, 1]);
}

#[test]
fn release_ends_the_delay() {
    let mut world = start(1, 2, FILES, None);
    let victim = world.owner("files");

    world.crash(victim);
    world.run_for(FAST_FAILOVER);
    assert!(world.nodes_running("files").is_empty());
    assert!(world.status(1 - victim).notices.iter().any(|notice| notice.contains("may still run files")));

    let release = AdminRequest::Release { node: format!("n{}", victim + 1) };
    world.submit_request(1 - victim, &release).unwrap().unwrap();
    world.run_for(ms(1000));
    assert_eq!(world.nodes_running("files"), [2 - victim]);
}

#[test]
fn resource_that_was_in_maintenance_is_not_taken_over_until_a_release() {
    let mut world = start(1, 2, FILES, None);
    let victim = world.owner("files");
    let managed = configuration(2, FILES);
    world.configure(&managed.replace("<rm ", "<rm maintenance-mode=\"true\" "));
    world.run_for(ms(5000));

    assert_eq!(world.fail(victim, 1).sequences, []);
    world.run_for(MINUTE);
    world.configure(&managed);
    world.run_for(5 * MINUTE);
    assert_eq!(world.nodes_running("files"), [victim + 1]);

    world.hosts[victim].actual.clear();
    let release = AdminRequest::Release { node: format!("n{}", victim + 1) };
    world.submit_request(1 - victim, &release).unwrap().unwrap();
    world.run_for(ms(1000));
    assert_eq!(world.nodes_running("files"), [2 - victim]);
}

#[test]
fn nodes_that_join_later_also_wait_for_what_was_unmanaged() {
    // With two nodes, the survivor forms a new group. With three, each of the others gets the state from the one that stays.
    for nodes in [2, 3] {
        let mut world = start(1, nodes, FILES, None);
        let victim = world.owner("files");
        let managed = configuration(nodes, FILES);
        world.startup_fencing = false;
        world.configure(&managed.replace("<rm ", "<rm maintenance-mode=\"true\" "));
        world.run_for(ms(5000));

        world.fail(victim, 1);
        world.run_for(MINUTE);
        world.configure(&managed);

        for node in (0..nodes).filter(|node| *node != victim) {
            world.begin_shutdown(node, false);
            world.run_for(MINUTE);
            world.boot(node);
            world.run_for(MINUTE);
        }

        world.run_for(5 * MINUTE);
        assert_eq!(world.nodes_running("files"), [victim + 1]);

        world.hosts[victim].actual.clear();
        let release = AdminRequest::Release { node: format!("n{}", victim + 1) };
        world.submit_request((victim + 1) % nodes, &release).unwrap().unwrap();
        world.run_for(ms(1000));

        assert_eq!(world.nodes_running("files").len(), 1);
        assert!(world.hosts.iter().all(|host| host.unguarded == UnguardedNodes::default()));
    }
}

#[test]
fn lun_on_a_disk_that_no_fence_reaches_is_guarded() {
    let lun = |path: &str| {
        format!(
            r#"<primitive id="lun" agent="ocf:plinth:iSCSILogicalUnit"><params path="{path}"/></primitive>"#
        )
    };

    let mut world = start(1, 2, &lun("/dev/drbd0"), None);
    let owner = world.owner("lun");
    assert_eq!(world.manager(owner).unwrap().guard_plan().sequences, []);

    let mut world = start(1, 2, &lun("/dev/sdc"), None);
    let victim = world.owner("lun");
    let plan = world.fail(victim, 1);
    assert!(plan.sequences[0].calls[0].is_for_built_in_lun());

    world.run_guard(victim, plan);
    world.run_for(MINUTE);
    assert_eq!(world.nodes_running("lun"), [2 - victim]);
}
