//! Restores the resources of the previous daemon process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use replicator_core::peer::RoleRecovery;
use replicator_formats::conf::options::Fencing;
use replicator_formats::conf::request::{DeviceAction, FailureCause, ReplicatorReply, ReplicatorRequest};
use runtime::task;

use super::{KERNEL_RELEASE_TIMEOUT, Replicator, timeout_reply};
use crate::admin::PeerConsultation;
use crate::auto_promote::DeviceOrigin;
use crate::cluster::EncryptionMode;
use crate::engine::ReplicationEngine;
use crate::options::migrate_unknown_digests;
use crate::persisted_config::{PersistedConfig, PersistedConnection, PersistedVolume};
use crate::reply::{RequestRefusal, ok};
use crate::timeouts::{CONFLICT_RETRY_DELAY, ENGINE_CALL_TIMEOUT};
use crate::violations;

/// Retry delay while an address or a disk is unavailable.
const UNAVAILABLE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A part of an earlier process's configuration that could not be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreFailure {
    /// The error message.
    pub message: String,
    /// The affected replicated device and the devices below it. Empty unless the failure concerns a single volume.
    pub devices: Vec<String>,
}

impl RestoreFailure {
    fn new(config: &PersistedConfig, request: &ReplicatorRequest, message: &str) -> RestoreFailure {
        let devices = match request {
            ReplicatorRequest::NewMinor { minor, .. }
            | ReplicatorRequest::Attach { minor, .. }
            | ReplicatorRequest::Device { minor, .. } => {
                std::iter::once(format!("/dev/drbd{minor}")).chain(config.backing_paths(*minor)).collect()
            }
            _ => Vec::new(),
        };
        RestoreFailure { message: message.trim().to_owned(), devices }
    }
}

impl Replicator {
    /// Retries a failing request until `until`, because the previous process may still hold a disk or port.
    pub(super) fn retry_call_until(&self, request: &ReplicatorRequest, until: Instant) -> ReplicatorReply {
        loop {
            let reply = self.call(request);
            if reply.code == 0 || Instant::now() >= until {
                return reply;
            }

            std::thread::sleep(CONFLICT_RETRY_DELAY);
        }
    }

