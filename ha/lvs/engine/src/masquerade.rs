//! Makes NAT work with a MASQUERADE rule, as ip_vs does with `net.ipv4.vs.conntrack`.
//!
//! The firewall never sees the packets of services. If it would masquerade those for a real server, the plane uses full NAT for that
//! server, which has the same effect. The director and ipvsadm still see NAT.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use base::{Mono, Root};
use linux::interfaces::RtnetlinkSocket;
use lvs_core::model::{
    Connection, ConnectionChanges, ExpireScope, Flows, ForwardMethod, PathView, Plane, PlaneError,
    PredictedServer, Server, Service, ServiceKey, ServiceStats, SharedPlane, Timeouts, Tuple,
};
use lvs_paths::trap::{OutgoingFlow, SourceNatRules};

use crate::{conntrack_setting, lock};

/// A plane that substitutes full NAT for masqueraded NAT. Packets bypass it, and use the inner plane directly.
pub struct MasqueradingPlane {
    inner: SharedPlane,
    /// Empty while the setting is off.
    rules: Arc<SourceNatRules>,
    /// The NAT servers that have full NAT in the inner plane.
    masqueraded: BTreeSet<(ServiceKey, SocketAddr)>,
}

fn should_masquerade(rules: &SourceNatRules, service: &ServiceKey, server: &Server) -> io::Result<bool> {
    if server.forward != ForwardMethod::Nat || rules.is_empty() {
        return Ok(false);
    }

    // No packet leaves for a server that is local or unreachable.
    let kernel = RtnetlinkSocket::open()?;
    let route = kernel.route(server.address.ip()).ok().filter(|route| !route.is_local);
    let Some((link, source)) = route.and_then(|route| Some((route.link, route.source?))) else {
        return Ok(false);
    };

    let protocol = match service {
        ServiceKey::Port { protocol, .. } => Some(*protocol),
        ServiceKey::Mark { .. } => None,
    };
    let link_name = &kernel.link(link)?.name;

    Ok(rules.masquerades(&OutgoingFlow { protocol, server: server.address, link, link_name, source }))
}

/// Follows changes of the setting, the firewall and the routes. `services` must be the plane's current contents.
pub fn refresh(
    plane: &Mutex<MasqueradingPlane>,
    root: &Root,
    services: &[(Service, Vec<Server>)],
) -> io::Result<()> {
    // The plane stays unlocked during the lookups, because connection sync waits for it.
    let old = Arc::clone(&lock(plane).rules);
    let rules = if conntrack_setting::is_enabled(root)? {
        old.read_if_changed()?.map_or(old, Arc::new)
    } else {
        Arc::default()
    };
    lock(plane).rules = Arc::clone(&rules);

    for (service, servers) in services {
        for server in servers.iter().filter(|server| server.forward == ForwardMethod::Nat) {
            let is_wanted = should_masquerade(&rules, &service.key, server)?;
            let mut plane = lock(plane);

            if is_wanted != plane.is_masqueraded(&service.key, server.address) {
                plane.store_server(&service.key, server, is_wanted).map_err(io::Error::other)?;
            }
        }
    }
    Ok(())
}

impl MasqueradingPlane {
    pub fn new(inner: SharedPlane) -> MasqueradingPlane {
        MasqueradingPlane { inner, rules: Arc::default(), masqueraded: BTreeSet::new() }
    }

    pub fn inner(&self) -> SharedPlane {
        Arc::clone(&self.inner)
    }

    pub fn is_masqueraded(&self, service: &ServiceKey, server: SocketAddr) -> bool {
        self.masqueraded.contains(&(*service, server))
    }

    pub fn masqueraded_servers(&self) -> usize {
        self.masqueraded.len()
    }

