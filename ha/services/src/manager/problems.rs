//! Finds the services that need an operator, for `plinth status`.

use std::collections::{BTreeMap, BTreeSet};

use base::{NodeId, shell_command};
use ha_conf::rm::{LINKS_DOWN_ATTRIBUTE_PREFIX, OnFail, Operation, Role, Service};

use crate::manager::api::{ServiceState, ServiceStatus};
use crate::manager::status::StatusBuilder;
use crate::planner::{Ban, PlannerState};

impl StatusBuilder<'_> {
    /// Computes [`crate::manager::api::ManagerStatus::problems`], each with the devices of its service. `services` is in configuration
    /// order.
    pub fn problems(&self, services: &[ServiceStatus]) -> Vec<(String, Vec<String>)> {
        let rm = &self.catalog.rm;
        let state = PlannerState {
            now_ms: self.at.cluster_time_ms,
            failures: self.replicated.state.failures.clone(),
            ..PlannerState::default()
        };

        let mut bans: BTreeMap<usize, Vec<Ban>> = BTreeMap::new();
        for ban in crate::planner::bans(rm, &state) {
            bans.entry(rm.resources[ban.resource].service).or_default().push(ban);
        }

        let mut all = Vec::new();
        for (index, (service, status)) in rm.services.iter().zip(services).enumerate() {
            let mut lines: BTreeSet<String> = self.describe_failed_instances(service).collect();
            if self.should_run(service) {
                lines.extend(
                    bans.get(&index).into_iter().flatten().filter_map(|ban| self.describe_ban(service, *ban)),
                );

                if lines.is_empty() && self.snapshot.is_settled(Some(self.catalog.constraint_group(index))) {
                    lines.extend(self.describe_unplaced(service, status));
                }

                lines.extend(self.describe_lost_links(service));
            }

            all.extend(lines.into_iter().map(|line| (line, self.devices_of(service))));
        }

        all
    }

    /// The paths of the devices and logical volumes that the service's resources are configured with.
    fn devices_of(&self, service: &Service) -> Vec<String> {
        let mut devices = Vec::new();
        for resource in &self.catalog.rm.resources[service.resources.clone()] {
            let parameter = |names: [&str; 2]| {
                let matching = resource.parameters.iter().filter(|(name, _)| names.contains(&name.as_str()));
                matching.map(|(_, value)| value.trim()).rfind(|value| !value.is_empty())
            };

            // Skip the names of remote disks, because their options may contain a secret.
            let path = parameter(["device", "path"]).filter(|path| path.starts_with('/'));
            devices.extend(path.map(str::to_owned));

            let volume = parameter(["vgname", "vg_name"]).zip(parameter(["lvname", "lv_name"]));
            devices.extend(volume.map(|(group, volume)| format!("/dev/{group}/{volume}")));
        }

        devices
    }

    /// Describes the nodes on which a link of a storage service is down.
    fn describe_lost_links(&self, service: &Service) -> impl Iterator<Item = String> {
        let name = &service.name;
        let attribute = format!("{LINKS_DOWN_ATTRIBUTE_PREFIX}{name}");

        self.replicated.extended.attributes.iter().filter_map(move |(node, published)| {
            let links = published.current.value(&attribute)?;
            let node = self.catalog.node_name(*node);

            Some(format!("service {name} has no link on {links} of {node}; check the cable, the switch, and `ip link` on that node"))
        })
    }

    /// Whether the administrator wants the service to run.
    fn should_run(&self, service: &Service) -> bool {
        let enabled = self.replicated.settings.enabled.get(&service.name).copied();
        enabled.unwrap_or(service.tree.is_none_or(|tree| tree.autostart))
            && !self.catalog.rm.resources[service.resources.start].meta.stopped
            && !self.replicated.state.stopped.contains(&service.name)
            && service.clone.is_none_or(|clone| clone.max > 0)
    }

    /// Describes the latest failure of a service's resources, on one node or on any.
    fn last_failure<'a>(
        &self,
        resources: impl Iterator<Item = &'a String>,
        node: Option<NodeId>,
    ) -> Option<String> {
        let (first, last) = node.map_or((NodeId(0), NodeId(u32::MAX)), |node| (node, node));
        let failures = resources.flat_map(|name| {
            self.replicated.last_failures.range((name.clone(), first)..=(name.clone(), last))
        });
        let ((resource, node), (agent_failure, _)) = failures.max_by_key(|(_, (_, at_ms))| *at_ms)?;
        let reason = if agent_failure.reason.is_empty() {
            agent_failure.code.description()
        } else {
            &agent_failure.reason
        };

        let operation = agent_failure.operation.as_str();
        let node = self.catalog.node_name(*node);
        Some(format!("{operation} of {resource} failed on {node} ({reason})"))
    }

    /// Describes the instances that have failed and have not recovered yet.
    fn describe_failed_instances(&self, service: &Service) -> impl Iterator<Item = String> {
        let resources = self.catalog.rm.resources[service.resources.clone()].iter();
        let instances =
            resources.flat_map(|one| self.replicated.instances_of(&one.name).map(move |found| (one, found)));
        instances.filter_map(|(resource, (instance, run))| {
            let (operation, role) = run.failed?;
            let name = &service.name;
            let on_fail = resource.on_fail(operation, role);
            let advice = match on_fail {
                OnFail::Ignore => return None,
                _ if operation == Operation::Stop || on_fail == OnFail::Block => {
                    format!("fix the cause, then run `{}`", shell_command!("pcs resource cleanup {}", name))
                }
                _ => format!(
                    "`{}` shows how it will be recovered",
                    shell_command!("plinth service explain {}", name)
                ),
            };

            let failure = self.last_failure([&resource.name].into_iter(), Some(instance.node))?;
            Some(format!("service {name} has failed: {failure}; {advice}"))
        })
    }

    /// Describes a ban. Returns `None` if it concerns an absent node, because that node's next join lifts the ban.
    fn describe_ban(&self, service: &Service, ban: Ban) -> Option<String> {
        let rm = &self.catalog.rm;
        let name = &service.name;
        let host = ban.host.map(|host| &rm.hosts[host]);
        if host.is_some_and(|host| self.replicated.member(host.id).is_none()) {
            return None;
        }

        // A tree's ban is recorded on its root, whichever of its resources failed.
        let suspects =
            if service.tree.is_some() { service.resources.clone() } else { ban.resource..ban.resource + 1 };
        let failure =
            self.last_failure(rm.resources[suspects].iter().map(|one| &one.name), host.map(|host| host.id));

        Some(format!(
            "service {name} cannot run on {}: {}; fix the cause, then run `{}`",
            host.map_or("any node", |host| &host.name),
            failure.as_deref().unwrap_or("it has failed"),
            shell_command!("pcs resource cleanup {}", name)
        ))
    }

    /// Describes a service that has no pending actions, but still lacks a resource or its promoted role.
    fn describe_unplaced(&self, service: &Service, status: &ServiceStatus) -> Option<String> {
        let rm = &self.catalog.rm;
        let name = &service.name;
        let resources = &rm.resources[service.resources.clone()];

        // These states have their own notices, or are the administrator's choice.
        let is_suspended = rm.policy.maintenance
            || status.frozen
            || resources.iter().any(|resource| resource.meta.unmanaged)
            || self.replicated.members.iter().all(|member| member.is_halted);
        if is_suspended || !matches!(status.state, ServiceState::Started | ServiceState::Stopped) {
            return None;
        }

        let mut wanted = resources.iter().take_while(|resource| !resource.meta.stopped);
        let wants_promotion = service.clone.and_then(|clone| clone.promoted_max).is_some_and(|max| max > 0)
            && !resources[0].meta.unpromoted;
        let is_promoted =
            || self.replicated.instances_of(&resources[0].name).any(|(_, run)| run.role == Role::Promoted);

        let problem =
            match wanted.find(|resource| self.replicated.instances_of(&resource.name).next().is_none()) {
                Some(_) if status.owners.is_empty() => "is not running on any node".to_owned(),
                Some(missing) => format!("is running without {}", missing.name),
                None if wants_promotion && !is_promoted() => "is not promoted on any node".to_owned(),
                None => return None,
            };

        Some(format!(
            "service {name} {problem}: `{}` shows why",
            shell_command!("plinth service explain {}", name)
        ))
    }
}
