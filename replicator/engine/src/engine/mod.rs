//! The engine of one reactor thread: its loop iteration, and the table in which each event finds its resource.
//!
//! ```text
//!   sockets ─▶ stream ─▶ state machine ─▶ disks, sockets, users
//!   disks ───▶ completions ─▶  ▲
//!   users ───▶ inbox ──────────┘
//! ```
//!
//! Only this module looks up resources, once for each event. A request names a resource that may not exist, and is then refused. A
//! completion may arrive after its resource was deleted: see [`ReplicationEngine::unless_deleted`]. Any other resource must exist.

mod requests;
mod router;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use base::Mono;
use base::invariant::{Checked, require};
use block::IoErrorKind;
use reactor::{Event, Handler, HandlerRef, ReactorCallError, ReactorContext};
use replicator_core::peer::ReplicatedResource;
use replicator_core::peer::handshake::SocketId;
use replicator_core::snapshot::Snapshot;
pub(crate) use router::Router;

use self::router::Resource;
use crate::api::ResourceStatus;
use crate::auto_promote::PromotingRequest;
use crate::disk::{DiskIoPurpose, DiskPolicy};
use crate::divergence::{CreateError, SnapshotCatalog, SnapshotOwner};
use crate::environment::{EngineShared, Environment};
use crate::integrity::VolumeChecksums;
use crate::reply::RequestRefusal;
use crate::resync_after::ResyncOrderEntry;
use crate::sockets::{self, SealResult, SendFailed, SocketTable};
use crate::stale_peer_markers::FileNames;
use crate::timeouts::ENGINE_CALL_TIMEOUT;
use crate::volume::VolumeContext;
use crate::{error_code, violations};

pub(crate) type EngineRef = HandlerRef<ReplicationEngine>;

/// A resource as other threads address it.
#[derive(Clone)]
struct ResourceRef {
    engine: EngineRef,
    key: u32,
}

impl ResourceRef {
    /// Queues the completion of background work. It is dropped if the resource has been deleted by then.
    fn post(&self, completion: impl FnOnce(&mut Router<'_>) + Send + 'static) {
        let key = self.key;

        self.engine.post_unbounded(move |engine| {
            if let Some(mut router) = engine.unless_deleted(key) {
                completion(&mut router);
            }
        });
    }

    /// The same for a completion that needs the current time.
    fn resume(&self, completion: impl FnOnce(&mut Router<'_>) + Send + 'static) {
        self.post(|router| {
            router.cx.env.refresh_now();
            completion(router);
        });
    }
}

impl SnapshotOwner for ResourceRef {
    fn is_superblock_saved(&self, volume: u16) -> Result<bool, ReactorCallError> {
        let key = self.key;

        self.engine.call(ENGINE_CALL_TIMEOUT, move |engine| {
            engine.unless_deleted(key).is_some_and(|router| router.cx.resource.machine.is_saved(volume))
        })
    }

    fn finish_store(&self, volume: u16, created: Result<Arc<Snapshot>, CreateError>, unused_id: Option<u64>) {
        let key = self.key;

        self.engine.post_unbounded(move |engine| {
            engine.env.refresh_now();
            violations::report(engine.finish_store(key, volume, created));
            if let Some(uuid) = unused_id {
                engine.clear_snapshot_id(uuid);
            }
        });
    }

    fn clear_snapshot_id(&self, uuid: u64) -> bool {
        self.engine.post(move |engine| engine.clear_snapshot_id(uuid))
    }
}

/// The resources of one thread.
pub(crate) struct ReplicationEngine {
    me: EngineRef,
    resources: BTreeMap<u32, Resource>,
    /// Keys are not reused, so that a late completion, such as a fence handler's, cannot reach a new resource.
    next_key: u32,
    pub env: Environment,
    /// The store of divergence snapshots.
    pub snapshot_catalog: Option<Arc<SnapshotCatalog>>,
    events: Vec<Event>,
}

impl ReplicationEngine {
    pub fn new(context: &ReactorContext, token_range: u8, shared: EngineShared) -> ReplicationEngine {
        let me: EngineRef = context.handler_ref(token_range);

        let engine = me.clone();
        let on_sealed =
            move |conn, result| engine.post_unbounded(move |engine| engine.on_sealed(conn, result));
        let sockets = SocketTable::new(Rc::clone(context.ring()), token_range, Arc::new(on_sealed));

        let engine = me.clone();
        let recheck = move || engine.post_unbounded(ReplicationEngine::order_resyncs);
        let resync_order = Arc::clone(&shared.resync_order).join(Box::new(recheck));

        let env = Environment::new(shared, me.reactor().clone(), context.ring(), sockets, resync_order);
        ReplicationEngine {
            me,
            resources: BTreeMap::new(),
            next_key: 0,
            env,
            snapshot_catalog: None,
            events: Vec::new(),
        }
    }

    // Finding resources.

    /// The resource of a completion, which is legitimately gone if it was deleted in the meantime. `down` does not wait for handlers,
    /// background threads, aborted disk requests, sockets that are still dialing or closing, or queued outputs.
    fn unless_deleted(&mut self, key: u32) -> Option<Router<'_>> {
        let resource = self.resources.get_mut(&key)?;
        Some(resource.router(&mut self.env, self.snapshot_catalog.as_ref()))
    }

    /// The resource that an index or the current event names.
    #[track_caller]
    fn resource(&mut self, key: u32) -> Checked<Router<'_>> {
        require(self.unless_deleted(key), "a resource outlives its index entries")
    }

