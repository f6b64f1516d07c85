//! A cluster of real nodes, each a `plinthd` with its own root directory, address and log.
//!
//! Private mounts give the daemons an `/etc/hosts` with the node names, and a directory of fence agents that the test provides.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base::Root;
use ha_cluster::node::api::{ClusterStatus as Shown, FenceDomain, NodeStanding};
use interop::node::{DaemonEnv, Node};
use interop::star_network::{Host, StarNetwork};
use interop::target::{Programs, tail};
use serde::Deserialize;
use testkit::command::Output;
use testkit::wait::until;

use super::log::{self, LogLine};
use super::quorum_monitor::QuorumMonitor;
use super::timeline::Timeline;

/// The timeout for anything that must eventually happen. It is not a performance limit.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The default token timeout. It is long, so that a busy host causes no failover. A killed daemon is still
/// detected within a second, by its closed port.
const LONG_TOKEN_MS: u64 = 10_000;
/// The token timeout for tests of failure detection.
const SHORT_TOKEN_MS: u64 = 1000;

/// A fence agent that records its requests and exits with the code stored in a file. If power control is enabled, `off` kills the
/// victim's daemon by PID, provided that the PID still belongs to that daemon.
const FENCE_AGENT_SCRIPT: &str = r#"#!/bin/sh
words=$(tr '\n' ' ')
echo "$words" >> "$0.asked"
if [ -f "$0.power" ] && [ "${words#*action=off}" != "$words" ]; then
    port=${words#*port=}
    root=$(cat "$0.power")/${port%% *}/root
    pid=$(cat "$root/run/plinth/plinthd.pid")
    if grep -q "$root" "/proc/$pid/environ"; then kill -9 "$pid"; fi
fi
exit "$(cat "$0.code")"
"#;
/// The name of the fence agent.
const FENCE_AGENT: &str = "fence_switch";

/// A wrapper that execs the daemon with private mounts and metrics enabled. Its arguments are the directory that contains `hosts` and
/// `agents`, followed by the daemon's command line. The wrapper first unmounts the copies of the nodes' mounts in its own namespace,
/// because they would keep those file systems open.
const DAEMON_WRAPPER: &str = "for home in \"$0\"/[1-9]; do umount -cil \"$home/mnt\" 2>/dev/null; done; \
                      mount --bind \"$0/hosts\" /etc/hosts && mount --bind \"$0/agents\" /usr/local/sbin && \
                      exec \"$@\" --metrics 127.0.0.1:9260";

/// The parameters of a test cluster.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// The number of nodes.
    pub nodes: u8,
    /// The attributes of the fence device.
    pub device: String,
    /// Additional elements of cluster.conf.
    pub extra_config: String,
    /// The seconds that nodes have to join at startup before they are fenced.
    pub join: u32,
    /// The token timeout in milliseconds.
    pub token_ms: u64,
}

impl ClusterSpec {
    /// Returns the parameters of a cluster of `nodes` nodes that use the test's fence agent.
    pub fn nodes(nodes: u8) -> Self {
        Self {
            nodes,
            device: format!("agent=\"{FENCE_AGENT}\""),
            extra_config: String::new(),
            join: 20,
            token_ms: LONG_TOKEN_MS,
        }
    }

    /// Like [`ClusterSpec::nodes`], for a test that depends on the token: it pauses or partitions a node,
    /// moves the vote of a quorum device, or checks for split brain.
    pub fn with_short_token(nodes: u8) -> Self {
        Self { token_ms: SHORT_TOKEN_MS, ..Self::nodes(nodes) }
    }

    /// Returns the initial cluster.conf.
    pub fn configuration(&self) -> String {
        let mut nodes = String::new();
        for id in 1..=self.nodes {
            let name = name(id);
            let _ = writeln!(
                nodes,
                "    <clusternode name=\"{name}\" nodeid=\"{id}\" votes=\"1\"><fence><method name=\"one\"><device \
                 name=\"device\" port=\"{id}\"/></method></fence></clusternode>"
            );
        }

        format!(
            "<?xml version=\"1.0\"?>\n<cluster name=\"mycluster\" config_version=\"1\">\n  \
             <heartbeat deadtime=\"{}ms\"/>\n  <fence_daemon post_join_delay=\"{}\"/>\n  \
             <clusternodes>\n{nodes}  </clusternodes>\n  \
             <fencedevices><fencedevice name=\"device\" {}/></fencedevices>\n  {}\n</cluster>\n",
            self.token_ms, self.join, self.device, self.extra_config
        )
    }
}

