//! Answers the NVMe state machine's questions from the subsystems and from the snapshot of the targets.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

use base::Entropy;
use nvme::Key;
use target_config::backend::{Account, TargetSnapshot};
use target_config::service_targets::covers;
use target_nvme::{Controller, ControllerIdentity, Directory, DiscoveryLog, HostAccess, PathState, Refusal};

use super::device_holders::SessionPath;
use super::nvme::{NvmeConfig, Subsystem};
use super::shared::EngineShared;

pub(crate) struct NvmeDirectory(pub Arc<EngineShared>);

impl Subsystem {
    /// What it grants a host at an address, on any port.
    fn access(&self, host: &str, local: SocketAddr) -> Option<&Arc<HostAccess>> {
        let is_served = |address: &SocketAddr| covers(*address, SocketAddr::new(local.ip(), address.port()));

        self.hosts.get(&host.to_ascii_lowercase()).filter(|_| self.addresses.iter().any(is_served))
    }
}

/// What stays the same when a host reconnects a path.
fn session_path(ControllerIdentity { host_id, addresses, .. }: &ControllerIdentity) -> SessionPath {
    let mut hasher = DefaultHasher::new();
    (host_id, addresses.peer.ip(), addresses.local.ip()).hash(&mut hasher);
    let [isid @ .., high, low] = hasher.finish().to_be_bytes();

    (isid, u16::from_be_bytes([high, low]))
}

impl NvmeDirectory {
    fn target_name(&self, controller: &Controller) -> Option<String> {
        Some(self.0.nvme.config().subsystems.get(&controller.identity.subsystem)?.target.clone())
    }

    /// A controller's target, if this node has it.
    pub fn target(&self, controller: &Controller) -> Option<Arc<TargetSnapshot>> {
        self.0.snapshot().target_by_name(&self.target_name(controller)?).cloned()
    }

    /// The target's account that has `secret`.
    pub fn account<'a>(target: &'a TargetSnapshot, host: &str, secret: Option<&Key>) -> Option<&'a Account> {
        let text = secret?.reveal();

        target.auth_for_initiator(host).incoming.iter().find(|account| account.password.0 == text)
    }

    fn has_lease_for(&self, target: &TargetSnapshot) -> bool {
        target.service.as_ref().is_none_or(|service| !service.is_clustered())
            || self.0.config.services.has_lease()
    }
}

impl Directory for NvmeDirectory {
    fn is_current(&self, host: &str) -> bool {
        self.0.config.services.login_gates.admit(NvmeConfig::GATE, host)
    }

    fn access(&self, subsystem: &str, host: &str, local: SocketAddr) -> Result<Arc<HostAccess>, Refusal> {
        let config = self.0.nvme.config();
        let subsystem = config.subsystems.get(subsystem).ok_or(Refusal::NotAllowed)?;
        let access = subsystem.access(host, local).ok_or(Refusal::NotAllowed)?;

        if subsystem.is_ready { Ok(Arc::clone(access)) } else { Err(Refusal::Busy) }
    }

    fn discover(&self, host: &str, local: SocketAddr) -> DiscoveryLog {
        let (config, generation) = self.0.nvme.versioned_config();
        let reachable = |portal: &SocketAddr| match portal.ip().is_unspecified() {
            true => (portal.is_ipv4() == local.is_ipv4()).then(|| SocketAddr::new(local.ip(), portal.port())),
            false => Some(*portal),
        };

        let mut entries = Vec::new();
        for (name, subsystem) in config.subsystems.iter().filter(|(_, own)| own.access(host, local).is_some())
        {
            entries
                .extend(subsystem.portals.iter().filter_map(reachable).map(|portal| (name.clone(), portal)));
        }

        DiscoveryLog { generation, entries }
    }

    fn path_state(&self, controller: &Controller, secret: Option<&Key>) -> PathState {
        let ControllerIdentity { host, addresses, .. } = &controller.identity;

        // A pool's disks may have a newer access list than this node's state.
        let admits = |target: &Arc<TargetSnapshot>| {
            target.ready
                && target.acl.admits(host, addresses.peer.ip())
                && (target.auth_for_initiator(host).is_open()
                    || Self::account(target, host, secret).is_some())
        };
        let Some(target) = self.target(controller).filter(admits) else { return PathState::Standby };

        let is_usable = self.has_lease_for(&target)
            && !self.0.config.services.are_logins_held(&target.name)
            && !self.0.config.services.login_gates.is_outdated(&target.name, host)
            && !self.0.admission.refuses_initiator(host)
            && !self.0.is_service_unavailable(&target);
        if is_usable { PathState::Serving } else { PathState::Pending }
    }

    fn has_lease(&self, controller: &Controller) -> bool {
        self.target(controller).is_some_and(|target| self.has_lease_for(&target))
    }

    fn knows_sizes(&self, controller: &Controller) -> bool {
        let config = self.0.nvme.config();
        let subsystem = config.subsystems.get(&controller.identity.subsystem);

        subsystem.is_some_and(|subsystem| subsystem.size_lease.is_valid())
    }

    fn add_controller(&mut self, identity: ControllerIdentity) -> Option<Arc<Controller>> {
        let node_number = self.0.nvme.config().node_number;
        let mut controllers = base::lock(&self.0.nvme.controllers);
        let id = controllers.unused_id(node_number, || reactor::SystemEntropy.next_u64() as u16)?;

        let session = self.0.sessions().allocate_id()?;
        let controller = Arc::new(Controller::new(id, identity, session, self.0.units.new_nexus()));
        controllers.insert(&controller);
        Some(controller)
    }

    fn find_controller(&self, id: u16) -> Option<Arc<Controller>> {
        base::lock(&self.0.nvme.controllers).get(id)
    }

    fn remove_controller(&mut self, controller: &Controller) {
        base::lock(&self.0.nvme.controllers).remove(controller.id);
        self.0.sessions().release_id(controller.session);
    }

    fn record_login(&mut self, controller: &Controller) {
        if let Some(target) = self.target_name(controller) {
            let identity = &controller.identity;
            self.0.config.services.device_holders.record_login(
                &target,
                &identity.host,
                session_path(identity),
            );
        }
    }

    fn record_logout(&mut self, controller: &Controller) {
        if let Some(target) = self.target_name(controller) {
            let identity = &controller.identity;
            self.0.config.services.device_holders.record_logout(
                &target,
                &identity.host,
                session_path(identity),
            );
        }
    }
}