    fn each_resource(&mut self, mut visit: impl FnMut(&mut Router<'_>)) {
        for resource in self.resources.values_mut() {
            visit(&mut resource.router(&mut self.env, self.snapshot_catalog.as_ref()));
        }
    }

    pub fn find(&mut self, name: &str) -> Result<Router<'_>, RequestRefusal> {
        let found = self.resources.iter_mut().find(|(_, resource)| resource.shared.name == name);
        let (_, resource) = found.ok_or_else(|| {
            RequestRefusal::new(error_code::RES_NOT_KNOWN, "Unknown resource".into()).of(name)
        })?;

        Ok(resource.router(&mut self.env, self.snapshot_catalog.as_ref()))
    }

    /// The resource of a minor, and its volume number.
    pub fn find_minor(&mut self, minor: u32) -> Result<(Router<'_>, u16), RequestRefusal> {
        let mut resources = self.resources.iter_mut();
        let found =
            resources.find_map(|(_, resource)| Some((resource.shared.number_of_minor(minor)?, resource)));
        let (number, resource) = found.ok_or_else(|| RequestRefusal::unknown_minor().of(minor))?;

        Ok((resource.router(&mut self.env, self.snapshot_catalog.as_ref()), number))
    }

    /// Finds the resource whose connection has these addresses.
    pub fn find_connection(&mut self, ends: (SocketAddr, SocketAddr)) -> Result<Router<'_>, RequestRefusal> {
        let is_match = |resource: &Resource| {
            resource.shared.net.as_ref().is_some_and(|net| (net.local, net.peer) == ends)
        };
        let found = self.resources.iter_mut().find(|(_, resource)| is_match(resource));
        let (_, resource) = found.ok_or_else(RequestRefusal::invalid_request)?;

