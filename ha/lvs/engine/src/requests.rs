//! Handles the director's requests on the control socket.

use std::fmt::Display;
use std::sync::Arc;

use runtime::control::{ControlRequest, Done, Failure, Operation};
use serde::Serialize;
use serde_json::Value;

use crate::Engine;
use crate::api::op;

const SERVICES_PER_CHUNK: usize = 16;

impl Engine {
    /// The operations that a client with read-only access may send.
    pub const READ_ONLY_OPERATIONS: &[&str] =
        &[op::Status::NAME, op::Explain::NAME, op::Table::NAME, op::Connections::NAME];

    /// Handles a request for one of the operations in [`op`].
    pub fn serve(self: &Arc<Self>, request: &mut ControlRequest<'_>) -> Result<Value, Failure> {
        match request.op {
            op::Change::NAME => request.serve::<op::Change>(|changes, _| Ok(self.change(&changes))),
            op::Table::NAME => request.serve::<op::Table>(|only, request| {
                let mut table = self.table(only).map_err(failure)?;
                send_in_chunks(&std::mem::take(&mut table.services), request);
                Ok(table)
            }),
            op::Connections::NAME => request.serve::<op::Connections>(|(), request| {
                self.connections(&mut |chunk| request.report_progress(chunk))
                    .map(|()| Done {})
                    .map_err(failure)
            }),
            op::Status::NAME => request.serve::<op::Status>(|(), request| {
                let mut status = self.status();
                send_in_chunks(&std::mem::take(&mut status.services), request);
                Ok(status)
            }),
            op::Explain::NAME => {
                request.serve::<op::Explain>(|client, _| self.explain(&client).map_err(failure))
            }
            op::Reload::NAME => request.serve::<op::Reload>(|(), _| self.reload().map_err(failure)),
            op::AddFile::NAME => {
                request.serve::<op::AddFile>(|path, _| self.add_config_file(&path).map_err(failure))
            }
            op::RemoveFile::NAME => {
                request.serve::<op::RemoveFile>(|path, _| self.remove_config_file(&path).map_err(failure))
            }
            op::StartKeepalived::NAME => request.serve::<op::StartKeepalived>(|start, request| {
                self.start_keepalived(request.pid, start).map_err(failure)
            }),
            op::StopKeepalived::NAME => request.serve::<op::StopKeepalived>(|(), request| {
                self.stop_keepalived(request.pid).map(|()| Done {}).map_err(failure)
            }),
            op::Drain::NAME => {
                request.serve::<op::Drain>(|drain, _| self.drain(&drain).map(|()| Done {}).map_err(failure))
            }
            op::SetPath::NAME => request.serve::<op::SetPath>(|settings, _| {
                self.set_path(settings).map(|()| Done {}).map_err(failure)
            }),
            _ => Err(request.unknown()),
        }
    }
}

/// Sends the services as progress messages, because a large table does not fit in one line of the control protocol.
fn send_in_chunks(services: &[impl Serialize], request: &mut ControlRequest<'_>) {
    for chunk in services.chunks(SERVICES_PER_CHUNK) {
        request.report_progress(chunk);
    }
}

fn failure(error: impl Display) -> Failure {
    Failure::new(Failure::OTHER, error)
}
