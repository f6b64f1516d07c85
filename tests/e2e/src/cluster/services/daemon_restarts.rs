//! Tests of daemons that exit, restart and lose contact while services are running.

use anyhow::{Result, ensure};
use ha_manager::api::NodeState;
use interop::star_network::{Host, between};
use testkit::wait::until;

use super::fixture::{ServiceFixture, domains, prefers, primitive, service};
use crate::cluster::ClusterEnv;
use crate::cluster::fencing::has;
use crate::cluster::fixture::WAIT_TIMEOUT;

pub fn all(world: &ClusterEnv) -> Result<()> {
    let mut site = ServiceFixture::start(world, "daemons", 3, "")?;
    site.step("a daemon that was detached restarts, and nothing is touched", detached)?;
    site.step("a daemon is killed and is back at once", killed)?;
    site.step("a machine is back before it was missed", rebooted)?;
    site.step("the owner is cut off", cut_off)?;

    site.step("services that depend on each other lose their node", |site| chain(site, world.options.runs))?;
    site.step("all stop, and one is late at the next start, beyond post_join_delay", slow_boot)
}

/// Services fail over when their node is killed, and only some of them fail back when it returns.
pub fn failover(world: &ClusterEnv) -> Result<()> {
    ServiceFixture::start(world, "failover", 3, "")?.step("failover and failback", failback)
}

/// Configures one rgmanager service and one Pacemaker resource, which both stay on web3 once they run there.
fn two() -> String {
    domains(&[3, 2, 1])
        + &service("web", "domain=\"stay\"")
        + &primitive("db", "resource-stickiness=\"100\"", "")
        + &prefers("db", &[3, 2])
}

fn detached(site: &mut ServiceFixture) -> Result<()> {
    site.begin(&two())?;
    site.ends(3, "plinth service detach", 0)?;
    site.stop(3)?;
    site.shows(1, "web3 is detached", |status| status.nodes[2].state == NodeState::Detached)?;
    has(&site.cluster.show(1, "crm_mon -1")?, &["Node web3: detached", "Started web3"])?;
    site.boot(&[3])?;
    site.did(3, &[])?;
    site.ends(1, "clusvcadm -R db", 0)?;
    site.did(1, &["down db 3", "up db 3"])
}

/// Waits until each resource runs on exactly one node. Which node that is depends on a race.
fn run_once(site: &ServiceFixture) -> Result<()> {
    site.cluster.settles(&[1, 2, 3])?;
    site.is_participating(3)?;
    let status = site.rests(3)?;
    for (name, told) in ["web", "db"].into_iter().zip(&status.services) {
        let owners: Vec<u8> = (1..=3).filter(|id| told.owners.contains(&format!("web{id}"))).collect();
        ensure!(owners.len() == 1, "{told:?}");
        site.runs(name, &owners)?;
    }
    Ok(())
}

fn killed(site: &mut ServiceFixture) -> Result<()> {
    // Disable the power switch, which would also kill the restarted daemon.
    site.fault("switch", "")?;
    site.cluster.kill(3)?;
    site.cluster.launch(3)?;
    run_once(site)
}

fn rebooted(site: &mut ServiceFixture) -> Result<()> {
    site.begin(&two())?;
    site.fault("switch", "")?;
    site.cluster.kill(3)?;
    site.power_off(3)?;
    site.cluster.launch(3)?;
    run_once(site)?;
    site.cluster.member(1).ok("plinth lock free -- true").map(drop)
}

fn cut_off(site: &mut ServiceFixture) -> Result<()> {
    site.begin(&two())?;
    site.fault("switch", "")?;
    site.cluster.lose("web3 is alone", &between(&[Host(3)], &[Host(1), Host(2)]))?;
    site.notes("stuck - 3")?;
    // Without quorum web3 stops its resources, but the other nodes cannot know that.
    site.runs("web", &[])?;
    site.runs("db", &[])?;
    site.ends(3, "clusvcadm -e web", 247)?;
    site.ends(1, "clustat -s web", 117)?;
    has(&site.cluster.show(1, "crm_mon -1")?, &["Notices:", "Node web3: UNCLEAN (offline)"])?;
    site.mend("switch")?;
    site.runs("web", &[2])?;
    site.runs("db", &[2])?;
    let news = site.news()?;
    let place = |begin: &str| news.iter().position(|line| line.starts_with(begin));
    ensure!(place("off - 3").is_some() && place("off - 3") < place("up "), "{news:?}");
    site.cluster.heal()?;
    site.boot(&[3])?;
    site.did(3, &[])
}

fn failback(site: &mut ServiceFixture) -> Result<()> {
    let moving =
        service("back", "domain=\"back\"") + &primitive("loose", "", "") + &prefers("loose", &[3, 2]);
    site.begin(&(two() + &moving))?;
    site.cluster.kill(3)?;
    ["web", "db", "back", "loose"].iter().try_for_each(|name| site.runs(name, &[2]))?;
    site.cluster.settles(&[1, 2])?;
    site.rests(1)?;
    site.news()?;
    has(&site.cluster.show(1, "plinth service explain web")?, &["nofailback", "That takes ", "; fence "])?;
    has(&site.cluster.show(1, "plinth service explain db")?, &["stickiness"])?;
    site.boot(&[3])?;
    site.rests(3)?;
    let mut news = site.news()?;
    news.sort();
    ensure!(news == ["down back 2", "down loose 2", "up back 3", "up loose 3"], "{news:?}");
    Ok(())
}

fn chain(site: &mut ServiceFixture, runs: u32) -> Result<()> {
    let link = |name: &str, more: &str| service(name, &format!("domain=\"back\" {more}"));
    let all = [link("c", "depend=\"service:b\""), link("b", "depend=\"service:a\""), link("a", "")];
    site.begin(&(domains(&[3, 2]) + &all.concat()))?;
    for _ in 0..runs {
        site.cluster.kill(3)?;
        site.runs("c", &[2])?;
        site.cluster.settles(&[1, 2])?;
        site.did(1, &["off - 3", "up a 2", "up b 2", "up c 2"])?;
        site.boot(&[3])?;
        site.did(3, &["down c 2", "down b 2", "down a 2", "up a 3", "up b 3", "up c 3"])?;
    }
    Ok(())
}

fn slow_boot(site: &mut ServiceFixture) -> Result<()> {
    site.plan.join = 1;
    site.begin(&(two() + "<node name=\"web1\" standby=\"1\"/>"))?;
    for id in [3, 2, 1] {
        site.stop(id)?;
    }
    site.runs("web", &[])?;
    site.runs("db", &[])?;
    site.news()?;
    let since = site.cluster.mark("web1 and web2 start").at;
    site.cluster.launch(1)?;
    site.cluster.launch(2)?;
    site.cluster.member(1).says(since, &["web3 may only be slower, since it was not lost", "60 s more"])?;
    let is_quorate = || Ok(site.cluster.member(1).run("clustat -Q")?.ok().then_some(()));
    until(WAIT_TIMEOUT, "two have quorum", is_quorate)?;
    site.ends(1, "clusvcadm -e web", 247)?;
    let early = site.news()?;
    ensure!(early.is_empty(), "before anybody knows what runs on web3: {early:?}");
    site.boot(&[3])?;
    run_once(site)?;
    let news = site.news()?;
    ensure!(news.iter().all(|line| !line.starts_with("off")), "who was only slow was fenced: {news:?}");
    Ok(())
}
