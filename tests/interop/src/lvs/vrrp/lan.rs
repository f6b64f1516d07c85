//! Two routers and a client on a switch, each in its own network namespace.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::Result;
use linux::interfaces::RtnetlinkSocket;
use testkit::netns::Namespace;
use testkit::wait::until;

/// A timeout far longer than any step takes.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const PORT: u16 = 7;

/// A router. The value is the last number of its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouterKind {
    Plinth = 1,
    Stock = 2,
}

struct RouterHost {
    kind: RouterKind,
    kernel: RtnetlinkSocket,
    listener: TcpListener,
    namespace: Namespace,
}

pub struct Lan {
    routers: [RouterHost; 2],
    client: Namespace,
    switch: Namespace,
}

impl Lan {
    pub fn create() -> Result<Lan> {
        let switch = Namespace::new("switch")?;
        switch.ip("link add switch up type bridge mcast_snooping 0\n")?;

        let plug = |n: u8| -> Result<Namespace> {
            let one = Namespace::new(&n.to_string())?;

            // Not `Namespace::plug`: the address generation mode must be set before the link is up.
            switch.ip(&format!(
                "link add port{n} up master switch type veth peer name eth0 netns {}\n",
                one.name()
            ))?;

            one.ip(&format!(
                "link set eth0 address 02:00:00:00:00:0{n} addrgenmode none\nlink set eth0 up\n\
                 address add 10.9.0.{n}/24 dev eth0\naddress add fd09::{n}/64 dev eth0 nodad\n\
                 address add fe80::{n}/64 dev eth0 nodad\n"
            ))?;
            Ok(one)
        };

        let host = |side: RouterKind| -> Result<RouterHost> {
            let namespace = plug(side as u8)?;
            let (kernel, listener) =
                namespace.run_inside(|| Ok((RtnetlinkSocket::open()?, TcpListener::bind(("::", PORT))?)))?;
            listener.set_nonblocking(true)?;

            Ok(RouterHost { kind: side, kernel, listener, namespace })
        };

        let routers = [host(RouterKind::Plinth)?, host(RouterKind::Stock)?];
        let client = plug(3)?;

        // The client never revalidates a neighbour, so only an announcement can redirect it.
        let trust =
            |table| format!("ntable change name {table} dev eth0 base_reachable 900000 delay_probe 900000\n");
        client.ip(&["arp_cache", "ndisc_cache"].map(trust).concat())?;

        Ok(Lan { routers, client, switch })
    }

    pub fn namespace(&self, side: RouterKind) -> &str {
        self.routers[side as usize - 1].namespace.name()
    }

    /// Makes the switch drop all packets that match any of these nftables expressions.
    pub fn drop_packets(&self, matches: &[&str]) -> Result<()> {
        let rules: String = matches.iter().map(|one| format!("{one} drop; ")).collect();
        let all = format!(
            "flush ruleset\ntable bridge switch {{\nchain forward {{ type filter hook forward priority 0; {rules}}}\n}}\n"
        );

        self.switch.command("nft").args(["-f", "-"]).input(&all).success().map(drop)
    }

    /// Connects or disconnects a router's link.
    pub fn cable(&self, side: RouterKind, is_plugged: bool) -> Result<()> {
        self.switch.set_link(&format!("port{}", side as u8), is_plugged)
    }

    /// Returns the routers that have the address.
    pub fn owners(&self, vip: IpAddr) -> Result<Vec<RouterKind>> {
        let mut owners = Vec::new();
        for router in &self.routers {
            owners.extend(router.kernel.addresses()?.iter().any(|one| one.ip == vip).then_some(router.kind));
        }
        Ok(owners)
    }

    pub fn wait_for_owners(&self, vip: IpAddr, wanted: &[RouterKind]) -> Result<()> {
        until(WAIT_TIMEOUT, &format!("{vip} is at {wanted:?}"), || {
            Ok((self.owners(vip)? == wanted).then_some(()))
        })
    }

    /// Returns the router that the client reaches at the address.
    pub fn reached_router(&self, vip: IpAddr, limit: Duration) -> Result<Option<RouterKind>> {
        let connect = || Ok(TcpStream::connect_timeout(&SocketAddr::new(vip, PORT), limit).ok());
        let Some(stream) = self.client.run_inside(connect)? else { return Ok(None) };
        let port = stream.local_addr()?.port();
        let has_connection = |router: &&RouterHost| {
            std::iter::from_fn(|| router.listener.accept().ok()).any(|(_, from)| from.port() == port)
        };

        // The address may have moved in the middle of the handshake.
        Ok(until(limit, "", || Ok(self.routers.iter().find(has_connection).map(|router| router.kind))).ok())
    }

    pub fn wait_until_reached(&self, vip: IpAddr, side: RouterKind) -> Result<()> {
        until(WAIT_TIMEOUT, &format!("the client reaches {side:?}"), || {
            Ok((self.reached_router(vip, Duration::from_millis(300))? == Some(side)).then_some(()))
        })
    }

    /// Waits until only `side` has the address and the client reaches it.
    pub fn wait_until_served_by(&self, vip: IpAddr, side: RouterKind) -> Result<()> {
        self.wait_for_owners(vip, &[side])?;
        self.wait_until_reached(vip, side)
    }
}