        Ok(resource.router(&mut self.env, self.snapshot_catalog.as_ref()))
    }

    /// The resource of a socket, unless the socket has been closed. A socket that has outlived its resource is closed now.
    fn socket_owner(&mut self, conn: SocketId) -> Option<Router<'_>> {
        let key = self.env.sockets.get(conn)?.resource;
        let Some(resource) = self.resources.get_mut(&key) else {
            self.env.sockets.close(conn);
            return None;
        };

        Some(resource.router(&mut self.env, self.snapshot_catalog.as_ref()))
    }

    // The steps of a loop iteration.

    fn on_socket_event(&mut self, event: Event) {
        let Some(conn) = sockets::socket_of(&event) else { return };

        if let Event::Sent { batch, result, .. } = event {
            let sent = self.env.sockets.on_sent(conn, batch, &result);
            self.check_send(conn, sent);
        } else if let Some(mut router) = self.socket_owner(conn) {
            violations::report(
                router.with_connection(|connection, cx| connection.on_socket_event(cx, conn, event)),
            );
        }
    }

    fn on_sealed(&mut self, conn: SocketId, result: SealResult) {
        if let failed @ Err(_) = self.env.sockets.on_sealed(conn, result) {
            self.env.refresh_now();
            self.check_send(conn, failed);
        }
    }

    fn check_send(&mut self, conn: SocketId, result: Result<(), SendFailed>) {
        if result.is_err()
            && let Some(mut router) = self.socket_owner(conn)
        {
            router.with_connection(|connection, cx| connection.on_socket_closed(cx, conn));
        }
    }

    fn process_requests(&mut self) -> bool {
        let mut made_progress = false;

        loop {
            let Some((device, request)) = self.env.devices.inbox.requests.borrow_mut().pop_front() else {
                return made_progress;
            };
            made_progress = true;

            // The device may have been deleted while the request was in the inbox.
            let target = self.env.devices.volumes.get(device as usize).copied();
            match target.and_then(|(key, number)| Some((violations::report(self.resource(key))?, number))) {
                Some((mut router, number)) => router.cx.submit_user_request(number, request),
                None => self.env.fail(request, IoErrorKind::Gone),
            }
        }
    }

    fn process_promoting_requests(&mut self) -> bool {
        let mut made_progress = false;

        loop {
            let Some((id, request)) = self.env.promoting.inbox.requests.borrow_mut().pop_front() else {
                return made_progress;
            };
            made_progress = true;

            let arrived = self.env.now;
            let target = self.env.promoting.get(id);
            match target.and_then(|(key, number)| Some((violations::report(self.resource(key))?, number))) {
                Some((mut router, number)) => {
                    router.route_promoting(PromotingRequest { id, number, request, arrived });
                }
                None => self.env.fail(request, IoErrorKind::Fenced),
            }
        }
    }

    fn process_completions(&mut self) -> bool {
        let completed = self.env.disks.take_completed();
        let any = !completed.is_empty();

        for (token, request) in completed {
            let Some(io) = violations::report(self.env.disks.finish(token)) else { continue };

            match (self.unless_deleted(io.resource), io.purpose) {
                (Some(mut router), purpose) => router.complete_disk_request(io.volume, purpose, request),
                // An application is waiting for this one.
                (None, DiskIoPurpose::SecondaryRead(_)) => self.env.fail(request, IoErrorKind::Fenced),
                (None, _) => {}
            }
        }

        any
    }

    fn watch_disks(&mut self) {
        let round = self.env.disks.round();
        let waited = self.env.disks.end_round();

        self.each_resource(|router| {
            let key = router.cx.resource.key();
            for number in router.cx.resource.numbers() {
                violations::report(router.watch_disk(
                    number,
                    round,
                    waited.get(&(key, number)).copied().unwrap_or(0),
                ));
            }
        });
    }

    fn run_timers(&mut self) {
        self.each_resource(|router| {
            if router.cx.resource.machine.next_deadline().is_some_and(|due| due <= router.cx.env.now) {
                router.cx.with_state_machine(ReplicatedResource::tick);
            }
        });

        let mut earliest = Mono::NEVER;
        self.each_resource(|router| earliest = earliest.min(router.run_timers()));
        self.env.next_deadline = earliest;
        self.emit_state_changes();

        if cfg!(debug_assertions) {
            self.each_resource(|router| _ = violations::report(router.check_invariants()));
        }
    }

    fn execute_outputs(&mut self) -> bool {
        let any = !self.env.resources_to_poll.is_empty();

        while let Some(key) = self.env.resources_to_poll.pop() {
            if let Some(mut router) = self.unless_deleted(key) {
                router.drain_outputs();
            }
            // The order depends on the states of all resources, so it is checked once they have settled.
            if self.env.resources_to_poll.is_empty() && std::mem::take(&mut self.env.needs_resync_order_check)
            {
                self.order_resyncs();
            }
        }

        any
    }

    // What concerns several resources.

    /// Pauses or resumes each resync according to `resync-after`.
    fn order_resyncs(&mut self) {
        if !self.env.resync_order.is_used() {
            return;
        }

        let mut entries = BTreeMap::new();
        for Resource { shared, .. } in self.resources.values() {
            entries.extend(shared.volumes().map(|volume| {
                let after = DiskPolicy::of(&volume.options).resync_after;
                let state = shared.state(volume.number);
                (
                    volume.minor,
                    ResyncOrderEntry { resource: shared.key(), volume: volume.number, after, state },
                )
            }));
        }

        for ResyncOrderEntry { resource, volume, state, .. } in
            self.env.resync_order.devices_to_toggle(&entries)
        {
            if let Some(mut router) = violations::report(self.resource(resource)) {
                router
                    .cx
                    .with_state_machine(|m, cx| m.set_resync_after_paused(cx, volume, !state.paused_after));
            }
        }
    }

    pub fn each_volume(&mut self, mut visit: impl FnMut(VolumeContext<'_>)) {
        self.each_checksums(|checksums| visit(checksums.cx));
    }

    pub fn each_checksums(&mut self, mut visit: impl FnMut(VolumeChecksums<'_>)) {
        self.each_resource(|router| {
            for number in router.cx.resource.numbers() {
                if let Some(checksums) = router.checksums(number) {
                    visit(checksums);
                }
            }
        });
    }

    /// Clears the snapshot ID `uuid` from the metadata of the disk that has it.
    pub fn clear_snapshot_id(&mut self, uuid: u64) {
        self.env.refresh_now();
        self.each_volume(|mut cx| {
            cx.with_state_machine(|m, cx, number| m.clear_snapshot_id(cx, number, uuid));
        });
    }

    fn finish_store(
        &mut self,
        key: u32,
        number: u16,
        created: Result<Arc<Snapshot>, CreateError>,
    ) -> Checked {
        let Some(finished) =
            self.unless_deleted(key).and_then(|mut router| router.finish_store(number, created))
        else {
            return Ok(());
        };

        // The metadata must not name a snapshot that misses the writes of the resync.
        if let Some(uuid) = finished.failed_id {
            self.clear_snapshot_id(uuid);
        }
        if finished.is_resync_waiting {
            self.resource(key)?.before_resync(number)?;
        }

        Ok(())
    }

    /// Writes a new revision to each disk that has been modified since its last revision.
    pub fn bump_disk_revisions(&mut self) {
        self.each_volume(|mut cx| {
            if cx.volume.disk.as_ref().is_some_and(|disk| disk.needs_revision()) {
                cx.with_state_machine(ReplicatedResource::rewrite_superblock);
            }
        });
    }

    /// Completes the superblock writes that were waiting for the markers of stale peers.
    pub fn on_markers_written(&mut self, written: &FileNames, error: Option<io::Error>) {
        self.env.refresh_now();

        for minor in self.env.stale_peers.handle_written(written, error) {
            let Ok((Router { mut cx, .. }, number)) = self.find_minor(minor) else {
                // The write of a deleted device needs no completion.
                self.env.stale_peers.release_superblock(minor, written, None);
                continue;
            };

            let disk = cx.resource.state(number).disk;
            if let Some(write) = cx.env.stale_peers.release_superblock(minor, written, Some(disk)) {
                cx.with_state_machine(|m, cx| m.superblock_saved(cx, number, write, true));
            }
        }
    }

    /// The problems with peers that have older data, each with its remedy.
    pub fn stale_peer_problems(&self) -> Vec<String> {
        let markers = &self.env.stale_peers;
        let mut missing = BTreeMap::new();
        for Resource { shared, .. } in self.resources.values() {
            missing.extend(shared.volumes().filter_map(|volume| {
                Some((
                    volume.minor,
                    markers.describe_missing_newer_disk(volume.minor, &shared.state(volume.number))?,
                ))
            }));
        }

        missing.into_values().chain(markers.describe_failure()).collect()
    }

    /// The status of this engine's resources.
    pub fn view(&mut self) -> Vec<ResourceStatus> {
        let mut all = Vec::new();
        self.each_resource(|router| all.extend(violations::report(router.status())));

        all
    }

    /// Reports new resources and changed connection states.
    pub fn emit_state_changes(&mut self) {
        self.each_resource(|router| _ = violations::report(router.report_if_outdated()));
    }
}

impl Handler for ReplicationEngine {
    fn event(&mut self, _: Mono, event: Event) {
        if !matches!(event, Event::Woken) {
            self.events.push(event);
        }
    }

    fn poll(&mut self, now: Mono) -> bool {
        self.env.now = now;
        let mut made_progress = !self.events.is_empty();

        for event in std::mem::take(&mut self.events) {
            self.on_socket_event(event);
        }
        made_progress |= self.process_requests();
        made_progress |= self.process_promoting_requests();
        made_progress |= self.process_completions();

        if self.env.disks.is_round_due(now) {
            self.watch_disks();
        }
        if self.env.next_deadline <= now {
            self.run_timers();
        }
        made_progress |= self.execute_outputs();

        // The outputs may have ended the backlog for which a socket was paused.
        for conn in self.env.sockets.take_paused() {
            if let Some(mut router) = self.socket_owner(conn) {
                router.with_connection(|connection, cx| connection.arm_recv(cx, conn));
            }
        }

        // Send after the outputs have been executed, so that this iteration's packets can share a send.
        while let Some(conn) = self.env.sockets.pop_unsent() {
            made_progress = true;
            let sent = self.env.sockets.transmit(conn);
            self.check_send(conn, sent);
        }

        made_progress | self.env.disks.submit_bulk_reads(now)
    }

    fn deadline(&self) -> Mono {
        self.env.next_deadline.min(self.env.disks.deadline())
    }
}

impl Drop for ReplicationEngine {
    /// Fails all pending requests, so that no user waits forever.
    fn drop(&mut self) {
        // Close the devices first, so that a user that gets an error cannot submit another request.
        self.each_volume(|cx| cx.volume.unregister(cx.env));
        self.each_resource(|router| router.cx.fail_held_replies(IoErrorKind::Gone));

        let waiting = self.env.devices.inbox.requests.take();
        for (_, request) in waiting.into_iter().chain(self.env.promoting.inbox.requests.take()) {
            self.env.fail(request, IoErrorKind::Gone);
        }
    }
}
