//! The objects that instances track, and their effect on priority and faults.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use base::Mono;

use crate::model::vrrp::{Instance, OWNER_PRIORITY, Track, Tracked, VrrpConfig};
use crate::vrrp::ms;

/// A tracked file causes a fault if its number, multiplied by the weight, is at or below this value.
const FILE_FAULT: i64 = -254;
const PROBATION_TIME_MAX: Duration = Duration::from_secs(120);
/// Failures are forgotten after this long without a new failure.
const FAILURE_EXPIRY: Duration = Duration::from_secs(600);

/// The state of a network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackedLink {
    /// Whether the interface has a carrier.
    pub is_up: bool,
    /// A counter that changes whenever the carrier comes or goes.
    pub changes: u64,
    /// The addresses, in the kernel's order.
    pub addresses: Vec<IpAddr>,
}

/// The result of polling a tracked object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrackerReading {
    /// A script exited with this code.
    Exited(i32),
    /// A script did not start or did not exit normally, for the given reason.
    ScriptFailed(String),
    /// The number in a file.
    Number(i64),
    /// The number of running processes.
    Count(u32),
}

#[derive(Debug)]
enum TrackerVerdict {
    Number(i64),
    Health {
        /// Why the object is down.
        failure: Option<String>,
        /// The number of consecutive readings that contradict the verdict, and the time of the first.
        contrary_readings: Option<(u32, Mono)>,
    },
}

#[derive(Debug, Default)]
pub struct HostState {
    pub links: BTreeMap<String, TrackedLink>,
    /// The virtual addresses of all instances. Adverts use one as their source only if no other address is available.
    virtual_addresses: BTreeSet<IpAddr>,
    verdicts: BTreeMap<Tracked, TrackerVerdict>,
}

/// The effect of the host's state on an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackingResult {
    pub priority: u8,
    pub source: Option<IpAddr>,
    /// Why the instance cannot be master.
    pub faults: Vec<String>,
    /// Why the priority differs from the configured priority, or is below its maximum.
    pub weights: Vec<String>,
    /// The tracked objects that have no verdict yet.
    pub unknown: Vec<Tracked>,
    /// The scripts and processes that count against the instance.
    pub failing: Vec<Tracked>,
    /// The sum of the change counters of the instance's links.
    pub link_changes: u64,
}

impl HostState {
    /// Applies a configuration, and keeps the verdicts of the objects that remain.
    pub fn set(&mut self, config: &VrrpConfig) {
        self.verdicts.retain(|object, _| match object {
            Tracked::Script(name) => config.scripts.contains_key(name),
            Tracked::File(name) => config.files.contains_key(name),
            Tracked::Process(name) => config.processes.contains_key(name),
            Tracked::Interface(_) => false,
        });

        for (name, _) in config.scripts.iter().filter(|(_, script)| script.starts_failed) {
            let failed =
                TrackerVerdict::Health { failure: Some("init_fail".into()), contrary_readings: None };
            self.verdicts.entry(Tracked::Script(name.clone())).or_insert(failed);
        }

        let all =
            config.instances.iter().flat_map(|instance| instance.addresses.iter().chain(&instance.excluded));
        self.virtual_addresses = all.map(|address| address.ip).collect();
    }

    /// Records a reading, and returns whether the verdict has changed.
    pub fn read(
        &mut self,
        config: &VrrpConfig,
        object: &Tracked,
        reading: TrackerReading,
        now: Mono,
    ) -> bool {
        let (new_failure, required_count, delay_ms) = match (object, reading) {
            (Tracked::File(name), TrackerReading::Number(number)) if config.files.contains_key(name) => {
                let before = self.verdicts.insert(object.clone(), TrackerVerdict::Number(number));
                return !matches!(before, Some(TrackerVerdict::Number(before)) if before == number);
            }
            (Tracked::Script(name), reading) => match (config.scripts.get(name), reading) {
                (Some(script), TrackerReading::Exited(0)) => (None, script.rise, 0),
                (Some(script), TrackerReading::Exited(code)) => {
                    (Some(format!("exit status {code}")), script.fall, 0)
                }
                (Some(script), TrackerReading::ScriptFailed(reason)) => (Some(reason), script.fall, 0),
                _ => return false,
            },
            (Tracked::Process(name), TrackerReading::Count(count)) => match config.processes.get(name) {
                Some(process) if (process.quorum..=process.quorum_max).contains(&count) => {
                    (None, 1, process.up_delay_ms)
                }
                Some(process) => (Some(format!("{count} running")), 1, process.down_delay_ms),
                None => return false,
            },
            _ => return false,
        };

        if let Some(TrackerVerdict::Health { failure, contrary_readings }) = self.verdicts.get_mut(object) {
            if failure.is_some() == new_failure.is_some() {
                *contrary_readings = None;
                return false;
            }

            let (count, first) = contrary_readings.get_or_insert((0, now));
            *count = count.saturating_add(1);

            if *count < required_count || now < *first + ms(delay_ms) {
                return false;
            }
        }

        self.verdicts
            .insert(object.clone(), TrackerVerdict::Health { failure: new_failure, contrary_readings: None });
        true
    }

    pub fn evaluate_tracking(&self, instance: &Instance, tracks: &[Track]) -> TrackingResult {
        let mut result = TrackingResult::default();
        self.check_links(instance, &mut result);

        let added: i64 = tracks.iter().map(|track| self.priority_adjustment(track, &mut result)).sum();
        result.priority = match instance.priority {
            OWNER_PRIORITY => OWNER_PRIORITY,
            priority => (i64::from(priority) + added).clamp(1, 254) as u8,
        };
        result
    }

