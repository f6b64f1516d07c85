//! Tests of network failures: whichever links fail, at most one partition continues.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::star_network::{Host, one_way_pairs, pairs_between};
use testkit::wait::until;

use super::ClusterEnv;
use super::fixture::{ClusterSpec, TestCluster, WAIT_TIMEOUT};

pub fn all(env: &ClusterEnv) -> Result<()> {
    let cluster = env.cluster("partitions", &ClusterSpec::with_short_token(5))?;
    cluster.wait_until_settled(&cluster.ids())?;

    let monitor = cluster.start_quorum_monitor();
    for _ in 0..env.options.runs.max(1) {
        let halves = pairs_between(&[2, 4].map(Host), &[1, 3, 5].map(Host));
        expect_exclusion(&cluster, "the network splits in two", &[2, 4], &halves)?;
        three_way_split(&cluster).context("three partitions")?;

        excludes_one_of_two(
            &cluster,
            "web5 does not receive from web2",
            &one_way_pairs(&[Host(2)], &[Host(5)]),
        )?;

        excludes_one_of_two(
            &cluster,
            "only web2 and web5 lose contact",
            &pairs_between(&[Host(2)], &[Host(5)]),
        )?;

        let four = [1, 2, 3, 5].map(Host);
        expect_exclusion(&cluster, "web4 receives from no node", &[4], &one_way_pairs(&four, &[Host(4)]))?;
        expect_exclusion(&cluster, "no node receives from web4", &[4], &one_way_pairs(&[Host(4)], &four))?;

        let alone = pairs_between(&[Host(1)], &[2, 3, 4, 5].map(Host));
        expect_exclusion(&cluster, "web1 is cut off", &[1], &alone)?;
        flapping(&cluster).context("a flapping link")?;
    }

    cluster.assert_no_split_brain(monitor)
}

/// Heals the network and waits for all nodes. Only nodes in `lost` may have been fenced. The first `earlier_requests`
/// fence requests are ignored.
fn heal(cluster: &TestCluster<'_>, lost: &[u8], earlier_requests: usize) -> Result<()> {
    cluster.heal()?;
    cluster.wait_until_settled(&cluster.ids()).context("after the network was healed")?;

    let fence_requests = cluster.fence_requests()?.split_off(earlier_requests);
    let spared = |a: &&String| !lost.iter().any(|&id| a.ends_with(&cluster.member(id).name()));
    ensure!(
        !fence_requests.iter().any(|a| spared(&a)),
        "only {lost:?} may be fenced, but the fence requests were {fence_requests:?}"
    );

    Ok(())
}

/// Waits until the nodes report that they have no quorum.
fn wait_until_inquorate(cluster: &TestCluster<'_>, ids: &[u8]) -> Result<()> {
    for member in ids.iter().map(|&id| cluster.member(id)) {
        let what = format!("{} is not quorate", member.name());
        until(WAIT_TIMEOUT, &what, || Ok((member.run("clustat -Q")?.code == Some(1)).then_some(())))?;
        let status = member.ok("cman_tool status")?;
        ensure!(status.contains("Activity blocked"), "{status}");
    }

    cluster.timeline.mark(format!("{ids:?} report that they are not quorate"));
    Ok(())
}

/// Cuts the links in `pairs`, and asserts that the nodes in `lost` are excluded while the others continue.
fn expect_exclusion(
    cluster: &TestCluster<'_>,
    what: &str,
    lost: &[u8],
    pairs: &[(Host, Host)],
) -> Result<()> {
    let others: Vec<u8> = cluster.ids().into_iter().filter(|id| !lost.contains(id)).collect();
    let fence_requests = cluster.fence_requests()?.len();
    let since = cluster.drop_traffic(what, pairs)?;
    let result = cluster.wait_for_failover(&others, &since).and_then(|_| {
        wait_until_inquorate(cluster, lost)?;
        cluster.wait_until_settled(&others)?;
        heal(cluster, lost, fence_requests)
    });

    result.with_context(|| what.to_owned())
}

/// No partition has a majority.
fn three_way_split(cluster: &TestCluster<'_>) -> Result<()> {
    let fence_requests = cluster.fence_requests()?.len();
    let some = [1, 2].map(Host);
    let others = [3, 4].map(Host);
    let last = [Host(5)];
    let lost =
        [pairs_between(&some, &others), pairs_between(&some, &last), pairs_between(&others, &last)].concat();

    cluster.drop_traffic("the network splits in three", &lost)?;
    wait_until_inquorate(cluster, &cluster.ids())?;
    heal(cluster, &[], fence_requests)
}

/// Exactly one of web2 and web5 must be excluded, and no other node.
fn excludes_one_of_two(cluster: &TestCluster<'_>, what: &str, lost: &[(Host, Host)]) -> Result<()> {
    let fence_requests = cluster.fence_requests()?.len();
    let since = cluster.drop_traffic(what, lost)?;
    let partitions = [[1, 2, 3, 4], [1, 3, 4, 5]];
    let as_views = partitions.map(|side| side.map(u32::from).into_iter().collect::<BTreeSet<u32>>());

    let winner = until(WAIT_TIMEOUT, "a quorate view without one of the two", || {
        let lines = cluster.member(3).log()?;
        let views = lines.iter().filter(|l| l.at >= since.at).filter_map(super::log::view);
        Ok(views.filter(|v| v.quorate).find_map(|v| as_views.iter().position(|side| *side == v.nodes)))
    })?;

    cluster.wait_for_failover(&partitions[winner], &since)?;
    cluster.wait_until_settled(&partitions[winner])?;
    heal(cluster, &[2, 5], fence_requests)
}

fn flapping(cluster: &TestCluster<'_>) -> Result<()> {
    let host = Host(5);
    let others = [1, 2, 3, 4];
    let fence_requests = cluster.fence_requests()?.len();
    let since = cluster.mark("web5's link flaps");

    // Outages shorter than, close to and longer than the failure detection time.
    for ms in [300, 900, 1100, 1500, 2500] {
        cluster.timeline.mark(format!("the link is down for {ms} ms"));
        cluster.star.cable(host, false)?;
        std::thread::sleep(Duration::from_millis(ms));
        cluster.star.cable(host, true)?;
        std::thread::sleep(Duration::from_millis(400));
    }

    cluster.assert_stayed_quorate(&others, &since)?;
    cluster.wait_until_settled(&cluster.ids()).context("after the link was restored")?;

    let since = cluster.mark("the link stays down");
    cluster.star.cable(host, false)?;

    let result = cluster.wait_for_failover(&others, &since).and_then(|_| cluster.wait_until_settled(&others));
    cluster.star.cable(host, true)?;
    result?;

    heal(cluster, &[5], fence_requests)
}
