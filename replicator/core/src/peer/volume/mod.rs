//! One volume of a resource. It owns the parts, and routes events and effects between them.
//!
//! | file | routes |
//! |---|---|
//! | [`router`] | effects, and the progress after each event |
//! | [`packets`], [`completions`], [`requests`] | what the peer, the disk and an administrator send |
//! | [`state_change`], [`connection_loss`] | the two events that concern every part |
//!
//! If a part finds a broken invariant, the volume stops as if its daemon had crashed: it writes nothing more, so its next attach applies
//! the activity log, and the peer sees a lost connection.

mod completions;
mod connection_loss;
mod packets;
mod requests;
mod router;
mod state_change;

use std::collections::VecDeque;

use base::Mono;
use base::invariant::{Checked, Violation, ensure};
use block::{IoErrorKind, Request};
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, Role};

pub use self::router::Router;
use crate::peer::api::{
    CallContext, DisconnectReason, EngineAction, InFlightCounts, VolumeConfig, VolumeEvent,
};
use crate::peer::application::ApplicationIo;
use crate::peer::comparison::Comparison;
use crate::peer::effect::Effect;
use crate::peer::link::LinkState;
use crate::peer::negotiation::Negotiation;
use crate::peer::operation::OperationId;
use crate::peer::peer_io::PeerIo;
use crate::peer::primary::PrimaryRole;
use crate::peer::repair::Repairs;
use crate::peer::resync::Resync;
use crate::peer::shared::context::Context;
use crate::peer::shared::{Facts, SharedState};
use crate::peer::state_rules::UNCONFIGURED_STATE;
use crate::peer::units::SECTOR_BYTES;
use crate::peer::verify::Verify;

#[derive(Default)]
pub struct Parts {
    pub application: ApplicationIo,
    pub peer_io: PeerIo,
    pub negotiation: Negotiation,
    pub comparison: Comparison,
    pub resync: Resync,
    pub verify: Verify,
    pub repairs: Repairs,
    pub primary: PrimaryRole,
}

pub struct ReplicatedVolume {
    pub shared: SharedState,
    pub parts: Parts,
    /// Empty between events. It only keeps its capacity.
    effects: Vec<Effect>,
    /// Why the volume has stopped.
    violation: Option<Violation>,
}

impl ReplicatedVolume {
    pub fn new(config: VolumeConfig) -> ReplicatedVolume {
        ReplicatedVolume {
            shared: SharedState::new(config),
            parts: Parts::default(),
            effects: Vec::new(),
            violation: None,
        }
    }

