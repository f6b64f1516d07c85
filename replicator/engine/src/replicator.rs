//! A handle to the engine that any thread can use.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use block::Registry;
use reactor::{ReactorCallError, ReactorThread};
use replicator_conf::options::Fencing;
use replicator_conf::request::{DeviceAction, FailureCause, ReplicatorReply, ReplicatorRequest};
use replicator_peer::RoleRecovery;

use crate::admin_actions::PeerConsultation;
use crate::backing;
use crate::cluster::{ClusterInterface, ClusterVerdict, EncryptionMode, ServiceFencing};
use crate::disk_watch::OpenPaths;
use crate::engine::{EngineShared, ReplicationEngine, ReportedStatus};
use crate::engines::{EngineRef, Engines};
use crate::error_code;
use crate::event_log::{EventLog, unix_us};
use crate::integrity::IntegrityControl;
use crate::options::without_unknown_digests;
use crate::persisted_config::{PersistedConfig, PersistedConnection, PersistedVolume};
use crate::requests::{DeferredReply, RequestOutcome, RequestRefusal};
use crate::resize::{self, PeerGrowthReceiver, ResizeRequest};
use crate::rollback_detection::RevisionStore;
use crate::show::StatusStyle;
use crate::suspensions::CallingProcess;
use crate::{api, show};

/// Timeout for a simple call to the engine.
pub(crate) const ENGINE_CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for an operation that waits for the peer, a disk or a resync.
pub(crate) const SLOW_OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a forcibly detached disk has to complete its remaining requests.
const FORCED_DETACH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a promotion may wait for the handler that fences the peer.
const FENCE_HANDLER_TIMEOUT: Duration = Duration::from_secs(660);
/// How long the kernel may keep holding the disks and ports of a killed process, because disk requests can outlive the process.
const KERNEL_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry delay while an address or a disk is unavailable.
const UNAVAILABLE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Retry delay for a request that conflicted with another operation.
pub(crate) const CONFLICT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Runs a drbd.conf handler for a device and returns its exit code.
pub type HandlerFn = dyn Fn(&str, u32) -> Option<i32> + Send + Sync;

/// The shared function that runs handlers.
pub(crate) type HandlerRunner = Arc<HandlerFn>;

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

/// The thread-safe handle through which the node controls replication.
pub struct Replicator {
    pub(crate) engines: Arc<Engines>,
    pub(crate) cluster: Arc<dyn ClusterInterface>,
    pub(crate) registry: Arc<Registry>,
    persisted: Arc<Mutex<PersistedConfig>>,
    event_log: Arc<EventLog>,
    reported_status: ReportedStatus,
    revisions: Arc<RevisionStore>,
    paths: Arc<OpenPaths>,
    pub(crate) integrity: OnceLock<Arc<IntegrityControl>>,
    pub(crate) peer_growth_events: PeerGrowthReceiver,
}

impl fmt::Debug for Replicator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replicator({:?})", self.engines.all())
    }
}

fn timeout_reply() -> ReplicatorReply {
    ReplicatorReply {
        code: 20,
        stdout: String::new(),
        stderr: "timed out waiting for the replicator\n".into(),
        is_device_absent: false,
        cause: Some(FailureCause::Timeout),
    }
}

/// The error for a disk that cannot be detached because it hangs.
fn hung_disk_reply(minor: u32) -> ReplicatorReply {
    let message = format!(
        "{minor}: cannot detach the disk: it has requests in flight and has not responded for {} s; run `drbdadm detach --force` to \
         continue without it\n",
        SLOW_OPERATION_TIMEOUT.as_secs()
    );
    ReplicatorReply { stderr: message, ..timeout_reply() }
}

/// Runs `call` on an engine and waits for its reply. Retries while another operation conflicts.
pub(crate) fn wait(
    engine: &EngineRef,
    timeout: Duration,
    call: impl Fn(&mut ReplicationEngine) -> RequestOutcome + Clone + Send + 'static,
) -> ReplicatorReply {
    let deadline = Instant::now() + timeout;
    loop {
        let call = call.clone();
        let result = engine.call(ENGINE_CALL_TIMEOUT, move |engine| {
            let outcome = call(engine);
            engine.emit_state_changes();
            outcome
        });

        let deferred = match result {
            Ok(RequestOutcome::Done(reply)) => DeferredReply::Done(reply),
            Ok(RequestOutcome::Retry) => DeferredReply::Retry,
            Ok(RequestOutcome::Deferred(receiver)) => {
                let left = deadline.saturating_duration_since(Instant::now());
                receiver.recv_timeout(left).unwrap_or_else(|_| DeferredReply::Done(timeout_reply()))
            }
            Err(_) => DeferredReply::Done(timeout_reply()),
        };

        match deferred {
            DeferredReply::Done(reply) => return reply,
            DeferredReply::Retry if Instant::now() >= deadline => return timeout_reply(),
            DeferredReply::Retry => std::thread::sleep(CONFLICT_RETRY_DELAY),
        }
    }
}

