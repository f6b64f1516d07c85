//! A highly available target: two nodes and a third host as set up by `plinth ha init`, and a host with Plinth's initiator.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::Root;
use runtime::control;
use serde_json::{Value, json};
use testkit::command::Output;
use testkit::netns::ip;
use testkit::wait::until;

use crate::node::Node;
use crate::star_network::{Host, StarNetwork};
use crate::target::{Programs, our_binary, tail};

/// The third host, which decides which node survives.
pub const WITNESS_HOST: Host = Host(3);
/// The host with the initiator.
pub const INITIATOR: Host = Host(4);
/// The addresses that the service may have.
pub const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 79, 0, 50), Ipv4Addr::new(10, 79, 0, 51)];
/// The name of the service's target.
pub const IQN: &str = "iqn.2026-01.dev.plinth:san.10.79.0.50";
/// The timeout for every expected event.
pub const EVENT_TIMEOUT: Duration = Duration::from_secs(90);

/// The whole setup. Its daemons are stopped on drop.
pub struct HaPair<'a> {
    /// The daemon of [`INITIATOR`]. It is dropped first, while its target is still running.
    pub initiator: Node,
    /// The daemons of hosts 1 and 2.
    nodes: [Node; 2],
    /// The daemon of [`WITNESS_HOST`].
    pub third: Node,
    star: &'a StarNetwork,
    dir: PathBuf,
    disks: [PathBuf; 2],
}

impl<'a> HaPair<'a> {
    /// Starts four unconfigured daemons with their files in `dir`. `disks` are the two nodes' disks.
    pub fn start(
        star: &'a StarNetwork,
        programs: &Programs,
        dir: &Path,
        disks: [PathBuf; 2],
    ) -> Result<Self> {
        star.drop_traffic(&[])?;
        let start = |host: Host| {
            star.cable(host, true)?;
            Node::start(programs, &dir.join(host.0.to_string()), Some(&star.namespace(host)))
        };

        let nodes = [start(Host(1))?, start(Host(2))?];
        let third = start(WITNESS_HOST)?;
        let initiator = start(INITIATOR)?;

        // A replacement for ssh that takes `HOST plinth ...`. The last number of the address selects the host.
        let namespaces = [Host(1), Host(2), WITNESS_HOST, INITIATOR]
            .map(|host| format!("{}) net={};;", host.0, star.namespace(host)));
        let script = format!(
            "#!/bin/sh\nid=${{1##*.}}\nshift 2\ncase $id in {} esac\nPLINTH_ROOT={}/$id/root exec nsenter --net=/run/netns/$net {} \"$@\"\n",
            namespaces.join(" "),
            dir.display(),
            our_binary()?.display()
        );

        std::fs::write(dir.join("ssh"), script)?;
        std::fs::set_permissions(dir.join("ssh"), std::fs::Permissions::from_mode(0o755))?;
        Ok(HaPair { initiator, nodes, third, star, dir: dir.to_owned(), disks })
    }

    /// Returns node 1 or 2.
    pub fn node(&self, id: u8) -> &Node {
        &self.nodes[usize::from(id) - 1]
    }

    /// Returns node 1 or 2, mutably.
    pub fn node_mut(&mut self, id: u8) -> &mut Node {
        &mut self.nodes[usize::from(id) - 1]
    }

    /// Runs `plinth ha init` on node `id` with the first address and the options `more`. Unless those name an initiator, it admits all. The command may fail.
    pub fn init(&self, id: u8, more: &str) -> Result<Output> {
        let disk = |id: u8| self.disks[usize::from(id) - 1].display();
        let rule = if more.contains("--initiator") { "" } else { "--initiator ALL" };
        let line = format!(
            "ha init --peer {} --disk {} --peer-disk {} --address {} --ssh {} {rule} {more}",
            Host(3 - id).address(),
            disk(id),
            disk(3 - id),
            ADDRESSES[0],
            self.dir.join("ssh").display()
        );

        self.node(id).plinth(&line.split_whitespace().collect::<Vec<_>>())?.limit(EVENT_TIMEOUT * 2).output()
    }

    /// Like `init`, but the command must succeed. Returns its output.
    pub fn init_ok(&self, id: u8, more: &str) -> Result<String> {
        let result = self.init(id, more)?;
        ensure!(result.ok(), "plinth ha init: {:?}\n{}\n{}", result.code, result.text(), self.logs());
        Ok(result.stdout)
    }

