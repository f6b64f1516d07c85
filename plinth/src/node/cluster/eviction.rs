//! The thread that does what follows from the node's standing in its cluster: it gives up what an evicted node had, and logs in
//! again as another life.

use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::{Life, lock};
use health::{Probe, Scope, Subject};

use super::member::Member;
use crate::node::context::Context;
use crate::node::initiator;
use crate::node::membership::{Action, Membership};

/// Until sessions that did not end are looked at again.
const AGAIN: Duration = Duration::from_secs(1);

/// Ending the sessions and detaching their disks takes seconds; after this it is stuck.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default)]
struct Thread(Mutex<Option<JoinHandle<()>>>);

/// Starts it, where it does not run.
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

/// The others may take over what this node had once it says that it gave it up: not before that is true.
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
