//! The formats of a cluster that people know.
//!
//! - cluster.conf, RHCS's XML, as types ([`parse`], [`write()`]). Every unknown or contradictory setting is a problem with its
//!   line and column, all of them at once; what has no effect here is said ([`read`]); the `rm` section is kept as it is.
//! - The services in that section ([`rm`]).
//! - Its changes as text, by ccs_tool's rules ([`add_node`], [`update`]), and those of services and fencing ([`draft`]).
//! - The quorum disk ([`qdisk`]), and what it remembers for the cluster ([`memory`]).
//! - The API of fence agents ([`agent`]).

pub mod agent;
mod devices;
pub mod draft;
mod edit;
mod encoding;
mod findings;
mod list;
pub mod memory;
mod model;
mod parse;
pub mod qdisk;
mod request;
mod reservations;
pub mod rm;
mod rules;
mod schema;
mod server;
mod write;
mod xml;

pub use devices::{Known, check_agents};
pub use edit::{
    EditError, NewNode, Skeleton, add_fence, add_node, add_node_ids, create, delete_fence, delete_node,
    fence_users, options, set_votes,
};
pub use encoding::text;
pub use findings::{PROBLEMS_MAX, Problem};
pub use list::{Update, UpdateError, list_fences, list_nodes, update};
pub use model::*;
pub use parse::{Reading, parse, read};
pub use request::{AGENT_FOLDERS, PERSON, RESERVATIONS, Request, STORAGE, agent_name, cuts_off};
pub use reservations::ReservationKeys;
pub use rules::NAME_BYTES_MAX;
pub use server::server;
pub use write::write;
pub use xml::BYTES_MAX;
