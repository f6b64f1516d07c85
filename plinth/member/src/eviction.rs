//! Releases what an evicted incarnation holds, so that the node can rejoin.

use std::fmt::Display;
use std::time::{Duration, Instant};

use runtime::health::{FailureScope, Probe, ProbeSubject};

use crate::{ClusterMember, Membership};

/// The retry delay if sessions have not ended yet.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Ending the sessions and detaching their disks normally takes seconds. After this timeout, the release counts as stuck.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(300);

/// Releases the evicted incarnation's sessions and disks by calling `release` until it succeeds, and then waits for `delay`. The
/// release is reported only once it is complete, because other nodes may then take over.
pub fn release_evicted<E: Display>(
    membership: &Membership,
    member: &ClusterMember,
    delay: Duration,
    release: impl Fn() -> Result<(), E>,
) {
    tracing::warn!(
        "this node was evicted from its cluster; ending its iSCSI sessions and forcibly detaching their disks, so file systems on them \
         will get errors"
    );

    // The other nodes may be taking over already, so a node that cannot release its disks must not count as healthy.
    let probe = Probe::new(ProbeSubject {
        name: "the release of this evicted node's disks".into(),
        scope: FailureScope::Node,
        stall_timeout: RELEASE_TIMEOUT,
        remedy: "run `systemctl reboot` on this node".into(),
    });

    probe.set_oldest(Some(Instant::now()));
    while let Err(error) = release() {
        tracing::error!(error = %format_args!("{error:#}"), "this node cannot rejoin its cluster yet");
        if !membership.wait(RETRY_DELAY) {
            return;
        }
    }

    drop(probe);
    if !delay.is_zero() {
        tracing::warn!(?delay, "the storage refused this node again; waiting before rejoining");
    }

    if membership.wait(delay) {
        member.report_release();
    }
}
