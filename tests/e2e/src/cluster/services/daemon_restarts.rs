//! Tests of daemons that exit, restart and lose contact while services are running.

use anyhow::{Result, ensure};
use ha_services::manager::api::NodeState;
use interop::star_network::{Host, pairs_between};
use testkit::wait::until;

use super::fixture::{ServiceFixture, domains, prefers, primitive, service};
use crate::cluster::ClusterEnv;
use crate::cluster::fencing::assert_contains;
use crate::cluster::fixture::{ClusterSpec, WAIT_TIMEOUT};

pub fn all(env: &ClusterEnv) -> Result<()> {
    let mut fixture = ServiceFixture::start(env, "daemons", ClusterSpec::with_short_token(3))?;
    fixture.step("a detached daemon restarts without affecting its services", detached_daemon_restarts)?;
    fixture.step("a daemon is killed and restarts immediately", killed_daemon_restarts)?;
    fixture.step("a host reboots before its failure is detected", host_reboots_undetected)?;
    fixture.step("the owner is cut off", owner_is_partitioned)?;

    fixture.step("services that depend on each other lose their node", |fixture| {
        dependent_services_fail_over(fixture, env.options.runs)
    })?;
    fixture.step("all nodes stop, and one starts later than post_join_delay", slow_boot)
}

/// Services fail over when their node is killed, and only some of them fail back when it returns.
pub fn failover(env: &ClusterEnv) -> Result<()> {
    ServiceFixture::start(env, "failover", ClusterSpec::nodes(3))?.step("failover and failback", failback)
}

/// Configures one rgmanager service and one Pacemaker resource, which both stay on web3 once they run there.
fn sticky_services() -> String {
    domains(&[3, 2, 1])
        + &service("web", "domain=\"stay\"")
        + &primitive("db", "resource-stickiness=\"100\"", "")
        + &prefers("db", &[3, 2])
}

fn detached_daemon_restarts(fixture: &mut ServiceFixture) -> Result<()> {
    fixture.reset_with_config(&sticky_services())?;
    fixture.run_expecting(3, "plinth service detach", 0)?;
    fixture.stop(3)?;
    fixture.wait_for_status(1, "web3 is detached", |status| status.nodes[2].state == NodeState::Detached)?;
    fixture.wait_for_output(1, "crm_mon -1", &[0], &["Node web3: detached", "Started web3"])?;
    fixture.boot(&[3])?;
    fixture.expect_actions(3, &[])?;
    fixture.run_expecting(1, "clusvcadm -R db", 0)?;

    fixture.expect_actions(1, &["down db 3", "up db 3"])
}

/// Waits until each resource runs on exactly one node. Which node that is depends on a race.
fn wait_for_single_instances(fixture: &ServiceFixture) -> Result<()> {
    fixture.cluster.wait_until_settled(&[1, 2, 3])?;
    fixture.wait_until_online(3)?;

    let status = fixture.wait_until_idle(3)?;
    for (name, service_status) in ["web", "db"].into_iter().zip(&status.services) {
        let owners: Vec<u8> =
            (1..=3).filter(|id| service_status.owners.contains(&format!("web{id}"))).collect();
        ensure!(owners.len() == 1, "{service_status:?}");
        fixture.wait_until_running_on(name, &owners)?;
    }

    Ok(())
}

fn killed_daemon_restarts(fixture: &mut ServiceFixture) -> Result<()> {
    // Disable the power switch, which would also kill the restarted daemon.
    fixture.inject_fault("switch", "")?;
    fixture.cluster.kill(3)?;
    fixture.cluster.launch(3)?;

    wait_for_single_instances(fixture)
}

fn host_reboots_undetected(fixture: &mut ServiceFixture) -> Result<()> {
    fixture.reset_with_config(&sticky_services())?;
    fixture.inject_fault("switch", "")?;
    fixture.cluster.kill(3)?;
    fixture.power_off(3)?;
    fixture.cluster.launch(3)?;
    wait_for_single_instances(fixture)?;

    fixture.cluster.member(1).ok("plinth lock free -- true").map(drop)
}