impl Replicator {
    /// Starts the shared engine on `reactor_thread`. Its devices are added to `registry`.
    pub fn start(
        reactor_thread: &ReactorThread,
        registry: &Arc<Registry>,
        handler: Arc<HandlerFn>,
        cluster: Arc<dyn ClusterInterface>,
    ) -> io::Result<Replicator> {
        let (growth_sender, peer_growth_events) = resize::peer_growth_channel();
        let shared = EngineShared {
            registry: Arc::clone(registry),
            handler_runner: handler,
            cluster,
            event_log: Arc::new(EventLog::new()),
            reported_status: Arc::default(),
            growth_sender,
            persisted: Arc::default(),
            revisions: Arc::default(),
            resync_order: Arc::default(),
        };

        Ok(Replicator {
            engines: Arc::new(Engines::start(reactor_thread, shared.clone())?),
            cluster: shared.cluster,
            registry: shared.registry,
            persisted: shared.persisted,
            event_log: shared.event_log,
            reported_status: shared.reported_status,
            revisions: shared.revisions,
            paths: OpenPaths::start()?,
            integrity: OnceLock::new(),
            peer_growth_events,
        })
    }

    /// Enables the detection of rolled-back disks and of stale peers, with records in `directory`. Call this before creating resources.
    ///
    /// # Errors
    /// The directory is unreadable, or a thread cannot be started.
    pub fn set_revision_dir(&self, directory: std::path::PathBuf) -> io::Result<()> {
        self.start_stale_peer_markers(directory.clone())?;
        self.revisions.start(directory)
    }

    /// Executes a request and waits for it to finish.
    pub fn call(&self, request: &ReplicatorRequest) -> ReplicatorReply {
        self.call_on_behalf_of(request, &CallingProcess::default())
    }

    /// Executes a request on behalf of `caller`, which identifies the owner of an I/O suspension.
    pub fn call_on_behalf_of(&self, request: &ReplicatorRequest, caller: &CallingProcess) -> ReplicatorReply {
        let reply = match request {
            &ReplicatorRequest::Device { minor, action: DeviceAction::SuspendIo } => {
                let caller = caller.clone();
                let engine = self.engines.of_minor(minor);
                match wait(&engine, SLOW_OPERATION_TIMEOUT, move |engine| {
                    engine.suspend(minor, &caller).into()
                }) {
                    ReplicatorReply { code: 0, .. } => {
                        wait(&engine, SLOW_OPERATION_TIMEOUT, move |engine| engine.flush_disk(minor).into())
                    }
                    refused => refused,
                }
            }
            &ReplicatorRequest::Device { minor, action: DeviceAction::ResumeIo } => {
                let caller = caller.clone();
                let engine = self.engines.of_minor(minor);
                wait(&engine, SLOW_OPERATION_TIMEOUT, move |engine| engine.resume(minor, &caller).into())
            }
            ReplicatorRequest::Status { resource: None } => self.view().map_or_else(timeout_reply, |all| {
                crate::requests::ok(all.iter().map(|one| show::status(one, StatusStyle::default())).collect())
            }),
            ReplicatorRequest::NewMinor { resource, minor, .. } => self
                .engines
                .add_minor(resource, *minor, || self.call_engine(request))
                .unwrap_or_else(|refused| refused.to_reply()),
            ReplicatorRequest::Attach { .. } => self.attach(request),
            ReplicatorRequest::Down { resource } => self.down(resource),
            ReplicatorRequest::Connect { resource, local, peer, .. } => {
                let has_alternate_paths = !self.cluster.alternate_paths(local, peer).is_empty();
                let name = resource.clone();
                let has_peer = self.cluster.has_peer(resource, peer);
                let is_service = self.cluster.is_service(resource);

                let prepare = move |engine: &mut ReplicationEngine| {
                    engine.prepare_connection(&name, has_peer, is_service);
                    if let Ok(key) = engine.find(&name)
                        && let Some(resource) = engine.resources.get_mut(key as usize)
                    {
                        resource.has_alternate_paths = has_alternate_paths;
                    }
                };

                self.engines
                    .of_resource(resource)
                    .call(ENGINE_CALL_TIMEOUT, prepare)
                    .map_or_else(|_| timeout_reply(), |()| self.call_engine(request))
            }
            &ReplicatorRequest::Device {
                minor,
                action: DeviceAction::Resize { size_sectors, assume_peer_has_space, assume_clean },
            } => self
                .resize(
                    minor,
                    ResizeRequest { limit_sectors: size_sectors, assume_clean, assume_peer_has_space },
                )
                .map_or_else(|refused| refused.at(minor).to_reply(), |()| crate::requests::ok(String::new())),
            &ReplicatorRequest::Detach { minor, force: true } => self.force_detach_disk(minor),
            other => self.call_engine(other),
        };

        if reply.code == 0 {
            self.persisted_config_mut().record_request(request);
        }

        // Write the revision records now, because the disk may be rolled back immediately after these requests.
        if matches!(
            request,
            ReplicatorRequest::Down { .. }
                | ReplicatorRequest::Detach { .. }
                | ReplicatorRequest::Device { action: DeviceAction::ResumeIo, .. }
        ) {
            self.revisions.flush();
            self.wait_for_scrubbers(false);
        }

        reply
    }