    /// Returns the tail of both nodes' logs.
    pub fn logs(&self) -> String {
        [1, 2].map(|id| format!("the log of node {id}:\n{}", tail(self.node(id).log(), 40))).join("\n")
    }

    /// Logs the initiator in to all discovered portals. Returns their number and the block device.
    pub fn log_in(&self) -> Result<(usize, PathBuf)> {
        let found =
            self.initiator.iscsiadm_ok(&["-m", "discovery", "-t", "st", "-p", &ADDRESSES[0].to_string()])?;
        self.initiator.iscsiadm_ok(&["-m", "node", "-T", IQN, "--login"])?;

        let disks = self.initiator.attached()?;
        let first = disks.first().context("the target has no disk")?;
        ensure!(disks.iter().all(|disk| disk.device == first.device), "expected a single disk: {disks:?}");
        Ok((found.lines().count(), first.device.clone()))
    }

    /// Sends a control request to the daemon of node `id`.
    pub fn request(&self, id: u8, op: &str, body: &Value) -> Result<Value, control::CallError> {
        control::ControlClient::connect(&Root::new(self.node(id).root()))?.call(op, body, EVENT_TIMEOUT)
    }

    /// Returns the node that runs the service according to node `id`, if the cluster has settled with `online` nodes.
    fn owner_according_to(&self, id: u8, online: usize) -> Option<u8> {
        let status = self.request(id, "services.status", &json!({})).ok()?;
        let nodes = status["nodes"].as_array()?.iter().filter(|node| node["state"] == "online");
        let service = status["services"].as_array()?.iter().find(|service| service["name"] == "san")?;
        let is_settled =
            status["settled"] == true && nodes.count() == online && service["state"] == "started";

        service["owners"][0].as_str()?.rsplit('.').next()?.parse().ok().filter(|_| is_settled)
    }

    /// Waits until node `id` is the only node online and runs the service.
    pub fn wait_for_takeover(&self, id: u8) -> Result<()> {
        let takeover = until(EVENT_TIMEOUT, "the other node runs the service", || {
            Ok(self.owner_according_to(id, 1).filter(|owner| *owner == id))
        });
        takeover.map(drop).with_context(|| self.logs())
    }

    /// Waits until both nodes are in sync and able to run the service. Returns the node that runs it.
    pub fn wait_until_healthy(&self) -> Result<u8> {
        let meets_min_score = |id: u8| {
            let score =
                self.request(id, "services.score", &json!({ "resource": "san-disk", "score": null })).ok();
            let replicas = self.request(id, "replicator.view", &json!(null)).ok();
            let volume = replicas.as_ref().map(|all| &all[0]["volumes"][0]);

            score.is_some_and(|fitness| fitness["score"] == 10_000)
                && volume
                    .is_some_and(|v| v["state"]["disk"] == v["state"]["peer_disk"] && v["progress"].is_null())
        };

        let owner = until(EVENT_TIMEOUT, "both nodes are healthy", || {
            Ok(self.owner_according_to(1, 2).filter(|owner| {
                self.owner_according_to(2, 2) == Some(*owner) && meets_min_score(1) && meets_min_score(2)
            }))
        });

        owner
            .with_context(|| format!("{:?}\n{}", self.request(1, "services.status", &json!({})), self.logs()))
    }

    /// Moves the service and its disk's primary role to node `id`.
    pub fn move_to(&self, id: u8) -> Result<()> {
        let request =
            json!({ "move": { "service": "san-disk-clone", "node": Host(id).address().to_string() } });
        self.request(id, "services.wish", &request).with_context(|| self.logs())?;
        ensure!(self.wait_until_healthy()? == id, "the service has not moved to node {id}\n{}", self.logs());

        Ok(())
    }

    /// Simulates a power loss: node `id` sends nothing more, not even a TCP reset.
    pub fn power_off(&mut self, id: u8) -> Result<()> {
        self.star.cable(Host(id), false)?;
        self.node_mut(id).kill()
    }

    /// Restarts node `id` as after a boot.
    pub fn power_on(&mut self, id: u8) -> Result<()> {
        let namespace = self.star.namespace(Host(id));
        for address in ADDRESSES {
            ip(&["-n", &namespace, "addr", "flush", "to", &format!("{address}/32")])?;
        }

        std::fs::remove_dir_all(self.node(id).root().join("run"))?;
        self.star.cable(Host(id), true)?;
        self.node_mut(id).launch()
    }
}
