//! Tests of failed stops: the node is fenced, and only then does another node take over.

use anyhow::{Result, ensure};

use super::fixture::{ServiceFixture, prefers, primitive};

pub fn all(site: &mut ServiceFixture) -> Result<()> {
    site.step("a stop that fails is waited out until the node is off", failed)?;
    site.step("a stop hangs", |site| unfinished(site, 2, "sleep 600"))?;
    site.step("a stop is killed, on the node that makes the plans", |site| {
        unfinished(site, 1, "kill -9 $$")
    })?;
    site.step("a stop fails in a shutdown", in_shutdown)
}

fn disk(nodes: &[u8]) -> String {
    primitive("disk", "", "<op name=\"stop\" timeout=\"2s\"/>") + &prefers("disk", nodes)
}

fn failed(site: &mut ServiceFixture) -> Result<()> {
    site.begin(&disk(&[3]))?;
    site.fault("disk.3.stop", "exit 1")?;
    site.fault("switch", "")?;
    site.update(1, &disk(&[2]))?;
    site.notes("stuck - 3")?;
    let said = site.cluster.member(1).run("clustat -s disk")?;
    ensure!(matches!(said.code, Some(114 | 117)), "it is neither failed nor lost: {}", said.text());
    site.mend("switch")?;
    taken_over(site, 3, 2)
}

fn unfinished(site: &mut ServiceFixture, owner: u8, code: &str) -> Result<()> {
    site.begin(&disk(&[owner]))?;
    site.fault(&format!("disk.{owner}.stop"), code)?;
    site.update(3, &disk(&[3]))?;
    taken_over(site, owner, 3)
}

fn in_shutdown(site: &mut ServiceFixture) -> Result<()> {
    site.begin(&disk(&[3, 2]))?;
    site.fault("disk.3.stop", "exit 1")?;
    site.signal(3)?;
    site.notes("off - 3")?;
    site.runs("disk", &[2])
}

fn taken_over(site: &mut ServiceFixture, from: u8, to: u8) -> Result<()> {
    site.notes(&format!("off - {from}"))?;
    site.runs("disk", &[to])?;
    site.mend(&format!("disk.{from}.stop"))?;
    site.cluster.settles(&(1..=3).filter(|id| *id != from).collect::<Vec<_>>())?;
    site.boot(&[from])?;
    site.rests(from)?;
    site.runs("disk", &[to])
}
