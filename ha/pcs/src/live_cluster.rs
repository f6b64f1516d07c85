//! Operations on a running cluster: sending requests, waiting, and locating resources.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

pub use ha_admin::daemon::DEFAULT_WAIT_TIMEOUT;
use ha_admin::error::diagnostics_to_error;
use ha_cli::mon::ServiceSnapshot;
use ha_conf::draft::Draft;
use ha_conf::rm::{Operation, Rm, Role};
use ha_engine::services::operations::{Administer, Explain, WaitUntilSettled, failure_kind};
use ha_services::manager::api::{
    AdminRefusal, AdminRequest, ExplainRequest, InstanceStatus, ManagerStatus, NodeState, NodeStatus,
    PreviewRequest, WaitRequest,
};
use runtime::control::{self, CallError};
use serde_json::json;
use tool::{POLL_INTERVAL, SHORT_REQUEST_TIMEOUT};

use crate::attempt::ExpectedState;
use crate::error::{Error, NOT_RUNNING, Result, plural, quoted, refuse, refuse_all};
use crate::session::Session;

/// The instances of a resource, or of the resources inside it, in any state.
pub fn instances<'a>(rm: &Rm, status: &'a ManagerStatus, id: &str) -> Vec<&'a InstanceStatus> {
    let resources = &rm.resources[rm.resources_by_name(id).unwrap_or_default()];
    status.instances.iter().filter(|instance| resources.iter().any(|r| r.name == instance.resource)).collect()
}

/// The nodes on which all enabled parts of the resource run, each with its role.
pub fn active_locations<'a>(rm: &Rm, status: &'a ManagerStatus, id: &str) -> Vec<(&'a str, Role)> {
    let resources = &rm.resources[rm.resources_by_name(id).unwrap_or_default()];
    let last = resources.iter().take_while(|resource| !resource.meta.stopped).last().or(resources.last());
    let running = status
        .instances
        .iter()
        .filter(|i| last.is_some_and(|last| last.name == i.resource) && i.failed.is_none());

    running.filter_map(|instance| Some((instance.node.as_str(), instance.role?))).collect()
}

/// Describes where a resource runs, such as `resource 'a' is running on node 'n1'`.
fn location_text(rm: &Rm, status: &ManagerStatus, id: &str) -> String {
    let active_locations = active_locations(rm, status, id);
    let clone = rm.resources_by_name(id).and_then(|range| rm.service_of(range.start).clone);
    let plain =
        if clone.is_some_and(|clone| clone.promoted_max.is_some()) { "unpromoted" } else { "running" };

    let on = |(role, state): (Role, &str)| {
        let nodes: BTreeSet<&str> = active_locations
            .iter()
            .filter(|location| location.1 == role)
            .map(|location| location.0)
            .collect();
        (!nodes.is_empty()).then(|| format!("{state} on node{} {}", plural(nodes.len()), quoted(nodes)))
    };

    let all: Vec<String> =
        [(Role::Promoted, "promoted"), (Role::Started, plain)].into_iter().filter_map(on).collect();
    let instance_nodes: BTreeSet<&str> =
        instances(rm, status, id).iter().map(|instance| instance.node.as_str()).collect();
    match (all.is_empty(), instance_nodes.is_empty()) {
        (true, true) => format!("resource '{id}' is not running on any node"),
        (true, false) => {
            format!("resource '{id}' is neither running nor stopped on {}", quoted(instance_nodes))
        }
        _ => format!("resource '{id}' is {}", all.join("; ")),
    }
}

