//! The messages and the replicated state for node attributes, notifications and migrations.
//!
//! [`crate::manager::wire`] wraps these messages in another one, and [`ExtendedState`] follows the transferred state, because release 0.4
//! expects both. Only [`Extension::Migrate`] changes the rest of the replicated state.

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;
use serde::{Deserialize, Serialize};

use crate::manager::api::AttributeChange;
use crate::manager::attributes::{AttributeError, AttributeTable, PublishedAttributes};
use crate::manager::instance_key::InstanceKey;
use crate::manager::notifications::Notification;
use crate::planner::Instance;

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
