//! Tests with expected plans in text form. Commas separate the steps of one wave, and `|` separates waves.

use base::NodeId;
use ha_conf::rm::{Operation, Rm, Role};
use ha_kit::services::cluster;
use ha_services::planner::{NodePresence, PlannerState, Severity, explain, plan};

pub struct Cluster {
    pub rm: Rm,
    pub state: PlannerState,
}

impl Cluster {
    pub fn new(nodes: usize, rm: &str) -> Cluster {
        let rm = ha_conf::rm::read(&cluster(nodes, rm)).unwrap().rm;
        Cluster { state: PlannerState::empty(&rm), rm }
    }

    pub fn running(nodes: usize, rm: &str) -> Cluster {
        let mut cluster = Cluster::new(nodes, rm);
        cluster.run_plan();
        cluster
    }

    /// Carries out the next plan and returns it as text.
    pub fn run_plan(&mut self) -> String {
        let plan = plan(&self.rm, &self.state);
        self.state.apply_plan(&plan);

        let text = |step: &usize| plan.steps[*step].action.text(&self.rm).replace("service:s/", "");
        plan.waves()
            .iter()
            .map(|wave| wave.iter().map(text).collect::<Vec<_>>().join(", "))
            .collect::<Vec<_>>()
            .join(" | ")
    }

    /// Advances time by one second, fails an operation of the resource whose name ends in `name`, and carries out the resulting
    /// plan.
    pub fn fail(&mut self, name: &str, operation: Operation) -> String {
        self.state.now_ms += 1000;
        let instance =
            self.state.running.keys().find(|instance| instance.resource.ends_with(name)).unwrap().clone();
        self.state.failed(&instance, operation, Severity::Soft);

        self.run_plan()
    }

    pub fn fail_node(&mut self, node: u32) -> String {
        self.state.mark_awaiting_fence(NodeId(node));
        self.run_plan()
    }

    fn join(&mut self, node: u32) -> String {
        self.state.joined(NodeId(node));
        self.run_plan()
    }

    pub fn explanation(&self, service: usize) -> String {
        explain(&self.rm, &self.state, service).to_string()
    }
}

fn in_domain(flags: &str, attributes: &str, inner: &str) -> String {
    format!(
        "<rm><failoverdomains><failoverdomain name='d' {flags}><failoverdomainnode name='n2' priority='1'/>
         <failoverdomainnode name='n1' priority='2'/></failoverdomain></failoverdomains>
         <service name='s' domain='d' {attributes}>{inner}</service></rm>"
    )
}

const REPLICA: &str = r#"<clone id="m" promotable="1"><primitive id="r" agent="ocf:plinth:drbd"/></clone>
    <group id="g"><primitive id="t" agent="systemd:tgt"/><primitive id="ip" agent="ocf:heartbeat:IPaddr2"/></group>
    <colocation rsc="g" with-rsc="m" with-rsc-role="Promoted" score="INFINITY"/>
    <order first="m" first-action="promote" then="g"/><location rsc="g" node="n2" score="50"/>"#;

#[test]
fn service_fails_over_after_fencing_and_back_unless_nofailback() {
    let mut c = Cluster::new(3, &in_domain("ordered='1' restricted='1'", "", ""));
    assert_eq!(c.run_plan(), "start service:s on n2");
    assert_eq!(c.fail_node(2), "fence n2 | start service:s on n1");
    assert_eq!(c.join(2), "probe n2 | stop service:s on n1 | start service:s on n2");
    assert_eq!((c.fail_node(1), c.fail_node(2)), ("fence n1".into(), "fence n2".into()));

    let mut c = Cluster::running(3, &in_domain("ordered='1' nofailback='1'", "", ""));
    c.fail_node(2);
    assert_eq!(c.join(2), "probe n2");

    c.fail_node(2);
    assert_eq!(c.fail_node(1), "fence n1 | start service:s on n3");
    assert_eq!(c.join(1), "probe n1 | stop service:s on n3 | start service:s on n1");
}

