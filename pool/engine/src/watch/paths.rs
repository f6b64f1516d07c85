//! Finds the hosts that have lost a path to a pool, or that have only one.
//!
//! A host without any connection is switched off or rebooting. That is no problem, and its paths are forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use base::Mono;

use super::grace::GraceTimer;

/// It outlasts a failover, and the time until the target ends the sessions of a host that has crashed.
const GRACE_PERIOD: Duration = Duration::from_secs(180);
/// How long paths must last before they are expected. The dead sessions of a host that has moved end sooner.
const LEARNING_PERIOD: Duration = Duration::from_secs(300);
/// After this time, a path counts as removed on purpose.
const FORGETTING_PERIOD: Duration = Duration::from_secs(7 * 86_400);

/// The addresses of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Path {
    pub portal: IpAddr,
    pub source: IpAddr,
}

/// The paths of each initiator that is logged in, by its host and its own name.
pub(crate) type Connected = BTreeMap<(String, String), BTreeSet<Path>>;

/// A pool's own addresses. A single host's do not count, because most are not meant for storage.
#[derive(Clone, Copy)]
pub(super) struct Portals<'a> {
    pub iscsi: &'a [IpAddr],
    /// Those of all running nodes.
    pub nvme: &'a [IpAddr],
}

#[derive(Default)]
struct InitiatorPaths {
    current: BTreeSet<Path>,
    changed: Mono,
    expected: BTreeSet<Path>,
    timer: GraceTimer,
}

#[derive(Default)]
pub(super) struct HostPaths(BTreeMap<(String, String), InitiatorPaths>);

fn list(items: impl Iterator<Item = String>) -> String {
    Vec::from_iter(items).join(", ")
}

impl InitiatorPaths {
    fn observe(&mut self, now: Mono, paths: BTreeSet<Path>) {
        if paths != self.current {
            self.current = paths;
            self.changed = now;
        }

        let is_loss = self.current.len() < self.expected.len();
        if now >= self.changed + if is_loss { FORGETTING_PERIOD } else { LEARNING_PERIOD } {
            self.expected.clone_from(&self.current);
        }
    }

    /// Unlike a floating address, a path that is missing now would also be missing after a failover.
    fn nvme_finding(&self, host: &str, portals: &[IpAddr]) -> Option<String> {
        let uses_family =
            |portal: &&IpAddr| self.current.iter().any(|path| path.portal.is_ipv4() == portal.is_ipv4());
        let is_missing = |portal: &&IpAddr| self.current.iter().all(|path| path.portal != **portal);
        let missing = list(portals.iter().filter(uses_family).filter(is_missing).map(IpAddr::to_string));

        (!missing.is_empty()).then(|| {
            format!(
                "host {host} has no path to {missing}, so a failover could stop its I/O; run `plinth host connect` on it, and check the \
                 result, as with `nvme list-subsys`"
            )
        })
    }

    fn finding(&self, host: &str, portals: &[IpAddr]) -> Option<String> {
        if self.current.len() < self.expected.len() {
            let lost = self.expected.difference(&self.current);
            return Some(format!(
                "host {host} has lost its path {}; check that link, and the host's sessions, as with `multipath -ll`",
                list(lost.map(|path| format!("from {} to {}", path.source, path.portal)))
            ));
        }

        // An IPv4 and an IPv6 address are usually on the same link, and a node does not use a link to reach itself.
        let only =
            self.current.first().filter(|path| self.current.len() == 1 && path.source != path.portal)?;
        let is_alternative =
            |portal: &&IpAddr| **portal != only.portal && portal.is_ipv4() == only.portal.is_ipv4();
        let unused = list(portals.iter().filter(is_alternative).map(IpAddr::to_string));

        (portals.contains(&only.portal) && !unused.is_empty()).then(|| {
            format!(
                "host {host} has only one path, to {}; log it in to {unused} too, and check the result, as with `multipath -ll`",
                only.portal
            )
        })
    }
}

impl HostPaths {
    pub fn update(&mut self, now: Mono, connected: Connected, portals: Portals<'_>) {
        self.0.retain(|key, _| connected.contains_key(key));

        for (key, paths) in connected {
            let initiator = self.0.entry(key.clone()).or_default();
            initiator.observe(now, paths);

            let finding = match nvme::is_nqn(&key.1) {
                true => initiator.nvme_finding(&key.0, portals.nvme),
                false => initiator.finding(&key.0, portals.iscsi),
            };
            initiator.timer.update(now, GRACE_PERIOD, finding);
        }
    }

