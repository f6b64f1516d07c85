//! Observes a served pool over time: its hosts' paths and traffic, its growth, and its standby.

mod forecast;
mod grace;
mod paths;
pub(crate) mod standby;
mod traffic;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::shell_command;
use pool_catalog::api::{HostActivity, PoolDetails, PoolUsage};
use pool_catalog::{Catalog, ErrorKind, PoolResult};
use runtime::{state, task};
use target_config::backend::SessionView;
use target_engine::LunActivity;

use self::forecast::{Forecast, UsageHistory};
use self::paths::{Connected, HostPaths, Path, Portals};
use self::standby::StandbyWatch;
use self::traffic::HostTraffic;
use crate::config::PoolConfig;
use crate::host::PoolHost;
use crate::router::Router;
use crate::subsystems::NodeReport;

/// The other nodes that offer the pool to NVMe hosts.
type Standbys = BTreeMap<String, NodeReport>;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const HISTORY_DIR: &str = "/var/lib/plinth/usage";

pub(crate) struct PoolWatch {
    name: String,
    portals: Vec<IpAddr>,
    last_sample: Option<Instant>,
    paths: HostPaths,
    traffic: HostTraffic,
    history_file: PathBuf,
    history: UsageHistory,
    forecast: Forecast,
    standby: Option<StandbyWatch>,
}

fn hosts_by_initiator(catalog: &Catalog) -> HashMap<&str, &str> {
    let hosts = catalog.hosts.iter();

    hosts.flat_map(|(name, host)| host.initiators.iter().map(|own| (own.as_str(), name.as_str()))).collect()
}

fn connected(catalog: &Catalog, sessions: &[SessionView], standbys: &Standbys) -> Connected {
    let owners = hosts_by_initiator(catalog);
    let mut connected = Connected::new();

    for session in sessions.iter().filter(|session| !session.connections.is_empty()) {
        let initiator = String::from_iter(base::text::folded(&session.initiator));
        let Some(host) = owners.get(initiator.as_str()) else { continue };
        let paths = session.connections.iter().map(|connection| Path {
            portal: connection.local.ip().to_canonical(),
            source: connection.address,
        });

        connected.entry(((*host).to_owned(), initiator)).or_default().extend(paths);
    }

    for (initiator, paths) in standbys.values().flat_map(|standby| &standby.paths) {
        let Some(host) = owners.get(initiator.as_str()) else { continue };
        let paths = paths.iter().map(|&(portal, source)| Path { portal, source });

        connected.entry(((*host).to_owned(), initiator.clone())).or_default().extend(paths);
    }

    connected
}

impl PoolWatch {
    pub fn start(
        host: &Arc<dyn PoolHost>,
        router: &Arc<Router>,
        config: &PoolConfig,
        uuid: String,
    ) -> PoolResult<PoolWatch> {
        let name = config.definition.name.clone();
        let kind = config.definition.kind;

        let history_file = host.root().join(HISTORY_DIR).join(&name);
        let stored = state::read::<UsageHistory>(&history_file).unwrap_or_else(|error| {
            tracing::warn!(pool = %name, %error, "cannot read the pool's past usage; its forecast starts again");
            None
        });
        let history =
            stored.filter(|history| history.uuid == uuid).unwrap_or_else(|| UsageHistory::new(uuid));

        let standby =
            kind.is_clustered().then(|| StandbyWatch::start(Arc::downgrade(host), Arc::clone(router), kind));
        let standby = standby
            .transpose()
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot start a thread: {e}")))?;

        Ok(PoolWatch {
            name,
            portals: config.portals.iter().map(|portal| portal.address.ip()).collect(),
            last_sample: None,
            paths: HostPaths::default(),
            traffic: HostTraffic::default(),
            history_file,
            history,
            forecast: Forecast::default(),
            standby,
        })
    }

    /// Whether it is time for the next observations. If so, the interval starts again.
    pub fn take_turn(&mut self) -> bool {
        let is_due = self.last_sample.is_none_or(|last| last.elapsed() >= SAMPLE_INTERVAL);
        if is_due {
            self.last_sample = Some(Instant::now());
        }

        is_due
    }

    pub fn observe_keys(&self, encryption: Option<pool_catalog::api::EncryptionView>) {
        if let Some(standby) = &self.standby {
            standby.set_encryption(encryption);
        }
    }

    pub fn observe_usage(&mut self, now: u64, usage: &PoolUsage) {
        let free_bytes = usage.available_bytes();

        // A slow system disk must not delay the pool.
        if self.history.record(now, usage.size_bytes - free_bytes) {
            let history = self.history.clone();
            let file = self.history_file.clone();
            let warn =
                |error: &dyn std::fmt::Display| tracing::warn!(%error, "cannot store a pool's past usage");
            let store = move || state::write(&file, &history, 0o644).unwrap_or_else(|error| warn(&error));

            task::detach("pool-usage", store).unwrap_or_else(|error| warn(&error));
        }

        self.forecast.update(&self.history, free_bytes);
    }

    /// Returns the counters of all hosts.
    pub fn observe_hosts<'a>(
        &mut self,
        catalog: &Catalog,
        sessions: &[SessionView],
        (nvme_portals, standbys): &(Vec<SocketAddr>, Standbys),
        luns: impl Iterator<Item = &'a LunActivity>,
    ) -> BTreeMap<String, HostActivity> {
        let nvme_portals =
            Vec::from_iter(nvme_portals.iter().map(SocketAddr::ip).filter(|ip| !self.portals.contains(ip)));
        let portals =
            Portals { iscsi: &self.portals, nvme: if self.portals.is_empty() { &[] } else { &nvme_portals } };

        self.paths.update(reactor::clock::now(), connected(catalog, sessions, standbys), portals);
        self.traffic.update(catalog, luns);

        if let Some(standby) = &self.standby {
            standby.set_clients(BTreeSet::from_iter(
                sessions.iter().filter_map(|session| session.cluster.clone()),
            ));
        }

        let paths = self.paths.counts();
        let activity = |name: &String| self.traffic.of(name, paths.get(name.as_str()).copied().unwrap_or(0));
        catalog.hosts.keys().map(|name| (name.clone(), activity(name))).collect()
    }

    /// Adds the forecast and the problems.
    pub fn describe(&self, details: &mut PoolDetails) {
        details.usage.growth_bytes_per_day = self.forecast.growth_bytes_per_day;
        details.usage.full_in_seconds = self.forecast.full_in_seconds;

        // A full pool has its own problem.
        let hours = self.forecast.warning_hours.filter(|_| details.usage.available_bytes() > 0);
        details.problems.extend(hours.map(|hours| {
            format!(
                "at its present rate, it will be full in about {hours} h; delete snapshots or volumes, or add a disk, and see `{}`",
                shell_command!("plinth pool show {}", self.name)
            )
        }));

        details.problems.extend(self.paths.problems().into_iter().cloned());
        details.problems.extend(self.standby.iter().flat_map(StandbyWatch::problems));
    }
}
