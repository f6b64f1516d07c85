//! Planned restarts, across which GFS2 mounts and a cluster node's attached disks stay in use.
//!
//! ```text
//!   old daemon:  prepare: pauses the mounts, announces the restart ─▶ SIGTERM: hands the mounts over, leaves the cluster
//!   new daemon:  takes the handover ─▶ joins ─▶ the other nodes have waited: resumes, and ends the restart
//!                                           └─▶ otherwise, or after the deadline: discards everything, as after a crash
//! ```

pub(crate) mod guard;
mod handover;
mod prepare;
mod resume;

use std::sync::Arc;
use std::time::Duration;

use ha_engine::cluster::PeerRestarts;
use runtime::control::{self, ControlRequest, Done, Failure, Operation};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::context::NodeContext;
use super::running::restart::resumption;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The request of [`PrepareRestart`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct RestartRequest {
    /// How long the next daemon may take to resume, in seconds.
    pub timeout_s: u32,
}

/// The reply of [`PrepareRestart`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Preparation {
    /// Why nothing has been prepared, each with a remedy.
    pub blockers: Vec<String>,
    /// The daemon must be stopped within this many seconds. `None` if there is nothing to keep.
    pub stop_within_s: Option<u64>,
}

control::operations! {
    /// Lists what a restart could not keep, each with a remedy.
    CheckRestart = "restart.check": () => Vec<String>;
    /// Makes the daemon's next stop the first half of a restart.
    PrepareRestart = "restart.prepare": RestartRequest => Preparation;
    /// Undoes [`PrepareRestart`].
    CancelRestart = "restart.cancel": () => Done;
}

/// The subsystem behind `plinth restart`.
pub struct Restart;

impl Subsystem for Restart {
    fn name(&self) -> &'static str {
        "restart"
    }

    fn prepare(&self, context: &Arc<NodeContext>) {
        resume::take_handover(context);
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(resume::start(context)?)
    }

    fn is_running(&self, _context: &NodeContext) -> bool {
        true
    }

    fn operations(&self) -> &'static [&'static str] {
        &["restart."]
    }

    fn views(&self) -> &'static [&'static str] {
        &[CheckRestart::NAME]
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        match request.op {
            CheckRestart::NAME => request.serve::<CheckRestart>(|(), _| Ok(prepare::blockers(context))),
            PrepareRestart::NAME => request.serve::<PrepareRestart>(|RestartRequest { timeout_s }, _| {
                Ok(prepare::prepare(context, Duration::from_secs(timeout_s.into())))
            }),
            CancelRestart::NAME => request.serve::<CancelRestart>(|(), _| {
                prepare::cancel(context);
                Ok(Done {})
            }),
            _ => Err(request.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, _problems: &mut Problems) {
        if let Some(resumption) = resumption(context) {
            let lines = std::iter::once("mounts are paused until this daemon has resumed them".to_owned());
            status.resuming = Some(lines.chain(resumption.obstacles).collect::<Vec<_>>().join("; "));
            status.pending.extend(status.resuming.clone());
        }

        if context.state::<PeerRestarts>().is_in_progress() {
            status.pending.push(
                "another node is restarting, so new GFS2 locks and volume activations must wait".into(),
            );
        }
    }

    fn hand_over(&self, context: &NodeContext) {
        resume::stop(context);
        prepare::commit(context);
    }

    fn stop(&self, _context: &NodeContext, _limit: Duration) {}
}
