//! The data path, which consists of a plane and a trap. The plane stores the connections. The trap diverts packets from the kernel's
//! stack to the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use base::Root;
use linux::interfaces;
use lvs_core::model::{
    Connection, ForwardMethod, PlaneError, Scheduling, Server, Service, ServiceKey, SharedPlane,
};
use lvs_core::table::Table;
use lvs_paths::bpf::{Accelerator, Hook};
use lvs_paths::kernel::Ipvs;
use lvs_paths::trap::{BlockedService, PacketTrap, TrapView};

use crate::api::{DataPathKind, PathSettings, PathStatus};
use crate::error::DataPathError;
use crate::lock;
use crate::masquerade::{self, MasqueradingPlane};

/// Number of connections loaded into a plane per lock acquisition. It is limited because packets wait while the lock is held.
const CONNECTIONS_PER_BATCH: usize = 2048;

pub struct DataPath {
    pub plane: SharedPlane,
    /// The same plane. It passes everything on to the one that stores the connections.
    masquerading: Arc<Mutex<MasqueradingPlane>>,
    /// The inner plane, if it is the daemon's own table.
    pub table: Option<Arc<Mutex<Table>>>,
    /// The inner plane, if it is ip_vs.
    pub kernel: Option<Arc<Mutex<Ipvs>>>,
    kind: DataPathKind,
    scheduling: Scheduling,
    fallback_reason: Option<String>,
    trap: Option<PacketTrap>,
}

impl DataPath {
    /// Opens a data path when none existed before. A trial trap is started first, so that nothing is set up on a host that cannot
    /// support a trap.
    pub fn open_first(settings: &PathSettings) -> Result<DataPath, DataPathError> {
        if settings.kind == DataPathKind::Kernel {
            return DataPath::open(settings);
        }

        let trial = PacketTrap::start(Arc::new(Mutex::new(Table::new(1, 0))), settings.scheduling)?;
        DataPath::open(settings).map_err(|error| match trial.close() {
            Ok(()) => error,
            Err(e) => DataPathError::CloseTrialTrap(Box::new(error), e),
        })
    }

    /// Opens the plane. The trap starts with [`Self::capture_services`]: until then, an earlier daemon's trap keeps packets away from the
    /// kernel.
    pub fn open(settings: &PathSettings) -> Result<DataPath, DataPathError> {
        let scheduling = settings.scheduling;
        let with_plane = |inner: SharedPlane, kind| {
            let masquerading = Arc::new(Mutex::new(MasqueradingPlane::new(inner)));
            DataPath {
                plane: Arc::clone(&masquerading) as SharedPlane,
                masquerading,
                table: None,
                kernel: None,
                kind,
                scheduling,
                fallback_reason: None,
                trap: None,
            }
        };

        let in_daemon = |fallback_reason| {
            let table =
                Arc::new(Mutex::new(Table::new(settings.connections, RandomState::new().hash_one(0))));
            DataPath {
                table: Some(Arc::clone(&table)),
                fallback_reason,
                ..with_plane(table, DataPathKind::Packet)
            }
        };

        let hook = match settings.kind {
            DataPathKind::Auto => Hook::Auto,
            DataPathKind::Xdp => Hook::Xdp,
            DataPathKind::Tc => Hook::Tc,
            DataPathKind::Packet => return Ok(in_daemon(None)),
            DataPathKind::Kernel => {
                let kernel = Arc::new(Mutex::new(Ipvs::open().map_err(DataPathError::OpenIpvs)?));
                return Ok(DataPath {
                    kernel: Some(Arc::clone(&kernel)),
                    ..with_plane(kernel, DataPathKind::Kernel)
                });
            }
        };

        let options = lvs_paths::bpf::AcceleratorOptions {
            hook,
            interfaces: settings.interfaces.clone(),
            capacity: settings.connections,
            scheduling,
        };

        match Accelerator::open(&options) {
            Ok(accelerator) => Ok(with_plane(Arc::new(Mutex::new(accelerator)), settings.kind)),
            Err(e) if settings.kind == DataPathKind::Auto => {
                tracing::warn!(
                    error = %e,
                    "lvs: cannot use BPF; the daemon forwards all packets itself, which is slower"
                );
                Ok(in_daemon(Some(e.to_string())))
            }
            Err(e) => Err(DataPathError::OpenAccelerator(settings.kind, e)),
        }
    }

