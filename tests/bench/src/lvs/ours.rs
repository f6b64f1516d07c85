//! Plinth's director: a `plinthd` that is configured with the commands that an administrator would use.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::node::{Node, Place};
use interop::target::tail;
use lvs_model::{PathView, sync};
use serde::de::DeserializeOwned;
use testkit::wait::until;

use super::net::{Host, Net, Port, SERVICE, servers};
use super::subjects::{DataPath, Kit, Variant, Way};
use crate::cpu;
use crate::server::{CLIENT_CORE, SERVER_CORE};

const PATIENCE: Duration = Duration::from_secs(30);
/// Longer than a director delays connection sync messages.
const QUIET: Duration = Duration::from_millis(50);
/// The maximum number of warm-up runs. Packets that still reach the daemon afterwards are reported in the tables.
const WARMINGS_MAX: usize = 8;

/// The director, and optionally a backup director that receives its connection sync.
pub struct Ours {
    path: DataPath,
    node: Node,
    peer: Option<Node>,
}

impl Ours {
    pub fn start(variant: Variant, net: &Net, kit: &Kit<'_>, dir: &Path, room: Option<u32>) -> Result<Ours> {
        let start = |host: Host, core: usize| {
            let around = ["taskset", "-c", &core.to_string()].map(str::to_owned).to_vec();
            let place = Place { namespace: Some(net.namespace(host)), around };
            let node = Node::start_in(kit.programs, &dir.join(format!("{host:?}")), place)?;
            let path = node.plinth(&["balancer", "path", &format!("--{}", variant.path.name())])?;
            path.args(["--schedule", kit.schedule])
                .args(room.iter().flat_map(|room| ["--connections".to_owned(), room.to_string()]))
                .success()?;
            node.command("ipvsadm").arg("-R").input(&rules(variant.way, kit.scheduler)).success()?;
            anyhow::Ok(node)
        };
        let node = start(Host::Director, SERVER_CORE)?;
        let peer = variant.sync.then(|| start(Host::Peer, CLIENT_CORE)).transpose()?;
        if let Some(peer) = &peer {
            for (node, role, port) in
                [(&node, "master", Port::SyncDirector), (peer, "backup", Port::SyncPeer)]
            {
                let words = ["--start-daemon", role, "--mcast-interface", &net.name(port)];
                node.command("ipvsadm").args(words).success()?;
            }
            until(PATIENCE, "the directors hear each other", || {
                Ok(status::<sync::View>(&node, "/sync")?.peers.iter().any(|peer| peer.hears_us).then_some(()))
            })?;
        }
        Ok(Ours { path: variant.path, node, peer })
    }

    pub fn pid(&self) -> Result<u32> {
        self.node.pid()
    }

    pub fn log(&self) -> String {
        tail(self.node.log(), 20)
    }

    /// Waits until the backup director has at least `connections` connections and sync traffic has stopped. Syncing is part of a
    /// connection's cost.
    pub fn settle(&self, connections: u64) -> Result<()> {
        let Some(peer) = &self.peer else { return Ok(()) };
        let mut before = None;
        until(
            PATIENCE,
            &format!("the other director has {connections} connections, and hears no more"),
            || {
                std::thread::sleep(QUIET);
                let received = Some(status::<sync::View>(peer, "/sync")?.received);
                let is_quiet = std::mem::replace(&mut before, received) == received;
                Ok((is_quiet && status::<PathView>(peer, "/path")?.entries >= connections).then_some(()))
            },
        )
    }

    /// Returns the number of packets that reached the daemon.
    pub fn trapped(&self) -> Result<u64> {
        status(&self.node, "/path/daemon/received")
    }

    /// Repeats `work` until the BPF program handles it without the daemon, which needs a moment to pass new neighbours to the
    /// program.
    pub fn warm(&self, mut work: impl FnMut() -> Result<()>) -> Result<()> {
        for _ in (0..WARMINGS_MAX).filter(|_| self.path != DataPath::Packet) {
            let before = self.trapped()?;
            work()?;
            if self.trapped()? == before {
                break;
            }
            std::thread::sleep(2 * QUIET);
        }
        Ok(())
    }

    /// Checks that the table has at least `connections` entries and that the requested data path is in use.
    pub fn check(&self, net: &Net, connections: u64) -> Result<()> {
        let path: PathView = status(&self.node, "/path")?;
        ensure!(path.dropped_full == 0, "the table was full");
        ensure!(path.entries >= connections, "the table has {} connections of {connections}", path.entries);
        let front = net.name(Port::Front);
        let taken =
            path.interfaces.iter().find(|(name, ..)| *name == front).map_or("packet", |(_, hook, _)| hook);
        ensure!(taken == self.path.name(), "packets take the path {taken}: {path:?}");
        Ok(())
    }

    /// Returns the daemon's resident memory plus the size of its BPF maps as accounted by the kernel, in bytes.
    pub fn memory(&self) -> Result<u64> {
        let maps = self.descriptors("map_id:", "memlock:")?;
        Ok(cpu::resident(self.pid()?)? + maps.values().sum::<u64>())
    }

    /// Maps the fdinfo field `key` to the field `value`, for each of the daemon's descriptors that has both.
    fn descriptors(&self, key: &str, value: &str) -> Result<BTreeMap<u64, u64>> {
        let pair = |text: String| {
            let number = |name| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
            number(key).zip(number(value))
        };
        let files = std::fs::read_dir(format!("/proc/{}/fdinfo", self.pid()?))?;
        Ok(files.filter_map(|file| pair(std::fs::read_to_string(file.ok()?.path()).ok()?)).collect())
    }
}

fn rules(way: Way, scheduler: &str) -> String {
    let way = match way {
        Way::Nat => "-m",
        Way::Dr => "-g",
        Way::Tun => "-i",
        Way::FullNat => "--fullnat",
    };
    let mut rules = String::new();
    for protocol in ["-t", "-u"] {
        let _ = writeln!(rules, "-A {protocol} {SERVICE} -s {scheduler}");
        for server in servers() {
            let _ = writeln!(rules, "-a {protocol} {SERVICE} -r {server}:{} {way} -w 1", SERVICE.port());
        }
    }
    rules
}

/// Returns the part of `plinth lvs status` at the JSON pointer `part`.
fn status<T: DeserializeOwned>(node: &Node, part: &str) -> Result<T> {
    // Ignore the exit code, which is non-zero while there are warnings.
    let said = node.plinth(&["balancer", "status", "--json"])?.output()?;
    let status: serde_json::Value = serde_json::from_str(&said.stdout).with_context(|| said.text())?;
    Ok(T::deserialize(status.pointer(part).with_context(|| format!("no {part} in {status}"))?)?)
}