fn name(id: u8) -> String {
    format!("web{id}")
}

/// A node of the cluster.
pub struct Member {
    /// The node ID, which is also the host's number in the star network.
    pub id: u8,
    /// The node's daemon.
    pub node: Node,
}

/// The output of `plinth cluster status --json`.
#[derive(Debug, Deserialize)]
pub struct ClusterStatusJson {
    /// The membership and quorum state.
    pub cluster: Shown,
    /// The fencing state.
    pub fencing: FenceDomain,
}

impl Member {
    /// Returns the node's name.
    pub fn name(&self) -> String {
        name(self.id)
    }

    /// Runs a command on this node, and returns its output whatever the exit code.
    pub fn run(&self, command: &str) -> Result<Output> {
        let mut words = command.split(' ');
        let program = words.next().unwrap_or_default();
        let output = match program {
            "plinth" => self.node.plinth(&words.collect::<Vec<_>>())?.output()?,
            _ => self.node.command(program).args(words).output()?,
        };

        ensure!(!output.timed_out, "`{command}` on {} timed out", self.name());
        Ok(output)
    }

    /// Runs a command that must succeed on this node, and returns its stdout.
    pub fn ok(&self, command: &str) -> Result<String> {
        let output = self.run(command)?;
        ensure!(
            output.ok(),
            "`{command}` on {}: exit code {:?}: {}\nlog:\n{}",
            self.name(),
            output.code,
            output.text(),
            tail(self.node.log(), 30)
        );

        Ok(output.stdout)
    }

    /// Returns the cluster state as this node sees it, or `None` if the node is not in a cluster.
    pub fn status(&self) -> Result<Option<ClusterStatusJson>> {
        let output = self.run("plinth cluster status --json")?;
        match output.code {
            Some(0 | 3) => Ok(Some(serde_json::from_str(&output.stdout).context("plinth cluster status")?)),
            Some(20) => Ok(None),
            _ => bail!("plinth cluster status on {}: {}", self.name(), output.text()),
        }
    }

    /// Fetches the daemon's Prometheus metrics.
    pub fn metrics(&self, star: &StarNetwork) -> Result<String> {
        star.run_in_namespace(Host(self.id), || {
            let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, 9260))?;
            server.set_read_timeout(Some(WAIT_TIMEOUT))?;
            server.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;

            let mut text = String::new();
            server.read_to_string(&mut text)?;
            Ok(text)
        })
    }

    /// Returns the value of a metric without labels, such as `handshakes_total`.
    pub fn metric(&self, star: &StarNetwork, name: &str) -> Result<f64> {
        let text = self.metrics(star)?;
        let value =
            |l: &str| l.strip_prefix("plinth_cluster_")?.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        text.lines()
            .find_map(value)
            .with_context(|| format!("metric {name} not found on {}:\n{text}", self.name()))
    }

    /// Reads the daemon's log.
    pub fn log(&self) -> Result<Vec<LogLine>> {
        log::read(self.node.log())
    }

    /// Waits for the first log line after `since` that contains all of `phrases`.
    pub fn wait_for_log(&self, since: Duration, phrases: &[&str]) -> Result<LogLine> {
        let what = format!("{} logs {phrases:?}", self.name());
        let found = until(WAIT_TIMEOUT, &what, || {
            let wanted = |l: &LogLine| l.at >= since && phrases.iter().all(|w| l.text.contains(w));
            Ok(self.log()?.into_iter().find(wanted))
        });

        found.with_context(|| format!("log:\n{}", tail(self.node.log(), 40)))
    }

    /// Waits for a quorate view of exactly `nodes` that was current at `since` or later, and returns when it was installed.
    pub fn wait_for_quorate_view(&self, since: Duration, nodes: &BTreeSet<u32>) -> Result<Duration> {
        let what = format!("{} has a quorate view of {nodes:?}", self.name());
        let found = until(WAIT_TIMEOUT, &what, || {
            let views: Vec<_> = self.log()?.iter().filter_map(|l| Some((l.at, log::view(l)?))).collect();
            let later = views.partition_point(|(at, _)| *at < since);
            let mut now_and_later = views[later.saturating_sub(1)..].iter();
            Ok(now_and_later.find(|(_, v)| v.quorate && v.nodes == *nodes).map(|(at, _)| *at))
        });

        found.with_context(|| format!("log:\n{}", tail(self.node.log(), 40)))
    }
}

