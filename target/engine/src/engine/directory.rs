//! Looks up targets, accounts and access rules for logins, using the shared snapshot.

use std::net::SocketAddr;
use std::sync::Arc;

use iscsi::chap::Account;
use target_config::backend::{AuthSnapshot, Portal, Redirect, Snapshot, TargetSnapshot};
use target_config::initiator_access::portal_group_tag_for;
use target_core::session::{
    AuthPolicy, FenceScope, LoginDirectory, LoginInitiator, LoginRefusal, PortalAddress, RegisterOutcome,
    SessionKey, SessionLocation, TargetListing, TargetLogin,
};

use super::convert;
use super::shared::EngineShared;

/// The engine's implementation of the session layer's directory.
pub(crate) struct SharedDirectory(pub Arc<EngineShared>);

impl LoginDirectory for SharedDirectory {
    fn discovery_auth(&self) -> AuthPolicy {
        policy(&self.0.snapshot().discovery)
    }

    fn visible_targets(&self, client: &LoginInitiator) -> Vec<TargetListing> {
        let snapshot = self.0.snapshot();
        if snapshot.discovery.is_closed() {
            return Vec::new();
        }

        // If the client connected to an address that is not a portal of any target, hide the targets that are restricted to
        // specific portals.
        let is_served_here =
            snapshot.targets.iter().any(|t| portal_group_tag_for(t.params.portals(), client.local).is_some());
        let visible = snapshot.targets.iter().filter(|t| is_served_here || t.params.portals().is_empty());
        let visible = visible.filter(|t| !snapshot.is_dedicated_to_others(t, client.local));
        let visible = visible.filter(|t| t.acl.admits(client.initiator.as_str(), client.peer.ip()));

        visible
            .map(|t| TargetListing { name: t.name.clone(), portals: portals(&snapshot, t, client) })
            .collect()
    }

    fn login(&self, client: &LoginInitiator, target: &str) -> Result<TargetLogin, LoginRefusal> {
        // A pool publishes its access list before it tells its gate, so the snapshot must be taken after this check.
        if !self.0.config.services.login_gates.admit(target, client.initiator.as_str()) {
            return Err(LoginRefusal::Unavailable);
        }

        let snapshot = self.0.snapshot();
        if !snapshot.online || snapshot.targets.is_empty() {
            // This happens after a restart, until `tgt-admin -e` has created the targets. Initiators retry after "unavailable",
            // but abandon their disks after "not found".
            return Err(LoginRefusal::Unavailable);
        }

        let services = &self.0.config.services;
        if services.are_logins_held(target) {
            return Err(LoginRefusal::Unavailable);
        }

        let unknown_target_refusal =
            || if services.has(target) { LoginRefusal::Unavailable } else { LoginRefusal::NotFound };
        let found = snapshot.target_by_name(target).ok_or_else(unknown_target_refusal)?;
        if found.is_pool() && !found.ready {
            // A pool that is starting has no access list yet.
            return Err(LoginRefusal::Unavailable);
        }

        // A pool's volumes reach a host with an NQN only through NVMe.
        let is_nvme_host = found.is_pool() && nvme::is_nqn(client.initiator.as_str());
        if is_nvme_host || !found.acl.admits(client.initiator.as_str(), client.peer.ip()) {
            let initiator = &client.initiator;
            let ip = client.peer.ip();
            tracing::warn!(
                target = %found.name,
                %initiator,
                %ip,
                "login refused: the initiator is not in the access list"
            );

            // Reply as if the target did not exist, so that an unauthorized initiator cannot probe for names.
            return Err(LoginRefusal::NotFound);
        }

        let portal_group = portal_group_tag_for(found.portals(), client.local);
        if portal_group.is_none() && !found.params.portals().is_empty()
            || snapshot.is_dedicated_to_others(found, client.local)
        {
            tracing::warn!(
                target = %found.name,
                initiator = %client.initiator,
                local_address = %client.local,
                "login refused: the address is not one of the target's portals"
            );
            return Err(LoginRefusal::NotFound);
        }

        let auth = found.auth_for_initiator(client.initiator.as_str());
        if auth.is_closed() {
            tracing::warn!(
                target = %found.name,
                "login refused: the target requires an account, and its last account was deleted"
            );
            return Err(LoginRefusal::NotAuthorized);
        }

        let is_served_elsewhere = found.service.as_ref().is_some_and(|s| {
            !s.allows_local_address(client.local) || s.is_clustered() && !services.has_lease()
        });
        if !found.ready
            || is_served_elsewhere
            || self.0.has_unserved_clustered_lun(found)
            || self.0.is_service_unavailable(found)
        {
            return Err(LoginRefusal::Unavailable);
        }

        if let Some(refusal) = found.redirect.as_ref().and_then(redirect) {
            return Err(refusal);
        }

        Ok(TargetLogin {
            tid: found.tid,
            name: found.name.clone(),
            portal_group,
            alias: String::new(),
            auth: policy(auth),
            params: convert::negotiation(&found.params),
            nop_interval: u32::try_from(found.params.nop_interval).unwrap_or(0),
            nop_count: u32::try_from(found.params.nop_count).unwrap_or(0),
            max_queue_cmd: convert::max_queue_cmd(&found.params),
        })
    }

