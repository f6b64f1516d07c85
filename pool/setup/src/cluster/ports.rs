//! Checks that hosts reach each other's ports, even before a daemon listens on them.
//!
//! A closed port looks the same as a firewall that rejects connections. A helper process therefore listens on the unused ports until
//! the next request. It must be a process, because each request is its own process.
use std::ffi::OsString;
use std::fmt;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base::Root;
use base::root::ROOT_VARIABLE;
use linux::interfaces::RtnetlinkSocket;
use runtime::{service, state, task};
use serde::{Deserialize, Serialize};
use tool::Terminal;

/// The internal command of the helper process.
pub const LISTENER_COMMAND: &str = "port-listener";
/// The helper exits when something connects to this socket.
const STOP_SOCKET: &str = "/run/plinth/port-check";
/// When the helper of an interrupted check exits.
const LISTENER_LIFETIME: Duration = Duration::from_secs(60);
const LISTENER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// It allows for two lost SYNs.
const PROBE_TIMEOUT: Duration = Duration::from_millis(3500);
const UDP_ATTEMPTS: u32 = 7;
/// The headers of IPv6 and UDP.
const HEADER_BYTES: u32 = 48;
const DATAGRAM_BYTES_MAX: u32 = 9000;
/// The start of a probe. A reply is empty, so two helpers never answer each other.
const PROBE_MAGIC: &[u8] = b"plinth port check 1";

/// What a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortUse {
    Membership,
    Replication,
    Witness,
    Locks,
    Iscsi,
    Administration,
    Nvme,
}

impl PortUse {
    /// The daemon's engine that listens on the port.
    pub fn engine(self) -> &'static str {
        match self {
            PortUse::Membership | PortUse::Locks => "cluster",
            PortUse::Replication => "replicator",
            PortUse::Witness => "witness",
            PortUse::Iscsi | PortUse::Nvme => "target",
            PortUse::Administration => "admin",
        }
    }

    /// The package's firewalld service and ufw application.
    pub fn firewall_profile(self) -> &'static str {
        match self {
            PortUse::Membership | PortUse::Replication | PortUse::Locks | PortUse::Administration => {
                "plinth-node"
            }
            PortUse::Witness => "plinth-witness",
            PortUse::Iscsi => "plinth-iscsi",
            PortUse::Nvme => "plinth-nvme",
        }
    }
}

/// A port on one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub address: SocketAddr,
    pub purpose: PortUse,
    /// Whether the address is on one of the cluster's additional networks.
    pub is_alternative: bool,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (protocol, purpose) = match self.purpose {
            PortUse::Membership => ("UDP", "membership"),
            PortUse::Replication => ("TCP", "replication"),
            PortUse::Witness => ("TCP", "witness"),
            PortUse::Locks => ("TCP", "locks"),
            PortUse::Iscsi => ("TCP", "iSCSI"),
            PortUse::Nvme => ("TCP", "NVMe"),
            PortUse::Administration => ("TCP", "administration"),
        };

        write!(f, "{protocol} port {} ({purpose}) at {}", self.address.port(), self.address.ip())
    }
}

/// Why a probe failed.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeFailure {
    Unreachable(String),
    /// Small packets arrive, but not those of this MTU.
    LargePacketsLost(u32),
}

/// Calls `work` for all items at the same time.
pub fn concurrently<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Stops the helper, and starts another one unless `endpoints` is empty. Returns the endpoints that are in use.
pub fn listen(root: &Root, endpoints: &[Endpoint]) -> Result<Vec<Endpoint>> {
    if let Ok(mut helper) = UnixStream::connect(root.join(STOP_SOCKET)) {
        helper.set_read_timeout(Some(LISTENER_LIFETIME))?;
        helper.read_to_end(&mut Vec::new())?;
    }
    if endpoints.is_empty() {
        return Ok(Vec::new());
    }

    let mut helper = Command::new(std::env::current_exe()?)
        .arg(LISTENER_COMMAND)
        .env(ROOT_VARIABLE, root.dir())
        .stdin(service::program::scratch(&serde_json::to_string(endpoints)?)?)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    let output = helper.stdout.take().context("the listener has no output")?;
    task::detach("port-listener", move || drop(helper.wait()))?;

    let mut line = String::new();
    BufReader::new(output).read_line(&mut line)?;
    serde_json::from_str(&line).with_context(|| format!("cannot listen on {STOP_SOCKET}"))
}

