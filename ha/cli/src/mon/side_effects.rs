//! Predicts which other resources are affected if some are disabled.

use std::collections::BTreeSet;

use ha_conf::rm::{Operation, Rm, Role};
use ha_services::manager::api::{NodeState, ServiceState};
use ha_services::planner::{Action, Instance, NodePresence, PlannerState, RunningInstance, plan};

use super::ServiceSnapshot;

/// What a plan does to the resources that are running.
struct PlanEffects {
    /// The resources that have an instance stopped, demoted or migrated.
    disturbed: BTreeSet<String>,
    after: PlannerState,
}

impl PlanEffects {
    fn of(rm: &Rm, mut state: PlannerState) -> PlanEffects {
        let plan = plan(rm, &state);
        let actions = plan.steps.iter().map(|step| &step.action);
        let downward = actions
            .filter(|action| !matches!(action, Action::Agent(Operation::Start | Operation::Promote, _)));
        let disturbed =
            downward.filter_map(Action::instance).map(|instance| instance.resource.clone()).collect();

        state.apply_plan(&plan);
        PlanEffects { disturbed, after: state }
    }

    fn count(&self, resource: &str, role: Role) -> usize {
        self.after.running.iter().filter(|(one, run)| one.resource == resource && run.role >= role).count()
    }
}

impl ServiceSnapshot {
    /// Returns the other resources that would be stopped or demoted if `ids` were disabled. With `includes_moves`, also returns those
    /// that would only move or restart.
    pub fn affected_by_disabling(&self, ids: &[String], includes_moves: bool) -> Vec<String> {
        let disabled: BTreeSet<usize> =
            ids.iter().filter_map(|id| self.rm.resources_by_name(id)).flatten().collect();
        let mut rm = self.rm.clone();
        rm.locations.retain(|location| location.expires_unix.is_none_or(|end| end > self.now_unix));

        let unchanged = PlanEffects::of(&rm, self.planner_state());
        for &resource in disabled.iter() {
            rm.resources[resource].meta.stopped = true;
        }

        let changed = PlanEffects::of(&rm, self.planner_state());
        let is_affected = |name: &String| {
            let loses = |role| changed.count(name, role) < unchanged.count(name, role);
            let moves = includes_moves && !unchanged.disturbed.contains(name);
            changed.disturbed.contains(name) && (moves || loses(Role::Started) || loses(Role::Promoted))
        };

        let others = rm.resources.iter().enumerate().filter(|(index, _)| !disabled.contains(index));
        others.map(|(_, resource)| resource.name.clone()).filter(is_affected).collect()
    }

    /// Reconstructs the planner's state from the status. Failures are not included.
    fn planner_state(&self) -> PlannerState {
        let status = &self.status;
        let id = |name: &String| self.node(name).map(|node| node.id);
        let online = status.nodes.iter().filter(|node| node.state == NodeState::Online);

        let running = status.instances.iter().filter_map(|one| {
            let run = RunningInstance { role: one.role?, failed: None, serial: 0, flaw: None };
            Some((Instance { resource: one.resource.clone(), number: one.number, node: id(&one.node)? }, run))
        });

        PlannerState {
            quorate: true,
            skip_rebalancing: true,
            nodes: online.map(|node| (node.id, NodePresence::Online)).collect(),
            running: running.collect(),
            enabled: status
                .services
                .iter()
                .map(|one| (one.name.clone(), one.state != ServiceState::Disabled))
                .collect(),
            frozen: status.services.iter().filter(|one| one.frozen).map(|one| one.name.clone()).collect(),
            attributes: status
                .attributes
                .iter()
                .filter_map(|(node, all)| Some((id(node)?, all.clone())))
                .collect(),
            ..PlannerState::default()
        }
    }
}
