//! A cluster of real nodes: each a `plinthd` with a root, an address and a log of its own.
//!
//! The daemons see an `/etc/hosts` with the names of the nodes, and a folder of fence agents that are small programs of the
//! test: mounts that only they have.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base::Root;
use ha_node::api::{Cluster as Shown, FenceDomain, Standing};
use interop::node::{Node, Place};
use interop::star::{Host, Star};
use interop::target::{Programs, tail};
use serde::Deserialize;
use testkit::command::Output;
use testkit::wait::until;

use super::log::{self, Line};
use super::story::Story;
use super::watch::Watch;

/// How long anything may take that has to happen. Nothing is measured by it.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// A silent node is dead after this time, milliseconds: more than the usual 500, since tests run on busy machines.
const TOKEN_MS: u64 = 1000;

/// A device that writes down what it is asked, and answers with the exit code that a file says. Where it has power over the
/// nodes, it ends the daemon of the one that is to be off: by its number, if that still is this daemon.
const SWITCH: &str = r#"#!/bin/sh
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
/// Its name.
const AGENT: &str = "fence_switch";

/// Becomes the daemon with mounts of its own, and with metrics: its arguments are the folder with `hosts` and `agents`, and the
/// command line. Its copies of what the nodes have mounted would keep these file systems open.
const AROUND: &str = "for home in \"$0\"/[1-9]; do umount -cil \"$home/mnt\" 2>/dev/null; done; \
                      mount --bind \"$0/hosts\" /etc/hosts && mount --bind \"$0/agents\" /usr/local/sbin && \
                      exec \"$@\" --metrics 127.0.0.1:9260";

/// How a cluster is made.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How many nodes there are.
    pub nodes: u8,
    /// What fences them: attributes of a fence device.
    pub device: String,
    /// More elements of cluster.conf.
    pub more: String,
    /// Seconds that nodes have to come at the start until they are fenced.
    pub join: u32,
    /// Milliseconds after which a silent node is dead.
    pub dead_ms: u64,
}

impl Plan {
    /// Nodes that the test's own device fences.
    pub fn nodes(nodes: u8) -> Self {
        Self { nodes, device: format!("agent=\"{AGENT}\""), more: String::new(), join: 20, dead_ms: TOKEN_MS }
    }

    /// Its first cluster.conf.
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
            self.dead_ms, self.join, self.device, self.more
        )
    }
}

fn name(id: u8) -> String {
    format!("web{id}")
}

/// A node of the cluster.
pub struct Member {
    /// Its id, which is its number in the star, too.
    pub id: u8,
    /// Its daemon.
    pub node: Node,
}

/// `plinth cluster status --json`
#[derive(Debug, Deserialize)]
pub struct Status {
    /// The cluster.
    pub cluster: Shown,
    /// Whom it fences.
    pub fencing: FenceDomain,
}

impl Member {
    /// Its name.
    pub fn name(&self) -> String {
        name(self.id)
    }

    /// A command on this node, whatever it says.
    pub fn run(&self, command: &str) -> Result<Output> {
        let mut words = command.split(' ');
        let program = words.next().unwrap_or_default();
        let output = match program {
            "plinth" => self.node.plinth(&words.collect::<Vec<_>>())?.output()?,
            _ => self.node.command(program).args(words).output()?,
        };
        ensure!(!output.timed_out, "`{command}` on {} has no end", self.name());
        Ok(output)
    }

    /// A command on this node, which has to succeed; what it prints.
    pub fn ok(&self, command: &str) -> Result<String> {
        let output = self.run(command)?;
        ensure!(
            output.ok(),
            "`{command}` on {}: exit code {:?}: {}\nits log:\n{}",
            self.name(),
            output.code,
            output.text(),
            tail(self.node.log(), 30)
        );
        Ok(output.stdout)
    }

    /// The state of the cluster as this node sees it; none while it is in no cluster.
    pub fn status(&self) -> Result<Option<Status>> {
        let output = self.run("plinth cluster status --json")?;
        match output.code {
            Some(0 | 3) => Ok(Some(serde_json::from_str(&output.stdout).context("plinth cluster status")?)),
            Some(20) => Ok(None),
            _ => bail!("plinth cluster status on {}: {}", self.name(), output.text()),
        }
    }

