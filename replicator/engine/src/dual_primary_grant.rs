//! Temporary allowances for two primaries, granted at run time for a live migration.
//!
//! If drbd.conf or `connect` allows two primaries, the setting is permanent. If they are allowed only by `net-options
//! --allow-two-primaries=yes`, the allowance (a grant) is temporary. It ends when one of the two primaries is demoted, or after
//! [`UNUSED_GRANT_TIMEOUT`] if the nodes were never primary at the same time. Each node applies these rules independently. A peer that
//! does not expire allowances itself is notified when the allowance ends. The allowance ends only while the nodes are connected,
//! because otherwise they would reject each other at the next handshake.

use std::time::Duration;

use base::Mono;
use replicator_api as api;
use replicator_formats::conf::request::OptionChanges;
use serde::{Deserialize, Serialize};

use crate::event_log::unix_us;

/// How long the allowance lasts if the nodes never both become primary.
pub const UNUSED_GRANT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the allowance continues after a demotion. The delay is needed because a primary is briefly secondary while its daemon
/// restarts. During this period, a promotion by command is refused, but the restarted node may return as primary.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(5);

const TWO_PRIMARIES_OPTION: &str = "allow-two-primaries";

/// A temporary allowance for two primaries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DualPrimaryGrant {
    /// When it started, in Unix time.
    at: u64,
    /// When it expires if unused, in nanoseconds of the host's monotonic clock.
    until: u64,
    /// Both nodes have been primary at the same time.
    is_used: bool,
    /// When one of them stopped being primary.
    #[serde(skip)]
    demoted_at: Option<Mono>,
}

/// The roles of both nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PairRoles {
    /// The nodes are not connected, or one of them is about to regain its former role.
    Unknown,
    BothPrimary,
    Other,
}

impl DualPrimaryGrant {
    pub(crate) fn new(now: Mono) -> DualPrimaryGrant {
        let until = (now + UNUSED_GRANT_TIMEOUT).as_nanos();
        DualPrimaryGrant { at: unix_us() / 1_000_000, until, is_used: false, demoted_at: None }
    }

    /// Updates the allowance, and returns the reason if it ends now.
    pub(crate) fn update(&mut self, now: Mono, roles: PairRoles) -> Option<&'static str> {
        match roles {
            // Reset the grace period. The absent node may be a primary whose daemon is restarting, which can take any amount of time.
            PairRoles::Unknown => self.demoted_at = None,
            PairRoles::BothPrimary => (self.is_used, self.demoted_at) = (true, None),
            PairRoles::Other if self.is_used => {
                let since = *self.demoted_at.get_or_insert(now);
                return (now >= since + RESTART_GRACE_PERIOD)
                    .then_some("both nodes were primary, and one has been demoted");
            }
            PairRoles::Other => {
                return (now.as_nanos() >= self.until).then_some("the allowance expired unused");
            }
        }
        None
    }

    pub(crate) fn next_deadline(&self) -> Mono {
        match self.demoted_at {
            Some(since) => since + RESTART_GRACE_PERIOD,
            None if self.is_used => Mono::NEVER,
            None => Mono::from_nanos(self.until),
        }
    }

    /// Whether a second promotion is refused, while a restarting node may still return as primary.
    pub(crate) fn is_in_grace_period(&self) -> bool {
        self.demoted_at.is_some()
    }

    /// The allowance as shown in the status.
    pub(crate) fn view(&self) -> api::DualPrimaryStatus {
        let until = (!self.is_used).then(|| self.at + UNUSED_GRANT_TIMEOUT.as_secs());
        api::DualPrimaryStatus { since: self.at, until, is_expiring: self.demoted_at.is_some() }
    }
}

/// Whether an option change allows two primaries only temporarily. `is_permanent` is whether drbd.conf or `connect` already allows
/// them.
pub(crate) fn is_temporary_grant(changes: &OptionChanges, is_permanent: bool, allowed: bool) -> bool {
    let is_named = changes.settings.iter().any(|(name, _)| name == TWO_PRIMARIES_OPTION);
    // With --set-defaults, the change holds the complete configuration from drbd.conf.
    allowed && !is_permanent && is_named && !changes.set_defaults
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn grant_ends_after_one_of_two_primaries_is_demoted() {
        let mut grant = DualPrimaryGrant::new(at(0));
        assert_eq!((grant.update(at(1), PairRoles::Other), grant.next_deadline()), (None, at(600)));
        assert_eq!(grant.update(at(2), PairRoles::BothPrimary), None);

        // The allowance lasts however long the migration takes, even if a node is lost meanwhile.
        assert_eq!((grant.update(at(9000), PairRoles::Unknown), grant.next_deadline()), (None, Mono::NEVER));
        assert_eq!((grant.update(at(9001), PairRoles::Other), grant.next_deadline()), (None, at(9006)));
        assert!(grant.view().is_expiring);

        // The node's daemon had only restarted.
        assert_eq!(grant.update(at(9002), PairRoles::BothPrimary), None);
        assert!(!grant.view().is_expiring);
        assert_eq!(grant.update(at(9010), PairRoles::Other), None);
        assert_eq!(grant.update(at(9011), PairRoles::Unknown), None);
        assert_eq!(grant.update(at(9099), PairRoles::Other), None);
        assert!(grant.update(at(9104), PairRoles::Other).is_some());
    }

    #[test]
    fn unused_grant_expires_only_while_the_peer_state_is_known() {
        let mut grant = DualPrimaryGrant::new(at(0));
        assert_eq!(grant.update(at(599), PairRoles::Other), None);
        assert_eq!(grant.update(at(700), PairRoles::Unknown), None);
        assert!(grant.update(at(701), PairRoles::Other).is_some());
    }

    #[test]
    fn only_a_runtime_override_of_the_config_creates_a_grant() {
        let changes = |set_defaults, name: &str| OptionChanges {
            set_defaults,
            settings: vec![(name.into(), "yes".into())],
        };

        assert!(is_temporary_grant(&changes(false, TWO_PRIMARIES_OPTION), false, true));
        assert!(
            !is_temporary_grant(&changes(false, TWO_PRIMARIES_OPTION), true, true),
            "drbd.conf already allows two primaries"
        );
        assert!(!is_temporary_grant(&changes(true, TWO_PRIMARIES_OPTION), false, true), "adjust");
        assert!(
            !is_temporary_grant(&changes(false, TWO_PRIMARIES_OPTION), false, false),
            "the option was set to no"
        );
        assert!(!is_temporary_grant(&changes(false, "always-asbp"), false, true));
    }
}