/// A point in time from which durations are measured.
pub struct Stopwatch {
    /// The time, on the clock of the log timestamps.
    pub at: Duration,
}

/// A test cluster. Dropping it kills its nodes.
pub struct TestCluster<'a> {
    /// The nodes' network.
    pub star: &'a StarNetwork,
    /// The timeline of the test.
    pub timeline: &'a Timeline,
    /// The nodes in order of ID, starting at 1.
    pub members: Vec<Member>,
    dir: PathBuf,
}

impl<'a> TestCluster<'a> {
    /// Starts all nodes concurrently, with their files in `dir`. Existing files in `dir/N/root` are preserved.
    pub fn start(
        (star, timeline): (&'a StarNetwork, &'a Timeline),
        programs: &Programs,
        dir: &Path,
        spec: &ClusterSpec,
    ) -> Result<Self> {
        star.drop_traffic(&[])?;
        (1..=spec.nodes).try_for_each(|id| star.cable(Host(id), true))?;
        timeline.mark(format!("{} nodes start", spec.nodes));
        std::fs::create_dir_all(dir.join("agents"))?;
        write_hosts(dir, &(1..=spec.nodes).collect::<Vec<_>>())?;

        let agent = dir.join("agents").join(FENCE_AGENT);
        std::fs::write(&agent, FENCE_AGENT_SCRIPT)?;
        std::fs::set_permissions(&agent, std::fs::Permissions::from_mode(0o755))?;

        let start = |id: u8| -> Result<Member> {
            let node_dir = dir.join(id.to_string());
            let etc = node_dir.join("root/etc");
            std::fs::create_dir_all(etc.join("cluster"))?;
            std::fs::create_dir_all(etc.join("iscsi"))?;
            std::fs::write(etc.join("cluster/cluster.conf"), spec.configuration())?;
            std::fs::write(etc.join("cluster/key"), CLUSTER_KEY)?;
            std::fs::write(etc.join("cluster/nodename"), name(id))?;

            let initiator = format!("InitiatorName=iqn.2026-11.org.plinth.e2e:{}\n", name(id));
            std::fs::write(etc.join("iscsi/initiatorname.iscsi"), initiator)?;

            // The daemon runs the drbd.conf handlers, which need to know their host name.
            let node_variable = format!("__DRBD_NODE__={}", name(id));
            let wrapper =
                ["env", &node_variable, "unshare", "--mount", "sh", "-c", DAEMON_WRAPPER].map(str::to_owned);
            let dir_argument = dir.to_str().context("the directory's path must be UTF-8")?.to_owned();
            let namespace = Some(star.namespace(Host(id)));
            let env = DaemonEnv { namespace, wrapper: wrapper.into_iter().chain([dir_argument]).collect() };

            Ok(Member { id, node: Node::start_in(programs, &node_dir, env)? })
        };

        let mut cluster = Self { star, timeline, members: Vec::new(), dir: dir.to_owned() };
        cluster.set_fence_device_works(true)?;

        let members = std::thread::scope(|scope| {
            let threads: Vec<_> = (1..=spec.nodes).map(|id| scope.spawn(move || start(id))).collect();
            let all = threads.into_iter().map(|t| t.join().map_err(|_| anyhow!("a thread panicked"))?);
            // Join all threads before reporting an error.
            all.collect::<Vec<Result<Member>>>()
        });

        cluster.members = members.into_iter().collect::<Result<_>>()?;
        Ok(cluster)
    }

    /// Rewrites /etc/hosts so that only the names of these nodes resolve.
    pub fn set_resolvable_nodes(&self, ids: &[u8]) -> Result<()> {
        self.timeline.mark(format!("/etc/hosts lists the nodes {ids:?}"));
        write_hosts(&self.dir, ids)
    }

    /// Sets whether the fence device succeeds from now on.
    pub fn set_fence_device_works(&self, succeeds: bool) -> Result<()> {
        // Replace the file atomically, because an agent may be reading it.
        let new = self.dir.join("code.new");
        let code = self.dir.join("agents").join(format!("{FENCE_AGENT}.code"));
        std::fs::write(&new, if succeeds { "0" } else { "1" })?;

        Ok(std::fs::rename(new, code)?)
    }

    /// Makes the fence device kill the daemons of the nodes that it turns off.
    pub fn enable_power_control(&self) -> Result<()> {
        let at = self.dir.to_str().context("the directory's path must be UTF-8")?;
        Ok(std::fs::write(self.dir.join("agents").join(format!("{FENCE_AGENT}.power")), at)?)
    }