    /// See [`masquerade::refresh`]. With ip_vs, the firewall masquerades packets itself.
    pub fn refresh_masquerading(
        &self,
        root: &Root,
        services: &[(Service, Vec<Server>)],
    ) -> std::io::Result<()> {
        if self.kernel.is_some() { Ok(()) } else { masquerade::refresh(&self.masquerading, root, services) }
    }

    /// Diverts packets for these services to the daemon when they reach the kernel's stack.
    pub fn capture_services(
        &mut self,
        services: &[(Service, Vec<Server>)],
        closed: BTreeSet<ServiceKey>,
    ) -> Result<(), DataPathError> {
        if self.kernel.is_some() {
            return Ok(());
        }

        if let Some(table) = &self.table {
            let sources = source_addresses(services, &lock(&self.masquerading))?;
            lock(table).set_sources(sources);
        }

        let trap = match &mut self.trap {
            Some(trap) => trap,
            none => {
                let inner = lock(&self.masquerading).inner();
                none.insert(PacketTrap::start(inner, self.scheduling)?)
            }
        };

        trap.set_closing_services(closed);
        trap.set(services).map_err(DataPathError::Io)
    }

    /// Adds these services to the set whose packets are captured. Returns false if [`Self::capture_services`] must be called first.
    pub fn extend_capture(&mut self, services: &[(Service, Vec<Server>)]) -> Result<bool, DataPathError> {
        if let Some(table) = &self.table {
            let sources = source_addresses(services, &lock(&self.masquerading))?;
            lock(table).add_sources(sources);
        }
        self.trap.as_mut().map_or(Ok(false), |trap| trap.add(services)).map_err(DataPathError::Io)
    }

    /// See [`PacketTrap::is_flushed`].
    pub fn is_flushed(&self) -> bool {
        self.trap.as_ref().is_some_and(PacketTrap::is_flushed)
    }

    /// See [`PacketTrap::blocked`].
    pub fn blocked(
        &mut self,
        services: impl Iterator<Item = ServiceKey>,
    ) -> std::io::Result<Vec<BlockedService>> {
        self.trap.as_mut().map_or(Ok(Vec::new()), |trap| trap.blocked(services))
    }

    /// Returns the virtual addresses that routing does not deliver to the `input` hook. Only the first 256 addresses are looked
    /// up.
    pub fn absent_addresses(
        &self,
        services: impl Iterator<Item = ServiceKey>,
    ) -> Result<Vec<IpAddr>, DataPathError> {
        const LOOKUPS_MAX: usize = 256;

        if self.kernel.is_none() && self.scheduling == Scheduling::BeforeFirewall {
            return Ok(Vec::new());
        }

        let address =
            |key| if let ServiceKey::Port { address, .. } = key { Some(address.ip()) } else { None };
        let addresses: BTreeSet<IpAddr> = services.filter_map(address).collect();
        let kernel = interfaces::RtnetlinkSocket::open().map_err(DataPathError::AddressLookup)?;
        let is_not_local = |ip: &IpAddr| !kernel.route(*ip).is_ok_and(|route| route.is_local);

        Ok(addresses.into_iter().take(LOOKUPS_MAX).filter(is_not_local).collect())
    }

    /// Stops the daemon's forwarding. From now on, the trap's nftables rules drop the packets that the daemon would have received.
    pub fn pause_processing(&mut self) {
        self.trap = None;
    }

    pub fn maintain_trap(&mut self) {
        for trap in self.trap.iter_mut() {
            trap.reconcile();
        }
    }