    pub(crate) fn call_engine(&self, request: &ReplicatorRequest) -> ReplicatorReply {
        let queued = request.clone();

        match self.engines.route(request) {
            Ok(engine) => wait(&engine, reply_timeout(request), move |engine| engine.handle_request(&queued)),
            Err(refused) => refused.to_reply(),
        }
    }

    fn attach(&self, request: &ReplicatorRequest) -> ReplicatorReply {
        let ReplicatorRequest::Attach { minor, disk, meta_disk, options } = request else {
            return timeout_reply();
        };

        let minor = *minor;
        let path = disk.clone();
        let options = options.clone();
        let engine = self.engines.of_minor(minor);
        let own_check = std::iter::once_with(|| {
            wait(&engine, KERNEL_RELEASE_TIMEOUT, move |engine| engine.may_attach(minor).into())
        });
        let disk_checks = self.engines.all().into_iter().map(|engine| {
            let disk = disk.clone();
            wait(&engine, KERNEL_RELEASE_TIMEOUT, move |engine| engine.await_idle_disk(&disk))
        });

        match own_check.chain(disk_checks).find(|reply| reply.code != 0) {
            None => {}
            Some(ReplicatorReply { cause: Some(FailureCause::Timeout), .. }) => {
                let message = format!(
                    "{disk} still has requests in flight from its previous use; attach it again when it responds"
                );
                return RequestRefusal::new(error_code::OPEN_DISK, message).at(minor).to_reply();
            }
            Some(refused) => return refused,
        }

        self.wait_for_scrubbers(false);
        let before = self.persisted_config_mut().disk_bytes.get(&minor).copied();
        let prepared = backing::prepare(&self.registry, disk, meta_disk).or_else(|refused| {
            // The disk may have grown while it was detached.
            let grown =
                before.filter(|before| backing::has_grown(&self.registry, disk, *before).unwrap_or_default());
            let Some(before) = grown else { return Err(refused) };
            backing::move_to_end(&self.registry, disk, meta_disk, before)?;

            backing::prepare(&self.registry, disk, meta_disk)
        });

        let resource = self.persisted_config_mut().resource_of(minor).unwrap_or_default().to_owned();
        let attached = prepared.and_then(|mut backing| {
            self.revisions.check(&resource, minor, disk, &mut backing.attachment.superblock)?;
            let open_path = backing.file.as_ref().map(|_| self.paths.add(minor, disk)).transpose();
            backing.open_path =
                open_path.map_err(|e| RequestRefusal::new(error_code::OPEN_DISK, format!("{disk}: {e}")))?;
            self.check_snapshots_on_attach(disk, &mut backing.attachment.superblock);
            self.persisted_config_mut().disk_bytes.insert(minor, backing.disk.geometry().size_bytes);

            let checksums = self.integrity.get().map(|control| control.prepare(minor, &backing)).transpose();
            let refusal = |e: crate::IntegrityError| {
                RequestRefusal::new(error_code::NOMEM, e.to_string())
                    .with_timeout(matches!(e, crate::IntegrityError::Engine(ReactorCallError::TimedOut)))
            };

            let (checksums, _guard) = checksums.map_err(refusal)?.unzip();
            let attach = move |engine: &mut ReplicationEngine| {
                engine.refresh_now();
                let (key, volume) = engine.configure(minor, &options)?;
                engine.attach(key, volume, path, &backing, checksums.unwrap_or_default())
            };

            engine.call(ENGINE_CALL_TIMEOUT, attach)?
        });

        attached.map_or_else(|refused| refused.at(minor).to_reply(), |()| crate::requests::ok(String::new()))
    }

