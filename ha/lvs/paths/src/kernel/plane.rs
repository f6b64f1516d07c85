//! The ip_vs plane. Where ip_vs differs from the description of [`lvs_core::model::Plane`], the behaviour of ip_vs applies. This plane
//! changes one ip_vs default: a template expires when its server has weight 0.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use base::Mono;
use linux::netlink::{Attributes, Family};
use lvs_core::model::api::SyncDaemonRole;
use lvs_core::model::{
    Connection, ConnectionChanges, ExpireScope, Flows, ForwardMethod, PathView, Plane, PlaneError,
    PredictedServer, Protocol, Server, ServerStats, Service, ServiceKey, ServiceStats, Timeouts, Tunnel,
    Tuple, sync,
};
use runtime::service::program::Program;

use crate::kernel::connections::ConnectionListWalk;
use crate::kernel::ipvs_netlink::{self, command};

/// Maximum number of unfinished walks. The oldest is evicted.
const WALKS_MAX: usize = 16;
/// How many times to poll whether the kernel has expired a server's connections.
const EXPIRY_POLLS_MAX: u32 = 20;
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(20);
const EXPIRE_QUIESCENT_PATH: &str = "/proc/sys/net/ipv4/vs/expire_quiescent_template";
const EXPIRE_NODEST_PATH: &str = "/proc/sys/net/ipv4/vs/expire_nodest_conn";

/// The ip_vs instance in the calling thread's network namespace.
#[derive(Debug)]
pub struct Ipvs {
    family: Family,
    walks: BTreeMap<u64, ConnectionListWalk>,
    last_walk_id: u64,
    daemons: BTreeMap<SyncDaemonRole, sync::SyncSettings>,
    /// Number of ip_vs services that the model cannot represent.
    unsupported_services: usize,
    /// The original value of [`EXPIRE_QUIESCENT_PATH`].
    original_expire_quiescent: String,
}

fn failed(context: impl Display) -> impl FnOnce(io::Error) -> PlaneError {
    move |e| PlaneError(format!("ip_vs: {context}: {e}"))
}

fn ignore_errnos(codes: &[i32], result: io::Result<()>) -> io::Result<()> {
    result
        .or_else(|e| if e.raw_os_error().is_some_and(|code| codes.contains(&code)) { Ok(()) } else { Err(e) })
}

fn swap_sysctl(path: &str, value: &str) -> io::Result<String> {
    let swapped =
        std::fs::read_to_string(path).and_then(|before| std::fs::write(path, value).map(|()| before));
    swapped.map_err(|e| io::Error::new(e.kind(), format!("{path}: {e}")))
}

fn load_module() -> io::Result<()> {
    let modprobe = Program {
        path: Path::new("/sbin/modprobe"),
        arguments: &["--", "ip_vs"],
        variables: &[],
        input: "",
        limit: Duration::from_secs(30),
        output_bytes_max: 1 << 16,
    };

    let reason = match modprobe.run() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => output.first(200),
        Err(e) => e.to_string(),
    };

    Err(io::Error::new(io::ErrorKind::NotFound, format!("this kernel has no ip_vs ({})", reason.trim())))
}

fn handover_unsupported() -> PlaneError {
    PlaneError(
        "the kernel's ip_vs syncs connections through its own sync daemon: see `ipvsadm --start-daemon`"
            .into(),
    )
}

