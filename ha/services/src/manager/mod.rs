//! The state machine that runs services on a cluster. Each node has one [`Manager`], and all of them are members of the group
//! [`GROUP`].
//!
//! ```text
//!            ┌──────────────── the group's total order ◀───────────────────────────────────┐
//!            ▼                                                                             │
//!   replicated state on every node ──▶ on the oldest member: ha_services' plan ─▶ orders ──┤
//!            └─▶ orders for this node ─▶ worker ─▶ agents ─▶ done, failed, probe results ──┘
//! ```
//!
//! Only one node computes plans, so that releases with different placement rules can share a cluster. Every node has the replicated
//! state, including the orders in flight, so a new coordinator can continue where the previous coordinator stopped. The invariants
//! are:
//!
//! - An order is valid only if nothing that affects plans has happened since its plan was computed.
//! - Only a node itself reports what runs on it. Nothing starts until every member has reported for the current configuration.
//! - A fence proves only that a node's *daemon* can do no damage. A node also counts as fenced when it rejoins after a daemon restart,
//!   although its services survive the restart. In that case, the cluster waits for the node to report what runs on it.
//! - A resource that a storage fence does not reach starts only after the fenced node's guard has stopped it ([`coverage`]).
//! - A slow agent delays only its constraint group, which consists of the agent's service and all services that constraints tie
//!   to it.
//! - An evicted node stops its services before it rejoins. A node without quorum stops them after a grace period.
//! - A resource is recorded in the node's ledger before its agent starts it, so that the next daemon can stop it even if the
//!   configuration has changed.
//!
//! # Design decisions
//!
//! Only the oldest member (the coordinator) computes plans, so releases with different placement rules can share a cluster. Every
//! node has a copy of the state, so a new coordinator knows which actions are in flight. A node can be assigned services before its
//! disks appear, so during the node's first 30 s, a resource waits for its device before it starts.
//!
//! Node attributes, clone notifications and live migration use extension messages. A migration appears in the
//! replicated state as a stop and a start, which the two nodes carry out together, so any coordinator can recover from
//! an interrupted one. Each node owns its transient attributes and publishes them whole.
//!
//! For fast and safe failover, two rules differ from Pacemaker:
//!
//! - A slow agent delays only the services that are tied to the agent's service by constraints.
//! - If the only proof that a node is fenced is that its daemon has restarted, nothing is taken over until the node has reported
//!   what it still runs.
//!
//! A stock agent's name selects its installed script if that script can work on the node, and otherwise a built-in agent
//! (ha/engine/src/agents/stock). Whichever started an instance keeps it until it stops, because the two do not always see each
//! other's state.
//!
//! A portal's address agent does not fail when its network disappears, because that would stop the other portals. It keeps the
//! address's lease, and a node attribute reports the link. While stock scripts rebuild a target's LUNs, a login hold
//! makes initiators retry for up to 60 s.

mod actions;
mod admin_requests;
pub mod agent;
pub mod api;
mod attributes;
mod catalog;
mod coordinator;
mod coverage;
mod event;
mod extension;
mod fence_tolerance;
mod instance_key;
mod local_stop;
mod notifications;
mod notifier;
mod persisted;
mod plan_progress;
mod planner_input;
mod problems;
mod remaining_plan;
mod replicated_state;
mod state_machine;
mod state_transfer;
mod status;
mod takeover;
mod unguarded;
mod wire;
mod worker;

pub use actions::{ManagerAction, RefusedRequest, Ticket};
pub use catalog::{Catalog, CatalogError};
pub use coverage::{GuardPlan, StopSequence};
pub use event::{Level, ManagerEvent};
pub use fence_tolerance::storage_methods;
pub use persisted::{AdminSettings, Ledger};
pub use planner_input::{GROUP_JOIN_TIMEOUT, NodeCondition};
pub use state_machine::{Manager, ManagerSetup, TimeAndLease};
pub use unguarded::UnguardedNodes;

/// The name of the group.
pub const GROUP: &str = "services";