    /// Restores an earlier process's resources. Continues after failures, and returns them.
    ///
    /// A former primary is promoted again once the peer confirms that it is not primary, or if the peer was already absent.
    pub fn restore(self: &Arc<Self>, config: &PersistedConfig) -> Vec<RestoreFailure> {
        let (config, revoked) = &self.with_unverifiable_primaries_demoted(config);
        let until = Instant::now() + KERNEL_RELEASE_TIMEOUT;
        self.restore_state_without_requests(config);

        let repromote = |minor: u32, peer| {
            let call = move |engine: &mut ReplicationEngine| {
                engine.env.refresh_now();
                let (mut router, number) = engine.find_minor(minor)?;
                router.schedule_repromotion(number, peer).map_err(RequestRefusal::from)
            };
            self.engines.of_minor(minor).call(ENGINE_CALL_TIMEOUT, call).map_or_else(
                |_| timeout_reply(),
                |done| done.map_or_else(|e| e.to_reply(), |()| ok(String::new())),
            )
        };

        let is_guarded = |resource: &str| self.will_be_guarded(config, resource);
        let replay = |request: &ReplicatorRequest| match request {
            ReplicatorRequest::Device { minor, action: DeviceAction::Primary { .. } } => {
                self.persisted_config_mut().record_request(request);
                repromote(*minor, PeerConsultation::ConnectionPending)
            }
            ReplicatorRequest::NewMinor { resource, minor, .. } => {
                let reply = self.retry_call_until(request, until);
                if let Some(&minor) = revoked.get(minor) {
                    self.engines.of_minor(minor).post_unbounded(move |engine| {
                        if let Ok((mut router, number)) = engine.find_minor(minor) {
                            violations::report(router.begin_revocation(number, RoleRecovery::Manual));
                        }
                    });
                } else if config.is_primary(*minor) && !is_guarded(resource) {
                    // Applications resend their requests as soon as the device has its disk. These requests must wait for the
                    // promotion.
                    self.inherit_promoting_device(config, resource, *minor);
                    repromote(*minor, PeerConsultation::ConnectionNotStarted);
                } else if config.is_primary(*minor) && self.cluster.is_resuming() {
                    self.begin_resumption(*minor);
                }

                reply
            }
            ReplicatorRequest::Connect { resource, .. } => {
                for volume in config.volumes(resource).iter().filter(|v| config.is_primary(v.minor)) {
                    if !is_guarded(resource) {
                        repromote(volume.minor, PeerConsultation::ConnectionNotStarted);
                    }
                }

                let request = &migrate_unknown_digests(request);
                let reply = self.retry_call_until(request, until);
                if reply.cause != Some(FailureCause::AddressUnavailable) {
                    return reply;
                }

                tracing::warn!(%resource, error = %reply.stderr.trim(), "cannot restore the connection; retrying");
                self.persisted_config_mut().record_request(request);
                self.retry_in_background(
                    format!("address of resource {resource}"),
                    request.clone(),
                    FailureCause::AddressUnavailable,
                );

                ok(String::new())
            }
            other => self.retry_call_until(other, until),
        };

        let creates = |request: &&ReplicatorRequest| {
            matches!(request, ReplicatorRequest::NewResource { .. } | ReplicatorRequest::NewMinor { .. })
        };
        let promotes = |request: &&ReplicatorRequest| {
            matches!(request, ReplicatorRequest::Device { action: DeviceAction::Primary { .. }, .. })
        };
        let others =
            config.requests.iter().filter(|request| !matches!(request, ReplicatorRequest::Attach { .. }));
        let (creations, others): (Vec<_>, Vec<_>) = others.partition(creates);
        let (promotions, connections): (Vec<_>, Vec<_>) = others.into_iter().partition(promotes);

        let mut replies = Vec::from_iter(creations.into_iter().map(|request| (request, replay(request))));
        replies.extend(self.reattach_all(&config.requests, until));

        // Promote last, because a returning primary needs a connection to consult its peer.
        replies.extend(connections.into_iter().chain(promotions).map(|request| (request, replay(request))));
        let failed = replies.into_iter().filter(|(_, reply)| reply.code != 0);

        failed.map(|(request, reply)| RestoreFailure::new(config, request, &reply.stderr)).collect()
    }

    /// Restores the parts of `config` that no replayed request recreates.
    fn restore_state_without_requests(&self, config: &PersistedConfig) {
        let mut persisted = self.persisted_config_mut();
        persisted.disk_bytes.clone_from(&config.disk_bytes);

        // The engine picks these up when it creates the device and the connection.
        persisted.suspensions.clone_from(&config.suspensions);
        persisted.dual_primary_grants.clone_from(&config.dual_primary_grants);
        persisted.auto_promote.clone_from(&config.auto_promote);
    }

    /// Lets the block device of a former primary with `auto-promote` continue, provided that the peer has not written in the meantime.
    fn inherit_promoting_device(&self, config: &PersistedConfig, resource: &str, minor: u32) {
        let has_two_primaries = config.dual_primary_grants.contains_key(resource)
            || config.connection(resource).is_some_and(|connection| connection.options.allow_two_primaries);
        if config.auto_promote.contains_key(resource) && !has_two_primaries {
            self.engines.of_minor(minor).post_unbounded(move |engine| {
                if let Ok((mut router, number)) = engine.find_minor(minor) {
                    violations::report(router.auto_promotion.create_device(
                        &mut router.cx,
                        number,
                        DeviceOrigin::Inherited,
                    ));
                }
            });
        }
    }

