//! Test fixture: Plinth's daemon on the host and a stock kernel in a guest. Each resource has a disk on both nodes and a link
//! that can be cut.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base::lock;
use replicator_formats::ondisk::{MetadataLocation, Superblock};
use testkit::wait::until;

use crate::kernel::guest::GuestConfig;
use crate::kernel::image::Image;
use crate::kernel::relay::Relay;
use crate::kernel::shell::GuestShell;
use crate::node::Node;
use crate::target::{Programs, free_port, sparse_file};

/// The timeout for both nodes to agree on a state or to have the same data.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum lifetime of a guest.
const GUEST_LIFETIME: Duration = Duration::from_secs(600);
/// The first port on which the guest listens.
const GUEST_PORT: u16 = 7800;
const BLOCK: usize = 4096;
/// Short intervals, so that a restored link is noticed quickly. The ping timeout is longer because the guest is slow.
const NET_OPTIONS: &str = "connect-int 1; ping-int 3; ping-timeout 30; verify-alg md5;";
/// How long the guest's state is cached. Several scenarios poll concurrently, and each query is expensive for the guest.
const STATE_CACHE_TTL: Duration = Duration::from_millis(500);
/// Without these options, DRBD starts a resync slowly.
const DISK_OPTIONS: &str = "c-plan-ahead 0; resync-rate 200M; c-min-rate 0;";

/// A resource of one volume.
#[derive(Clone, Copy, Debug)]
pub struct ResourceSpec {
    /// The resource's name.
    pub name: &'static str,
    /// Options for the `net` section.
    pub net: &'static str,
    /// The size of each disk, including metadata.
    pub bytes: u64,
}

/// Both nodes and the links between them.
pub struct DrbdFixture {
    pub node: RwLock<Node>,
    shell: Mutex<Option<GuestShell>>,
    /// The guest's cached /proc/drbd. Every command invalidates it.
    cached_states: Mutex<Option<(Instant, String)>>,
    image: Image,
    logs: PathBuf,
    dir: PathBuf,
    specs: &'static [ResourceSpec],
    /// For each resource, the relay from the guest to the host and the relay to the guest.
    links: Vec<Mutex<[Relay; 2]>>,
    /// The host ports that are forwarded to the guest, each with its guest port.
    forwards: Vec<(u16, u16)>,
}

/// A volume's state as reported by one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeState {
    pub connection: String,
    /// The node's own role and the peer's.
    pub roles: [String; 2],
    pub disks: [String; 2],
    /// Out-of-sync data, in KiB.
    pub out_of_sync: u64,
    /// Received data, in KiB.
    pub received: u64,
}

/// Returns a node's drbd.conf. The addresses differ between the nodes, because each reaches the other through a relay.
fn configuration(specs: &[ResourceSpec], dir: &Path, me: &str, ports: &[[String; 2]]) -> String {
    let resource = |(minor, spec): (usize, &ResourceSpec)| {
        let dir = dir.display();
        let letter = char::from(b'a' + minor as u8);
        let [local, remote] = &ports[minor];
        let ResourceSpec { name, net, .. } = spec;

        format!(
            "resource {name} {{ device minor {minor}; meta-disk internal; net {{ {NET_OPTIONS} {net} }} disk {{ {DISK_OPTIONS} }} \
             on {me} {{ disk {dir}/ours{minor}.img; address {local}; }} on peer {{ disk /dev/vd{letter}; address {remote}; }} }}\n"
        )
    };

    let all: String = specs.iter().enumerate().map(resource).collect();
    format!("global {{ usage-count no; }}\n{all}")
}

