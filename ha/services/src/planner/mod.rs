//! Decides where services run and how they get there: a function from the configuration ([`ha_conf::rm`]) and a [`PlannerState`] to a
//! [`Plan`].
//!
//! ```text
//!   Rm, PlannerState ─▶ facts: what may run where ─▶ placement_pass: scores per service ─▶ ordering: unmet order constraints, restarts
//!                                                      ▲                                     │
//!                                                      └────── until nothing changes ────────┴─▶ plan: a graph of actions, or explain
//! ```
//!
//! The function uses neither a clock nor randomness, so all nodes with the same state compute the same plan. Every plan has these
//! invariants:
//!
//! - Nothing starts or is promoted until every lost node is fenced and every new node has reported what runs on it.
//! - A resource that failed to stop counts as running, so its node is fenced.
//! - A resource that moves is stopped before it is started, unless it migrates live. An instance is demoted before one is promoted elsewhere.
//! - Steps that do not wait for each other may run in any order. Colocations of `INFINITY` and `-INFINITY`, `exclusive`, and
//!   orders hold throughout.
//! - Once a plan has been executed, the next plan is empty. Nothing is started on a node from which it would immediately be
//!   moved.
//!
//! A plan assumes that no action is in flight. If one of its steps fails, or the state changes in any other way, the rest of the
//! plan is invalid.

mod blocked;
mod colocate;
mod converge;
mod explain;
mod facts;
mod failures;
mod graph;
mod instance;
mod migration;
mod ordering;
mod placement;
mod placement_pass;
mod plan;
mod reasons;
mod rules;
mod score_part;
mod scores;
mod state;

pub use explain::{Candidate, Explanation, InstanceLocation, ScoreTerm, explain};
pub use failures::{Ban, bans, disabled_by_failures};
pub use graph::plan;
pub use instance::Instance;
pub use plan::{Action, Plan, Step};
pub use state::{Failure, MoveTarget, NodePresence, PlannerState, RunningInstance, Severity, StopReason};