    /// Waits until a node's daemon has exited. The fence agent only sends the signal, so fencing can complete first.
    pub fn wait_until_powered_off(&mut self, id: u8) -> Result<()> {
        let node = &mut self.member_mut(id).node;
        until(
            WAIT_TIMEOUT,
            &format!("{} is powered off", name(id)),
            || Ok((!node.is_running()).then_some(())),
        )
    }

    /// Returns the requests that the fence device has received, such as `off web3`, in order.
    pub fn fence_requests(&self) -> Result<Vec<String>> {
        let path = self.dir.join("agents").join(format!("{FENCE_AGENT}.asked"));
        let text = match std::fs::read_to_string(path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            text => text?,
        };

        let value = |line: &str, key: &str| {
            let found = line.split(' ').find_map(|w| w.strip_prefix(key)?.strip_prefix('='));
            found.unwrap_or_default().to_owned()
        };

        Ok(text.lines().map(|l| format!("{} {}", value(l, "action"), value(l, "nodename"))).collect())
    }

    /// Returns the node with ID `id`.
    pub fn member(&self, id: u8) -> &Member {
        &self.members[usize::from(id) - 1]
    }

    /// Returns the node with ID `id`, mutably.
    pub fn member_mut(&mut self, id: u8) -> &mut Member {
        &mut self.members[usize::from(id) - 1]
    }

    /// Returns the IDs of all nodes.
    pub fn ids(&self) -> Vec<u8> {
        self.members.iter().map(|m| m.id).collect()
    }

    /// Waits until exactly `ids` form a quorate view, all of them are usable, and no fencing is pending.
    pub fn wait_until_settled(&self, ids: &[u8]) -> Result<()> {
        let wanted: BTreeSet<u32> = ids.iter().map(|&id| id.into()).collect();
        for &id in ids {
            let member = self.member(id);
            let mut last = None;
            let what = format!("{} is in a quorate view of {ids:?} with all members usable", member.name());
            let settled = until(WAIT_TIMEOUT, &what, || {
                last = member.status()?;
                Ok(last.as_ref().filter(|s| is_settled(s, &wanted)).map(drop))
            });

            settled.with_context(|| format!("{last:?}\nlog:\n{}", tail(member.node.log(), 40)))?;
        }

        self.timeline.mark(format!("{ids:?} are in one quorate view, and no fencing is pending"));
        Ok(())
    }

    /// Starts polling all nodes for their quorum state.
    pub fn start_quorum_monitor(&self) -> QuorumMonitor {
        QuorumMonitor::start(self.members.iter().map(|m| (m.id.into(), Root::new(m.node.root()))))
    }

    /// Stops the monitor, and asserts from the nodes' replies and logs that there were never two quorate partitions.
    pub fn assert_no_split_brain(&self, monitor: QuorumMonitor) -> Result<()> {
        let replies = monitor.stop_and_verify(self.failover_budget()?)?;
        ensure!(replies > 0, "no node replied");

        let logs = self.members.iter().map(Member::log).collect::<Result<Vec<_>>>()?;
        let views = log::assert_no_split_brain(logs.iter().map(Vec::as_slice))?;
        self.timeline.mark(format!(
            "never two quorate partitions: {views} quorate views, {replies} replies from nodes"
        ));
        Ok(())
    }

    /// Records an action of the test in the timeline, and returns its time.
    pub fn mark(&self, what: impl Into<String>) -> Stopwatch {
        Stopwatch { at: self.timeline.mark(what) }
    }

    /// Kills a node's daemon with SIGKILL.
    pub fn kill(&mut self, id: u8) -> Result<Stopwatch> {
        let since = self.mark(format!("kill -9 of {}", name(id)));
        self.member_mut(id).node.kill()?;
        Ok(since)
    }

    /// Starts a node again.
    pub fn launch(&mut self, id: u8) -> Result<()> {
        self.timeline.mark(format!("{} starts again", name(id)));
        self.member_mut(id).node.launch()
    }

    /// Makes the network drop the traffic of exactly these host pairs.
    pub fn drop_traffic(&self, what: &str, pairs: &[(Host, Host)]) -> Result<Stopwatch> {
        let since = self.mark(what);
        self.star.drop_traffic(pairs)?;
        Ok(since)
    }

    /// Restores all network links.
    pub fn heal(&self) -> Result<()> {
        self.drop_traffic("the network is healed", &[]).map(drop)
    }

