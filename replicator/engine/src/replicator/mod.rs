//! A handle to the engine that any thread can use.

mod auto_promote;
mod checksums;
mod divergence;
mod reattach;
mod resize;
mod restart;
mod restore;
mod stale_users;

use std::fmt;
use std::io;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use block::Registry;
use reactor::{ReactorCallError, ReactorThread};
use replicator_formats::conf::request::{DeviceAction, FailureCause, ReplicatorReply, ReplicatorRequest};
use replicator_formats::wire::DiskState;
pub use restart::RestartObstacle;
pub use restore::RestoreFailure;

use self::resize::ResizeRequest;
use crate::admin::Administration;
use crate::checksum_control::IntegrityControl;
use crate::cluster::{ClusterInterface, ClusterVerdict, ServiceFencing};
use crate::disk::{OpenPaths, backing};
use crate::engine::{EngineRef, ReplicationEngine, Router};
use crate::engines::Engines;
use crate::environment::EngineShared;
use crate::event_log::EventLog;
use crate::handlers::{HandlerFn, HandlerRunner};
use crate::integrity::IntegrityError;
use crate::persisted_config::PersistedConfig;
use crate::reply::{DeferredReply, RequestOutcome, RequestRefusal, ok};
use crate::rollback_detection::RevisionStore;
use crate::show::StatusStyle;
use crate::status_log::StatusLog;
use crate::suspensions::CallingProcess;
use crate::timeouts::{CONFLICT_RETRY_DELAY, ENGINE_CALL_TIMEOUT};
use crate::{api, error_code, show};