impl DrbdFixture {
    /// Starts both nodes, creates new metadata on their disks and brings up all resources.
    pub fn start(
        programs: &Programs,
        image: Image,
        dir: &Path,
        logs: &Path,
        specs: &'static [ResourceSpec],
    ) -> Result<DrbdFixture> {
        let mut links = Vec::new();
        let mut forwards = Vec::new();
        let mut ports = Vec::new();

        for (minor, spec) in specs.iter().enumerate() {
            for side in ["ours", "peer"] {
                sparse_file(&dir.join(format!("{side}{minor}.img")), spec.bytes)?;
            }

            let local = free_port();
            let guest = free_port();
            let pair = [Relay::start(local)?, Relay::start(guest)?];
            let inside = GUEST_PORT + minor as u16;

            forwards.push((guest.port(), inside));
            ports.push((
                [format!("{local}"), format!("127.0.0.1:{}", pair[1].port())],
                [format!("10.0.2.2:{}", pair[0].port()), format!("10.0.2.15:{inside}")],
            ));

            links.push(Mutex::new(pair));
        }

        let (ours, theirs): (Vec<_>, Vec<_>) = ports.into_iter().unzip();

        // Handlers that the daemon runs identify this node by its host name.
        let me = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
        let etc = dir.join("root/etc");
        std::fs::create_dir_all(&etc)?;
        std::fs::write(etc.join("drbd.conf"), configuration(specs, dir, me.trim(), &ours))?;
        std::fs::write(dir.join("peer.conf"), configuration(specs, dir, me.trim(), &theirs))?;

        let node = Node::start(programs, dir, None)?;
        let logs = logs.to_owned();
        let dir = dir.to_owned();

        let fixture = DrbdFixture {
            node: RwLock::new(node),
            shell: Mutex::new(None),
            cached_states: Mutex::new(None),
            image,
            logs,
            dir,
            specs,
            links,
            forwards,
        };

        fixture.boot()?;
        fixture.plinth_drbdadm("-- --force create-md all")?;
        fixture.peer("drbdadm -- --force create-md all")?;
        fixture.plinth_drbdadm("up all")?;
        fixture.peer("drbdadm up all")?;
        Ok(fixture)
    }

    /// Cuts the guest's power and boots it again. Its disks keep their contents.
    pub fn cut_power(&self) -> Result<()> {
        lock(&self.shell).take();
        self.boot()?;
        self.peer("drbdadm up all").map(drop)
    }

    fn boot(&self) -> Result<()> {
        let disks = (0..self.specs.len()).map(|minor| self.dir.join(format!("peer{minor}.img")));
        let guest_config = GuestConfig {
            forwards: self.forwards.clone(),
            persistent_disks: disks.collect(),
            ..GuestConfig::new(GUEST_LIFETIME)
        };

        let values = [("configuration", std::fs::read_to_string(self.dir.join("peer.conf"))?)];
        let script = include_str!("../../guest/drbd.sh");
        *lock(&self.shell) = Some(GuestShell::boot(&self.image, &self.logs, &values, script, &guest_config)?);
        Ok(())
    }

    /// Returns the guest's /proc/drbd.
    fn peer_states(&self) -> Result<String> {
        let mut cached = lock(&self.cached_states);
        if let Some((_, text)) = cached.as_ref().filter(|(at, _)| at.elapsed() < STATE_CACHE_TTL) {
            return Ok(text.clone());
        }

        let text = lock(&self.shell).as_mut().context("the guest is off")?.run("states")?;
        *cached = Some((Instant::now(), text.clone()));
        Ok(text)
    }

    /// Runs a shell command in the guest.
    pub fn peer(&self, line: &str) -> Result<String> {
        let result = lock(&self.shell).as_mut().context("the guest is off")?.run(line);
        lock(&self.cached_states).take();
        result
    }

    fn with_node<T>(&self, call: impl FnOnce(&Node) -> T) -> T {
        call(&self.node.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Runs Plinth's drbdadm, which must succeed, and returns its output.
    pub fn plinth_drbdadm(&self, line: &str) -> Result<String> {
        let run = self.with_node(|n| n.command("drbdadm").args(line.split(' ')));
        let result = run.output()?;
        lock(&self.cached_states).take();
        ensure!(result.ok(), "drbdadm {line}: exit code {:?}: {}", result.code, result.text());

        Ok(result.stdout)
    }

    /// Kills Plinth's daemon with SIGKILL and restarts it.
    pub fn kill(&self) -> Result<()> {
        let mut node = self.node.write().unwrap_or_else(PoisonError::into_inner);
        node.kill()?;
        node.launch()
    }

    /// Stops both nodes and saves the daemon's log.
    pub fn finish(self, logs: &Path) -> Result<()> {
        // Copy the kernel log to the console log, to help diagnose failures.
        let _ = self.peer("dmesg");
        lock(&self.shell).take();

        let mut node = self.node.into_inner().unwrap_or_else(PoisonError::into_inner);
        std::fs::copy(node.log(), logs.join("plinthd.log"))?;
        node.stop()
    }

    /// Crashes both nodes and restarts each with the other's disks.
    pub fn exchange_disks(&self) -> Result<()> {
        let mut node = self.node.write().unwrap_or_else(PoisonError::into_inner);
        node.kill()?;
        lock(&self.shell).take();

        for minor in 0..self.specs.len() {
            let [ours, peer, third] =
                ["ours", "peer", "third"].map(|side| self.dir.join(format!("{side}{minor}.img")));
            std::fs::rename(&ours, &third)?;
            std::fs::rename(&peer, &ours)?;
            std::fs::rename(&third, &peer)?;
        }

        node.launch()?;
        drop(node);
        self.boot()?;

        self.peer("drbdadm up all").map(drop)
    }

    /// Looks up a resource by name.
    pub fn resource(&self, name: &str) -> Result<ResourcePair<'_>> {
        let minor = self.specs.iter().position(|spec| spec.name == name);
        let minor = minor.with_context(|| format!("no resource {name}"))?;
        Ok(ResourcePair { fixture: self, minor, name: self.specs[minor].name })
    }
}

/// One resource on both nodes.
#[derive(Clone, Copy)]
pub struct ResourcePair<'a> {
    pub fixture: &'a DrbdFixture,
    minor: usize,
    pub name: &'static str,
}

