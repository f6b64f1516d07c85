//! When the peer must acknowledge writes although the protocol is A or B.
//!
//! Those protocols rely on the local disk. If only the peer has up-to-date data, an error there must fail the write. DRBD 8.3
//! reports write errors only under protocol C, so with that peer such writes are refused.

use replicator_wire::{ConnectionState as Conn, DiskState, Role, StateChange};

use super::{ReplicatedVolume, VolumeContext};
use crate::api::VolumeEvent;
use crate::link::LinkState;

fn lacks_write_acks(env: &VolumeContext<'_, '_>) -> bool {
    env.link.as_ref().is_some_and(LinkState::lacks_write_acks)
}

impl ReplicatedVolume {
    /// Whether the peer may consider its disk the only up-to-date one.
    pub(super) fn relies_on_peer_disk(&self) -> bool {
        !self.has_data() || self.resync_end.is_repeating_state()
    }

    /// Whether writes that cannot be acknowledged must wait for the source to notice the end of the resync, which takes one round trip.
    pub(super) fn must_wait_for_resync_end(&self, env: &VolumeContext<'_, '_>) -> bool {
        self.resync_end.is_repeating_state() && lacks_write_acks(env)
    }

    /// Whether a write or flush must fail because the peer cannot acknowledge it. Reports that once per connection.
    pub(super) fn refuses_unacked_write(&self, env: &mut VolumeContext<'_, '_>) -> bool {
        let refuses = self.relies_on_peer_disk() && lacks_write_acks(env);
        if refuses
            && let Some(link) = env.link.as_mut()
            && !std::mem::replace(&mut link.has_refused_write, true)
        {
            self.notify(env, VolumeEvent::WriteAcksUnsupported);
        }
        refuses
    }

    /// Whether `change` would result in a primary whose writes are all refused.
    pub(super) fn would_refuse_writes(&self, env: &VolumeContext<'_, '_>, change: StateChange) -> bool {
        let needs_peer_disk = if self.state.role == Role::Primary {
            self.has_data()
                && (change.disk == Some(DiskState::Failed) || change.connection == Some(Conn::StartingSyncT))
        } else {
            change.role == Some(Role::Primary) && self.state.disk != DiskState::UpToDate
        };
        needs_peer_disk && self.has_up_to_date_peer() && lacks_write_acks(env)
    }
}
