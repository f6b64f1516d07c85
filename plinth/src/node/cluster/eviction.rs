//! The thread that reacts to changes in the node's membership. After an eviction, it releases the node's sessions and disks, and
//! logs in again as a new incarnation.

use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::{NodeIncarnation, lock};
use health::{FailureScope, Probe, ProbeSubject};

use super::member::ClusterMember;
use crate::node::context::NodeContext;
use crate::node::initiator;
use crate::node::membership::{EvictionAction, Membership};

/// The retry delay if sessions have not ended yet.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Ending the sessions and detaching their disks normally takes seconds. After this timeout, the release counts as stuck.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default)]
struct EvictionThread(Mutex<Option<JoinHandle<()>>>);

/// Starts the thread unless it is already running.
pub fn start(context: &Arc<NodeContext>) -> std::io::Result<()> {
    let thread = context.state::<EvictionThread>();
    let mut thread = lock(&thread.0);
    if thread.is_none() {
        let membership = context.state::<Membership>();
        let context = Arc::downgrade(context);
        let body = move || work(&membership, &context);
        *thread = Some(std::thread::Builder::new().name("life".into()).spawn(body)?);
    }
    Ok(())
}

fn work(membership: &Membership, context: &Weak<NodeContext>) {
    while let Some(action) = membership.next() {
        let Some(context) = context.upgrade() else { return };
        match action {
            EvictionAction::TellRefused => context.state::<ClusterMember>().refused(),
            EvictionAction::GiveUp(life, pause) => give_up(membership, &context, &life, pause),
            EvictionAction::LogIn { all } => {
                context.state::<initiator::RunningInitiator>().relogin_sessions(&context.root, all);
            }
        }
    }
}

/// Releases the evicted incarnation's sessions and disks. The release is reported only once it is complete, because other nodes
/// may then take over.
fn give_up(membership: &Membership, context: &NodeContext, life: &NodeIncarnation, pause: Duration) {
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
    while let Err(why) = context.state::<initiator::RunningInitiator>().give_up(life) {
        tracing::error!("this node cannot join its cluster again yet: {why}");
        if !membership.wait(RETRY_DELAY) {
            return;
        }
    }
    drop(probe);
    if !pause.is_zero() {
        tracing::warn!("the storage refused this node again: it waits for {pause:?} before it joins");
    }
    if membership.wait(pause) {
        context.state::<ClusterMember>().gave_up();
    }
}