impl ResourcePair<'_> {
    /// Runs `drbdadm ARGS RESOURCE` on the Plinth node.
    pub fn plinth_drbdadm(&self, args: &str) -> Result<String> {
        self.fixture.plinth_drbdadm(&format!("{args} {}", self.name))
    }

    /// Runs `drbdadm ARGS RESOURCE` in the guest.
    pub fn peer(&self, args: &str) -> Result<String> {
        self.fixture.peer(&format!("drbdadm {args} {}", self.name))
    }

    /// The device in the guest.
    pub fn device(&self) -> String {
        format!("/dev/drbd{}", self.minor)
    }

    /// Attaches Plinth's device as a block device of this host.
    pub fn attach(&self) -> Result<PathBuf> {
        let result = self.fixture.with_node(|n| n.plinth(&["attach", &self.device()]))?.success()?;
        let device = result.stdout.split_whitespace().find(|word| word.starts_with("/dev/loop"));
        Ok(device.with_context(|| format!("no loop device in {:?}", result.stdout))?.into())
    }

    pub fn detach(&self) -> Result<()> {
        self.fixture.with_node(|n| n.plinth(&["detach", &self.device()]))?.success().map(drop)
    }

    /// Cuts or restores the link.
    pub fn set_link(&self, up: bool) -> Result<()> {
        for relay in lock(&self.fixture.links[self.minor]).iter_mut() {
            if up { relay.restore()? } else { relay.cut() }
        }

        lock(&self.fixture.cached_states).take();
        Ok(())
    }

    /// Returns the state reported by Plinth and by the kernel.
    pub fn states(&self) -> Result<[VolumeState; 2]> {
        let ours = self.fixture.with_node(|n| n.root().join("run/plinth/proc/drbd"));

        // The file does not exist while the daemon is starting.
        let ours = std::fs::read_to_string(ours).unwrap_or_default();
        let theirs = self.fixture.peer_states()?;
        let found =
            |text: &str| parse(text, self.minor).with_context(|| format!("no such device in:\n{text}"));

        Ok([found(&ours)?, found(&theirs)?])
    }

    /// Waits until both nodes are up to date with `roles` (Plinth's first), then checks that their disks are identical.
    pub fn wait_until_identical(&self, roles: [&str; 2]) -> Result<()> {
        self.wait_until_connected(roles, ["UpToDate"; 2])?;
        if !["protocol A", "protocol B"].iter().any(|name| self.fixture.specs[self.minor].net.contains(name))
        {
            return self.compare();
        }

        // These protocols complete a write before the peer's disk has it. Waiting cannot hide a lost write, because nothing would copy
        // a lost write to the peer later.
        let converged = until(WAIT_TIMEOUT, "the peer's disk catches up", || Ok(self.compare().ok()));
        converged.or_else(|_| self.compare())
    }

    /// Waits until both nodes report that they are connected, with these roles and disk states (Plinth's first).
    pub fn wait_until_connected(&self, roles: [&str; 2], disks: [&str; 2]) -> Result<()> {
        let swapped = |pair: [&str; 2]| [pair[1].to_owned(), pair[0].to_owned()];
        let mut last = None;
        let what = format!("{}: both are connected, {roles:?}, {disks:?}", self.name);
        let found = until(WAIT_TIMEOUT, &what, || {
            std::thread::sleep(Duration::from_millis(200));
            let Ok([ours, theirs]) = self.states() else { return Ok(None) };
            let is_expected = [&ours, &theirs].iter().all(|s| s.connection == "Connected")
                && ours.roles == roles
                && ours.disks == disks
                && theirs.roles == swapped(roles)
                && theirs.disks == swapped(disks);

            last = Some([ours, theirs]);
            Ok(is_expected.then_some(()))
        });

        found.with_context(|| format!("{last:?}"))
    }

    /// Waits until both nodes have been in these connection states. It searches the logs, because polling could miss a brief
    /// state.
    pub fn wait_for_logged_states(&self, connections: [&str; 2]) -> Result<()> {
        let [own, peer] = connections;
        let volume = format!("block drbd{}: conn(", self.minor);
        let transition = format!("-> {own} )");
        until(WAIT_TIMEOUT, &format!("{}: {connections:?} in the logs", self.name), || {
            let log = std::fs::read_to_string(self.fixture.with_node(|node| node.log().to_owned()))
                .context("plinthd's log")?;
            if !log.lines().any(|line| line.contains(&volume) && line.contains(&transition)) {
                return Ok(None);
            }

            let count = self.fixture.peer(&format!("dmesg | grep -c '{volume}.*-> {peer} )' || true"))?;
            Ok((count.trim() != "0").then_some(()))
        })
    }

    /// Corrupts blocks of one disk without its node's knowledge.
    pub fn corrupt(&self, ours: bool, blocks: &[u64]) -> Result<()> {
        let side = if ours { "ours" } else { "peer" };
        let path = self.fixture.dir.join(format!("{side}{}.img", self.minor));
        let file = std::fs::File::options().write(true).open(path)?;
        blocks.iter().try_for_each(|block| file.write_all_at(b"spoilt", block * 4096 + 100))?;
        Ok(())
    }

    /// The data of one disk, without its metadata.
    fn data(&self, side: &str) -> Result<Vec<u8>> {
        let file = std::fs::File::open(self.fixture.dir.join(format!("{side}{}.img", self.minor)))?;
        let bytes = file.metadata()?.len();
        let mut block = vec![0; BLOCK];
        file.read_exact_at(&mut block, (bytes & !4095) - 4096)?;

        let (superblock, _) = Superblock::decode(&block, MetadataLocation::Internal, bytes)?;
        let mut data = vec![0; superblock.size_sectors as usize * 512];
        file.read_exact_at(&mut data, 0)?;
        Ok(data)
    }

    /// Returns the device's size in bytes.
    pub fn bytes(&self) -> Result<u64> {
        Ok(self.data("ours")?.len() as u64)
    }

    /// Checks that both disks contain the same data.
    pub fn compare(&self) -> Result<()> {
        let ours = self.data("ours")?;
        let theirs = self.data("peer")?;
        ensure!(
            ours.len() == theirs.len(),
            "{}: {} bytes on Plinth's disk, {} on the peer's",
            self.name,
            ours.len(),
            theirs.len()
        );

        let differing: Vec<usize> = std::iter::zip(ours.chunks(BLOCK), theirs.chunks(BLOCK))
            .enumerate()
            .filter_map(|(n, (a, b))| (a != b).then_some(n))
            .collect();

        let first = &differing[..differing.len().min(8)];
        ensure!(differing.is_empty(), "{}: {} blocks differ: {first:?} ...", self.name, differing.len());
        Ok(())
    }
}

