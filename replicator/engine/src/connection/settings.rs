//! Configures a connection, and keeps its options the same on both nodes. See also [`crate::dual_primary_grant`].

use base::Mono;
use base::invariant::{Checked, require};
use block::Bufs;
use replicator_formats::conf::options::NetOptions;
use replicator_formats::conf::request::OptionChanges;
use replicator_formats::wire::packet::{ProtocolSettings, SyncParam};
use replicator_formats::wire::{ConnectionState, DataPacket, Role};

use super::{Connection, ConnectionStage};
use crate::dual_primary_grant::PairRoles;
use crate::net_config::NetConfig;
use crate::options::{check_algorithms, check_protocol, invalid_option};
use crate::reply::RequestRefusal;
use crate::resource::{Context, SharedState};
use crate::{error_code, violations};

fn net_mut(resource: &mut SharedState) -> Checked<&mut NetConfig> {
    require(resource.net.as_mut(), "an active connection has a configuration")
}

/// Adopts the digests that the peer's administrator changed for both nodes.
pub(super) fn adopt_peer_digests(resource: &mut SharedState, param: &SyncParam) -> Checked {
    let options = &mut net_mut(resource)?.options;
    param.verify.as_str().clone_into(&mut options.verify_alg);
    param.csums.as_str().clone_into(&mut options.csums_alg);

    resource.configure();
    resource.update_negotiated_params();

    Ok(())
}

fn roles(resource: &SharedState) -> PairRoles {
    let states = resource.states();
    if resource.machine.is_repromoting()
        || states.iter().any(|(_, state)| state.connection < ConnectionState::Connected)
    {
        PairRoles::Unknown
    } else if states.iter().any(|(_, state)| (state.role, state.peer) == (Role::Primary, Role::Primary)) {
        PairRoles::BothPrimary
    } else {
        PairRoles::Other
    }
}

impl Connection {
    /// Records what the cluster's configuration says about a resource that is about to connect. The guard does not change if a
    /// connection is active, because the connect request then fails.
    pub fn prepare(
        &mut self,
        cx: &mut Context<'_>,
        has_peer: bool,
        is_service: bool,
        has_alternate_paths: bool,
    ) {
        if !self.is_active() {
            cx.update_guard(|guard| {
                guard.set_peer(has_peer);
                guard.is_service |= is_service;
            });
        }
        self.paths.set_redundant(has_alternate_paths);
    }

    /// Configures the connection, and starts connecting.
    pub fn connect(&mut self, cx: &mut Context<'_>, mut net: NetConfig) -> Result<(), RequestRefusal> {
        check_protocol(&net.options)?;
        check_algorithms(&net.options, &NetOptions::default())?;
        let set = net.options.differences_from(&NetOptions::default());
        cx.env.ineffective_options.log(&format!("drbd {}", cx.resource.name), set);

        if self.is_active() {
            let message = "Device has a net-config (use disconnect first)";
            return Err(RequestRefusal::new(error_code::NET_CONFIGURED, message.into()));
        }
        if net.discard_my_data && cx.resource.is_primary() {
            let message = "--discard-my-data not allowed when primary.";
            return Err(RequestRefusal::new(error_code::DISCARD_IMPOSSIBLE, message.into()));
        }

        // Restore the previous process's allowance for two primaries. A disconnect would have removed it.
        let grant = cx.env.persisted_config().dual_primary_grants.get(&cx.resource.name).cloned();
        net.temporary_grant = grant.filter(|_| !net.options.allow_two_primaries);
        net.options.allow_two_primaries |= net.temporary_grant.is_some();

        let local = net.local;
        cx.resource.net = Some(net);
        cx.resource.configure();
        self.reset(cx);

        // Apply the guard before listening. The resource is guarded even if its address is unavailable, so from now on its data must
        // be treated as possibly stale.
        let now = cx.env.now;
        cx.apply_guard();
        if let Err(error) = self.paths.listen(&mut cx.env.sockets, cx.resource.key(), local) {
            let reason = format!("Local address {local}: {error}");
            self.last_error = Some(reason.clone().into());
            return Err(RequestRefusal::new(error_code::LOCAL_ADDR, reason));
        }

        self.stage = ConnectionStage::Waiting(now);
        self.expect_peer(now);

        Ok(())
    }

