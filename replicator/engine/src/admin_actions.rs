//! Administrative actions on a device, and the callers that wait for their results.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use replicator_conf::request::{DeviceAction, ReplicatorReply};
use replicator_peer::AdminAction;
use replicator_wire::state::StateChangeReply;
use replicator_wire::{ConnectionState, DiskState, Role, Uuid};

use crate::connection::{FIRST_CONNECT_TIMEOUT, PeerConnection};
use crate::engine::ReplicationEngine;
use crate::error_code;
use crate::requests::{DeferredReply, RequestOutcome, RequestRefusal, ok, state_refused};
use crate::resource::EngineResource;
use crate::status::state_of;

/// What a caller is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AwaitedResult {
    /// The result of an administrative action on a volume.
    AdminAction(u16),
    /// The detach of a disk.
    Detached(u16),
    /// The flush of a disk.
    Flushed(u16),
    /// A connection to the peer.
    Connected,
    /// The end of the connection.
    Disconnected,
}

/// How far a node that is returning as primary has come in consulting its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerConsultation {
    /// A connection exists or is being attempted.
    ConnectionPending,
    /// A connection attempt starts as soon as this node has declared that it wants to be primary.
    ConnectionNotStarted,
}

pub const WRITE_ACKS_ADVICE: &str = "a primary needs its own up-to-date disk, because a DRBD 8.3 peer reports write errors only under \
    protocol C; to write without one, set `protocol C;` on both nodes or upgrade the peer";

impl ReplicationEngine {
    pub fn add_waiter(
        &mut self,
        key: u32,
        awaited: AwaitedResult,
    ) -> (SyncSender<DeferredReply>, Receiver<DeferredReply>) {
        let (sender, receiver) = sync_channel(1);
        if let Some(resource) = self.resources.get_mut(key as usize) {
            resource.waiters.push((awaited, sender.clone()));
        }

        (sender, receiver)
    }

    pub fn is_awaited(&self, key: u32, wanted: AwaitedResult) -> bool {
        self.resources
            .get(key as usize)
            .is_some_and(|r| r.waiters.iter().any(|(awaited, _)| *awaited == wanted))
    }

