//! Views of the table: the listing for ipvsadm, and a report that explains the table's state.

use std::net::SocketAddr;

use base::SharedSort;
use serde::{Deserialize, Serialize};

use crate::director::Director;
use crate::director::server_state::{PlannedServer, RealServerState};
use crate::model::api::{ServerView, ServiceView, TableView};
use crate::model::check::CheckHealth;
use crate::model::desired::DesiredService;
use crate::model::{Counters, Server, ServerStats, Service, ServiceKey, ServiceStats};

/// The status of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceReport {
    /// The service's settings.
    pub service: Service,
    /// The service's location in its file, if it has one.
    #[serde(rename = "place")]
    pub location: Option<String>,
    /// Whether ipvsadm created or changed the service.
    #[serde(rename = "is_by_hand")]
    pub is_manual: bool,
    /// Explains an unusual state: the service is deleted, is being removed, or belongs to another program.
    #[serde(rename = "remark")]
    pub status_note: Option<String>,
    /// Whether enough servers are up.
    pub has_quorum: bool,
    /// The traffic counters.
    pub counters: Counters,
    /// The traffic per second.
    pub rates: Counters,
    /// The servers, sorted by address.
    pub servers: Vec<ServerReport>,
}

/// The status of a real server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerReport {
    /// The server as ipvsadm lists it.
    #[serde(flatten)]
    pub view: ServerView,
    /// The server's state.
    #[serde(rename = "standing")]
    pub state: RealServerState,
    /// Whether the server has reached its upper threshold.
    pub is_overloaded: bool,
    /// Whether ipvsadm created or changed the server.
    #[serde(rename = "is_by_hand")]
    pub is_manual: bool,
    /// A description of each health check, with its results.
    pub checks: Vec<(String, CheckHealth)>,
}

impl ServiceReport {
    /// Whether any server can accept a new client.
    pub fn is_served(&self) -> bool {
        self.servers.iter().any(|server| server.view.server.weight > 0 && !server.is_overloaded)
    }
}

impl Director {
    /// The table as ipvsadm lists it.
    pub fn table(&self) -> TableView {
        self.table_of(self.actual.iter())
    }

    /// Like `table`, with only one service.
    pub fn table_for_service(&self, key: &ServiceKey) -> TableView {
        self.table_of(self.actual.get_key_value(key).into_iter())
    }

    fn without_added_flags(&self, actual: &Service) -> Service {
        let plan = self.plans.get(&actual.key).filter(|plan| plan.effective_service() == *actual);
        plan.map_or(actual, |plan| &plan.service).clone()
    }

