//! The test hosts, each in its own network namespace.
//!
//! ```text
//!   client ── net 1 ── director ── net 2 ── server ── net 3 ── client        10.N.0.H and fd00:N::H
//! ```

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::num::NonZeroU32;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use lvs_core::model::{
    Family, ForwardMethod, Plane, Protocol, Scheduler, Scheduling, Server, Service, ServiceKey,
};
use lvs_core::table::Table;
use lvs_paths::trap::PacketTrap;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use testkit::command::TestCommand;
use testkit::netns::Namespace;
use testkit::wait::{DEFAULT_TIMEOUT, wait_for, wait_for_value};

pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);
pub const FAMILIES: [Family; 2] = [Family::Inet, Family::Inet6];
pub const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

/// Returns the address of `host` in network `net`. Network 9 has the virtual addresses.
pub fn ip(family: Family, net: u8, host: u8) -> IpAddr {
    let text =
        if family == Family::Inet { format!("10.{net}.0.{host}") } else { format!("fd00:{net}::{host}") };
    text.parse().unwrap()
}

pub fn at(family: Family, net: u8, host: u8, port: u16) -> SocketAddr {
    SocketAddr::new(ip(family, net, host), port)
}

pub fn any(family: Family, port: u16) -> SocketAddr {
    SocketAddr::new(family.mask(0), port)
}

pub struct TestHost(Namespace);

impl TestHost {
    pub fn new() -> TestHost {
        let test_host = TestHost(Namespace::new("trap").unwrap());
        test_host.sh(
            "cd /proc/sys/net; echo 0 > ipv6/conf/default/accept_dad
            echo 0 > ipv4/conf/all/rp_filter; echo 0 > ipv4/conf/default/rp_filter; echo 0 > ipv4/ip_forward",
        );
        test_host
    }

    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.0.run_inside(|| Ok(work())).unwrap()
    }

    pub fn sh(&self, script: &str) -> String {
        let run = TestCommand::new("sh")
            .args(["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin\n{script}")])
            .limit(DEFAULT_TIMEOUT);
        self.0.run_inside(|| run.success()).unwrap().stdout
    }

    /// Connects two hosts with a veth pair. Both ends are named `nN`, where N is `net`.
    fn join(&self, host: u8, other: &TestHost, other_host: u8, net: u8) {
        let peer = other.0.name();

        // Use interface indexes that need more than one byte.
        let index = u32::from(net) * 70_001;
        self.sh(&format!("ip link add n{net} index {index} type veth peer name n{net} netns {peer}"));

        for (test_host, host) in [(self, host), (other, other_host)] {
            test_host.sh(&format!(
                "ip addr add 10.{net}.0.{host}/24 dev n{net}; ip addr add fd00:{net}::{host}/64 dev n{net} nodad; ip link set n{net} up"
            ));
        }
    }

    /// Retries while the address is in use, because a process that another test is spawning may still hold closed sockets.
    fn bind<T: Send>(&self, bind: impl Fn() -> std::io::Result<T> + Sync) -> T {
        let is_in_use =
            |bound: &std::io::Result<T>| matches!(bound, Err(e) if e.kind() == ErrorKind::AddrInUse);
        wait_for_value("a free address", || Some(self.run(&bind)).filter(|bound| !is_in_use(bound))).unwrap()
    }

    pub fn raw(&self, family: Family, protocol: u32) -> OwnedFd {
        let domain = if family == Family::Inet { AddressFamily::INET } else { AddressFamily::INET6 };
        let protocol = NonZeroU32::new(protocol).map(rustix::net::Protocol::from_raw);
        let socket =
            self.run(|| socket_with(domain, SocketType::RAW, SocketFlags::CLOEXEC, protocol)).unwrap();

        set_socket_timeout(&socket, Timeout::Recv, Some(TEST_TIMEOUT)).unwrap();
        socket
    }

    pub fn udp(&self, address: SocketAddr) -> UdpSocket {
        let socket = self.bind(|| UdpSocket::bind(address));
        socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        socket
    }

    pub fn listen(&self, address: SocketAddr) -> TcpListener {
        let listener = self.bind(|| TcpListener::bind(address));
        set_socket_timeout(&listener, Timeout::Recv, Some(TEST_TIMEOUT)).unwrap();
        listener
    }

    pub fn connect(&self, to: SocketAddr) -> std::io::Result<TcpStream> {
        self.run(|| TcpStream::connect_timeout(&to, TEST_TIMEOUT))
    }
}

pub struct TestNetwork {
    pub client: TestHost,
    pub director: TestHost,
    pub server: TestHost,
    pub table: Arc<Mutex<Table>>,
    pub trap: Option<PacketTrap>,
    /// Takes effect at the next [`Self::start`].
    pub scheduling: Scheduling,
    pub services: Vec<(Service, Vec<Server>)>,
}