/// Parses a device's two lines in /proc/drbd.
fn parse(text: &str, minor: usize) -> Option<VolumeState> {
    let start = format!("{minor}: ");
    let mut lines = text.lines().skip_while(|line| !line.trim_start().starts_with(&start));
    let words = format!("{} {}", lines.next()?, lines.next()?);
    let word = |key: &str| words.split_whitespace().find_map(|word| word.strip_prefix(key));

    let pair = |key: &str| {
        let (own, peer) = word(key)?.split_once('/')?;
        Some([own.to_owned(), peer.to_owned()])
    };

    Some(VolumeState {
        connection: word("cs:")?.to_owned(),
        roles: pair("ro:")?,
        disks: pair("ds:")?,
        out_of_sync: word("oos:")?.parse().ok()?,
        received: word("nr:")?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_drbd_output_is_parsed() {
        let text = "version: 8.4.11 (api:1/proto:86-101)\n\
            \x200: cs:WFConnection ro:Primary/Unknown ds:UpToDate/DUnknown C r-----\n    ns:0 nr:7 dw:0 dr:0 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:48\n\
            \x201: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----\n    ns:0 nr:0 dw:0 dr:0 al:8 bm:0 lo:0 pe:0 ua:0 ap:0 ep:1 wo:f oos:0\n";
        let state = parse(text, 0).expect("device 0");

        assert_eq!((state.connection.as_str(), state.received, state.out_of_sync), ("WFConnection", 7, 48));
        assert_eq!(parse(text, 1).expect("device 1").disks, ["UpToDate", "UpToDate"]);
        assert_eq!(parse(text, 2), None);
    }
}
