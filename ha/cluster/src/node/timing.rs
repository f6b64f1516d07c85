//! The node's timers: those from cluster.conf, their defaults, and the resulting failover budget.

use std::fmt;
use std::time::Duration;

use ha_conf::ClusterConf;

use crate::link::Timers;

/// How long connectivity may settle before a view change.
const SETTLE_DELAY: Duration = Duration::from_millis(10);
/// The timeout for a round of agreement, which includes two writes to stable storage on each member.
const CONSENSUS_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a member's write to stable storage may take before the other members continue without it. A busy disk is no reason to
/// be fenced.
const PERSIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum default heartbeat interval, regardless of the token timeout. The cap exists because a failed path is abandoned only
/// after a few missed heartbeats.
const KEEPALIVE_MAX: Duration = Duration::from_millis(250);
/// The maximum default time for which a newly started node waits for others.
const JOIN_WAIT_MAX: Duration = Duration::from_secs(2);

/// All timers of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The heartbeat timers.
    pub timers: Timers,
    /// The timeout for a round of agreement.
    pub consensus: Duration,
    /// The timeout for a write to stable storage during a round.
    pub persist_timeout: Duration,
    /// How long connectivity may settle before a view change.
    pub settle_delay: Duration,
    /// How long a newly started node waits for others.
    pub join: Duration,
    /// The delay between a node's failure and its fencing.
    pub post_fail_delay: Duration,
}

impl Timing {
    /// Derives the timers from a configuration. By default, a silent node is dead after cman's token timeout, because hosts that
    /// come from RHCS may stall for a second now and then.
    pub fn of(conf: &ClusterConf) -> Timing {
        let ms = |value: Option<u32>| value.map(|ms| Duration::from_millis(u64::from(ms.max(1))));
        let configured = &conf.timers;
        let deadtime = Duration::from_millis(configured.dead_after().into());

        // A node's lease runs from the last heartbeat that its peers received, so infrequent heartbeats would leave it no time to
        // act.
        let keepalive = ms(configured.keepalive.map(|keepalive| keepalive.min(configured.keepalive_max())));
        let keepalive = keepalive.unwrap_or((deadtime / 10).min(KEEPALIVE_MAX));
        let warntime = ms(configured.warntime).unwrap_or(deadtime / 2);
        let consensus = ms(configured.consensus).unwrap_or(CONSENSUS_TIMEOUT);
        let post_fail_delay = Duration::from_secs(u64::from(conf.fence_daemon.post_fail_delay));

        Timing {
            timers: Timers { keepalive, warntime, deadtime },
            consensus,
            persist_timeout: consensus.max(PERSIST_TIMEOUT),
            settle_delay: SETTLE_DELAY,
            join: ms(configured.initdead).unwrap_or((deadtime * 2).min(JOIN_WAIT_MAX)),
            post_fail_delay,
        }
    }

    /// Returns the longest time for which a view's other members continue after the quorum device's holder has released the device or
    /// fallen silent. The members stop when the holder's notification arrives, which may take two attempts, or when they lose their
    /// links to the holder. The calculation assumes a heartbeat interval of at least a tenth of the deadtime.
    pub fn handover(&self) -> Duration {
        self.timers.deadtime + self.timers.keepalive.max(self.timers.deadtime / 10) * 2
    }

    /// Returns the upper bound on a failover's duration.
    pub fn budget(&self) -> TimingBudget {
        TimingBudget {
            detection: self.timers.deadtime + self.timers.keepalive,
            agreement: self.settle_delay + self.consensus,
            post_fail_delay: self.post_fail_delay,
        }
    }
}

/// How long the survivors need after one node has died, assuming that links and disks work. The total is the sum of the fields
/// plus the time that the fence device takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimingBudget {
    /// The time until the silent node is declared dead.
    pub detection: Duration,
    /// The time until there is a view without the node.
    pub agreement: Duration,
    /// The delay before fencing begins.
    pub post_fail_delay: Duration,
}

impl TimingBudget {
    /// Returns the total time until there is a view without the dead node.
    pub fn view(&self) -> Duration {
        self.detection + self.agreement
    }
}

impl fmt::Display for TimingBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |d: Duration| d.as_millis();
        write!(
            f,
            "failover budget: {} ms until a view excludes a failed node ({} ms to detect, {} ms to agree); fencing starts {} ms later",
            ms(self.view()),
            ms(self.detection),
            ms(self.agreement),
            ms(self.post_fail_delay)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_default_to_cman_values_and_follow_the_config() {
        let times = |inside: &str| {
            let nodes = "<clusternodes><clusternode name=\"a\" nodeid=\"1\"/></clusternodes>";
            let text = format!("<cluster name=\"c\" config_version=\"1\">{inside}{nodes}</cluster>");
            let Timing { timers, join, .. } = Timing::of(&ha_conf::parse(&text).unwrap());
            [timers.keepalive, timers.warntime, timers.deadtime, join].map(|t| t.as_millis())
        };

        assert_eq!(times(""), [250, 5000, 10_000, 2000]);
        assert_eq!(times("<totem token=\"500\"/>"), [50, 250, 500, 1000]);
        assert_eq!(
            times("<heartbeat keepalive=\"1\" deadtime=\"30\" initdead=\"60\"/>"),
            [1000, 15_000, 30_000, 60_000]
        );

        let slow_keepalive =
            "<heartbeat keepalive=\"900ms\" deadtime=\"1\" warntime=\"950ms\" initdead=\"2\"/>";
        assert_eq!(times(slow_keepalive), [250, 950, 1000, 2000]);
    }
}
