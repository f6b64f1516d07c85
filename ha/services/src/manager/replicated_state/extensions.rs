//! Applies [`Extension`] messages to the replicated state.

use base::NodeId;
use ha_conf::rm::{INSTANCES_MAX, Operation, RESOURCES_MAX};

use super::ReplicatedState;
use crate::manager::attributes::PublishedAttributes;
use crate::manager::extension::Extension;
use crate::planner::Instance;

impl ReplicatedState {
    /// Whether all members have published their attributes, so that each takes part in notifications and migrations.
    pub fn have_all_published(&self) -> bool {
        self.members.iter().all(|member| self.extended.has_published(member.node))
    }

    /// Applies an extension from a member. Returns whether it took effect, which for attributes means that plans may change.
    pub fn apply_extension(&mut self, from: NodeId, extension: &Extension) -> bool {
        let is_from_coordinator = self.coordinator() == Some(from);
        let extended = &mut self.extended;

        match extension {
            Extension::Attributes(table) if !table.is_within_limits() => false,
            Extension::Attributes(table) => match extended.attributes.get_mut(&from) {
                Some(published) => published.update(table),
                None => extended.attributes.insert(from, PublishedAttributes::new(table)).is_none(),
            },
            Extension::ApplyAttribute(name) => {
                for published in extended.attributes.values_mut() {
                    published.apply(name);
                }
                true
            }
            Extension::Notify(notification) => {
                let is_accepted =
                    is_from_coordinator && extended.notifying.len() < RESOURCES_MAX * INSTANCES_MAX;
                let targets = notification
                    .targets()
                    .filter(|one| is_accepted && extended.attributes.contains_key(&one.node));

                extended.notifying.extend(targets);
                is_accepted
            }
            Extension::Notified(key) => extended.notifying.remove(&key.on(from)),
            Extension::Migrate { generation, source, target, .. } => {
                let arrival = Instance { node: *target, ..source.clone() };
                is_from_coordinator
                    && *generation == self.generation
                    && source.node != *target
                    && self.apply_orders(&[(Operation::Stop, source.clone()), (Operation::Start, arrival)])
            }
            Extension::ChangeAttribute { .. }
            | Extension::AttributeChanged { .. }
            | Extension::Migration(..) => true,
        }
    }
}
