//! The target as an active/passive or active/active service, and the faults injected into its nodes.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use interop::pair::{ADDRESSES, IQN, PATIENCE, Pair, THIRD};
use interop::star::{Host, Star, between};
use serde_json::{Value, json};
use testkit::wait::until;

use super::World;
use crate::daemon::Stopped;

/// The TCP port of the replication link.
const REPLICATORS: u16 = 7789;
pub const LUN: u8 = 1;
/// The size of the file system, in the format that mkfs.ext4 accepts.
pub const FILE_SYSTEM: &str = "32m";

/// The role of the second node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The node stands by, and takes over the address on failover.
    Passive,
    /// The node serves at its own address.
    Active,
}

impl Mode {
    pub fn word(self) -> &'static str {
        if self == Mode::Active { "active" } else { "passive" }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Accident {
    Kill,
    PowerOff,
    /// Moves the service. With two active nodes, puts one into standby.
    Move,
    End,
    Pause,
    Cut,
    /// Cuts the replication link. Both nodes stay in the cluster.
    ReplicatorsCut,
    /// Both nodes lose power and restart.
    Blackout,
}

impl Accident {
    /// The faults that are neither a crash nor a move.
    pub const RARE: [Accident; 5] = [Self::End, Self::Pause, Self::Cut, Self::ReplicatorsCut, Self::Blackout];
}

/// Both nodes, with the service running.
pub struct Service<'w> {
    /// Declared first, so that a paused daemon resumes before the daemons are asked to stop.
    paused: Option<Stopped>,
    pub pair: Pair<'w>,
    pub mode: Mode,
    star: &'w Star,
}

impl<'w> Service<'w> {
    /// Sets up the service as described in docs/how-to/ha-target.md.
    pub fn make(world: &'w World, pair: Pair<'w>, mode: Mode) -> Result<Self> {
        pair.made(1, &format!("--witness {} --token {}", THIRD.address(), world.options.token))?;
        pair.well()?;
        let service = Service { paused: None, pair, mode, star: &world.star };
        if mode == Mode::Active {
            service.activate_both()?;
        }
        Ok(service)
    }

    fn activate_both(&self) -> Result<()> {
        self.pcs(1, "resource delete san")?;
        for node in [1, 2].map(|id| self.pair.node(id)) {
            let file = node.root().join("etc/drbd.d/san.res");
            std::fs::write(
                &file,
                std::fs::read_to_string(&file)?.replace("net {", "net { allow-two-primaries yes;"),
            )?;
            node.command("drbdadm").args(["adjust", "san"]).success().with_context(|| self.pair.logs())?;
        }
        let [one, two] = [1, 2].map(|id| Host(id).address());
        let copy = self.pair.node(1).root().join("new").display().to_string();
        self.pcs(1, &format!("cluster cib {copy}"))?;
        for line in [
            "resource meta san-disk-clone promoted-max=2",
            &format!(
                "resource create san-target ocf:plinth:iSCSITarget iqn={IQN} portals={one}~{two} --group san"
            ),
            &format!(
                "resource create san-lun1 ocf:plinth:iSCSILogicalUnit target_iqn={IQN} lun=1 path=/dev/drbd0 --group san"
            ),
            "resource clone san clone-max=2 interleave=true",
            "constraint colocation add san-clone with promoted san-disk-clone",
            "constraint order promote san-disk-clone then start san-clone",
        ] {
            self.pcs(1, &format!("-f {copy} {line}"))?;
        }
        self.pcs(1, &format!("cluster cib-push {copy} --config"))?;
        self.is_served_by(&[1, 2])
    }

    /// Runs `pcs` on node `id`. A `~` in `line` stands for a space within an argument.
    fn pcs(&self, id: u8, line: &str) -> Result<()> {
        let words = line.split(' ').map(|word| word.replace('~', " "));
        self.pair.node(id).command("pcs").args(words).success().map(drop).with_context(|| self.pair.logs())
    }

    fn status(&self, id: u8) -> Value {
        self.pair.ask(id, "services.status", &json!({})).unwrap_or_default()
    }

    /// Whether node `id` reports that the clone runs on `nodes` and that no action is in flight.
    fn says_served_by(&self, id: u8, nodes: &[u8]) -> bool {
        let (status, names) = (self.status(id), nodes.iter().map(|&id| Host(id).address().to_string()));
        let owners: Value = names.collect();
        let is_it = |s: &Value| s["name"] == "san-clone" && s["state"] == "started" && s["owners"] == owners;
        status["settled"] == true && status["services"].as_array().is_some_and(|all| all.iter().any(is_it))
    }