    /// Changes the options, and notifies the peer if it is connected.
    pub fn change_options(
        &mut self,
        cx: &mut Context<'_>,
        changes: &OptionChanges,
    ) -> Result<(), RequestRefusal> {
        let net = net_mut(cx.resource)?;
        let mut options = net.options.clone();
        options.apply(changes).map_err(invalid_option)?;
        check_protocol(&options)?;
        check_algorithms(&options, &net.options)?;

        let is_connected = self.is_established();
        let fixed = |o: &NetOptions| (o.data_integrity_alg.clone(), o.cram_hmac_alg.clone());
        if is_connected && fixed(&options) != fixed(&net.options) {
            let message = "cannot change data-integrity-alg or cram-hmac-alg while connected: they are negotiated in the handshake; \
                     disconnect first";
            return Err(RequestRefusal::new(error_code::INVALID_REQUEST, message.into()));
        }

        net.options = options;
        net.update_dual_primary_grant(cx.env.now, changes);
        let settings = net.settings()?;
        let param = net.sync_param()?;
        let set = net.options.differences_from(&NetOptions::default());
        cx.resource.configure();
        cx.env.ineffective_options.log(&format!("drbd {}", cx.resource.name), set);

        if is_connected {
            self.send_data(cx, 0, &DataPacket::ProtocolUpdate(Box::new(settings)), Bufs::new());
            self.send_data(cx, 0, &DataPacket::SyncParam(Box::new(param)), Bufs::new());
            cx.resource.update_negotiated_params();
        }
        cx.update_io_gates();
        cx.persist_dual_primary_grant();

        Ok(())
    }

    /// Applies a change that the peer's administrator made for both nodes.
    pub(super) fn adopt_peer_settings(&self, cx: &mut Context<'_>, settings: &ProtocolSettings) -> Checked {
        let peer_expires_grants = self.link().is_some_and(|link| link.peer_expires_grants);
        net_mut(cx.resource)?.adopt_peer_settings(cx.env.now, settings, peer_expires_grants);

        cx.resource.configure();
        cx.resource.update_negotiated_params();
        cx.update_io_gates();
        cx.persist_dual_primary_grant();
        cx.env.wake_now();

        Ok(())
    }

    /// Ends a temporary allowance for two primaries if it is due, and returns the next deadline.
    pub fn poll_dual_primary_grant(&mut self, cx: &mut Context<'_>) -> Mono {
        let now = cx.env.now;
        let roles = roles(cx.resource);
        let Some(grant) = cx.resource.net.as_mut().and_then(|net| net.temporary_grant.as_mut()) else {
            return Mono::NEVER;
        };

        let before = grant.clone();
        if let Some(reason) = grant.update(now, roles) {
            violations::report(self.end_dual_primary_grant(cx, reason));
            return Mono::NEVER;
        }

        let due = grant.next_deadline();
        if *grant != before {
            cx.persist_dual_primary_grant();
        }

        // An overdue allowance that cannot end yet is rechecked on each state change.
        if due > now { due } else { Mono::NEVER }
    }

    /// Ends the allowance, so that at most one node may be primary.
    pub(super) fn end_dual_primary_grant(&mut self, cx: &mut Context<'_>, reason: &str) -> Checked {
        let net = net_mut(cx.resource)?;
        net.temporary_grant = None;
        net.options.allow_two_primaries = false;
        let must_notify_peer = self.link().is_some_and(|link| !link.peer_expires_grants);
        let settings = net.settings().ok().filter(|_| must_notify_peer);

        cx.resource.configure();
        tracing::info!(resource = %cx.resource.name, %reason, "the temporary allowance for two primaries from net-options has ended");
        cx.resource.update_negotiated_params();
        cx.update_io_gates();

        if let Some(settings) = settings {
            self.send_data(cx, 0, &DataPacket::ProtocolUpdate(Box::new(settings)), Bufs::new());
        }
        cx.persist_dual_primary_grant();

        Ok(())
    }
}
