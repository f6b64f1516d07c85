//! Whether a primary's applications may continue: after a daemon restart ([`returning`]), after the loss of their only disk
//! ([`only_copy`]), and while no data is reachable ([`io_policy`]). If not, the node is demoted by force, and their requests fail.

mod io_policy;
mod only_copy;
mod returning;

use base::Mono;
use base::invariant::{Checked, ensure};
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role};

use self::io_policy::IoPolicy;
pub use self::only_copy::refuses_diskless_promotion;
use self::returning::PrimaryReturn;
use crate::peer::effect::ApplicationStep;
use crate::peer::shared::context::Context;
use crate::peer::shared::{Facts, SharedState};
use crate::peer::state_rules::is_suspended;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ForcedDemotion {
    #[default]
    None,
    /// Requests fail already. The role changes at the end of the event, because the state may be in the middle of a change.
    Due,
    /// The node is secondary, and earlier requests are still in flight.
    Draining,
}

#[derive(Debug, Default)]
pub struct PrimaryRole {
    returning: PrimaryReturn,
    /// The applications wait for a detached disk, which alone has their data.
    awaits_only_copy: bool,
    demotion: ForcedDemotion,
    io_policy: IoPolicy,
}

fn wake_if(cx: &mut Context<'_>, has_wait_ended: bool) {
    if has_wait_ended {
        cx.emit(ApplicationStep::Wake);
    }
}

impl PrimaryRole {
    pub fn publish(&self, facts: &mut Facts) {
        facts.is_repromoting = self.returning.is_pending();
        facts.retains_role = self.returning.retains_role();
        facts.is_force_demoting = self.demotion != ForcedDemotion::None;
        facts.is_in_grace_period = self.io_policy.grace_deadline().is_some();
        facts.awaits_only_copy = self.awaits_only_copy;
    }

    /// Whether an administrator has chosen errors instead of waiting for inaccessible data.
    pub fn fails_without_data(&self) -> bool {
        self.io_policy.fails_without_data()
    }

    pub fn next_deadline(&self) -> Option<Mono> {
        self.returning.deadline().into_iter().chain(self.io_policy.grace_deadline()).min()
    }

    pub fn tick(&mut self, cx: &mut Context<'_>) {
        self.returning.tick(cx.now);

        wake_if(cx, self.io_policy.tick(cx.now));
    }

    /// Applies an administrator's request to resume I/O.
    pub fn resume_io(&mut self, cx: &mut Context<'_>) {
        wake_if(cx, self.io_policy.resume(&cx.state()));
    }

    pub fn state_changed(&mut self, cx: &mut Context<'_>, old: &ReplicaState) {
        let new = cx.state();
        let has_grace_ended = self.io_policy.state_changed(cx.now, old, &new);
        wake_if(cx, has_grace_ended || is_suspended(old) && !is_suspended(&new));

        self.check_data_source(cx, old);
        self.returning.state_changed(old, &new);
    }

    // Forced demotion.

    /// Demotes a disconnected node because the peer may continue, or has continued, without it.
    pub fn force_demote(&mut self, cx: &mut Context<'_>) {
        let state = cx.state();
        if state.connection >= Conn::WFReportParams {
            return;
        }

        // The failed requests change nothing that must be kept, and the peer may have newer data.
        cx.disk.generation.clear();
        let is_in_doubt = state.disk == DiskState::UpToDate && state.peer_disk > DiskState::Outdated;

        self.demote(cx, if is_in_doubt { DiskState::Consistent } else { state.disk });
        cx.emit(ApplicationStep::ContinueWithoutPeer);
    }

    /// All application requests fail, including those already submitted to the disk.
    fn demote(&mut self, cx: &mut Context<'_>, disk: DiskState) {
        self.demotion = ForcedDemotion::Draining;
        cx.disk.unflushed.request_drain();

        cx.emit(ApplicationStep::FailHeld);
        cx.change_state(ReplicaState {
            role: Role::Secondary,
            disk,
            suspended_fencing: false,
            suspended_no_data: false,
            ..cx.state()
        });
        cx.emit(ApplicationStep::Thaw);
    }

    /// Returns whether a demotion was due.
    pub fn demote_if_due(&mut self, cx: &mut Context<'_>) -> bool {
        let is_due = self.demotion == ForcedDemotion::Due;

        if is_due {
            self.demote(cx, cx.state().disk);
        }
        is_due
    }

    /// Finishes the demotion once `is_drained`. The node may then connect and be promoted again.
    pub fn finish_demotion(&mut self, is_drained: impl FnOnce() -> bool) {
        if self.demotion == ForcedDemotion::Draining && is_drained() {
            self.demotion = ForcedDemotion::None;
        }
    }

    pub fn check_invariants(&self, shared: &SharedState) -> Checked {
        let is_primary = shared.state().role == Role::Primary;

        ensure(self.demotion != ForcedDemotion::Due, "a due demotion happens within its event")?;
        ensure(
            !is_primary || self.demotion == ForcedDemotion::None,
            "a node that was demoted by force is secondary",
        )?;
        ensure(
            !self.awaits_only_copy || shared.disk.staleness().only_copy.is_some(),
            "an awaited disk's generations are recorded",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::effect::Effect;
    use crate::peer::harness::{Harness, PLINTH};

    #[test]
    fn forced_demotion_fails_held_requests_before_it_resumes_any() {
        let mut harness = Harness::connected(PLINTH);
        let mut primary = PrimaryRole::default();
        assert_eq!(
            harness.outputs(|cx| primary.force_demote(cx)).effects,
            [],
            "a connected node keeps its role"
        );

        harness.link = None;
        harness.shared.state.role = Role::Primary;
        harness.shared.state.connection = Conn::WFConnection;
        harness.shared.state.peer_disk = DiskState::DUnknown;

        let demoted =
            ReplicaState { role: Role::Secondary, disk: DiskState::Consistent, ..harness.shared.state() };
        let effects = harness.outputs(|cx| primary.force_demote(cx)).effects;
        assert_eq!(
            effects[..3],
            [ApplicationStep::FailHeld.into(), Effect::ChangeState(demoted), ApplicationStep::Thaw.into()]
        );
    }
}