    /// What its daemon serves to Prometheus.
    pub fn metrics(&self, star: &Star) -> Result<String> {
        star.inside(Host(self.id), || {
            let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, 9260))?;
            server.set_read_timeout(Some(PATIENCE))?;
            server.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
            let mut text = String::new();
            server.read_to_string(&mut text)?;
            Ok(text)
        })
    }

    /// A metric without labels, `handshakes_total` for instance.
    pub fn metric(&self, star: &Star, name: &str) -> Result<f64> {
        let text = self.metrics(star)?;
        let value =
            |l: &str| l.strip_prefix("plinth_cluster_")?.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        text.lines().find_map(value).with_context(|| format!("no metric {name} of {}:\n{text}", self.name()))
    }

    /// Its log.
    pub fn log(&self) -> Result<Vec<Line>> {
        log::read(self.node.log())
    }

    /// The first line after `since` that has all of `words` in it, as soon as there is one.
    pub fn says(&self, since: Duration, words: &[&str]) -> Result<Line> {
        let what = format!("{} logs {words:?}", self.name());
        let found = until(PATIENCE, &what, || {
            let wanted = |l: &Line| l.at >= since && words.iter().all(|w| l.text.contains(w));
            Ok(self.log()?.into_iter().find(wanted))
        });
        found.with_context(|| format!("its log:\n{}", tail(self.node.log(), 40)))
    }

    /// When it had a quorate view of exactly these nodes, after `since` or still then; waits for it.
    pub fn went_on(&self, since: Duration, nodes: &BTreeSet<u32>) -> Result<Duration> {
        let what = format!("{} has a quorate view of {nodes:?}", self.name());
        let found = until(PATIENCE, &what, || {
            let views: Vec<_> = self.log()?.iter().filter_map(|l| Some((l.at, log::view(l)?))).collect();
            let later = views.partition_point(|(at, _)| *at < since);
            let mut now_and_later = views[later.saturating_sub(1)..].iter();
            Ok(now_and_later.find(|(_, v)| v.quorate && v.nodes == *nodes).map(|(at, _)| *at))
        });
        found.with_context(|| format!("its log:\n{}", tail(self.node.log(), 40)))
    }
}

/// A moment from which time is counted.
pub struct Since {
    /// When, as lines of logs have it.
    pub at: Duration,
}

/// The cluster. Dropped, its nodes are killed.
pub struct Cluster<'a> {
    /// Their network.
    pub star: &'a Star,
    /// What happened to it.
    pub story: &'a Story,
    /// The nodes by id, from 1.
    pub members: Vec<Member>,
    dir: PathBuf,
}

impl<'a> Cluster<'a> {
    /// Starts all nodes at once. `dir` is theirs; what is in `dir/N/root` already is left there.
    pub fn start(
        (star, story): (&'a Star, &'a Story),
        programs: &Programs,
        dir: &Path,
        plan: &Plan,
    ) -> Result<Self> {
        star.lose(&[])?;
        (1..=plan.nodes).try_for_each(|id| star.cable(Host(id), true))?;
        story.mark(format!("{} nodes start", plan.nodes));
        std::fs::create_dir_all(dir.join("agents"))?;
        write_hosts(dir, &(1..=plan.nodes).collect::<Vec<_>>())?;
        let agent = dir.join("agents").join(AGENT);
        std::fs::write(&agent, SWITCH)?;
        std::fs::set_permissions(&agent, std::fs::Permissions::from_mode(0o755))?;
        let start = |id: u8| -> Result<Member> {
            let home = dir.join(id.to_string());
            let etc = home.join("root/etc");
            std::fs::create_dir_all(etc.join("cluster"))?;
            std::fs::create_dir_all(etc.join("iscsi"))?;
            std::fs::write(etc.join("cluster/cluster.conf"), plan.configuration())?;
            std::fs::write(etc.join("cluster/key"), KEY)?;
            std::fs::write(etc.join("cluster/nodename"), name(id))?;
            let initiator = format!("InitiatorName=iqn.2026-11.org.plinth.e2e:{}\n", name(id));
            std::fs::write(etc.join("iscsi/initiatorname.iscsi"), initiator)?;
            // Handlers of drbd.conf are run by the daemon, for the machine that it is.
            let machine = format!("__DRBD_NODE__={}", name(id));
            let around = ["env", &machine, "unshare", "--mount", "sh", "-c", AROUND].map(str::to_owned);
            let folder = dir.to_str().context("the folder's name must be UTF-8")?.to_owned();
            let namespace = Some(star.namespace(Host(id)));
            let place = Place { namespace, around: around.into_iter().chain([folder]).collect() };
            Ok(Member { id, node: Node::start_in(programs, &home, place)? })
        };
        let mut cluster = Self { star, story, members: Vec::new(), dir: dir.to_owned() };
        cluster.answer(true)?;
        let members = std::thread::scope(|scope| {
            let threads: Vec<_> = (1..=plan.nodes).map(|id| scope.spawn(move || start(id))).collect();
            let all = threads.into_iter().map(|t| t.join().map_err(|_| anyhow!("a thread panicked"))?);
            // All of them end before an error is told.
            all.collect::<Vec<Result<Member>>>()
        });
        cluster.members = members.into_iter().collect::<Result<_>>()?;
        Ok(cluster)
    }

