//! Directed scenarios.

use std::time::Duration;

use base::random::SeededRandom;
use ha_kit::services::{ServiceMix, cluster};
use ha_services::manager::agent::OcfCode;
use ha_services::manager::api::{AdminRefusal, AdminRequest, NodeState, ServiceState};

use crate::manager::group::MemberState;
use crate::manager::world::{SimEvent, World, ms};

pub const MINUTE: Duration = Duration::from_secs(60);
const WEB: &str = r#"<service name="web"><script name="a" file="/a"/></service>"#;
const SCRIPT: &str = "service:web/script:a";

pub fn primitive(id: &str, more: &str) -> String {
    format!(r#"<primitive id="{id}" agent="ocf:x:y" {more}><op name="monitor" interval="10s"/></primitive>"#)
}

pub fn text(nodes: usize, rm: &str) -> String {
    cluster(nodes, &format!("<rm resource-stickiness=\"1\">{rm}</rm>"))
}

pub fn start(nodes: usize, rm: &str) -> World {
    let mix = ServiceMix { nodes, services: 0, trees: true, unmanaged_settings: false };
    let mut world = World::new(SeededRandom::new(1), mix, &text(nodes, rm), None);
    world.wait_until_settled(MINUTE);
    world
}

impl World {
    /// Returns the nodes, numbered from 1, on which the resource actually runs.
    pub fn nodes_running(&self, resource: &str) -> Vec<usize> {
        (1..=self.mix.nodes)
            .filter(|node| self.hosts[node - 1].actual.contains_key(&(resource.into(), 0)))
            .collect()
    }

    pub fn count(&self, text: &str) -> usize {
        self.log.iter().filter(|line| line.contains(text)).count()
    }

    pub fn script_result(&mut self, resource: &str, operation: &'static str, code: OcfCode, took_ms: u64) {
        self.script.insert((resource.into(), operation), (code, took_ms));
    }

    pub fn boot_and_settle(&mut self, node: usize) {
        self.schedule(node, (100, 101), SimEvent::Boot);
        self.run_for(ms(200));
        self.wait_until_settled(MINUTE);
    }
}

#[test]
fn quick_daemon_restart_does_not_disturb_services() {
    let mut world = start(3, WEB);
    world.kill(0);
    world.boot_and_settle(0);
    assert_eq!((world.nodes_running(SCRIPT), world.count("begins")), (vec![1], 2));
}

#[test]
fn service_keeps_running_when_all_daemons_restart() {
    let mut world = start(2, WEB);
    world.startup_fencing = false;
    world.begin_shutdown(1, true);
    world.begin_shutdown(0, true);
    world.run_for(MINUTE);
    world.schedule(1, (0, 1), SimEvent::Boot);
    world.run_for(MINUTE);
    world.boot_and_settle(0);
    assert_eq!((world.nodes_running(SCRIPT), world.count("begins")), (vec![1], 2));
}

#[test]
fn detached_node_keeps_services_until_admin_releases_it() {
    let mut world = start(2, WEB);
    world.begin_shutdown(0, true);
    world.run_for(10 * MINUTE);
    assert_eq!((world.nodes_running(SCRIPT), world.status(1).nodes[0].state), (vec![1], NodeState::Detached));

    world.power_off(0);
    world.run_request(1, &AdminRequest::Release { node: "n1".into() }).unwrap();
    assert_eq!(world.nodes_running(SCRIPT), [2]);
}

/// Returns a cluster that n2 has joined just as n1 detached. n1 has handled `request` before that, while n2 was down.
fn joined_during_detach(request: &AdminRequest) -> World {
    let mut world = start(2, WEB);
    world.startup_fencing = false;
    world.begin_shutdown(1, false);
    world.run_for(MINUTE);
    world.run_request(0, request).unwrap();
    world.begin_shutdown(0, true);
    world.run_for(ms(100));

    // The daemon has left the group, but not yet the cluster.
    world.hosts[0].member_state = MemberState::Outside;
    world.boot(1);
    world.hosts[0].member_state = MemberState::Offline;
    world.run_for(MINUTE);
    world
}

#[test]
fn releasing_a_node_that_may_be_detached_keeps_its_later_settings() {
    let mut world = joined_during_detach(&AdminRequest::Disable { service: "web".into() });
    world.run_request(1, &AdminRequest::Release { node: "n1".into() }).unwrap();
    world.boot_and_settle(0);
    assert_eq!(world.status(1).services[0].state, ServiceState::Disabled);
}

#[test]
fn node_that_joins_as_the_last_member_detaches_does_not_start_its_services() {
    let mut world = joined_during_detach(&AdminRequest::Unlock);
    assert_eq!((world.nodes_running(SCRIPT), world.status(1).nodes[0].state), (vec![1], NodeState::Detached));

    world.begin_shutdown(1, false);
    world.run_for(MINUTE);
    world.boot(1);
    world.run_for(MINUTE);
    world.boot_and_settle(0);
    assert_eq!((world.nodes_running(SCRIPT), world.count("begins")), (vec![1], 2));
}

#[test]
fn slow_start_does_not_block_failover_of_other_services() {
    let slow = r#"<service name="db" autostart="0"><script name="d" file="/d"/></service>"#;
    let mut world = start(3, &[WEB, slow].concat());
    world.script_result("service:db/script:d", "start", OcfCode::Ok, 200_000);
    world.submit_request(1, &AdminRequest::Enable { service: "db".into(), node: Some("n3".into()) });
    world.run_for(ms(1000));
    world.crash(0);
    world.run_for(ms(3000));

    let states: Vec<_> = world.status(1).services.iter().map(|service| service.state).collect();
    assert_eq!(
        (world.nodes_running(SCRIPT), states),
        (vec![2], vec![ServiceState::Started, ServiceState::Starting])
    );
    assert_eq!(world.count("Taking over service service:web from down member n1"), 1);
}

#[test]
fn monitor_timeout_is_a_failure_only_if_it_persists() {
    let mut world = start(2, &primitive("p", ""));
    world.script_result("p", "monitor", OcfCode::TimedOut, 20_000);
    world.run_for(ms(35_000));
    world.script.clear();
    world.run_for(MINUTE);
    assert_eq!((world.count("timed out; retrying"), world.count("stop")), (1, 0));

    world.script_result("p", "monitor", OcfCode::TimedOut, 20_000);
    world.run_for(ms(75_000));
    assert_eq!((world.status(1).failures[0].code, world.count("stop (\"p\"")), (OcfCode::TimedOut, 1));
}

#[test]
fn failure_expires_after_failure_timeout() {
    let preference = r#"<location rsc="p" node="n1" score="100"/>"#;
    let mut world =
        start(2, &(primitive("p", r#"migration-threshold="1" failure-timeout="30s""#) + preference));
    for actual in world.hosts[0].actual.values_mut() {
        actual.is_failed = true;
    }

    world.run_for(ms(25_000));
    assert_eq!(world.nodes_running("p"), [2]);

    world.run_for(ms(20_000));
    assert_eq!((world.nodes_running("p"), world.status(0).failures), (vec![1], vec![]));
}

#[test]
fn misconfigured_resource_is_tried_once_and_causes_no_fencing() {
    let mut world = start(3, "");
    for operation in ["start", "stop", "monitor"] {
        world.script_result("p", operation, OcfCode::NotConfigured, 5);
    }

    world.configure(&text(3, &primitive("p", "")));
    world.wait_until_settled(MINUTE);
    assert_eq!(
        (world.count("start (\"p\""), world.count("fenced"), world.status(2).instances),
        (1, 0, vec![])
    );
}

#[test]
fn impossible_move_is_rejected_and_failed_move_is_rolled_back() {
    let mut world = start(3, &(primitive("p", "") + r#"<location rsc="p" node="n3" score="-INFINITY"/>"#));
    let to = |node: &str| AdminRequest::Move { service: "p".into(), node: Some(node.into()) };
    let refused = world.run_request(1, &to("n3")).unwrap_err();
    assert!(
        refused.refusal == AdminRefusal::Impossible && refused.message.contains("location"),
        "{refused:?}"
    );
    assert_eq!(world.count("stop"), 0);

    world.script_result("p", "start", OcfCode::Error, 5);
    world.submit_request(1, &to("n2"));

    while world.count("start (\"p\"") < 2 {
        world.run_for(ms(1));
    }

    world.script.clear();
    world.wait_until_settled(MINUTE);
    assert_eq!(world.nodes_running("p"), [1]);
}

#[test]
fn latest_admin_request_survives_cluster_wide_power_loss() {
    let mut world = start(2, WEB);
    world.crash(0);
    world.wait_until_settled(MINUTE);
    world.run_request(1, &AdminRequest::Disable { service: "web".into() }).unwrap();
    world.crash(1);
    world.run_for(MINUTE);

    for node in 0..2 {
        world.boot(node);
    }

    world.wait_until_settled(MINUTE);
    assert_eq!(
        (world.nodes_running(SCRIPT), world.status(0).services[0].state),
        (vec![], ServiceState::Disabled)
    );
}

#[test]
fn config_change_restarts_only_changed_resources_and_none_if_invalid() {
    let with = |file: &str| {
        format!(r#"<service name="web"><ip address="10.0.0.1"/><script name="a" file="{file}"/></service>"#)
    };
    let mut world = start(2, &with("/a"));

    world.configure(&text(2, &with("/b")));
    world.wait_until_settled(MINUTE);
    assert_eq!((world.count("stop (\""), world.count(&format!("start (\"{SCRIPT}"))), (1, 2));

    world.configure(&text(2, "<primitive/>"));
    world.wait_until_settled(MINUTE);
    assert!(world.status(0).notices[0].contains("has an error") && world.nodes_running(SCRIPT) == [1]);

    world.configure(&text(2, ""));
    world.wait_until_settled(MINUTE);
    assert!(world.hosts.iter().all(|host| host.actual.is_empty()));
}

#[test]
fn ban_expires_automatically() {
    let ban = r#"<location rsc="p" node="n1" score="-INFINITY" expires="1800000300"/><location rsc="p" node="n1" score="9"/>"#;
    let mut world = start(2, &(primitive("p", "") + ban));
    assert_eq!(world.nodes_running("p"), [2]);

    world.run_for(6 * MINUTE);
    assert_eq!(world.nodes_running("p"), [1]);
}

#[test]
fn shared_resource_runs_until_its_last_service_stops() {
    let shared = r#"<resources><clusterfs name="g" mountpoint="/g" device="/dev/g"/></resources>
        <service name="a"><clusterfs ref="g"/></service><service name="b"><clusterfs ref="g"/></service>"#;
    let mut world = start(1, shared);

    // The host has a single mount, not one per service.
    world.hosts[0].actual.retain(|(name, _), _| !name.starts_with("service:a/"));
    world.run_request(0, &AdminRequest::Disable { service: "a".into() }).unwrap();
    assert_eq!((world.count("still in use by another service"), world.count("stop (\"service:a/")), (1, 0));

    world.run_request(0, &AdminRequest::Disable { service: "b".into() }).unwrap();
    assert_eq!(world.count("stop (\"service:b/"), 1);
}

#[test]
fn failed_stop_causes_fencing_and_failover_regardless_of_timing() {
    for delay in 0..8 {
        let mut world = start(3, WEB);
        for _ in 0..delay {
            _ = world.random_below(2);
        }

        world.script_result(SCRIPT, "stop", OcfCode::Error, 5);
        world.submit_request(1, &AdminRequest::Move { service: "web".into(), node: Some("n3".into()) });
        world.run_for(MINUTE);
        assert_eq!(
            (world.nodes_running(SCRIPT), world.status(1).nodes[0].state),
            (vec![3], NodeState::Offline)
        );
    }
}

#[test]
fn only_the_services_of_a_node_that_leaves_move() {
    let all: String =
        (0..60).map(|number| primitive(&format!("p{number}"), r#"resource-stickiness="0""#)).collect();
    let mut world = start(3, &all);
    world.begin_shutdown(1, false);
    world.wait_until_settled(MINUTE);
    world.boot_and_settle(1);
    assert_eq!((world.count("stop (\""), world.count("start (\"")), (20, 80));
}

#[test]
fn move_that_would_immediately_revert_is_rejected() {
    let mut world = start(2, &(primitive("p", "") + r#"<location rsc="p" node="n1" score="50"/>"#));
    let refused = world.run_request(1, &AdminRequest::Move { service: "p".into(), node: None }).unwrap_err();
    assert!(
        refused.message.contains("would move it back immediately") && world.count("stop") == 0,
        "{refused:?}"
    );
}

#[test]
fn halt_stops_services_in_order_and_suppresses_failover() {
    let apart = r#"<order first="p" then="q"/><colocation rsc="q" with-rsc="p" score="-INFINITY"/>"#;
    let mut world = start(3, &(primitive("p", "") + &primitive("q", "") + apart));
    world.run_request(2, &AdminRequest::Halt).unwrap();

    let stop = |name: &str| world.log.iter().position(|line| line.contains(&format!("stop (\"{name}\"")));
    assert!(stop("q").is_some() && stop("q") < stop("p"), "{:?}", world.log);
    assert!(world.status(0).notices[0].contains("halted on n1, n2, n3"), "{:?}", world.status(0).notices);

    let refused =
        world.run_request(0, &AdminRequest::Enable { service: "p".into(), node: None }).unwrap_err();
    assert_eq!(refused.refusal, AdminRefusal::Locked);

    world.begin_shutdown(0, false);
    world.run_for(MINUTE);
    assert_eq!(world.count("start (\""), 2);

    world.run_request(1, &AdminRequest::Resume).unwrap();
    assert_eq!((world.nodes_running("p").len(), world.nodes_running("q").len()), (1, 1));
}

#[test]
fn detached_node_is_released_once_startup_fencing_has_switched_it_off() {
    for fences_at_start in [false, true] {
        let mut world = start(2, WEB);
        world.startup_fencing = fences_at_start;
        world.begin_shutdown(0, true);
        world.run_for(MINUTE);
        world.begin_shutdown(1, false);
        world.run_for(MINUTE);
        world.boot(1);
        world.run_for(MINUTE);
        assert_eq!(world.nodes_running(SCRIPT), [if fences_at_start { 2 } else { 1 }]);
    }
}

#[test]
fn status_reports_failed_starts_until_the_cleanup_that_it_names() {
    let clone = format!(r#"<clone id="c">{}</clone>"#, primitive("p", ""));
    for (rm, service, resource) in
        [(&*primitive("p", ""), "p", "p"), (&clone, "c", "p"), (WEB, "service:web", SCRIPT)]
    {
        let mut world = start(2, "");
        world.script_result(resource, "start", OcfCode::Error, 5);
        world.configure(&text(2, rm));
        world.wait_until_settled(MINUTE);

        let expected = ["n1", "n2"].map(|node| {
            format!(
                "service {service} cannot run on {node}: start of {resource} failed on {node} (error); \
                 fix the cause, then run `pcs resource cleanup {service}`"
            )
        });

        assert_eq!(world.status(1).problems, expected);
        world.script.clear();
        world
            .run_request(
                0,
                &AdminRequest::Cleanup { resource: Some(service.into()), node: Some("n1".into()) },
            )
            .unwrap();
        assert_eq!((world.nodes_running(resource), &world.status(0).problems[..]), (vec![1], &expected[1..]));

        world.run_request(0, &AdminRequest::Disable { service: service.into() }).unwrap();
        assert_eq!(world.status(0).problems, [""; 0]);
    }
}

#[test]
fn status_reports_services_that_constraints_keep_down_but_not_disabled_ones() {
    let nowhere = |id: &str| {
        ["n1", "n2"].map(|node| format!(r#"<location rsc="{id}" node="{node}" score="-INFINITY"/>"#)).concat()
    };
    let rm = [
        primitive("off", r#"target-role="Stopped""#),
        primitive("p", "") + &nowhere("p"),
        format!(r#"<group id="g">{}{}</group>{}"#, primitive("a", ""), primitive("b", ""), nowhere("b")),
    ];

    let problems = start(2, &rm.concat()).status(0).problems;
    let starts: Vec<&str> = problems.iter().filter_map(|line| line.split(':').next()).collect();
    assert_eq!(starts, ["service p is not running on any node", "service g is running without b"]);
}

#[test]
fn failed_start_is_retried_when_the_replica_below_is_promoted_again() {
    let rm = format!(
        r#"<clone id="m" promotable="1">{}</clone>{}<order first="m" first-action="promote" then="fs"/>"#,
        primitive("r", ""),
        primitive("fs", "")
    );

    let mut world = start(1, "");
    world.script_result("fs", "start", OcfCode::Error, 5);
    world.configure(&text(1, &rm));
    world.wait_until_settled(MINUTE);

    let restart_replica = |world: &mut World| {
        world.run_request(0, &AdminRequest::Restart { resource: "m".into() }).unwrap();
        world.wait_until_settled(MINUTE);
    };

    restart_replica(&mut world);
    assert_eq!((world.count("start (\"fs\""), world.nodes_running("fs")), (2, vec![]));

    world.script.clear();
    restart_replica(&mut world);
    assert_eq!((world.nodes_running("fs"), world.status(0).problems), (vec![1], vec![]));
}

#[test]
fn pool_that_has_left_its_only_node_is_tried_there_again() {
    let mut world = start(1, &primitive("tank", "").replace("ocf:x:y", "ocf:plinth:pool"));
    world.script_result("tank", "monitor", OcfCode::NotInstalled, 5);
    world.run_for(ms(12_000));
    assert!(world.count("stop (\"tank\"") > 0);

    world.script.clear();
    world.run_for(MINUTE);
    assert_eq!(world.nodes_running("tank"), [1]);
}
