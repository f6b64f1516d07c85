//! Releases what an evicted incarnation holds, so that the node can rejoin.

use std::fmt::Display;
use std::time::{Duration, Instant};

use health::{FailureScope, Probe, ProbeSubject};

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
        "this node was evicted from its cluster: its iSCSI sessions end, and their disks are detached by force; file systems on \
         them get errors"
    );
    // The others may be taking over already, so a node that cannot release its disks must not count as healthy.
    let probe = Probe::new(ProbeSubject {
        name: "the release of this evicted node's disks".into(),
        scope: FailureScope::Node,
        stall_timeout: RELEASE_TIMEOUT,
        remedy: "run `systemctl reboot` on this node".into(),
    });
    probe.set_oldest(Some(Instant::now()));
    while let Err(error) = release() {
        tracing::error!("this node cannot join its cluster again yet: {error:#}");
        if !membership.wait(RETRY_DELAY) {
            return;
        }
    }
    drop(probe);
    if !delay.is_zero() {
        tracing::warn!("the storage refused this node again: it waits for {delay:?} before it joins");
    }
    if membership.wait(delay) {
        member.report_release();
    }
}
