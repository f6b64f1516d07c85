//! Plinth's director: a `plinthd` that is configured with the commands that an administrator would use.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::node::{DaemonEnv, Node};
use interop::target::tail;
use lvs_core::model::{PathView, sync};
use serde::de::DeserializeOwned;
use testkit::wait::until;

use super::directors::{DataPath, DirectorSetup, DirectorVariant, ForwardingMethod};
use super::net::{BenchNetwork, Host, SERVICE, VethEnd, servers};
use crate::cpu;
use crate::server::{CLIENT_CORE, SERVER_CORE};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for connection sync messages. This is longer than a director may delay such a message.
const SYNC_SETTLE_TIME: Duration = Duration::from_millis(50);
/// The maximum number of warm-up runs. Packets that still reach the daemon afterwards are reported in the tables.
const WARM_UPS_MAX: usize = 8;

/// The director, and optionally a backup director that receives its connection sync.
pub struct PlinthDirector {
    path: DataPath,
    node: Node,
    peer: Option<Node>,
}

impl PlinthDirector {
    pub fn start(
        variant: DirectorVariant,
        net: &BenchNetwork,
        setup: &DirectorSetup<'_>,
        dir: &Path,
        capacity: Option<u32>,
    ) -> Result<PlinthDirector> {
        let start = |host: Host, core: usize| {
            let wrapper = ["taskset", "-c", &core.to_string()].map(str::to_owned).to_vec();
            let env = DaemonEnv { namespace: Some(net.namespace(host)), wrapper };
            let node = Node::start_in(setup.programs, &dir.join(format!("{host:?}")), env)?;
            let path = node.plinth(&["balancer", "path", &format!("--{}", variant.path.name())])?;

            path.args(["--schedule", setup.schedule])
                .args(capacity.iter().flat_map(|capacity| ["--connections".to_owned(), capacity.to_string()]))
                .success()?;
            node.command("ipvsadm").arg("-R").input(&rules(variant.method, setup.scheduler)).success()?;

            anyhow::Ok(node)
        };

        let node = start(Host::Director, SERVER_CORE)?;
        let peer = variant.sync.then(|| start(Host::Peer, CLIENT_CORE)).transpose()?;
        if let Some(peer) = &peer {
            for (node, role, port) in
                [(&node, "master", VethEnd::SyncDirector), (peer, "backup", VethEnd::SyncPeer)]
            {
                let args = ["--start-daemon", role, "--mcast-interface", &net.name(port)];
                node.command("ipvsadm").args(args).success()?;
            }
            until(WAIT_TIMEOUT, "the directors have established connection sync", || {
                Ok(status::<sync::SyncView>(&node, "/sync")?
                    .peers
                    .iter()
                    .any(|peer| peer.receives_from_us)
                    .then_some(()))
            })?;
        }

        Ok(PlinthDirector { path: variant.path, node, peer })
    }

    pub fn pid(&self) -> Result<u32> {
        self.node.pid()
    }

    pub fn log(&self) -> String {
        tail(self.node.log(), 20)
    }

    /// Waits until the backup director has at least `connections` connections and sync traffic has stopped. Syncing is part of a
    /// connection's cost.
    pub fn wait_for_sync(&self, connections: u64) -> Result<()> {
        let Some(peer) = &self.peer else { return Ok(()) };
        let mut before = None;
        until(
            WAIT_TIMEOUT,
            &format!("the backup director has {connections} connections, and sync traffic has stopped"),
            || {
                std::thread::sleep(SYNC_SETTLE_TIME);
                let received = Some(status::<sync::SyncView>(peer, "/sync")?.received);
                let is_quiet = std::mem::replace(&mut before, received) == received;
                Ok((is_quiet && status::<PathView>(peer, "/path")?.entries >= connections).then_some(()))
            },
        )
    }

    /// Returns the number of packets that reached the daemon.
    pub fn daemon_packets(&self) -> Result<u64> {
        status(&self.node, "/path/daemon/received")
    }

    /// Repeats `work` until the BPF program handles all of its packets. The daemon needs a moment to pass new neighbours to the
    /// program.
    pub fn warm_up(&self, mut work: impl FnMut() -> Result<()>) -> Result<()> {
        for _ in (0..WARM_UPS_MAX).filter(|_| self.path != DataPath::Packet) {
            let before = self.daemon_packets()?;
            work()?;

            if self.daemon_packets()? == before {
                break;
            }

            std::thread::sleep(2 * SYNC_SETTLE_TIME);
        }
        Ok(())
    }

    /// Checks that the table has at least `connections` entries and that the requested data path is in use.
    pub fn check(&self, net: &BenchNetwork, connections: u64) -> Result<()> {
        let path: PathView = status(&self.node, "/path")?;
        ensure!(path.dropped_full == 0, "the connection table was full");
        ensure!(
            path.entries >= connections,
            "the connection table has {} entries, expected at least {connections}",
            path.entries
        );

        let front = net.name(VethEnd::Front);
        let actual_path =
            path.interfaces.iter().find(|(name, ..)| *name == front).map_or("packet", |(_, hook, _)| hook);
        ensure!(
            actual_path == self.path.name(),
            "packets use the unexpected data path {actual_path}: {path:?}"
        );

        Ok(())
    }

    /// Returns the daemon's resident memory plus the size of its BPF maps as accounted by the kernel, in bytes.
    pub fn memory(&self) -> Result<u64> {
        let maps = self.fdinfo_map("map_id:", "memlock:")?;
        Ok(cpu::resident_bytes(self.pid()?)? + maps.values().sum::<u64>())
    }

    /// Maps the fdinfo field `key` to the field `value`, for each of the daemon's descriptors that has both.
    fn fdinfo_map(&self, key: &str, value: &str) -> Result<BTreeMap<u64, u64>> {
        let pair = |text: String| {
            let number = |name| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
            number(key).zip(number(value))
        };

        let files = std::fs::read_dir(format!("/proc/{}/fdinfo", self.pid()?))?;
        Ok(files.filter_map(|file| pair(std::fs::read_to_string(file.ok()?.path()).ok()?)).collect())
    }
}

fn rules(method: ForwardingMethod, scheduler: &str) -> String {
    let method = match method {
        ForwardingMethod::Nat => "-m",
        ForwardingMethod::Dr => "-g",
        ForwardingMethod::Tun => "-i",
        ForwardingMethod::FullNat => "--fullnat",
    };

    let mut rules = String::new();
    for protocol in ["-t", "-u"] {
        let _ = writeln!(rules, "-A {protocol} {SERVICE} -s {scheduler}");
        for server in servers() {
            let _ = writeln!(rules, "-a {protocol} {SERVICE} -r {server}:{} {method} -w 1", SERVICE.port());
        }
    }

    rules
}

/// Returns the part of `plinth lvs status` at the JSON pointer `part`.
fn status<T: DeserializeOwned>(node: &Node, part: &str) -> Result<T> {
    // Ignore the exit code, which is non-zero while there are warnings.
    let output = node.plinth(&["balancer", "status", "--json"])?.output()?;
    let status: serde_json::Value = serde_json::from_str(&output.stdout).with_context(|| output.text())?;
    Ok(T::deserialize(status.pointer(part).with_context(|| format!("no {part} in {status}"))?)?)
}
