//! The lease under which the members of this node's groups may act (see [`crate::node::group`]).

use std::time::Duration;

use base::{Mono, NodeId, ViewId};

use crate::node::network::Network;
use crate::node::{Timing, View};

#[derive(Clone, Copy, Debug)]
struct LeasePeriod {
    until: Mono,
    /// When the node must be called to renew the lease.
    renew: Mono,
}

#[derive(Debug)]
pub(crate) struct GroupLease {
    me: NodeId,
    period: Option<LeasePeriod>,
    /// The view in which this node was paused beyond its lease.
    lapsed_in: Option<ViewId>,
}

/// Returns the part of a deadtime that a lease may use, leaving a margin for clock drift.
fn lease_duration(deadtime: Duration) -> Duration {
    deadtime - deadtime / 50
}

impl GroupLease {
    pub fn new(me: NodeId) -> GroupLease {
        GroupLease { me, period: None, lapsed_in: None }
    }

    pub fn expiry(&self) -> Option<Mono> {
        self.period.map(|period| period.until)
    }

    pub fn next_deadline(&self) -> Mono {
        self.period.map_or(Mono::NEVER, |period| period.renew)
    }

    /// Ends an expired lease, and returns whether this node was the only member. Other nodes may then have started without it, and it
    /// has no peer that would report this. The node therefore acts again only in a later view.
    pub fn lapse(&mut self, now: Mono, view: Option<&View>) -> bool {
        let has_expired = self.period.take_if(|period| period.until <= now).is_some();
        let Some(view) = view.filter(|v| has_expired && v.active().all(|id| id == self.me)) else {
            return false;
        };

        self.lapsed_in = Some(view.id);
        true
    }

    /// Renews the lease from the heartbeats that the other members of `view` have acknowledged. Without a view, it ends.
    pub fn renew(&mut self, now: Mono, view: Option<&View>, network: &Network, timing: &Timing) {
        self.period = view.filter(|v| self.lapsed_in != Some(v.id)).and_then(|view| {
            let mut until = now + lease_duration(timing.timers.deadtime);
            for id in view.active().filter(|&id| id != self.me) {
                let (acked_at, deadtime) = network.last_acked_by_peer(id)?;
                until = until.min(acked_at + lease_duration(deadtime));
            }

            (now < until).then_some(LeasePeriod { until, renew: until.min(now + timing.timers.keepalive) })
        });
    }
}