    /// Replies to all callers that are waiting for `completed`.
    pub fn reply_to_waiters(&mut self, key: u32, completed: AwaitedResult, reply: &DeferredReply) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        resource.waiters.retain(|(awaited, waiter)| {
            if *awaited == completed {
                // A caller that has timed out needs no reply.
                let _ = waiter.try_send(reply.clone());
            }
            *awaited != completed
        });
    }

    /// Schedules the promotion of a former primary device. The promotion happens once it is known that the peer did not take over.
    pub fn schedule_repromotion(&mut self, minor: u32, peer: PeerConsultation) -> Result<(), RequestRefusal> {
        self.refresh_now();
        let (key, number) = self.find_minor(minor)?;
        if self.resources.get(key as usize).is_some_and(EngineResource::is_guarded) {
            self.set_deferred_promotion(key, number, true);
            return Ok(());
        }

        if let Some(volume) = self.resources.get_mut(key as usize).and_then(|r| r.volumes.get_mut(&number)) {
            volume.may_fence = true;
            volume.is_forced = false;
        }

        let connection = self.resources.get(key as usize).and_then(|r| r.connection.as_ref());
        let due = match peer {
            PeerConsultation::ConnectionPending => {
                connection.and_then(PeerConnection::awaits_peer_until).unwrap_or_default()
            }
            PeerConsultation::ConnectionNotStarted => self.now + FIRST_CONNECT_TIMEOUT,
        };

        self.with_state_machine(key, |m, cx| m.run_admin_action(cx, number, AdminAction::Repromote(due)));

        // If the return was already abandoned, this records the secondary role before the caller saves the configuration.
        self.drain_outputs(key);
        Ok(())
    }

    /// Handles the result of a promotion or another action. If the only obstacle is the peer's unknown state, runs `fence-peer`
    /// and then retries.
    pub fn complete_or_fence_peer(
        &mut self,
        key: u32,
        (number, minor): (u16, u32),
        result: Result<(), StateChangeReply>,
    ) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let state = resource.state_machine.state(number);
        let is_disconnected = state.is_some_and(|s| s.connection < ConnectionState::Connected);
        let consistent = state.is_some_and(|s| s.disk == DiskState::Consistent);
        let is_peer_unknown = match result {
            Err(StateChangeReply::PRIMARY_NOP) => is_disconnected,
            Err(StateChangeReply::NO_UP_TO_DATE_DISK) => is_disconnected && consistent,
            _ => false,
        };
        let guarded = resource.is_guarded();
        let is_connecting = resource.connection.as_ref().is_some_and(|connection| {
            connection.established_link().is_some()
                || connection.awaits_peer_until().is_some_and(|until| self.now < until)
        });
        let Some(volume) = resource.volumes.get_mut(&number) else { return };
        // The cluster allows no forced promotion without the peer, and the handshake is about to supply it.
        let awaits_handshake = guarded && volume.is_forced && is_connecting;
        let may_fence = std::mem::take(&mut volume.may_fence);
        let is_forced = volume.is_forced && !guarded;
        if result.is_err() && !self.is_awaited(key, AwaitedResult::AdminAction(number)) {
            // A detach was refused, because the data needs this disk.
            return self.complete_admin_action(key, AwaitedResult::Detached(number), minor, result);
        }
        if !is_peer_unknown || !may_fence {
            return self.complete_admin_action(key, AwaitedResult::AdminAction(number), minor, result);
        }
        if awaits_handshake {
            let retry = Err(StateChangeReply::IN_TRANSIENT_STATE);
            return self.complete_admin_action(key, AwaitedResult::AdminAction(number), minor, retry);
        }

        self.outdate_peer(key, minor, move |engine, is_fenced| {
            if is_fenced {
                return engine.with_state_machine(key, |m, cx| m.promote(cx, number, is_forced));
            }

            if is_forced {
                tracing::warn!("block drbd{minor}: Forced into split brain situation!");
                engine.with_state_machine(key, replicator_peer::ReplicatedResource::mark_peer_fenced);
                return engine.with_state_machine(key, |m, cx| m.promote(cx, number, true));
            }

            let state = engine.resources.get(key as usize).and_then(|r| r.state_machine.state(number));
            if state.is_some_and(|state| state.disk == DiskState::Outdated) {
                // The refusal follows once the metadata records that the disk is outdated.
                return engine.with_state_machine(key, |m, cx| m.promote(cx, number, false));
            }

            engine.complete_admin_action(key, AwaitedResult::AdminAction(number), minor, result);
        });
    }

    /// Passes the state machine's result to the waiting callers.
    pub fn complete_admin_action(
        &mut self,
        key: u32,
        completed: AwaitedResult,
        minor: u32,
        result: Result<(), StateChangeReply>,
    ) {
        let reply = match result {
            Ok(()) => DeferredReply::Done(ok(String::new())),
            Err(StateChangeReply::IN_TRANSIENT_STATE | StateChangeReply::CONCURRENT_CHANGE) => {
                DeferredReply::Retry
            }
            Err(refusal) => {
                let mut reply = state_refused(minor, refusal).to_reply();
                if refusal == StateChangeReply::NO_UP_TO_DATE_DISK {
                    reply.stderr.extend(self.describe_missing_newer_disk(minor).map(|advice| advice + "\n"));
                    if self
                        .resources
                        .get(key as usize)
                        .is_some_and(|r| r.state_machine.peer_lacks_write_acks())
                        && self
                            .state_of_minor(minor)
                            .is_some_and(|state| state.peer_disk == DiskState::UpToDate)
                    {
                        reply.stderr.extend([WRITE_ACKS_ADVICE, "\n"]);
                    }
                }

                DeferredReply::Done(reply)
            }
        };
        self.reply_to_waiters(key, completed, &reply);
    }

    /// Whether a promotion must still wait for the peer, which has a few seconds to connect. Without this wait, a node that has just
    /// started could miss newer data, or take over from a primary that disconnected only briefly. When the wait times out, the
    /// promotion proceeds, as DRBD users expect, and a warning about the risk is logged.
    fn must_wait_for_peer(&self, key: u32, volume: u16) -> bool {
        let Some(resource) = self.resources.get(key as usize).filter(|r| !r.is_guarded()) else {
            return false;
        };

        let state = state_of(resource, volume);
        let due = resource.connection.as_ref().and_then(PeerConnection::awaits_peer_until);
        let Some(due) = due.filter(|_| state.peer_disk > DiskState::Outdated) else { return false };
        if due <= self.now && state.disk == DiskState::UpToDate {
            tracing::warn!(
                resource = %resource.name,
                "promoting without the peer, which did not connect in time; if it has newer data, this causes a split brain"
            );
        }

        due > self.now
    }

    /// Applies the effect of a role change on a former primary, and returns whether the change has to be retried later.
    fn must_delay_role_change(
        &mut self,
        key: u32,
        (number, minor): (u16, u32),
        action: &DeviceAction,
    ) -> bool {
        let Some(resource) = self.resources.get(key as usize) else { return false };
        let is_returning = resource.state_machine.awaits_peer_to_repromote(number);

        match *action {
            DeviceAction::Primary { force } => {
                if !self.has_peer_responded(key) {
                    return true;
                }

                self.with_state_machine(key, |m, cx| m.prepare_promotion(cx, number, force));
                self.drain_outputs(key);
                self.request_pending_revocation(minor)
            }
            // The peer may be about to grant the promotion.
            DeviceAction::Secondary if is_returning && resource.state_machine.awaits_consent(number) => true,
            DeviceAction::Secondary if is_returning => {
                self.with_state_machine(key, |m, cx| m.cancel_return(cx, number));
                self.drain_outputs(key);
                false
            }
            _ => false,
        }
    }

    pub fn run_device_action(
        &mut self,
        minor: u32,
        action: &DeviceAction,
    ) -> Result<RequestOutcome, RequestRefusal> {
        let (key, number) = self.find_minor(minor)?;
        if self.must_delay_role_change(key, (number, minor), action) {
            return Ok(RequestOutcome::Retry);
        }

        let resource = self.resources.get(key as usize).ok_or_else(RequestRefusal::unknown_minor)?;
        let state = state_of(resource, number);
        let no_change = Ok(RequestOutcome::Done(ok(String::new())));

        let admin_action = match *action {
            DeviceAction::WaitConnect { .. } => {
                let (sender, receiver) = self.add_waiter(key, AwaitedResult::Connected);
                if state.connection >= ConnectionState::Connected {
                    // Already connected.
                    let _ = sender.try_send(DeferredReply::Done(ok(String::new())));
                }

                return Ok(RequestOutcome::Deferred(receiver));
            }
            DeviceAction::Primary { .. } if state.role == Role::Primary => return no_change,
            DeviceAction::Primary { .. }
                if state.peer == Role::Primary && resource.is_grant_in_grace_period() =>
            {
                return Err(state_refused(minor, StateChangeReply::TWO_PRIMARIES));
            }
            DeviceAction::Secondary if state.role == Role::Secondary => {
                self.set_deferred_promotion(key, number, false);
                return no_change;
            }
            DeviceAction::Primary { force: false } if self.must_wait_for_peer(key, number) => {
                return Ok(RequestOutcome::Retry);
            }
            DeviceAction::Primary { .. } | DeviceAction::Secondary => None,
            DeviceAction::PauseSync if state.paused_by_user => {
                return Err(RequestRefusal::new(
                    error_code::PAUSE_IS_SET,
                    "Sync-pause flag is already set".into(),
                )
                .at(minor));
            }
            DeviceAction::ResumeSync if !state.paused_by_user => {
                return Err(RequestRefusal::new(
                    error_code::PAUSE_IS_CLEAR,
                    "Sync-pause flag is already cleared".into(),
                )
                .at(minor));
            }
            DeviceAction::PauseSync => Some(AdminAction::PauseSync(true)),
            DeviceAction::ResumeSync => Some(AdminAction::PauseSync(false)),
            DeviceAction::SuspendIo => Some(AdminAction::SuspendIo(true)),
            DeviceAction::ResumeIo => Some(AdminAction::SuspendIo(false)),
            DeviceAction::Invalidate => Some(AdminAction::Invalidate),
            DeviceAction::InvalidateRemote => Some(AdminAction::InvalidatePeer),
            DeviceAction::Outdate => Some(AdminAction::Outdate),
            DeviceAction::Verify { start_sector, stop_sector } => {
                Some(AdminAction::Verify(start_sector..stop_sector))
            }
            DeviceAction::NewCurrentUuid { clear_bitmap } => {
                let uuids = resource.state_machine.uuids(number);
                let is_new = uuids.is_some_and(|uuids| uuids.current.is_same(Uuid::JUST_CREATED));

                match state.connection {
                    ConnectionState::Connected if clear_bitmap && is_new => {
                        Some(AdminAction::SkipInitialSync)
                    }
                    ConnectionState::StandAlone => Some(AdminAction::NewGeneration { clear_bitmap }),
                    // Once data has been replicated, only a resync can establish that both disks are equal.
                    _ => {
                        return Err(RequestRefusal::new(
                            error_code::CONNECTED,
                            "Need to be StandAlone".into(),
                        )
                        .at(minor));
                    }
                }
            }
            DeviceAction::CheckResize => return no_change,
            // Read-only requests are handled elsewhere.
            _ => {
                return Err(RequestRefusal::new(
                    error_code::INVALID_REQUEST,
                    "Invalid configuration request".into(),
                )
                .at(minor));
            }
        };

        if self.is_awaited(key, AwaitedResult::AdminAction(number)) {
            return Ok(RequestOutcome::Retry);
        }

        let (_, receiver) = self.add_waiter(key, AwaitedResult::AdminAction(number));
        let force = matches!(action, DeviceAction::Primary { force: true });
        let promotes = matches!(action, DeviceAction::Primary { .. });

        if let Some(volume) = self.resources.get_mut(key as usize).and_then(|r| r.volumes.get_mut(&number)) {
            volume.may_fence = promotes;
            volume.is_forced = force;
        }

        if matches!(action, DeviceAction::Secondary) {
            self.set_deferred_promotion(key, number, false);
        }

        if force {
            self.accept_cluster_fencing(key);
        }

        self.with_state_machine(key, |m, cx| match admin_action {
            Some(admin_action) => m.run_admin_action(cx, number, admin_action),
            None if promotes => m.promote(cx, number, force),
            None => m.demote(cx, number),
        });

        Ok(RequestOutcome::Deferred(receiver))
    }
}

/// Wraps a final reply for a waiting caller.
pub(crate) fn final_reply(reply: ReplicatorReply) -> DeferredReply {
    DeferredReply::Done(reply)
}