impl Session<'_, '_> {
    /// The current services and their configuration.
    pub fn live_snapshot(&self) -> Result<ServiceSnapshot> {
        if self.options.file.is_some() {
            return refuse("Specified option '-f' is not supported in this command");
        }

        // Members of the group `plinth` can reach only the read-only socket, which does not serve the configuration.
        let is_running = match control::ControlClient::connect(&self.t.root) {
            Err(CallError::NoDaemon { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
                self.cluster()?.is_some()
            }
            _ => self.live_text()?.is_some(),
        };
        if !is_running {
            return refuse(NOT_RUNNING);
        }

        ServiceSnapshot::fetch_for_command(&self.t.root).map_err(|error| match error.code {
            ha_cli::mon::EXIT_NOT_CONNECTED => format!("{NOT_RUNNING}: {}", error.message).into(),
            _ => error.message.into(),
        })
    }

    /// Like `live_snapshot`, but returns `None` if no cluster is running or the command works on a file.
    pub fn snapshot_if_live(&self) -> Result<Option<ServiceSnapshot>> {
        if self.options.file.is_some() || self.cluster()?.is_none() {
            Ok(None)
        } else {
            self.live_snapshot().map(Some)
        }
    }

    /// Like `live_snapshot`, with the cluster's name. For a file, reports the status as if nothing were running.
    pub fn snapshot_or_idle(&self) -> Result<(String, ServiceSnapshot)> {
        if self.options.file.is_none() {
            return Ok((self.cluster()?.ok_or_else(|| NOT_RUNNING.to_owned())?.name, self.live_snapshot()?));
        }

        let text = self.text()?;
        let conf = ha_conf::parse(&text).map_err(diagnostics_to_error)?;
        ha_conf::rm::read(&text).map_err(diagnostics_to_error)?;

        let offline = |node: ha_conf::ClusterNode| NodeStatus {
            id: node.id,
            name: node.name,
            state: NodeState::Offline,
        };

        let status = ManagerStatus {
            config_version: conf.version,
            nodes: conf.nodes.into_iter().map(offline).collect(),
            ..ManagerStatus::default()
        };

        let fencing_warning = ha_cli::mon::fencing_warning::of_configuration(&text);
        Ok((conf.name, ServiceSnapshot { fencing_warning, ..ServiceSnapshot::of(&text, status) }))
    }

    /// Prints the resource lines as `crm_mon` does: all of them, or those of the service that contains `id`.
    pub fn show_resources(&mut self, id: Option<&str>, inactive: bool) -> Result {
        let (_, mut snapshot) = self.snapshot_or_idle()?;
        let range = id
            .map(|id| {
                snapshot.rm.resources_by_name(id).ok_or_else(|| format!("resource '{id}' does not exist"))
            })
            .transpose()?;

        let only = range.as_ref().map(|range| snapshot.rm.resources[range.start].service);
        self.report.add_line(match ha_cli::mon::resources(&snapshot, inactive, range).trim_end() {
            "" if snapshot.rm.services.is_empty() => "NO resources configured",
            "" => "No active resources",
            lines => lines,
        });

        if let Some(service) = only.map(|only| &snapshot.rm.services[only]) {
            let is_in_service = |name: &String| {
                snapshot.rm.resources[service.resources.clone()].iter().any(|r| r.name == *name)
            };
            snapshot.status.services.retain(|status| status.name == service.name);
            snapshot.status.instances.retain(|instance| is_in_service(&instance.resource));
            snapshot.status.failures.retain(|failure| is_in_service(&failure.resource));
        }

        self.report.add_result("status", ha_cli::mon::json(&snapshot));
        Ok(())
    }

    /// Prints where a resource runs, in the format of `crm_resource --locate`.
    pub fn locate(&mut self, id: &str) -> Result {
        let (ServiceSnapshot { rm, status, .. }, _) = self.snapshot_for_resource(Some(id), None)?;
        let active_locations = active_locations(&rm, &status, id);
        for (node, role) in &active_locations {
            let role = if *role == Role::Promoted { " Promoted" } else { "" };
            self.report.add_line(format!("resource {id} is running on: {node}{role}"));
        }

        if active_locations.is_empty() {
            self.report.add_line(format!("resource {id} is NOT running"));
        }

        self.report.add_result(
            "nodes",
            active_locations.iter().map(|(node, role)| json!({ "node": node, "role": role })).collect(),
        );
        Ok(())
    }

    /// Waits until the cluster has finished all actions that follow from `config_version`.
    pub fn wait_until_settled(&mut self, config_version: u64, limit: Duration) -> Result<ManagerStatus> {
        self.flush();
        let begin = Instant::now();

        loop {
            let left = limit.saturating_sub(begin.elapsed());
            let wait =
                WaitRequest { config_version, limit_ms: u64::try_from(left.as_millis()).unwrap_or(u64::MAX) };
            let status: ManagerStatus =
                tool::request::<WaitUntilSettled>(&self.t.root, &wait, left + SHORT_REQUEST_TIMEOUT)?;
            if status.settled && status.config_version >= config_version {
                return Ok(status);
            }

            if begin.elapsed() + POLL_INTERVAL >= limit {
                let busy = status.instances.iter().filter_map(|instance| {
                    Some(format!(
                        "{} of {} on {} is in progress",
                        instance.in_flight?.as_str(),
                        instance.resource,
                        instance.node
                    ))
                });

                let all =
                    std::iter::once("waiting timeout".to_owned()).chain(busy).chain(status.notices.clone());
                return Err(Error::refused(all.collect()));
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Implements `--wait` after `text` has been submitted to the cluster.
    pub fn await_expected(&mut self, text: &str, expected: &[(String, ExpectedState)]) -> Result {
        let Some(limit) = self.options.wait.filter(|_| !self.options.dry_run) else { return Ok(()) };
        let version = ha_conf::parse(text).map_err(diagnostics_to_error)?.version;
        let rm = ha_conf::rm::read(text).map_err(diagnostics_to_error)?.rm;
        self.report.add_message("Waiting for the cluster to apply configuration changes...");

        let status = self.wait_until_settled(version, limit)?;
        self.check_expected(&rm, &status, expected)
    }

    /// Reports where resources run, and fails if that is not what was expected.
    pub fn check_expected(
        &mut self,
        rm: &Rm,
        status: &ManagerStatus,
        expected: &[(String, ExpectedState)],
    ) -> Result {
        let mut errors = Vec::new();
        for (id, expected) in expected {
            let active_locations = active_locations(rm, status, id);
            let is_on = |node: &str| {
                active_locations.iter().any(|(active_node, _)| base::text::same_name(active_node, node))
            };

            let is_expected = match expected {
                ExpectedState::Running => !active_locations.is_empty(),
                ExpectedState::Stopped => instances(rm, status, id).is_empty(),
                ExpectedState::On(node) => is_on(node),
                ExpectedState::NotOn(node) => !is_on(node),
                ExpectedState::Promoted(node) => active_locations.contains(&(node, Role::Promoted)),
                ExpectedState::Anything => true,
            };

            if is_expected {
                self.report.add_message(location_text(rm, status, id));
            } else {
                errors.push(location_text(rm, status, id) + &self.reasons(rm, status, id));
            }
        }

        self.report.add_result("status", json!(status));
        refuse_all(errors)
    }

    /// Lists a resource's failures and the reasons for the cluster's decisions, one per line.
    fn reasons(&self, rm: &Rm, status: &ManagerStatus, id: &str) -> String {
        let resources = &rm.resources[rm.resources_by_name(id).unwrap_or_default()];
        let mut lines = Vec::new();

        for failure in
            status.failures.iter().filter(|failure| resources.iter().any(|r| r.name == failure.resource))
        {
            let reason = if failure.reason.is_empty() { failure.code.description() } else { &failure.reason };
            let operation = failure.operation.as_str();
            let resource = &failure.resource;
            let node = &failure.node;

            lines.push(format!(
                "{operation} of {resource} failed on {node}: {}",
                base::text::escape_unprintable(reason)
            ));
        }

        lines.extend(status.notices.iter().cloned());
        match tool::request::<Explain>(
            &self.t.root,
            &ExplainRequest { service: id.into(), without: Vec::new() },
            SHORT_REQUEST_TIMEOUT,
        ) {
            Ok(explained) => lines.extend(explained.explanation.to_string().lines().map(Into::into)),
            Err(e) => lines.push(format!("unable to get an explanation from the cluster: {e}")),
        }

        lines.iter().filter(|line| !line.is_empty()).map(|line| format!("\n  {line}")).collect()
    }

    /// Sends a request, and returns the status once the cluster has finished all resulting actions. Returns `None` for a dry run.
    fn send_admin_request(&mut self, request: AdminRequest) -> Result<Option<ManagerStatus>> {
        if self.options.dry_run {
            return self.show_steps(&PreviewRequest { text: None, request: Some(request) }).map(|()| None);
        }

        self.flush();
        match tool::request::<Administer>(
            &self.t.root,
            &request,
            self.options.wait.unwrap_or(DEFAULT_WAIT_TIMEOUT),
        ) {
            Ok(status) => Ok(Some(status)),
            Err(CallError::TimedOut { .. }) => {
                refuse("waiting timeout; the cluster is still processing the request")
            }
            Err(CallError::Refused(failure)) if failure.kind == failure_kind(AdminRefusal::NotRunning) => {
                refuse(format!("the resource is not currently running: {}", failure.message))
            }
            Err(e) => Err(e.into()),
        }
    }

    /// Returns the cluster's state and the node's name as configured. Fails if the resource or the node does not exist.
    fn snapshot_for_resource(
        &self,
        id: Option<&str>,
        node: Option<&str>,
    ) -> Result<(ServiceSnapshot, Option<String>)> {
        let snapshot = self.live_snapshot()?;
        if let Some(id) = id.filter(|id| snapshot.rm.resources_by_name(id).is_none()) {
            return refuse(format!("resource '{id}' does not exist"));
        }

        let host = |name| snapshot.rm.host(name).ok_or_else(|| format!("node '{name}' does not exist"));
        let node = node.map(host).transpose()?.map(|host| snapshot.rm.hosts[host].name.clone());
        Ok((snapshot, node))
    }

    /// Moves a resource, or the promoted role of a clone, without leaving a constraint.
    pub fn relocate(&mut self, id: &str, node: Option<&str>, promoted: bool) -> Result {
        let (ServiceSnapshot { rm, status: before, .. }, node) =
            self.snapshot_for_resource(Some(id), node)?;
        let clone = rm.resources_by_name(id).and_then(|range| rm.service_of(range.start).clone);
        let promotes = clone.is_some_and(|clone| clone.promoted_max.is_some());
        if promoted != promotes {
            return refuse(
                "--promoted is required for a promotable clone, and is not allowed for other resources",
            );
        }

        let Some(status) =
            self.send_admin_request(AdminRequest::Move { service: id.into(), node: node.clone() })?
        else {
            return Ok(());
        };

        let stayed =
            node.is_none() && active_locations(&rm, &before, id) == active_locations(&rm, &status, id);
        let expected = match node {
            Some(node) if promotes => ExpectedState::Promoted(node),
            Some(node) => ExpectedState::On(node),
            None => ExpectedState::Running,
        };

        let reason = "the resource did not move, or moved back because of its scores; use move-with-constraint to override them";
        self.check_expected(&rm, &status, &[(id.into(), expected)]).map_err(|error| error.and(reason))?;

        if stayed { refuse(reason) } else { Ok(()) }
    }

    pub fn restart(&mut self, id: &str) -> Result {
        let (ServiceSnapshot { rm, .. }, _) = self.snapshot_for_resource(Some(id), None)?;
        let Some(status) = self.send_admin_request(AdminRequest::Restart { resource: id.into() })? else {
            return Ok(());
        };

        self.check_expected(&rm, &status, &[(id.into(), ExpectedState::Running)])?;
        self.report.add_message(format!("{id} successfully restarted"));
        Ok(())
    }

    fn is_fence_device(&self, id: &str) -> Result<bool> {
        let Some(text) = self.live_text()? else { return Ok(false) };
        let conf = Draft::open(&text).map_err(|problem| problem.to_string())?;

        Ok(conf.device(id).is_some() && conf.resource(id).is_none() && !conf.has_rgmanager_service(id))
    }

    /// Clears failures, and reports the outcome.
    pub fn cleanup(&mut self, id: Option<&str>, node: Option<&str>) -> Result {
        if let Some(id) = id
            && self.is_fence_device(id)?
        {
            self.snapshot_for_resource(None, node)?;
            self.report.add_line(format!(
                "Nothing to clean up: a failure never disables the fence device {id}. `plinth fence --drill` tests it."
            ));
            return Ok(());
        }

        let (ServiceSnapshot { rm, status: before, .. }, node) = self.snapshot_for_resource(id, node)?;
        let request = AdminRequest::Cleanup { resource: id.map(Into::into), node: node.clone() };
        let Some(status) = self.send_admin_request(request)? else { return Ok(()) };
        self.report.add_line(format!(
            "Cleaned up {} on {}",
            id.unwrap_or("all resources"),
            node.as_deref().unwrap_or("all nodes")
        ));

        let has_failed = |name: &str| {
            let resources = &rm.resources[rm.resources_by_name(name).unwrap_or_default()];
            before.failures.iter().any(|failure| resources.iter().any(|r| r.name == failure.resource))
        };

        let failed = rm.services.iter().map(|service| service.name.as_str()).filter(|name| has_failed(name));
        for id in id.map_or_else(|| failed.collect(), |id| vec![id]) {
            let stuck = instances(&rm, &status, id).iter().any(|i| i.failed == Some(Operation::Stop));
            let reason = if stuck || active_locations(&rm, &status, id).is_empty() {
                self.reasons(&rm, &status, id)
            } else {
                String::new()
            };

            let summary = location_text(&rm, &status, id) + &reason;
            self.report.add_line(&summary);
            self.report.json.entry("resources").or_insert(json!({}))[id] = json!(summary);
        }

        self.report.add_result("status", json!(status));
        Ok(())
    }
}
