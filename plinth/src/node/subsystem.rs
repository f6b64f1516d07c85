//! The trait for the node's subsystems. To add one, create a module next to this file and add it to the list in subsystems.rs.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base::Root;
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{ControlRequest, Failure};
use serde_json::Value;

use super::context::NodeContext;
use super::status::{DaemonStatus, Problems};

/// A subsystem of the node. It keeps its state in the [`NodeContext`], keyed by type.
pub trait Subsystem: Sync {
    /// The name used in `--engines`, the status and the log.
    fn name(&self) -> &'static str;

    /// The configuration that enables this subsystem. `None` if it runs on every node.
    fn configuration(&self) -> Option<EnablingConfig> {
        None
    }

    /// Whether the daemon exits if this subsystem cannot start. Other subsystems are retried with backoff,
    /// so that their failure does not make the storage unavailable.
    fn is_required(&self) -> bool {
        false
    }

    /// Creates devices that are available immediately. This runs before any subsystem starts, so that subsystems find the devices
    /// that they use.
    fn prepare(&self, _context: &Arc<NodeContext>) {}

    /// Starts the subsystem unless it is already running.
    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()>;

    /// Whether the subsystem is running.
    fn is_running(&self, context: &NodeContext) -> bool;

    /// Reads the subsystem's files. Called after all subsystems have started, and on each reload. After a cluster join, only newly
    /// started subsystems read their files. Does nothing if the subsystem is not running.
    fn read_files(&self, _context: &NodeContext) -> anyhow::Result<()> {
        Ok(())
    }

    /// The control socket operations that it handles: exact names such as `attach`, or prefixes such as `iscsi.`.
    fn operations(&self) -> &'static [&'static str] {
        &[]
    }

    /// The operations that change nothing and reveal no secrets. Read-only clients may also use them.
    fn views(&self) -> &'static [&'static str] {
        &[]
    }

    /// Handles one of its operations.
    fn serve_request(
        &self,
        _context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        Err(request.unknown())
    }

    /// Adds its state to `status`, which already contains the state of the preceding subsystems.
    fn status(&self, _context: &NodeContext, _status: &mut DaemonStatus, _problems: &mut Problems) {}

    /// The prefix of its metric names.
    fn metrics_prefix(&self) -> &'static str {
        "plinth"
    }

    /// Writes its metrics.
    fn metrics(&self, _context: &NodeContext, _encoder: DescriptorEncoder<'_>) -> fmt::Result {
        Ok(())
    }

    /// Hands work over to other nodes before shutdown. The whole daemon is still running, including its control socket.
    fn hand_over(&self, _context: &NodeContext) {}

    /// Called just before shutdown. From now on, the subsystem starts no work on its own.
    fn quiesce(&self, _context: &NodeContext) {}

    /// Describes what the daemon is waiting for while this subsystem stops.
    fn shutdown_stage(&self) -> String {
        format!("the {} subsystem", self.name())
    }

    /// Stops the subsystem. `limit` bounds any wait for other parties.
    fn stop(&self, context: &NodeContext, limit: Duration);
}

/// The configuration that enables an optional subsystem.
pub struct EnablingConfig {
    /// A description of the subsystem for users.
    pub description: &'static str,
    /// Returns whether the configuration files under the given root enable the subsystem.
    pub is_enabled_by: fn(&Root) -> bool,
    /// Advice on how to enable it.
    pub advice: String,
}