/// Runs the helper process.
pub fn listener_main(args: &[OsString]) -> i32 {
    Terminal::run(LISTENER_COMMAND, args, |_, t| i32::from(run_listener(t).is_err()))
}

fn run_listener(t: &mut Terminal<'_>) -> Result<()> {
    let endpoints: Vec<Endpoint> = serde_json::from_reader(&mut *t.input)?;
    let path = t.root.join(STOP_SOCKET);
    path.parent().map_or(Ok(()), state::make_dir)?;
    ha_admin::files::remove(&path)?;
    let stop = UnixListener::bind(&path)?;
    stop.set_nonblocking(true)?;

    let mut tcp = Vec::new();
    let mut udp = Vec::new();
    let mut in_use = Vec::new();
    for endpoint in endpoints {
        let bound = match endpoint.purpose {
            PortUse::Membership => UdpSocket::bind(endpoint.address)
                .and_then(|socket| socket.set_nonblocking(true).map(|()| udp.push(socket))),
            _ => TcpListener::bind(endpoint.address).map(|socket| tcp.push(socket)),
        };
        // After any other error, the probes report the port as unreachable.
        if bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            in_use.push(endpoint);
        }
    }
    t.print(&format!("{}\n", serde_json::to_string(&in_use)?));
    t.out.flush()?;

    let started = Instant::now();
    let mut caller = None;
    while caller.is_none() && started.elapsed() < LISTENER_LIFETIME {
        for socket in &udp {
            let mut magic = [0; PROBE_MAGIC.len()];
            if let Ok((_, sender)) = socket.recv_from(&mut magic)
                && magic == PROBE_MAGIC
            {
                // The sender repeats its probe.
                let _ = socket.send_to(&[], sender);
            }
        }

        std::thread::sleep(LISTENER_POLL_INTERVAL);
        caller = stop.accept().ok();
    }

    // The caller waits until its connection is closed.
    drop((tcp, udp));
    Ok(std::fs::remove_file(path)?)
}

fn exchange_datagram(address: SocketAddr, bytes: u32) -> io::Result<()> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(address)?;
    socket.set_read_timeout(Some(PROBE_TIMEOUT / UDP_ATTEMPTS))?;

    let mut probe = PROBE_MAGIC.to_vec();
    probe.resize(probe.len().max(bytes as usize), 0);

    let mut error = ErrorKind::TimedOut.into();
    for _ in 0..UDP_ATTEMPTS {
        match socket.send(&probe).and_then(|_| socket.recv(&mut [0])) {
            Ok(_) => return Ok(()),
            Err(timeout) if timeout.kind() == ErrorKind::WouldBlock => {}
            Err(other) => error = other,
        }
    }
    Err(error)
}

fn probe_one(Endpoint { address, purpose, .. }: Endpoint) -> Result<(), ProbeFailure> {
    let unreachable = |error: io::Error| ProbeFailure::Unreachable(error.kind().to_string());
    if purpose != PortUse::Membership {
        return TcpStream::connect_timeout(&address, PROBE_TIMEOUT).map(drop).map_err(unreachable);
    }

    exchange_datagram(address, 0).map_err(unreachable)?;
    let mtu = RtnetlinkSocket::open().and_then(|kernel| kernel.route(address.ip())).map_err(unreachable)?.mtu;
    exchange_datagram(address, mtu.min(DATAGRAM_BYTES_MAX).saturating_sub(HEADER_BYTES))
        .map_err(|_| ProbeFailure::LargePacketsLost(mtu))
}

/// Returns the endpoints that this host cannot use.
pub fn probe(endpoints: &[Endpoint]) -> Vec<(Endpoint, ProbeFailure)> {
    concurrently(endpoints, |&endpoint| Some((endpoint, probe_one(endpoint).err()?)))
        .into_iter()
        .flatten()
        .collect()
}