impl Ipvs {
    /// Connects to ip_vs, loading the module if necessary. Its existing contents become the table.
    pub fn open() -> io::Result<Ipvs> {
        let family = match Family::open("IPVS", 1) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                load_module().and_then(|()| Family::open("IPVS", 1))?
            }
            found => found?,
        };

        let original_expire_quiescent = swap_sysctl(EXPIRE_QUIESCENT_PATH, "1")?;
        Ok(Ipvs {
            family,
            walks: BTreeMap::new(),
            last_walk_id: 0,
            daemons: BTreeMap::new(),
            unsupported_services: 0,
            original_expire_quiescent,
        })
    }

    /// Makes the kernel run these sync daemons, and stops any others that this plane started.
    pub fn set_daemons(
        &mut self,
        desired: &[(SyncDaemonRole, sync::SyncSettings)],
    ) -> Result<(), PlaneError> {
        for role in [SyncDaemonRole::Master, SyncDaemonRole::Backup] {
            let settings =
                desired.iter().find(|(daemon_role, _)| *daemon_role == role).map(|(_, settings)| settings);
            if settings == self.daemons.get(&role) {
                continue;
            }

            let new = ipvs_netlink::daemon(role, settings)?;
            let stopped = self.send_command(command::DEL_DAEMON, &ipvs_netlink::daemon(role, None)?);
            ignore_errnos(&[libc::ESRCH], stopped).map_err(failed("cannot stop the sync daemon"))?;
            self.daemons.remove(&role);

            if let Some(settings) = settings {
                self.send_command(command::NEW_DAEMON, &new)
                    .map_err(failed("cannot start the sync daemon"))?;
                self.daemons.insert(role, settings.clone());
            }
        }
        Ok(())
    }

    fn send_command(&self, command: u8, attributes: &Attributes) -> io::Result<()> {
        self.family.request(command, attributes).map(drop)
    }

    /// Adds an object, or changes it if it already exists.
    fn add_or_update(&self, new: u8, set: u8, attributes: &Attributes) -> io::Result<()> {
        match self.send_command(new, attributes) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => self.send_command(set, attributes),
            result => result,
        }
    }

    fn servers(&self, service: &ServiceKey) -> Result<Vec<ServerStats>, PlaneError> {
        let all =
            self.family.dump(command::GET_DEST, &ipvs_netlink::key(service)).map_err(failed(service))?;
        let all =
            all.iter().map(|reply| ipvs_netlink::read_server(Family::fields(reply))).collect::<Option<_>>();

        all.ok_or_else(|| PlaneError(format!("ip_vs: cannot decode a real server of {service}")))
    }

    fn start_connection_walk(&mut self) -> Result<ConnectionListWalk, PlaneError> {
        ConnectionListWalk::open(&self.stats()?).map_err(failed("cannot list connections"))
    }

    fn find(&mut self, predicate: impl Fn(&Connection) -> bool) -> Result<Option<Connection>, PlaneError> {
        self.start_connection_walk()?.find(predicate).map_err(failed("cannot list connections"))
    }

    /// Removes a server, and waits until no connection that matches `should_expire` is left.
    fn remove_server_and_wait(
        &mut self,
        service: &ServiceKey,
        server: SocketAddr,
        should_expire: impl Fn(&Connection) -> bool,
    ) -> Result<(), PlaneError> {
        self.remove_server(service, server)?;
        for _ in 0..EXPIRY_POLLS_MAX {
            std::thread::sleep(EXPIRY_POLL_INTERVAL);
            if self.find(&should_expire)?.is_none() {
                return Ok(());
            }
        }

        Err(PlaneError(format!("ip_vs keeps connections of {server} in {service} until they expire")))
    }
}

impl Plane for Ipvs {
    fn set_service(&mut self, service: &Service) -> Result<(), PlaneError> {
        match self.add_or_update(command::NEW_SERVICE, command::SET_SERVICE, &ipvs_netlink::service(service)?)
        {
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => {
                Err(PlaneError(format!("this kernel's ip_vs has no scheduler {}", service.scheduler.name())))
            }
            result => result.map_err(failed(service.key)),
        }
    }

    fn remove_service(&mut self, service: &ServiceKey) -> Result<(), PlaneError> {
        ignore_errnos(&[libc::ESRCH], self.send_command(command::DEL_SERVICE, &ipvs_netlink::key(service)))
            .map_err(failed(service))
    }

    fn set_server(&mut self, service: &ServiceKey, server: &Server) -> Result<(), PlaneError> {
        let result =
            self.add_or_update(command::NEW_DEST, command::SET_DEST, &ipvs_netlink::server(service, server)?);
        result.map_err(failed(format_args!("{} of {service}", server.address)))
    }

    fn remove_server(&mut self, service: &ServiceKey, server: SocketAddr) -> Result<(), PlaneError> {
        let result = self.send_command(command::DEL_DEST, &ipvs_netlink::server_key(service, server));
        ignore_errnos(&[libc::ESRCH, libc::ENOENT], result)
            .map_err(failed(format_args!("{server} of {service}")))
    }

    fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), PlaneError> {
        self.send_command(command::SET_CONFIG, &ipvs_netlink::timeouts(timeouts))
            .map_err(failed("cannot set timeouts"))
    }

    /// Removes the server briefly, because ip_vs can expire connections only for a removed server. It then expires all of that
    /// server's connections.
    fn expire_connections(
        &mut self,
        service: &ServiceKey,
        server: SocketAddr,
        scope: ExpireScope,
    ) -> Result<(), PlaneError> {
        let protocol = if let ServiceKey::Port { protocol, .. } = service { Some(*protocol) } else { None };
        let should_expire = |c: &Connection| {
            let is_in_scope = scope == ExpireScope::All || c.tuple.protocol == Protocol::Udp;
            c.service == *service && c.server == server && !c.is_template && is_in_scope
        };

        if (scope, protocol) == (ExpireScope::Unbound, Some(Protocol::Tcp)) {
            return Ok(());
        }

        let present = self.servers(service)?.into_iter().map(|s| s.server).find(|s| s.address == server);
        if present.is_some() && self.find(should_expire)?.is_none() {
            return Ok(());
        }

        if (scope, protocol) == (ExpireScope::Unbound, None) {
            return Err(PlaneError(format!(
                "ip_vs keeps the UDP connections of {server} in {service} until they expire"
            )));
        }

        if present.is_none() {
            self.set_server(service, &Server::new(server, ForwardMethod::Tunnel(Tunnel::Ipip), 0))?;
        }

        let before = swap_sysctl(EXPIRE_NODEST_PATH, "1").map_err(failed(server))?;
        let flushed = self.remove_server_and_wait(service, server, should_expire);
        let restored = swap_sysctl(EXPIRE_NODEST_PATH, &before).map(drop).map_err(failed(server));
        present.map_or(Ok(()), |server| self.set_server(service, &server)).and(flushed).and(restored)
    }

    fn stats(&mut self) -> Result<Vec<ServiceStats>, PlaneError> {
        let all = self
            .family
            .dump(command::GET_SERVICE, &Attributes::new())
            .map_err(failed("cannot list services"))?;

        let mut table: Vec<_> =
            all.iter().filter_map(|reply| ipvs_netlink::read_service(Family::fields(reply))).collect();
        self.unsupported_services = all.len() - table.len();

        for stats in &mut table {
            stats.servers = self.servers(&stats.service.key)?;
        }
        Ok(table)
    }

    fn zero(&mut self, service: Option<&ServiceKey>) -> Result<(), PlaneError> {
        self.send_command(command::ZERO, &service.map(ipvs_netlink::key).unwrap_or_default())
            .map_err(failed("cannot zero counters"))
    }

    fn walk(&mut self, from: u64, _: Mono, found: &mut Vec<Connection>) -> Result<Option<u64>, PlaneError> {
        let too_many =
            || PlaneError(format!("more than {WALKS_MAX} listings of ip_vs connections are in progress"));
        let mut walk = if from == 0 {
            self.start_connection_walk()?
        } else {
            self.walks.remove(&from).ok_or_else(too_many)?
        };
        if !walk.read_chunk(found).map_err(failed("cannot list connections"))? {
            return Ok(None);
        }

        if self.walks.len() >= WALKS_MAX {
            self.walks.pop_first();
        }

        self.last_walk_id += 1;
        self.walks.insert(self.last_walk_id, walk);
        Ok(Some(self.last_walk_id))
    }

    fn predict(
        &mut self,
        service: &ServiceKey,
        tuple: &Tuple,
        _: Mono,
    ) -> Result<PredictedServer, PlaneError> {
        if let Some(connection) = self.find(|c| c.tuple == *tuple && !c.is_template)? {
            return Ok(PredictedServer::Connection(connection));
        }
        let Some(stats) = self.stats()?.into_iter().find(|s| s.service.key == *service) else {
            return Ok(PredictedServer::NoServer);
        };

        let available: Vec<SocketAddr> =
            stats.servers.iter().filter(|s| s.server.weight > 0).map(|s| s.server.address).collect();

        if let Some(persistence) = stats.service.persistence {
            let template = Connection::template_tuple(service, tuple.source.ip(), persistence.mask);
            if let Some(found) = self.find(|c| c.tuple == template && available.contains(&c.server))? {
                return Ok(PredictedServer::Template(found));
            }
        }

        Ok(if available.is_empty() { PredictedServer::NoServer } else { PredictedServer::Unknown })
    }

    fn path(&mut self) -> PathView {
        let mut view = PathView::default();
        match self.stats() {
            Ok(table) => {
                let counts =
                    table.iter().flat_map(|s| &s.servers).flat_map(|s| [s.active, s.inactive, s.templates]);
                view.entries = counts.map(u64::from).sum();
            }
            Err(fault) => view.problems.push(fault.0),
        }

        if self.unsupported_services > 0 {
            let count = self.unsupported_services;
            view.problems.push(format!(
                "ignoring {count} ip_vs services that use SCTP, a persistence engine or an unknown scheduler"
            ));
        }
        view
    }

    fn track_changes(&mut self, enabled: bool) -> Result<(), PlaneError> {
        if enabled { Err(handover_unsupported()) } else { Ok(()) }
    }

    fn changes(&mut self, _: Mono) -> Result<ConnectionChanges, PlaneError> {
        Err(handover_unsupported())
    }

    fn adopt(&mut self, _: &[Connection], _: Mono) -> Result<usize, PlaneError> {
        Err(handover_unsupported())
    }

    fn maintain(&mut self, _: Mono) -> Result<(), PlaneError> {
        Ok(())
    }

    fn flows(&mut self) -> Option<&mut dyn Flows> {
        None
    }

    /// Services are left in place, because another program may own them.
    fn close(&mut self) -> Result<(), PlaneError> {
        self.set_daemons(&[])?;
        swap_sysctl(EXPIRE_QUIESCENT_PATH, &self.original_expire_quiescent)
            .map(drop)
            .map_err(failed("cannot restore the original setting"))
    }
}
