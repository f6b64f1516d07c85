//! Directed scenarios for node attributes, notifications and live migration.

use ha_services::manager::RefusedRequest;
use ha_services::manager::agent::OcfCode;
use ha_services::manager::api::{AdminRequest, AttributeChange, AttributeRequest};

use crate::manager::cases::{MINUTE, primitive, start};
use crate::manager::world::{World, ms};

const RULE: &str =
    r#"<location rsc="web"><rule score-attribute="link" expression="defined link"/></location>"#;

impl World {
    /// Sets an attribute through the manager of `node`, on the node named `owner` or else on `node` itself.
    pub fn set_attribute(
        &mut self,
        node: usize,
        owner: Option<&str>,
        (name, value): (&str, &str),
        delay_ms: u64,
    ) -> Result<(), RefusedRequest> {
        let request = AttributeRequest {
            name: name.into(),
            node: owner.map(Into::into),
            ..AttributeRequest::default()
        };

        let change = AttributeChange::Set {
            value: value.into(),
            delay_ms: Some(delay_ms),
            is_private: name == "private",
        };

        self.log_event(node, format_args!("sets {name}={value}"));
        let Some(manager) = self.manager(node) else { return Ok(()) };
        let ticket = manager.change_attribute(&request, &change)?;
        self.poll_node(node);

        let Some(ticket) = ticket else { return Ok(()) };
        self.run_for(ms(100));
        self.manager(node).unwrap().attribute_change_result(ticket).unwrap()
    }

    /// Returns the values of an attribute as `node` reports them.
    fn attribute(&mut self, node: usize, name: &str) -> String {
        let request = AttributeRequest { name: name.into(), all_nodes: true, ..AttributeRequest::default() };
        let values = self.manager(node).unwrap().attribute_values(&request).unwrap();
        Vec::from_iter(values.iter().map(|(node, value)| format!("{node}={value}"))).join(" ")
    }

    /// Removes the log, and returns the agent calls in it other than monitors.
    fn take_calls(&mut self) -> Vec<String> {
        let log = std::mem::take(&mut self.log);
        let calls =
            log.iter().filter_map(|line| line.trim_start().split_once(' ')?.1.strip_suffix(" begins"));
        calls.map(|call| call.replace("(\"", "").replace("\", 0)", "")).collect()
    }

    fn settle(&mut self) {
        self.run_for(ms(2000));
        self.wait_until_settled(MINUTE);
    }
}