    fn admit(&self, client: &LoginInitiator) -> Result<(), FenceScope> {
        self.0.admission.admits(client)
    }

    fn register_session(&mut self, key: &SessionKey, thread: u32) -> RegisterOutcome {
        self.0.sessions().register(key, thread)
    }

    fn record_takeover(&mut self, key: &SessionKey, addresses: [std::net::IpAddr; 2]) {
        base::lock(&self.0.name_conflicts).record_takeover(key, addresses, std::time::Instant::now());
    }

    fn find_session(&self, key: &SessionKey) -> Option<SessionLocation> {
        self.0.sessions().find(key)
    }

    fn unregister_session(&mut self, key: &SessionKey, tsih: u16) {
        self.0.sessions().unregister(key, tsih);
    }
}

fn policy(auth: &AuthSnapshot) -> AuthPolicy {
    let account = |a: &target_config::backend::Account| Account {
        user: a.user.clone(),
        secret: a.password.0.as_bytes().to_vec(),
    };
    AuthPolicy {
        incoming: auth.incoming.iter().map(account).collect(),
        outgoing: auth.outgoing.as_ref().map(account),
        algorithms: Vec::new(),
    }
}

/// The portals that `client` can use. A wildcard portal is reported with the connection's local address.
fn portals(
    snapshot: &Snapshot,
    target: &TargetSnapshot,
    client: &LoginInitiator,
) -> Vec<(PortalAddress, u16)> {
    let mut found: Vec<(PortalAddress, u16)> = Vec::new();
    let remote_portals = target.service.iter().flat_map(|served| &served.remote_portals);
    let mut portals: Vec<&Portal> = target.portals().iter().chain(remote_portals).collect();
    if portals.is_empty() {
        portals.extend(snapshot.common_portals());
    }

    for portal in portals {
        let at = portal.address;
        let address = if at.ip().is_unspecified() {
            if at.is_ipv4() != client.local.ip().to_canonical().is_ipv4() {
                continue;
            }
            SocketAddr::new(client.local.ip().to_canonical(), at.port())
        } else {
            at
        };

        let entry = (PortalAddress::Socket(address), portal.tag);
        if !found.contains(&entry) {
            found.push(entry);
        }
    }

    found
}

fn redirect(redirect: &Redirect) -> Option<LoginRefusal> {
    let permanent = redirect.permanent?;
    if redirect.address.is_empty() {
        return None;
    }

    let port = redirect.port.parse().unwrap_or(3260);
    let bare = redirect.address.trim_start_matches('[').trim_end_matches(']');
    let to = match bare.parse() {
        Ok(ip) => PortalAddress::Socket(SocketAddr::new(ip, port)),
        Err(_) => PortalAddress::Host(redirect.address.clone(), port),
    };

    Some(LoginRefusal::Redirect { to, permanent })
}