    /// Forcibly detaches a device's disk. The detach is orderly if the disk responds promptly.
    fn force_detach_disk(&self, minor: u32) -> ReplicatorReply {
        let forced = self.call_engine(&ReplicatorRequest::Detach { minor, force: true });
        let engine = self.engines.of_minor(minor);
        let is_gone = || {
            let detach = ReplicatorRequest::Detach { minor, force: false };
            wait(&engine, FORCED_DETACH_TIMEOUT, move |engine| engine.handle_request(&detach)).cause
                != Some(FailureCause::Timeout)
        };
        if forced.code != 0 || is_gone() {
            return forced;
        }

        // An engine that has stopped no longer uses the disk.
        let _ = engine.call(ENGINE_CALL_TIMEOUT, move |engine: &mut ReplicationEngine| {
            engine.refresh_now();
            engine.abandon_hung_disk(minor);
        });

        if is_gone() { forced } else { timeout_reply() }
    }

    fn down(&self, name: &str) -> ReplicatorReply {
        let engine = self.engines.of_resource(name);
        let resource = name.to_owned();
        let devices = match engine.call(ENGINE_CALL_TIMEOUT, move |engine| engine.devices_of(&resource)) {
            Ok(Ok((devices, _))) => devices,
            Ok(Err(refused)) => return refused.to_reply(),
            Err(_) => return timeout_reply(),
        };

        let demote = |minor: &u32| {
            self.call_engine(&ReplicatorRequest::Device { minor: *minor, action: DeviceAction::Secondary })
        };

        let detach = |minor: &u32| {
            let reply = self.call_engine(&ReplicatorRequest::Detach { minor: *minor, force: false });
            if reply.cause == Some(FailureCause::Timeout) {
                return hung_disk_reply(*minor);
            }

            reply
        };

        let name = name.to_owned();
        let disconnect = || {
            let name = name.clone();
            wait(&engine, SLOW_OPERATION_TIMEOUT, move |engine| engine.disconnect_for_down(&name))
        };

        let steps = devices
            .iter()
            .map(demote)
            .chain(std::iter::once_with(disconnect))
            .chain(devices.iter().map(detach));

        for reply in steps {
            if reply.code != 0 {
                return reply;
            }
        }

        let remove = move |engine: &mut ReplicationEngine| {
            let done = engine.remove_resource(&name);
            engine.emit_state_changes();
            done
        };

        match engine.call(ENGINE_CALL_TIMEOUT, remove) {
            Ok(Ok(())) => crate::requests::ok(String::new()),
            Ok(Err(refused)) => refused.to_reply(),
            Err(_) => timeout_reply(),
        }
    }

    /// Disconnects gracefully from all peers, so that none of them suspends I/O or fences this node because the daemon stops.
    pub fn disconnect_for_shutdown(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let names: Vec<String> =
            self.persisted_config().resources().map(|(name, _)| name.to_owned()).collect();

        for engine in self.engines.all() {
            // If an engine does not reply, the calls below report that.
            let _ = engine.call(ENGINE_CALL_TIMEOUT, ReplicationEngine::bump_disk_revisions);
        }

        for name in names {
            let left = deadline.saturating_duration_since(Instant::now());
            let resource = name.clone();
            let engine = self.engines.of_resource(&name);
            let reply = wait(&engine, left, move |engine| engine.disconnect_for_shutdown(&resource));
            if reply.code != 0 {
                tracing::warn!(
                    resource = %name, error = %reply.stderr.trim(),
                    "cannot notify the peer that this node is stopping"
                );
            }
        }

        self.revisions.flush();
        self.wait_for_scrubbers(true);
    }

