//! A request as the daemon's handlers see it.

use std::any::TypeId;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::control::{Failure, Operation};

/// A request on the control socket.
pub struct ControlRequest<'a> {
    /// The operation, such as `iscsi.login`.
    pub op: &'a str,
    /// The PID of the client, or 0 if it is unknown.
    pub pid: i32,
    /// Whether the client has read-only access.
    pub is_read_only_client: bool,
    body: Value,
    progress: &'a mut dyn FnMut(Value),
}

impl<'a> ControlRequest<'a> {
    /// Creates a request for `op` with its arguments. `progress` receives the progress reports of a long operation.
    pub fn new(op: &'a str, body: Value, progress: &'a mut dyn FnMut(Value)) -> ControlRequest<'a> {
        ControlRequest { op, pid: 0, is_read_only_client: false, body, progress }
    }

    /// Sets the client's PID, and whether it has read-only access.
    #[must_use]
    pub fn by(self, pid: i32, is_read_only_client: bool) -> ControlRequest<'a> {
        ControlRequest { pid, is_read_only_client, ..self }
    }

    /// Parses the arguments of the operation `O`, runs `handle`, and serializes its reply.
    pub fn serve<O: Operation>(
        &mut self,
        handle: impl FnOnce(O::Request, &mut Self) -> Result<O::Reply, Failure>,
    ) -> Result<Value, Failure> {
        debug_assert_eq!(self.op, O::NAME);

        // If there are no arguments, the commands of existing releases send either `null` or `{}`. Accept both.
        if TypeId::of::<O::Request>() == TypeId::of::<()>() {
            self.body = Value::Null;
        }

        let reply = handle(self.body()?, self)?;
        serde_json::to_value(reply).map_err(|error| Failure::new(Failure::OTHER, error))
    }

    /// Takes and parses the request's arguments.
    pub fn body<T: DeserializeOwned>(&mut self) -> Result<T, Failure> {
        serde_json::from_value(self.body.take())
            .map_err(|e| Failure::new(Failure::INVALID, format!("`{}`: {}", self.op, base::json_error(&e))))
    }

    /// Sends a progress report to the client.
    pub fn report_progress(&mut self, report: impl Serialize) {
        (self.progress)(json!(report));
    }

    /// The error for an unknown operation.
    pub fn unknown(&self) -> Failure {
        Failure::new(Failure::UNKNOWN_OP, format!("this daemon does not support the operation `{}`", self.op))
    }
}
