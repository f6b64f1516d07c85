//! The standard cluster file and disk formats.
//!
//! - cluster.conf, the XML of RHCS, as types ([`parse`], [`write()`]). All unknown or contradictory settings are reported
//!   together, with line and column. [`read`] also reports settings that have no effect in Plinth. The `rm` section is kept
//!   verbatim.
//! - The services in the `rm` section ([`rm`]).
//! - Text edits that follow ccs_tool's rules ([`add_node`], [`update`]), and edits of services and fencing ([`draft`]).
//! - The quorum disk ([`qdisk`]), and the cluster state that is stored on it ([`qdisk_record`]).
//! - The fence agent API ([`fence_agent`]).

mod agent_checks;
mod diagnostics;
pub mod draft;
mod edit;
pub mod fence_agent;
mod fence_devices;
mod fence_error;
mod fence_request;
mod list;
mod model;
mod parse;
pub mod qdisk;
pub mod qdisk_record;
mod reservations;
pub mod rm;
mod schema;
mod server_address;
mod validate;
mod write;
mod xml;

pub use agent_checks::{AgentProbe, check_agents, unknown_agents};
pub use diagnostics::{Diagnostic, PROBLEMS_MAX};
pub use edit::{
    EditError, NewClusterSpec, NewNode, add_fence, add_node, add_node_ids, create, delete_fence, delete_node,
    fence_users, options, set_votes,
};
pub use fence_error::FenceDeviceError;
pub use fence_request::{
    AGENT_DIRS, CEPH_AGENT, FenceDeviceRequest, FenceKind, MANUAL_AGENT, SCSI_AGENT, STORAGE_AGENT,
    agent_name, fences_one_incarnation, is_storage_fence_agent,
};
pub use list::{ConfUpdate, UpdateError, list_fences, list_nodes, update};
pub use model::*;
pub use parse::{ParsedConf, parse, read};
pub use reservations::{ReservationKeys, reserved_disks};
pub use server_address::server;
pub use validate::NAME_BYTES_MAX;
pub use write::write;
pub use xml::{BYTES_MAX, text};