    /// The problems, without those that several initiators of a host repeat.
    pub fn problems(&self) -> BTreeSet<&String> {
        self.0.values().filter_map(|initiator| initiator.timer.problem()).collect()
    }

    /// The number of each connected host's paths.
    pub fn counts(&self) -> BTreeMap<&str, u32> {
        let mut counts = BTreeMap::new();
        for ((host, _), initiator) in &self.0 {
            *counts.entry(host.as_str()).or_default() += initiator.current.len() as u32;
        }

        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: (&str, &str) = ("10.0.1.9", "10.0.1.5");
    const B: (&str, &str) = ("10.0.2.9", "10.0.2.5");

    /// Plays periods of some seconds with some paths, and returns each problem that appears, and those at the end.
    fn play(portals: &[&str], periods: &[(u64, &[(&str, &str)])]) -> [Vec<String>; 2] {
        play_as("iqn.a", portals, periods)
    }

    fn play_as(initiator: &str, portals: &[&str], periods: &[(u64, &[(&str, &str)])]) -> [Vec<String>; 2] {
        let portals = Vec::from_iter(portals.iter().map(|portal| portal.parse().unwrap()));
        let path = |(source, portal): &(&str, &str)| Path {
            source: source.parse().unwrap(),
            portal: portal.parse().unwrap(),
        };
        let mut hosts = HostPaths::default();
        let mut now = Mono::ZERO;
        let mut seen = BTreeSet::new();

        for (seconds, paths) in periods {
            for _ in 0..seconds / 10 {
                let entry = (("db".to_owned(), initiator.to_owned()), paths.iter().map(path).collect());
                now = now + Duration::from_secs(10);
                hosts.update(
                    now,
                    Connected::from_iter((!paths.is_empty()).then_some(entry)),
                    Portals { iscsi: &portals, nvme: &portals },
                );
                seen.extend(hosts.problems().into_iter().cloned());
            }
        }

        [seen.into_iter().collect(), hosts.problems().into_iter().cloned().collect()]
    }

    #[test]
    fn lost_path_is_a_problem_until_it_returns() {
        let [seen, left] = play(&[], &[(600, &[A, B]), (3600, &[A]), (60, &[A, B])]);

        assert!(seen.len() == 1 && seen[0].contains("lost its path from 10.0.2.9 to 10.0.2.5"), "{seen:?}");
        assert!(left.is_empty(), "{left:?}");
    }

    #[test]
    fn path_that_was_removed_is_forgotten() {
        assert!(play(&[], &[(600, &[A, B]), (8 * 86_400, &[A])])[1].is_empty());
    }

    #[test]
    fn single_path_is_a_problem_only_if_the_pool_offers_another() {
        let [_, left] = play(&[A.1, B.1], &[(600, &[A])]);
        assert!(left[0].contains("only one path, to 10.0.1.5; log it in to 10.0.2.5"), "{left:?}");

        assert!(play(&[A.1, "fd00::5"], &[(600, &[A])])[0].is_empty());
        assert!(play(&[A.1, B.1], &[(600, &[(A.1, A.1)])])[0].is_empty());
    }

    #[test]
    fn nvme_host_needs_a_path_to_each_node() {
        let [seen, left] = play_as("nqn.a", &[A.1, B.1, "fd00::5"], &[(600, &[A]), (60, &[A, B])]);

        assert!(seen.len() == 1 && seen[0].contains("no path to 10.0.2.5, so a failover"), "{seen:?}");
        assert!(left.is_empty(), "{left:?}");
    }

    #[test]
    fn reboots_and_moves_raise_nothing() {
        let reboot: &[(u64, &[_])] =
            &[(60, &[A]), (600, &[A, B]), (150, &[B]), (3600, &[]), (90, &[A]), (600, &[A, B])];
        assert!(play(&[A.1, B.1], reboot)[0].is_empty());

        let moved = ("10.0.1.10", A.1);
        assert!(play(&[A.1], &[(600, &[A]), (150, &[A, moved]), (3600, &[moved])])[0].is_empty());
    }
}
