//! Tests of agents that fail, hang or are killed.

use anyhow::{Result, ensure};
use testkit::wait::until;

use super::failed_stops;
use super::fixture::{ServiceFixture, domains, prefers, primitive, service};
use crate::cluster::ClusterEnv;
use crate::cluster::fencing::has;
use crate::cluster::fixture::WAIT_TIMEOUT;
use crate::cluster::log::now;

const MONITOR_OP: &str = "<op name=\"monitor\" interval=\"200ms\"/>";

pub fn all(world: &ClusterEnv) -> Result<()> {
    let mut site = ServiceFixture::start(world, "failures", 3, "")?;
    site.step("a service that has failed is recovered", |site| recovered(site))?;
    site.step("a monitor that is late once is no failure", |site| late(site))?;
    site.step("a cleanup says what has come of it", |site| cleanup(site))?;
    site.step("failures are forgotten in time, with nothing else going on", |site| {
        max_dropped_sequence(site)
    })?;
    site.step("a unit that systemd has started, too", enabled_twice)?;
    failed_stops::all(&mut site)
}

fn recovered(site: &ServiceFixture) -> Result<()> {
    let watched = service("web", "domain=\"back\" max_restarts=\"1\" restart_expire_time=\"600\"")
        .replace("/></service>", "><action name=\"status\" interval=\"1\"/></script></service>");
    site.begin(&(domains(&[2, 3]) + &watched))?;
    let since = now();
    std::fs::remove_file(site.sign("web", 2))?;
    site.runs("web", &[2])?;
    site.did(1, &["down web 2", "up web 2"])?;
    site.cluster.member(2).says(since, &["Recovering failed service service:web"])?;
    has(&site.cluster.member(1).ok("clustat -x -s web")?, &["owner=\"web2\"", "restarts=\"1\""])?;
    std::fs::remove_file(site.sign("web", 2))?;
    site.runs("web", &[3])?;
    site.did(1, &["down web 2", "up web 3"])
}

fn late(site: &ServiceFixture) -> Result<()> {
    let since = now();
    site.begin(
        &(primitive("db", "", &MONITOR_OP.replace("/>", " timeout=\"1500ms\"/>")) + &prefers("db", &[2])),
    )?;
    site.cluster.member(2).says(since, &["Result of start operation for db on web2: ok"])?;
    let since = now();
    // The first monitor hangs. The second removes the fault file, which shows that it ran.
    site.fault(
        "db.2.monitor",
        "echo 'rm \"$fault\"' > \"$fault.new\"; mv \"$fault.new\" \"$fault\"; sleep 600",
    )?;
    until(WAIT_TIMEOUT, "it is asked again", || Ok((!site.has_fault("db.2.monitor")).then_some(())))?;
    site.cluster.member(2).says(since, &["The monitor of db is late"])?;
    site.did(1, &[])?;
    ensure!(site.rests(2)?.failures.is_empty(), "it counts as a failure");
    Ok(())
}

fn cleanup(site: &ServiceFixture) -> Result<()> {
    let faults = ["app.1.start", "app.2.start", "app.3.start"];
    site.begin("")?;
    faults.iter().try_for_each(|of| site.fault(of, "echo ocf-exit-reason:no licence >&2; exit 1"))?;
    let status = site.configure(1, &(primitive("app", "", "") + &prefers("app", &[1, 2, 3])))?;
    let tries = ["up app 1", "down app 1", "up app 2", "down app 2", "up app 3", "down app 3"];
    site.did(1, &tries)?;
    ensure!(status.failures.len() == 3, "{:?}", status.failures);
    has(&site.ends(1, "plinth status", 3)?.stdout, &["(no licence)", "`pcs resource cleanup app`"])?;
    has(
        &site.ends(2, "clusvcadm -c app", 255)?.stderr,
        &["app start on web3 returned 'error' (no licence)", "app is stopped"],
    )?;
    site.did(1, &tries)?;
    faults.iter().try_for_each(|of| site.mend(of))?;
    site.ends(2, "clusvcadm -c app", 0)?;
    site.did(1, &["up app 1"])?;
    ensure!(!site.cluster.member(2).ok("crm_mon -1f")?.contains("fail-count"), "failures are left");
    Ok(())
}

fn max_dropped_sequence(site: &ServiceFixture) -> Result<()> {
    site.begin(
        &(primitive("app", "migration-threshold=\"1\" failure-timeout=\"2s\"", MONITOR_OP)
            + &prefers("app", &[1, 2])),
    )?;
    std::fs::remove_file(site.sign("app", 1))?;
    // Wait without sending a request to any daemon.
    site.notes("up app 1")?;
    site.did(1, &["down app 1", "up app 2", "down app 2", "up app 1"])
}

fn enabled_twice(site: &mut ServiceFixture) -> Result<()> {
    for member in &site.cluster.members {
        std::fs::create_dir_all(member.node.root().join("run/systemd/system"))?;
    }
    site.begin(&format!("<primitive id=\"unit\" agent=\"systemd:unit\"/>{}", prefers("unit", &[1])))?;
    let since = site.stop(2)?;
    std::fs::write(site.sign("unit", 2), "")?;
    site.boot(&[2])?;
    site.notes("up unit 1")?;
    site.rests(1)?;
    let mut news = site.news()?;
    let last = news.pop();
    news.sort();
    ensure!(news == ["down unit 1", "down unit 2"] && last.is_some(), "{news:?}, then {last:?}");
    site.runs("unit", &[1])?;
    site.cluster.member(1).says(since, &["unit is active on 2 nodes"])?;
    site.cluster.member(2).says(since, &["unit.service is also enabled in systemd"]).map(drop)
}
