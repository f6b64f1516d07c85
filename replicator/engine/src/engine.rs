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
use block::{Complete, Registry, Request};
use reactor::{Event, HomeContext, Inbox, Resident, ResidentRef, Ring};
use replicator_peer::handshake::Conn;
use slab::Slab;

use crate::api;
use crate::bulk::Bulk;
use crate::cluster::Cluster;
use crate::disk_watch::DiskWatch;
use crate::given_up::Shelf;
use crate::kept::Kept;
use crate::news::Log;
use crate::replicator::Helper;
use crate::resize::Grown;
use crate::resource::{DiskIo, Resource};
use crate::revisions::Revisions;
use crate::sockets::Socket;

/// The queue of completed disk requests.
#[derive(Default)]
pub(crate) struct Answers(RefCell<Vec<(u64, Request)>>);

impl Answers {
    pub fn take(&self) -> Vec<(u64, Request)> {
        self.0.take()
    }
}

impl Complete for Answers {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// All resources, sockets and disk requests of the replicator.
pub(crate) struct Engine {
    pub lane: u8,
    pub me: ResidentRef<Engine>,
    pub ring: Rc<Ring>,
    pub now: Mono,
    pub registry: Arc<Registry>,
    pub helper: Helper,
    pub cluster: Arc<dyn Cluster>,
    pub resources: Slab<Resource>,
    /// The resource and volume of each exported device.
    pub devices: Slab<(u32, u16)>,
    pub sockets: Slab<Socket>,
    pub serial: u32,
    pub ios: Slab<DiskIo>,
    pub watch: DiskWatch,
    pub revisions: Arc<Revisions>,
    pub answers: Rc<Answers>,
    pub inbox: Rc<Inbox>,
    /// Resources whose state machine was called and may have output.
    pub called: Vec<u32>,
    /// Sockets with something to send.
    pub unsent: Vec<Conn>,
    /// Sockets that are not read while their resource is busy.
    pub held: Vec<Conn>,
    pub bulk: Bulk,
    pub grown: Grown,
    /// Options without effect that have already been logged.
    pub idle_options: BTreeSet<(String, &'static str)>,
    /// A device's state or options changed, so another device's resync may be able to run.
    pub is_order_due: bool,
    /// At least one device has used `resync-after`.
    pub has_resync_order: bool,
    events: Vec<Event>,
    pub due: Mono,
    /// Each resource's state as last reported to event listeners.
    pub told: BTreeMap<String, api::Resource>,
    pub news: Arc<Log>,
    /// The configuration that the next process restores.
    pub next: Arc<Mutex<Kept>>,
    /// The store of divergence snapshots.
    pub shelf: Option<Arc<Shelf>>,
}

impl Engine {
    pub fn new(
        context: &HomeContext,
        lane: u8,
        registry: Arc<Registry>,
        (helper, cluster): (Helper, Arc<dyn Cluster>),
        news: Arc<Log>,
        grown: Grown,
        (next, revisions): (Arc<Mutex<Kept>>, Arc<Revisions>),
    ) -> Engine {
        Engine {
            lane,
            me: context.resident_ref(lane),
            ring: Rc::clone(context.ring()),
            now: reactor::clock::now(),
            registry,
            helper,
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
            bulk: Bulk::default(),
            grown,
            idle_options: BTreeSet::new(),
            is_order_due: false,
            has_resync_order: false,
            events: Vec::new(),
            due: Mono::NEVER,
            told: BTreeMap::new(),
            news,
            next,
            shelf: None,
        }
    }

    /// Updates `now` for a call between loop iterations, which would otherwise see the time of the last iteration.
    pub fn look_at_the_clock(&mut self) {
        self.now = reactor::clock::now();
        self.due = self.now;
    }

    pub fn kept(&self) -> MutexGuard<'_, Kept> {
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

    fn tend_all(&mut self) {
        let keys: Vec<u32> = self.resources.iter().map(|(key, _)| key as u32).collect();
        for &key in &keys {
            let due = self.resources.get(key as usize).and_then(|r| r.machine.due());
            if due.is_some_and(|due| due <= self.now) {
                self.machine(key, replicator_peer::Resource::tick);
            }
        }
        self.due = keys.into_iter().map(|key| self.next_due(key)).min().unwrap_or(Mono::NEVER);
        self.note_all();
    }

    /// Runs the due timers of a resource's guard and connection, and returns the resource's next deadline.
    fn next_due(&mut self, key: u32) -> Mono {
        let around = self.tend_guard(key).min(self.tend(key));
        let around = around.min(self.tend_suspensions(key)).min(self.tend_loan(key));
        let machine = self.resources.get(key as usize).and_then(|r| r.machine.due());
        around.min(machine.unwrap_or(Mono::NEVER))
    }
}

impl Resident for Engine {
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
        any |= self.take_answers();
        if self.watch.due <= now {
            self.watch_disks();
        }
        if self.due <= now {
            self.tend_all();
        }
        while let Some(key) = self.called.pop() {
            any = true;
            self.settle(key);
            if self.called.is_empty() && std::mem::take(&mut self.is_order_due) {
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

impl Drop for Engine {
    /// Fails all pending requests, so that no user waits forever.
    fn drop(&mut self) {
        for (_, resource) in &self.resources {
            for volume in resource.volumes.values() {
                volume.port.close();
                self.registry.remove(volume.device.name());
            }
        }
        let all: Vec<u32> = self.resources.iter().map(|(key, _)| key as u32).collect();
        all.into_iter().for_each(|key| self.refuse_held(key, block::IoErrorKind::Gone));
        let waiting = std::mem::take(&mut *self.inbox.requests.borrow_mut());
        for (_, request) in waiting {
            self.ring.completions().push(request, Err(block::IoErrorKind::Gone.into()));
        }
    }
}