#[test]
fn recovery_restarts_relocates_or_disables() {
    let restart = "stop service:s on n2 | start service:s on n2";
    let relocate = "stop service:s on n2 | start service:s on n1";
    let of = |attributes| Cluster::running(2, &in_domain("ordered='1'", attributes, ""));
    let thrice = |mut c: Cluster| [(); 3].map(|()| c.fail("s", Operation::Monitor));

    assert_eq!(thrice(of("max_restarts='2'")), [restart, restart, relocate]);
    assert_eq!(thrice(of("max_restarts='2' restart_expire_time='2'")), [restart; 3]);
    assert_eq!(
        thrice(of("max_restarts='2' recovery='restart-disable'")),
        [restart, restart, "stop service:s on n2"]
    );
    assert_eq!(
        thrice(of("recovery='relocate'")),
        [relocate, "stop service:s on n1 | start service:s on n2", relocate]
    );

    let mut c = of("recovery='disable'");
    assert_eq!(c.fail("s", Operation::Monitor), "stop service:s on n2");
    assert_eq!((c.fail_node(2), c.join(2)), ("fence n2".into(), "probe n2".into()));
}

#[test]
fn an_independent_subtree_restarts_alone() {
    let inner =
        "<ip address='1'/><smb name='a' __independent_subtree='1' __max_restarts='1'><smb name='b'/></smb>
                 <smb name='c' __independent_subtree='2'/>";
    let mut c = Cluster::running(2, &in_domain("", "", inner));

    assert_eq!(c.fail("smb:c", Operation::Monitor), "stop smb:c on n1");
    assert!(c.explanation(0).contains("smb:c and its dependents do not run on n1: it is non-critical"));

    let alone = "stop smb:a/smb:b on n1 | stop smb:a on n1 | start smb:a on n1 | start smb:a/smb:b on n1";
    assert_eq!(c.fail("smb:b", Operation::Monitor), alone);
    assert!(c.fail("smb:b", Operation::Monitor).contains("stop service:s on n1 | start service:s on n1"));
}

#[test]
fn addresses_and_file_systems_start_in_parallel_unless_nested() {
    let fs = |name, at| format!("<fs name='{name}' mountpoint='{at}' device='/dev/{name}'/>");
    let inner = [fs("a", "/a"), fs("b", "/ab"), fs("c", "/a/c"), "<ip address='1'/><ip address='2'/>".into()]
        .concat();
    let mut c = Cluster::new(1, &format!("<rm><service name='s'>{inner}</service></rm>"));
    let up = "start service:s | start fs:a, start fs:b | start fs:c | start ip:1, start ip:2";

    assert_eq!(c.run_plan().replace(" on n1", ""), up);
    c.state.enabled.insert("service:s".into(), false);
    assert_eq!(
        c.run_plan().replace(" on n1", ""),
        "stop ip:1, stop ip:2 | stop fs:b, stop fs:c | stop fs:a | stop service:s"
    );
}

#[test]
fn dependents_stop_first_and_start_last_and_soft_ones_keep_running() {
    let rm = "<rm><service name='a'/><service name='b' depend='service:a'/><service name='c' depend='a' depend_mode='soft'/></rm>";
    let mut c = Cluster::new(3, rm);
    assert_eq!(c.run_plan().replace("service:", ""), "start a on n1 | start b on n2, start c on n3");
    assert_eq!(
        c.fail_node(1).replace("service:", ""),
        "fence n1, stop b on n2 | start a on n2 | start b on n2"
    );

    c.state.enabled.insert("service:a".into(), false);
    assert_eq!(c.run_plan().replace("service:", ""), "stop b on n2 | stop a on n2");
    assert_eq!(c.fail_node(3), "fence n3");
}

#[test]
fn exclusive_service_runs_alone_and_evicts_no_other_service() {
    let mut c =
        Cluster::new(2, "<rm><service name='a'/><service name='b'/><service name='x' exclusive='1'/></rm>");
    assert_eq!(c.run_plan().replace("service:", ""), "start a on n2, start b on n2, start x on n1");
    assert_eq!(c.fail_node(1), "fence n1");
}

