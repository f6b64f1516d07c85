//! Views of the table: the listing for ipvsadm, and a report that explains the table's state.

use std::net::SocketAddr;

use lvs_model::api::{ServerView, ServiceView, TableView};
use lvs_model::check::CheckHealth;
use lvs_model::desired::DesiredService;
use lvs_model::{Counters, Server, ServerStats, Service, ServiceKey, ServiceStats};
use serde::{Deserialize, Serialize};

use crate::Director;
use crate::server_state::{PlannedServer, RealServerState};

/// The status of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceReport {
    /// The service's settings.
    pub service: Service,
    /// The service's location in its file, if it has one.
    pub place: Option<String>,
    /// Whether ipvsadm created or changed the service.
    pub is_by_hand: bool,
    /// Explains an unusual state: the service is deleted, is being removed, or belongs to another program.
    pub remark: Option<String>,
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
    pub standing: RealServerState,
    /// Whether the server has reached its upper threshold.
    pub is_overloaded: bool,
    /// Whether ipvsadm created or changed the server.
    pub is_by_hand: bool,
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
    pub fn table_with(&self, key: &ServiceKey) -> TableView {
        self.table_of(self.actual.get_key_value(key).into_iter())
    }

    /// The service without the flags that the director has added.
    fn configured(&self, actual: &Service) -> Service {
        let plan = self.plans.get(&actual.key).filter(|plan| plan.effective_service() == *actual);
        plan.map_or(actual, |plan| &plan.service).clone()
    }

    fn table_of<'a>(&self, services: impl Iterator<Item = (&'a ServiceKey, &'a ServiceStats)>) -> TableView {
        let service = |(key, figures): (&ServiceKey, &ServiceStats)| {
            let listed =
                |s: &&ServerStats| self.planned(key, s.server.address).is_none_or(|p| p.listed.is_some());
            ServiceView {
                service: self.configured(&figures.service),
                counters: figures.counters,
                rates: self.rates.of(*key, None),
                servers: figures.servers.iter().filter(listed).map(|s| self.server_view(key, s)).collect(),
            }
        };
        TableView {
            services: services.filter(|(key, _)| self.is_listed(key)).map(service).collect(),
            timeouts: self.timeouts(),
            daemons: self.kept.daemons.iter().map(|(role, settings)| (*role, settings.clone())).collect(),
        }
    }

    /// Whether [`Self::table`] has no service.
    pub fn is_table_empty(&self) -> bool {
        !self.actual.keys().any(|key| self.is_listed(key))
    }

    /// Reports on all services, including those that ipvsadm does not list.
    pub fn report(&self) -> Vec<ServiceReport> {
        let missing = self.wanted.iter().filter(|(key, _)| !self.actual.contains_key(key));
        let missing = missing.map(|(_, (_, wanted))| {
            self.service_report(&ServiceStats {
                service: wanted.service.clone(),
                counters: Counters::default(),
                servers: Vec::new(),
            })
        });
        let mut all: Vec<_> = self.actual.values().map(|f| self.service_report(f)).chain(missing).collect();
        all.sort_by_key(|report| report.service.key);
        all
    }

    fn planned(&self, key: &ServiceKey, server: SocketAddr) -> Option<&PlannedServer> {
        self.plans.get(key)?.servers.iter().find(|planned| planned.server.address == server)
    }

    fn server_view(&self, key: &ServiceKey, figures: &ServerStats) -> ServerView {
        let planned = self.planned(key, figures.server.address).filter(|p| p.server == figures.server);
        let weight = planned.and_then(|planned| planned.listed).unwrap_or(figures.server.weight);
        ServerView {
            server: Server { weight, ..figures.server },
            active: figures.active,
            inactive: figures.inactive,
            templates: figures.templates,
            counters: figures.counters,
            rates: self.rates.of(*key, Some(figures.server.address)),
        }
    }

    fn service_report(&self, figures: &ServiceStats) -> ServiceReport {
        let key = &figures.service.key;
        let (hand, plan) = (self.hand.get(key), self.plans.get(key));
        let file = self.wanted.get(key).map(|(_, file)| file);
        let remark = match plan {
            _ if hand.is_some_and(|hand| hand.is_deleted && hand.service.is_none()) => {
                Some("deleted by hand; `plinth lvs reload` brings it back")
            }
            _ if !self.actual.contains_key(key) => Some("not in the table"),
            Some(plan) => plan.is_leaving.then_some("it left its file, and goes with its last connection"),
            None if self.kept.owned.contains(key) => {
                Some("as the last daemon left it, and not checked: its file cannot be read")
            }
            None => Some("another program's"),
        };
        let one = |server: &ServerStats| {
            let idle =
                if server.server.weight == 0 { RealServerState::Quiesced } else { RealServerState::Up };
            let standing = self.planned(key, server.server.address).map_or(idle, |planned| planned.standing);
            self.server_report(key, server, standing, file)
        };
        let mut servers: Vec<ServerReport> = figures.servers.iter().map(one).collect();
        for (address, _) in hand.iter().flat_map(|hand| &hand.servers).filter(|(_, server)| server.is_none())
        {
            let wanted = file.and_then(|file| file.servers.iter().find(|s| s.server.address == *address));
            let figures =
                wanted.map(|wanted| crate::reconcile::unused(Server { weight: 0, ..wanted.server }));
            servers.extend(
                figures.map(|figures| self.server_report(key, &figures, RealServerState::Deleted, file)),
            );
        }
        servers.sort_by_key(|server| server.view.server.address);
        ServiceReport {
            service: self.configured(&figures.service),
            place: file.map(|file| file.place.clone()),
            is_by_hand: hand.is_some(),
            remark: remark.map(str::to_owned),
            has_quorum: plan.is_none_or(|plan| plan.has_quorum),
            counters: figures.counters,
            rates: self.rates.of(*key, None),
            servers,
        }
    }

    fn server_report(
        &self,
        key: &ServiceKey,
        figures: &ServerStats,
        standing: RealServerState,
        file: Option<&DesiredService>,
    ) -> ServerReport {
        let address = figures.server.address;
        let wanted = file.and_then(|file| file.servers.iter().find(|s| s.server.address == address));
        let checks = wanted.iter().flat_map(|wanted| &wanted.checks);
        ServerReport {
            view: self.server_view(key, figures),
            standing,
            is_overloaded: figures.is_overloaded,
            is_by_hand: self
                .hand
                .get(key)
                .is_some_and(|hand| hand.servers.iter().any(|(own, _)| *own == address)),
            checks: checks.map(|c| (c.words(), self.health.get(c).cloned().unwrap_or_default())).collect(),
        }
    }
}
