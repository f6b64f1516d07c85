//! The engine's state on the reactor thread, and its loop iteration.
//!
//! ```text
//!   sockets ─▶ stream ─▶ state machine ─▶ disks, sockets, users
//!   disks ───▶ completions ─▶  ▲
//!   users ───▶ inbox ──────────┘
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use base::Mono;
use block::{CompletionHandler, Registry, Request};
use reactor::{DeviceInbox, Event, Handler, HandlerRef, ReactorContext, Ring};
use replicator_peer::handshake::SocketId;
use slab::Slab;

use crate::api;
use crate::bulk_reads::BulkReadQueue;
use crate::cluster::ClusterInterface;
use crate::disk_watch::DiskWatch;
use crate::divergence::SnapshotCatalog;
use crate::event_log::EventLog;
use crate::persisted_config::PersistedConfig;
use crate::replicator::HandlerRunner;
use crate::resize::PeerGrowthSender;
use crate::resource::{DiskIo, EngineResource};
use crate::revisions::RevisionStore;
use crate::sockets::PeerSocket;

/// The queue of completed disk requests.
#[derive(Default)]
pub(crate) struct DiskCompletions(RefCell<Vec<(u64, Request)>>);

impl DiskCompletions {
    pub fn take(&self) -> Vec<(u64, Request)> {
        self.0.take()
    }
}

impl CompletionHandler for DiskCompletions {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// All resources, sockets and disk requests of the replicator.
pub(crate) struct ReplicationEngine {
    pub lane: u8,
    pub me: HandlerRef<ReplicationEngine>,
    pub ring: Rc<Ring>,
    pub now: Mono,
    pub registry: Arc<Registry>,
    pub helper: HandlerRunner,
    pub cluster: Arc<dyn ClusterInterface>,
    pub resources: Slab<EngineResource>,
    /// The resource and volume of each exported device.
    pub devices: Slab<(u32, u16)>,
    pub sockets: Slab<PeerSocket>,
    pub serial: u32,
    pub ios: Slab<DiskIo>,
    pub watch: DiskWatch,
    pub revisions: Arc<RevisionStore>,
    pub answers: Rc<DiskCompletions>,
    pub inbox: Rc<DeviceInbox>,
    /// Resources whose state machine was called and may have output.
    pub called: Vec<u32>,
    /// Sockets with something to send.
    pub unsent: Vec<SocketId>,
    /// Sockets that are not read while their resource is busy.
    pub held: Vec<SocketId>,
    pub bulk: BulkReadQueue,
    pub grown: PeerGrowthSender,
    /// Options without effect that have already been logged.
    pub logged_ineffective_options: BTreeSet<(String, &'static str)>,
    /// A device's state or options changed, so another device's resync may be able to run.
    pub needs_resync_order_check: bool,
    /// At least one device has used `resync-after`.
    pub has_resync_order: bool,
    events: Vec<Event>,
    pub due: Mono,
    /// Each resource's state as last reported to event listeners.
    pub told: BTreeMap<String, api::ResourceStatus>,
    pub news: Arc<EventLog>,
    /// The configuration that the next process restores.
    pub next: Arc<Mutex<PersistedConfig>>,
    /// The store of divergence snapshots.
    pub shelf: Option<Arc<SnapshotCatalog>>,
}

impl ReplicationEngine {
    pub fn new(
        context: &ReactorContext,
        token_range: u8,
        registry: Arc<Registry>,
        (handler_runner, cluster): (HandlerRunner, Arc<dyn ClusterInterface>),
        event_log: Arc<EventLog>,
        growth_sender: PeerGrowthSender,
        (persisted_config, revisions): (Arc<Mutex<PersistedConfig>>, Arc<RevisionStore>),
    ) -> ReplicationEngine {
        ReplicationEngine {
            lane: token_range,
            me: context.handler_ref(token_range),
            ring: Rc::clone(context.ring()),
            now: reactor::clock::now(),
            registry,
            helper: handler_runner,
            cluster,
            resources: Slab::new(),
            devices: Slab::new(),
            sockets: Slab::new(),
            serial: 0,
            ios: Slab::new(),
            watch: DiskWatch::default(),
            revisions,
            answers: Rc::default(),
            inbox: Rc::default(),
            called: Vec::new(),
            unsent: Vec::new(),
            held: Vec::new(),
            bulk: BulkReadQueue::default(),
            grown: growth_sender,
            logged_ineffective_options: BTreeSet::new(),
            needs_resync_order_check: false,
            has_resync_order: false,
            events: Vec::new(),
            due: Mono::NEVER,
            told: BTreeMap::new(),
            news: event_log,
            next: persisted_config,
            shelf: None,
        }
    }

