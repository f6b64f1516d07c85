//! Reports two hosts that have one initiator name and ISID, so that each login ends the other host's session.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use runtime::health::{FailureScope, Probe, ProbeSubject};
use target_core::session::SessionKey;

/// A host that changes its address replaces its own session once, and a failover to another interface and back does so twice.
const TAKEOVERS_MIN: u32 = 4;
/// A conflict expires after this long without a session takeover.
const QUIET_PERIOD: Duration = Duration::from_secs(30);

struct Conflict {
    takeovers: u32,
    last: Instant,
    probe: Probe,
}

/// The sessions that another address has recently taken over.
#[derive(Default)]
pub(crate) struct NameConflicts(HashMap<SessionKey, Conflict>);

impl NameConflicts {
    pub fn record_takeover(&mut self, key: &SessionKey, [old, new]: [IpAddr; 2], now: Instant) {
        if self.0.len() >= base::limits::SESSIONS_MAX && !self.0.contains_key(key) {
            return;
        }

        let conflict = self.0.entry(key.clone()).or_insert_with(|| Conflict {
            takeovers: 0,
            last: now,
            probe: Probe::new(ProbeSubject {
                name: format!("the initiator {}", key.initiator),
                scope: FailureScope::Report,
                stall_timeout: Duration::MAX,
                remedy: String::new(),
            }),
        });
        conflict.takeovers = conflict.takeovers.saturating_add(1);
        conflict.last = now;

        if conflict.takeovers >= TAKEOVERS_MIN {
            conflict.probe.set_failure(Some(format!(
                "{} and {} both use this name, and keep ending each other's session to {}; give one of them a new \
                 InitiatorName from `iscsi-iname` in /etc/iscsi/initiatorname.iscsi, and log in again",
                old.min(new),
                old.max(new),
                key.target
            )));
        }
    }

    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|_, conflict| now.saturating_duration_since(conflict.last) < QUIET_PERIOD);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_takeovers_are_reported_until_they_stop() {
        let initiator = iscsi::name::IscsiName::parse("iqn.2001-04.com.example:clone").unwrap();
        let key = SessionKey { initiator, isid: [1; 6], target: "t".into(), portal_group: 1 };
        let mut conflicts = NameConflicts::default();
        let now = Instant::now();

        for takeovers in 1..=TAKEOVERS_MIN {
            conflicts.record_takeover(&key, [[10, 0, 0, 2].into(), [10, 0, 0, 1].into()], now);
            let failure = conflicts.0[&key].probe.read(now).failure;
            assert_eq!(
                failure.is_some_and(|text| text.starts_with("10.0.0.1 and 10.0.0.2")),
                takeovers == TAKEOVERS_MIN
            );
        }

        conflicts.expire(now + QUIET_PERIOD);
        assert!(conflicts.0.is_empty());
    }
}