    /// Keeps a guarded device closed, and its users from before a planned restart waiting, until it is primary again.
    fn begin_resumption(&self, minor: u32) {
        self.engines.of_minor(minor).post_unbounded(move |engine| {
            if let Ok((mut router, number)) = engine.find_minor(minor) {
                router.cx.begin_resumption(number);
            }
        });
    }

    /// Whether the cluster decides which node continues. In that case, neither becomes primary before it knows of the other's data.
    fn will_be_guarded(&self, config: &PersistedConfig, resource: &str) -> bool {
        self.needs_guard(config, resource)
            && config.connection(resource).is_some_and(|c| self.cluster.has_peer(resource, c.peer))
    }

    /// Whether the resource is guarded if its peer is a cluster node.
    pub(super) fn needs_guard(&self, config: &PersistedConfig, resource: &str) -> bool {
        let fences = |volume: &PersistedVolume<'_>| {
            volume.disk.is_some_and(|(.., options)| options.fencing == Fencing::ResourceAndStonith)
        };

        config.connection(resource).is_some_and(|connection| {
            connection.options.allow_two_primaries
                || config.dual_primary_grants.contains_key(resource)
                || config.volumes(resource).iter().any(fences)
                || self.cluster.is_service(resource)
        })
    }

    /// Returns a copy of `config` in which these resources are demoted, and the minors whose users must be revoked:
    ///
    /// - A resource whose revocation the previous daemon has not finished.
    /// - A service with an unidentified peer. The cluster may have promoted that peer, and only the guard would prevent a second primary.
    fn with_unverifiable_primaries_demoted(
        &self,
        config: &PersistedConfig,
    ) -> (PersistedConfig, BTreeSet<u32>) {
        let mut demoted = config.clone();
        let mut revoked: BTreeSet<u32> =
            config.minors().filter(|minor| self.has_revocation_record(*minor)).collect();

        for (name, _) in config.resources() {
            let is_identified = |PersistedConnection { local, peer, .. }| {
                self.cluster.has_peer(name, peer)
                    || matches!(
                        self.cluster.encryption_mode(name, local, peer),
                        Ok(EncryptionMode::Unencrypted)
                    )
            };
            if revoked.iter().any(|minor| config.resource_of(*minor) == Some(name))
                || self.cluster.is_service(name) && !config.connection(name).is_some_and(is_identified)
            {
                for minor in
                    config.volumes(name).iter().map(|v| v.minor).filter(|minor| config.is_primary(*minor))
                {
                    demoted.record_request(&ReplicatorRequest::Device {
                        minor,
                        action: DeviceAction::Secondary,
                    });
                    revoked.insert(minor);
                }
            }
        }

        (demoted, revoked)
    }

    /// Retries in the background while the request fails with `cause` or times out, because networks and servers may come up after
    /// the daemon.
    pub(super) fn retry_in_background(
        self: &Arc<Self>,
        object: String,
        request: ReplicatorRequest,
        cause: FailureCause,
    ) {
        let me = Arc::downgrade(self);
        let body = move || {
            loop {
                std::thread::sleep(UNAVAILABLE_RETRY_DELAY);
                let Some(me) = me.upgrade() else { return };
                if !me.persisted_config_mut().requests.contains(&request) {
                    // The configuration has changed in the meantime.
                    return;
                }

                let reply = me.call(&request);

                // An earlier attach request may have timed out and still been executed afterwards.
                if reply.code == 0 || reply.cause == Some(FailureCause::AlreadyAttached) {
                    return tracing::info!(%object, "a missing address or disk is now available");
                }

                if reply.cause != Some(cause) && reply.cause != Some(FailureCause::Timeout) {
                    return tracing::error!(
                        %object, error = %reply.stderr.trim(),
                        "cannot restore the connection or disk, and will not retry; fix the cause and run `drbdadm adjust`"
                    );
                }
            }
        };

        if let Err(e) = task::detach("replica-retry", body) {
            tracing::error!(
                error = %e,
                "cannot start the retry thread; run `drbdadm adjust` once the missing address or disk is available"
            );
        }
    }
}