    /// From now on the machines know the addresses of these nodes alone.
    pub fn know(&self, ids: &[u8]) -> Result<()> {
        self.story.mark(format!("/etc/hosts has the nodes {ids:?}"));
        write_hosts(&self.dir, ids)
    }

    /// Whether the fence device does what it is asked from now on.
    pub fn answer(&self, works: bool) -> Result<()> {
        // In one step: an agent may be reading it.
        let (new, code) = (self.dir.join("code.new"), self.dir.join("agents").join(format!("{AGENT}.code")));
        std::fs::write(&new, if works { "0" } else { "1" })?;
        Ok(std::fs::rename(new, code)?)
    }

    /// From now on the fence device ends the daemons of nodes that it turns off.
    pub fn power(&self) -> Result<()> {
        let at = self.dir.to_str().context("the folder's name must be UTF-8")?;
        Ok(std::fs::write(self.dir.join("agents").join(format!("{AGENT}.power")), at)?)
    }

    /// What the fence device was asked to do, `off web3` for instance, in order.
    pub fn asked(&self) -> Result<Vec<String>> {
        let path = self.dir.join("agents").join(format!("{AGENT}.asked"));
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

    /// The node of that id.
    pub fn member(&self, id: u8) -> &Member {
        &self.members[usize::from(id) - 1]
    }

    /// The node of that id.
    pub fn member_mut(&mut self, id: u8) -> &mut Member {
        &mut self.members[usize::from(id) - 1]
    }

    /// Everybody's id.
    pub fn ids(&self) -> Vec<u8> {
        self.members.iter().map(|m| m.id).collect()
    }

    /// Waits until `ids` are in one quorate view, without others, all of them in use, and nobody is to be fenced.
    pub fn settles(&self, ids: &[u8]) -> Result<()> {
        let wanted: BTreeSet<u32> = ids.iter().map(|&id| id.into()).collect();
        for &id in ids {
            let member = self.member(id);
            let mut last = None;
            let what = format!("{} is in a quorate view of {ids:?}, all in use", member.name());
            let settled = until(PATIENCE, &what, || {
                last = member.status()?;
                Ok(last.as_ref().filter(|s| is_settled(s, &wanted)).map(drop))
            });
            settled.with_context(|| format!("{last:?}\nits log:\n{}", tail(member.node.log(), 40)))?;
        }
        self.story.mark(format!("{ids:?} are in one quorate view, and nobody is to be fenced"));
        Ok(())
    }

    /// Begins to ask all nodes whether they are quorate.
    pub fn watch(&self) -> Watch {
        Watch::begin(self.members.iter().map(|m| (m.id.into(), Root::new(m.node.root()))))
    }

    /// Ends a watch; demands that there never were two sides, by the nodes' words and by their logs.
    pub fn one_side(&self, watch: Watch) -> Result<()> {
        let words = watch.judge(self.budget()?)?;
        ensure!(words > 0, "no node answered");
        let logs = self.members.iter().map(Member::log).collect::<Result<Vec<_>>>()?;
        let views = log::one_side(logs.iter().map(Vec::as_slice))?;
        self.story.mark(format!("never two quorate sides: {views} quorate views, {words} answers of nodes"));
        Ok(())
    }

    /// The test does this now; time is counted from here.
    pub fn mark(&self, what: impl Into<String>) -> Since {
        Since { at: self.story.mark(what) }
    }

    /// kill -9 of a node.
    pub fn kill(&mut self, id: u8) -> Result<Since> {
        let since = self.mark(format!("kill -9 of {}", name(id)));
        self.member_mut(id).node.kill()?;
        Ok(since)
    }

    /// Starts a node again.
    pub fn launch(&mut self, id: u8) -> Result<()> {
        self.story.mark(format!("{} starts again", name(id)));
        self.member_mut(id).node.launch()
    }

    /// From now on exactly this is lost in the network.
    pub fn lose(&self, what: &str, pairs: &[(Host, Host)]) -> Result<Since> {
        let since = self.mark(what);
        self.star.lose(pairs)?;
        Ok(since)
    }

    /// The network works again.
    pub fn heal(&self) -> Result<()> {
        self.lose("the network is healed", &[]).map(drop)
    }

    /// A command on a node, which has to succeed, with what it prints in the story.
    pub fn show(&self, id: u8, command: &str) -> Result<String> {
        let began = log::now();
        let text = self.member(id).ok(command)?;
        let lines: String = text.lines().map(|l| format!("\n      | {}", l.trim_end())).collect();
        self.story.mark_at(began, format!("{}# {command}{lines}", name(id)));
        Ok(text)
    }

    /// What the daemon prints of its budget: the time until it notices that a node is dead, and until there is a view without it.
    fn promises(&self) -> Result<(Duration, Duration)> {
        let line = self.member(1).says(Duration::ZERO, &["failover budget: "])?.text;
        let number = |text: &str| Some(Duration::from_millis(text.split(' ').next()?.parse().ok()?));
        let read = || {
            let (view, rest) = line.split_once("failover budget: ")?.1.split_once('(')?;
            Some((number(rest)?, number(view)?))
        };
        read().with_context(|| format!("no numbers in {line:?}"))
    }

    /// The time until a silent node is noticed at the latest, as the daemon prints it.
    pub fn detection(&self) -> Result<Duration> {
        Ok(self.promises()?.0)
    }

    /// The time until there is a view without a dead node, as the daemon prints it.
    pub fn budget(&self) -> Result<Duration> {
        Ok(self.promises()?.1)
    }

    /// Checks that every view of `ids` since then was quorate, and records their longest pause.
    pub fn stayed_quorate(&self, ids: &[u8], since: &Since) -> Result<()> {
        let (mut longest, now) = (Duration::ZERO, log::now());
        for &id in ids {
            let lines = self.member(id).log()?;
            let lost = lines.iter().filter(|l| l.at >= since.at).filter_map(log::view).find(|v| !v.quorate);
            ensure!(lost.is_none(), "{} lost quorum: {lost:?}", name(id));
            longest = longest.max(log::longest_pause(&lines, since.at, now));
        }
        self.story.mark(format!("{ids:?} paused for at most {} ms", longest.as_millis()));
        Ok(())
    }

    /// Waits until `ids` have a quorate view without the other nodes, and returns how long that took. The simulator checks the
    /// failover budget, because real time depends on the machine's load.
    pub fn go_on(&self, ids: &[u8], since: &Since) -> Result<Duration> {
        let wanted = ids.iter().map(|&id| id.into()).collect();
        let mut longest = Duration::ZERO;
        for &id in ids {
            longest = longest.max(self.member(id).went_on(since.at, &wanted)?.saturating_sub(since.at));
        }
        self.story.mark(format!("{ids:?} had a new view after {} ms", longest.as_millis()));
        Ok(longest)
    }
}

/// In place: it is mounted where the daemons look.
fn write_hosts(dir: &Path, ids: &[u8]) -> Result<()> {
    let hosts: String = ids.iter().map(|&id| format!("{} {}\n", Host(id).address(), name(id))).collect();
    Ok(std::fs::write(dir.join("hosts"), format!("127.0.0.1 localhost\n{hosts}"))?)
}

fn is_settled(status: &Status, wanted: &BTreeSet<u32>) -> bool {
    let here = |n: &&ha_node::api::NodeStatus| n.standing != Standing::Away;
    let members: Vec<_> = status.cluster.nodes.iter().filter(here).collect();
    status.cluster.quorum.quorate
        && status.fencing.victims.is_empty()
        && members.iter().map(|n| n.id.0).collect::<BTreeSet<_>>() == *wanted
        && members.iter().all(|n| n.usable && n.standing == Standing::Member)
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        // At once, so that no survivor does anything about the others; each node then takes away what it left.
        for member in &mut self.members {
            if member.node.runs()
                && let Err(error) = member.node.kill()
            {
                eprintln!("cannot end {}: {error:#}", member.name());
            }
        }
    }
}

/// The cluster's key.
pub const KEY: [u8; 32] = *b"thirty-two bytes for these tests";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_is_one() {
        let conf = ha_conf::parse(&Plan::nodes(5).configuration()).unwrap();
        assert_eq!((conf.nodes.len(), conf.cluster_id()), (5, 56756));
    }
}
