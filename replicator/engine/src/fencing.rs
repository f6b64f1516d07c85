//! Decides when a resource runs `fence-peer` and `unfence-peer`, and applies their results.

use base::{Mono, shell_command};
use replicator_core::peer::ReplicatedResource;
use replicator_formats::conf::options::Fencing;
use replicator_formats::wire::DiskState;

use crate::cluster::ReplicaEvent;
use crate::resource::{Context, SharedState};

/// What the exit code of `fence-peer` means, by DRBD's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FencePeerResult {
    PeerIsInconsistent,
    PeerIsOutdated,
    /// The peer is unreachable, and this node does not know whether it has newer data.
    Unknown,
    PeerIsPrimary,
    Failed,
}

impl FencePeerResult {
    /// `disks` are the states of this node's disks.
    fn of(code: Option<i32>, disks: &[DiskState]) -> FencePeerResult {
        let is_current = disks.contains(&DiskState::UpToDate) && !disks.contains(&DiskState::Consistent);
        match code {
            Some(3) => FencePeerResult::PeerIsInconsistent,
            Some(4 | 7) => FencePeerResult::PeerIsOutdated,
            Some(5) if is_current => FencePeerResult::PeerIsOutdated,
            Some(5) => FencePeerResult::Unknown,
            Some(6) => FencePeerResult::PeerIsPrimary,
            _ => FencePeerResult::Failed,
        }
    }
}

fn disk_states(resource: &SharedState) -> Vec<DiskState> {
    resource.volumes().map(|volume| resource.state(volume.number).disk).collect()
}

/// One run of `fence-peer`.
#[derive(Clone, Copy)]
pub(crate) struct FenceAttempt {
    /// The value of [`PeerFencing::since`] at its start.
    since: Mono,
    is_guarded: bool,
}

/// Whether a resource has fenced its peer.
pub(crate) struct PeerFencing {
    /// The `fence-peer` handler succeeded, and the peer has not been unfenced since.
    has_fenced: bool,
    /// An earlier daemon may have fenced the peer, so `unfence-peer` runs once the peer is up to date.
    may_have_fenced: bool,
    /// While `fence-peer` is running, the value that `since` had when the handler started.
    running_since: Option<Mono>,
    /// When the resource was created or last connected. Results of handlers that started earlier are ignored.
    since: Mono,
}

impl PeerFencing {
    pub fn new(now: Mono) -> PeerFencing {
        PeerFencing { has_fenced: false, may_have_fenced: false, running_since: None, since: now }
    }

    pub fn has_fenced(&self) -> bool {
        self.has_fenced
    }

    pub fn on_connected(&mut self, now: Mono) {
        self.since = now;
    }

    /// Whether `fence-peer` is running for the current loss of the peer.
    pub fn is_running(&self) -> bool {
        self.running_since == Some(self.since)
    }

    /// Returns an attempt if `fence-peer` must run. For a guarded resource the handler still runs, but the cluster decides which node
    /// continues.
    pub fn begin(&mut self, cx: &Context<'_>) -> Option<FenceAttempt> {
        let is_guarded = cx.resource.is_guarded();
        if is_guarded {
            cx.env.report_event(ReplicaEvent::PeerLost { resource: cx.resource.name.clone() });
        }

        // The handler could power off a peer that is about to continue alone, or that has announced its restart. The cluster fences the
        // latter unless it returns.
        if is_guarded
            && (cx.resource.guard.is_about_to_demote() || cx.env.is_peer_restarting(&cx.resource.name))
        {
            return None;
        }

        if disk_states(cx.resource).iter().all(|disk| *disk < DiskState::Consistent) {
            // The peer may have the only usable data.
            tracing::warn!("drbd {}: Not fencing peer, I'm not even Consistent myself.", cx.resource.name);
            return None;
        }

        self.running_since = Some(self.since);
        Some(FenceAttempt { since: self.since, is_guarded })
    }

    /// Passes the handler's exit code to the state machine. Returns whether this node may rely on the peer being fenced.
    pub fn finish(&mut self, cx: &mut Context<'_>, attempt: FenceAttempt, code: Option<i32>) -> bool {
        self.running_since.take_if(|since| *since == attempt.since);
        let fenced = FencePeerResult::of(code, &disk_states(cx.resource));
        self.has_fenced |= !matches!(fenced, FencePeerResult::PeerIsPrimary | FencePeerResult::Failed);

        // Ignore the result if the peer has reconnected since the handler started. The peer may have caught up and been lost again, in
        // which case another handler runs.
        if attempt.is_guarded || self.since != attempt.since {
            return false;
        }

        let name = &cx.resource.name;
        match fenced {
            FencePeerResult::PeerIsInconsistent => {
                cx.with_state_machine(ReplicatedResource::mark_peer_inconsistent);
            }
            FencePeerResult::PeerIsOutdated => cx.with_state_machine(ReplicatedResource::mark_peer_fenced),
            FencePeerResult::Unknown => tracing::warn!(
                resource = %name, recovery = %format_args!("`{}`", shell_command!("drbdadm primary --force {}", name)),
                "the peer is unreachable and may have newer data; if it will not return, force this node to use its own data"
            ),
            FencePeerResult::PeerIsPrimary => {
                tracing::warn!("drbd {name}: Peer is primary, outdating myself.");
                cx.with_state_machine(ReplicatedResource::outdate_self);
            }
            FencePeerResult::Failed => {}
        }

        matches!(fenced, FencePeerResult::PeerIsInconsistent | FencePeerResult::PeerIsOutdated)
    }

    /// If fencing is configured, arranges for `unfence-peer` to run once the peer is up to date. As in DRBD, the handler runs after
    /// each resync from this node.
    pub fn expect_unfencing(&mut self, resource: &SharedState) {
        self.may_have_fenced |= resource.volumes().any(|volume| volume.options.fencing != Fencing::DontCare);
    }

    /// Returns whether `unfence-peer` must run now, because a fenced peer is up to date again.
    pub fn begin_unfencing(&mut self, resource: &SharedState) -> bool {
        let is_in_sync = |number| {
            let state = resource.state(number);
            [state.disk, state.peer_disk] == [DiskState::UpToDate; 2]
        };
        let is_due = (self.has_fenced || self.may_have_fenced)
            && resource.volumes().all(|volume| is_in_sync(volume.number));

        if is_due {
            self.has_fenced = false;
            self.may_have_fenced = false;
        }

        is_due
    }

    pub fn on_unfencing_failed(&mut self) {
        self.has_fenced = true;
    }
}

#[cfg(test)]
mod tests {
    use DiskState::{Consistent, Diskless, UpToDate};

    use super::*;

    #[test]
    fn unreachable_peer_counts_as_fenced_only_with_up_to_date_data() {
        for (disks, expected) in [
            (&[UpToDate][..], FencePeerResult::PeerIsOutdated),
            (&[UpToDate, Diskless], FencePeerResult::PeerIsOutdated),
            (&[Consistent], FencePeerResult::Unknown),
            (&[UpToDate, Consistent], FencePeerResult::Unknown),
            (&[Diskless], FencePeerResult::Unknown),
        ] {
            assert_eq!(FencePeerResult::of(Some(5), disks), expected, "{disks:?}");
        }
    }
}