    pub fn status(&self) -> PathStatus {
        let view = lock(&self.plane).path();
        let masqueraded_servers = lock(&self.masquerading).masqueraded_servers();

        PathStatus {
            kind: self.kind,
            fallback_reason: self.fallback_reason.clone(),
            view,
            daemon: self.trap.as_ref().map(|trap| TrapView { masqueraded_servers, ..trap.view() }),
        }
    }

    /// Activates this data path's programs, and removes those of any earlier daemon.
    pub fn attach(&self) -> Result<(), DataPathError> {
        if self.table.is_some() || self.kernel.is_some() {
            return detach_stale_programs();
        }
        lock(&self.plane).maintain(reactor::clock::now()).map_err(DataPathError::Plane)
    }

    /// Loads connections into the plane, and returns how many did not fit.
    pub fn adopt(&self, connections: &[Connection]) -> Result<usize, DataPathError> {
        let adopt =
            |chunk| lock(&self.plane).adopt(chunk, reactor::clock::now()).map_err(DataPathError::Plane);
        connections.chunks(CONNECTIONS_PER_BATCH).map(adopt).sum()
    }

    /// Removes the data path from the kernel. With `keep_trap`, the trap drops the services' packets until the next data path is
    /// ready.
    pub fn close(mut self, owned: &[ServiceKey], keep_trap: bool) -> Result<(), DataPathError> {
        if self.kernel.is_some() {
            let mut plane = lock(&self.plane);
            let removed = owned.iter().try_for_each(|key| plane.remove_service(key));
            return removed.and(plane.close()).map_err(DataPathError::Plane);
        }

        let mut trap_result = Ok(());
        if !keep_trap {
            // This also removes an earlier daemon's trap.
            let inner = lock(&self.masquerading).inner();
            let trap = self.trap.take().map_or_else(|| PacketTrap::start(inner, self.scheduling), Ok);
            trap_result = trap.and_then(|trap| trap.close()).map_err(DataPathError::Io);
        }

        drop(self.trap.take());
        let closed = lock(&self.plane).close().map_err(DataPathError::Plane);
        closed.and(trap_result).and(if self.table.is_some() { detach_stale_programs() } else { Ok(()) })
    }
}

fn detach_stale_programs() -> Result<(), DataPathError> {
    lvs_paths::bpf::withdraw().map_err(DataPathError::DetachStalePrograms)
}

pub fn connections(plane: &SharedPlane) -> Result<Vec<Connection>, DataPathError> {
    let mut all = Vec::new();
    walk(plane, &mut |chunk| all.extend_from_slice(chunk))?;
    Ok(all)
}

/// Returns this host's source address for each full NAT or masqueraded server that it has a route to.
fn source_addresses(
    services: &[(Service, Vec<Server>)],
    plane: &MasqueradingPlane,
) -> Result<BTreeMap<IpAddr, IpAddr>, DataPathError> {
    let servers = services.iter().flat_map(|(service, servers)| {
        servers
            .iter()
            .filter(|s| s.forward == ForwardMethod::FullNat || plane.is_masqueraded(&service.key, s.address))
    });
    let servers: BTreeSet<IpAddr> = servers.map(|server| server.address.ip()).collect();
    if servers.is_empty() {
        return Ok(BTreeMap::new());
    }

    let kernel = interfaces::RtnetlinkSocket::open().map_err(DataPathError::RouteLookup)?;
    Ok(servers.into_iter().filter_map(|ip| Some((ip, kernel.route(ip).ok()?.source?))).collect())
}

/// Passes all connections to `on_chunk` in chunks, without holding the plane's lock during the callback.
pub fn walk(plane: &SharedPlane, on_chunk: &mut dyn FnMut(&[Connection])) -> Result<(), PlaneError> {
    let mut next_cursor = Some(0);
    let mut found = Vec::new();

    while let Some(cursor) = next_cursor {
        found.clear();
        next_cursor = lock(plane).walk(cursor, reactor::clock::now(), &mut found)?;

        if !found.is_empty() {
            on_chunk(&found);
        }
    }

    Ok(())
}
