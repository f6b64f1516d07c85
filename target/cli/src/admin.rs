//! Typed administration of the node daemon's target.

use std::io;

use base::Root;
use runtime::control;
use serde::{Deserialize, Serialize};
use target_config::mgmt::{ClientReply, MgmtRequest, Mode, Op};
use target_config::summary::TargetSummary;
use target_engine::mgmt_socket::{self, ClientError, PATH_VARIABLE};
use tool::Terminal;

use crate::tgt_admin;

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The management socket failed.
    #[error("cannot reach the target: {0}")]
    Connection(io::Error),
    /// The target refused a request, with tgt's error number and the reason.
    #[error("the target refused the request with error {0}: {1}")]
    Refused(u32, String),
    /// The daemon did not report its status.
    #[error(transparent)]
    Status(#[from] control::CallError),
    /// A stop would disconnect initiators.
    #[error("initiators still connected")]
    InUse,
    /// Some of targets.conf was not applied, for these reasons.
    #[error("cannot apply targets.conf: {0}")]
    Configuration(String),
}

#[derive(Serialize, Deserialize)]
struct DaemonStatus {
    target: TargetSummary,
}

fn send(root: &Root, op: Op, payload: &str) -> Result<(), AdminError> {
    let socket = mgmt_socket::path(root, std::env::var(PATH_VARIABLE).ok().as_deref(), 0);
    let request = MgmtRequest { payload: payload.into(), ..MgmtRequest::new(Mode::System, op) };

    match mgmt_socket::call(&socket, &request) {
        Ok(ClientReply::Text(_)) => Ok(()),
        Ok(ClientReply::Refused { code, detail }) => Err(AdminError::Refused(code, detail)),
        Err(ClientError::Send(e) | ClientError::Receive(e)) => Err(AdminError::Connection(e)),
        Err(ClientError::Closed) => Err(AdminError::Connection(io::ErrorKind::UnexpectedEof.into())),
    }
}

/// Allows initiators to log in.
pub fn set_ready(root: &Root) -> Result<(), AdminError> {
    send(root, Op::Update, "State=ready")
}

/// Asks the target to stop, unless an initiator is logged in.
pub fn stop_if_idle(root: &Root) -> Result<(), AdminError> {
    // No initiator can log in while the target is offline.
    send(root, Op::Update, "State=offline")?;

    let stopped = check_idle(root).and_then(|()| send(root, Op::Delete, ""));
    if stopped.is_err() {
        set_ready(root)?;
    }
    stopped
}

fn check_idle(root: &Root) -> Result<(), AdminError> {
    let status = tool::query::<control::GetStatus<DaemonStatus>>(root)?;

    if status.target.targets.iter().any(|target| target.sessions > 0) {
        Err(AdminError::InUse)
    } else {
        Ok(())
    }
}

/// Applies targets.conf if it exists.
pub fn apply_targets_conf(root: &Root) -> Result<(), AdminError> {
    if !root.join(tgt_admin::CONF).exists() {
        return Ok(());
    }

    let (code, out, err) = Terminal::capture(root, "", tgt_admin::update_through_socket);
    if code == 0 { Ok(()) } else { Err(AdminError::Configuration((out + &err).trim().to_owned())) }
}