    fn check_links(&self, instance: &Instance, result: &mut TrackingResult) {
        let addresses = instance.addresses.iter().chain(&instance.excluded);
        let of_addresses = addresses.map(|address| (&address.interface, address.tracks_interface));
        let of_routes = instance.routes.iter().map(|route| (&route.interface, route.tracks_interface));
        let mut is_tracked_by_name = BTreeMap::from([(&instance.interface, true)]);

        for (name, is_tracked) in of_addresses.chain(of_routes).filter(|(name, _)| **name != instance.vmac) {
            if let Some(name) = name {
                *is_tracked_by_name.entry(name).or_default() |= is_tracked;
            }
        }

        for (name, is_tracked) in is_tracked_by_name {
            let Some(link) = self.links.get(name) else {
                result.faults.extend(is_tracked.then(|| format!("interface {name} does not exist")));
                continue;
            };

            if is_tracked && !link.is_up && (instance.tracks_interface || *name != instance.interface) {
                result.faults.push(format!("interface {name} is down"));
            }

            // An untracked link counts too, so that its addresses are announced when it comes up.
            result.link_changes = result.link_changes.wrapping_add(link.changes);
        }

        result.source = self.source(instance);
        if result.source.is_none() && result.faults.is_empty() {
            result.faults.push(match instance.source {
                Some(source) => format!("advert source address {source} is not configured on this host"),
                None => format!("{} has no address of its own to send adverts from", instance.interface),
            });
        }
    }

    fn source(&self, instance: &Instance) -> Option<IpAddr> {
        if let Some(source) = instance.source {
            return self.links.values().any(|link| link.addresses.contains(&source)).then_some(source);
        }

        let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let wants_link_local = instance.is_v6() && instance.peers.iter().all(is_link_local);
        let all = self.links.get(&instance.interface)?.addresses.iter().copied();
        all.filter(|ip| ip.is_ipv6() == instance.is_v6())
            .filter(|ip| instance.priority == OWNER_PRIORITY || !self.virtual_addresses.contains(ip))
            .min_by_key(|ip| (is_link_local(ip) != wants_link_local, self.virtual_addresses.contains(ip)))
    }

    /// Returns the amount that the track adds to the priority.
    fn priority_adjustment(&self, track: &Track, result: &mut TrackingResult) -> i64 {
        let Track { object, is_reversed, .. } = track;
        let weight = i64::from(track.weight);
        let sign = if *is_reversed { -1 } else { 1 };

        let (is_up, description) = match (object, self.verdicts.get(object)) {
            (Tracked::Interface(name), _) => {
                let is_up = self.links.get(name).is_some_and(|link| link.is_up);
                (is_up, format!("{object} is {}", if is_up { "up" } else { "down" }))
            }
            (_, None) => {
                result.unknown.push(object.clone());
                return 0;
            }
            (_, Some(TrackerVerdict::Health { failure: None, .. })) => (true, format!("{object} is passing")),
            (_, Some(TrackerVerdict::Health { failure: Some(reason), .. })) => {
                (false, format!("{object} is failing ({reason})"))
            }
            (_, Some(TrackerVerdict::Number(number))) => {
                let description = format!("{object} contains {number}");
                let added = number.saturating_mul(weight * sign);
                if added <= FILE_FAULT || (weight == 0 && (*number != 0) != *is_reversed) {
                    result.faults.push(description);
                } else if added != 0 {
                    result.weights.push(format!("{description}: {:+}", added.min(253)));
                }

                return added.clamp(FILE_FAULT, 253);
            }
        };

        let counts_against = is_up == *is_reversed;
        if counts_against && !matches!(object, Tracked::Interface(_)) {
            result.failing.push(object.clone());
        }

        let added = if is_up == (weight > 0) { weight * sign } else { 0 };
        if weight == 0 && counts_against {
            result.faults.push(description);
        } else if added != 0 {
            result.weights.push(format!("{description}: {added:+}"));
        } else if counts_against {
            result.weights.push(format!("{description}: +{} not applied", weight.abs()));
        }

        added
    }
}

/// Flap damping. If an instance's scripts or processes fail repeatedly, this keeps it from taking the addresses back after each
/// recovery.
#[derive(Debug, Default)]
pub struct FlapDamping {
    pub failures: u32,
    last: Mono,
    /// The instance does not preempt before this time.
    pub until: Mono,
}

impl FlapDamping {
    pub fn update(
        &mut self,
        config: &VrrpConfig,
        before: &TrackingResult,
        after: &TrackingResult,
        now: Mono,
    ) {
        let is_new = |object: &Tracked| !before.failing.contains(object) && !before.unknown.contains(object);
        if now > self.last + FAILURE_EXPIRY && after.failing.iter().any(is_new) {
            self.failures = 0;
        }

        if after.failing.iter().any(is_new) {
            self.failures = self.failures.saturating_add(1);
            self.last = now;
        }

        for recovered in
            before.failing.iter().filter(|object| self.failures > 0 && !after.failing.contains(object))
        {
            let first = match recovered {
                Tracked::Script(name) => config.scripts.get(name).map_or(0, |script| script.interval_ms),
                _ => 1000,
            };

            let first = ms(first) * 3;
            let delay = (first * (1 << (self.failures - 1).min(16))).min(PROBATION_TIME_MAX.max(first));
            self.until = self.until.max(now + delay);
        }
    }
}
