//! The standard cluster file and disk formats.
//!
//! - cluster.conf, the XML of RHCS, as types ([`parse`], [`write()`]). All unknown or contradictory settings are reported
//!   together, with line and column. [`read`] also reports settings that have no effect in Plinth. The `rm` section is kept
//!   verbatim.
//! - The services in the `rm` section ([`rm`]).
//! - Text edits that follow ccs_tool's rules ([`add_node`], [`update`]), and edits of services and fencing ([`draft`]).
//! - The quorum disk ([`qdisk`]), and the cluster state that is stored on it ([`memory`]).
//! - The fence agent API ([`agent`]).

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