    /// Runs a command that must succeed on a node, and records its output in the timeline.
    pub fn show(&self, id: u8, command: &str) -> Result<String> {
        let started = log::now();
        let text = self.member(id).ok(command)?;
        let lines: String = text.lines().map(|l| format!("\n      | {}", l.trim_end())).collect();
        self.timeline.mark_at(started, format!("{}# {command}{lines}", name(id)));
        Ok(text)
    }

    /// Parses the daemon's logged failover budget: the time to detect a dead node, and the time to install a view without it.
    fn failover_timing(&self) -> Result<(Duration, Duration)> {
        let line = self.member(1).wait_for_log(Duration::ZERO, &["failover budget: "])?.text;
        let number = |text: &str| Some(Duration::from_millis(text.split(' ').next()?.parse().ok()?));
        let read = || {
            let (view, rest) = line.split_once("failover budget: ")?.1.split_once('(')?;
            Some((number(rest)?, number(view)?))
        };

        read().with_context(|| format!("cannot parse the failover budget in {line:?}"))
    }

    /// Returns the maximum time to detect a silent node, as logged by the daemon.
    pub fn detection_time(&self) -> Result<Duration> {
        Ok(self.failover_timing()?.0)
    }

    /// Returns the time to install a view without a dead node, as logged by the daemon.
    pub fn failover_budget(&self) -> Result<Duration> {
        Ok(self.failover_timing()?.1)
    }

    /// Checks that every view of the nodes `ids` after `since` was quorate, and records their longest pause.
    pub fn assert_stayed_quorate(&self, ids: &[u8], since: &Stopwatch) -> Result<()> {
        let mut longest = Duration::ZERO;
        let now = log::now();

        for &id in ids {
            let lines = self.member(id).log()?;
            let lost = lines.iter().filter(|l| l.at >= since.at).filter_map(log::view).find(|v| !v.quorate);
            ensure!(lost.is_none(), "{} lost quorum: {lost:?}", name(id));
            longest = longest.max(log::longest_pause(&lines, since.at, now));
        }

        self.timeline.mark(format!("{ids:?} paused for at most {} ms", longest.as_millis()));
        Ok(())
    }

    /// Waits until `ids` have a quorate view without the other nodes, and returns how long that took. Only the simulator checks
    /// the failover budget, because real time depends on the host's load.
    pub fn wait_for_failover(&self, ids: &[u8], since: &Stopwatch) -> Result<Duration> {
        let wanted = ids.iter().map(|&id| id.into()).collect();
        let mut longest = Duration::ZERO;

        for &id in ids {
            longest = longest
                .max(self.member(id).wait_for_quorate_view(since.at, &wanted)?.saturating_sub(since.at));
        }

        self.timeline.mark(format!("{ids:?} had a new view after {} ms", longest.as_millis()));
        Ok(longest)
    }
}

/// Rewrites the file in place, because it is bind-mounted over the daemons' /etc/hosts.
fn write_hosts(dir: &Path, ids: &[u8]) -> Result<()> {
    let hosts: String = ids.iter().map(|&id| format!("{} {}\n", Host(id).address(), name(id))).collect();
    Ok(std::fs::write(dir.join("hosts"), format!("127.0.0.1 localhost\n{hosts}"))?)
}

fn is_settled(status: &ClusterStatusJson, wanted: &BTreeSet<u32>) -> bool {
    let is_present = |n: &&ha_cluster::node::api::NodeStatus| n.standing != NodeStanding::Absent;
    let members: Vec<_> = status.cluster.nodes.iter().filter(is_present).collect();
    status.cluster.quorum.quorate
        && status.fencing.victims.is_empty()
        && members.iter().map(|n| n.id.0).collect::<BTreeSet<_>>() == *wanted
        && members.iter().all(|n| n.usable && n.standing == NodeStanding::Member)
}

impl Drop for TestCluster<'_> {
    fn drop(&mut self) {
        // Kill all nodes first, so that no survivor reacts to the others' deaths. Each node then cleans up its leftovers.
        for member in &mut self.members {
            if member.node.is_running()
                && let Err(error) = member.node.kill()
            {
                eprintln!("cannot kill {}: {error:#}", member.name());
            }
        }
    }
}

/// The cluster's key.
pub const CLUSTER_KEY: [u8; 32] = *b"thirty-two bytes for these tests";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_cluster_configuration_parses() {
        let conf = ha_conf::parse(&ClusterSpec::nodes(5).configuration()).unwrap();
        assert_eq!((conf.nodes.len(), conf.cluster_id()), (5, 56756));
    }
}