#[test]
fn replica_is_promoted_where_its_dependent_prefers_to_run() {
    let mut c = Cluster::new(2, &format!("<rm>{REPLICA}</rm>"));
    assert_eq!(
        c.run_plan(),
        "start r on n1, start r on n2 | promote r on n2 | start t on n2 | start ip on n2"
    );

    c.state.nodes.insert(NodeId(2), NodePresence::Leaving);
    let moved = "stop ip on n2 | stop t on n2 | demote r on n2 | stop r on n2 | promote r on n1 | start t on n1 | start ip on n1";
    assert_eq!(c.run_plan(), moved);
}

#[test]
fn a_failed_stop_fences_or_blocks() {
    let of = |op| Cluster::running(2, &format!("<rm><primitive id='p' agent='lsb:p'>{op}</primitive></rm>"));
    assert_eq!(of("").fail("p", Operation::Stop), "fence n1 | start p on n2");
    assert_eq!(of("<op name='stop' on-fail='block'/>").fail("p", Operation::Stop), "");
}

#[test]
fn on_fail_selects_the_recovery_action() {
    let moved = "stop p on n1 | start p on n2";
    let restarted = "stop p on n1 | start p on n1";
    for (on_fail, steps) in [
        ("restart", restarted),
        ("ignore", ""),
        ("block", ""),
        ("stop", "stop p on n1"),
        ("standby", moved),
        ("fence", "fence n1 | start p on n2"),
    ] {
        let rm = format!(
            "<rm><primitive id='p' agent='lsb:p'><op name='monitor' on-fail='{on_fail}'/></primitive></rm>"
        );
        assert_eq!(Cluster::running(2, &rm).fail("p", Operation::Monitor), steps, "{on_fail}");
    }

    let rm = "<rm><master id='m'><primitive id='p' agent='lsb:p'><op name='monitor' role='Master' on-fail='demote'/></primitive></master></rm>";
    assert_eq!(Cluster::running(2, rm).fail("p", Operation::Monitor), "demote p on n1 | promote p on n1");
}

#[test]
fn migration_threshold_bans_node_until_failure_timeout() {
    let rm = "<rm><primitive id='p' agent='lsb:p' migration-threshold='2' failure-timeout='10s'/><location rsc='p' node='n1' score='5'/></rm>";
    let mut c = Cluster::running(2, rm);
    assert_eq!(c.fail("p", Operation::Monitor), "stop p on n1 | start p on n1");
    assert_eq!(c.fail("p", Operation::Monitor), "stop p on n1 | start p on n2");
    assert_eq!(plan(&c.rm, &c.state).recheck_ms, Some(12_000));

    c.state.now_ms = 12_000;
    assert_eq!(c.run_plan(), "stop p on n2 | start p on n1");
    assert_eq!(c.fail("p", Operation::Monitor), "stop p on n1 | start p on n1");
    assert_eq!(c.fail("p", Operation::Start), "stop p on n1 | start p on n2");
}

#[test]
fn multiply_active_resource_is_stopped_everywhere_first() {
    let mut c = Cluster::running(2, "<rm><primitive id='p' agent='systemd:p'/></rm>");
    c.state.joined(NodeId(2));
    c.state.probed(NodeId(2), &[("p".into(), 0, Role::Started)]);
    assert!(c.explanation(0).contains("p stops on n2: it was found running on more than one node"));
    assert_eq!(c.run_plan(), "stop p on n1, stop p on n2 | start p on n1");
}

#[test]
fn a_new_instance_restarts_dependent_clones_unless_they_interleave() {
    let of = |interleave| {
        let clones = format!(
            "<rm><clone id='a'><primitive id='p' agent='lsb:p'/></clone><order first='a' then='b'/>
             <clone id='b' interleave='{interleave}'><primitive id='q' agent='lsb:q'/></clone></rm>"
        );

        let mut c = Cluster::new(2, &clones);
        c.state.mark_fenced(NodeId(2));
        c.run_plan();
        c.state.joined(NodeId(2));
        c
    };

    assert_eq!(of(1).run_plan(), "probe n2 | start p on n2 | start q on n2");
    assert_eq!(of(0).run_plan(), "probe n2 | start p on n2, stop q on n1 | start q on n1, start q on n2");
    assert!(of(0).explanation(1).contains(
        "q restarts on n1: it is ordered after a, which starts or stops an instance, and it lacks interleave"
    ));
}

