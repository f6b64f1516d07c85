//! Log messages about whole services.

use std::collections::BTreeSet;

use base::{NodeId, shell_command};
use ha_conf::rm::{Operation, Service};

use super::{JoinState, Manager, ShutdownState};
use crate::manager::event::{Level, ManagerEvent};
use crate::manager::instance_key::InstanceKey;
use crate::manager::replicated_state::StopCause;
use crate::planner::StopReason;

#[derive(Default)]
pub(super) struct ServiceLog {
    /// The services that have been logged as stopping.
    stopping: BTreeSet<String>,
    pub is_stopping_locally: bool,
}

impl Manager {
    pub(super) fn log_line(&mut self, level: Level, line: String) {
        self.outbox.log_event(ManagerEvent::Message(level, line));
    }

    pub(super) fn config_error(&self) -> Option<String> {
        let config_error = self.catalog.config_error.as_ref()?;
        Some(format!(
            "no services are started, stopped or monitored because cluster.conf has an error (see `rg_test test`): {config_error}"
        ))
    }

    pub(super) fn log_config_error(&mut self) {
        if let Some(line) = self.config_error() {
            self.log_line(Level::Error, line);
        }
    }

    /// Returns the rgmanager service that `key` belongs to, and whether `key` is its root.
    fn rgmanager_service(&self, key: &InstanceKey) -> Option<(&Service, bool)> {
        let resource = self.catalog.resource(&key.resource)?;
        let service = self.catalog.rm.service_of(resource);
        service.tree.map(|_| (service, resource == service.resources.start))
    }

    pub(super) fn log_started_operations(&mut self) {
        for (key, operation) in std::mem::take(&mut self.worker.started_orders) {
            let Some((service, is_root)) = self.rgmanager_service(&key) else { continue };
            let name = service.name.clone();
            let line = match (operation, &self.join_state) {
                (Operation::Start, JoinState::Joined(replicated)) if is_root => {
                    let resources = &self.catalog.rm.resources[service.resources.clone()];
                    match replicated
                        .last_transitions
                        .get(&key.resource)
                        .and_then(|transition| transition.before)
                    {
                        Some((node, StopCause::Fenced)) => {
                            format!(
                                "Taking over service {name} from down member {}",
                                self.catalog.node_name(node)
                            )
                        }
                        _ if replicated.is_recovering(resources) => {
                            format!("Recovering failed service {name}")
                        }
                        _ => format!("Starting stopped service {name}"),
                    }
                }
                (Operation::Stop, _) if self.service_log.stopping.insert(name.clone()) => {
                    format!("Stopping service {name}")
                }
                _ => continue,
            };

            self.log_line(Level::Info, line);
        }
    }

    pub(super) fn log_finished_operation(&mut self, key: &InstanceKey, operation: Operation) {
        let Some((service, is_root)) = self.rgmanager_service(key) else { return };
        let name = service.name.clone();
        let all = &self.catalog.rm.resources[service.resources.clone()];
        let is_up = || {
            all.iter().all(|one| self.worker.is_up(&InstanceKey { resource: one.name.clone(), number: 0 }))
        };

        let line = match operation {
            Operation::Start if is_up() => format!("Service {name} started"),
            Operation::Stop if is_root => format!("Service {name} is stopped"),
            _ => return,
        };

        self.service_log.stopping.remove(&name);
        self.log_line(Level::Info, line);
    }

    pub(super) fn log_if_multiple_active(&mut self, key: &InstanceKey) {
        let JoinState::Joined(replicated) = &self.join_state else { return };
        let has = |node: &NodeId| {
            replicated
                .state
                .running
                .get(&key.on(*node))
                .is_some_and(|run| run.flaw != Some(StopReason::LeftOver))
                && replicated.in_flight.get(&key.on(*node)) != Some(&Operation::Stop)
        };

        let nodes = replicated.members.iter().map(|member| member.node).filter(has);
        let nodes: Vec<String> = nodes.map(|node| self.catalog.node_name(node)).collect();
        if nodes.len() > 1 && self.catalog.is_single(&key.resource) {
            let resource = &key.resource;
            let count = nodes.len();
            let nodes = nodes.join(", ");
            let hint = "check whether something outside the cluster starts it, for example at boot";

            self.log_line(Level::Error, format!("{resource} is active on {count} nodes ({nodes}): {hint}"));
        }
    }

    pub(super) fn log_services_left_running(&mut self) {
        let services: BTreeSet<&str> =
            self.worker.entries().map(|(_, entry)| entry.spec.service.as_str()).collect();
        let services = services.into_iter().collect::<Vec<_>>().join(", ");
        let node = self.catalog.node_name(self.me);

        if self.shutdown_state == ShutdownState::Detaching {
            return self.log_line(
                Level::Info,
                format!("detaching this node; these services keep running: {services}"),
            );
        }

        let line = format!(
            "these services keep running because some of their resources are unmanaged, frozen or cannot be stopped: {services}. \
             Either restart the daemon and make them managed again, or stop them manually and run `{}` on \
             another node",
            shell_command!("plinth service release {}", node)
        );

        self.log_line(Level::Warning, line);
    }
}