#[test]
fn attributes_reach_all_nodes_and_end_with_their_node() {
    let mut world = start(3, &(primitive("web", "") + RULE));
    world.set_attribute(0, Some("n2"), ("link", "100"), 0).unwrap();
    world.set_attribute(2, None, ("private", "x"), 0).unwrap();
    world.settle();
    assert_eq!((world.nodes_running("web"), world.attribute(0, "private")), (vec![2], "n3=x".into()));
    assert_eq!(format!("{:?}", world.status(2).attributes), r#"{"n2": {"link": "100"}}"#);

    world.crash(0);
    world.settle();
    world.boot_and_settle(0);
    assert_eq!(world.attribute(0, "link"), "n2=100");

    world.begin_shutdown(1, true);
    world.run_for(ms(1000));
    world.boot_and_settle(1);
    assert_eq!((world.attribute(0, "link"), world.nodes_running("web")), ("n2=100".into(), vec![2]));

    world.crash(1);
    world.settle();
    assert!(
        world
            .set_attribute(0, Some("n2"), ("link", "1"), 0)
            .unwrap_err()
            .message
            .contains("not a cluster member")
    );

    world.boot_and_settle(1);
    assert_eq!(world.attribute(1, "link"), "");
}

#[test]
fn attribute_table_is_bounded() {
    let mut world = start(2, &primitive("web", ""));
    let accepted =
        (0..300).filter(|n| world.set_attribute(0, None, (&format!("a{n}"), "1"), 0).is_ok()).count();
    assert_eq!(accepted, ha_conf::rm::ATTRIBUTES_MAX);
    assert!(
        world.set_attribute(1, Some("n1"), ("more", "1"), 0).unwrap_err().message.contains("at most 256")
    );
}

#[test]
fn dampened_changes_take_effect_on_all_nodes_together() {
    let mut world = start(2, &(primitive("web", "") + RULE));
    for node in 0..2 {
        world.set_attribute(node, None, ("link", "100"), 0).unwrap();
    }

    world.settle();
    world.take_calls();

    for node in 0..2 {
        world.set_attribute(node, None, ("link", "10"), 5000).unwrap();
        world.run_for(ms(2000));
    }

    assert_eq!(
        (world.attribute(1, "link").as_str(), &*world.status(1).attributes["n1"]["link"]),
        ("n1=10 n2=10", "100")
    );

    world.run_for(ms(1500));
    assert_eq!((&*world.status(0).attributes["n2"]["link"], world.take_calls().len()), ("10", 0));
}

fn database() -> String {
    format!(r#"<clone id="db" promotable="1" notify="1">{}</clone>"#, primitive("d", ""))
}

#[test]
fn notifications_describe_the_whole_switchover() {
    let mut world = start(2, &database());
    world.settle();
    world.take_calls();
    world.run_request(0, &AdminRequest::Move { service: "db".into(), node: Some("n2".into()) }).unwrap();
    world.settle();

    let notify = |kind| format!("n2: notify d {kind} master=[n1] slave=[n2] demote=[n1] promote=[n2]");
    let mut calls = world.take_calls();
    assert_eq!(calls.extract_if(.., |call| call.starts_with("n1: notify")).count(), 4);

    let demote = "n1: demote d".to_owned();
    let promote = "n2: promote d".to_owned();
    assert_eq!(
        calls,
        [
            notify("pre-demote"),
            demote,
            notify("post-demote"),
            notify("pre-promote"),
            promote,
            notify("post-promote")
        ]
    );
}

#[test]
fn survivor_is_notified_of_a_fenced_instance_even_if_its_agent_fails() {
    let mut world = start(3, &database().replace("notify", "clone-max=\"2\" notify"));
    world.settle();
    world.take_calls();
    world.script_result("d", "notify", OcfCode::Error, 10);
    world.crash(0);
    world.settle();
    world.settle();

    let calls = world.take_calls();
    let kinds: Vec<&str> =
        calls.iter().filter_map(|call| call.strip_prefix("n2: notify d ")?.split(' ').next()).collect();
    assert_eq!(
        kinds,
        ["post-demote", "post-stop", "pre-start", "post-start", "pre-promote", "post-promote"],
        "{calls:#?}"
    );
    assert!(world.status(1).failures.is_empty());
}

/// Starts three nodes with a guest on n1, and requests its migration to n2. `migrate_to` takes five seconds.
fn migrating(result: OcfCode) -> World {
    let mut world = start(3, &primitive("vm", r#"allow-migrate="1""#));
    world.take_calls();
    world.script_result("vm", "migrate_to", result, 5000);

    world
        .submit_request(2, &AdminRequest::Move { service: "vm".into(), node: Some("n2".into()) })
        .unwrap()
        .unwrap();

    world.run_for(ms(1000));
    world
}

#[test]
fn guest_migrates_and_is_then_stopped_on_the_source() {
    let mut world = start(2, &primitive("vm", r#"allow-migrate="1""#));
    world.take_calls();
    world.begin_shutdown(0, false);
    world.settle();
    assert_eq!(world.take_calls(), ["n1: migrate_to vm n1 n2", "n2: migrate_from vm n1 n2", "n1: stop vm"]);
    assert_eq!(world.nodes_running("vm"), [2]);
}

#[test]
fn guest_stays_untouched_if_the_target_has_no_agent() {
    let mut world = start(2, &primitive("vm", r#"allow-migrate="1""#));
    world.run_for(ms(1000));
    world.take_calls();

    // The source's next monitor is not due before the move has failed.
    world.script_result("vm", "monitor", OcfCode::NotInstalled, 10);
    world.run_request(0, &AdminRequest::Move { service: "vm".into(), node: Some("n2".into()) }).unwrap();
    assert_eq!((world.take_calls(), world.nodes_running("vm")), (vec!["n2: stop vm".into()], vec![1]));
}

#[test]
fn failed_migration_stops_the_source_and_then_the_target() {
    let mut world = migrating(OcfCode::TimedOut);
    world.settle();
    assert_eq!(world.take_calls(), ["n1: migrate_to vm n1 n2", "n1: stop vm", "n2: stop vm", "n2: start vm"]);
    assert!(world.status(2).failures[0].reason.starts_with("migrate_to failed (timed out)"));
}

#[test]
fn guest_runs_once_after_either_node_dies_during_its_migration() {
    for (victim, cleanup) in [(0, "n2: stop vm"), (1, "n1: stop vm")] {
        let mut world = migrating(OcfCode::Error);
        world.crash(victim);
        world.settle();

        let actual = world.take_calls();

        // The guest may start on either remaining node.
        assert!(actual.len() == 3 && actual[1] == cleanup && actual[2].ends_with("start vm"), "{actual:?}");
        assert_eq!(world.nodes_running("vm").len(), 1);
    }
}

#[test]
fn restarted_target_keeps_track_of_a_guest_that_has_yet_to_arrive() {
    let mut world = migrating(OcfCode::Ok);
    world.kill(1);
    world.schedule(1, (100, 101), crate::manager::world::SimEvent::Boot);
    world.run_for(ms(1500));
    world.submit_request(2, &AdminRequest::Cleanup { resource: None, node: None }).unwrap().unwrap();
    world.run_for(ms(500));

    // A probe would not find the guest yet, and the cluster would then start a second copy.
    assert!(world.status(2).instances.iter().any(|instance| instance.node == "n2"));
    world.settle();
    assert_eq!(world.nodes_running("vm").len(), 1);
}

#[test]
fn failed_migration_ignores_the_monitors_failure_policy() {
    for action in ["migrate_to", "migrate_from"] {
        for policy in ["fence", "block", "stop", "standby"] {
            let vm = primitive("vm", r#"allow-migrate="1""#);
            let mut world = start(3, &vm.replace("interval", &format!(r#"on-fail="{policy}" interval"#)));
            world.take_calls();
            world.script_result("vm", action, OcfCode::Error, 100);

            let request = AdminRequest::Move { service: "vm".into(), node: Some("n2".into()) };
            world.submit_request(2, &request).unwrap().unwrap();
            world.settle();
            assert!(world.status(2).problems.is_empty(), "{action} {policy}");

            let calls = world.take_calls();
            assert_eq!(calls[calls.len() - 3..], ["n1: stop vm", "n2: stop vm", "n2: start vm"], "{policy}");
        }
    }
}

#[test]
fn agent_without_migration_actions_moves_without_a_failure() {
    let mut world = migrating(OcfCode::Unimplemented);
    world.settle();
    assert_eq!((world.nodes_running("vm"), world.status(2).failures.len()), (vec![2], 0));
}
