//! The thread that reacts to changes in the node's membership. After an eviction, it releases the node's sessions and disks, and
//! logs in again as a new incarnation.

use std::sync::{Arc, Mutex, Weak};

use base::lock;
use member::{ClusterMember, EvictionAction, Membership, release_evicted};
use runtime::task;

use crate::node::context::NodeContext;
use crate::node::initiator::RunningInitiator;
use crate::node::running::attachments;

#[derive(Default)]
struct EvictionThread(Mutex<Option<task::Task>>);

/// Starts the thread unless it is already running.
pub fn start(context: &Arc<NodeContext>) -> std::io::Result<()> {
    let thread = context.state::<EvictionThread>();
    let mut thread = lock(&thread.0);
    if thread.is_none() {
        let membership = context.state::<Membership>();
        let context = Arc::downgrade(context);
        let body = move || run_eviction_loop(&membership, &context);
        *thread = Some(task::spawn("eviction", body)?);
    }

    Ok(())
}

fn run_eviction_loop(membership: &Membership, context: &Weak<NodeContext>) {
    while let Some(action) = membership.next_action() {
        let Some(context) = context.upgrade() else { return };
        match action {
            EvictionAction::ReportRefusal => context.state::<ClusterMember>().report_refusal(),
            EvictionAction::Release(incarnation, delay) => {
                let release = || -> anyhow::Result<()> {
                    context.state::<RunningInitiator>().end_incarnations(&incarnation)?;

                    // What a restart has kept would otherwise resume in the next incarnation.
                    Ok(attachments::manager(&context).map_or(Ok(()), |manager| manager.detach_waiting())?)
                };
                release_evicted(membership, &context.state::<ClusterMember>(), delay, release);
            }
            EvictionAction::Declare(incarnation) => {
                context.state::<RunningInitiator>().declare_incarnation(&incarnation);
            }
            EvictionAction::LogIn { all } => {
                context.state::<RunningInitiator>().relogin_sessions(&context.root, all);
            }
        }
    }
}
