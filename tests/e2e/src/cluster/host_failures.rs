//! Tests of nodes that temporarily cannot store their state or resolve the node names.

use anyhow::{Context, Result, ensure};
use testkit::wait::until;

use super::ClusterEnv;
use super::fixture::{ClusterSpec, TestCluster, WAIT_TIMEOUT};

/// Waits until the output of `plinth status` on a node contains `what`.
fn tells(cluster: &TestCluster<'_>, id: u8, what: &str) -> Result<()> {
    let member = cluster.member(id);
    let mut last = String::new();
    let told = until(WAIT_TIMEOUT, &format!("{} tells {what:?}", member.name()), || {
        last = member.run("plinth status")?.text();
        Ok(last.contains(what).then_some(()))
    });
    told.with_context(|| last)
}

pub fn room(world: &ClusterEnv) -> Result<()> {
    let mut cluster = world.cluster("room", &ClusterSpec::nodes(3))?;
    cluster.settles(&[1, 2, 3])?;
    let folder = cluster.member(2).node.root().join("var/lib/plinth/cluster");
    let away = folder.with_extension("away");
    std::fs::rename(&folder, &away)?;
    std::fs::write(&folder, "in the way")?;
    cluster.kill(3)?;
    tells(&cluster, 2, "cannot write it")?;
    let quorate = || Ok((cluster.member(2).run("clustat -Q")?.code == Some(1)).then_some(()));
    until(WAIT_TIMEOUT, "a node that can store nothing says that it has no quorum", quorate)?;
    std::fs::remove_file(&folder)?;
    std::fs::rename(&away, &folder)?;
    cluster.settles(&[1, 2]).context("it can be written again")
}

pub fn names(world: &ClusterEnv) -> Result<()> {
    let mut cluster = world.cluster("names", &ClusterSpec::nodes(2))?;
    cluster.settles(&[1, 2])?;
    cluster.member_mut(1).node.stop()?;
    cluster.register_resource(&[])?;
    cluster.launch(1)?;
    tells(&cluster, 1, "node web1: ")?;
    ensure!(cluster.member(1).run("clustat")?.code != Some(0), "it is in no cluster yet");
    cluster.register_resource(&[1])?;
    tells(&cluster, 1, "node web2: ").context("its own name is known, and that of the other one is not")?;
    cluster.register_resource(&[1, 2])?;
    cluster.settles(&[1, 2]).context("the names are known")
}