    /// Routes an event, and makes all progress that has become possible. Returns `None` if the volume has stopped, now or earlier.
    pub fn handle<T>(
        &mut self,
        call: &mut CallContext<'_>,
        link: Option<&mut LinkState>,
        actions: &mut VecDeque<EngineAction>,
        event: impl FnOnce(&mut Router<'_>) -> Checked<T>,
    ) -> Option<T> {
        if self.violation.is_some() {
            return None;
        }

        let cx = Context {
            now: call.now,
            entropy: call.entropy,
            pool: call.pool,
            shared: &mut self.shared,
            link,
            actions,
            effects: &mut self.effects,
        };
        let mut router = Router::new(&mut self.parts, cx);
        let result = event(&mut router).and_then(|value| router.advance().map(|()| value));

        result.inspect_err(|violation| self.stop(actions, *violation)).ok()
    }

    // A broken invariant.

    pub fn violation(&self) -> Option<Violation> {
        self.violation
    }

    fn stop(&mut self, actions: &mut VecDeque<EngineAction>, violation: Violation) {
        let volume = self.shared.config.number;
        let old = std::mem::replace(&mut self.shared.state, UNCONFIGURED_STATE);
        let has_applications = old.role == Role::Primary || self.shared.facts.is_repromoting;
        self.violation = Some(violation);
        self.shared.facts = Facts::default();
        self.effects.clear();

        let mut events = vec![VolumeEvent::Stopped(violation)];
        events.extend(has_applications.then_some(VolumeEvent::WritesLost));
        events.push(VolumeEvent::State { old, new: UNCONFIGURED_STATE });
        events.extend(std::iter::repeat_n(
            VolumeEvent::AdminResult(Err(StateChangeReply::IS_DISKLESS)),
            self.parts.negotiation.unanswered(),
        ));

        actions
            .push_back(EngineAction::Disconnect(DisconnectReason::ProtocolViolation(violation.to_string())));
        actions.extend(events.into_iter().map(|event| EngineAction::Event { volume, event }));
        for request in self.parts.application.take_requests() {
            self.fail_request(actions, request);
        }
        self.release_stopped_disk(actions);
    }

    pub fn fail_request(&self, actions: &mut VecDeque<EngineAction>, request: Request) {
        actions.push_back(EngineAction::Finish {
            volume: self.shared.config.number,
            request,
            result: Err(IoErrorKind::Fenced.into()),
        });
    }

    /// Accounts for I/O that completes after the volume has stopped. Metadata I/O has no request.
    pub fn drain(&mut self, actions: &mut VecDeque<EngineAction>, completed: Option<(OperationId, Request)>) {
        self.shared.disk.abandoned_io_completed(completed.is_some());

        if let Some((_, request)) = completed.filter(|(id, _)| self.parts.application.owns_request(*id)) {
            self.fail_request(actions, request);
        }
        self.release_stopped_disk(actions);
    }

    fn release_stopped_disk(&mut self, actions: &mut VecDeque<EngineAction>) {
        if self.shared.disk.abandon_if_idle() {
            self.parts = Parts::default();
            actions.push_back(EngineAction::Event {
                volume: self.shared.config.number,
                event: VolumeEvent::Detached,
            });
        }
    }

    /// Checks what must hold between events. It visits every operation, so only tests call it.
    pub fn check_invariants(&self) -> Checked {
        let ReplicatedVolume { shared, parts, .. } = self;
        if let Some(violation) = self.violation {
            return Err(violation);
        }

        shared.disk.check_invariants(&shared.state)?;
        parts.application.check_invariants(shared)?;
        parts.peer_io.check_invariants()?;
        parts.negotiation.check_invariants(shared)?;
        parts.resync.check_invariants()?;
        parts.verify.check_invariants()?;
        parts.repairs.check_invariants(shared)?;
        parts.primary.check_invariants(shared)?;

        let is_readable = shared.state.disk == DiskState::UpToDate;
        ensure(shared.has_disk() || !is_readable, "an up-to-date disk is attached")?;
        ensure(shared.ranges.is_empty() || !self.is_idle(), "every range lock has an owner")
    }

    // Queries that span several parts.

    /// Whether nothing is in flight or waiting.
    pub fn is_idle(&self) -> bool {
        let has_operations = self.counts() != InFlightCounts::default()
            || !self.parts.verify.is_idle()
            || !self.parts.repairs.is_empty();

        !has_operations && !self.shared.disk.has_data_in_flight() && self.shared.are_bitmaps_idle()
    }

    pub fn counts(&self) -> InFlightCounts {
        let Parts { application, peer_io, resync, .. } = &self.parts;
        let own = application.counts();

        InFlightCounts {
            users: own.users,
            peer: own.peer + resync.fetches_in_flight() as u64,
            unacked_peer_requests: (peer_io.unacked_requests() + resync.requests_being_served()) as u64,
        }
    }

    pub fn waits_for_peer(&self) -> bool {
        self.parts.application.waits_for_peer() || self.parts.repairs.waits_for_peer()
    }

    /// Whether to stop reading the peer's packets.
    pub fn is_busy(&self) -> bool {
        self.shared.disk.marks.is_full() || self.parts.resync.is_full() || self.parts.peer_io.is_full()
    }

    pub fn next_deadline(&self) -> Option<Mono> {
        let Parts { resync, verify, primary, .. } = &self.parts;
        let deadlines = [
            resync.next_deadline(),
            verify.next_deadline(),
            primary.next_deadline(),
            self.shared.disk.next_deadline(),
        ];

        deadlines.into_iter().flatten().min().filter(|_| self.violation.is_none())
    }

    pub fn fast_path_readable_bytes(&self) -> u64 {
        let shared = &self.shared;

        // A resync or verify must see application reads in order to pace itself.
        let is_eligible = shared.state.role == Role::Primary && shared.state.connection <= Conn::Connected;
        let must_wait = shared.is_frozen()
            || shared.facts.is_force_demoting
            || self.parts.application.has_held_requests();

        if is_eligible && !must_wait && shared.has_data() { shared.size.sectors() * SECTOR_BYTES } else { 0 }
    }

    pub fn is_readable_as_secondary(&self) -> bool {
        let shared = &self.shared;

        // The writes of a peer that was demoted or lost may still be on their way to the disk.
        let may_change = shared.state.peer == Role::Primary || self.parts.peer_io.has_writes();
        shared.has_data() && !may_change && !shared.is_frozen() && !shared.facts.is_force_demoting
    }
}