/// Timeout for an operation that waits for the peer, a disk or a resync.
const SLOW_OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a forcibly detached disk has to complete its remaining requests.
const FORCED_DETACH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a promotion may wait for the handler that fences the peer.
const FENCE_HANDLER_TIMEOUT: Duration = Duration::from_secs(660);
/// How long the kernel may keep holding the disks and ports of a killed process, because disk requests can outlive the process.
const KERNEL_RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The thread-safe handle through which the node controls replication.
pub struct Replicator {
    engines: Arc<Engines>,
    cluster: Arc<dyn ClusterInterface>,
    registry: Arc<Registry>,
    persisted: Arc<Mutex<PersistedConfig>>,
    status_log: Arc<StatusLog>,
    revisions: Arc<RevisionStore>,
    paths: Arc<OpenPaths>,
    integrity: OnceLock<Arc<IntegrityControl>>,
    /// The receiving end of [`EngineShared::peer_growth`], until a thread takes it.
    peer_growth_events: Mutex<Option<Receiver<u32>>>,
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
fn wait(
    engine: &EngineRef,
    timeout: Duration,
    call: impl Fn(&mut ReplicationEngine) -> Result<RequestOutcome, RequestRefusal> + Clone + Send + 'static,
) -> ReplicatorReply {
    let deadline = Instant::now() + timeout;
    loop {
        let call = call.clone();
        let result = engine.call(ENGINE_CALL_TIMEOUT, move |engine| {
            let outcome = RequestOutcome::from(call(engine));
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

/// Whether a device may get a disk.
fn may_attach(engine: &mut ReplicationEngine, minor: u32) -> Result<RequestOutcome, RequestRefusal> {
    let (mut router, number) = engine.find_minor(minor)?;
    if router.cx.resource.state(number).disk > DiskState::Failed {
        return Err(RequestRefusal::already_attached_error().at(minor));
    }

    let is_detaching = router.cx.volume(number)?.volume.disk.is_some();
    Ok(if is_detaching { RequestOutcome::Retry } else { RequestOutcome::success() })
}

impl Replicator {
    /// Starts the shared engine on `reactor_thread`. Its devices are added to `registry`.
    pub fn start(
        reactor_thread: &ReactorThread,
        registry: &Arc<Registry>,
        handler: Arc<HandlerFn>,
        cluster: Arc<dyn ClusterInterface>,
    ) -> io::Result<Replicator> {
        let (peer_growth, peer_growth_events) = channel();
        let event_log = Arc::new(EventLog::new());
        let shared = EngineShared {
            registry: Arc::clone(registry),
            handlers: HandlerRunner::new(handler, Arc::clone(&event_log)),
            cluster,
            status_log: Arc::new(StatusLog::new(event_log)),
            peer_growth,
            persisted: Arc::default(),
            revisions: Arc::default(),
            resync_order: Arc::default(),
        };

        Ok(Replicator {
            engines: Arc::new(Engines::start(reactor_thread, shared.clone())?),
            cluster: shared.cluster,
            registry: shared.registry,
            persisted: shared.persisted,
            status_log: shared.status_log,
            revisions: shared.revisions,
            paths: OpenPaths::start()?,
            integrity: OnceLock::new(),
            peer_growth_events: Mutex::new(Some(peer_growth_events)),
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
                    engine.env.refresh_now();
                    let (mut router, number) = engine.find_minor(minor)?;
                    router.admin.suspend(&mut router.cx, number, &caller)
                }) {
                    ReplicatorReply { code: 0, .. } => wait(&engine, SLOW_OPERATION_TIMEOUT, move |engine| {
                        let (mut router, number) = engine.find_minor(minor)?;
                        Ok(Administration::flush_disk(&mut router.cx, number)?)
                    }),
                    refused => refused,
                }
            }
            &ReplicatorRequest::Device { minor, action: DeviceAction::ResumeIo } => {
                let caller = caller.clone();
                let engine = self.engines.of_minor(minor);
                wait(&engine, SLOW_OPERATION_TIMEOUT, move |engine| {
                    engine.env.refresh_now();
                    let (mut router, number) = engine.find_minor(minor)?;
                    router.admin.resume(&mut router.cx, number, &caller)
                })
            }
            ReplicatorRequest::Status { resource: None } => self.view().map_or_else(timeout_reply, |all| {
                ok(all.iter().map(|one| show::status(one, StatusStyle::default())).collect())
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
                    if let Ok(mut router) = engine.find(&name) {
                        router.with_connection(|connection, cx| {
                            connection.prepare(cx, has_peer, is_service, has_alternate_paths);
                        });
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
                .map_or_else(|refused| refused.at(minor).to_reply(), |()| ok(String::new())),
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

    fn call_engine(&self, request: &ReplicatorRequest) -> ReplicatorReply {
        let queued = request.clone();

        match self.engines.route(request) {
            Ok(engine) => wait(&engine, reply_timeout(request), move |engine| engine.handle_request(&queued)),
            Err(refused) => refused.to_reply(),
        }
    }

    /// Calls the resource of a minor with the volume's number.
    fn call_volume<T: Send + 'static>(
        &self,
        minor: u32,
        call: impl FnOnce(&mut Router<'_>, u16) -> Result<T, RequestRefusal> + Send + 'static,
    ) -> Result<T, RequestRefusal> {
        self.engines.of_minor(minor).call(ENGINE_CALL_TIMEOUT, move |engine| {
            engine.env.refresh_now();
            let (mut router, number) = engine.find_minor(minor)?;
            call(&mut router, number)
        })?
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
            wait(&engine, KERNEL_RELEASE_TIMEOUT, move |engine| may_attach(engine, minor))
        });
        let disk_checks = self.engines.all().into_iter().map(|engine| {
            let disk = disk.clone();
            wait(&engine, KERNEL_RELEASE_TIMEOUT, move |engine| {
                Ok(if engine.env.disks.is_draining(&disk) {
                    RequestOutcome::Retry
                } else {
                    RequestOutcome::success()
                })
            })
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
            let refusal = |e: IntegrityError| {
                RequestRefusal::new(error_code::NOMEM, e.to_string())
                    .with_timeout(matches!(e, IntegrityError::Engine(ReactorCallError::TimedOut)))
            };

            let (checksums, _guard) = checksums.map_err(refusal)?.unzip();
            self.call_volume(minor, move |router, number| {
                router.attach(number, &options, path, &backing, checksums.unwrap_or_default())
            })
        });

        attached.map_or_else(|refused| refused.at(minor).to_reply(), |()| ok(String::new()))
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
        let _ = self.call_volume(minor, |router, number| {
            router.cx.volume(number)?.volume.abandon_hung_disk();
            Ok(())
        });

        if is_gone() { forced } else { timeout_reply() }
    }

    fn down(&self, name: &str) -> ReplicatorReply {
        let engine = self.engines.of_resource(name);
        let resource = name.to_owned();
        let minors = move |engine: &mut ReplicationEngine| {
            engine
                .find(&resource)
                .map(|router| Vec::from_iter(router.cx.resource.volumes().map(|volume| volume.minor)))
        };
        let devices = match engine.call(ENGINE_CALL_TIMEOUT, minors) {
            Ok(Ok(devices)) => devices,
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
            wait(&engine, SLOW_OPERATION_TIMEOUT, move |engine| {
                engine.env.refresh_now();
                Ok(engine.find(&name)?.disconnect(false))
            })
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
            Ok(Ok(())) => ok(String::new()),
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
            let reply = wait(&engine, left, move |engine| {
                engine.env.refresh_now();
                Ok(engine.find(&resource)?.disconnect_for_shutdown())
            });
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
        let gate =
            self.call_volume(minor, |router, number| Ok(Arc::clone(&router.cx.volume(number)?.volume.gate)));
        gate.ok()?.claim()
    }

    /// The state of all resources, or `None` if the engine does not reply in time.
    pub fn view(&self) -> Option<Vec<api::ResourceStatus>> {
        let view = |engine: &mut ReplicationEngine| {
            engine.env.refresh_now();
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
        Arc::clone(&self.status_log.events)
    }

    /// The full current state as events, with the position of the events that follow.
    pub fn initial_state_events(&self) -> Option<api::EventBatch> {
        let catch_up = |engine: &mut ReplicationEngine| {
            engine.env.refresh_now();
            engine.emit_state_changes();
        };
        for engine in self.engines.all() {
            engine.call(ENGINE_CALL_TIMEOUT, catch_up).ok()?;
        }

        Some(self.status_log.initial_state())
    }

    // The configuration that outlives this process.

    fn persisted_config_mut(&self) -> MutexGuard<'_, PersistedConfig> {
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
            engine.env.refresh_now();
            engine.find(&name).map(|mut router| router.apply_verdict(verdict)).is_ok()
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

    /// Disconnects and demotes a resource that the cluster guards, and fails its requests. It may connect again, but is not promoted.
    ///
    /// This ends the I/O of a service whose stop is waiting for a peer that does not respond. The alternative is a failed stop, after
    /// which the cluster fences the node. For this resource, fencing has the same effect, but it also ends every other service.
    pub fn force_stop(&self, resource: &str) {
        let name = resource.to_owned();

        self.engines.of_resource(resource).post_unbounded(move |engine| {
            engine.env.refresh_now();
            if let Ok(mut router) = engine.find(&name) {
                router.force_stop();
            }
        });
    }

    /// Marks a resource as a cluster service until it is taken down, and records its peer as a cluster node if `has_peer` is set.
    /// Returns `None` if the engine does not reply in time.
    pub fn mark_as_service(&self, resource: &str, has_peer: bool) -> Option<ServiceFencing> {
        let name = resource.to_owned();
        self.engines
            .of_resource(resource)
            .call(ENGINE_CALL_TIMEOUT, move |engine| {
                engine.find(&name).map_or(ServiceFencing::Off, |mut router| router.mark_as_service(has_peer))
            })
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
                if let Ok(mut router) = engine.find(&name) {
                    router.cx.update_guard(replicator_core::cluster::ResourceGuard::list_peer);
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
            match self.engines.of_resource(resource).call(ENGINE_CALL_TIMEOUT, move |engine| {
                engine.find(&name).is_ok_and(|router| router.cx.resource.awaits_cluster_verdict())
            }) {
                Ok(is_waiting) => return is_waiting,
                Err(ReactorCallError::Gone) => return false,
                Err(ReactorCallError::TimedOut) => {
                    tracing::error!(%resource, "the replicator does not respond; retrying");
                }
            }
        }
    }
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.status_log.events.close();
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
