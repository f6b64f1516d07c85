//! Administrative actions on a resource's devices, and the replies to their callers.

mod suspend_io;

use std::collections::BTreeMap;

use base::invariant::{Checked, ensure, require};
use replicator_core::peer::{AdminAction, ReplicatedResource};
use replicator_formats::conf::request::DeviceAction;
use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState, Role, Uuid};

use crate::connection::{Connection, FIRST_CONNECT_TIMEOUT};
use crate::error_code;
use crate::reply::{DeferredReply, RequestOutcome, RequestRefusal, ok, state_refused};
use crate::resource::Context;
use crate::suspensions::Suspensions;
use crate::waiters::AwaitedResult;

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

/// What administrators have requested for one volume.
struct VolumeRequests {
    minor: u32,
    /// A promotion may run the fence-peer handler.
    may_fence: bool,
    /// The promotion is forced, whatever the handler's result.
    is_forced: bool,
    /// The callers that have suspended I/O.
    suspensions: Suspensions,
}

/// A promotion whose only obstacle is the peer's unknown state. It continues once `fence-peer` has run.
#[derive(Clone, Copy)]
pub(crate) struct BlockedPromotion {
    number: u16,
    minor: u32,
    is_forced: bool,
    refusal: Result<(), StateChangeReply>,
}

impl BlockedPromotion {
    pub fn resume(self, cx: &mut Context<'_>, is_fenced: bool) {
        let BlockedPromotion { number, minor, is_forced, refusal } = self;

        if is_fenced {
            cx.with_state_machine(|m, cx| m.promote(cx, number, is_forced));
        } else if is_forced {
            tracing::warn!("block drbd{minor}: Forced into split brain situation!");
            cx.with_state_machine(ReplicatedResource::mark_peer_fenced);
            cx.with_state_machine(|m, cx| m.promote(cx, number, true));
        } else if cx.resource.state(number).disk == DiskState::Outdated {
            // The refusal follows once the metadata records that the disk is outdated.
            cx.with_state_machine(|m, cx| m.promote(cx, number, false));
        } else {
            reply(cx, AwaitedResult::AdminAction(number), (number, minor), refusal);
        }
    }
}

/// Passes the state machine's result to the callers that wait for `completed`.
pub(crate) fn reply(
    cx: &mut Context<'_>,
    completed: AwaitedResult,
    (number, minor): (u16, u32),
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
                let state = cx.resource.state(number);
                let advice = cx.env.stale_peers.describe_missing_newer_disk(minor, &state);
                reply.stderr.extend(advice.map(|advice| advice + "\n"));
                if cx.resource.machine.peer_lacks_write_acks() && state.peer_disk == DiskState::UpToDate {
                    reply.stderr.extend([WRITE_ACKS_ADVICE, "\n"]);
                }
            }
            DeferredReply::Done(reply)
        }
    };

    cx.resource.waiters.reply(completed, &reply);
}

/// Detaches a device's disk. `force` does so even if the device cannot continue without the disk, or the disk has requests in flight.
pub(crate) fn detach(cx: &mut Context<'_>, number: u16, force: bool) -> RequestOutcome {
    let disk = cx.resource.state(number).disk;
    if disk == DiskState::Diskless {
        return RequestOutcome::success();
    }
    if cx.resource.waiters.is_awaited(AwaitedResult::Detached(number)) {
        return RequestOutcome::Retry;
    }
    if force {
        cx.with_state_machine(|m, cx| m.detach(cx, number, true));
        return RequestOutcome::success();
    }

    let receiver = cx.resource.waiters.add(AwaitedResult::Detached(number));
    // If a detach is already in progress, only wait for it.
    if disk != DiskState::Failed {
        cx.with_state_machine(|m, cx| m.detach(cx, number, false));
    }

    RequestOutcome::Deferred(receiver)
}

/// Whether a promotion must still wait for the peer, which has a few seconds to connect. Without this wait, a node that has just
/// started could miss newer data, or take over from a primary that disconnected only briefly. When the wait times out, the
/// promotion proceeds, as DRBD users expect, and a warning about the risk is logged.
fn must_wait_for_peer(cx: &Context<'_>, connection: &Connection, state: &ReplicaState) -> bool {
    let needs_peer = !cx.resource.is_guarded() && state.peer_disk > DiskState::Outdated;
    let Some(due) = connection.awaits_peer_until().filter(|_| needs_peer) else { return false };

    if due <= cx.env.now && state.disk == DiskState::UpToDate {
        tracing::warn!(
            resource = %cx.resource.name,
            "promoting without the peer, which did not connect in time; if it has newer data, this causes a split brain"
        );
    }

    due > cx.env.now
}

