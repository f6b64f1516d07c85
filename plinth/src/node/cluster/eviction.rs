//! The thread that reacts to changes in the node's membership. After an eviction, it releases the node's sessions and disks, and
//! logs in again as a new incarnation.

use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::{Life, lock};
use health::{Probe, Scope, Subject};

use super::member::Member;
use crate::node::context::Context;
use crate::node::initiator;
use crate::node::membership::{Action, Membership};

/// The retry delay if sessions have not ended yet.
const AGAIN: Duration = Duration::from_secs(1);

/// Ending the sessions and detaching their disks normally takes seconds. After this timeout, the release counts as stuck.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default)]
struct Thread(Mutex<Option<JoinHandle<()>>>);

/// Starts the thread unless it is already running.
pub fn start(context: &Arc<Context>) -> std::io::Result<()> {
    let thread = context.state::<Thread>();
    let mut thread = lock(&thread.0);
    if thread.is_none() {
        let membership = context.state::<Membership>();
        let context = Arc::downgrade(context);
        let body = move || work(&membership, &context);
        *thread = Some(std::thread::Builder::new().name("life".into()).spawn(body)?);
    }
    Ok(())
}

fn work(membership: &Membership, context: &Weak<Context>) {
    while let Some(action) = membership.next() {
        let Some(context) = context.upgrade() else { return };
        match action {
            Action::TellRefused => context.state::<Member>().refused(),
            Action::GiveUp(life, pause) => give_up(membership, &context, &life, pause),
            Action::LogIn { all } => context.state::<initiator::Running>().log_in_again(&context.root, all),
        }
    }
}

/// Releases the evicted incarnation's sessions and disks. The release is reported only once it is complete, because other nodes
/// may then take over.
fn give_up(membership: &Membership, context: &Context, life: &Life, pause: Duration) {
    tracing::warn!(
        "this node was evicted from its cluster: its iSCSI sessions end, and their disks are detached by force; file systems on \
         them get errors"
    );
    // The others may be taking over already, so a node that cannot release its disks must not count as healthy.
    let probe = Probe::new(Subject {
        name: "the release of this evicted node's disks".into(),
        scope: Scope::Node,
        stall_timeout: RELEASE_TIMEOUT,
        remedy: "run `systemctl reboot` on this node".into(),
    });
    probe.set_oldest(Some(Instant::now()));
    while let Err(why) = context.state::<initiator::Running>().give_up(life) {
        tracing::error!("this node cannot join its cluster again yet: {why}");
        if !membership.wait(AGAIN) {
            return;
        }
    }
    drop(probe);
    if !pause.is_zero() {
        tracing::warn!("the storage refused this node again: it waits for {pause:?} before it joins");
    }
    if membership.wait(pause) {
        context.state::<Member>().gave_up();
    }
}