fn owner_is_partitioned(fixture: &mut ServiceFixture) -> Result<()> {
    fixture.reset_with_config(&sticky_services())?;
    fixture.inject_fault("switch", "")?;
    fixture.cluster.drop_traffic("web3 is cut off", &pairs_between(&[Host(3)], &[Host(1), Host(2)]))?;
    fixture.wait_for_journal_line("stuck - 3")?;

    // Without quorum web3 stops its resources, but the other nodes cannot know that.
    fixture.wait_until_running_on("web", &[])?;
    fixture.wait_until_running_on("db", &[])?;
    fixture.run_expecting(3, "clusvcadm -e web", 247)?;
    fixture.wait_for_output(1, "clustat -s web", &[117], &[])?;
    assert_contains(&fixture.cluster.show(1, "crm_mon -1")?, &["Notices:", "Node web3: UNCLEAN (offline)"])?;

    fixture.clear_fault("switch")?;
    fixture.wait_until_running_on("web", &[2])?;
    fixture.wait_until_running_on("db", &[2])?;

    let actions = fixture.new_journal_lines()?;
    let position = |begin: &str| actions.iter().position(|line| line.starts_with(begin));
    ensure!(position("off - 3").is_some() && position("off - 3") < position("up "), "{actions:?}");

    fixture.cluster.heal()?;
    fixture.boot(&[3])?;
    fixture.expect_actions(3, &[])
}

fn failback(fixture: &mut ServiceFixture) -> Result<()> {
    let moving =
        service("back", "domain=\"back\"") + &primitive("loose", "", "") + &prefers("loose", &[3, 2]);
    fixture.reset_with_config(&(sticky_services() + &moving))?;
    fixture.cluster.kill(3)?;
    ["web", "db", "back", "loose"].iter().try_for_each(|name| fixture.wait_until_running_on(name, &[2]))?;
    fixture.cluster.wait_until_settled(&[1, 2])?;
    fixture.wait_until_idle(1)?;
    fixture.new_journal_lines()?;
    assert_contains(
        &fixture.cluster.show(1, "plinth service explain web")?,
        &["nofailback", "Failover takes ", "; last time, fencing took "],
    )?;
    assert_contains(&fixture.cluster.show(1, "plinth service explain db")?, &["stickiness"])?;

    fixture.boot(&[3])?;
    fixture.wait_until_idle(3)?;

    let mut actions = fixture.new_journal_lines()?;
    actions.sort();
    ensure!(actions == ["down back 2", "down loose 2", "up back 3", "up loose 3"], "{actions:?}");
    Ok(())
}

fn dependent_services_fail_over(fixture: &mut ServiceFixture, runs: u32) -> Result<()> {
    let link = |name: &str, more: &str| service(name, &format!("domain=\"back\" {more}"));
    let all = [link("c", "depend=\"service:b\""), link("b", "depend=\"service:a\""), link("a", "")];
    fixture.reset_with_config(&(domains(&[3, 2]) + &all.concat()))?;

    for _ in 0..runs {
        fixture.cluster.kill(3)?;
        fixture.wait_until_running_on("c", &[2])?;
        fixture.cluster.wait_until_settled(&[1, 2])?;
        fixture.expect_actions(1, &["off - 3", "up a 2", "up b 2", "up c 2"])?;
        fixture.boot(&[3])?;
        fixture.expect_actions(3, &["down c 2", "down b 2", "down a 2", "up a 3", "up b 3", "up c 3"])?;
    }

    Ok(())
}

fn slow_boot(fixture: &mut ServiceFixture) -> Result<()> {
    fixture.spec.join = 1;
    fixture.reset_with_config(&(sticky_services() + "<node name=\"web1\" standby=\"1\"/>"))?;

    for id in [3, 2, 1] {
        fixture.stop(id)?;
    }

    fixture.wait_until_running_on("web", &[])?;
    fixture.wait_until_running_on("db", &[])?;
    fixture.new_journal_lines()?;

    let since = fixture.cluster.mark("web1 and web2 start").at;
    fixture.cluster.launch(1)?;
    fixture.cluster.launch(2)?;

    fixture.cluster.member(1).wait_for_log(
        since,
        &["waiting 60 s longer for web3", "may still be starting because it did not fail"],
    )?;

    let is_quorate = || Ok(fixture.cluster.member(1).run("clustat -Q")?.ok().then_some(()));
    until(WAIT_TIMEOUT, "two nodes have quorum", is_quorate)?;
    fixture.run_expecting(1, "clusvcadm -e web", 247)?;

    let early = fixture.new_journal_lines()?;
    ensure!(early.is_empty(), "actions ran before the state of web3 was known: {early:?}");

    fixture.boot(&[3])?;
    wait_for_single_instances(fixture)?;

    let actions = fixture.new_journal_lines()?;
    ensure!(
        actions.iter().all(|line| !line.starts_with("off")),
        "a node that was only slow to start was fenced: {actions:?}"
    );

    Ok(())
}