    /// Opens a device exclusively: until the result is dropped, the writes of all other users fail. Returns `None` if the device does
    /// not exist or is already claimed, or if the engine does not respond.
    pub fn claim_device(&self, minor: u32) -> Option<Arc<dyn block::BlockDevice>> {
        let find = move |engine: &mut ReplicationEngine| {
            let (key, number) = engine.find_minor(minor).ok()?;
            Some(Arc::clone(&engine.resources.get(key as usize)?.volumes.get(&number)?.volume_gate))
        };
        self.engines.of_minor(minor).call(ENGINE_CALL_TIMEOUT, find).ok()??.claim()
    }

    /// The state of all resources, or `None` if the engine does not reply in time.
    pub fn view(&self) -> Option<Vec<api::ResourceStatus>> {
        let view = |engine: &mut ReplicationEngine| {
            engine.refresh_now();
            engine.view()
        };

        let mut all = Vec::new();
        for engine in self.engines.all() {
            all.extend(engine.call(ENGINE_CALL_TIMEOUT, view).ok()?);
        }

        all.sort_by(|a, b| a.name.cmp(&b.name));
        Some(all)
    }

    /// The event log.
    pub fn event_log(&self) -> Arc<EventLog> {
        Arc::clone(&self.event_log)
    }

    /// The full current state as events, with the position of the events that follow.
    pub fn initial_state_events(&self) -> Option<api::EventBatch> {
        let catch_up = |engine: &mut ReplicationEngine| {
            engine.refresh_now();
            engine.emit_state_changes();
        };
        for engine in self.engines.all() {
            engine.call(ENGINE_CALL_TIMEOUT, catch_up).ok()?;
        }

        let reported = base::lock(&self.reported_status);
        let next = self.event_log.next();
        let at_us = unix_us();
        let events = reported.values().flat_map(|resource| show::exists(resource, at_us)).collect();
        Some(api::EventBatch { next, is_reset: true, events })
    }

    // The configuration that outlives this process.