/// The actions in progress on a resource's volumes.
#[derive(Default)]
pub(crate) struct Administration {
    volumes: BTreeMap<u16, VolumeRequests>,
}

impl Administration {
    /// Adds a volume, with the suspensions that the previous daemon persisted for it.
    pub fn add_volume(&mut self, cx: &mut Context<'_>, number: u16, minor: u32) -> Checked {
        let suspensions = Suspensions::default();
        self.volumes
            .insert(number, VolumeRequests { minor, may_fence: false, is_forced: false, suspensions });

        self.restore_suspensions(cx, number)
    }

    pub fn remove_volume(&mut self, cx: &Context<'_>, number: u16) -> Checked {
        let volume = require(self.volumes.remove(&number), "a volume is deleted once")?;
        cx.env.persisted_config().suspensions.remove(&volume.minor);

        Ok(())
    }

    #[track_caller]
    fn volume(&mut self, number: u16) -> Checked<&mut VolumeRequests> {
        require(self.volumes.get_mut(&number), "the administration knows every volume")
    }

    pub fn check_invariants(&self, numbers: &[u16]) -> Checked {
        ensure(self.volumes.keys().eq(numbers), "the administration knows exactly the resource's volumes")
    }

    /// Schedules the promotion of a former primary device. The promotion happens once it is known that the peer did not take over.
    pub fn schedule_repromotion(
        &mut self,
        cx: &mut Context<'_>,
        connection: &Connection,
        number: u16,
        peer: PeerConsultation,
    ) -> Checked {
        let volume = self.volume(number)?;
        volume.may_fence = true;
        volume.is_forced = false;

        let due = match peer {
            PeerConsultation::ConnectionPending => connection.awaits_peer_until().unwrap_or_default(),
            PeerConsultation::ConnectionNotStarted => cx.env.now + FIRST_CONNECT_TIMEOUT,
        };
        cx.with_state_machine(|m, cx| m.run_admin_action(cx, number, AdminAction::Repromote(due)));

        Ok(())
    }

    /// Replies with the result of a promotion or another action, unless fencing the peer could still allow the promotion.
    pub fn handle_result(
        &mut self,
        cx: &mut Context<'_>,
        connection: &Connection,
        number: u16,
        result: Result<(), StateChangeReply>,
    ) -> Checked<Option<BlockedPromotion>> {
        let state = cx.resource.state(number);
        let is_disconnected = state.connection < ConnectionState::Connected;
        let is_peer_unknown = match result {
            Err(StateChangeReply::PRIMARY_NOP) => is_disconnected,
            Err(StateChangeReply::NO_UP_TO_DATE_DISK) => {
                is_disconnected && state.disk == DiskState::Consistent
            }
            _ => false,
        };
        let is_connecting = connection.is_established()
            || connection.awaits_peer_until().is_some_and(|until| cx.env.now < until);

        let guarded = cx.resource.is_guarded();
        let volume = self.volume(number)?;
        let may_fence = std::mem::take(&mut volume.may_fence);
        let action = AwaitedResult::AdminAction(number);
        let (completed, result) = if result.is_err() && !cx.resource.waiters.is_awaited(action) {
            // A detach was refused, because the data needs this disk.
            (AwaitedResult::Detached(number), result)
        } else if !is_peer_unknown || !may_fence {
            (action, result)
        } else if guarded && volume.is_forced && is_connecting {
            // The cluster allows no forced promotion without the peer, and the handshake is about to supply it.
            (action, Err(StateChangeReply::IN_TRANSIENT_STATE))
        } else {
            let is_forced = volume.is_forced && !guarded;
            return Ok(Some(BlockedPromotion { number, minor: volume.minor, is_forced, refusal: result }));
        };
        reply(cx, completed, (number, volume.minor), result);

        Ok(None)
    }

