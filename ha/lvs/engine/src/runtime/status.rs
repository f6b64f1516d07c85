//! The director's status reporting.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use lvs_core::model::api::TableView;
use lvs_core::model::{ServiceKey, vrrp};
use lvs_paths::trap::{BlockedService, BlockingStage};

use super::{DirectorRuntime, TOPIC_DATA_PATH};
use crate::api::{DirectorStatus, RealServerState, ServiceReport};
use crate::data_path::DataPath;
use crate::error::DataPathError;
use crate::ftp;

/// How long the status reports a problem after a connection was dropped because the table was full.
const TABLE_FULL_REPORT_TIME: Duration = Duration::from_secs(60);

impl DirectorRuntime {
    /// Warns when the table is full or nearly full. ip_vs has no such limit, so administrators do not expect one.
    pub(super) fn warn_if_table_full(&mut self) {
        let view = self.plane().map(|plane| crate::lock(&plane).path()).unwrap_or_default();
        let last = if view.dropped_full > self.dropped.0 { Some(Instant::now()) } else { self.dropped.1 };
        self.dropped = (view.dropped_full, last.filter(|last| last.elapsed() < TABLE_FULL_REPORT_TIME));

        let percent = if self.problems.contains_key("room") { 80 } else { 90 };
        let state = match self.dropped.1 {
            Some(_) => Some("full, and new connections are dropped"),
            None => {
                (view.capacity > 0 && view.entries * 100 >= view.capacity * percent).then_some("nearly full")
            }
        };

        let capacity = self.settings.path.connections;
        let advice = format!("run `plinth lvs path --connections N` to raise its capacity above {capacity}");
        self.set_error("room", state.map(|state| format!("the connection table is {state}: {advice}")));
    }

    pub fn table(&mut self, only: Option<ServiceKey>) -> Result<TableView, DataPathError> {
        if let Some(key) = only.filter(|_| self.path.is_some()) {
            self.refresh_service_stats(&key)?;
            return Ok(self.director.table_for_service(&key));
        }

        if self.path.is_none() && self.settings.path.kind == crate::api::DataPathKind::Kernel {
            // ip_vs may hold services that another program created.
            let path = DataPath::open(&self.settings.path)?;
            let stats = crate::lock(&path.plane).stats();
            path.close(&[], true)?;
            self.director.update_stats(stats?, reactor::clock::now());
            return Ok(self.director.table());
        }

        self.refresh_stats()?;
        Ok(self.director.table())
    }

    pub(super) fn not_forwarding_reason(&self) -> Option<String> {
        let no_services =
            || "this director has no services: add some with `plinth lvs use FILE` or ipvsadm".to_owned();
        let is_empty = self.director.is_table_empty();
        let config_error = self.problems.get("files").filter(|_| is_empty);

        self.problems.get(TOPIC_DATA_PATH).or(config_error).cloned().or_else(|| is_empty.then(no_services))
    }

    pub fn status(&mut self) -> DirectorStatus {
        let refresh_error = self.refresh_stats().err().map(|error| error.to_string());
        let mut status = DirectorStatus {
            settings: self.settings.path.clone(),
            path: self.path.as_ref().map(DataPath::status),
            is_ready: self.shared_flags.is_ready.load(Ordering::Acquire),
            loaded: self.loaded.clone(),
            services: self.director.report(),
            total: self.director.total(),
            drains: self.settings.drains.clone(),
            sync: self.conn_sync.view(),
            absent_addresses: Vec::new(),
            blocked: Vec::new(),
            warnings: Vec::new(),
            routers: self.routers.as_ref().map(crate::vrrp::VirtualRouters::views).unwrap_or_default(),
            problems: self
                .problems
                .values()
                .chain(self.director.faults())
                .cloned()
                .chain(refresh_error)
                .collect(),
        };

        let keys = status.services.iter().map(|report| report.service.key);
        match self.path.as_ref().map_or(Ok(Vec::new()), |path| path.absent_addresses(keys)) {
            Ok(absent) => status.absent_addresses = absent,
            Err(error) => status.problems.push(error.to_string()),
        }

        self.report_blocked(&mut status);
        if let Some(path) = &status.path {
            status.problems.extend(path.view.problems.iter().cloned());
            status.problems.extend(path.daemon.iter().flat_map(|trap| &trap.problems).cloned());
        }

        status.problems.extend(status.sync.iter().flat_map(|sync| &sync.problems).cloned());
        for router in &status.routers {
            status
                .problems
                .extend(router.problems.iter().map(|problem| format!("{}: {problem}", router.name)));
        }

        status.problems.extend(status.services.iter().filter_map(service_problem));
        status.warnings.extend(status.services.iter().filter_map(|report| ftp::warning(report.service.key)));
        status
    }

    /// A firewall that rejects only unwanted clients looks the same as one that blocks all clients. A blocked service is
    /// therefore a problem only if it has never scheduled a connection, as after an upgrade or a boot with the wrong rules.
    fn report_blocked(&mut self, status: &mut DirectorStatus) {
        let Some(path) = &mut self.path else { return };
        let keys = |is_unused| {
            let services = status.services.iter();
            services
                .filter(move |report| (report.counters.connections == 0) == is_unused)
                .map(|report| report.service.key)
        };

        let unused: BTreeSet<ServiceKey> = keys(true).collect();
        let blocked = match path.blocked(keys(true).chain(keys(false))) {
            Ok(blocked) => blocked,
            Err(e) => {
                return status
                    .problems
                    .push(format!("cannot check whether the firewall blocks services: {e}"));
            }
        };

        // A backup routes the packets for virtual addresses to the master.
        let is_backup = status.routers.iter().any(|router| router.state != vrrp::VrrpState::Master);
        for BlockedService { service, obstacle, message } in blocked {
            let is_problem = match obstacle {
                BlockingStage::Output => true,
                BlockingStage::Routing if is_backup => false,
                BlockingStage::Prerouting | BlockingStage::Routing | BlockingStage::Input => {
                    unused.contains(&service)
                }
            };
            if is_problem { &mut status.problems } else { &mut status.blocked }.push(message);
        }
    }
}

/// Describes the problem of a service whose checks fail, or that does not match its file.
fn service_problem(report: &ServiceReport) -> Option<String> {
    let key = report.service.key;
    if let Some(note) = report.status_note.as_ref().filter(|_| report.location.is_some()) {
        return Some(format!("{key}: {note}"));
    }

    let down = report.servers.iter().filter(|server| server.state == RealServerState::Down);
    let down: Vec<String> = down.map(|server| server.view.server.address.to_string()).collect();
    let quorum = if report.has_quorum { "" } else { " has too few real servers" };
    (!down.is_empty()).then(|| format!("{key}{quorum}: servers down: {}", down.join(", ")))
}
