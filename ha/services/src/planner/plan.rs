//! A plan, which is a graph of actions.

use base::NodeId;
use ha_conf::rm::{Operation, Rm};

use crate::planner::Instance;

/// The actions that lead from a state to the one that the configuration calls for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The steps, whose dependencies contain no cycle.
    pub steps: Vec<Step>,
    /// The time at which the next failure expires. A new plan is due then, even if nothing else has happened.
    pub recheck_ms: Option<u64>,
}

/// An action in a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The action to perform.
    pub action: Action,
    /// The steps that must succeed before this one starts.
    pub after: Vec<usize>,
}

/// An action that a plan can contain.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// The node checks which resources run on it.
    Probe(NodeId),
    /// The node is fenced.
    Fence(NodeId),
    /// A resource's agent is run.
    Agent(Operation, Instance),
    /// The instance migrates live to this node, and is then stopped on its old node.
    Migrate(Instance, NodeId),
    /// A no-op through which many steps wait for many others.
    Barrier,
}

impl Action {
    /// Returns the existing or new instance that the action changes.
    pub fn instance(&self) -> Option<&Instance> {
        match self {
            Action::Agent(_, instance) | Action::Migrate(instance, _) => Some(instance),
            Action::Probe(_) | Action::Fence(_) | Action::Barrier => None,
        }
    }

    /// Describes the action, for example `start web on n1`.
    pub fn text(&self, rm: &Rm) -> String {
        let name = |node: &NodeId| {
            rm.hosts
                .iter()
                .find(|host| host.id == *node)
                .map_or_else(|| format!("node {node}"), |host| host.name.clone())
        };
        match self {
            Action::Probe(node) => format!("probe {}", name(node)),
            Action::Fence(node) => format!("fence {}", name(node)),
            Action::Agent(operation, Instance { resource, number, node }) => {
                let clone = rm.names.get(resource).and_then(|all| rm.service_of(all.start).clone);
                let number = if clone.is_some_and(|clone| clone.unique) {
                    format!(":{number}")
                } else {
                    String::new()
                };

                format!("{} {resource}{number} on {}", operation.as_str(), name(node))
            }
            Action::Migrate(source, target) => {
                format!("migrate {} from {} to {}", source.resource, name(&source.node), name(target))
            }
            Action::Barrier => "wait".to_owned(),
        }
    }
}

impl Plan {
    /// Groups the steps into successive waves that would run concurrently if all steps took equally long. Barriers are omitted.
    pub fn waves(&self) -> Vec<Vec<usize>> {
        let mut waits: Vec<usize> = self.steps.iter().map(|step| step.after.len()).collect();
        let mut next = vec![Vec::new(); self.steps.len()];

        for (index, step) in self.steps.iter().enumerate() {
            for &before in step.after.iter() {
                next[before].push(index);
            }
        }

        let mut ready: Vec<usize> = (0..waits.len()).filter(|&step| waits[step] == 0).collect();
        let mut wave_of = vec![0; waits.len()];
        let mut waves = Vec::<Vec<usize>>::new();

        while let Some(step) = ready.pop() {
            let takes_time = self.steps[step].action != Action::Barrier;
            if takes_time {
                waves.resize(waves.len().max(wave_of[step] + 1), Vec::new());
                waves[wave_of[step]].push(step);
            }

            for &later in &next[step] {
                wave_of[later] = wave_of[later].max(wave_of[step] + usize::from(takes_time));
                waits[later] -= 1;

                if waits[later] == 0 {
                    ready.push(later);
                }
            }
        }

        for wave in waves.iter_mut() {
            wave.sort_unstable();
        }
        waves
    }
}