    pub fn run_action(
        &mut self,
        cx: &mut Context<'_>,
        connection: &Connection,
        number: u16,
        action: &DeviceAction,
    ) -> Result<RequestOutcome, RequestRefusal> {
        let minor = self.volume(number)?.minor;
        let state = connection.complete_state(cx.resource.state(number));
        let refuse = |code, message: &str| Err(RequestRefusal::new(code, message.into()).at(minor));

        let action = match *action {
            DeviceAction::WaitConnect { .. } if state.connection >= ConnectionState::Connected => {
                return Ok(RequestOutcome::success());
            }
            DeviceAction::WaitConnect { .. } => {
                return Ok(RequestOutcome::Deferred(cx.resource.waiters.add(AwaitedResult::Connected)));
            }
            DeviceAction::Primary { force } => return self.promote(cx, connection, number, force),
            DeviceAction::Secondary => return Ok(self.demote(cx, number)?),
            DeviceAction::PauseSync if state.paused_by_user => {
                return refuse(error_code::PAUSE_IS_SET, "Sync-pause flag is already set");
            }
            DeviceAction::ResumeSync if !state.paused_by_user => {
                return refuse(error_code::PAUSE_IS_CLEAR, "Sync-pause flag is already cleared");
            }
            DeviceAction::PauseSync => AdminAction::PauseSync(true),
            DeviceAction::ResumeSync => AdminAction::PauseSync(false),
            DeviceAction::SuspendIo => AdminAction::SuspendIo(true),
            DeviceAction::ResumeIo => AdminAction::SuspendIo(false),
            DeviceAction::Invalidate => AdminAction::Invalidate,
            DeviceAction::InvalidateRemote => AdminAction::InvalidatePeer,
            DeviceAction::Outdate => AdminAction::Outdate,
            DeviceAction::Verify { start_sector, stop_sector } => {
                AdminAction::Verify(start_sector..stop_sector)
            }
            DeviceAction::NewCurrentUuid { clear_bitmap } => {
                let uuids = cx.resource.machine.uuids(number);
                let is_new = uuids.is_some_and(|uuids| uuids.current.is_same(Uuid::JUST_CREATED));
                match state.connection {
                    ConnectionState::Connected if clear_bitmap && is_new => AdminAction::SkipInitialSync,
                    ConnectionState::StandAlone => AdminAction::NewGeneration { clear_bitmap },
                    // Once data has been replicated, only a resync can establish that both disks are equal.
                    _ => return refuse(error_code::CONNECTED, "Need to be StandAlone"),
                }
            }
            DeviceAction::CheckResize => return Ok(RequestOutcome::success()),
            // Read-only requests are handled elsewhere.
            _ => return Err(RequestRefusal::invalid_request().at(minor)),
        };

        Ok(self.start_action(cx, number, action)?)
    }

    fn promote(
        &mut self,
        cx: &mut Context<'_>,
        connection: &Connection,
        number: u16,
        force: bool,
    ) -> Result<RequestOutcome, RequestRefusal> {
        let state = cx.resource.state(number);
        let grant = cx.resource.net.as_ref().and_then(|net| net.temporary_grant.as_ref());
        if state.role == Role::Primary {
            return Ok(RequestOutcome::success());
        }
        if state.peer == Role::Primary && grant.is_some_and(|grant| grant.is_in_grace_period()) {
            return Err(state_refused(self.volume(number)?.minor, StateChangeReply::TWO_PRIMARIES));
        }
        if cx.is_reserved_for_peer() {
            return Err(RequestRefusal::peer_is_restarting(self.volume(number)?.minor));
        }
        if !force && must_wait_for_peer(cx, connection, &state) {
            return Ok(RequestOutcome::Retry);
        }

        Ok(self.start(cx, number, Some(force), |cx| {
            // The cluster may know that the peer's replica is not in use.
            if force && cx.resource.is_guarded() && cx.resource.guard.is_peer_fenced() {
                cx.with_state_machine(ReplicatedResource::mark_peer_fenced);
            }
            cx.with_state_machine(|m, cx| m.promote(cx, number, force));
        })?)
    }

    fn demote(&mut self, cx: &mut Context<'_>, number: u16) -> Checked<RequestOutcome> {
        if cx.resource.state(number).role == Role::Secondary {
            cx.set_deferred_promotion(number, false);
            return Ok(RequestOutcome::success());
        }

        self.start(cx, number, None, |cx| {
            cx.set_deferred_promotion(number, false);
            cx.with_state_machine(|m, cx| m.demote(cx, number));
        })
    }

    fn start_action(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        action: AdminAction,
    ) -> Checked<RequestOutcome> {
        self.start(cx, number, None, |cx| {
            cx.with_state_machine(|m, cx| m.run_admin_action(cx, number, action));
        })
    }

    /// Runs `action`, whose result arrives as an event. A volume has one action at a time, because that event does not name it.
    /// `promotion_force` is `None` unless the action is a promotion.
    fn start(
        &mut self,
        cx: &mut Context<'_>,
        number: u16,
        promotion_force: Option<bool>,
        action: impl FnOnce(&mut Context<'_>),
    ) -> Checked<RequestOutcome> {
        if cx.resource.waiters.is_awaited(AwaitedResult::AdminAction(number)) {
            return Ok(RequestOutcome::Retry);
        }

        let volume = self.volume(number)?;
        volume.may_fence = promotion_force.is_some();
        volume.is_forced = promotion_force == Some(true);
        let receiver = cx.resource.waiters.add(AwaitedResult::AdminAction(number));
        action(cx);

        Ok(RequestOutcome::Deferred(receiver))
    }
}
