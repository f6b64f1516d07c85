//! The messages and the replicated state for node attributes, notifications and migrations.
//!
//! [`crate::wire`] wraps these messages in another one, and [`ExtendedState`] follows the transferred state, because release 0.4
//! expects both. Only [`Extension::Migrate`] changes the rest of the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use ha_conf::rm::{INSTANCES_MAX, Operation, RESOURCES_MAX};
use ha_services::Instance;
use serde::{Deserialize, Serialize};

use crate::api::AttributeChange;
use crate::attributes::{AttributeError, AttributeTable, PublishedAttributes};
use crate::notifications::Notification;
use crate::replicated_state::ReplicatedState;
use crate::wire::InstanceKey;

/// The byte that precedes an encoded [`Extension`] or [`ExtendedState`].
pub(crate) const EXTENSION_VERSION: u8 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Extension {
    /// All transient attributes of the sender.
    Attributes(AttributeTable),
    /// The dampening delay of this attribute has expired, so its current values take effect on all nodes together.
    ApplyAttribute(String),
    /// Asks `node` to change one of its attributes.
    ChangeAttribute {
        ticket: u64,
        node: NodeId,
        name: String,
        change: AttributeChange,
    },
    /// The reply to `ChangeAttribute`.
    AttributeChanged {
        ticket: u64,
        requester: NodeId,
        result: Result<(), AttributeError>,
    },
    Notify(Notification),
    /// The sender's instance has processed its notification, or never will.
    Notified(InstanceKey),
    /// Orders a stop of `source` and a start on `target`, which the two nodes carry out as a live migration.
    Migrate {
        generation: u64,
        version: u64,
        source: Instance,
        target: NodeId,
    },
    Migration(InstanceKey, MigrationSignal),
}

/// What the two nodes of a migration tell each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MigrationSignal {
    /// The target has recorded that the resource may be running on it.
    Ready,
    /// `migrate_to` has succeeded.
    Sent,
    /// The sender has not called its agent, and never will for this migration.
    Cancelled,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExtendedState {
    /// The attributes that each member has published.
    pub attributes: BTreeMap<NodeId, PublishedAttributes>,
    /// The instances that have not finished processing a notification.
    pub notifying: BTreeSet<Instance>,
}

impl ExtendedState {
    /// Drops everything about a node that has left or rejoined.
    pub fn forget(&mut self, node: NodeId) {
        self.attributes.remove(&node);
        self.notifying.retain(|instance| instance.node != node);
    }

    /// Whether `node` has published its attributes. A member does so before it first reports its running resources.
    pub fn has_published(&self, node: NodeId) -> bool {
        self.attributes.contains_key(&node)
    }
}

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