    pub(crate) fn persisted_config_mut(&self) -> MutexGuard<'_, PersistedConfig> {
        base::lock(&self.persisted)
    }

    /// A copy of the persisted configuration.
    pub fn persisted_config(&self) -> PersistedConfig {
        self.persisted_config_mut().clone()
    }

    /// Reads the persisted configuration without copying it. `read` must not block.
    pub fn with_persisted_config<T>(&self, read: impl FnOnce(&PersistedConfig) -> T) -> T {
        read(&self.persisted_config_mut())
    }

    /// Prevents the next process from attaching a device's disk.
    pub fn remove_persisted_disk(&self, minor: u32) {
        self.persisted_config_mut().record_request(&ReplicatorRequest::Detach { minor, force: true });
    }

    /// Delivers a cluster verdict to a resource and waits until it has been applied. There is no timeout, because others rely on
    /// the result.
    pub fn apply_verdict(&self, resource: &str, verdict: &ClusterVerdict) {
        let name = resource.to_owned();
        let apply = move |engine: &mut ReplicationEngine, verdict: ClusterVerdict| {
            engine.refresh_now();
            engine.find(&name).map(|key| engine.apply_verdict(key, verdict)).is_ok()
        };

        loop {
            let apply = apply.clone();
            let verdict = verdict.clone();
            match self
                .engines
                .of_resource(resource)
                .call(ENGINE_CALL_TIMEOUT, move |engine| apply(engine, verdict))
            {
                // An engine that is gone completes no more requests.
                Ok(_) | Err(ReactorCallError::Gone) => return,
                Err(ReactorCallError::TimedOut) => {
                    tracing::error!(%resource, "timed out delivering a cluster verdict to the replicator; retrying");
                }
            }
        }
    }

    /// Marks a resource as a cluster service until it is taken down, and records its peer as a cluster node if `has_peer` is set.
    /// Returns `None` if the engine does not reply in time.
    pub fn mark_as_service(&self, resource: &str, has_peer: bool) -> Option<ServiceFencing> {
        let name = resource.to_owned();
        self.engines
            .of_resource(resource)
            .call(ENGINE_CALL_TIMEOUT, move |engine| engine.mark_as_service(&name, has_peer))
            .ok()
    }

    /// Finds the resources whose peer has become a cluster node since their connection was configured. The cluster guards them once
    /// both nodes have joined it. May read files. Returns false if the engine does not reply in time.
    pub fn find_cluster_peers(&self) -> bool {
        let config = self.persisted_config();
        let mut names = Vec::new();

        for (name, _) in config.resources() {
            if config
                .connection(name)
                .is_some_and(|connection| self.cluster.is_cluster_peer(name, connection.peer))
            {
                names.push(name.to_owned());
            }
        }

        let list = |name: String| {
            let engine = self.engines.of_resource(&name);
            engine.call(ENGINE_CALL_TIMEOUT, move |engine| {
                if let Ok(key) = engine.find(&name) {
                    engine.update_guard(key, replicator_cluster::ResourceGuard::list_peer);
                }
            })
        };
        names.into_iter().try_for_each(list).is_ok()
    }

    /// Whether a resource is waiting for a cluster verdict and has the data to continue. There is no timeout, because a wrong
    /// answer is harmful in either direction.
    pub fn awaits_cluster_verdict(&self, resource: &str) -> bool {
        loop {
            let name = resource.to_owned();
            match self
                .engines
                .of_resource(resource)
                .call(ENGINE_CALL_TIMEOUT, move |engine| engine.awaits_cluster_verdict(&name))
            {
                Ok(is_waiting) => return is_waiting,
                Err(ReactorCallError::Gone) => return false,
                Err(ReactorCallError::TimedOut) => {
                    tracing::error!(%resource, "the replicator does not respond; retrying");
                }
            }
        }
    }

    /// Retries a failing request until `until`, because the previous process may still hold a disk or port.
    pub(crate) fn retry_call_until(&self, request: &ReplicatorRequest, until: Instant) -> ReplicatorReply {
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
            let call = move |engine: &mut ReplicationEngine| engine.schedule_repromotion(minor, peer);
            self.engines.of_minor(minor).call(ENGINE_CALL_TIMEOUT, call).map_or_else(
                |_| timeout_reply(),
                |done| done.map_or_else(|e| e.to_reply(), |()| crate::requests::ok(String::new())),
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
                    self.engines
                        .of_minor(minor)
                        .post_unbounded(move |engine| engine.begin_revocation(minor, RoleRecovery::Manual));
                } else if config.is_primary(*minor) && !is_guarded(resource) {
                    // Applications resend their requests as soon as the device has its disk. These requests must wait for the
                    // promotion.
                    self.inherit_promoting_device(config, resource, *minor);
                    repromote(*minor, PeerConsultation::ConnectionNotStarted);
                }

                reply
            }
            ReplicatorRequest::Connect { resource, .. } => {
                for volume in config.volumes(resource).iter().filter(|v| config.is_primary(v.minor)) {
                    if !is_guarded(resource) {
                        repromote(volume.minor, PeerConsultation::ConnectionNotStarted);
                    }
                }

                let request = &without_unknown_digests(request);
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

                crate::requests::ok(String::new())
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
}

impl Replicator {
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
            self.engines
                .of_minor(minor)
                .post_unbounded(move |engine: &mut ReplicationEngine| engine.inherit_promoting_device(minor));
        }
    }

    /// Whether the cluster decides which node continues. In that case, neither becomes primary before both have the same data.
    fn will_be_guarded(&self, config: &PersistedConfig, resource: &str) -> bool {
        let fences = |volume: &PersistedVolume<'_>| {
            volume.disk.is_some_and(|(.., options)| options.fencing == Fencing::ResourceAndStonith)
        };
        config.connection(resource).is_some_and(|connection| {
            let two_primaries =
                connection.options.allow_two_primaries || config.dual_primary_grants.contains_key(resource);
            (two_primaries
                || config.volumes(resource).iter().any(fences)
                || self.cluster.is_service(resource))
                && self.cluster.has_peer(resource, connection.peer)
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
    pub(crate) fn retry_in_background(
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

impl Drop for Replicator {
    fn drop(&mut self) {
        self.event_log.close();
        self.engines.stop();
    }
}

fn reply_timeout(request: &ReplicatorRequest) -> Duration {
    match request {
        ReplicatorRequest::Device {
            action: DeviceAction::WaitConnect { timeout_seconds: 0, .. }, ..
        } => Duration::from_secs(86_400),
        ReplicatorRequest::Device { action: DeviceAction::WaitConnect { timeout_seconds, .. }, .. } => {
            Duration::from_secs((*timeout_seconds).into())
        }
        // A promotion may have to run a handler first.
        ReplicatorRequest::Device { action: DeviceAction::Primary { .. }, .. } => FENCE_HANDLER_TIMEOUT,
        _ => SLOW_OPERATION_TIMEOUT,
    }
}
