//! The control socket's client, which commands use.

use std::io::{self, BufReader};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Root;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::control::wire::{WireReply, WireRequest, read_line, write_line};
use crate::control::{Failure, Operation, SOCKET, VERSION, VIEW_SOCKET};

/// The reason why a control request failed.
// The messages already include the cause. Spelling the field `r#source` keeps thiserror from also returning it from `Error::source`.
// Otherwise, anyhow would print the cause twice.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No daemon is listening, or this user may not connect.
    #[error("{}", connect_error_message(path, source))]
    NoDaemon {
        /// The socket's path.
        path: PathBuf,
        /// The underlying error.
        r#source: io::Error,
    },
    /// The next line of the reply did not arrive in time.
    #[error("the node daemon did not answer `{op}` within {} s", timeout.as_secs())]
    TimedOut {
        /// The requested operation.
        op: String,
        /// The timeout that expired.
        timeout: Duration,
    },
    /// The connection broke, or the reply is invalid.
    #[error("cannot get a reply to `{op}` from the node daemon: {source}")]
    Broken {
        /// The requested operation.
        op: String,
        /// The underlying error.
        r#source: io::Error,
    },
    /// The daemon rejected the request.
    #[error("{0}")]
    Refused(Failure),
}

impl CallError {
    fn invalid(op: &str, error: &serde_json::Error) -> CallError {
        let source = io::Error::new(io::ErrorKind::InvalidData, base::json_error(error));
        CallError::Broken { op: op.to_owned(), source }
    }
}

fn connect_error_message(path: &Path, source: &io::Error) -> String {
    let path = path.display();
    match source.kind() {
        io::ErrorKind::PermissionDenied => format!(
            "this user may not access the node daemon ({path}: {source}); root has full access, and the group given to `plinthd \
             --view-group` can view its status"
        ),
        _ => format!(
            "cannot connect to the node daemon at {path}: {source}; if it is stopped, start it with `plinthd` or `systemctl start plinthd`"
        ),
    }
}

/// A connection to the node daemon.
#[derive(Debug)]
pub struct ControlClient {
    stream: BufReader<UnixStream>,
}

impl ControlClient {
    /// Connects to the daemon of `root`.
    pub fn connect(root: &Root) -> Result<ControlClient, CallError> {
        ControlClient::connect_to(&root.join(SOCKET))
    }

    /// Connects for read-only requests. Falls back to the view socket if the user may not use the control socket.
    pub fn connect_read_only(root: &Root) -> Result<ControlClient, CallError> {
        ControlClient::connect(root).or_else(|refused| match &refused {
            CallError::NoDaemon { source, .. } if source.kind() == io::ErrorKind::PermissionDenied => {
                ControlClient::connect_to(&root.join(VIEW_SOCKET)).map_err(|_| refused)
            }
            _ => Err(refused),
        })
    }

    /// Connects to the socket at `path`.
    pub fn connect_to(path: &Path) -> Result<ControlClient, CallError> {
        let stream = UnixStream::connect(path)
            .map_err(|source| CallError::NoDaemon { path: path.to_owned(), source })?;
        Ok(ControlClient { stream: BufReader::new(stream) })
    }

    /// Sends a request for the operation `O`. `timeout` applies to each line of the reply.
    pub fn request<O: Operation>(
        &mut self,
        request: &O::Request,
        timeout: Duration,
    ) -> Result<O::Reply, CallError> {
        self.request_with::<O>(request, timeout, |_| ())
    }

    /// Like `request`, but passes each progress line to `progress`.
    pub fn request_with<O: Operation>(
        &mut self,
        request: &O::Request,
        timeout: Duration,
        mut progress: impl FnMut(Value),
    ) -> Result<O::Reply, CallError> {
        let body = O::encode_request(request).map_err(|error| CallError::invalid(O::NAME, &error))?;
        let reply = self.exchange(O::NAME, body, timeout, &mut progress)?;

        O::decode_reply(reply).map_err(|error| CallError::invalid(O::NAME, &error))
    }

    /// Sends the request `op` with `body`. `timeout` applies to each line of the reply.
    pub fn call<T: DeserializeOwned>(
        &mut self,
        op: &str,
        body: &impl Serialize,
        timeout: Duration,
    ) -> Result<T, CallError> {
        self.call_with(op, body, timeout, |_| ())
    }

    /// Like `call`, but passes each progress line to `progress`.
    pub fn call_with<T: DeserializeOwned>(
        &mut self,
        op: &str,
        body: &impl Serialize,
        timeout: Duration,
        mut progress: impl FnMut(Value),
    ) -> Result<T, CallError> {
        let body = serde_json::to_value(body).map_err(|error| CallError::invalid(op, &error))?;
        let reply = self.exchange(op, body, timeout, &mut progress)?;

        serde_json::from_value(reply).map_err(|error| CallError::invalid(op, &error))
    }

    fn exchange(
        &mut self,
        op: &str,
        body: Value,
        timeout: Duration,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, CallError> {
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                CallError::TimedOut { op: op.to_owned(), timeout }
            }
            _ => CallError::Broken { op: op.to_owned(), source },
        };

        let socket = self.stream.get_mut();
        let socket_timeout = Some(timeout.max(Duration::from_millis(1)));
        socket
            .set_read_timeout(socket_timeout)
            .and_then(|()| socket.set_write_timeout(socket_timeout))
            .map_err(failed)?;
        write_line(socket, &WireRequest { version: VERSION, op: op.to_owned(), body }).map_err(failed)?;

        loop {
            match read_line(&mut self.stream).map_err(failed)? {
                Some(WireReply::Progress(value)) => progress(value),
                Some(WireReply::Ok(value)) => return Ok(value),
                Some(WireReply::Error(failure)) => return Err(CallError::Refused(failure)),
                None => return Err(failed(io::ErrorKind::UnexpectedEof.into())),
            }
        }
    }
}