impl TestNetwork {
    /// Creates the network. The director has IP forwarding off, reverse path filtering on, and virtual addresses 1 and 2.
    pub fn new() -> TestNetwork {
        let client = TestHost::new();
        let director = TestHost::new();
        let server = TestHost::new();
        director.join(1, &client, 2, 1);
        director.join(1, &server, 2, 2);
        client.sh("ip route add default via 10.1.0.1; ip route add default via fd00:1::1");
        server.sh("ip route add default via 10.2.0.1; ip route add default via fd00:2::1");
        director.sh("for h in 1 2; do ip addr add 10.9.0.$h/32 dev n1; ip addr add fd00:9::$h/128 dev n1 nodad preferred_lft 0; done
            echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter");

        let table = Arc::new(Mutex::new(Table::new(4096, 1)));
        let sources = FAMILIES.map(|family| (ip(family, 2, 2), ip(family, 2, 1)));
        table.lock().unwrap().set_sources(sources.into());

        let scheduling = Scheduling::default();
        let mut net =
            TestNetwork { client, director, server, table, scheduling, trap: None, services: Vec::new() };
        net.start();
        net
    }

    /// Creates a network in which the server also has the virtual addresses, and replies to the client directly.
    pub fn with_direct_return() -> TestNetwork {
        let net = TestNetwork::new();
        net.server.join(2, &net.client, 1, 3);
        net.server.sh("ip route add 10.1.0.2 via 10.3.0.1; ip route add fd00:1::2 via fd00:3::1
            echo 2 > /proc/sys/net/ipv4/conf/all/arp_announce; echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore
            for h in 1 2; do ip addr add 10.9.0.$h/32 dev lo; ip addr add fd00:9::$h/128 dev lo nodad; done");
        net
    }

    pub fn start(&mut self) {
        let plane = Arc::clone(&self.table);
        self.trap = None;
        self.trap = Some(self.director.run(|| PacketTrap::start(plane, self.scheduling)).unwrap());
    }

    pub fn set(&mut self) {
        self.director.run(|| self.trap.as_mut().unwrap().set(&self.services)).unwrap();
    }

    pub fn reconcile(&mut self) {
        self.director.run(|| self.trap.as_mut().unwrap().reconcile());
    }

    pub fn blocked(&mut self) -> Vec<lvs_paths::trap::BlockedService> {
        let keys = self.services.iter().map(|(service, _)| service.key);
        self.director.run(|| self.trap.as_mut().unwrap().blocked(keys)).unwrap()
    }

    pub fn view(&self) -> lvs_paths::trap::TrapView {
        self.trap.as_ref().unwrap().view()
    }

    /// Adds a service, which the trap applies at the next [`Self::set`].
    pub fn add(&mut self, key: ServiceKey, server: Option<(SocketAddr, ForwardMethod)>) {
        let mut service = Service::new(key, Scheduler::Rr);
        if matches!(key, ServiceKey::Port { address, .. } if address.port() == 0) {
            service.persistence =
                Some(lvs_core::model::Persistence { timeout_s: 300, mask: key.family().mask(128) });
        }

        let servers = Vec::from_iter(server.map(|(address, forward)| Server::new(address, forward, 1)));
        let mut table = self.table.lock().unwrap();
        table.set_service(&service).unwrap();

        for server in servers.iter() {
            table.set_server(&key, server).unwrap();
        }

        self.services.push((service, servers));
    }

    /// Adds a service for TCP and UDP, and applies it immediately.
    pub fn serve(&mut self, address: SocketAddr, server: SocketAddr, forward: ForwardMethod) {
        for protocol in PROTOCOLS {
            self.add(ServiceKey::Port { protocol, address }, Some((server, forward)));
        }
        self.set();
    }
}

fn pattern(bytes: usize) -> Vec<u8> {
    (0..251).collect::<Vec<u8>>().repeat(bytes / 251 + 1)[..bytes].to_vec()
}

/// Opens a connection and returns both ends.
pub fn connection(
    client: &TestHost,
    to: SocketAddr,
    server: &TestHost,
    listen_address: SocketAddr,
) -> (TcpStream, TcpStream) {
    let listener = server.listen(listen_address);
    let client_end = client.connect(to).unwrap_or_else(|e| panic!("{to} for {listen_address}: {e}"));
    (client_end, listener.accept().unwrap().0)
}

/// Sends one megabyte in each direction, each followed by end of file.
pub fn transfer(client_end: &TcpStream, server_end: &TcpStream) {
    let data = pattern(1 << 20);
    for (mut from, mut to) in [(client_end, server_end), (server_end, client_end)] {
        from.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
        to.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();

        let mut received = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| from.write_all(&data).and_then(|()| from.shutdown(Shutdown::Write)).unwrap());
            to.read_to_end(&mut received)
                .unwrap_or_else(|e| panic!("{to:?} after {} bytes: {e}", received.len()));
        });
        assert!(received == data, "{to:?} got {} bytes", received.len());
    }
}

/// Resends a datagram until it arrives, because the first may only trigger path MTU discovery. Returns the source address that
/// the receiver saw.
pub fn datagram(from: &UdpSocket, to: SocketAddr, receiver: &UdpSocket, bytes: usize) -> SocketAddr {
    let data = pattern(bytes);
    let mut received = vec![0; 1 << 16];
    let mut source = None;
    receiver.set_read_timeout(Some(Duration::from_millis(200))).unwrap();

    wait_for(&format!("{bytes} bytes from {from:?} to {to}"), || {
        from.send_to(&data, to).unwrap();
        while let Ok((n, sender)) = receiver.recv_from(&mut received) {
            // Datagrams of other sizes are duplicates of earlier ones.
            if n == bytes {
                assert!(received[..n] == data);
                source = Some(sender);
                break;
            }
        }

        source.is_some()
    });

    source.unwrap()
}

/// Runs large TCP transfers and sends datagrams of various sizes, in both directions. The largest datagrams need many fragments.
/// Returns the client address that the server saw.
pub fn exchange(client: &TestHost, to: SocketAddr, server: &TestHost, listen_address: SocketAddr) -> IpAddr {
    let (client_end, server_end) = connection(client, to, server, listen_address);
    let client_ip = server_end.peer_addr().unwrap().ip();
    transfer(&client_end, &server_end);

    let client_end = client.udp(any(Family::of(to.ip()), 0));
    let server_end = server.udp(listen_address);

    for bytes in [1, 1452, 1472, 4001, 30_000] {
        let source = datagram(&client_end, to, &server_end, bytes);
        assert_eq!((source.ip(), datagram(&server_end, source, &client_end, bytes)), (client_ip, to));
    }
    client_ip
}
