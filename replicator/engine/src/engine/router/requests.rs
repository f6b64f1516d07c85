//! The requests to a resource that involve several of its parts.

use base::invariant::Checked;
use block::IoErrorKind;
use replicator_core::peer::{InFlightCounts, PeerStaleness, ReplicatedResource};
use replicator_formats::conf::request::DeviceAction;
use replicator_formats::wire::{ConnectionState, DiskState, Role};

use super::Router;
use crate::admin::PeerConsultation;
use crate::auto_promote::RoleStatus;
use crate::reply::{RequestOutcome, RequestRefusal, ok};
use crate::{error_code, show};

impl Router<'_> {
    pub(in crate::engine) fn add_volume(&mut self, number: u16, minor: u32) -> Result<(), RequestRefusal> {
        self.cx.add_volume(number, minor)?;
        Ok(self.admin.add_volume(&mut self.cx, number, minor)?)
    }

    pub(in crate::engine) fn delete_volume(
        &mut self,
        number: u16,
        is_final: bool,
    ) -> Result<(), RequestRefusal> {
        let state = self.cx.resource.state(number);
        let is_used = self.cx.resource.machine.pending(number) != InFlightCounts::default();
        let minor = self.cx.volume(number)?.volume.minor;

        if is_used || state.disk > DiskState::Diskless || state.role == Role::Primary {
            let message = "Minor still configured (down it first)";
            return Err(RequestRefusal::new(error_code::MINOR_CONFIGURED, message.into()).of(minor));
        }

        if is_final {
            self.cx.env.stale_peers.set(minor, false);
            self.cx.env.revocations.save_staleness(minor, PeerStaleness::default());
        }
        Ok(self.remove_volume(number)?)
    }

    fn remove_volume(&mut self, number: u16) -> Checked {
        self.cx.remove_volume(number)?;
        self.auto_promotion.remove_volume(&mut self.cx, number);
        self.admin.remove_volume(&self.cx, number)
    }

    /// Removes everything that refers to the resource, which the engine deletes next.
    pub(in crate::engine) fn dismantle(&mut self) -> Checked {
        self.connection.close(&mut self.cx);
        self.cx.fail_held_replies(IoErrorKind::Gone);

        self.cx.resource.numbers().into_iter().try_for_each(|number| self.remove_volume(number))
    }

    /// Disconnects, with the peer's consent if it is connected. `force` skips the consent.
    pub fn disconnect(&mut self, force: bool) -> RequestOutcome {
        self.connection.disconnect(&mut self.cx, force)
    }

    /// Disconnects because the daemon is stopping. The next daemon restores the resource.
    pub fn disconnect_for_shutdown(&mut self) -> RequestOutcome {
        self.cx.with_state_machine(ReplicatedResource::demote_for_restart);

        if self.cx.resource.machine.is_metadata_clean() {
            self.disconnect(false)
        } else {
            RequestOutcome::Retry
        }
    }

    pub(in crate::engine) fn run_device_request(
        &mut self,
        number: u16,
        action: &DeviceAction,
    ) -> Result<RequestOutcome, RequestRefusal> {
        if let Some(output) = self.query_device(number, action)? {
            return Ok(RequestOutcome::Done(ok(output)));
        }
        if self.must_delay_role_change(number, action)? {
            return Ok(RequestOutcome::Retry);
        }

        self.admin.run_action(&mut self.cx, self.connection, number, action)
    }

    /// Answers a read-only request. Returns `None` for any other request.
    fn query_device(&mut self, number: u16, action: &DeviceAction) -> Result<Option<String>, RequestRefusal> {
        let minor = self.cx.volume(number)?.volume.minor;
        let state = self.connection.complete_state(self.cx.resource.state(number));
        let uuids = self.cx.resource.machine.uuids(number);
        let generations = || uuids.ok_or_else(|| RequestRefusal::no_disk().at(minor));

        // DRBD calls a device in this state Unconfigured.
        let is_unconfigured = state.disk == DiskState::Diskless
            && state.connection == ConnectionState::StandAlone
            && state.role == Role::Secondary;

        Ok(Some(match action {
            DeviceAction::Role | DeviceAction::ConnectionState | DeviceAction::DiskState
                if is_unconfigured =>
            {
                "Unconfigured\n".to_owned()
            }
            DeviceAction::Role => format!("{}/{}\n", state.role, state.peer),
            DeviceAction::ConnectionState => format!("{}\n", state.connection),
            DeviceAction::DiskState => format!("{}/{}\n", state.disk, state.peer_disk),
            DeviceAction::ShowGi => show::explain_generations(&generations()?, &state),
            DeviceAction::GetGi => show::generations(&generations()?, &state),
            DeviceAction::ShStatus => {
                let volume = self.volume_status(number)?;
                show::shell(&self.cx.resource.name, &volume)
            }
            _ => return Ok(None),
        }))
    }

    /// Applies the effect of a role change on a former primary, and returns whether the change has to be retried later.
    fn must_delay_role_change(&mut self, number: u16, action: &DeviceAction) -> Checked<bool> {
        let is_returning = self.cx.resource.machine.awaits_peer_to_repromote(number);

        Ok(match *action {
            DeviceAction::Primary { .. } if !self.connection.has_peer_responded(&mut self.cx) => true,
            DeviceAction::Primary { force } => {
                // The outputs may begin a revocation, which the promotion must wait for.
                self.cx.with_state_machine(|m, cx| m.prepare_promotion(cx, number, force));
                self.drain_outputs();
                let minor = self.cx.volume(number)?.volume.minor;
                self.cx.env.request_pending_revocation(minor)
            }
            // The peer may be about to grant the promotion.
            DeviceAction::Secondary if is_returning && self.cx.resource.machine.awaits_consent(number) => {
                true
            }
            DeviceAction::Secondary if is_returning => {
                self.cx.with_state_machine(|m, cx| m.cancel_return(cx, number));
                self.drain_outputs();
                false
            }
            _ => false,
        })
    }

    /// Schedules the promotion of a former primary. If the resource is guarded, the guard decides when.
    pub fn schedule_repromotion(&mut self, number: u16, peer: PeerConsultation) -> Checked {
        if self.cx.resource.is_guarded() {
            self.cx.set_deferred_promotion(number, true);
            return Ok(());
        }

        self.admin.schedule_repromotion(&mut self.cx, self.connection, number, peer)?;
        // If the return was already abandoned, this records the secondary role before the caller saves the configuration.
        self.drain_outputs();

        Ok(())
    }

    /// See [`crate::Replicator::role_status`].
    pub fn role_status(&mut self) -> Checked<RoleStatus> {
        self.auto_promotion.role_status(&mut self.cx, self.connection)
    }
}
