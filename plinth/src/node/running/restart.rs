//! What the subsystems must know about a planned restart: the one that stops this daemon, and the one that has started it.

use std::sync::{Mutex, OnceLock};

use base::{Incarnation, Mono, lock};
use gfs2_engine::api::DeviceNumber;

use crate::node::context::NodeContext;

/// The progress of a daemon that restores what its predecessor has left.
#[derive(Clone, Debug, Default)]
pub struct Resumption {
    /// The incarnation that announced the restart to the other nodes.
    pub predecessor: Option<Incarnation>,
    /// The GFS2 mounts that are not served yet.
    pub mounts: Vec<DeviceNumber>,
    /// What has not been restored yet, and why.
    pub obstacles: Vec<String>,
}

#[derive(Default)]
pub struct RestartState {
    /// Set when this daemon stops for a restart: the time by which its successor must have resumed.
    pub successor_deadline: OnceLock<Mono>,
    pub resumption: Mutex<Option<Resumption>>,
}

/// Returns the successor's deadline if this daemon is stopping for a restart.
pub fn successor_deadline(context: &NodeContext) -> Option<Mono> {
    context.state::<RestartState>().successor_deadline.get().copied()
}

/// Returns the progress, until this daemon has restored or discarded all that its predecessor has left.
pub fn resumption(context: &NodeContext) -> Option<Resumption> {
    lock(&context.state::<RestartState>().resumption).clone()
}
