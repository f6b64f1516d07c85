//! A clone notification, and the variables that it gives an agent. [`crate::manager::notifier`] decides when one is sent.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_conf::rm::{Operation, Role};
use serde::{Deserialize, Serialize};

use crate::manager::catalog::Catalog;
use crate::planner::Instance;

/// An instance of the notified resource: its node and its number.
pub(crate) type CloneInstance = (NodeId, usize);
pub(crate) type CloneSteps = BTreeSet<(Operation, CloneInstance)>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Notification {
    pub resource: String,
    pub operation: Operation,
    pub is_post: bool,
    /// The instances that ran when the transition began.
    pub active: BTreeMap<CloneInstance, Role>,
    /// All steps of the transition.
    pub steps: CloneSteps,
    /// The instances to notify.
    pub targets: Vec<CloneInstance>,
}

impl Notification {
    pub fn targets(&self) -> impl Iterator<Item = Instance> {
        self.targets.iter().map(|&(node, number)| Instance { resource: self.resource.clone(), number, node })
    }

    /// Returns the values of `OCF_RESKEY_CRM_meta_notify_*`. As in Pacemaker, an empty list is a space.
    pub fn variables(&self, catalog: &Catalog) -> Vec<(String, String)> {
        let rm = &catalog.rm;
        let clone = catalog.resource(&self.resource).and_then(|resource| rm.service_of(resource).clone);

        // Anonymous instances have no numbers, so use the positions of their nodes.
        let number_of = |&(node, number): &CloneInstance| match clone {
            Some(clone) if !clone.unique => {
                rm.hosts.iter().position(|host| host.id == node).unwrap_or_default()
            }
            _ => number,
        };

        let join = |words: Vec<String>| if words.is_empty() { " ".to_owned() } else { words.join(" ") };
        let names = |numbers: Vec<usize>| {
            join(numbers.iter().map(|number| format!("{}:{number}", self.resource)).collect())
        };
        let with_role =
            |role| self.active.iter().filter(|(_, of)| **of == role).map(|(one, _)| one).collect();

        let mut lists: Vec<(&str, Vec<&CloneInstance>)> = vec![("active", self.active.keys().collect())];
        let is_promotable = clone.is_some_and(|clone| clone.promoted_max.is_some());

        for (name, role) in [
            ("promoted", Role::Promoted),
            ("master", Role::Promoted),
            ("unpromoted", Role::Started),
            ("slave", Role::Started),
        ] {
            lists.push((name, if is_promotable { with_role(role) } else { Vec::new() }));
        }

        for operation in [Operation::Start, Operation::Stop, Operation::Promote, Operation::Demote] {
            let steps = self.steps.iter().filter(|(of, _)| *of == operation);
            lists.push((operation.as_str(), steps.map(|(_, one)| one).collect()));
        }

        let taken: Vec<usize> = self.active.keys().map(number_of).collect();
        let inactive = (0..).filter(|number| !taken.contains(number));
        let inactive = inactive.take(clone.map_or(0, |clone| clone.max).saturating_sub(taken.len()));
        let kind = if self.is_post { "post" } else { "pre" };
        let hosts = join(rm.hosts.iter().map(|host| host.name.clone()).collect());
        let mut all = vec![
            ("notify_type".to_owned(), kind.to_owned()),
            ("notify_operation".to_owned(), self.operation.as_str().to_owned()),
            ("notify_inactive_resource".to_owned(), names(inactive.collect())),
            ("notify_available_uname".to_owned(), hosts.clone()),
            ("notify_all_uname".to_owned(), hosts),
        ];

        for (name, instances) in lists {
            let nodes = instances.iter().map(|(node, _)| catalog.node_name(*node)).collect();
            all.push((format!("notify_{name}_uname"), join(nodes)));
            all.push((
                format!("notify_{name}_resource"),
                names(instances.into_iter().map(number_of).collect()),
            ));
        }

        all
    }
}
