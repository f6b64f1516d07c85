//! Reconciles a plane with the planned state, using the fewest changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use base::{Mono, SharedSort};

use crate::director::server_state::{PlanInputs, RealServerState, ServicePlan};
use crate::director::{Director, DirectorEffect};
use crate::model::{
    Counters, ExpireScope, Plane, PlaneError, Server, ServerStats, Service, ServiceKey, ServiceStats,
};

impl Director {
    /// Corrects every difference between the desired state and the state from the last [`Self::update_stats`].
    pub fn reconcile(&mut self, plane: &mut dyn Plane, now: Mono) {
        let mut faults = BTreeMap::new();
        let timeouts = self.timeouts();
        if self.actual_timeouts != Some(timeouts) {
            match plane.set_timeouts(timeouts) {
                Ok(()) => self.actual_timeouts = Some(timeouts),
                Err(error) => drop(faults.insert(None, format!("cannot set the timeouts: {error}"))),
            }
        }

        let keys = self.retained.owned.iter().chain(self.desired.keys()).chain(self.manual_changes.keys());
        for key in keys.copied().collect::<BTreeSet<_>>() {
            if let Err(error) = self.reconcile_service(&key, plane, now) {
                faults.insert(Some(key), format!("cannot apply the configuration of {key}: {error}"));
            }
        }

        let new = faults.iter().filter(|(key, message)| self.faults.get(key) != Some(message));
        self.effects.extend(new.map(|(_, message)| DirectorEffect::Warning(message.clone())));
        self.faults = faults;
    }

    /// Takes ownership of all services in the plane, regardless of who created them.
    pub fn adopt_all_services(&mut self) {
        let new = self.actual.keys().filter(|key| self.retained.owned.insert(**key));
        for key in new {
            for awaiting in self.awaiting_config.iter_mut() {
                awaiting.extend([*key]);
            }
        }
    }

    /// The services in the plane, with their servers.
    pub fn services(&self) -> Vec<(Service, Vec<Server>)> {
        self.actual.values().map(with_servers).collect()
    }

    /// One service with its servers, if ipvsadm lists it.
    pub fn listed_service(&self, key: &ServiceKey) -> Option<(Service, Vec<Server>)> {
        self.actual.get(key).filter(|_| self.is_listed(key)).map(with_servers)
    }

    /// The services that were removed from their file and are still draining their connections.
    pub fn closed_services(&self) -> BTreeSet<ServiceKey> {
        self.plans.iter().filter(|(_, plan)| plan.is_leaving).map(|(key, _)| *key).collect()
    }

    /// The services that this director created.
    pub fn owned(&self) -> impl Iterator<Item = &ServiceKey> {
        self.retained.owned.iter()
    }

    /// Deletes a file's services without draining them, because their connections continue on another director. A drain would end
    /// them there: it asks iSCSI sessions to log out, and syncs the expiry of the remaining connections.
    pub fn delete_services_of(&mut self, path: &str, plane: &mut dyn Plane) {
        let (deleted, others) =
            std::mem::take(&mut self.desired).into_iter().partition(|(_, (file, _))| file == path);
        self.desired = others;

        for (key, (_, service)) in deleted {
            if let Some(history) = self.histories.get_mut(&key) {
                history.shutdown(&service, &mut self.effects);
            }

            self.manual_changes.remove(&key);
            match plane.remove_service(&key) {
                Ok(()) => self.discard_service_state(&key),
                Err(error) => self
                    .effects
                    .push(DirectorEffect::Warning(format!("cannot delete {key}: {error}; draining it"))),
            }
        }
    }

    fn is_awaiting_config(&self, key: &ServiceKey) -> bool {
        self.awaiting_config.as_ref().is_some_and(|awaiting| awaiting.contains(key))
    }

