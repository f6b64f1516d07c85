//! Computes the desired table from files, health checks and manual changes, and reconciles a [`Plane`] with it.
//!
//! ```text
//!   files ──────────┐
//!   manual changes ─┼─▶ desired state of each service ─▶ difference from the plane's state ─▶ Plane
//!   health checks ──┘            └─▶ effects: log lines, scripts, logout requests to iSCSI sessions
//! ```
//!
//! - A manual change, made with ipvsadm, overrides a file until that file changes. The exception is a manually deleted service: any
//!   reload restores it, because an administrator who cleared the table expects a reload to restore the table.
//! - Only a manual change immediately removes a server that has connections. A server that is down, or was removed from its file, gets
//!   weight 0 first.
//! - Services in the plane that this director never created are left alone, because the kernel's ip_vs may have other users.

mod manual_changes;
mod rates;
mod reconcile;
mod report;
mod retained_state;
mod server_state;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use base::Mono;

use crate::director::rates::RateEstimator;
pub use crate::director::report::{ServerReport, ServiceReport};
use crate::director::retained_state::ManualChanges;
pub use crate::director::retained_state::{DrainedServer, RetainedState, ServiceRecord};
pub use crate::director::server_state::RealServerState;
use crate::director::server_state::{ServiceHistory, ServicePlan};
#[cfg(doc)]
use crate::model::Plane;
use crate::model::api::TableChangeError;
use crate::model::check::{Check, CheckHealth};
use crate::model::desired::{DesiredConfig, DesiredService, Script};
use crate::model::{ALL_SERVERS_MAX, Counters, SERVICES_MAX, ServiceKey, ServiceStats, Timeouts};

/// Why the services of a set of files are rejected.
#[derive(Debug, thiserror::Error)]
pub enum ServiceConfigError {
    /// A service has settings that are invalid for every data plane.
    #[error("{location}: {key}: {problem}")]
    Invalid {
        /// `FILE:LINE`
        location: String,
        /// The service.
        key: ServiceKey,
        /// The invalid setting.
        problem: TableChangeError,
    },
    /// A service is defined twice.
    #[error("{location}: {key} is already defined at {first_location}; a service can be defined only once")]
    Duplicate {
        /// The location of the second definition.
        location: String,
        /// The service.
        key: ServiceKey,
        /// The location of the first definition.
        first_location: String,
    },
    /// The files exceed the limit on services or on real servers.
    #[error(
        "the files define {services} services with {servers} real servers; the limits are {SERVICES_MAX} services and \
         {ALL_SERVERS_MAX} real servers"
    )]
    TooLarge {
        /// The number of services.
        services: usize,
        /// The number of real servers.
        servers: usize,
    },
}

/// An action that the director's caller must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectorEffect {
    /// An informational log line.
    LogInfo(String),
    /// A log line that an administrator should see.
    Warning(String),
    /// Run a script.
    Run(Script),
    /// Ask the iSCSI sessions of this server to log out.
    RequestLogout(ServiceKey, SocketAddr),
}

/// A parsed configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedConfigFile {
    /// The file's path.
    pub path: String,
    /// A checksum that changes with the file's text.
    pub checksum: u32,
    /// The desired state that the file describes.
    pub desired: DesiredConfig,
}

/// Holds the desired and the actual state of all services, and reconciles them.
#[derive(Debug, Default)]
pub struct Director {
    manual_changes: BTreeMap<ServiceKey, ManualChanges>,
    retained: RetainedState,
    /// The services from files, each with its file's path.
    desired: BTreeMap<ServiceKey, (String, DesiredService)>,
    file_timeouts: Option<Timeouts>,
    /// The previous daemon's services, or `None` once all files have been read. These services may come from files, so they are left
    /// unchanged until then.
    awaiting_config: Option<BTreeSet<ServiceKey>>,
    drains: Vec<DrainedServer>,
    health: BTreeMap<Check, CheckHealth>,
    histories: BTreeMap<ServiceKey, ServiceHistory>,
    plans: BTreeMap<ServiceKey, ServicePlan>,
    /// The state of the plane.
    actual: BTreeMap<ServiceKey, ServiceStats>,
    /// The number of servers in `actual`.
    server_count: usize,
    actual_timeouts: Option<Timeouts>,
    rates: RateEstimator,
    /// The plane's error for each service that it rejected in the last round. An error about the timeouts has the key `None`.
    faults: BTreeMap<Option<ServiceKey>, String>,
    effects: Vec<DirectorEffect>,
}