    fn table_of<'a>(&self, services: impl Iterator<Item = (&'a ServiceKey, &'a ServiceStats)>) -> TableView {
        let service = |(key, stats): (&ServiceKey, &ServiceStats)| {
            let listed =
                |s: &&ServerStats| self.planned(key, s.server.address).is_none_or(|p| p.listed.is_some());
            ServiceView {
                service: self.without_added_flags(&stats.service),
                counters: stats.counters,
                rates: self.rates.rates_for(*key, None),
                servers: stats.servers.iter().filter(listed).map(|s| self.server_view(key, s)).collect(),
            }
        };
        TableView {
            services: services.filter(|(key, _)| self.is_listed(key)).map(service).collect(),
            timeouts: self.timeouts(),
            daemons: self.retained.daemons.iter().map(|(role, settings)| (*role, settings.clone())).collect(),
        }
    }

    /// Whether [`Self::table`] has no service.
    pub fn is_table_empty(&self) -> bool {
        !self.actual.keys().any(|key| self.is_listed(key))
    }

    /// Reports on all services, including those that ipvsadm does not list.
    pub fn report(&self) -> Vec<ServiceReport> {
        let missing = self.desired.iter().filter(|(key, _)| !self.actual.contains_key(key));
        let missing = missing.map(|(_, (_, desired))| {
            self.service_report(&ServiceStats {
                service: desired.service.clone(),
                counters: Counters::default(),
                servers: Vec::new(),
            })
        });

        let mut all: Vec<_> =
            self.actual.values().map(|stats| self.service_report(stats)).chain(missing).collect();
        all.shared_sort_by_key(|report| report.service.key);
        all
    }

    fn planned(&self, key: &ServiceKey, server: SocketAddr) -> Option<&PlannedServer> {
        self.plans.get(key)?.servers.iter().find(|planned| planned.server.address == server)
    }

    fn server_view(&self, key: &ServiceKey, stats: &ServerStats) -> ServerView {
        let planned = self.planned(key, stats.server.address).filter(|p| p.server == stats.server);
        let weight = planned.and_then(|planned| planned.listed).unwrap_or(stats.server.weight);
        ServerView {
            server: Server { weight, ..stats.server },
            active: stats.active,
            inactive: stats.inactive,
            templates: stats.templates,
            counters: stats.counters,
            rates: self.rates.rates_for(*key, Some(stats.server.address)),
        }
    }

    fn service_report(&self, stats: &ServiceStats) -> ServiceReport {
        let key = &stats.service.key;
        let manual = self.manual_changes.get(key);
        let plan = self.plans.get(key);
        let file = self.desired.get(key).map(|(_, file)| file);

        let status_note = match plan {
            _ if manual.is_some_and(|manual| manual.is_deleted && manual.service.is_none()) => {
                Some("deleted manually; `plinth lvs reload` restores it")
            }
            _ if !self.actual.contains_key(key) => Some("not in the table"),
            Some(plan) => plan
                .is_leaving
                .then_some("removed from its file; will be deleted after its last connection ends"),
            None if self.retained.owned.contains(key) => Some(
                "left as the previous daemon configured it, without health checks, because its file cannot be read",
            ),
            None => Some("managed by another program"),
        };

        let report_server = |server: &ServerStats| {
            let default_state =
                if server.server.weight == 0 { RealServerState::Quiesced } else { RealServerState::Up };
            let state =
                self.planned(key, server.server.address).map_or(default_state, |planned| planned.state);

            self.server_report(key, server, state, file)
        };

        let mut servers: Vec<ServerReport> = stats.servers.iter().map(report_server).collect();
        for (address, _) in
            manual.iter().flat_map(|manual| &manual.servers).filter(|(_, server)| server.is_none())
        {
            let desired = file.and_then(|file| file.servers.iter().find(|s| s.server.address == *address));
            let stats = desired.map(|desired| {
                crate::director::reconcile::zeroed_stats(Server { weight: 0, ..desired.server })
            });
            servers
                .extend(stats.map(|stats| self.server_report(key, &stats, RealServerState::Deleted, file)));
        }

        servers.shared_sort_by_key(|server| server.view.server.address);
        ServiceReport {
            service: self.without_added_flags(&stats.service),
            location: file.map(|file| file.location.clone()),
            is_manual: manual.is_some(),
            status_note: status_note.map(str::to_owned),
            has_quorum: plan.is_none_or(|plan| plan.has_quorum),
            counters: stats.counters,
            rates: self.rates.rates_for(*key, None),
            servers,
        }
    }

    fn server_report(
        &self,
        key: &ServiceKey,
        stats: &ServerStats,
        state: RealServerState,
        file: Option<&DesiredService>,
    ) -> ServerReport {
        let address = stats.server.address;
        let desired = file.and_then(|file| file.servers.iter().find(|s| s.server.address == address));
        let checks = desired.iter().flat_map(|desired| &desired.checks);
        ServerReport {
            view: self.server_view(key, stats),
            state,
            is_overloaded: stats.is_overloaded,
            is_manual: self
                .manual_changes
                .get(key)
                .is_some_and(|manual| manual.servers.iter().any(|(changed, _)| *changed == address)),
            checks: checks.map(|c| (c.describe(), self.health.get(c).cloned().unwrap_or_default())).collect(),
        }
    }
}
