//! Tests of two-node clusters, in which neither node is a majority but one must continue.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::star_network::{Host, STORAGE, between};
use testkit::wait::until;

use super::ClusterEnv;
use super::fixture::{ClusterSpec, TestCluster, WAIT_TIMEOUT};
use super::log::view;
use super::storage_server::StorageServer;

pub fn alone(world: &ClusterEnv) -> Result<()> {
    let more = "<cman two_node=\"1\" expected_votes=\"1\"/>".to_owned();
    let cluster = world.cluster("two", &ClusterSpec { more, ..ClusterSpec::nodes(2) })?;
    cluster.power()?;
    lose_each_other(cluster).context("with two_node")?;
    let _storage = world.storage("san")?;
    let more = format!("<quorumd witness=\"{}\"/>", STORAGE.address());
    let cluster = world.cluster(
        "witness",
        &ClusterSpec { device: StorageServer::fences(), more, ..ClusterSpec::nodes(2) },
    )?;
    lose_each_other(cluster).context("with a witness")
}

/// Restarts the first node while the second is dead.
pub fn starts(world: &ClusterEnv) -> Result<()> {
    let more = "<cman two_node=\"1\" expected_votes=\"1\"/>".to_owned();
    let mut cluster = world.cluster("start", &ClusterSpec { more, join: 1, ..ClusterSpec::nodes(2) })?;
    cluster.power()?;
    cluster.settles(&[1, 2])?;
    let watch = cluster.watch();
    cluster.kill(2)?;
    cluster.settles(&[1])?;
    let before = cluster.asked()?.len();
    cluster.member_mut(1).node.stop()?;
    cluster.launch(1)?;
    cluster.settles(&[1]).context("it starts alone")?;
    let asked = cluster.asked()?.split_off(before);
    ensure!(asked.iter().any(|a| a == "off web2"), "web2 was not turned off before: {asked:?}");
    cluster.launch(2)?;
    cluster.settles(&[1, 2])?;
    cluster.one_side(watch)
}

/// Waits until one of the two nodes continues alone, and returns its ID.
fn winner(cluster: &TestCluster<'_>, since: Duration) -> Result<u8> {
    until(WAIT_TIMEOUT, "one of the two goes on", || {
        for member in &cluster.members {
            let views = member.log()?.into_iter().filter(|l| l.at >= since).filter_map(|l| view(&l));
            if views.filter(|v| v.quorate).any(|v| v.nodes.len() == 1) {
                return Ok(Some(member.id));
            }
        }
        Ok(None)
    })
}

fn lose_each_other(mut cluster: TestCluster<'_>) -> Result<()> {
    cluster.settles(&[1, 2])?;
    let watch = cluster.watch();
    let since = cluster.lose("the two lose each other", &between(&[Host(1)], &[Host(2)]))?.at;
    let winner = winner(&cluster, since)?;
    let loser = 3 - winner;
    cluster.settles(&[winner])?;
    // The loser is either powered off or knows that it has no quorum.
    let is_off = !cluster.member_mut(loser).node.runs();
    ensure!(is_off || cluster.member(loser).run("clustat -Q")?.code == Some(1), "both go on");
    ensure!(cluster.member_mut(winner).node.runs(), "they shot each other");
    cluster.heal()?;
    if is_off {
        cluster.launch(loser)?;
    }
    cluster.settles(&[1, 2]).context("after it was healed")?;

    for victim in [1, 2] {
        let since = cluster.kill(victim)?.at;
        cluster.settles(&[3 - victim]).with_context(|| format!("after the death of web{victim}"))?;
        cluster.member(3 - victim).says(since, &[&format!("fence \"web{victim}\" success")])?;
        cluster.launch(victim)?;
        cluster.settles(&[1, 2])?;
    }
    cluster.one_side(watch)
}
