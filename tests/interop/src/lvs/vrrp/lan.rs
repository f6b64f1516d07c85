//! Two routers and a client around a switch, a network namespace each.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use interfaces::Kernel;
use testkit::command::Run;
use testkit::netns::{inside, ip};
use testkit::wait::until;

/// Far more than anything takes.
pub const PATIENCE: Duration = Duration::from_secs(60);
const PORT: u16 = 7;

/// A router, with the last number of its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Ours = 1,
    Stock = 2,
}

struct Namespace(String);

impl Namespace {
    fn add(name: String) -> Result<Namespace> {
        ip(&["netns", "add", &name]).context("network namespaces need root")?;
        Ok(Namespace(name))
    }

    fn ip(&self, lines: &str) -> Result<()> {
        Run::new("ip").args(["-n", &self.0, "-batch", "-"]).input(lines).success().map(drop)
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if let Err(error) = ip(&["netns", "del", &self.0]) {
            eprintln!("cannot remove the namespace {}: {error:#}", self.0);
        }
    }
}

struct Machine {
    side: Side,
    kernel: Kernel,
    listener: TcpListener,
    namespace: Namespace,
}

pub struct Lan {
    routers: [Machine; 2],
    client: Namespace,
    switch: Namespace,
}

impl Lan {
    pub fn make() -> Result<Lan> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let prefix = format!("plinth-vrrp-{}-{}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let switch = Namespace::add(format!("{prefix}-switch"))?;
        switch.ip("link add switch up type bridge mcast_snooping 0\n")?;
        let plug = |n: u8| -> Result<Namespace> {
            let one = Namespace::add(format!("{prefix}-{n}"))?;
            switch.ip(&format!(
                "link add port{n} up master switch type veth peer name eth0 netns {}\n",
                one.0
            ))?;
            one.ip(&format!(
                "link set eth0 address 02:00:00:00:00:0{n} addrgenmode none\nlink set eth0 up\nlink set lo up\n\
                 address add 10.9.0.{n}/24 dev eth0\naddress add fd09::{n}/64 dev eth0 nodad\n\
                 address add fe80::{n}/64 dev eth0 nodad\n"
            ))?;
            Ok(one)
        };
        let machine = |side: Side| -> Result<Machine> {
            let namespace = plug(side as u8)?;
            let (kernel, listener) =
                inside(&namespace.0, || Ok((Kernel::open()?, TcpListener::bind(("::", PORT))?)))?;
            listener.set_nonblocking(true)?;
            Ok(Machine { side, kernel, listener, namespace })
        };
        let (routers, client) = ([machine(Side::Ours)?, machine(Side::Stock)?], plug(3)?);
        // It never doubts a neighbour: only what it is told leads it elsewhere.
        let trust =
            |table| format!("ntable change name {table} dev eth0 base_reachable 900000 delay_probe 900000\n");
        client.ip(&["arp_cache", "ndisc_cache"].map(trust).concat())?;
        Ok(Lan { routers, client, switch })
    }

    pub fn namespace(&self, side: Side) -> &str {
        &self.routers[side as usize - 1].namespace.0
    }

    /// From now on the switch drops what any of these nftables matches fits.
    pub fn lose(&self, matches: &[&str]) -> Result<()> {
        let rules: String = matches.iter().map(|one| format!("{one} drop; ")).collect();
        let all = format!(
            "flush ruleset\ntable bridge switch {{\nchain forward {{ type filter hook forward priority 0; {rules}}}\n}}\n"
        );
        inside(&self.switch.0, || Run::new("nft").args(["-f", "-"]).input(&all).success().map(drop))
    }

    /// Plugs a router's cable in, or pulls it.
    pub fn cable(&self, side: Side, is_plugged: bool) -> Result<()> {
        self.switch.ip(&format!("link set port{} {}\n", side as u8, if is_plugged { "up" } else { "down" }))
    }

    /// Who has the address.
    pub fn owners(&self, vip: IpAddr) -> Result<Vec<Side>> {
        let mut owners = Vec::new();
        for router in &self.routers {
            owners.extend(router.kernel.addresses()?.iter().any(|one| one.ip == vip).then_some(router.side));
        }
        Ok(owners)
    }

    pub fn until_owners(&self, vip: IpAddr, wanted: &[Side]) -> Result<()> {
        until(
            PATIENCE,
            &format!("{vip} is at {wanted:?}"),
            || Ok((self.owners(vip)? == wanted).then_some(())),
        )
    }

    /// Whom the client reaches by the address.
    pub fn reached(&self, vip: IpAddr, limit: Duration) -> Result<Option<Side>> {
        let connect = || Ok(TcpStream::connect_timeout(&SocketAddr::new(vip, PORT), limit).ok());
        let Some(stream) = inside(&self.client.0, connect)? else { return Ok(None) };
        let port = stream.local_addr()?.port();
        let has_it = |router: &&Machine| {
            std::iter::from_fn(|| router.listener.accept().ok()).any(|(_, from)| from.port() == port)
        };
        // The address may have moved in the middle of the handshake.
        Ok(until(limit, "", || Ok(self.routers.iter().find(has_it).map(|router| router.side))).ok())
    }

    pub fn until_reached(&self, vip: IpAddr, side: Side) -> Result<()> {
        until(PATIENCE, &format!("the client reaches {side:?}"), || {
            Ok((self.reached(vip, Duration::from_millis(300))? == Some(side)).then_some(()))
        })
    }

    /// Until one alone has the address, and the client knows.
    pub fn until_served_by(&self, vip: IpAddr, side: Side) -> Result<()> {
        self.until_owners(vip, &[side])?;
        self.until_reached(vip, side)
    }
}