    pub(crate) fn discard_service_state(&mut self, key: &ServiceKey) {
        self.server_count -= self.actual.remove(key).map_or(0, |actual| actual.servers.len());
        self.plans.remove(key);

        for awaiting in self.awaiting_config.iter_mut() {
            _ = awaiting.remove(key);
        }

        self.retained.owned.remove(key);
        if !self.desired.contains_key(key) {
            self.histories.remove(key);
        }
    }

    pub(crate) fn remove_server(
        &mut self,
        key: &ServiceKey,
        server: SocketAddr,
        plane: &mut dyn Plane,
    ) -> Result<(), PlaneError> {
        let Some(actual) = self.actual.get_mut(key) else { return Ok(()) };
        if let Some(at) = actual.servers.iter().position(|stats| stats.server.address == server) {
            plane.remove_server(key, server)?;
            actual.servers.remove(at);
            self.server_count -= 1;
        }
        Ok(())
    }

    /// Returns `None` if the service needs no action.
    fn plan(&mut self, key: &ServiceKey, now: Mono) -> Option<ServicePlan> {
        let mut history = self.histories.remove(key).unwrap_or_default();
        let mut effects = Vec::new();
        let inputs = PlanInputs { health: &self.health, drains: &self.drains, now };
        let is_owned = self.retained.owned.contains(key) && !self.is_awaiting_config(key);

        let plan = match (self.merged_service(key), self.actual.get(key)) {
            (Some(merged), _) => Some(history.plan(&merged, &inputs, &mut effects)),
            (None, Some(actual)) if is_owned => Some(ServicePlan {
                service: actual.service.clone(),
                is_leaving: true,
                has_quorum: true,
                servers: Vec::new(),
            }),
            (None, _) => None,
        };

        self.effects.append(&mut effects);
        self.histories.insert(*key, history);
        plan
    }

    pub(crate) fn reconcile_service(
        &mut self,
        key: &ServiceKey,
        plane: &mut dyn Plane,
        now: Mono,
    ) -> Result<(), PlaneError> {
        let Some(mut plan) = self.plan(key, now) else {
            self.plans.remove(key);
            if !self.actual.contains_key(key) && !self.is_awaiting_config(key) {
                self.discard_service_state(key);
            }

            return Ok(());
        };

        self.retained.owned.insert(*key);
        if !self.actual.contains_key(key) {
            self.set_service(&plan.service, plane)?;
        }

        let (Some(actual), Some(history)) = (self.actual.get(key), self.histories.get_mut(key)) else {
            return Ok(());
        };

        let expired = history.retain_draining_servers(&mut plan, actual, now);
        let old_flags = actual.service.flags;
        history.trim(&plan);

        let old = self.plans.insert(*key, plan.clone());
        for (server, has_active_connections) in expired {
            if has_active_connections {
                let message =
                    format!("{key}: removed {server} and its connections because its drain timeout expired");
                self.effects.push(DirectorEffect::Warning(message));
            }

            plane.expire_connections(key, server, ExpireScope::All)?;
            self.remove_server(key, server, plane)?;
        }

        let is_in_the_way = plan.is_leaving && !plan.servers.is_empty() && self.hides_all_ports(key);
        if is_in_the_way {
            let message =
                format!("{key}: removed without draining, because it would hide the service for all ports");
            self.effects.push(DirectorEffect::Warning(message));
        }

        if is_in_the_way || plan.is_leaving && plan.servers.is_empty() {
            plane.remove_service(key)?;
            self.discard_service_state(key);
            return Ok(());
        }

        // While weights change, keep flag-1 and flag-3 set if either the old or the new service has them, so that no client is refused
        // in between.
        let service = plan.effective_service();
        let mut interim = service.clone();
        interim.flags.fallback |= old_flags.fallback;
        interim.flags.third |= old_flags.third;
        self.set_service(&interim, plane)?;

        let result = self.set_servers(&plan, plane).and(self.set_service(&service, plane));
        result.and(self.release_clients(&plan, old.as_ref(), plane))
    }