    /// Waits until each of `nodes` reports that exactly these nodes run the clone.
    fn is_served_by(&self, nodes: &[u8]) -> Result<()> {
        let all_say = || Ok(nodes.iter().all(|&id| self.says_served_by(id, nodes)).then_some(()));
        let served = until(PATIENCE, &format!("the nodes {nodes:?} serve"), all_say);
        served.with_context(|| format!("{}\n{}", self.status(nodes[0]), self.pair.logs()))
    }

    /// Returns the portals at which initiators reach the service while `nodes` are up.
    pub fn portals(&self, nodes: &[u8]) -> Vec<SocketAddr> {
        match self.mode {
            Mode::Passive => vec![(ADDRESSES[0], 3260).into()],
            Mode::Active => nodes.iter().map(|&id| (Host(id).address(), 3260).into()).collect(),
        }
    }

    pub fn name(&self, accident: Accident) -> &'static str {
        match (accident, self.mode) {
            (Accident::Kill, _) => "kill -9",
            (Accident::PowerOff, _) => "power off",
            (Accident::Move, Mode::Passive) => "move",
            (Accident::Move, Mode::Active) => "standby",
            (Accident::End, _) => "SIGTERM",
            (Accident::Pause, _) => "SIGSTOP",
            (Accident::Cut, _) => "the link is cut",
            (Accident::ReplicatorsCut, _) => "the replicators are cut off",
            (Accident::Blackout, _) => "power off of both",
        }
    }

    /// Returns the node that runs the service, or `either` if both do.
    pub fn victim(&self, either: u8) -> Result<u8> {
        if self.mode == Mode::Active { Ok(either) } else { self.pair.well() }
    }

    /// Injects a fault and returns the nodes that serve afterwards.
    pub fn strike(&mut self, accident: Accident, victim: u8) -> Result<Vec<u8>> {
        let other = 3 - victim;
        match (accident, self.mode) {
            (Accident::Kill, _) => self.pair.node_mut(victim).kill()?,
            (Accident::PowerOff, _) => self.pair.power_off(victim)?,
            (Accident::Move, Mode::Passive) => return self.pair.move_to(other).map(|()| vec![other]),
            (Accident::Blackout, _) => {
                [victim, other].into_iter().try_for_each(|id| self.pair.power_off(id))?;
                [victim, other].into_iter().try_for_each(|id| self.pair.power_on(id))?;
                return self.is_served_by(&[1, 2]).map(|()| vec![1, 2]);
            }
            (Accident::End, _) => self.pair.node_mut(victim).stop()?,
            (Accident::Pause, _) => self.paused = Some(Stopped::new(self.pair.node(victim).pid()?)?),
            (Accident::Cut, _) => self.star.lose(&between(&[Host(victim)], &[Host(other), THIRD]))?,
            (Accident::ReplicatorsCut, _) => {
                self.star.close(&[REPLICATORS])?;
                let either =
                    || Ok([vec![1], vec![2]].into_iter().find(|one| self.says_served_by(one[0], one)));
                return until(PATIENCE, "one node serves alone", either).with_context(|| self.pair.logs());
            }
            (Accident::Move, Mode::Active) => {
                self.pcs(other, &format!("node standby {}", Host(victim).address()))?;
            }
        }
        if self.mode == Mode::Active { self.is_served_by(&[other]) } else { self.pair.takes_over(other) }?;
        Ok(vec![other])
    }

    /// Undoes a fault and waits until both nodes are up to date.
    pub fn mend(&mut self, accident: Accident, victim: u8) -> Result<()> {
        match (accident, self.mode) {
            (Accident::Kill | Accident::End, _) => self.pair.node_mut(victim).launch()?,
            (Accident::Pause, _) => self.paused = None,
            (Accident::Cut, _) => self.star.lose(&[])?,
            (Accident::ReplicatorsCut, _) => self.star.close(&[])?,
            (Accident::PowerOff, _) => self.pair.power_on(victim)?,
            (Accident::Move, Mode::Passive) | (Accident::Blackout, _) => {}
            (Accident::Move, Mode::Active) => {
                self.pcs(3 - victim, &format!("node unstandby {}", Host(victim).address()))?;
            }
        }
        if self.mode == Mode::Active { self.is_served_by(&[1, 2]) } else { self.pair.well().map(drop) }
    }
}
