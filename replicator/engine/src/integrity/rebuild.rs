//! Guides a resync to a pool's disk: it creates the disk's checksums first, and leaves out the pool's free space.
use std::sync::Arc;
use std::time::Duration;

use replicator_peer::{SkipProgress, SkipRequest};
use replicator_wire::ConnectionState;
use scrub::DiskOwner;

use super::control::{IntegrityControl, StoreCreation};
use super::owner::VolumeHandle;
use super::queries::{Query, Reply};
use crate::engine::ReplicationEngine;

const BUSY_DELAY: Duration = Duration::from_millis(2);
const IDLE_DELAY: Duration = Duration::from_millis(100);

impl VolumeHandle {
    fn request(&self, request: SkipRequest) {
        self.call(|engine, key, number| Some(engine.skip_unused(key, number, request)));
    }

    /// Returns the delay before the next step, or `None` if the resync must do without guidance for now.
    fn skip_free_space(&self, progress: SkipProgress) -> Option<Duration> {
        let from = progress.next_offset?;
        let Reply::Ticket(peer_ticket) = self.query(Query::Ticket)? else { return None };
        let Some((ticket, peer_ticket)) = progress.ticket.zip(peer_ticket) else { return Some(BUSY_DELAY) };

        let allocation = self.allocation(from)?;
        let unused = allocation.unused(from);
        self.query(Query::Skip(peer_ticket, unused.clone()))?;
        self.request(SkipRequest::Skip(ticket, unused, allocation.end));
        Some(Duration::ZERO)
    }
}

fn guide(control: &IntegrityControl, minor: u32) {
    let volume = VolumeHandle { engine: control.engine.clone(), minor };
    let observe = |engine: &mut ReplicationEngine, key: u32, number| {
        let volume = engine
            .volume(key, number)
            .filter(|volume| volume.reported_state.connection == ConnectionState::SyncTarget)?;
        let needs_store = volume.needs_store() && volume.integrity.error.is_none();

        if needs_store {
            engine.skip_unused(key, number, SkipRequest::Hold);
        }
        Some((needs_store, engine.resources[key as usize].state_machine.skip_progress(number)?))
    };

    while let Some((needs_store, progress)) = volume.call(observe) {
        if needs_store && !progress.is_fetching {
            control.apply_settings(minor, StoreCreation::ResyncIsHeld);
        }

        let delay = if needs_store { Some(BUSY_DELAY) } else { volume.skip_free_space(progress) };
        if delay.is_none() {
            volume.request(SkipRequest::Release);
        }
        std::thread::sleep(delay.unwrap_or(IDLE_DELAY));
    }
}

impl ReplicationEngine {
    /// Starts the thread if a resync needs it. After a failure, the next round of the disk watch tries again.
    pub(super) fn guide_resync(&mut self, key: u32, number: u16) -> Option<()> {
        let control = self.integrity.control.clone()?;
        self.volume(key, number).filter(|volume| volume.integrity.holds_pool())?;
        self.skip_unused(key, number, SkipRequest::Expect);

        let volume = self
            .volume(key, number)
            .filter(|volume| volume.reported_state.connection == ConnectionState::SyncTarget)?;
        let is_running =
            (Arc::strong_count(&volume.integrity.guide) == 1).then(|| Arc::clone(&volume.integrity.guide))?;
        let minor = volume.minor;

        task::detach("replica-rebuild", move || {
            guide(&control, minor);
            drop(is_running);
        })
        .ok()
    }
}