#[test]
fn unmanaged_resource_pins_dependencies_and_frozen_one_stays_put() {
    let rm = |managed| {
        format!(
            "<rm><group id='g'><primitive id='a' agent='lsb:a'/><primitive id='b' agent='lsb:b' is-managed='{managed}'/></group></rm>"
        )
    };

    let mut c = Cluster { rm: Cluster::new(2, &rm(0)).rm, ..Cluster::running(2, &rm(1)) };
    c.state.nodes.insert(NodeId(1), NodePresence::Leaving);
    assert_eq!(c.run_plan(), "");
    assert!(c.explanation(0).contains("left unchanged: b depends on it and must be left unchanged"));

    let mut c = Cluster::running(2, &in_domain("", "", ""));
    c.state.frozen.insert("service:s".into());
    assert_eq!(c.fail_node(1), "fence n1");

    c.state.frozen.clear();
    assert_eq!(c.run_plan(), "start service:s on n2");
}

#[test]
fn no_quorum_policy_selects_the_action() {
    let down = "stop ip on n2 | stop t on n2 | demote r on n2";
    let all = format!("{down} | stop r on n2");
    for (policy, steps) in [
        ("stop", all.as_str()),
        ("demote", down),
        ("freeze", ""),
        ("ignore", "fence n1"),
        ("suicide", "fence n2"),
    ] {
        let mut c = Cluster::running(2, &format!("<rm no-quorum-policy='{policy}'>{REPLICA}</rm>"));
        c.state.quorate = false;
        assert_eq!(c.fail_node(1), steps, "{policy}");
    }
}

#[test]
fn removed_resources_stop_first_in_reverse_order() {
    let mut c = Cluster::running(
        1,
        "<rm><group id='g'><primitive id='b' agent='lsb:b'/><primitive id='a' agent='lsb:a'/></group></rm>",
    );

    c.rm = Cluster::new(1, "<rm><primitive id='c' agent='lsb:c'/></rm>").rm;
    assert_eq!(c.run_plan(), "stop a on n1 | stop b on n1 | start c on n1");
}

#[test]
fn service_colocated_with_two_resources_places_them_together() {
    let rm = |more: &str| {
        format!(
            r#"<rm resource-stickiness="100"><primitive id="address" agent="ocf:x:y"/><primitive id="files" agent="ocf:x:y"/>
            <clone id="m" promotable="1"><primitive id="r" agent="ocf:x:y"/></clone><primitive id="site" agent="ocf:x:y"/>
            <colocation rsc="files" with-rsc="m" with-rsc-role="Promoted" score="INFINITY"/>
            <colocation rsc="site" with-rsc="address" score="INFINITY"/><colocation rsc="site" with-rsc="files" score="INFINITY"/>
            <location rsc="address" node="n1" score="500"/><location rsc="files" node="n2" score="500"/>{more}</rm>"#
        )
    };

    for (more, node) in [
        (r#"<location rsc="site" node="n1" score="50"/>"#, "n1"),
        (r#"<location rsc="m" role="Promoted" node="n1" score="-INFINITY"/>"#, "n2"),
    ] {
        let mut c = Cluster::new(2, &rm(more));
        let steps = c.run_plan();
        assert!(steps.contains(&format!("start site on {node}")), "{more}: {steps}");
        assert_eq!(c.run_plan(), "");
    }

    let apart = r#"<colocation rsc="address" with-rsc="files" score="-INFINITY"/>"#;
    let steps = Cluster::new(2, &rm(apart)).run_plan();
    assert!(steps.contains("start address") && steps.contains("start files") && !steps.contains("site"));
}
