//! Machines around one switch: a network namespace each, with a cable of its own. The switch can lose what one of them sends to
//! another, which no end of the cable notices.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use testkit::netns::Namespace;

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
    switch: Namespace,
    hosts: BTreeMap<Host, Namespace>,
}

impl Star {
    /// A switch with machines 1 to `members`, the storage and the stranger.
    pub fn make(members: u8) -> Result<Self> {
        packages::require(&[("iproute2", "ip"), ("nftables", "nft")])?;
        let hosts = (1..=members).map(Host).chain([STORAGE, STRANGER]);
        let hosts = hosts.map(|host| Ok((host, Namespace::new(&host.0.to_string())?)));
        let star = Self { switch: Namespace::new("switch")?, hosts: hosts.collect::<Result<_>>()? };
        star.switch.add_bridge("switch")?;
        star.nft(SWITCH).context("the switch needs nftables of the kernel, with its bridge family")?;
        star.hosts.keys().try_for_each(|host| star.connect(*host))?;
        Ok(star)
    }

    fn connect(&self, host: Host) -> Result<()> {
        let (namespace, mac) = (&self.hosts[&host], format!("address 02:00:0a:4f:00:{:02x}", host.0));
        self.switch.plug("switch", &host.port(), namespace, "eth0", &mac)?;
        namespace.add_addresses("eth0", &[format!("{}/24", host.address())])
    }

    /// A machine's network is as after a boot: the same card and address, and nothing else of what it had.
    pub fn renew(&self, host: Host) -> Result<()> {
        self.switch.ip(&format!("link del {}", host.port()))?;
        self.hosts[&host].recreate()?;
        self.connect(host)
    }

    /// The network namespace of a machine.
    pub fn namespace(&self, host: Host) -> String {
        self.hosts[&host].name().to_owned()
    }

    fn nft(&self, rules: &str) -> Result<()> {
        self.switch.command("nft").arg(rules).success().map(drop)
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
        self.switch.set_link(&host.port(), plugged)
    }

    /// Gives the switch a port for a guest that is started [`Self::at_switch`]: a tap device of that name.
    pub fn tap(&self, name: &str) -> Result<()> {
        self.switch.ip(&format!("tuntap add {name} mode tap\nlink set {name} master switch up"))
    }

    /// Runs `work` on a thread that has the network of a machine.
    pub fn inside<T: Send>(&self, host: Host, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        self.hosts[&host].inside(work)
    }

    /// The same at the switch, where everything passes.
    pub fn at_switch<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        self.switch.inside(work)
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