    /// Whether the service takes connections from a desired service for all ports of its address.
    fn hides_all_ports(&self, key: &ServiceKey) -> bool {
        let ServiceKey::Port { protocol, address } = *key else { return false };

        self.desired.contains_key(&ServiceKey::Port { protocol, address: SocketAddr::new(address.ip(), 0) })
    }

    fn set_service(&mut self, service: &Service, plane: &mut dyn Plane) -> Result<(), PlaneError> {
        if self.actual.get(&service.key).is_none_or(|actual| actual.service != *service) {
            plane.set_service(service)?;
            let new = || ServiceStats {
                service: service.clone(),
                counters: Counters::default(),
                servers: Vec::new(),
            };

            self.actual.entry(service.key).or_insert_with(new).service = service.clone();
        }
        Ok(())
    }

    /// Applies the planned servers. If the plane rejects one server, the others still get their weights.
    fn set_servers(&mut self, plan: &ServicePlan, plane: &mut dyn Plane) -> Result<(), PlaneError> {
        let Some(actual) = self.actual.get_mut(&plan.service.key) else { return Ok(()) };
        let current: BTreeMap<SocketAddr, Server> =
            actual.servers.iter().map(|s| (s.server.address, s.server)).collect();
        let mut changed: Vec<Server> = plan.servers.iter().map(|planned| planned.server).collect();

        changed.retain(|server| current.get(&server.address) != Some(server));

        // Enable the replacement servers before setting existing servers to weight 0. New servers keep their order.
        changed.shared_sort_by_key(|server| server.weight == 0 && current.contains_key(&server.address));
        let mut result = Ok(());

        for server in changed {
            if let Err(error) = plane.set_server(&plan.service.key, &server) {
                result = result.and(Err(PlaneError(format!("{}: {error}", server.address))));
                continue;
            }
            match actual.servers.iter_mut().find(|stats| stats.server.address == server.address) {
                Some(stats) => stats.server = server,
                None => {
                    actual.servers.insert(0, zeroed_stats(server));
                    self.server_count += 1;
                }
            }
        }

        result
    }

    /// Moves clients off the servers that have just left the rotation, by expiring their templates and UDP connections. Also requests
    /// the logout of iSCSI sessions on a drained or removed server.
    fn release_clients(
        &mut self,
        plan: &ServicePlan,
        old: Option<&ServicePlan>,
        plane: &mut dyn Plane,
    ) -> Result<(), PlaneError> {
        let key = &plan.service.key;
        for planned in plan.servers.iter().filter(|planned| planned.state.evicts_bound_clients()) {
            let address = planned.server.address;
            let previous = old.and_then(|old| old.servers.iter().find(|old| old.server.address == address));
            if previous.is_some_and(|previous| previous.state == planned.state) {
                continue;
            }

            let stats =
                self.actual.get(key).and_then(|a| a.servers.iter().find(|s| s.server.address == address));

            if matches!(planned.state, RealServerState::Leaving | RealServerState::Drained) {
                let state = planned.state.as_str();
                let active = stats.map_or(0, |stats| stats.active);
                self.effects.push(DirectorEffect::LogInfo(format!(
                    "{key}: {address} is {state}; active connections: {active}"
                )));

                if self.histories.get(key).is_some_and(|history| history.is_iscsi(key, address)) {
                    self.effects.push(DirectorEffect::RequestLogout(*key, address));
                }
            }

            // A drained server keeps its persistent clients as long as it has active connections.
            let is_bound =
                planned.state == RealServerState::Drained && stats.is_some_and(|stats| stats.active > 0);
            if !is_bound {
                plane.expire_connections(key, address, ExpireScope::Unbound)?;
            }
        }

        Ok(())
    }
}

fn with_servers(stats: &ServiceStats) -> (Service, Vec<Server>) {
    (stats.service.clone(), stats.servers.iter().map(|s| s.server).collect())
}

pub(crate) fn zeroed_stats(server: Server) -> ServerStats {
    let counters = Counters::default();
    ServerStats { server, active: 0, inactive: 0, templates: 0, is_overloaded: false, counters }
}