    fn store_server(
        &mut self,
        service: &ServiceKey,
        server: &Server,
        is_masqueraded: bool,
    ) -> Result<(), PlaneError> {
        let forward = if is_masqueraded { ForwardMethod::FullNat } else { server.forward };
        lock(&self.inner).set_server(service, &Server { forward, ..*server })?;

        if is_masqueraded {
            self.masqueraded.insert((*service, server.address));
        } else {
            self.masqueraded.remove(&(*service, server.address));
        }
        Ok(())
    }

    fn as_configured(&self, mut stats: ServiceStats) -> ServiceStats {
        for entry in &mut stats.servers {
            if self.is_masqueraded(&stats.service.key, entry.server.address) {
                entry.server.forward = ForwardMethod::Nat;
            }
        }
        stats
    }
}

impl Plane for MasqueradingPlane {
    fn set_service(&mut self, service: &Service) -> Result<(), PlaneError> {
        lock(&self.inner).set_service(service)
    }

    fn remove_service(&mut self, service: &ServiceKey) -> Result<(), PlaneError> {
        lock(&self.inner).remove_service(service)?;
        self.masqueraded.retain(|(key, _)| key != service);
        Ok(())
    }

    fn set_server(&mut self, service: &ServiceKey, server: &Server) -> Result<(), PlaneError> {
        let is_masqueraded = should_masquerade(&self.rules, service, server).map_err(|error| {
            PlaneError(format!("cannot look up the route to {}: {error}", server.address))
        })?;

        self.store_server(service, server, is_masqueraded)
    }

    fn remove_server(&mut self, service: &ServiceKey, server: SocketAddr) -> Result<(), PlaneError> {
        lock(&self.inner).remove_server(service, server)?;
        self.masqueraded.remove(&(*service, server));
        Ok(())
    }

    fn set_timeouts(&mut self, timeouts: Timeouts) -> Result<(), PlaneError> {
        lock(&self.inner).set_timeouts(timeouts)
    }

    fn expire_connections(
        &mut self,
        service: &ServiceKey,
        server: SocketAddr,
        scope: ExpireScope,
    ) -> Result<(), PlaneError> {
        lock(&self.inner).expire_connections(service, server, scope)
    }

    fn stats(&mut self) -> Result<Vec<ServiceStats>, PlaneError> {
        let all = lock(&self.inner).stats()?;
        Ok(all.into_iter().map(|stats| self.as_configured(stats)).collect())
    }

    fn stats_for_service(&mut self, service: &ServiceKey) -> Result<Option<ServiceStats>, PlaneError> {
        let stats = lock(&self.inner).stats_for_service(service)?;
        Ok(stats.map(|stats| self.as_configured(stats)))
    }

    fn zero(&mut self, service: Option<&ServiceKey>) -> Result<(), PlaneError> {
        lock(&self.inner).zero(service)
    }

    fn walk(&mut self, from: u64, now: Mono, found: &mut Vec<Connection>) -> Result<Option<u64>, PlaneError> {
        lock(&self.inner).walk(from, now, found)
    }

    fn predict(
        &mut self,
        service: &ServiceKey,
        tuple: &Tuple,
        now: Mono,
    ) -> Result<PredictedServer, PlaneError> {
        lock(&self.inner).predict(service, tuple, now)
    }

    fn path(&mut self) -> PathView {
        lock(&self.inner).path()
    }

    fn track_changes(&mut self, enabled: bool) -> Result<(), PlaneError> {
        lock(&self.inner).track_changes(enabled)
    }

    fn changes(&mut self, now: Mono) -> Result<ConnectionChanges, PlaneError> {
        lock(&self.inner).changes(now)
    }

    fn adopt(&mut self, connections: &[Connection], now: Mono) -> Result<usize, PlaneError> {
        lock(&self.inner).adopt(connections, now)
    }

    fn maintain(&mut self, now: Mono) -> Result<(), PlaneError> {
        lock(&self.inner).maintain(now)
    }

    fn flows(&mut self) -> Option<&mut dyn Flows> {
        None
    }

    fn close(&mut self) -> Result<(), PlaneError> {
        lock(&self.inner).close()
    }
}
