//! Machines around one switch: a network namespace each, with a cable of its own. The switch can lose what one of them sends to
//! another, which no end of the cable notices.

use std::fmt::Write;
use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use testkit::command::Run;
use testkit::netns::{inside, ip};

use crate::packages;

/// A machine, by the last number of its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub u8);

/// The machine with the target.
pub const STORAGE: Host = Host(100);
/// A machine that belongs to nobody.
pub const STRANGER: Host = Host(200);

impl Host {
    /// Its address.
    pub fn address(self) -> Ipv4Addr {
        Ipv4Addr::new(10, 79, 0, self.0)
    }

    /// Its port at the switch.
    fn port(self) -> String {
        format!("port{}", self.0)
    }
}

/// What the switch goes by: pairs of who sends and who is to get it.
const SWITCH: &str = "table bridge switch {
    set lost { type ipv4_addr . ipv4_addr; }
    set closed { type inet_service; }
    chain forward {
        type filter hook forward priority 0;
        ip saddr . ip daddr @lost drop;
        tcp dport @closed drop;
        tcp sport @closed drop;
    }
}";

/// All of it; gone when dropped.
pub struct Star {
    prefix: String,
    /// Namespaces that are there.
    made: Vec<String>,
}

impl Star {
    /// A switch with machines 1 to `members`, the storage and the stranger.
    pub fn make(members: u8) -> Result<Self> {
        packages::require(&[("iproute2", "ip"), ("nftables", "nft")])?;
        let mut star = Self { prefix: format!("plinth-{}", std::process::id()), made: Vec::new() };
        let switch = star.switch();
        star.add(&switch)?;
        ip(&["-n", &switch, "link", "add", "switch", "type", "bridge"])?;
        ip(&["-n", &switch, "link", "set", "switch", "up"])?;
        star.nft(SWITCH).context("the switch needs nftables of the kernel, with its bridge family")?;
        for host in (1..=members).map(Host).chain([STORAGE, STRANGER]) {
            star.add(&star.namespace(host))?;
            star.connect(host)?;
        }
        Ok(star)
    }

    fn connect(&self, host: Host) -> Result<()> {
        let (switch, name, port) = (self.switch(), self.namespace(host), host.port());
        let card = format!("02:00:0a:4f:00:{:02x}", host.0);
        let peer = ["peer", "name", "eth0", "address", &card, "netns", &name];
        ip(&[&["-n", &switch, "link", "add", &port, "type", "veth"], &peer[..]].concat())?;
        ip(&["-n", &switch, "link", "set", &port, "master", "switch", "up"])?;
        ip(&["-n", &name, "addr", "add", &format!("{}/24", host.address()), "dev", "eth0"])?;
        ip(&["-n", &name, "link", "set", "eth0", "up"])?;
        ip(&["-n", &name, "link", "set", "lo", "up"])
    }

    /// A machine's network is as after a boot: the same card and address, and nothing else of what it had.
    pub fn renew(&self, host: Host) -> Result<()> {
        ip(&["-n", &self.switch(), "link", "del", &host.port()])?;
        ip(&["netns", "del", &self.namespace(host)])?;
        ip(&["netns", "add", &self.namespace(host)])?;
        self.connect(host)
    }

    fn add(&mut self, name: &str) -> Result<()> {
        ip(&["netns", "add", name]).context("network namespaces need root")?;
        self.made.push(name.to_owned());
        Ok(())
    }

    fn switch(&self) -> String {
        format!("{}-switch", self.prefix)
    }

    /// The network namespace of a machine.
    pub fn namespace(&self, host: Host) -> String {
        format!("{}-{}", self.prefix, host.0)
    }

    fn nft(&self, rules: &str) -> Result<()> {
        Run::new("ip").args(["netns", "exec", &self.switch(), "nft", rules]).success().map(drop)
    }

    /// From now on exactly this is lost: what the first of a pair sends to the second. Changes at one moment for all.
    pub fn lose(&self, pairs: &[(Host, Host)]) -> Result<()> {
        let mut rules = String::from("flush set bridge switch lost");
        for (from, to) in pairs {
            let _ =
                write!(rules, "; add element bridge switch lost {{ {} . {} }}", from.address(), to.address());
        }
        self.nft(&rules)
    }

    /// From now on exactly these TCP ports are closed between all machines: what is sent to them or by them is lost.
    pub fn close(&self, ports: &[u16]) -> Result<()> {
        let mut rules = String::from("flush set bridge switch closed");
        for port in ports {
            let _ = write!(rules, "; add element bridge switch closed {{ {port} }}");
        }
        self.nft(&rules)
    }

    /// Pulls a machine's cable out of the switch, or puts it back.
    pub fn cable(&self, host: Host, plugged: bool) -> Result<()> {
        ip(&["-n", &self.switch(), "link", "set", &host.port(), if plugged { "up" } else { "down" }])
    }

    /// Gives the switch a port for a guest that is started [`Self::at_switch`]: a tap device of that name.
    pub fn tap(&self, name: &str) -> Result<()> {
        ip(&["-n", &self.switch(), "tuntap", "add", name, "mode", "tap"])?;
        ip(&["-n", &self.switch(), "link", "set", name, "master", "switch", "up"])
    }

    /// Runs `work` on a thread that has the network of a machine.
    pub fn inside<T: Send>(&self, host: Host, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        inside(&self.namespace(host), work)
    }

    /// The same at the switch, where everything passes.
    pub fn at_switch<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        inside(&self.switch(), work)
    }
}

impl Drop for Star {
    fn drop(&mut self) {
        for name in &self.made {
            if let Err(error) = ip(&["netns", "del", name]) {
                eprintln!("cannot remove the namespace {name}: {error:#}");
            }
        }
    }
}

/// Everything between two groups, in both directions.
pub fn between(some: &[Host], others: &[Host]) -> Vec<(Host, Host)> {
    some.iter().flat_map(|&a| others.iter().flat_map(move |&b| [(a, b), (b, a)])).collect()
}

/// What anybody of `from` sends to anybody of `to`.
pub fn one_way(from: &[Host], to: &[Host]) -> Vec<(Host, Host)> {
    from.iter().flat_map(|&a| to.iter().map(move |&b| (a, b))).collect()
}
