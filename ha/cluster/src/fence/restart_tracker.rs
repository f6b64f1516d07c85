//! Confirms this node's restart, and times those of other nodes. See `crate::fence::state::restart` for the protocol.

use std::time::Duration;

use base::Mono;

use crate::fence::agreement::Agreement;
use crate::fence::context::Context;
use crate::fence::outbox::Outbox;
use crate::fence::state::FenceBroadcast;
use crate::fence::state::restart::{Restart, RestartMessage, RestartStage};

/// This node's part in restarts: it confirms its own, and times those of other nodes.
#[derive(Debug, Default)]
pub(crate) struct RestartTracker {
    /// The restart as this node last saw it, and when it times out.
    known: Option<(Restart, Mono)>,
}

impl RestartTracker {
    /// Starts the timeout of a new restart, and logs each change.
    pub fn observe(&mut self, cx: &mut Context<'_>) {
        let current = cx.agreement.shared().and_then(|shared| shared.restart);
        let previous = self.known.take();
        let Some(restart) = current else {
            if let Some((ended, _)) = previous.filter(|_| cx.agreement.shared().is_some()) {
                cx.out.log(format!("the restart of {:?} has ended", cx.name(ended.node)));
            }
            return;
        };

        let timeout = Duration::from_millis(restart.timeout_ms.into());
        let previous =
            previous.filter(|(known, _)| (known.node, known.announcer) == (restart.node, restart.announcer));
        let name = cx.name(restart.node);
        match previous {
            None => cx.out.log(format!("{name:?} is restarting, and has {} s to resume", timeout.as_secs())),
            Some((known, _)) if known.stage != restart.stage && restart.stage == RestartStage::Failed => {
                cx.out.log(format!("{name:?} has not resumed after its restart"));
            }
            Some(_) => {}
        }

        self.known = Some((restart, previous.map_or(cx.now + timeout, |(_, deadline)| deadline)));
    }

    /// Sends the broadcasts that are due. The node must be operational.
    pub fn send_broadcasts(&self, cx: &mut Context<'_>) {
        let Some((restart, _)) = self.known else { return };
        if restart.node == cx.me && restart.stage == RestartStage::Announced {
            cx.out.send_broadcast(FenceBroadcast::Restart(RestartMessage::Confirm(
                restart.announcer.incarnation,
            )));
        }

        if self.next_deadline(cx.agreement, cx.out) <= cx.now {
            cx.out.send_broadcast(restart.fail_message());
        }
    }

    /// Returns when this node must report that the restart has failed.
    pub fn next_deadline(&self, agreement: &Agreement, out: &Outbox) -> Mono {
        let Some((restart, deadline)) = self.known else { return Mono::NEVER };
        let must_report = agreement.is_operational()
            && restart.node != agreement.me()
            && restart.stage != RestartStage::Failed
            && !out.is_in_flight(|pending| *pending == restart.fail_message());

        if must_report { deadline } else { Mono::NEVER }
    }
}