impl Director {
    /// Creates a director that resumes from the previous director's state. Services from files stay unchanged until
    /// [`Self::set_files`].
    pub fn new(retained: RetainedState) -> Director {
        let mut director = Director { awaiting_config: Some(retained.owned.clone()), ..Director::default() };
        for &(service, server, is_up) in &retained.verdicts {
            director.histories.entry(service).or_default().restore_health(server, is_up);
        }

        director.restore(retained);
        director
    }

    /// Rolls the manual changes back to those in `retained`.
    pub fn restore(&mut self, mut retained: RetainedState) {
        self.manual_changes = std::mem::take(&mut retained.manual_changes).into_iter().collect();
        retained.owned.append(&mut self.retained.owned);
        self.retained = retained;
    }

    /// Like [`Self::restore`], but only for the services in `records`.
    pub fn restore_services(&mut self, records: Vec<ServiceRecord>) {
        for ServiceRecord { key, manual_changes: manual, is_owned } in records {
            self.manual_changes.remove(&key);
            self.manual_changes.extend(manual.map(|manual| (key, manual)));
            self.retained.owned.extend(is_owned.then_some(key));
        }
    }

    /// Returns the retained state of one service: its manual changes, and whether this director owns it.
    pub fn record(&self, key: &ServiceKey) -> ServiceRecord {
        ServiceRecord {
            key: *key,
            manual_changes: self.manual_changes.get(key).cloned(),
            is_owned: self.retained.owned.contains(key),
        }
    }

    /// The state to pass to the next daemon.
    pub fn retained_state(&self) -> RetainedState {
        let verdicts = self
            .histories
            .iter()
            .flat_map(|(key, history)| history.verdicts().map(|(server, is_up)| (*key, server, is_up)));
        RetainedState {
            manual_changes: self.manual_changes.iter().map(|(key, manual)| (*key, manual.clone())).collect(),
            verdicts: verdicts.collect(),
            ..self.retained.clone()
        }
    }

    /// Replaces the complete set of files. On error, nothing changes.
    pub fn set_files(&mut self, files: &[LoadedConfigFile]) -> Result<(), ServiceConfigError> {
        self.set_partial_files(files)?;
        let desired = &self.desired;
        self.manual_changes
            .retain(|key, manual| manual.overridden_file.is_none() || desired.contains_key(key));
        self.retained.checksums.retain(|path, _| files.iter().any(|file| file.path == *path));
        self.awaiting_config = None;
        Ok(())
    }

    /// Applies the readable files when other files could not be read at startup. The previous daemon's services that are not in
    /// `files` stay unchanged until [`Self::set_files`].
    pub fn set_partial_files(&mut self, files: &[LoadedConfigFile]) -> Result<(), ServiceConfigError> {
        let desired = merge_services(files)?;
        let is_unchanged = |path: &String| {
            files
                .iter()
                .any(|file| file.path == *path && self.retained.checksums.get(path) == Some(&file.checksum))
        };

        for (key, manual) in std::mem::take(&mut self.manual_changes) {
            let file = desired.get(&key).map(|(path, _)| path);
            match (&manual.overridden_file, file) {
                (_, None) => drop(self.manual_changes.insert(key, manual)),
                (_, Some(path)) if is_unchanged(path) && !manual.is_deleted => {
                    drop(self.manual_changes.insert(key, manual));
                }
                (_, Some(path)) => {
                    self.effects.push(DirectorEffect::LogInfo(format!(
                        "{key} is now configured as in {path}, not as it was set manually"
                    )));
                }
            }
        }

        for (key, (_, old)) in self.desired.iter().filter(|(key, _)| !desired.contains_key(key)) {
            if let Some(history) = self.histories.get_mut(key) {
                history.shutdown(old, &mut self.effects);
            }
        }

        let timeouts = files.iter().rev().find_map(|file| file.desired.timeouts);
        if timeouts.is_some() && !files.iter().all(|file| is_unchanged(&file.path)) {
            self.retained.timeouts = None;
        }

        self.retained.checksums.extend(files.iter().map(|file| (file.path.clone(), file.checksum)));
        self.desired = desired;
        self.file_timeouts = timeouts;
        Ok(())
    }

