//! Where services run, and how they get there: a function from the configuration ([`ha_conf::rm`]) and a [`State`] to a [`Plan`].
//!
//! ```text
//!   Rm, State ─▶ facts: what may run where ─▶ place: scores, service by service ─▶ settle: what lacks its order, what restarts
//!                                               ▲                                    │
//!                                               └────── until nothing changes ───────┴─▶ plan: a graph of actions, or explain
//! ```
//!
//! It asks no clock and no chance, so all nodes that have the same state make the same plan. Of every plan holds:
//!
//! - Nothing starts or is promoted before every lost node is fenced, and every new one has said what runs on it.
//! - What did not stop still runs: its node is fenced.
//! - What moves has stopped before it starts, and what is promoted elsewhere was demoted before.
//! - Steps that do not wait for each other may go in any order: colocations of `INFINITY` and `-INFINITY`, `exclusive` and orders
//!   hold all the way.
//! - Once it is carried out, the next plan is empty: nothing is started where it would be moved away from at once.
//!
//! A plan is for a state in which no action is under way. Where one of its steps fails or the state changes otherwise, the rest of it
//! is void.

mod decide;
mod explain;
mod facts;
mod failures;
mod gather;
mod graph;
mod hold;
mod place;
mod plan;
mod scores;
mod seats;
mod settle;
mod state;
mod why;

pub use explain::{Candidate, Explanation, Spot, Term, explain};
pub use failures::{Ban, bans, switched_off};
pub use graph::plan;
pub use plan::{Action, Plan, Step};
pub use state::{Failure, Flaw, Instance, Move, Presence, Run, Severity, State};