    /// Updates `now` for a call between loop iterations, which would otherwise see the time of the last iteration.
    pub fn refresh_now(&mut self) {
        self.now = reactor::clock::now();
        self.due = self.now;
    }

    pub fn kept(&self) -> MutexGuard<'_, PersistedConfig> {
        self.next.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_requests(&mut self) -> bool {
        let mut any = false;
        loop {
            let Some((device, request)) = self.inbox.requests.borrow_mut().pop_front() else { return any };
            any = true;
            match self.devices.get(device as usize) {
                Some(&(resource, volume)) => self.take_request(resource, volume, request),
                None => self.ring.completions().push(request, Err(block::IoErrorKind::Gone.into())),
            }
        }
    }

    fn run_engine_timers(&mut self) {
        let keys: Vec<u32> = self.resources.iter().map(|(key, _)| key as u32).collect();
        for &key in &keys {
            let due = self.resources.get(key as usize).and_then(|r| r.machine.due());
            if due.is_some_and(|due| due <= self.now) {
                self.machine(key, replicator_peer::ReplicatedResource::tick);
            }
        }
        self.due = keys.into_iter().map(|key| self.next_due(key)).min().unwrap_or(Mono::NEVER);
        self.emit_state_changes();
    }

    /// Runs the due timers of a resource's guard and connection, and returns the resource's next deadline.
    fn next_due(&mut self, key: u32) -> Mono {
        let earliest = self.poll_guard(key).min(self.tend(key));
        let earliest = earliest.min(self.expire_suspensions(key)).min(self.poll_dual_primary_grant(key));
        let state_machine_due = self.resources.get(key as usize).and_then(|r| r.machine.due());
        earliest.min(state_machine_due.unwrap_or(Mono::NEVER))
    }
}

impl Handler for ReplicationEngine {
    fn event(&mut self, _: Mono, event: Event) {
        if !matches!(event, Event::Woken) {
            self.events.push(event);
        }
    }

    fn turn(&mut self, now: Mono) -> bool {
        self.now = now;
        let mut any = !self.events.is_empty();
        for event in std::mem::take(&mut self.events) {
            self.socket_event(event);
        }
        any |= self.take_requests();
        any |= self.process_completions();
        if self.watch.due <= now {
            self.watch_disks();
        }
        if self.due <= now {
            self.run_engine_timers();
        }
        while let Some(key) = self.called.pop() {
            any = true;
            self.settle(key);
            if self.called.is_empty() && std::mem::take(&mut self.needs_resync_order_check) {
                self.order_resyncs();
            }
        }
        for conn in std::mem::take(&mut self.held) {
            self.arm(conn);
        }
        while let Some(conn) = self.unsent.pop() {
            any = true;
            self.transmit(conn);
        }
        any | self.bulk.turn(now)
    }

    fn deadline(&self) -> Mono {
        self.due.min(self.bulk.deadline()).min(self.watch.due)
    }
}

impl Drop for ReplicationEngine {
    /// Fails all pending requests, so that no user waits forever.
    fn drop(&mut self) {
        for (_, resource) in &self.resources {
            for volume in resource.volumes.values() {
                volume.port.close();
                self.registry.remove(volume.device.name());
            }
        }
        let all: Vec<u32> = self.resources.iter().map(|(key, _)| key as u32).collect();
        all.into_iter().for_each(|key| self.fail_held_replies(key, block::IoErrorKind::Gone));
        let waiting = std::mem::take(&mut *self.inbox.requests.borrow_mut());
        for (_, request) in waiting {
            self.ring.completions().push(request, Err(block::IoErrorKind::Gone.into()));
        }
    }
}