    /// Checks that these files can be used together.
    pub fn check_files(files: &[LoadedConfigFile]) -> Result<(), ServiceConfigError> {
        merge_services(files).map(drop)
    }

    /// Sets the drained servers, which get no new connections.
    pub fn set_drains(&mut self, drains: &[DrainedServer]) {
        self.drains = drains.to_vec();
    }

    /// The health checks to run.
    pub fn checks(&self) -> BTreeSet<Check> {
        let servers = self.desired.values().flat_map(|(_, service)| &service.servers);
        servers.flat_map(|server| server.checks.iter().cloned()).collect()
    }

    /// Sets the latest results of the health checks.
    pub fn set_health(&mut self, health: BTreeMap<Check, CheckHealth>) {
        self.health = health;
    }

    /// Whether the director has any service, and so needs a plane.
    pub fn has_services(&self) -> bool {
        !self.retained.owned.is_empty() || !self.desired.is_empty() || !self.manual_changes.is_empty()
    }

    /// The timeouts currently in effect.
    pub fn timeouts(&self) -> Timeouts {
        let from_file = self
            .file_timeouts
            .map_or_else(Timeouts::default, |overrides| merge_timeouts(overrides, Timeouts::default()));
        self.retained.timeouts.unwrap_or(from_file)
    }

    /// The total traffic of all services, including removed services.
    pub fn total(&self) -> Counters {
        self.rates.total()
    }

    /// The error messages for the changes that the plane currently rejects.
    pub fn faults(&self) -> impl Iterator<Item = &String> {
        self.faults.values()
    }

    /// Takes the effects that have accumulated since the last call.
    pub fn take_effects(&mut self) -> Vec<DirectorEffect> {
        std::mem::take(&mut self.effects)
    }

    /// Called when the daemon stops. Queues the notify scripts of services with `omega`.
    pub fn shutdown(&mut self) {
        for (key, (_, service)) in &self.desired {
            if let Some(history) = self.histories.get_mut(key) {
                history.shutdown(service, &mut self.effects);
            }
        }
    }

    /// Records the plane's current state. When the plane is replaced or closed, call this with an empty list first.
    pub fn update_stats(&mut self, stats: Vec<ServiceStats>, now: Mono) {
        if stats.is_empty() {
            self.actual_timeouts = None;
        }

        self.actual = stats.into_iter().map(|stats| (stats.service.key, stats)).collect();
        self.server_count = self.actual.values().map(|actual| actual.servers.len()).sum();
        self.rates.sample(&self.actual, now);
    }

    /// Like [`Self::update_stats`], for one service.
    pub fn update_service_stats(&mut self, key: &ServiceKey, stats: Option<ServiceStats>) {
        self.server_count -= self.actual.remove(key).map_or(0, |actual| actual.servers.len());
        if let Some(stats) = stats {
            self.server_count += stats.servers.len();
            self.rates.add_to_total(&stats);
            self.actual.insert(*key, stats);
        }
    }
}

/// Overrides `old` with the nonzero values in `overrides`.
fn merge_timeouts(overrides: Timeouts, old: Timeouts) -> Timeouts {
    let pick = |overrides: u32, old: u32| if overrides == 0 { old } else { overrides };
    Timeouts {
        tcp: pick(overrides.tcp, old.tcp),
        tcp_fin: pick(overrides.tcp_fin, old.tcp_fin),
        udp: pick(overrides.udp, old.udp),
    }
}

fn merge_services(
    files: &[LoadedConfigFile],
) -> Result<BTreeMap<ServiceKey, (String, DesiredService)>, ServiceConfigError> {
    let mut services = BTreeMap::new();
    for file in files {
        for desired in &file.desired.services {
            let key = desired.service.key;
            let location = || desired.location.clone();
            validate::desired_service(desired).map_err(|problem| ServiceConfigError::Invalid {
                location: location(),
                key,
                problem,
            })?;

            if let Some((_, other)) = services.insert(key, (file.path.clone(), desired.clone())) {
                return Err(ServiceConfigError::Duplicate {
                    location: location(),
                    key,
                    first_location: other.location,
                });
            }
        }
    }

    let servers: usize = services.values().map(|(_, service)| service.servers.len()).sum();
    if services.len() > SERVICES_MAX || servers > ALL_SERVERS_MAX {
        return Err(ServiceConfigError::TooLarge { services: services.len(), servers });
    }

    Ok(services)
}
