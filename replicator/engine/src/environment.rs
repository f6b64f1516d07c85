//! What all resources of an engine work with: the ring, the clock, and the tables that span resources.

use std::rc::Rc;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard};

use base::Mono;
use block::{IoError, IoErrorKind, Registry, Request};
use reactor::{ReactorThread, Ring};

use crate::checksum_threads::{ChecksumWorker, ClosingScrubbers};
use crate::cluster::{ClusterInterface, ReplicaEvent};
use crate::device_index::{DeviceIndex, PromotingIndex};
use crate::disk::DiskQueue;
use crate::handlers::HandlerRunner;
use crate::options::IneffectiveOptions;
use crate::persisted_config::PersistedConfig;
use crate::resync_after::{ResyncOrder, ResyncOrderMember};
use crate::revocation::Revocations;
use crate::rollback_detection::RevisionStore;
use crate::sockets::SocketTable;
use crate::stale_peer_markers::StalePeerMarkers;
use crate::status_log::StatusLog;

/// What all engines of a replicator have in common.
#[derive(Clone)]
pub(crate) struct EngineShared {
    pub registry: Arc<Registry>,
    pub handlers: HandlerRunner,
    pub cluster: Arc<dyn ClusterInterface>,
    pub status_log: Arc<StatusLog>,
    /// Takes the minors whose peer's disk has grown. This node's disk may then have grown too.
    pub peer_growth: Sender<u32>,
    /// The configuration that the next process restores.
    pub persisted: Arc<Mutex<PersistedConfig>>,
    pub revisions: Arc<RevisionStore>,
    pub resync_order: Arc<ResyncOrder>,
}

/// The state of one engine, without its resources.
pub(crate) struct Environment {
    pub shared: EngineShared,
    pub reactor: ReactorThread,
    pub ring: Rc<Ring>,
    pub now: Mono,
    /// When the timers of all resources run next.
    pub next_deadline: Mono,
    /// Resources whose state machine was called and may have output.
    pub resources_to_poll: Vec<u32>,
    pub devices: DeviceIndex,
    pub promoting: PromotingIndex,
    pub sockets: SocketTable,
    pub disks: DiskQueue,
    /// `None` if this node has no directory for checksums.
    pub checksum_worker: Option<Arc<dyn ChecksumWorker>>,
    pub closing_scrubbers: ClosingScrubbers,
    pub revocations: Revocations,
    pub stale_peers: StalePeerMarkers,
    pub ineffective_options: IneffectiveOptions,
    pub resync_order: ResyncOrderMember,
    /// A device's state or options changed, so another device's resync may be able to run.
    pub needs_resync_order_check: bool,
}

impl Environment {
    pub fn new(
        shared: EngineShared,
        reactor: ReactorThread,
        ring: &Rc<Ring>,
        sockets: SocketTable,
        resync_order: ResyncOrderMember,
    ) -> Environment {
        Environment {
            shared,
            reactor,
            ring: Rc::clone(ring),
            now: reactor::clock::now(),
            next_deadline: Mono::NEVER,
            resources_to_poll: Vec::new(),
            devices: DeviceIndex::default(),
            promoting: PromotingIndex::default(),
            sockets,
            disks: DiskQueue::new(ring.completions().clone()),
            checksum_worker: None,
            closing_scrubbers: ClosingScrubbers::default(),
            revocations: Revocations::default(),
            stale_peers: StalePeerMarkers::default(),
            ineffective_options: IneffectiveOptions::default(),
            resync_order,
            needs_resync_order_check: false,
        }
    }

    /// Updates `now` for a call between loop iterations, which would otherwise see the time of the last iteration.
    pub fn refresh_now(&mut self) {
        self.now = reactor::clock::now();
        self.next_deadline = self.now;
    }

    /// Runs the timers at `due` or earlier.
    pub fn wake_at(&mut self, due: Mono) {
        self.next_deadline = self.next_deadline.min(due);
    }

    /// Runs the timers as soon as possible.
    pub fn wake_now(&mut self) {
        self.next_deadline = self.now;
    }

    pub fn persisted_config(&self) -> MutexGuard<'_, PersistedConfig> {
        base::lock(&self.shared.persisted)
    }

    pub fn has_lease(&self) -> bool {
        self.shared.cluster.has_lease()
    }

    pub fn is_peer_restarting(&self, resource: &str) -> bool {
        self.shared.cluster.is_peer_restarting(resource)
    }

    pub fn report_event(&self, event: ReplicaEvent) {
        self.shared.cluster.report_event(event);
    }

    pub fn complete(&self, request: Request, result: Result<(), IoError>) {
        self.ring.completions().push(request, result);
    }

    pub fn fail(&self, request: Request, reason: IoErrorKind) {
        self.complete(request, Err(reason.into()));
    }

    /// If a revocation is pending, asks the daemon to attempt it, and returns true.
    pub fn request_pending_revocation(&self, minor: u32) -> bool {
        let is_pending = self.revocations.is_pending(minor);
        if is_pending {
            self.report_event(ReplicaEvent::StaleUsers { minor });
        }
        is_pending
    }
}
